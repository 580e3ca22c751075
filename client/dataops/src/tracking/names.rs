//! Ids, the rules for keys and names, and how names become names of files. Pure.

use std::fmt;
use std::str::FromStr;

use weft_core::limits::MAX_NAME;

use super::Pairs;
use crate::error::{Error, Result};
use crate::release::content::sha256;

const MAX_KEY_CHARS: usize = 250;
const MAX_NAME_CHARS: usize = 500;

/// The number of an experiment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExperimentId(pub(super) u32);

/// 32 hexadecimal digits. The first 8 are the experiment's number, so no index is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(u128);

/// The id of a logged model: `m-`, and digits as in a [`RunId`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ModelId(pub(super) RunId);

impl ExperimentId {
    /// The experiment that always exists.
    pub const DEFAULT: ExperimentId = ExperimentId(0);
}

impl RunId {
    pub(super) fn new(experiment: ExperimentId, random: u128) -> RunId {
        RunId(u128::from(experiment.0) << 96 | random >> 32)
    }

    /// The experiment that it belongs to.
    pub fn experiment(self) -> ExperimentId {
        ExperimentId((self.0 >> 96) as u32)
    }

    /// A name that is easier to tell apart than the id.
    pub(super) fn nickname(self) -> String {
        const ADJECTIVES: [&str; 16] = [
            "amber", "brisk", "calm", "deft", "eager", "fine", "gentle", "hardy", "keen", "lucid", "mellow", "nimble",
            "plain", "quiet", "sturdy", "vivid",
        ];
        const NOUNS: [&str; 16] = [
            "bobbin", "canvas", "denim", "fibre", "heddle", "linen", "loom", "muslin", "reed", "satin", "shuttle",
            "spindle", "thread", "tweed", "twill", "yarn",
        ];
        let bits = self.0 as u32 as usize;
        format!("{}-{}-{}", ADJECTIVES[bits % 16], NOUNS[bits / 16 % 16], bits / 256 % 1000)
    }
}

impl ModelId {
    /// The experiment that it belongs to.
    pub fn experiment(self) -> ExperimentId {
        self.0.experiment()
    }
}

impl FromStr for ExperimentId {
    type Err = Error;

    fn from_str(text: &str) -> Result<ExperimentId> {
        match text.parse() {
            Ok(number) => Ok(ExperimentId(number)),
            Err(_) if !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit()) => {
                Err(no_such("experiment", text))
            }
            Err(_) => Err(Error::Invalid(format!("{text:?} is not the id of an experiment, which is a number"))),
        }
    }
}

impl FromStr for RunId {
    type Err = Error;

    fn from_str(text: &str) -> Result<RunId> {
        parse_hex(text).ok_or_else(|| no_such("run", text))
    }
}

impl FromStr for ModelId {
    type Err = Error;

    fn from_str(text: &str) -> Result<ModelId> {
        text.strip_prefix("m-").and_then(parse_hex).map(ModelId).ok_or_else(|| no_such("logged model", text))
    }
}

impl fmt::Display for ExperimentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Display for ModelId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "m-{}", self.0)
    }
}

fn parse_hex(text: &str) -> Option<RunId> {
    let is_hex = text.len() == 32 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(text, 16).ok().filter(|_| is_hex).map(RunId)
}

pub(super) fn no_such(what: &str, id: impl fmt::Display) -> Error {
    Error::NotFound(format!("the {what} {id} was not found"))
}

/// MLflow's rule for the keys of metrics, parameters and tags.
pub(super) fn check_key(what: &str, key: &str) -> Result<()> {
    let invalid = |why: &str| Err(Error::Invalid(format!("the {what} name {:?} {why}", shortened(key))));
    if key.chars().count() > MAX_KEY_CHARS {
        return invalid(&format!("exceeds the maximum length of {MAX_KEY_CHARS} characters"));
    }
    if !key.chars().all(|letter| letter.is_alphanumeric() || "_-. :/".contains(letter)) {
        return invalid("is invalid: names may only contain letters, digits, spaces and _ - . : /");
    }
    if key.starts_with("..") || key.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return invalid("is invalid: it must not be empty, or read as another path, as a//b and ../a do");
    }
    Ok(())
}

