//! Entry points for fuzzing the messages, since no other crate depends on prost. Not part of the public API.

use prost::Message;

use crate::pb;

/// Decodes a message as tonic does.
pub fn decode<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    M::decode(bytes).ok()
}

/// Encodes a message.
pub fn encode<M: Message>(message: &M) -> Vec<u8> {
    message.encode_to_vec()
}

/// Encodes and decodes a message, giving what its receiver would see.
pub fn through_bytes<M: Message + Default>(message: &M) -> M {
    decode(&encode(message)).expect("a freshly encoded message decodes")
}

/// Tries to decode `bytes` as each RPC message, and returns the name and re-encoding of every type that succeeds.
pub fn again(bytes: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    macro_rules! each {
        ($($message:ident),* $(,)?) => {
            [$(decode::<pb::$message>(bytes).map(|message| (stringify!($message), encode(&message)))),*]
        };
    }
    let found = each![
        ApplyRequest,
        ApplyReply,
        QueryRequest,
        QueryReply,
        OpenSessionRequest,
        OpenSessionReply,
        EndSessionRequest,
        EndSessionReply,
        KeepAliveRequest,
        KeepAliveReply,
        RecallsRequest,
        RecallsReply,
        LimitRequest,
        LimitReply,
        GarbageRequest,
        GarbageReply,
        AuditRequest,
        AuditPiece,
        NamedChunksRequest,
        NamedChunksReply,
        ChunkStatesRequest,
        ChunkStatesReply,
        FilesOfRequest,
        FilesOfPiece,
        MarkRequest,
        MarkReply,
        ReplicaDigestRequest,
        DigestPiece,
        SickRequest,
        SickReply,
        VerifyRequest,
        VerifyReply,
        MapRequest,
        MapReply,
        JoinRequest,
        JoinReply,
        HeartbeatRequest,
        HeartbeatReply,
        CreateVolumeRequest,
        CreateVolumeReply,
        ClientIdsRequest,
        ClientIdsReply,
        DrainNodeRequest,
        DrainNodeReply,
        RemoveNodeRequest,
        RemoveNodeReply,
        DeleteVolumeRequest,
        DeleteVolumeReply,
        PromoteVolumeRequest,
        PromoteVolumeReply,
        FenceRequest,
        FenceReply,
        NodeStatusRequest,
        NodeStatusReply,
        WhoamiRequest,
        WhoamiReply,
        TrustRequest,
        TrustReply,
        KeysRequest,
        KeysReply,
        GovernRequest,
        GovernReply,
        GuardRequest,
        RenewRequest,
        RenewReply,
        UpgradeRequest,
        UpgradeReply,
        PutRequest,
        PutReply,
        GetRequest,
        GetPiece,
        GetManyRequest,
        GetManyReply,
        LocateRequest,
        LocateReply,
        ListRequest,
        ListReply,
        DeleteRequest,
        DeleteReply,
        DigestRequest,
        DigestReply,
        SuspectRequest,
        SuspectReply,
        RaftMessage,
    ];
    found.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_rpc_message_is_fuzzed() {
        let schema = [
            include_str!("../schema/meta.proto"),
            include_str!("../schema/fsck.proto"),
            include_str!("../schema/weft.proto"),
        ];
        let calls = schema.iter().flat_map(|text| text.lines()).filter_map(|line| line.trim().strip_prefix("rpc "));
        // `Name(stream A) returns (B);`
        let messages = calls.flat_map(|call| call.split(['(', ')']).skip(1).step_by(2));
        let sent: BTreeSet<&str> = messages.map(|message| message.trim_start_matches("stream ")).collect();
        // Empty input decodes as every message, with default fields.
        let known: BTreeSet<&str> = again(&[]).into_iter().map(|(name, _)| name).collect();
        assert!(sent.len() > 50);
        assert_eq!(known, sent);
    }
}
