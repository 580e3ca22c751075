//! Keys as file names. Pure.
//!
//! The encoding keeps the byte order of keys where they differ, and leaves most of them readable:
//!
//! | in the key | in the name | why |
//! |---|---|---|
//! | a byte up to `%` | `%XX` | control characters, spaces, and `%` itself |
//! | a leading `.` | `0%+` | hidden files are not documents |
//! | `/` | `0%-` | it sorts after every `.` and before every `0` |
//!
//! Only the suffix disturbs the order: `a-b.json` sorts before `a.json`. [`sorted_later`] finds such keys.

use std::fmt::Write;

use weft_client::Name;

use crate::error::{Error, Result};

const SUFFIX: &str = ".json";
/// The longest encoded key.
const MAX_ENCODED: usize = weft_core::limits::MAX_NAME - SUFFIX.len();
/// Every key of up to this many bytes is valid. One without escapes may be three times as long.
pub const MAX_KEY_BYTES: usize = MAX_ENCODED / 3;

fn encode(key: &str) -> String {
    let mut out = String::with_capacity(key.len() + SUFFIX.len());
    for letter in key.chars() {
        match letter {
            '.' if out.is_empty() => out += "0%+",
            '/' => out += "0%-",
            '\0'..='%' => _ = write!(out, "%{:02X}", letter as u8),
            _ => out.push(letter),
        }
    }
    out
}

/// The name of a key's file.
pub(super) fn file_name(key: &str) -> Result<Name> {
    match Name::parse((encode(key) + SUFFIX).into_bytes()) {
        _ if key.is_empty() => Err(Error::Invalid("a key must not be empty".into())),
        Ok(name) => Ok(name),
        Err(_) => Err(Error::Invalid(format!(
            "the key {key:.20}.. is too long: at most {MAX_ENCODED} bytes, where `/`, spaces and some signs count as 3"
        ))),
    }
}

/// The key that has this file name, if any.
pub(super) fn key_of(name: &[u8]) -> Option<String> {
    let encoded = str::from_utf8(name).ok()?.strip_suffix(SUFFIX)?;
    let plain = encoded.replace("0%+", ".").replace("0%-", "/");

    let mut parts = plain.split('%');
    let mut key = parts.next()?.to_string();
    for part in parts {
        key.push(u8::from_str_radix(part.get(..2)?, 16).ok()?.into());
        key += &part[2..];
    }

    (!key.is_empty() && encode(&key) == encoded).then_some(key)
}

/// A name that sorts before the files of `key` and of all greater keys.
pub(super) fn start_of(key: &str) -> Option<Name> {
    let mut encoded = encode(key).into_bytes();
    encoded.truncate(MAX_ENCODED);
    Name::parse(encoded).ok()
}

/// The keys whose files sort after `name`, although they may be smaller than a key whose file does not.
pub(super) fn sorted_later(name: &[u8]) -> impl Iterator<Item = String> {
    // The `0` that begins an escape is no key's end.
    let ends = (1..name.len()).filter(|end| !matches!(name[*end..], [b'%', b'+' | b'-', ..]));
    let prefixes = ends.map(|end| [&name[..end], SUFFIX.as_bytes()].concat());
    prefixes
        .filter(move |file| file.as_slice() > name && file.len() <= MAX_ENCODED + SUFFIX.len())
        .filter_map(|file| key_of(&file))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// These names are part of the format.
    #[test]
    fn names_are_readable_and_never_hidden() {
        for (key, name) in [
            ("user-42.v1@é", "user-42.v1@é.json"),
            ("a/b c%", "a0%-b%20c%25.json"),
            ("..", "0%+..json"),
            ("\0\n", "%00%0A.json"),
        ] {
            assert_eq!(file_name(key).unwrap().to_string(), name);
        }
        assert!(file_name(&"/".repeat(MAX_KEY_BYTES)).is_ok() && file_name(&"a".repeat(250)).is_ok());
        assert!(file_name("").is_err() && file_name(&"a".repeat(251)).is_err());
    }

    proptest! {
        #[test]
        fn keys_survive_and_keep_their_order(a in "[\0 %+./01aé-]{1,6}", b in "[\0 %+./01aé-]{1,6}") {
            prop_assert_eq!(key_of(file_name(&a).unwrap().as_bytes()), Some(a.clone()));
            // This suffix sorts after the rest of an escape that begins with `0`, and before any further character.
            prop_assert_eq!((encode(&a) + "%/").cmp(&(encode(&b) + "%/")), a.cmp(&b));
        }

        #[test]
        fn any_name_is_the_file_of_its_key_or_of_none(stem in "[ %+./02Aaé-]{0,6}") {
            let name = stem + SUFFIX;
            if let Some(key) = key_of(name.as_bytes()) {
                prop_assert_eq!(file_name(&key).unwrap().to_string(), name);
            }
        }
    }
}