pub(super) fn check_pairs(what: &str, pairs: &Pairs, max_chars: usize) -> Result<()> {
    for (key, value) in pairs {
        check_key(what, key)?;
        check_length(&format!("the value of the {what} {key}"), value, max_chars)?;
    }
    Ok(())
}

pub(super) fn check_length(what: &str, text: &str, max_chars: usize) -> Result<()> {
    if text.len() > max_chars && text.chars().count() > max_chars {
        return Err(Error::Invalid(format!("{what} exceeds the maximum length of {max_chars} characters")));
    }
    Ok(())
}

pub(super) fn check_name(what: &str, name: &str) -> Result<()> {
    if name.trim().is_empty() {
        return Err(Error::Invalid(format!("the name of the {what} is missing")));
    }
    check_length(&format!("the name of the {what}"), name, MAX_NAME_CHARS)
}

fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(80)]
}

/// The name of an experiment's symlink. A long one ends with a hash.
pub(super) fn link_name(name: &str) -> String {
    let escape = |(at, letter): (usize, char)| match letter {
        '%' | '/' | '\0'..='\x1f' => format!("%{:02X}", letter as u8),
        '.' if at == 0 => "%2E".into(),
        letter => letter.into(),
    };
    let escaped: String = name.char_indices().map(escape).collect();
    if escaped.len() <= MAX_NAME {
        return escaped;
    }
    format!("{}%%{}", &escaped[..escaped.floor_char_boundary(MAX_NAME - 66)], sha256(name))
}

/// The path of a registered model below the models' directory. `@` would be taken for the start of a version.
pub(super) fn model_path(name: &str) -> Result<String> {
    check_name("registered model", name)?;
    if name.contains('\0') || name.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(Error::Invalid(format!("{name:?} cannot be the name of a registered model")));
    }
    Ok(name.replace("%25", "%2525").replace("%40", "%2540").replace('@', "%40"))
}

/// The inverse of [`model_path`].
pub(super) fn model_name(path: &str) -> String {
    path.replace("%40", "@").replace("%2540", "%40").replace("%2525", "%25")
}

/// A name as one component of an artifact URI. Clients decode `%` in some calls and not in others, so the mark is `~`.
pub(super) fn uri_component(name: &str) -> String {
    urlencoding::encode(name).replace('~', "%7E").replace('%', "~")
}

/// The inverse of [`uri_component`].
pub(super) fn from_uri_component(component: &str) -> String {
    String::from_utf8_lossy(&urlencoding::decode_binary(component.replace('~', "%").as_bytes())).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_run_id_names_its_experiment() {
        let id = RunId::new(ExperimentId(0xab), u128::MAX);

        assert_eq!(id.to_string(), "000000abffffffffffffffffffffffff");
        assert_eq!(id.to_string().parse::<RunId>().unwrap().experiment(), ExperimentId(0xab));
        assert!("+00000abffffffffffffffffffffffff".parse::<RunId>().is_err());
    }

    #[test]
    fn keys_follow_the_rule_of_mlflow() {
        for key in ["val/loss", "a b:c-d_e.f", "größe", ".hidden"] {
            assert!(check_key("metric", key).is_ok(), "{key}");
        }
        for key in ["", "a/", "/a", "a//b", "a/../b", "..a", "f(x)", &"a".repeat(251)] {
            assert!(check_key("metric", key).is_err(), "{key}");
        }
    }

    proptest! {
        #[test]
        fn the_name_of_a_model_comes_back_from_its_path_and_its_uri(name in "(%|25|40|@|~|é| |a|\\?){1,8}x") {
            let path = model_path(&name).unwrap();
            prop_assert!(!path.contains('@'));
            prop_assert_eq!(model_name(&path), name.clone());
            prop_assert_eq!(from_uri_component(&uri_component(&name)), name);
        }

        #[test]
        fn different_experiments_have_different_links(start in "[/é.%a]{0,300}", a in "[/%2F]{1,3}", b in "[/%2F]{1,3}") {
            let links = [&a, &b].map(|end| link_name(&format!("{start}{end}")));
            prop_assert_eq!(links[0] == links[1], a == b);
            prop_assert!(links[0].len() <= MAX_NAME && !links[0].contains('/') && !links[0].starts_with('.'));
        }
    }
}
