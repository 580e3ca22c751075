//! The envelope: the header of every request.

use bytes::Bytes;
use weft_core::entry::{Caller, Cred};
use weft_core::ids::{ClientId, PrincipalId, Seq, SpaceId, TenantId};
use weft_core::level::FeatureLevel;
use weft_core::limits::MAX_GIDS;
use weft_core::refusal::Refusal;

use super::{invalid, need};
use crate::{PROTOCOL, pb};

/// The header of a request: caller, session, deadline and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// Correlates the log lines of one request across processes; 0 for none.
    pub trace_id: u128,
    /// The calling client; 0 before it has been allocated an id.
    pub client: ClientId,
    /// The session's space; 0 outside sessions.
    pub space: SpaceId,
    /// The request's sequence number in the session; 0 for queries.
    pub seq: Seq,
    /// Replies with a lower sequence number have been received.
    pub acked_below: Seq,
    /// How long the caller will wait, in milliseconds; 0 if unspecified.
    pub deadline_ms: u32,
    /// The caller's credentials.
    pub cred: Cred,
    /// The class of service; 0 is the default.
    pub qos: u32,
    /// The version of the caller's cluster map; 0 for none.
    pub map_version: u64,
    /// The capability for the space's chunks; empty for none.
    pub capability: Bytes,
}

impl Envelope {
    /// The caller's credentials.
    pub fn cred(&self) -> &Cred {
        &self.cred
    }

    /// The session, sequence number and credentials, as recorded in a log entry.
    pub fn caller(&self) -> Caller {
        Caller {
            client: self.client,
            space: self.space,
            seq: self.seq,
            acked_below: self.acked_below,
            cred: self.cred.clone(),
        }
    }

    /// Converts to the wire form, with this build's protocol version.
    pub fn to_wire(self) -> pb::Envelope {
        pb::Envelope {
            protocol: PROTOCOL,
            trace_id: match self.trace_id {
                0 => Default::default(),
                id => id.to_be_bytes().to_vec().into(),
            },
            client: self.client.0,
            space: self.space.0,
            seq: self.seq.0,
            acked_below: self.acked_below.0,
            deadline_ms: self.deadline_ms,
            principal: self.cred.principal.0,
            uid: self.cred.uid,
            gid: self.cred.gid,
            gids: self.cred.gids,
            pid: self.cred.pid,
            tenant: self.cred.tenant.0,
            umask: self.cred.umask.into(),
            qos: self.qos,
            map_version: self.map_version,
            capability: self.capability,
            max_level: FeatureLevel::MAX.0,
            ..pb::Envelope::default()
        }
    }
}

impl From<Envelope> for pb::Envelope {
    fn from(envelope: Envelope) -> pb::Envelope {
        envelope.to_wire()
    }
}

/// Validates and converts a request's envelope.
///
/// # Errors
/// The envelope is missing or has another protocol version, a trace id that is not 16 bytes long, or more than
/// [`MAX_GIDS`] groups.
pub fn parse_envelope(wire: Option<pb::Envelope>) -> Result<Envelope, Refusal> {
    let wire = need(wire, "its envelope")?;
    if wire.protocol != PROTOCOL {
        return Err(Refusal::WrongVersion { theirs: wire.protocol, ours: PROTOCOL });
    }
    let trace_id = match &wire.trace_id[..] {
        [] => 0,
        id => u128::from_be_bytes(id.try_into().map_err(|_| invalid("a trace id must be 16 bytes long"))?),
    };
    if wire.gids.len() > MAX_GIDS {
        return Err(Refusal::TooLarge {
            what: "list of supplementary groups".into(),
            size: wire.gids.len() as u64,
            limit: MAX_GIDS as u64,
        });
    }
    Ok(Envelope {
        trace_id,
        client: ClientId(wire.client),
        space: SpaceId(wire.space),
        seq: Seq(wire.seq),
        acked_below: Seq(wire.acked_below),
        deadline_ms: wire.deadline_ms,
        cred: Cred {
            uid: wire.uid,
            gid: wire.gid,
            gids: wire.gids,
            pid: wire.pid,
            umask: u16::try_from(wire.umask)
                .ok()
                .filter(|mask| *mask <= 0o777)
                .ok_or_else(|| invalid(format!("umask {:o} has bits other than permission bits", wire.umask)))?,
            principal: PrincipalId(wire.principal),
            tenant: TenantId(wire.tenant),
        },
        qos: wire.qos,
        map_version: wire.map_version,
        capability: wire.capability,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent() -> Envelope {
        Envelope {
            trace_id: 7 << 90,
            client: ClientId(1 << 41),
            space: SpaceId(3),
            seq: Seq(9),
            acked_below: Seq(8),
            deadline_ms: 1500,
            cred: Cred {
                uid: 1000,
                gid: 100,
                gids: vec![4, 24, 27],
                pid: 4711,
                umask: 0o027,
                principal: PrincipalId(5),
                tenant: TenantId(6),
            },
            qos: 1,
            map_version: 12,
            capability: Bytes::from_static(b"right"),
        }
    }

    #[test]
    fn envelope_round_trips() {
        assert_eq!(parse_envelope(Some(sent().to_wire())), Ok(sent()));
        assert_eq!(parse_envelope(Some(Envelope::default().to_wire())), Ok(Envelope::default()));
    }

    #[test]
    fn a_malformed_envelope_is_rejected_with_the_reason() {
        assert!(matches!(parse_envelope(None), Err(Refusal::Invalid { .. })));
        let other = pb::Envelope { protocol: 99, ..sent().to_wire() };
        assert_eq!(parse_envelope(Some(other)), Err(Refusal::WrongVersion { theirs: 99, ours: PROTOCOL }));
        let crowd = pb::Envelope { gids: vec![1; MAX_GIDS + 1], ..sent().to_wire() };
        assert!(matches!(parse_envelope(Some(crowd)), Err(Refusal::TooLarge { size: 1025, limit: 1024, .. })));
        let short = pb::Envelope { trace_id: vec![1, 2].into(), ..sent().to_wire() };
        assert!(matches!(parse_envelope(Some(short)), Err(Refusal::Invalid { .. })));
    }
}
