//! Versions that Kafka 3 serves and `kafka-protocol` has dropped, by way of the oldest that it has. Pure.

use bytes::{Buf, BufMut, Bytes};
use kafka_protocol::messages::{ApiKey, DescribeConfigsResponse};
use kafka_protocol::protocol::StrBytes;

/// The source of a setting that has its default value.
pub(crate) const DEFAULT_SOURCE: i8 = 5;

/// The body of a request, which has been walked, in a version that can be decoded.
pub(super) fn upgrade(key: ApiKey, version: i16, body: Bytes) -> Option<(Bytes, i16)> {
    Some(match (key, version) {
        (ApiKey::OffsetCommit, 1) => (offset_commit(&body)?.into(), 2),
        (ApiKey::CreateTopics, 1) => (body, 2),
        // Without synonyms.
        (ApiKey::DescribeConfigs, 0) => ([&body[..], &[0]].concat().into(), 1),
        (ApiKey::DescribeLogDirs, 0) => (body, 1),
        _ => (body, version),
    })
}

/// Version 1 has a time for each partition, where version 2 has one retention.
fn offset_commit(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(rest.len() + 8);
    copy_string(&mut rest, &mut out)?;
    out.put_slice(rest.split_off(..4)?);
    copy_string(&mut rest, &mut out)?;
    out.put_i64(-1);

    for _topic in 0..copy_count(&mut rest, &mut out)? {
        copy_string(&mut rest, &mut out)?;
        for _partition in 0..copy_count(&mut rest, &mut out)? {
            out.put_slice(rest.split_off(..12)?);
            rest.split_off(..8)?;
            copy_string(&mut rest, &mut out)?;
        }
    }
    Some(out)
}

fn copy_count(rest: &mut &[u8], out: &mut Vec<u8>) -> Option<i32> {
    rest.try_get_i32().ok().inspect(|count| out.put_i32(*count))
}

fn copy_string(rest: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    let len = rest.try_get_i16().ok()?;
    out.put_i16(len);
    rest.split_off(..len.max(0) as usize).map(|text| out.put_slice(text))
}

/// The bytes at the start of a response in the upgraded version that the client's version lacks.
pub(crate) fn extra_prefix(key: i16, version: i16) -> usize {
    const THROTTLE_TIME_BYTES: usize = 4;
    if (key, version) == (ApiKey::CreateTopics as i16, 1) { THROTTLE_TIME_BYTES } else { 0 }
}

/// Version 0, which says whether a value is the default instead of naming its source.
pub(crate) fn describe_configs(response: &DescribeConfigsResponse) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i32(response.throttle_time_ms);
    out.put_i32(response.results.len() as i32);

    for result in &response.results {
        out.put_i16(result.error_code);
        put_string(&mut out, result.error_message.as_ref());
        out.put_i8(result.resource_type);
        put_string(&mut out, Some(&result.resource_name));

        out.put_i32(result.configs.len() as i32);
        for setting in &result.configs {
            put_string(&mut out, Some(&setting.name));
            put_string(&mut out, setting.value.as_ref());
            out.extend(
                [setting.read_only, setting.config_source == DEFAULT_SOURCE, setting.is_sensitive].map(u8::from),
            );
        }
    }
    out
}

fn put_string(out: &mut Vec<u8>, text: Option<&StrBytes>) {
    out.put_i16(text.map_or(-1, |text| text.len() as i16));
    out.put_slice(text.map_or(&[], |text| text.as_bytes()));
}
