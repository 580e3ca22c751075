//! Splits JSON Lines or a JSON array into keyed records, in constant memory.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};

use serde_json::value::RawValue;

use super::json::{Json, MAX_DOCUMENT_BYTES, Nesting, too_large};
use super::key;

type ByteOrder = fn([u8; 2]) -> u16;

/// Copies text in UTF-8 or UTF-16, with or without a byte order mark, as UTF-8 without one.
pub(super) fn copy_as_utf8(mut input: impl Read, output: &mut impl Write) -> io::Result<()> {
    let mut head = Vec::new();
    input.by_ref().take(4).read_to_end(&mut head)?;

    let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, why);
    // JSON, and most CSV, begins with an ASCII character, so a zero byte gives UTF-16 away.
    let (mark, unit): (usize, Option<ByteOrder>) = match head[..] {
        [0xff, 0xfe, 0, 0] | [0, 0, ..] => return Err(invalid("it is UTF-32 or binary: save it as UTF-8")),
        [0x1f, 0x8b, ..] => return Err(invalid("it is compressed: unpack it first")),
        [0xef, 0xbb, 0xbf, ..] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(u16::from_le_bytes)),
        [0xfe, 0xff, ..] => (2, Some(u16::from_be_bytes)),
        [_, 0, ..] => (0, Some(u16::from_le_bytes)),
        [0, ..] => (0, Some(u16::from_be_bytes)),
        _ => (0, None),
    };

    let mut input = BufReader::new(head[mark..].chain(input));
    let Some(unit) = unit else { return io::copy(&mut input, output).map(drop) };

    let mut failed = Ok(());
    let units = std::iter::from_fn(|| {
        let mut pair = [0; 2];
        if input.fill_buf().is_ok_and(|rest| rest.is_empty()) {
            return None;
        }
        failed = input.read_exact(&mut pair);
        failed.is_ok().then(|| unit(pair))
    });

    for letter in char::decode_utf16(units) {
        let letter = letter.map_err(|_| invalid("it is not valid UTF-16"))?;
        output.write_all(letter.encode_utf8(&mut [0; 4]).as_bytes())?;
    }
    failed
}

/// A document and its key.
pub(super) struct Record {
    pub(super) key: String,
    pub(super) value: Json,
    /// The bytes of input that it took.
    pub(super) read: u64,
}

/// What may come next between records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Start,
    Lines,
    /// In an array: a record, or its end.
    Item,
    /// In an array: a comma, or its end.
    Comma,
    End,
}

/// The records of UTF-8 text. Errors name the line on which the record begins.
pub(super) struct Records<R> {
    input: io::Bytes<R>,
    field: String,
    state: State,
    line: u64,
    read: u64,
}

impl<R: BufRead> Records<R> {
    pub(super) fn new(input: R, field: &str) -> Records<R> {
        Records { input: input.bytes(), field: field.into(), state: State::Start, line: 1, read: 0 }
    }

    fn byte(&mut self) -> Result<Option<u8>, String> {
        let byte = self.input.next().transpose().map_err(|error| error.to_string())?;
        self.line += u64::from(byte == Some(b'\n'));
        self.read += u64::from(byte.is_some());
        Ok(byte)
    }

    /// Reads up to and including the brace that begins the next record. False at the end.
    fn find_record(&mut self) -> Result<bool, String> {
        loop {
            self.state = match (self.byte()?, self.state) {
                (Some(b' ' | b'\t' | b'\r' | b'\n'), state) => state,
                // Joined files have a byte order mark in the middle.
                (Some(0xef | 0xbb | 0xbf), State::Lines) => State::Lines,
                (Some(b'['), State::Start) | (Some(b','), State::Comma) => State::Item,
                (Some(b']'), State::Item | State::Comma) => State::End,
                (Some(b'{'), State::Start | State::Lines | State::Item) => {
                    self.state = if self.state == State::Item { State::Comma } else { State::Lines };
                    return Ok(true);
                }
                (None, State::Start | State::Lines | State::End) => return Ok(false),
                (None, State::Item | State::Comma) => return Err("the array has no end".into()),
                (Some(_), State::Comma) => return Err("expected `,` or `]`".into()),
                (Some(_), State::End) => return Err("there is text after the array".into()),
                (Some(_), _) => return Err("expected a JSON object, which begins with `{`".into()),
            };
        }
    }

