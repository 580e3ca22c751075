//! Decodes requests. Pure.
//!
//! `kafka-protocol` allocates by the counts that it reads, so a request of a few bytes could ask for gigabytes. Each
//! request is therefore walked first, by a table of its fields, and decoded only if everything that it announces is there.

mod legacy;
mod walk;

use std::ops::RangeInclusive;

use bytes::{Buf, Bytes};
use kafka_protocol::messages::{self, ApiKey, RequestHeader};
use kafka_protocol::protocol::Decodable;

pub(crate) use self::legacy::{DEFAULT_SOURCE, describe_configs as describe_configs_v0, extra_prefix};
use self::walk::Field::{self, Array, Blob, Fixed, List, Since, Str, Until};
use self::walk::Form;

/// The largest request, as in Kafka.
pub(crate) const MAX_REQUEST_BYTES: usize = 100 << 20;

/// A request without its header.
#[derive(Debug)]
#[non_exhaustive]
pub enum Request {
    /// One of those that [`Body`] has.
    Basic(Body),
    /// Any other.
    Admin(Admin),
}

macro_rules! apis {
    (
        basic { $($key:ident($request:ident) $versions:expr, $fields:expr;)* }
        admin { $($admin_key:ident($admin_request:ident) $admin_versions:expr, $admin_fields:expr;)* }
    ) => {
        /// The requests of producers and consumers, and the basic ones of administrators.
        #[derive(Debug)]
        pub enum Body {
            /// Answered whatever its version and content.
            ApiVersions,
            $($key(messages::$request),)*
        }

        /// Further requests of administrators.
        #[derive(Debug)]
        #[non_exhaustive]
        pub enum Admin {
            $($admin_key(messages::$admin_request),)*
        }

        /// What the gateway serves, apart from ApiVersions.
        const APIS: &[(ApiKey, RangeInclusive<i16>, &[Field])] =
            &[$((ApiKey::$key, $versions, &$fields),)* $((ApiKey::$admin_key, $admin_versions, &$admin_fields),)*];

        fn decode_body(key: ApiKey, bytes: &mut Bytes, version: i16) -> Result<Request, String> {
            let decoded = match key {
                $(ApiKey::$key => Decodable::decode(bytes, version).map(Body::$key).map(Request::Basic),)*
                $(ApiKey::$admin_key => Decodable::decode(bytes, version).map(Admin::$admin_key).map(Request::Admin),)*
                _ => return Err(format!("{key:?} is not supported")),
            };
            decoded.map_err(|error| error.to_string())
        }
    };
}

apis! {
    basic {
        Produce(ProduceRequest) 3..=8, [Str, Fixed(6), Array(&[Str, Array(&[Fixed(4), Blob])])];
        Fetch(FetchRequest) 4..=11, [
            Fixed(17),
            Since(7, &Fixed(8)),
            Array(&[Str, Array(&[Fixed(16), Since(5, &Fixed(8)), Since(9, &Fixed(4))])]),
            Since(7, &Array(&[Str, List(&Fixed(4))])),
            Since(11, &Str),
        ];
        ListOffsets(ListOffsetsRequest) 1..=7, [
            Fixed(4), Since(2, &Fixed(1)), Array(&[Str, Array(&[Fixed(12), Since(4, &Fixed(4))])]),
        ];
        Metadata(MetadataRequest) 0..=12, [
            Array(&[Since(10, &Fixed(16)), Str]),
            Since(4, &Fixed(1)), Since(8, &Until(10, &Fixed(1))), Since(8, &Fixed(1)),
        ];
        OffsetCommit(OffsetCommitRequest) 1..=8, [
            Str, Fixed(4), Str, Since(7, &Str), Since(2, &Until(4, &Fixed(8))),
            Array(&[Str, Array(&[Fixed(12), Until(1, &Fixed(8)), Since(6, &Fixed(4)), Str])]),
        ];
        OffsetFetch(OffsetFetchRequest) 1..=7, [Str, Array(&[Str, List(&Fixed(4))]), Since(7, &Fixed(1))];
        FindCoordinator(FindCoordinatorRequest) 0..=3, [Str, Since(1, &Fixed(1))];
        JoinGroup(JoinGroupRequest) 0..=6, [
            Str, Fixed(4), Since(1, &Fixed(4)), Str, Since(5, &Str), Str, Array(&[Str, Blob]),
        ];
        Heartbeat(HeartbeatRequest) 0..=4, [Str, Fixed(4), Str, Since(3, &Str)];
        LeaveGroup(LeaveGroupRequest) 0..=4, [Str, Until(2, &Str), Since(3, &Array(&[Str, Str]))];
        SyncGroup(SyncGroupRequest) 0..=4, [Str, Fixed(4), Str, Since(3, &Str), Array(&[Str, Blob])];
        DescribeGroups(DescribeGroupsRequest) 0..=5, [List(&Str), Since(3, &Fixed(1))];
        ListGroups(ListGroupsRequest) 0..=4, [Since(4, &List(&Str))];
        SaslHandshake(SaslHandshakeRequest) 0..=1, [Str];
        CreateTopics(CreateTopicsRequest) 1..=7, [
            Array(&[Str, Fixed(6), Array(&[Fixed(4), List(&Fixed(4))]), Array(&[Str, Str])]), Fixed(5),
        ];
        DeleteTopics(DeleteTopicsRequest) 1..=6, [Since(6, &Array(&[Str, Fixed(16)])), Until(5, &List(&Str)), Fixed(4)];
        InitProducerId(InitProducerIdRequest) 0..=4, [Str, Fixed(4), Since(3, &Fixed(10))];
        DescribeConfigs(DescribeConfigsRequest) 0..=4, [
            Array(&[Fixed(1), Str, List(&Str)]), Since(1, &Fixed(1)), Since(3, &Fixed(1)),
        ];
        SaslAuthenticate(SaslAuthenticateRequest) 0..=2, [Blob];
        DeleteGroups(DeleteGroupsRequest) 0..=2, [List(&Str)];
    }
    admin {
        CreatePartitions(CreatePartitionsRequest) 0..=3, [Array(&[Str, Fixed(4), Array(&[List(&Fixed(4))])]), Fixed(5)];
        AlterConfigs(AlterConfigsRequest) 0..=2, [Array(&[Fixed(1), Str, Array(&[Str, Str])]), Fixed(1)];
        IncrementalAlterConfigs(IncrementalAlterConfigsRequest) 0..=1, [
            Array(&[Fixed(1), Str, Array(&[Str, Fixed(1), Str])]), Fixed(1),
        ];
        DeleteRecords(DeleteRecordsRequest) 0..=2, [Array(&[Str, Array(&[Fixed(12)])]), Fixed(4)];
        OffsetDelete(OffsetDeleteRequest) 0..=0, [Str, Array(&[Str, Array(&[Fixed(4)])])];
        DescribeLogDirs(DescribeLogDirsRequest) 0..=4, [Array(&[Str, List(&Fixed(4))])];
    }
}

