//! Checked JSON text. Numbers and strings keep their spelling. Pure.

use serde::Serialize;
use serde_json::value::RawValue;

/// The largest document, as it is given.
pub const MAX_DOCUMENT_BYTES: usize = 16 << 20;
/// The deepest nesting of arrays and objects.
pub const MAX_DEPTH: usize = 100;

/// One JSON value within the limits, without whitespace between its tokens.
#[derive(Clone, Debug, Serialize)]
pub struct Json(Box<RawValue>);

/// Follows strings and nesting, byte by byte.
#[derive(Default)]
pub(super) struct Nesting {
    pub(super) depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Nesting {
    /// Returns whether the byte is part of a token.
    pub(super) fn take(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.escaped => self.escaped = false,
            b'"' => self.in_string = !self.in_string,
            b'\\' => self.escaped = self.in_string,
            _ if self.in_string => {}
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            b' ' | b'\t' | b'\r' | b'\n' => return false,
            _ => {}
        }
        true
    }
}

impl Json {
    /// Parses UTF-8 text, which may begin with a byte order mark.
    ///
    /// # Errors
    /// The reason, to be put into a message that names the document.
    pub fn parse(text: &[u8]) -> Result<Json, String> {
        if text.len() > MAX_DOCUMENT_BYTES {
            return Err(too_large());
        }

        let text =
            str::from_utf8(text).map_err(|_| "it is not UTF-8: save it as UTF-8")?.trim_start_matches('\u{feff}');
        let invalid = |error| format!("it is not valid JSON: {error} of the document");
        serde_json::from_str::<&RawValue>(text).map_err(invalid)?;

        let mut nesting = Nesting::default();
        let mut compact = String::with_capacity(text.len());
        for letter in text.chars() {
            // Only ASCII has a meaning in the syntax.
            if nesting.take(u8::try_from(letter).unwrap_or(u8::MAX)) {
                compact.push(letter);
            }
            if nesting.depth > MAX_DEPTH {
                return Err(format!("it is nested more than {MAX_DEPTH} levels deep"));
            }
        }

        RawValue::from_string(compact).map(Json).map_err(invalid)
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        self.0.get()
    }
}

pub(super) fn too_large() -> String {
    format!("it is larger than {} MiB", MAX_DOCUMENT_BYTES >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_strings_keep_their_spelling() {
        let json =
            Json::parse("\u{feff}{ \"a b\\\" \": [1.10, 1e400,\r\n 123456789012345678901234567890] }\n".as_bytes());
        assert_eq!(json.unwrap().as_str(), r#"{"a b\" ":[1.10,1e400,123456789012345678901234567890]}"#);
    }

    #[test]
    fn bad_documents_are_refused_with_their_cause() {
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        assert!(Json::parse(nested(MAX_DEPTH).as_bytes()).is_ok());
        for (text, cause) in [
            (nested(MAX_DEPTH + 1).into_bytes(), "nested"),
            (nested(1 << 20).into_bytes(), "nested"),
            (vec![b'1'; MAX_DOCUMENT_BYTES + 1], "larger"),
            (b"[1 2]".to_vec(), "not valid JSON"),
            (b"\"caf\xe9\"".to_vec(), "UTF-8"),
            (Vec::new(), "not valid JSON"),
        ] {
            assert!(Json::parse(&text).unwrap_err().contains(cause), "{cause}");
        }
    }
}
