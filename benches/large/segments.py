"""Imitates a full disk with sparse segments: header, table and trailer, but no data (node/src/chunk/format.rs).

Their chunks belong to a space that no group knows, so nothing deletes them. The node must not scrub.
"""

import os
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path

PAGE = 4096
SEGMENT_BYTES = 64 << 20
SPACE = 1 << 62
GENERATION = 1
GOLDEN = 0x9E3779B97F4A7C15
ENTRY = struct.Struct(">2I4QI28x")


def lanes(values: Iterable[int]) -> int:
    """Packs numbers into lanes of 128 bits, so that one operation on the integer works on all of them (SWAR)."""
    return int.from_bytes(b"".join(value.to_bytes(16) for value in values))


class Segments:
    """Writes segments of `count` chunks each, which take turns among the placement groups."""

    def __init__(self, pgs: list[int], count: int, chunk_bytes: int) -> None:
        record = -(-(192 + chunk_bytes // 1024 + chunk_bytes) // PAGE) * PAGE
        self.chunk_bytes = chunk_bytes
        self.chunks = [(pgs[counter % len(pgs)], counter, 2 * PAGE + counter * record) for counter in range(count)]
        self.table_at = 2 * PAGE + count * record
        assert self.table_at + count * ENTRY.size <= SEGMENT_BYTES - PAGE

        self.columns = [lanes(column) for column in zip(*self.chunks, strict=True)]
        self.ones = lanes([1] * count)
        self.mask = self.ones * (2**64 - 1)

    def mix(self, x: int) -> int:
        """SplitMix64's finaliser."""
        x = ((x ^ x >> 30) & self.mask) * 0xBF58476D1CE4E5B9 & self.mask
        x = ((x ^ x >> 27) & self.mask) * 0x94D049BB133111EB & self.mask
        return (x ^ x >> 31) & self.mask

    def digest(self, number: int) -> int:
        """The wrapping sum of `chunk_hash` in node/src/chunk/usage.rs."""
        pgs, counters, offsets = self.columns
        numbers = number * self.ones
        hashes = golden = GOLDEN * self.ones
        for field in pgs, SPACE * self.ones, numbers, counters, numbers, offsets, self.chunk_bytes * self.ones:
            hashes = self.mix(hashes ^ self.mix(field + golden & self.mask))
        # The first remainder adds up the lanes.
        return hashes % (2**128 - 1) % 2**64

    def write(self, data_dir: Path, number: int) -> None:
        """`number` is also the client in the ids of its chunks."""

        def crc(offset: int, data: bytes) -> int:
            return zlib.crc32(struct.pack(">3Q", number, GENERATION, offset) + data)

        count = len(self.chunks)
        trailer_at = SEGMENT_BYTES - PAGE
        header = struct.pack(">4sH2x4Q4x", b"WSEG", 1, number, GENERATION, number, SEGMENT_BYTES)
        table = b"".join([ENTRY.pack(1, pg, SPACE, number, n, at, self.chunk_bytes) for pg, n, at in self.chunks])
        summary = (self.table_at, count, 0, self.digest(number), count, crc(self.table_at, table))
        trailer = struct.pack(">4sH2xQ2I2QI24x", b"WEND", 1, *summary)

        with (data_dir / f"chunks/segments/{number:016x}").open("xb", buffering=0) as file:
            file.write((header + zlib.crc32(header).to_bytes(4)).ljust(PAGE, b"\0") * 2)
            os.pwrite(file.fileno(), table, self.table_at)
            os.pwrite(file.fileno(), (trailer + crc(trailer_at, trailer).to_bytes(4)).ljust(PAGE, b"\0"), trailer_at)
