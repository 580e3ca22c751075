//! Conversion between [`Refusal`] errors and gRPC statuses.
//!
//! The status code is for third-party clients and proxies. The exact error is in the details, encoded by weft-core. For
//! clients in other languages, three plain-text trailers carry the essentials: [`ERRNO`], [`LEADER`] and
//! [`RETRY_AFTER`].
//!
//! The details always hold an error that every release can decode. If that is only an approximation, the exact error is
//! sent in another trailer, so a server does not need to know the caller's version.

use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use weft_core::codec;
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_MESSAGE;
use weft_core::refusal::Refusal;

/// The trailer with the error's Linux errno.
pub const ERRNO: &str = "weft-errno";
/// The trailer with the leader's node id, sent by a non-leader that knows it.
pub const LEADER: &str = "weft-leader";
/// The trailer with the retry delay in milliseconds.
pub const RETRY_AFTER: &str = "weft-retry-after-ms";
/// The trailer with an error that is newer than feature level 0.
const EXACT: &str = "weft-refusal-bin";

/// Longer details might not fit into the headers that a peer accepts.
const MAX_DETAILS: usize = 2048;
const MAX_TEXT: usize = 512;
/// The retry delay when a peer or proxy signals backpressure without giving one.
const RETRY_AFTER_MS: u32 = 100;

/// Converts an error to a gRPC status.
pub fn to_status(refusal: &Refusal) -> Status {
    let compatible = refusal.clone().for_level(FeatureLevel::BASE);
    let details = codec::encode_refusal(&compatible);
    if details.len() > MAX_DETAILS {
        return to_status(&Refusal::new(refusal.reason(), clip(&refusal.to_string(), MAX_TEXT)));
    }
    let mut trailers = trailers(refusal);
    if compatible != *refusal {
        trailers.insert_bin(EXACT, MetadataValue::from_bytes(&codec::encode_refusal(refusal)));
    }
    Status::with_details_and_metadata(code(refusal), clip(&refusal.to_string(), MAX_TEXT), details, trailers)
}

/// Converts a gRPC status to an error. A status that did not come from Weft, such as a broken connection, leaves the
/// outcome open and becomes [`Refusal::Unknown`]. Backpressure without details becomes [`Refusal::Busy`].
pub fn from_status(status: &Status) -> Refusal {
    let exact = status.metadata().get_bin(EXACT).and_then(|value| value.to_bytes().ok());
    if let Some(refusal) = exact.iter().map(|bytes| &bytes[..]).chain([status.details()]).find_map(decode) {
        return refusal;
    }
    let text = || {
        let message = clip(status.message(), MAX_TEXT);
        if message.is_empty() { format!("{:?}", status.code()) } else { format!("{:?}: {message}", status.code()) }
    };
    match status.code() {
        Code::ResourceExhausted => Refusal::Busy { retry_after_ms: RETRY_AFTER_MS },
        // tonic's status for a message above the size limit, which was never decoded.
        Code::OutOfRange => Refusal::TooLarge {
            what: format!("message ({})", clip(status.message(), MAX_TEXT)),
            size: MAX_MESSAGE as u64 + 1,
            limit: MAX_MESSAGE as u64,
        },
        Code::Unimplemented => Refusal::NotServed { what: text() },
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::InvalidArgument
        | Code::DeadlineExceeded
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss
        | Code::Unauthenticated => Refusal::Unknown { why: text() },
    }
}

fn decode(bytes: &[u8]) -> Option<Refusal> {
    codec::decode_refusal(bytes).ok()
}

/// The gRPC status code of each error.
fn code(refusal: &Refusal) -> Code {
    match refusal {
        Refusal::NoEntry
        | Refusal::NoInode { .. }
        | Refusal::NoXattr
        | Refusal::NoVolume { .. }
        | Refusal::NoSlot { .. }
        | Refusal::NoSnapshot { .. }
        | Refusal::NoChunk => Code::NotFound,
        Refusal::Exists { .. }
        | Refusal::XattrExists
        | Refusal::VolumeExists { .. }
        | Refusal::SnapshotExists { .. } => Code::AlreadyExists,
        Refusal::NotDirectory { .. }
        | Refusal::IsDirectory { .. }
        | Refusal::NotEmpty { .. }
        | Refusal::Loop { .. }
        | Refusal::TooDeep
        | Refusal::TooManyLinks { .. }
        | Refusal::TooManyXattrs { .. }
        | Refusal::CrossVolume
        | Refusal::ReadOnly
        | Refusal::Cloned { .. }
        | Refusal::Mirrored
        | Refusal::InUse { .. }
        | Refusal::Sealed
        | Refusal::Changed
        | Refusal::SessionEnded { .. }
        | Refusal::NoSession { .. }
        | Refusal::NoLease { .. }
        | Refusal::TooManyLocks { .. }
        | Refusal::SeqTooLow { .. }
        | Refusal::WrongVersion { .. }
        | Refusal::UpgradeRequired { .. }
        | Refusal::WrongRecipient { .. } => Code::FailedPrecondition,
        Refusal::NameTooLong { .. }
        | Refusal::BadName
        | Refusal::Invalid { .. }
        | Refusal::FileTooBig { .. }
        | Refusal::XattrNameTooLong { .. }
        | Refusal::XattrTooBig { .. }
        | Refusal::TooLarge { .. } => Code::InvalidArgument,
        Refusal::Denied | Refusal::NotPermitted | Refusal::ChunkNotYours { .. } => Code::PermissionDenied,
        Refusal::NotTrusted { .. } => Code::Unauthenticated,
        Refusal::Unsupported { .. } => Code::Unimplemented,
        Refusal::QuotaExceeded | Refusal::NoSpace { .. } | Refusal::WindowFull { .. } | Refusal::Busy { .. } => {
            Code::ResourceExhausted
        }
        Refusal::CutPending { .. }
        | Refusal::Undoing { .. }
        | Refusal::Leased { .. }
        | Refusal::Locked { .. }
        | Refusal::Deadlock
        | Refusal::StalePlacement { .. } => Code::Aborted,
        Refusal::NotLeader { .. } | Refusal::NotServed { .. } | Refusal::MayNotAcknowledge { .. } => Code::Unavailable,
        refusal if refusal.is_offline() => Code::Unavailable,
        Refusal::Unknown { .. } => Code::Unknown,
        Refusal::BadSum { .. } => Code::DataLoss,
        Refusal::DiskFailed { .. } => Code::Internal,
    }
}

