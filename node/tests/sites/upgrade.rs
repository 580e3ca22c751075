//! Feature levels: when they can be raised, how nodes learn of them, and which nodes are rejected.

use std::sync::Arc;

use weft_client::{Blocker, Client, ClientEnv, ConnectOptions, FeatureLevel, NodeId, Refusal};
use weft_core::entry::Command;
use weft_core::ids::GroupId;
use weft_node::identity::DataDir;
use weft_node::real::RealClock;
use weft_proto::convert::Envelope;
use weft_proto::link::{self, Tcp};
use weft_proto::pb::site_client::SiteClient;
use weft_proto::{pb, status};

use crate::sites::common::{Machine, PATIENCE, machine, machine_of_level, machine_with, until};
use crate::support::free_port;

async fn stored_level(machine: &Machine) -> FeatureLevel {
    DataDir(&machine.disk).level().await.unwrap().unwrap()
}

fn site(machine: &Machine) -> SiteClient<tonic::transport::Channel> {
    SiteClient::new(link::channel(Arc::new(Tcp), machine.node.addr()).unwrap())
}

fn envelope() -> Option<pb::Envelope> {
    Some(Envelope { deadline_ms: 30_000, ..Envelope::default() }.to_wire())
}

/// A chunk server of Weft 0.1, whose requests carry no level.
struct OldNode {
    addr: String,
    incarnation: u64,
}

impl OldNode {
    fn new(incarnation: u64) -> OldNode {
        OldNode { addr: format!("127.0.0.1:{}", free_port()), incarnation }
    }

    async fn join(&self, peer: &Machine) -> Result<u32, Refusal> {
        let addr = self.addr.clone();
        let incarnation = self.incarnation;
        let join = pb::JoinRequest { envelope: envelope(), incarnation, addr, chunk: true, ..Default::default() };
        site(peer).join(join).await.map(|reply| reply.into_inner().node).map_err(|error| status::from_status(&error))
    }

    /// Reports a full disk, so that no placement group waits for this node.
    async fn beat(&self, peer: &Machine, node: u32) -> Result<(), Refusal> {
        let addr = self.addr.clone();
        let incarnation = self.incarnation;
        let envelope = envelope();
        let beat = pb::HeartbeatRequest { envelope, node, incarnation, addr, full: true, ..Default::default() };
        site(peer).heartbeat(beat).await.map(drop).map_err(|error| status::from_status(&error))
    }
}

fn is_too_old<T>(answer: &Result<T, Refusal>) -> bool {
    matches!(answer, Err(Refusal::WrongRecipient { why }) if why.contains("install a newer weft"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_has_the_highest_level_and_goes_no_higher() {
    let first = machine(None).await;
    let groups = first.node.groups().unwrap();
    until("every group to have the level", async || {
        groups.all().iter().all(|group| group.level() == Ok(FeatureLevel::MAX))
    })
    .await;
    assert!(is_too_old(&OldNode::new(7).join(&first).await));
    let beyond = Command::RaiseFeatureLevel(FeatureLevel::MAX.0 + 1);
    let refused = groups.group(GroupId::SYSTEM).unwrap().propose(None, beyond).await;
    assert!(matches!(refused, Err(Refusal::Unsupported { .. })), "{refused:?}");
    assert_eq!(stored_level(&machine(Some(first.node.addr())).await).await, FeatureLevel::MAX);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_chunk_server_blocks_the_upgrade_and_is_rejected_after_it() {
    let first = machine_of_level(None, Arc::new(RealClock), |_| (), FeatureLevel::BASE).await;
    let chunks_only = machine_with(Some(first.node.addr()), |settings| settings.meta = false).await;
    let old = OldNode::new(7);
    let node = old.join(&first).await.unwrap();

    let expected = [pb::UpgradeBlocker::from(Blocker { node: NodeId(node), max_level: Some(FeatureLevel::BASE) })];
    until("the leader to name the old node", async || {
        old.beat(&first, node).await.unwrap();
        let reply = site(&first).upgrade(pb::UpgradeRequest { envelope: envelope(), level: FeatureLevel::MAX.0 }).await;
        reply.map(tonic::Response::into_inner).is_ok_and(|reply| {
            assert_eq!(reply.level, 0);
            reply.blockers == expected
        })
    })
    .await;
    assert_eq!([stored_level(&first).await, stored_level(&chunks_only).await], [FeatureLevel::BASE; 2]);

    let mut options = ConnectOptions::new([first.node.addr()]);
    options.deadline = PATIENCE;
    let client = Client::connect(options, ClientEnv::real()).await.unwrap();
    until("the old node to be removed", async || client.remove_node(NodeId(node), true).await.is_ok()).await;
    until("the upgrade", async || client.upgrade().await.unwrap().blockers.is_empty()).await;
    assert_eq!(stored_level(&first).await, FeatureLevel::MAX);
    until("a heartbeat reply to bring the level", async || stored_level(&chunks_only).await == FeatureLevel::MAX).await;
    assert!(is_too_old(&old.beat(&first, node).await));
    assert!(is_too_old(&OldNode::new(8).join(&first).await));
}
