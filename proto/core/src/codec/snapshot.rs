//! Encoding of snapshot and clone records.

use bytes::Bytes;

use super::wire::{Code, Reader, Writer, code_struct};
use super::{CodecError, VERSION};
use crate::ids::Epoch;
use crate::namespace::clone::{FlattenProgress, Origin};
use crate::namespace::snapshot::{Schedule, Snapshot, SnapshotReclaim, SnapshotSummary};

code_struct!(Snapshot { id, epoch, name, made, protected, bytes, inodes, before });
code_struct!(SnapshotSummary { newest, snapshots, bytes });
code_struct!(SnapshotReclaim { after });
code_struct!(Schedule { hourly, daily, weekly, monthly });
code_struct!(Origin { volume, epoch });
code_struct!(FlattenProgress { from });

/// Encodes a tombstone, which hides a record of a clone's lower layers from epoch `since` on.
pub(crate) fn encode_gone(since: Epoch) -> Bytes {
    let mut out = Writer::new();
    out.u8(VERSION);
    since.put(&mut out);
    out.finish()
}

/// Whether `bytes` is a tombstone. Every other record has at least one byte after its epoch.
pub(crate) fn is_gone(bytes: &[u8]) -> bool {
    bytes.len() == size_of::<u8>() + size_of::<u64>()
}

/// Decodes only the birth epoch of a volume record.
pub(crate) fn birth(bytes: &[u8]) -> Result<Epoch, CodecError> {
    let mut from = Reader::new(bytes);
    super::version(&mut from)?;
    Code::take(&mut from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::tests::Rng;
    use crate::codec::{decode, encode};
    use crate::name::Name;
    use crate::time::Timestamp;

    #[test]
    fn records_round_trip() {
        for seed in 0..100 {
            let rng = &mut Rng::new(seed);
            let snapshot = Snapshot::any(rng);
            let kept = SnapshotSummary::any(rng);
            let dying = SnapshotReclaim::any(rng);
            let schedule = Schedule::any(rng);
            let origin = Origin::any(rng);
            let settling = FlattenProgress::any(rng);
            assert_eq!(decode(&encode(&origin)), Ok(origin));
            assert_eq!(decode(&encode(&settling)), Ok(settling));
            assert_eq!(decode(&encode(&schedule)), Ok(schedule));
            assert_eq!(decode(&encode(&snapshot)), Ok(snapshot));
            assert_eq!(decode(&encode(&kept)), Ok(kept));
            assert_eq!(decode(&encode(&dying)), Ok(dying));
        }
    }

    #[test]
    fn a_tombstone_is_distinct_from_any_record() {
        let mark = encode_gone(Epoch(7));
        assert!(is_gone(&mark));
        assert_eq!(birth(&mark), Ok(Epoch(7)));
        assert!(
            !is_gone(&crate::codec::encode_born(Epoch(7), &true)),
            "the shortest possible record is not a tombstone"
        );
    }

    #[test]
    fn snapshot_encoding_is_stable() {
        let snapshot = Snapshot {
            id: 0x0102_0304_0506_0708,
            epoch: Epoch(9),
            name: Name::parse("monday").expect("a valid name"),
            made: Timestamp { secs: 10, nanos: 11 },
            protected: true,
            bytes: 12,
            inodes: 13,
            before: Epoch(14),
        };
        let hex = "010102030405060708000000000000000900000006\
            6d6f6e646179000000000000000a0000000b01000000000000000c000000000000000d000000000000000e";
        let found: String = encode(&snapshot).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(found, hex);
        let kept = SnapshotSummary { newest: Epoch(1), snapshots: 2, bytes: 3 };
        assert_eq!(
            encode(&kept)[..],
            [&[1][..], &1u64.to_be_bytes(), &2u64.to_be_bytes(), &3u64.to_be_bytes()].concat()
        );
    }
}
