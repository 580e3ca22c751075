//! Named connections: the addresses and the credential of each cluster that a user works with.

#![allow(clippy::disallowed_methods, reason = "only a real process reads its user's configuration")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::connect::{CredentialFile, variable};

const MAX_NAME_BYTES: usize = 64;

/// Why a context could not be used or stored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ContextError {
    /// No context has this name.
    #[error("there is no context {name:?}; {}", listed(.known))]
    Unknown {
        /// The name that was asked for.
        name: String,
        /// The names that exist.
        known: Vec<String>,
    },
    /// The name could not be the host of a URL.
    #[error("{0:?} cannot name a context: use 1 to 64 lowercase letters, digits, `-` and `_`, beginning with a letter")]
    Name(String),
    /// The file is unreadable, unwritable or malformed.
    #[error("{}: {source}", path.display())]
    File {
        /// The file of the contexts.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// There is no place for the file.
    #[error("contexts are stored in the home directory: set HOME or XDG_CONFIG_HOME")]
    NoHome,
}

fn listed(known: &[String]) -> String {
    match known {
        [] => "create it with `weft context add`".into(),
        known => format!("there are: {}", known.join(", ")),
    }
}

/// How to reach one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Context {
    /// Addresses of its nodes.
    pub connect: Vec<String>,
    /// `None` means [`CredentialFile::default_path`].
    pub credential: Option<PathBuf>,
    /// Whether the credential may be readable by its group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub credential_group_readable: bool,
}

/// Which context a connection uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    /// This one. `WEFT_CONNECT` and `WEFT_CREDENTIAL` are ignored, since they may be meant for another cluster.
    Named(String),
    /// The current one, if there is one. `WEFT_CREDENTIAL` overrides its credential.
    Current,
    /// None: the addresses were given.
    Addresses,
}

impl Selection {
    /// The first of these decides: `name`, addresses given by the caller, `WEFT_CONTEXT` and `WEFT_CONNECT`.
    pub fn from_env_or(name: Option<&str>, has_addresses: bool) -> Selection {
        let from_env = variable("WEFT_CONTEXT").map(|name| name.to_string_lossy().into_owned());
        Selection::of(name, has_addresses, from_env.as_deref(), variable("WEFT_CONNECT").is_some())
    }

    fn of(name: Option<&str>, has_addresses: bool, env_name: Option<&str>, env_has_addresses: bool) -> Selection {
        match name.or(env_name.filter(|_| !has_addresses)) {
            Some(name) => Selection::Named(name.trim().into()),
            None if has_addresses || env_has_addresses => Selection::Addresses,
            None => Selection::Current,
        }
    }

    /// Loads the context, if one applies.
    pub fn load(&self) -> Result<Option<Context>, ContextError> {
        match self {
            Selection::Named(name) => Contexts::load()?.get(name).cloned().map(Some),
            Selection::Current => {
                let all = Contexts::load()?;
                all.current().map(|name| all.get(name).cloned()).transpose()
            }
            Selection::Addresses => Ok(None),
        }
    }
}

