//! Fuzzes chunk segments: headers, records, tables and trailers.

use weft_node::chunk::fuzzing;

use super::alloc_limit::with_alloc_limit;

/// The input's offset in its segment.
pub const OFFSET: u64 = 8192;

/// Checks the input as is, and with each checksum fixed up.
pub fn body(data: &[u8]) {
    check(data);
    for seal in [
        fuzzing::seal_header as fn(&mut [u8]),
        |bytes| fuzzing::seal_record(bytes, OFFSET),
        |bytes| fuzzing::seal_trailer(bytes, OFFSET),
    ] {
        let mut sealed = data.to_vec();
        seal(&mut sealed);
        check(&sealed);
    }
    if let Some((table, entries)) = with_alloc_limit(data.len(), || fuzzing::table_again(data, OFFSET)) {
        assert_eq!(entries, data.len() / 72);
        let whole = fuzzing::table_again(&table[..entries * 72], OFFSET).expect("the encoding round-trips");
        assert_eq!(whole, (table, entries));
    }
}

fn check(data: &[u8]) {
    if let Some(header) = with_alloc_limit(data.len(), || fuzzing::header_again(data)) {
        assert_eq!(fuzzing::header_again(&header), Some(header));
    }
    if let Some((record, len)) = with_alloc_limit(data.len(), || fuzzing::record_again(data, OFFSET)) {
        assert!(len >= 4096 && len.is_multiple_of(4096) && len <= 8 << 20, "a record of {len} bytes");
        assert_eq!(fuzzing::record_again(&record, OFFSET), Some((record, len)));
        assert!(fuzzing::record_again(data, OFFSET + 4096).is_none(), "a record decodes at the wrong offset");
    }
    if let Some((trailer, table)) = with_alloc_limit(data.len(), || fuzzing::trailer_again(data, OFFSET)) {
        assert_eq!(fuzzing::trailer_again(&trailer, OFFSET), Some((trailer, table)));
    }
}
