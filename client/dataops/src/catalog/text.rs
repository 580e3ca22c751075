//! Text as editors and spreadsheets save it.

use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};

/// Decodes the start of a file: by its byte order mark, as UTF-8 if it is that, and otherwise as Windows-1252. Lines end
/// in `\n`.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    // The start of a file may end within a character.
    let is_utf8 = || std::str::from_utf8(bytes).err().is_none_or(|error| error.error_len().is_none());
    let encoding =
        Encoding::for_bom(bytes).map_or_else(|| if is_utf8() { UTF_8 } else { WINDOWS_1252 }, |(found, _)| found);
    let text = encoding.decode_with_bom_removal(bytes).0;
    match text.contains('\0') {
        true => Err("it is not text in UTF-8, or in UTF-16 with a byte order mark".into()),
        false => Ok(text.replace("\r\n", "\n").replace('\r', "\n")),
    }
}

/// One line of at most `max` bytes.
pub(super) fn line(text: &str, max: usize) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    let mut line = words.collect::<Vec<_>>().join(" ");
    line.truncate(line.floor_char_boundary(max));
    line
}
