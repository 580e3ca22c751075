//! The RPC authorization table. Default deny: an RPC that is not listed is only for nodes.

/// The identity that an RPC requires of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// No certificate. A joining node has none yet and presents a join token instead.
    Nothing,
    /// Any user or node. The service makes further checks.
    User,
    /// A node, or a user with the `admin` role. The service confines a tenant's administrator to that tenant.
    TenantAdmin,
    /// A node, or a user with the `admin` role and no tenant.
    Admin,
    /// A node of this cluster.
    Node,
}

/// The identity that `/weft.v1.Service/Method` requires.
pub fn need(path: &str) -> Need {
    match path {
        // It reveals no more than `/healthz`, and probes have no credential.
        "/grpc.health.v1.Health/Check" => return Need::Nothing,
        "/grpc.health.v1.Health/Watch"
        | "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
        | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => return Need::User,
        _ => {}
    }
    match path.strip_prefix("/weft.v1.").unwrap_or_default() {
        // They carry their own proof: a join token, a cluster secret, or a signature with an expired certificate's key.
        "Site/Join" | "Upkeep/Reinstate" | "Upkeep/RedeemSecret" | "Upkeep/RenewExpired" => Need::Nothing,
        "Cluster/GetMap" | "Site/Map" | "Site/ClientIds" | "Site/NodeStatus" | "Site/Whoami" => Need::User,
        "Site/Keys" | "Site/Govern" | "Meta/Guard" | "Upkeep/Numbering" => Need::User,
        "Site/CreateVolume" | "Site/DeleteVolume" | "Site/PromoteVolume" | "Meta/Limit" => Need::TenantAdmin,
        "Upkeep/SetReplication" | "Upkeep/Trash" | "Site/Trust" => Need::TenantAdmin,
        "Upkeep/Promotions" | "Sessions/List" | "Sessions/Evict" => Need::TenantAdmin,
        "Site/DrainNode" | "Site/RemoveNode" | "Site/Upgrade" => Need::Admin,
        "Upkeep/AcceptChunkLoss" | "Upkeep/SkipNumbers" | "Image/Call" => Need::Admin,
        "Meta/Apply" | "Meta/Query" | "Meta/OpenSession" | "Meta/EndSession" | "Meta/KeepAlive" | "Meta/Recalls" => {
            Need::User
        }
        "Chunk/Put" | "Chunk/Get" | "Chunk/GetMany" | "Chunk/Locate" | "Chunk/Suspect" => Need::User,
        "Storage/Describe" => Need::User,
        "Chunk/List" | "Storage/Call" => Need::Admin,
        call if call.starts_with("Fsck/") => Need::Admin,
        // Site/Heartbeat, Site/Renew, Upkeep/Reassign, Meta/Garbage, Chunk/Delete, Chunk/Digest, Raft and Recovery.
        _ => Need::Node,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replication_and_unknown_rpcs_are_for_nodes_only() {
        for path in [
            "/weft.v1.Raft/Append",
            "/weft.v1.Raft/Call",
            "/weft.v1.Raft/Snapshot",
            "/weft.v1.Site/Heartbeat",
            "/weft.v1.Site/Renew",
            "/weft.v1.Upkeep/Reassign",
            "/weft.v1.Recovery/Survey",
            "/weft.v1.Recovery/Force",
            "/weft.v1.Chunk/Delete",
            "/weft.v1.Chunk/Digest",
            "/weft.v1.Meta/Garbage",
            "/weft.v1.Meta/SomethingNew",
            "/grpc.health.v1.Health/List",
            "",
        ] {
            assert_eq!(need(path), Need::Node, "{path}");
        }
        assert_eq!(need("/weft.v1.Site/Join"), Need::Nothing);
        assert_eq!(need("/weft.v1.Meta/Apply"), Need::User);
        assert_eq!(need("/weft.v1.Site/Trust"), Need::TenantAdmin);
        assert_eq!(need("/weft.v1.Site/Upgrade"), Need::Admin);
        assert_eq!(need("/weft.v1.Fsck/Records"), Need::Admin, "it shows the data of all tenants");
        assert_eq!(need("/weft.v1.Site/CreateVolume"), Need::TenantAdmin);
    }
}