fn trailers(refusal: &Refusal) -> MetadataMap {
    let mut trailers = MetadataMap::new();
    trailers.insert(ERRNO, MetadataValue::from(refusal.errno()));
    match refusal {
        Refusal::NotLeader { leader: Some(leader), .. } => {
            trailers.insert(LEADER, MetadataValue::from(leader.0));
        }
        Refusal::Busy { retry_after_ms } => {
            trailers.insert(RETRY_AFTER, MetadataValue::from(*retry_after_ms));
        }
        _ => {}
    }
    trailers
}

fn clip(text: &str, max: usize) -> &str {
    &text[..text.floor_char_boundary(max)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_core::ids::{GroupId, Ino, NodeId, PgEpoch, PgId, VolumeId};
    use weft_core::refusal::Reason;

    const UPGRADE: Refusal = Refusal::UpgradeRequired { needed: FeatureLevel(2), current: FeatureLevel(1) };

    fn some() -> Vec<Refusal> {
        vec![
            Refusal::NoEntry,
            Refusal::NoInode { volume: VolumeId(1), ino: Ino(2) },
            Refusal::Invalid { why: "grün\nor \"so\"".into() },
            Refusal::NotLeader { group: GroupId(1), leader: Some(NodeId(3)) },
            Refusal::NotLeader { group: GroupId(1), leader: None },
            Refusal::Busy { retry_after_ms: 250 },
            Refusal::Unknown { why: "lost".into() },
            Refusal::StalePlacement { pg: PgId(1), epoch: PgEpoch(2) },
            Refusal::DiskFailed { why: "EIO".into() },
            Refusal::offline("tier cold is unavailable".into()),
            UPGRADE,
        ]
    }

    #[test]
    fn errors_round_trip() {
        for refusal in some() {
            let status = to_status(&refusal);
            assert_eq!(status.message(), refusal.to_string());
            assert_eq!(from_status(&status), refusal);
            // Also through the trailers of a response, as on the wire.
            let headers = status.into_http::<()>().into_parts().0.headers;
            let read = Status::from_header_map(&headers).expect("a status");
            assert_eq!(from_status(&read), refusal);
        }
    }

    #[test]
    fn a_client_that_cannot_decode_an_error_gets_an_older_one() {
        let older = Refusal::Unsupported { what: UPGRADE.to_string() };
        let mut status = to_status(&UPGRADE);
        assert_eq!(decode(status.details()).as_ref(), Some(&older), "Weft 0.1 reads only the details");
        status.metadata_mut().insert_bin(EXACT, MetadataValue::from_bytes(&[codec::VERSION, 0xff]));
        assert_eq!(from_status(&status), older, "an unknown tag falls back to the details");
    }

    #[test]
    fn trailers_carry_errno_leader_and_retry_delay() {
        let trailer = |refusal: &Refusal, key: &str| {
            to_status(refusal).metadata().get(key).map(|value| value.to_str().expect("plain text").to_string())
        };
        assert_eq!(trailer(&Refusal::NoEntry, ERRNO).as_deref(), Some("2"));
        let elsewhere = Refusal::NotLeader { group: GroupId(1), leader: Some(NodeId(3)) };
        assert_eq!(trailer(&elsewhere, LEADER).as_deref(), Some("3"));
        assert_eq!(trailer(&Refusal::Busy { retry_after_ms: 250 }, RETRY_AFTER).as_deref(), Some("250"));
    }

    #[test]
    fn foreign_statuses_are_unknown_outcomes() {
        for code in [Code::Unavailable, Code::NotFound, Code::Internal, Code::Cancelled, Code::PermissionDenied] {
            assert!(matches!(from_status(&Status::new(code, "proxy says so")), Refusal::Unknown { .. }), "{code:?}");
        }
        let garbled = Status::with_details(Code::NotFound, "hm", vec![0xff; 5].into());
        assert!(matches!(from_status(&garbled), Refusal::Unknown { .. }));
        assert!(matches!(from_status(&Status::resource_exhausted("")), Refusal::Busy { .. }));
        assert!(matches!(from_status(&Status::out_of_range("too long")), Refusal::TooLarge { .. }));
        assert!(matches!(from_status(&Status::unimplemented("")), Refusal::NotServed { .. }));
    }

    #[test]
    fn an_overlong_reason_is_truncated() {
        let status = to_status(&Refusal::NoVolume { what: "ü".repeat(1 << 20) });
        assert!(status.message().len() <= MAX_TEXT + 32 && status.details().len() <= MAX_DETAILS);
        assert!(matches!(from_status(&status), Refusal::Invalid { .. }));
    }

    #[test]
    fn a_truncated_error_keeps_its_typed_reason() {
        for reason in [Reason::Offline, Reason::LastReplica, Reason::NodesOnly] {
            let status = to_status(&Refusal::new(reason, "a".repeat(2 * MAX_DETAILS)));
            assert_eq!(from_status(&status).reason(), reason);
        }
    }
}
