//! The file of a cached chunk: a table with the checksum of each block, then the data. Blocks that were never fetched
//! are holes.
//!
//! A block counts as present only if its checksum is not zero and matches. A checksum covers the chunk id and the block
//! number, so the files need no flush, journal or lock: a torn, truncated or misplaced one reads as a miss.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use weft_core::checksum::{block_sums, first_bad_block};
use weft_core::limits::{BLOCK, MAX_CHUNK};

use crate::servers::GetChunk;

const SUM_BYTES: u32 = 4;
const TABLE_BYTES: u64 = (MAX_CHUNK / BLOCK * SUM_BYTES) as u64;

/// Reads and verifies whole blocks. `None` if one of them is absent or corrupt.
pub(super) fn read(path: &Path, get: GetChunk) -> io::Result<Option<Bytes>> {
    let file = File::open(path)?;
    let first = get.offset / BLOCK;
    let table = read_at(&file, (first * SUM_BYTES).into(), get.len.div_ceil(BLOCK) * SUM_BYTES)?;
    let sums: Vec<u32> = table.as_chunks().0.iter().map(|sum| u32::from_le_bytes(*sum)).collect();
    if sums.contains(&0) {
        return Ok(None);
    }

    let data = read_at(&file, TABLE_BYTES + u64::from(get.offset), get.len)?;
    let intact = data.len() == get.len as usize && first_bad_block(get.chunk, first, &data, &sums).is_none();
    Ok(intact.then(|| data.into()))
}

/// Reads up to `len` bytes; fewer at the end of the file.
fn read_at(file: &File, at: u64, len: u32) -> io::Result<Vec<u8>> {
    let mut data = Vec::with_capacity(len as usize);
    while data.len() < len as usize {
        let next = at + data.len() as u64;
        if rustix::io::retry_on_intr(|| rustix::io::pread(file, spare_capacity(&mut data), next))? == 0 {
            break;
        }
    }
    data.truncate(len as usize);
    Ok(data)
}

/// Stores verified blocks, and returns the file's size on disk.
pub(super) fn write(path: &Path, get: GetChunk, parts: &[Bytes]) -> io::Result<u64> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;

    let mut offset = get.offset;
    let mut table = Vec::new();
    for part in parts {
        file.write_all_at(part, TABLE_BYTES + u64::from(offset))?;
        table.extend(block_sums(get.chunk, offset / BLOCK, part).into_iter().flat_map(u32::to_le_bytes));
        offset += part.len() as u32;
    }

    file.write_all_at(&table, (get.offset / BLOCK * SUM_BYTES).into())?;
    Ok(size_on_disk(&file.metadata()?))
}

/// At least one block, so that the number of files is bounded too.
pub(super) fn size_on_disk(about: &std::fs::Metadata) -> u64 {
    (about.blocks() * 512).max(BLOCK.into())
}
