//! The TOML form of the settings: parsing, with errors that name the key and line, and printing as a commented
//! template.

use std::fmt::Write;
use std::ops::Range;

use strsim::levenshtein;
use toml::de::{DeTable, DeValue};

use super::values::{self, DEFAULT_PORT};
use super::{ChunkSettings, LabelSettings, RaftSettings, RecordSettings, Role, Settings, SettingsError};

/// A key and its documentation.
pub(super) struct Key {
    pub(super) name: &'static str,
    /// A released name that is still accepted.
    former: Option<&'static str>,
    about: &'static [&'static str],
}

impl Key {
    pub(super) const fn new(name: &'static str, about: &'static [&'static str]) -> Key {
        Key { name, former: None, about }
    }

    pub(super) const fn renamed(self, name: &'static str, former: &'static str) -> Key {
        Key { name, former: Some(former), about: self.about }
    }

    pub(super) fn accepts(&self, name: &str) -> bool {
        self.name == name || self.former == Some(name)
    }
}

/// The tables within the settings.
const TABLES: &[(&str, &[Key])] = &[
    ("labels", LabelSettings::KEYS),
    ("raft", RaftSettings::KEYS),
    ("records", RecordSettings::KEYS),
    ("chunks", ChunkSettings::KEYS),
];

/// Every key that has a value, with its table.
pub(super) fn all_keys() -> impl Iterator<Item = (Option<&'static str>, &'static Key)> {
    let outer = Settings::KEYS.iter().filter(|key| TABLES.iter().all(|(table, _)| *table != key.name));
    let inner = TABLES.iter().flat_map(|(table, keys)| keys.iter().map(|key| (Some(*table), key)));
    outer.map(|key| (None, key)).chain(inner)
}

pub(super) fn parse(text: &str, file: &str) -> Result<Settings, SettingsError> {
    let syntax = |text: &str, error: toml::de::Error| SettingsError::Syntax {
        file: file.to_string(),
        line: error.span().map_or(1, |span| line_of(text, span.start)),
        why: error.message().to_string(),
    };
    let table = DeTable::parse(text).map_err(|error| syntax(text, error))?;
    for (key, value) in table.get_ref() {
        let unknown = |key: String, at: usize, nearest: Option<String>| SettingsError::UnknownKey {
            key,
            file: file.to_string(),
            line: line_of(text, at),
            nearest,
        };
        let name: &str = key.get_ref();
        if !Settings::KEYS.iter().any(|known| known.accepts(name)) {
            return Err(unknown(name.to_string(), key.span().start, nearest(name)));
        }
        let known = TABLES.iter().find(|(table, _)| *table == name);
        if let (Some((_, keys)), DeValue::Table(inner)) = (known, value.get_ref()) {
            for key in inner.keys() {
                let inner: &str = key.get_ref();
                if !keys.iter().any(|known| known.accepts(inner)) {
                    return Err(unknown(
                        format!("{name}.{inner}"),
                        key.span().start,
                        nearest(&format!("{name}.{inner}")),
                    ));
                }
            }
        }
    }
    let mut numeric = text.to_string();
    let mut quantities = quantities(table.get_ref());
    quantities.sort_by_key(|(span, _)| std::cmp::Reverse(span.start));
    for (span, number) in quantities {
        let line = line_of(text, span.start);
        let number = number.map_err(|why| SettingsError::Syntax { file: file.to_string(), line, why })?;
        numeric.replace_range(span, &number.to_string());
    }
    let mut settings: Settings = toml::from_str(&numeric).map_err(|error| syntax(&numeric, error))?;
    add_ports(&mut settings);
    // Omitted keys were parsed with the server role's defaults.
    let role = settings.role;
    Ok(Settings { role: Role::Server, ..settings }.for_role(role))
}

/// Finds values with units, such as `"5min"`, and converts each to a number in the unit of its key.
fn quantities(table: &DeTable<'_>) -> Vec<(Range<usize>, Result<u64, String>)> {
    let mut found = Vec::new();
    for (key, value) in table {
        match value.get_ref() {
            DeValue::Table(inner) => found.extend(quantities(inner)),
            DeValue::String(text) => {
                found.extend(values::in_unit_of(key.get_ref(), text).map(|number| (value.span(), number)))
            }
            _ => {}
        }
    }
    found
}

fn add_ports(settings: &mut Settings) {
    settings.listen = values::with_port(&settings.listen, DEFAULT_PORT);
    let port = settings.listen.rsplit(':').next().and_then(|port| port.parse().ok());
    settings.advertise = values::with_port(&settings.advertise, port.filter(|port| *port != 0).unwrap_or(DEFAULT_PORT));
    settings.http = values::with_port(&settings.http, DEFAULT_PORT + 1);
    settings.peers = settings.peers.iter().map(|peer| values::with_port(peer, DEFAULT_PORT)).collect();
}

pub(super) fn print(settings: &Settings) -> String {
    let table = toml::Table::try_from(settings).expect("settings are plain values with string keys");
    let mut out = String::from("# Settings of a Weft node. All keys are optional; an omitted key takes its default.\n");
    out.push_str("# A key whose name ends in a unit also accepts a quoted value with any unit: \"5min\", \"1 GiB\".\n");
    for key in Settings::KEYS {
        if let Some(value) = table.get(key.name).filter(|value| !value.is_table()) {
            print_key(&mut out, key, value);
        }
    }
    for (name, keys) in TABLES {
        let about = Settings::KEYS.iter().find(|key| key.name == *name).expect("tables are keys").about;
        out.push('\n');
        about.iter().for_each(|line| writeln!(out, "#{line}").expect("writing to a String cannot fail"));
        writeln!(out, "[{name}]").expect("writing to a String cannot fail");
        for key in *keys {
            if let Some(value) = table.get(*name).and_then(|table| table.get(key.name)) {
                print_key(&mut out, key, value);
            }
        }
    }
    out
}

fn print_key(out: &mut String, key: &Key, value: &toml::Value) {
    out.push('\n');
    key.about.iter().for_each(|line| writeln!(out, "#{line}").expect("writing to a String cannot fail"));
    if let Some(former) = key.former {
        writeln!(out, "# The former name, `{former}`, is also accepted.").expect("writing to a String cannot fail");
    }
    writeln!(out, "{} = {value}", key.name).expect("writing to a String cannot fail");
}

fn line_of(text: &str, at: usize) -> usize {
    text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1
}

/// Suggests a known key: one with the same name in another table, or else the closest by edit distance, if that is at
/// most a third of the key's length.
pub(super) fn nearest(key: &str) -> Option<String> {
    let inner = TABLES.iter().flat_map(|(table, keys)| keys.iter().map(move |key| format!("{table}.{}", key.name)));
    let all: Vec<String> = Settings::KEYS.iter().map(|key| key.name.to_string()).chain(inner).collect();
    let last = |key: &str| key.rsplit('.').next().unwrap_or_default().to_string();
    if let Some(moved) = all.iter().find(|known| last(known) == last(key)) {
        return Some(moved.clone());
    }
    let (distance, known) = all
        .into_iter()
        .map(|known| (levenshtein(key, &known).min(levenshtein(key, &last(&known)) + 1), known))
        .min()?;
    (distance * 3 <= key.len().max(3)).then_some(known)
}
