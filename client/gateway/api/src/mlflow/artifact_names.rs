//! The names under which artifacts are stored. Pure.
//!
//! MLflow's clients decode a listed name until no escape is left, and then escape its control characters. They can
//! download only a name that this leaves unchanged.

use crate::error::{Cause, Result};

const MAX_DECODINGS: usize = 10;

/// The path that an upload to `path` gets.
pub(super) fn stored(path: &str) -> String {
    path.split('/').map(stored_name).collect::<Vec<_>>().join("/")
}

/// Refuses a stored path that would fail the download of its directory. Clients parse each name as a URL, which drops
/// tabs, line breaks and leading control characters.
pub(super) fn check(path: &str) -> Result<()> {
    let plain = decoded(path);
    let starts_badly = |name: &str| name.starts_with(|first: char| first.is_ascii_control());
    if plain.contains(['#', '\0', '\t', '\n', '\r']) || plain.split('/').any(starts_badly) {
        let why = "MLflow's clients cannot list a name with `#` or this control character";
        return Err(Cause::Invalid.with(format!("Invalid path {plain:?}: {why}")));
    }
    Ok(())
}

fn stored_name(name: &str) -> String {
    let listed = escaped(&decoded(name));

    // MLflow 2 separates the fields of an image's name with `%`, so step 23 would become `#`. MLflow 3 uses `+`.
    let is_image = name.contains("%step%") && name.contains("%timestamp%");
    if is_image && listed != name { escaped(&name.replace('%', "+")) } else { listed }
}

fn decoded(path: &str) -> String {
    let decode = |path: String| String::from_utf8_lossy(&urlencoding::decode_binary(path.as_bytes())).into_owned();
    (0..MAX_DECODINGS).fold(path.into(), |path, _| decode(path))
}

fn escaped(name: &str) -> String {
    let escape =
        |letter: char| if letter.is_ascii_control() { format!("%{:02x}", letter as u8) } else { letter.to_string() };
    name.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_of_any_step_keeps_its_fields_and_can_be_listed() {
        for step in 0..3000 {
            let given = format!("images/im%step%{step}%timestamp%1798734609256%k20e%compressed.webp");
            let path = stored(&given);

            assert!(check(&path).is_ok(), "{path}");
            assert_eq!(path.replace('+', "%"), given);
            assert_eq!(escaped(&decoded(&path)), path);
        }
    }

    #[test]
    fn other_names_are_stored_as_clients_list_them() {
        assert_eq!(stored("a%2520b/c%1Ad/e\x17/100%"), "a b/c%1ad/e%17/100%");
        for bad in ["a#b", "a%23b", "a\nb", "a%00", "a/%17b"] {
            assert!(check(&stored(bad)).is_err(), "{bad}");
        }
    }
}
