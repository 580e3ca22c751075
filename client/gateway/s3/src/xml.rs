//! XML outside the requests and responses of `s3s`. Pure.

use bytes::Bytes;
use s3s::xml::{Deserialize, Deserializer, Serialize, Serializer};
use s3s::{S3Result, s3_error};

pub(crate) fn encode(value: &impl Serialize) -> S3Result<Bytes> {
    let mut out = Vec::new();
    value.serialize(&mut Serializer::new(&mut out)).map_err(|error| s3_error!(error, InternalError))?;
    Ok(out.into())
}

pub(crate) fn decode<T: for<'xml> Deserialize<'xml>>(xml: &[u8]) -> S3Result<T> {
    let plain = without_cdata(xml);
    T::deserialize(&mut Deserializer::new(&plain)).map_err(|error| s3_error!(error, MalformedXML))
}

/// The same document with its CDATA sections as escaped text, since `s3s` would leave them out.
pub(crate) fn without_cdata(mut xml: &[u8]) -> Vec<u8> {
    const CDATA: &[u8] = b"<![CDATA[";
    // Inside the other two, the start of a section is mere text.
    const SECTIONS: [(&[u8], &[u8]); 3] = [(CDATA, b"]]>"), (b"<!--", b"-->"), (b"<?", b"?>")];

    let mut plain = Vec::with_capacity(xml.len());
    while let Some(first) = xml.first() {
        let Some((start, end)) = SECTIONS.into_iter().find(|(start, _)| xml.starts_with(start)) else {
            plain.push(*first);
            xml = &xml[1..];
            continue;
        };
        let Some(len) = xml[start.len()..].windows(end.len()).position(|window| window == end) else { break };

        let (section, rest) = xml.split_at(start.len() + len + end.len());
        match start {
            CDATA => section[start.len()..][..len].iter().for_each(|byte| escape(*byte, &mut plain)),
            _ => plain.extend_from_slice(section),
        }
        xml = rest;
    }

    plain.extend_from_slice(xml);
    plain
}

/// A reply that any parser of XML reads. XML has no form for most control characters, so they become U+FFFD, unless
/// `is_exact`: a listed key must not name another object, and its client can ask for `encoding-type=url`.
pub(crate) fn legible(xml: &Bytes, is_exact: bool) -> Bytes {
    let is_illegal =
        |c: char| !is_exact && matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}');
    let text = String::from_utf8_lossy(xml);
    if !text.contains(|c| c == '\r' || is_illegal(c)) {
        return xml.clone();
    }
    // A parser would read a carriage return as a line feed.
    text.replace(is_illegal, "\u{fffd}").replace('\r', "&#13;").into()
}

fn escape(byte: u8, out: &mut Vec<u8>) {
    match byte {
        b'&' => out.extend_from_slice(b"&amp;"),
        b'<' => out.extend_from_slice(b"&lt;"),
        b'>' => out.extend_from_slice(b"&gt;"),
        _ => out.push(byte),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use s3s::dto::Tagging;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn cdata_is_text(text in "([a&<é ]|<!--|<\\?|\\]|<!\\[CDATA\\[|&amp;){0,8}") {
            let xml = format!("<Tagging><TagSet><Tag><!-- <![CDATA[ --><Key>R<![CDATA[{text}]]>D</Key></Tag></TagSet></Tagging>");
            prop_assert_eq!(decode::<Tagging>(xml.as_bytes()).unwrap().tag_set.remove(0).key, Some(format!("R{text}D")));
        }

        #[test]
        fn any_input_is_converted_in_proportion(xml in "([a&<>]|<!--|-->|<\\?|\\?>|\\]\\]>|<!\\[CDATA\\[){0,12}") {
            prop_assert!(without_cdata(xml.as_bytes()).len() <= 5 * xml.len());
        }
    }
}