    fn read_record(&mut self) -> Result<Record, String> {
        let mut text = vec![b'{'];
        let mut nesting = Nesting::default();
        nesting.take(b'{');

        while nesting.depth > 0
            && text.len() <= MAX_DOCUMENT_BYTES
            && let Some(byte) = self.byte()?
        {
            nesting.take(byte);
            text.push(byte);
        }

        if text.len() > MAX_DOCUMENT_BYTES {
            return Err(format!("{}, or lacks its closing brace", too_large()));
        }
        let value = Json::parse(&text)?;
        Ok(Record { key: key_of(&value, &self.field)?, value, read: std::mem::take(&mut self.read) })
    }
}

impl<R: BufRead> Iterator for Records<R> {
    type Item = Result<Record, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let found = self.find_record();
        let line = self.line;
        let record = found.and_then(|found| found.then(|| self.read_record()).transpose());
        record.map_err(|why| format!("line {line}: {why}")).transpose()
    }
}

/// A string as it reads, or a number as it is written.
fn key_of(value: &Json, field: &str) -> Result<String, String> {
    let fields: BTreeMap<String, &RawValue> =
        serde_json::from_str(value.as_str()).map_err(|error| error.to_string())?;
    let Some(raw) = fields.get(field).map(|raw| raw.get()) else {
        let known: Vec<&String> = fields.keys().take(10).collect();
        return Err(format!("the record has no field {field:?}; it has {known:?}"));
    };

    let key = match raw.as_bytes()[0] {
        b'"' => serde_json::from_str(raw).map_err(|error| format!("the field {field:?} is not valid text: {error}"))?,
        b'-' | b'0'..=b'9' => raw.to_string(),
        _ => return Err(format!("the field {field:?} is neither a string nor a number")),
    };
    key::file_name(&key).map(|_| key).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(bytes: &[u8]) -> Result<Vec<String>, String> {
        let mut text = Vec::new();
        copy_as_utf8(bytes, &mut text).map_err(|error| error.to_string())?;
        Records::new(&text[..], "id")
            .map(|record| record.map(|record| record.key + "=" + record.value.as_str()))
            .collect()
    }

    #[test]
    fn files_are_accepted_as_they_are_saved() {
        let expected = vec![r#"é😀}={"id":"é😀}"}"#.to_string(), r#"1.0={"id":1.0,"n":{"id":2}}"#.into()];
        for text in [
            "{\"id\":\"é😀}\"}\n{\"id\":1.0,\"n\":{\"id\":2}}",
            "\u{feff}\r\n{\"id\": \"é😀}\"}\r\n\r\n\u{feff}{\"id\":1.0,\"n\":{\"id\":2}}\r\n",
            "\u{feff}[\n  {\n \"id\": \"é😀}\"\n},\n{\"id\":1.0,\"n\":{\"id\":2}}\n]\n",
        ] {
            let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<u8>>();
            for bytes in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(read(&bytes), Ok(expected.clone()), "{bytes:?}");
            }
        }
        assert_eq!((read(b""), read(b" [ ] ")), (Ok(Vec::new()), Ok(Vec::new())));
    }

    #[test]
    fn a_bad_record_is_named_by_its_line() {
        for (third, cause) in [
            (&b"{\"id\":3"[..], "not valid JSON"),
            (b"{\"ID\":3}", "no field \"id\"; it has [\"ID\"]"),
            (b"{\"id\":null}", "neither"),
            (b"{\"id\":\"\"}", "empty"),
            (b"{\"id\":\"caf\xe9\"}", "UTF-8"),
            (b"id,name", "expected a JSON object"),
        ] {
            let why = read(&[b"{\"id\":1}\n\n", third, b"\n{\"id\":4}\n"].concat()).unwrap_err();
            assert!(why.starts_with("line 3: ") && why.contains(cause), "{why}");
        }
        assert!(read(b"[{\"id\":1},\n{\"id\":2}").unwrap_err().contains("no end"));
        assert!(read(b"{\0\"").is_err(), "half a UTF-16 unit");
    }

    proptest! {
        #[test]
        fn damaged_input_agrees_with_a_whole_file_parser(at in 0..38usize, byte: u8) {
            let mut bytes = br#"[{"id":"a\"}","x":[1,{}]}, {"id":-20}]"#.to_vec();
            bytes[at] = byte;
            let whole = serde_json::from_slice::<Vec<serde_json::Map<String, serde_json::Value>>>(&bytes);
            if let Ok(records) = read(&bytes) && at > 0 {
                prop_assert_eq!(records.len(), whole.unwrap().len());
            }
        }
    }
}
