//! Fuzzes Raft log segments: headers and records.

use bytes::Bytes;
use weft_node::meta::log::fuzzing;

use super::alloc_limit::with_alloc_limit;

/// The salt of the input's segment.
pub const SALT: u64 = 0xabcd_1234_5678;
/// The input's position in the log.
pub const POSITION: u64 = 3 << 32 | 8192;

/// Checks the input as is, and with its stamp, length and checksum fixed up.
pub fn body(data: &[u8]) {
    check(data);
    let mut sealed = data.to_vec();
    fuzzing::seal(SALT, POSITION, &mut sealed);
    fuzzing::seal_header(&mut sealed);
    check(&sealed);
    let mut sealed = data.to_vec();
    fuzzing::seal(SALT, POSITION, &mut sealed);
    check(&sealed);
}

fn check(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    if let Some((record, len)) = with_alloc_limit(data.len(), || fuzzing::again(SALT, POSITION, &bytes)) {
        assert!(len <= data.len(), "a record extends beyond the input");
        let twice = fuzzing::again(SALT, POSITION, &record).expect("the encoding round-trips");
        assert_eq!(twice, (record, len));
        assert!(fuzzing::again(SALT + 1, POSITION, &bytes).is_none(), "a record decodes with the wrong salt");
        assert!(fuzzing::again(SALT, POSITION + 8, &bytes).is_none(), "a record decodes at the wrong position");
        assert!(fuzzing::again(SALT, POSITION, &bytes.slice(..len - 1)).is_none(), "a truncated record decodes");
    }
    if let Some(header) = fuzzing::header_again(data) {
        assert_eq!(fuzzing::header_again(&header), Some(header));
    }
}
