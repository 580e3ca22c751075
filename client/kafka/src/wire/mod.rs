//! Decodes requests. Pure.
//!
//! `kafka-protocol` allocates by the counts that it reads, so a request of a few bytes could ask for gigabytes. Each
//! request is therefore walked first, by a table of its fields, and decoded only if everything that it announces is there.

use std::ops::RangeInclusive;

use bytes::{Buf, Bytes};
use kafka_protocol::messages::{self, ApiKey, RequestHeader};
use kafka_protocol::protocol::Decodable;

use self::Field::{Array, Blob, CompactStrings, Fixed, Since, Str, Until};

/// The largest request.
pub(crate) const MAX_REQUEST_BYTES: usize = 16 << 20;
/// The elements of all arrays of one request.
const MAX_ELEMENTS: usize = 100_000;
/// The largest request that can have tagged fields, which are not walked.
const MAX_FLEXIBLE_BYTES: usize = 16 << 10;

enum Field {
    Fixed(usize),
    Str,
    Blob,
    Array(&'static [Field]),
    CompactStrings,
    Since(i16, &'static Field),
    Until(i16, &'static Field),
}

macro_rules! apis {
    ($($key:ident($request:ident) $versions:expr, $fields:expr;)*) => {
        /// A request without its header.
        #[derive(Debug)]
        pub enum Body {
            /// Answered whatever its version and content.
            ApiVersions,
            $($key(messages::$request),)*
        }

        /// What the gateway serves, apart from ApiVersions.
        const APIS: &[(ApiKey, RangeInclusive<i16>, &[Field])] = &[$((ApiKey::$key, $versions, &$fields),)*];

        fn decode_body(key: ApiKey, bytes: &mut Bytes, version: i16) -> Result<Body, String> {
            match key {
                $(ApiKey::$key => Decodable::decode(bytes, version).map(Body::$key).map_err(|error| error.to_string()),)*
                _ => Err(format!("{key:?} is not supported")),
            }
        }
    };
}

apis! {
    Produce(ProduceRequest) 3..=8, [Str, Fixed(6), Array(&[Str, Array(&[Fixed(4), Blob])])];
    Fetch(FetchRequest) 4..=11, [
        Fixed(17),
        Since(7, &Fixed(8)),
        Array(&[Str, Array(&[Fixed(16), Since(5, &Fixed(8)), Since(9, &Fixed(4))])]),
        Since(7, &Array(&[Str, Array(&[Fixed(4)])])),
        Since(11, &Str),
    ];
    ListOffsets(ListOffsetsRequest) 1..=5, [
        Fixed(4), Since(2, &Fixed(1)), Array(&[Str, Array(&[Fixed(12), Since(4, &Fixed(4))])]),
    ];
    Metadata(MetadataRequest) 0..=8, [Array(&[Str]), Since(4, &Fixed(1)), Since(8, &Fixed(2))];
    OffsetCommit(OffsetCommitRequest) 2..=7, [
        Str, Fixed(4), Str, Since(7, &Str), Until(4, &Fixed(8)),
        Array(&[Str, Array(&[Fixed(12), Since(6, &Fixed(4)), Str])]),
    ];
    OffsetFetch(OffsetFetchRequest) 1..=5, [Str, Array(&[Str, Array(&[Fixed(4)])])];
    FindCoordinator(FindCoordinatorRequest) 0..=2, [Str, Since(1, &Fixed(1))];
    JoinGroup(JoinGroupRequest) 0..=5, [Str, Fixed(4), Since(1, &Fixed(4)), Str, Since(5, &Str), Str, Array(&[Str, Blob])];
    Heartbeat(HeartbeatRequest) 0..=3, [Str, Fixed(4), Str, Since(3, &Str)];
    LeaveGroup(LeaveGroupRequest) 0..=3, [Str, Until(2, &Str), Since(3, &Array(&[Str, Str]))];
    SyncGroup(SyncGroupRequest) 0..=3, [Str, Fixed(4), Str, Since(3, &Str), Array(&[Str, Blob])];
    DescribeGroups(DescribeGroupsRequest) 0..=4, [Array(&[Str]), Since(3, &Fixed(1))];
    ListGroups(ListGroupsRequest) 0..=4, [Since(4, &CompactStrings), Since(3, &Fixed(1))];
    SaslHandshake(SaslHandshakeRequest) 0..=1, [Str];
    CreateTopics(CreateTopicsRequest) 2..=4, [
        Array(&[Str, Fixed(6), Array(&[Fixed(4), Array(&[Fixed(4)])]), Array(&[Str, Str])]), Fixed(5),
    ];
    DeleteTopics(DeleteTopicsRequest) 1..=3, [Array(&[Str]), Fixed(4)];
    InitProducerId(InitProducerIdRequest) 0..=1, [Str, Fixed(4)];
    DescribeConfigs(DescribeConfigsRequest) 1..=3, [Array(&[Fixed(1), Str, Array(&[Str])]), Fixed(1), Since(3, &Fixed(1))];
    SaslAuthenticate(SaslAuthenticateRequest) 0..=1, [Blob];
    DeleteGroups(DeleteGroupsRequest) 0..=1, [Array(&[Str])];
}

/// The versions of ApiVersions.
pub(crate) const API_VERSIONS: RangeInclusive<i16> = 0..=3;

/// The lowest and highest version of each API, as clients are told.
pub(crate) fn advertised() -> impl Iterator<Item = (ApiKey, i16, i16)> {
    let all = APIS.iter().map(|(key, versions, _)| (*key, versions)).chain([(ApiKey::ApiVersions, &API_VERSIONS)]);
    // Older librdkafka compresses only for a broker that has version 0 of Produce.
    all.map(|(key, versions)| (key, if key == ApiKey::Produce { 0 } else { *versions.start() }, *versions.end()))
}

/// Decodes a request from the bytes after its length.
///
/// # Errors
/// Why it is malformed or not served. The protocol has no answer for that but to close the connection.
pub fn decode(mut bytes: Bytes) -> Result<(RequestHeader, Body), String> {
    let mut start = bytes.get(..8).ok_or("the request has no header")?;
    let (number, version, correlation_id) = (start.get_i16(), start.get_i16(), start.get_i32());
    if number == ApiKey::ApiVersions as i16 {
        let header = RequestHeader::default().with_request_api_version(version).with_correlation_id(correlation_id);
        return Ok((header, Body::ApiVersions));
    }
    let api = APIS.iter().find(|(key, versions, _)| *key as i16 == number && versions.contains(&version));
    let (key, _, fields) = api.ok_or_else(|| format!("version {version} of API {number} is not supported"))?;
    let header_version = key.request_header_version(version);
    if header_version > 1 && bytes.len() > MAX_FLEXIBLE_BYTES {
        return Err(format!("{key:?} is too large"));
    }
    let header = RequestHeader::decode(&mut bytes, header_version).map_err(|error| error.to_string())?;
    let mut elements_left = MAX_ELEMENTS;
    walk(fields, version, &mut &bytes[..], &mut elements_left)
        .ok_or_else(|| format!("{key:?} is cut short, or has too many items"))?;
    Ok((header, decode_body(*key, &mut bytes, version)?))
}

/// Skips the fields. A negative length is null, or left to the decoder to refuse.
fn walk(fields: &[Field], version: i16, rest: &mut &[u8], elements_left: &mut usize) -> Option<()> {
    for field in fields {
        let skip = match field {
            Fixed(len) => *len,
            Str => rest.try_get_i16().ok()?.max(0) as usize,
            Blob => rest.try_get_i32().ok()?.max(0) as usize,
            Array(element) => {
                let count = rest.try_get_i32().ok()?.max(0) as usize;
                *elements_left = elements_left.checked_sub(count)?;
                (0..count).try_for_each(|_| walk(element, version, rest, elements_left)).map(|()| 0)?
            }
            // Only a count of one byte is accepted, and each string has a byte at least.
            CompactStrings => usize::from(rest.try_get_u8().ok().filter(|count| *count < 0x80)?.saturating_sub(1)),
            Since(first, _) if version < *first => 0,
            Until(last, _) if version > *last => 0,
            Since(_, field) | Until(_, field) => {
                walk(std::slice::from_ref(field), version, rest, elements_left).map(|()| 0)?
            }
        };
        rest.split_off(..skip)?;
    }
    Some(())
}

/// A request of each version of each API, in which every array has two elements. For tests and fuzzers.
#[doc(hidden)]
pub fn samples() -> Vec<Vec<u8>> {
    fn fill(field: &Field, version: i16, out: &mut Vec<u8>) {
        match field {
            Fixed(len) => out.resize(out.len() + len, 0),
            Str => out.extend(b"\0\x03abc"),
            Blob => out.extend(b"\0\0\0\x02\xff\xff"),
            Array(element) => {
                out.extend(2i32.to_be_bytes());
                element.iter().chain(*element).for_each(|field| fill(field, version, out));
            }
            CompactStrings => out.extend(b"\x03\x01\x01"),
            Since(first, _) if version < *first => {}
            Until(last, _) if version > *last => {}
            Since(_, field) | Until(_, field) => fill(field, version, out),
        }
    }
    let sample = |key: ApiKey, version: i16, fields: &[Field]| {
        let mut out = [&(key as i16).to_be_bytes()[..], &version.to_be_bytes(), b"\0\0\0\x07\0\x01c"].concat();
        out.extend((key.request_header_version(version) > 1).then_some(0));
        fields.iter().for_each(|field| fill(field, version, &mut out));
        out
    };
    APIS.iter()
        .flat_map(|(key, versions, fields)| versions.clone().map(|version| sample(*key, version, fields)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_agrees_with_the_decoder_on_every_version() {
        for sample in samples() {
            let (mut bytes, key) = (Bytes::from(sample.clone()), ApiKey::try_from(i16::from(sample[1])).unwrap());
            let version = i16::from(sample[3]);
            RequestHeader::decode(&mut bytes, key.request_header_version(version)).unwrap();
            let body = decode_body(key, &mut bytes, version);
            assert!(body.is_ok() && bytes.is_empty(), "{key:?} {version}: {body:?}, {bytes:?} left");
            assert!(decode(sample.clone().into()).is_ok());
            assert!((0..sample.len()).all(|len| decode(sample[..len].to_vec().into()).is_err()), "{key:?} {version}");
        }
    }

    #[test]
    fn counts_are_checked_before_anything_is_allocated() {
        let metadata = |count: usize, present: usize| {
            decode(
                [&b"\0\x03\0\x01\0\0\0\0\0\0"[..], &(count as i32).to_be_bytes(), &vec![0; 2 * present]]
                    .concat()
                    .into(),
            )
        };
        assert!(metadata(MAX_ELEMENTS, MAX_ELEMENTS).is_ok());
        assert!(metadata(MAX_ELEMENTS + 1, MAX_ELEMENTS + 1).is_err() && metadata(i32::MAX as usize, 1).is_err());
    }
}
