//! Fuzzes a node's configuration file.

use weft_node::settings::{Settings, SettingsError};

use super::alloc_limit::with_alloc_limit;

/// Accepted input round-trips through printing; an error names a line that exists.
pub fn body(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match with_alloc_limit(data.len(), || Settings::parse(text, "weft.toml")) {
        Ok(settings) => {
            let printed = settings.documented_toml();
            assert_eq!(Settings::parse(&printed, "weft.toml"), Ok(settings), "{printed}");
        }
        Err(SettingsError::Syntax { line, .. } | SettingsError::UnknownKey { line, .. }) => {
            let lines = text.split('\n').count();
            assert!((1..=lines).contains(&line), "line {line} of {lines}");
        }
        Err(SettingsError::Invalid { key, why, .. }) => assert!(!key.is_empty() && !why.is_empty()),
        Err(SettingsError::Read { .. }) => panic!("parsing text cannot be a read error"),
    }
}