/// A user's contexts, as stored in `~/.config/weft/contexts.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    current: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// The file, beside the default credential.
    pub fn path() -> Option<PathBuf> {
        Some(CredentialFile::default_path()?.with_file_name("contexts.toml"))
    }

    /// Reads the file. Without one there are no contexts.
    pub fn load() -> Result<Contexts, ContextError> {
        // As for the default credential, another user's home directory counts as an empty one.
        let Some(path) = Contexts::path().filter(|path| path.exists()) else { return Ok(Contexts::default()) };
        let read = fs::read_to_string(&path).and_then(|text| Contexts::parse(&text));
        read.map_err(|source| ContextError::File { path, source })
    }

    fn parse(text: &str) -> io::Result<Contexts> {
        toml::from_str(text).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Changes the file atomically, one process at a time.
    pub fn update<E: From<ContextError>>(change: impl FnOnce(&mut Contexts) -> Result<(), E>) -> Result<(), E> {
        let path = Contexts::path().ok_or(ContextError::NoHome)?;
        let failed = |source| ContextError::File { path: path.clone(), source };
        let dir = path.with_file_name("");
        let lock = fs::create_dir_all(&dir).and_then(|()| File::open(&dir)).map_err(failed)?;
        lock.lock().map_err(failed)?;

        let mut all = Contexts::load()?;
        change(&mut all)?;

        let store = || {
            // Users often link such a file to a repository of their own.
            let path = path.canonicalize().unwrap_or_else(|_| path.clone());
            let draft = path.with_extension("new");
            let mut file = File::create(&draft)?;
            file.write_all(toml::to_string(&all).map_err(io::Error::other)?.as_bytes())?;
            file.sync_all()?;
            fs::rename(draft, path)
        };
        Ok(store().map_err(failed)?)
    }

    /// All contexts, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Context)> {
        self.contexts.iter().map(|(name, context)| (name.as_str(), context))
    }

    /// The context of this name.
    pub fn get(&self, name: &str) -> Result<&Context, ContextError> {
        let unknown = || ContextError::Unknown { name: name.into(), known: self.contexts.keys().cloned().collect() };
        self.contexts.get(name).ok_or_else(unknown)
    }

    /// The name of the context that applies by default.
    pub fn current(&self) -> Option<&str> {
        self.current.as_deref()
    }

    /// Makes an existing context the default, or none.
    pub fn set_current(&mut self, name: Option<&str>) -> Result<(), ContextError> {
        name.map(|name| self.get(name)).transpose()?;
        self.current = name.map(String::from);
        Ok(())
    }

    /// Adds or replaces a context. URL parsers change the case of a host, so names are in lowercase.
    pub fn insert(&mut self, name: &str, context: Context) -> Result<(), ContextError> {
        let valid = name.len() <= MAX_NAME_BYTES
            && name.starts_with(|first: char| first.is_ascii_lowercase())
            && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_'));
        if !valid {
            return Err(ContextError::Name(name.into()));
        }
        self.contexts.insert(name.into(), context);
        Ok(())
    }

    /// Removes a context. If it was the current one, there is then none.
    pub fn remove(&mut self, name: &str) -> Result<(), ContextError> {
        self.get(name)?;
        self.contexts.remove(name);
        self.current.take_if(|current| current == name);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_come_before_variables_and_names_before_addresses() {
        let named = |name: &str| Selection::Named(name.into());
        assert_eq!(Selection::of(Some("a"), true, Some("b"), true), named("a"));
        assert_eq!(Selection::of(None, true, Some("b"), true), Selection::Addresses);
        assert_eq!(Selection::of(None, false, Some("b"), true), named("b"));
        assert_eq!(Selection::of(None, false, None, true), Selection::Addresses);
        assert_eq!(Selection::of(None, false, None, false), Selection::Current);
    }

    #[test]
    fn a_file_from_another_editor_is_read_and_a_misspelt_key_is_named() {
        let text = "\u{feff}current = 'a'\r\n\r\n# mine\r\n[contexts.a]\r\nconnect = ['h:1']\r\n";
        let all = Contexts::parse(text).expect("valid");
        assert_eq!((all.current(), &all.get("a").expect("there").connect[..]), (Some("a"), &["h:1".to_string()][..]));
        assert_eq!(Contexts::parse(&toml::to_string(&all).expect("TOML")).expect("valid"), all);
        let error = Contexts::parse(&format!("{text}credentail = 'c'")).expect_err("invalid").to_string();
        assert!(error.contains("credentail") && error.contains("line 6"), "{error}");
    }

    #[test]
    fn names_are_valid_hosts_of_a_url() {
        let mut all = Contexts::default();
        for bad in ["", "Edge", "a.b", "a:1", "1a", "a/b", &"a".repeat(65)] {
            assert!(matches!(all.insert(bad, Context::default()), Err(ContextError::Name(_))), "{bad}");
        }
        all.insert("edge-2_b", Context::default()).expect("valid");
    }
}
