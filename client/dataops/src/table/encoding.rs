//! The text of a CSV file, in whichever encoding and with whichever line endings it was saved.

use std::io::{BufRead, Seek, Write};

use encoding_rs::{DecoderResult, Encoding, UTF_8, WINDOWS_1252};

/// Copies text as UTF-8 with `\n`. Without a label, text that is not UTF-8 is Windows-1252. Returns a warning if so.
pub(super) fn normalize(
    mut input: impl BufRead + Seek,
    label: Option<&str>,
    output: &mut impl Write,
) -> Result<Option<String>, String> {
    if let Some(label) = label {
        let unknown = || format!("{label:?} is not an encoding such as windows-1250 or shift_jis");
        let encoding = Encoding::for_label(label.as_bytes()).ok_or_else(unknown)?;
        return decode(input, encoding, output).map(|_| None).map_err(|stop| stop.why);
    }

    let checked = decode(&mut input, UTF_8, &mut std::io::sink());
    input.rewind().map_err(|error| error.to_string())?;
    let (encoding, warning) = match checked {
        Ok(()) => (UTF_8, None),
        Err(stop) if stop.was_ascii => {
            let remedy = "if its letters are wrong, import it again with --encoding";
            (WINDOWS_1252, Some(format!("the file is not UTF-8, and was read as Windows-1252: {remedy}")))
        }
        Err(stop) => return Err(stop.why),
    };
    decode(input, encoding, output).map(|()| warning).map_err(|stop| stop.why)
}

struct Stop {
    why: String,
    /// Whether all was ASCII so far. Otherwise the file mixes encodings.
    was_ascii: bool,
}

fn decode(mut input: impl BufRead, encoding: &'static Encoding, output: &mut impl Write) -> Result<(), Stop> {
    let failed = |error: std::io::Error| Stop { why: error.to_string(), was_ascii: false };
    let mut decoder = encoding.new_decoder_with_bom_removal();
    let mut text = String::with_capacity(64 << 10);
    let mut line = 1;
    let mut was_ascii = true;
    let mut was_after_return = false;

    loop {
        let bytes = input.fill_buf().map_err(failed)?;
        let is_last = bytes.is_empty();
        text.clear();
        let (result, read) = decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
        input.consume(read);

        let rest = text.strip_prefix('\n').filter(|_| was_after_return).unwrap_or(&text);
        let lines = rest.replace("\r\n", "\n").replace('\r', "\n");
        output.write_all(lines.as_bytes()).map_err(failed)?;
        was_after_return = text.ends_with('\r') || was_after_return && text.is_empty();
        was_ascii &= text.is_ascii();
        line += lines.matches('\n').count();

        if text.contains('\0') {
            return Err(Stop { why: "it is not text: save the sheet as CSV".into(), was_ascii: false });
        } else if matches!(result, DecoderResult::Malformed(..)) {
            let why = format!("line {line} is not {}: save the file as UTF-8, or give --encoding", encoding.name());
            return Err(Stop { why, was_ascii });
        } else if is_last {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Cursor};

    use super::*;

    fn read(bytes: &[u8], label: Option<&str>) -> Result<(String, bool), String> {
        let mut output = Vec::new();
        let warning = normalize(BufReader::with_capacity(1, Cursor::new(bytes)), label, &mut output)?;
        Ok((String::from_utf8(output).unwrap(), warning.is_some()))
    }

    #[test]
    fn a_guessed_encoding_gives_a_warning_and_a_mixed_one_an_error() {
        assert_eq!(read("é\r\n\rb".as_bytes(), None), Ok(("é\n\nb".into(), false)));
        assert_eq!(read(b"caf\xe9\r\n", None), Ok(("café\n".into(), true)));
        assert_eq!(read(b"\xa3\xf3d\x9f", Some("windows-1250")), Ok(("Łódź".into(), false)));
        assert!(read(b"\xc3\xa9\n\xe9\n", None).unwrap_err().starts_with("line 2"));
        assert!(read(b"PK\x03\x04\0", None).unwrap_err().contains("save the sheet as CSV"));
    }
}