/// The versions of ApiVersions.
pub(crate) const API_VERSIONS: RangeInclusive<i16> = 0..=3;

/// The lowest and highest version of each API, as clients are told.
pub(crate) fn advertised() -> impl Iterator<Item = (ApiKey, i16, i16)> {
    let all = APIS.iter().map(|(key, versions, _)| (*key, versions)).chain([(ApiKey::ApiVersions, &API_VERSIONS)]);
    // Older librdkafka compresses only for a broker that has version 0 of Produce.
    all.map(|(key, versions)| (key, if key == ApiKey::Produce { 0 } else { *versions.start() }, *versions.end()))
}

/// [`decode_request`] for the requests that [`Body`] has.
///
/// # Errors
/// Why it is malformed, or not one of those.
pub fn decode(bytes: Bytes) -> Result<(RequestHeader, Body), String> {
    match decode_request(bytes)? {
        (header, Request::Basic(body)) => Ok((header, body)),
        (header, Request::Admin(_)) => Err(format!("API {} needs `decode_request`", header.request_api_key)),
    }
}

/// Decodes a request from the bytes after its length.
///
/// # Errors
/// Why it is malformed or not served. The protocol has no answer for that but to close the connection.
pub fn decode_request(mut bytes: Bytes) -> Result<(RequestHeader, Request), String> {
    let mut start = bytes.get(..8).ok_or("the request has no header")?;
    let number = start.get_i16();
    let version = start.get_i16();
    if number == ApiKey::ApiVersions as i16 {
        let header = RequestHeader::default().with_request_api_key(number).with_request_api_version(version);
        return Ok((header.with_correlation_id(start.get_i32()), Request::Basic(Body::ApiVersions)));
    }

    let api = APIS.iter().find(|(key, versions, _)| *key as i16 == number && versions.contains(&version));
    let (key, _, fields) = api.ok_or_else(|| format!("version {version} of API {number} is not supported"))?;
    let malformed = || format!("{key:?} is cut short, or has too many items");
    walk::request(&bytes, form(*key, version), fields).ok_or_else(malformed)?;

    let header = RequestHeader::decode(&mut bytes, key.request_header_version(version));
    let header = header.map_err(|error| error.to_string())?;
    let (mut body, version) = legacy::upgrade(*key, version, bytes).ok_or_else(malformed)?;
    Ok((header, decode_body(*key, &mut body, version)?))
}

fn form(key: ApiKey, version: i16) -> Form {
    Form { version, is_flexible: key.request_header_version(version) > 1 }
}

/// A request of each version of each API, in which every array has two elements. For tests and fuzzers.
#[doc(hidden)]
pub fn samples() -> Vec<Vec<u8>> {
    let sample = |key: ApiKey, version: i16, fields: &[Field]| {
        let mut out = [&(key as i16).to_be_bytes()[..], &version.to_be_bytes(), b"\0\0\0\x07\0\x01c"].concat();
        walk::sample(&[], form(key, version), &mut out);
        walk::sample(fields, form(key, version), &mut out);
        out
    };
    APIS.iter()
        .flat_map(|(key, versions, fields)| versions.clone().map(|version| sample(*key, version, fields)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::walk::MAX_ELEMENTS;
    use super::*;

    #[test]
    fn the_table_agrees_with_the_decoder_on_every_version() {
        for sample in samples() {
            let key = ApiKey::try_from(i16::from(sample[1])).unwrap();
            let version = i16::from(sample[3]);
            let mut bytes = Bytes::from(sample.clone());
            RequestHeader::decode(&mut bytes, key.request_header_version(version)).unwrap();
            let (mut bytes, upgraded) = legacy::upgrade(key, version, bytes).unwrap();
            let body = decode_body(key, &mut bytes, upgraded);
            assert!(body.is_ok() && bytes.is_empty(), "{key:?} {version}: {body:?}, {bytes:?} left");

            let decodes = |len: usize| decode_request(sample[..len].to_vec().into()).is_ok();
            assert!(decodes(sample.len()) && !(0..sample.len()).any(decodes), "{key:?} {version}");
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
