//! CRC-32 checksums of 4 KiB blocks. Each is seeded with the chunk id and the block number, so it detects misdirected
//! reads and writes as well as bit flips.

use crate::ids::ChunkId;
use crate::limits::BLOCK;

/// The checksum of block `block` of chunk `id`. `data` is [`BLOCK`] bytes long, or shorter at the end of the chunk.
pub fn block_sum(id: ChunkId, block: u32, data: &[u8]) -> u32 {
    let mut seed = [0u8; 20];
    seed[..8].copy_from_slice(&id.client.0.to_be_bytes());
    seed[8..16].copy_from_slice(&id.counter.to_be_bytes());
    seed[16..].copy_from_slice(&block.to_be_bytes());
    let mut hasher = crc32fast::Hasher::new_with_initial(crc32fast::hash(&seed));
    hasher.update(data);
    hasher.finalize()
}

/// The checksums of all blocks of `data`, which starts at byte `first_block * BLOCK` of the chunk.
pub fn block_sums(id: ChunkId, first_block: u32, data: &[u8]) -> Vec<u32> {
    data.chunks(BLOCK as usize).zip(first_block..).map(|(block, n)| block_sum(id, n, block)).collect()
}

/// The number of the first block whose checksum does not match, if any. `sums` must have one checksum per block.
pub fn first_bad_block(id: ChunkId, first_block: u32, data: &[u8], sums: &[u32]) -> Option<u32> {
    let found = block_sums(id, first_block, data);
    if found.len() != sums.len() {
        return Some(first_block + found.len().min(sums.len()) as u32);
    }
    found.iter().zip(sums).position(|(a, b)| a != b).map(|at| first_block + at as u32)
}
