//! Settings from environment variables: `WEFT_NODE_RAFT_HEARTBEAT_MS` stands for `raft.heartbeat_ms`.

use toml::{Table, Value};

use super::{Settings, SettingsError, file, values};

/// The beginning of each variable's name.
pub const PREFIX: &str = "WEFT_NODE_";

/// Parses a settings file, and lets variables replace its values. Empty variables count as unset.
pub(super) fn parse(text: &str, source: &str, variables: &[(String, String)]) -> Result<Settings, SettingsError> {
    // Its errors name the lines of the file.
    file::parse(text, source)?;
    let mut table: Table = toml::from_str(text).unwrap_or_default();
    let defaults = Table::try_from(Settings::default()).expect("settings are plain values with string keys");

    let mut settings = None;
    for (name, text) in variables.iter().filter(|(name, text)| name.starts_with(PREFIX) && !text.trim().is_empty()) {
        let wanted = name[PREFIX.len()..].to_lowercase();
        let Some((section, key)) = file::all_keys().find(|(section, key)| is_named(&wanted, *section, key.name)) else {
            let nearest = file::nearest(&wanted).map(|key| format!("{PREFIX}{}", key.replace('.', "_").to_uppercase()));
            tracing::warn!("the variable {name} names no setting, and is ignored{}", super::did_you_mean(&nearest));
            continue;
        };

        let path = section.map_or(key.name.into(), |section| format!("{section}.{}", key.name));
        let invalid = |why| SettingsError::Invalid { key: path.clone(), file: format!("the variable {name}"), why };
        let default = section.map_or_else(|| &defaults[key.name], |section| &defaults[section][key.name]);
        let value = convert(key.name, default, text.trim()).map_err(invalid)?;

        let home = match section {
            Some(section) => table.entry(section).or_insert(Table::new().into()).as_table_mut(),
            None => Some(&mut table),
        };
        let home = home.ok_or_else(|| invalid("the file has no table for it".into()))?;
        home.retain(|known, _| !key.accepts(known));
        home.insert(key.name.into(), value);

        settings = Some(file::parse(&table.to_string(), source).map_err(|error| match error {
            SettingsError::Syntax { why, .. } => invalid(why),
            error => error,
        })?);
    }

    match settings {
        Some(settings) => settings.check(&format!("{source} or the variables {PREFIX}*")).map(|()| settings),
        None => Settings::parse(text, source),
    }
}

fn is_named(wanted: &str, section: Option<&str>, key: &str) -> bool {
    section.map_or(wanted == key, |section| wanted == format!("{section}_{key}"))
}

/// A value of the same type as the default.
fn convert(key: &str, default: &Value, text: &str) -> Result<Value, String> {
    match default {
        Value::Boolean(_) => match text.to_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => Ok(true.into()),
            "false" | "no" | "off" | "0" => Ok(false.into()),
            _ => Err(format!("{text:?} is neither true nor false")),
        },
        Value::Integer(_) => match text.parse::<i64>() {
            Ok(number) => Ok(number.into()),
            Err(_) if values::in_unit_of(key, text).is_some() => Ok(text.into()),
            Err(_) => Err(format!("{text:?} is not a number")),
        },
        Value::Array(_) => {
            let items = text.split(|letter: char| letter == ',' || letter.is_whitespace());
            let items: Vec<&str> = items.filter(|item| !item.is_empty()).collect();

            // Templates write lists in the syntax of their language.
            let is_odd = |item: &&str| item.contains(['\'', '"', ';']) || item.contains('[') != item.contains(']');
            match items.iter().any(is_odd) {
                true => Err(format!("{text:?} is not a list such as node1,node2,node3")),
                false => Ok(items.into()),
            }
        }
        _ => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(text: &str, variables: &[(&str, &str)]) -> Result<Settings, SettingsError> {
        let owned = variables.iter().map(|(name, value)| (format!("{PREFIX}{name}"), value.to_string()));
        parse(text, "node.toml", &owned.collect::<Vec<_>>())
    }

    #[test]
    fn variables_give_the_same_settings_as_a_file() {
        let file = "listen = '0.0.0.0'\nadvertise = 'a'\npeers = ['a', 'b:1']\nrole = 'edge'\nchunk = false\n\
                    repair_after_s = 120\nlabels.host = '7'\nrecords.write_buffer_mib = 3";
        let variables = [
            ("ADVERTISE", "a"),
            ("PEERS", "a, b:1\n"),
            ("ROLE", "edge"),
            ("CHUNK", "False"),
            ("REPAIR_AFTER_S", "2min"),
            ("LABELS_HOST", "7"),
            ("RECORDS_WRITE_BUFFER_MIB", "3"),
            ("DATA", ""),
            ("PORT", "tcp://10.0.0.1:7400"),
        ];
        let from_both = with("listen = '0.0.0.0'\nrecords.gather_mib = 5", &variables);
        assert_eq!(from_both.unwrap(), Settings::parse(file, "node.toml").unwrap());
    }

    #[test]
    fn an_error_names_its_variable() {
        for variable in [
            ("THREADS", "many"),
            ("THREADS", "-1"),
            ("META", "maybe"),
            ("ROLE", "x"),
            ("LEASE_MS", "3 kg"),
            ("PEERS", "['a', 'b']"),
            ("PEERS", "[a, b]"),
        ] {
            let error = with("", &[variable]).unwrap_err().to_string();
            assert!(error.contains(&format!("{PREFIX}{}", variable.0)), "{error}");
        }
    }
}
