//! The commands of the system group.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_core::access::principal::Principal;
use weft_core::codec;
use weft_core::entry::{Command, Entry};
use weft_core::ids::{Epoch, GroupId, Incarnation, NodeId, PgEpoch, PgId, ReplicaId, SiteId, TenantId, VolumeId};
use weft_core::machine;
use weft_core::namespace::clone::Origin;
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::{Reason, Refusal};
use weft_core::site::peers::{PeerCommand, PeerSite};
use weft_core::site::plan::{Liveness, Presence, Report, plan};
use weft_core::site::promotion::{self, PromotionCommand, PromotionStage};
use weft_core::site::trust::{self, Authority, Secret, TrustCommand};
use weft_core::site::{
    self, ClusterMap, Labels, MemberState, NodeJoin, NodeStatus, Pg, PgMember, ROOT_VOLUME, SiteCommand, SiteOutcome,
    Volume,
};
use weft_core::storage::{Directory, LazyMirror, StorageCommand, Subscription};
use weft_core::time::Timestamp;

const SITE: SiteId = SiteId(0xabcdef);

#[derive(Default)]
struct System {
    records: BTreeMap<Bytes, Bytes>,
}

impl System {
    /// A cluster with one node and two metadata groups.
    fn new() -> System {
        let mut system = System::default();
        let joined = SiteOutcome::Joined { node: NodeId(1), site: SITE };
        assert_eq!(system.ask(init(2, 1)), Ok(joined));
        system
    }

    fn ask(&mut self, command: SiteCommand) -> Result<SiteOutcome, Refusal> {
        match self.apply(Command::Site(command))? {
            Outcome::Site(outcome) => Ok(outcome),
            other => panic!("{other:?}"),
        }
    }

    fn apply(&mut self, command: Command) -> Result<Outcome, Refusal> {
        let entry = Entry { time: Timestamp::from_nanos(5), caller: None, command };
        let entry = codec::decode_entry(&codec::encode_entry(&entry)).expect("the entry decodes");
        let applied = machine::apply(&self.records, GroupId::SYSTEM, &entry).expect("in-memory store");
        for (key, change) in applied.changes {
            match change {
                Some(value) => drop(self.records.insert(key, value)),
                None => drop(self.records.remove(&key)),
            }
        }
        applied.reply
    }

    fn map(&self) -> ClusterMap {
        let map = site::map(&self.records).expect("in-memory store");
        assert_eq!(codec::decode_sitemap(&codec::encode_sitemap(&map)).as_ref(), Ok(&map));
        map
    }

    fn volume(&mut self, name: &str, token: u64) -> Result<Volume, Refusal> {
        let tenant = TenantId(0);
        match self.ask(SiteCommand::CreateVolume { name: name.into(), replication: 2, token, tenant })? {
            SiteOutcome::Volume(volume) => Ok(volume),
            other => panic!("{other:?}"),
        }
    }
}

fn join(number: u64) -> NodeJoin {
    NodeJoin { incarnation: Incarnation(100 + number), addr: format!("n{number}:7400"), meta: true, chunk: true }
}

fn init(groups: u32, replication: u8) -> SiteCommand {
    SiteCommand::Init { site: SITE, name: "here".into(), groups, replication, first: join(1) }
}

#[test]
fn new_cluster_has_one_node_its_groups_and_a_pending_root_volume() {
    let mut system = System::new();
    let map = system.map();
    assert_eq!((map.version, map.site, &map.name[..]), (1, SITE, "here"));
    let first = ReplicaId { node: NodeId(1), incarnation: Incarnation(101) };
    assert_eq!(map.groups.iter().map(|group| group.id.0).collect::<Vec<_>>(), [0, 1, 2]);
    assert!(map.groups.iter().all(|group| group.replicas == [first]));
    let [root] = &map.volumes[..] else { panic!("one volume") };
    assert_eq!((&root.name[..], root.replication, root.ready, root.group), (ROOT_VOLUME, 1, false, GroupId(1)));
    // Initialising is idempotent, but fails for another cluster id.
    assert_eq!(system.ask(init(2, 1)), Ok(SiteOutcome::Joined { node: NodeId(1), site: SITE }));
    assert_eq!(system.map(), map);
    let other = SiteCommand::Init { site: SiteId(1), name: String::new(), groups: 1, replication: 1, first: join(9) };
    assert!(matches!(system.ask(other), Err(Refusal::Invalid { .. })));
}

#[test]
fn invalid_cluster_parameters_are_rejected() {
    let mut system = System::default();
    assert_eq!(system.map(), ClusterMap::default());
    assert!(matches!(system.ask(SiteCommand::Join(join(2))), Err(Refusal::NotServed { .. })));
    for command in [init(0, 1), init(1, 0), init(1, 4)] {
        assert!(matches!(system.ask(command), Err(Refusal::Invalid { .. })));
    }
    assert!(system.records.is_empty());
}

#[test]
fn node_id_survives_rejoin_and_loss_of_the_data_directory() {
    let mut system = System::new();
    let joined = |node| Ok(SiteOutcome::Joined { node: NodeId(node), site: SITE });
    assert_eq!(system.ask(SiteCommand::Join(join(2))), joined(2));
    let version = system.map().version;
    assert_eq!(system.ask(SiteCommand::Join(join(2))), joined(2));
    assert_eq!(system.map().version, version);
    let anew = NodeJoin { incarnation: Incarnation(999), ..join(2) };
    assert_eq!(system.ask(SiteCommand::Join(anew)), joined(2));
    assert_eq!(system.map().nodes[1].incarnation, Incarnation(999));
    assert_eq!(system.ask(SiteCommand::Join(join(3))), joined(3));
    let moved = SiteCommand::UpdateNode {
        replica: ReplicaId { node: NodeId(3), incarnation: Incarnation(103) },
        addr: "elsewhere:1".into(),
        labels: Labels { rack: "r1".into(), ..Labels::default() },
        lost_logs: 0,
    };
    assert_eq!(system.ask(moved), Ok(SiteOutcome::Done));
    assert_eq!(system.map().nodes[2].addr, "elsewhere:1");
    assert_eq!(system.map().nodes[2].labels.rack, "r1");
    let former = SiteCommand::UpdateNode {
        replica: ReplicaId { node: NodeId(2), incarnation: Incarnation(102) },
        addr: "late:1".into(),
        labels: Labels::default(),
        lost_logs: 0,
    };
    assert!(matches!(system.ask(former), Err(Refusal::WrongRecipient { .. })));
}

#[test]
fn log_reset_changes_the_raft_identity_but_not_the_chunk_identity() {
    let mut system = System::new();
    system.ask(SiteCommand::Join(join(2))).expect("a node");
    let before = system.map().nodes[1].clone();
    let update = |lost_logs| SiteCommand::UpdateNode {
        replica: before.replica(),
        addr: before.addr.clone(),
        labels: Labels::default(),
        lost_logs,
    };
    assert_eq!(before.meta_replica(), before.replica());
    system.ask(update(2)).expect("taken");
    let after = system.map().nodes[1].clone();
    assert_eq!(after.replica(), before.replica());
    assert_ne!(after.meta_replica(), before.meta_replica());
    // A delayed heartbeat does not lower the count.
    let version = system.map().version;
    system.ask(update(1)).expect("taken");
    assert_eq!((system.map().nodes[1].lost_logs, system.map().version), (2, version));
    // A new incarnation resets the count.
    system.ask(SiteCommand::Join(NodeJoin { incarnation: Incarnation(999), ..join(2) })).expect("joined");
    assert_eq!(system.map().nodes[1].lost_logs, 0);
}

#[test]
fn quorum_loss_recovery_changes_members_and_skips_counters_ahead() {
    let mut system = System::new();
    system.ask(SiteCommand::Join(join(2))).expect("a node");
    system.ask(SiteCommand::Join(NodeJoin { meta: false, ..join(3) })).expect("a node");
    let member = |node: &site::Node| PgMember { replica: node.replica(), state: MemberState::Serving };
    let members = system.map().nodes.iter().map(member).collect();
    let pg = Pg { id: PgId(1), factor: 2, epoch: PgEpoch(1), members };
    system.ask(SiteCommand::SetPgs { pgs: vec![pg] }).expect("placement");
    let clients = |system: &mut System| match system.ask(SiteCommand::ClientIds { count: 1 }) {
        Ok(SiteOutcome::ClientIds { first, .. }) => first,
        other => panic!("{other:?}"),
    };
    let admin = Principal { name: "admin".into(), roles: vec!["admin".into()], ..Principal::default() };
    let authority = Authority { number: 1, certificate: "ca".into(), cross: Bytes::new(), key: Secret::new(&[1; 32]) };
    let found = TrustCommand::Found { authority, key: Secret::new(&[2; 32]), admin, until: 900 };
    system.ask(SiteCommand::Trust(found)).expect("a CA");
    let trust = |system: &System| trust::record(&system.records).expect("in-memory store").expect("the CA exists");
    let trusted = trust(&system);
    let first = clients(&mut system);
    let before = system.map();
    let survivor = before.nodes[0].replica();
    let accept = |survivor| SiteCommand::AcceptLoss { survivor, lost_logs: 5 };
    for non_member in [ReplicaId { node: NodeId(9), ..survivor }, before.nodes[2].replica()] {
        assert!(
            matches!(system.ask(accept(non_member)), Err(Refusal::Invalid { .. })),
            "{non_member} holds no metadata"
        );
    }
    assert_eq!(system.map(), before);

    assert_eq!(system.ask(accept(survivor)), Ok(SiteOutcome::Done));
    let after = system.map();
    assert_eq!(after.nodes.iter().map(|node| node.lost_logs).collect::<Vec<_>>(), [5, 8, 0]);
    assert_eq!(after.nodes[0].meta_replica(), survivor.after_lost_logs(5));
    // Counters skip ahead of any value that the lost replicas may have issued.
    assert!(after.version > before.version + 1000 && clients(&mut system) > first + 1000);
    assert!(after.pgs[0].epoch.0 > before.pgs[0].epoch.0 + 1000);
    assert_eq!(after.pgs[0].members, before.pgs[0].members, "placement group members are unchanged");
    assert_eq!((after.pasts[0].took, after.pasts[0].served(survivor)), (after.pgs[0].epoch, Some(after.pgs[0].epoch)));
    let next = system.volume("next", 1).expect("a volume");
    assert!(next.id.0 > before.volumes[0].id.0 + 50);
    let now = trust(&system);
    assert!(now.version > trusted.version + 1000 && now.next_user > trusted.next_user + 1000);
    assert_eq!(now.revoked, trusted.revoked);
    let Ok(SiteOutcome::Joined { node, .. }) = system.ask(SiteCommand::Join(join(9))) else { panic!("no node") };
    assert!(
        node.0 > before.nodes.len() as u32 + 50,
        "{node} may collide with an id issued in the lost part of the log"
    );
}

#[test]
fn volume_names_are_unique_and_volumes_go_to_the_least_loaded_group() {
    let mut system = System::new();
    let first = system.volume("data", 7).expect("a volume");
    assert_eq!(system.volume("data", 7).as_ref(), Ok(&first), "a retry with the same token returns the same volume");
    assert_eq!(system.volume("data", 8), Err(Refusal::VolumeExists { name: "data".into() }));
    assert_eq!(system.volume(ROOT_VOLUME, 0), Err(Refusal::VolumeExists { name: ROOT_VOLUME.into() }));
    let second = system.volume("more", 9).expect("a volume");
    assert_eq!((first.group, second.group), (GroupId(2), GroupId(1)));
    assert_ne!((first.space, first.slot, first.view), (second.space, second.slot, second.view));
    for name in ["", "a/b", ".."] {
        assert_eq!(system.volume(name, 1), Err(Refusal::BadName));
    }
    let version = system.map().version;
    assert_eq!(system.ask(SiteCommand::VolumeReady { volume: first.id }), Ok(SiteOutcome::Done));
    assert_eq!(system.ask(SiteCommand::VolumeReady { volume: first.id }), Ok(SiteOutcome::Done));
    let map = system.map();
    assert_eq!(map.version, version + 1);
    assert!(map.volumes.iter().find(|volume| volume.id == first.id).is_some_and(|volume| volume.ready));
    let unknown = SiteCommand::VolumeReady { volume: VolumeId(99) };
    assert!(matches!(system.ask(unknown), Err(Refusal::NoVolume { .. })));
}

#[test]
fn deleted_volume_frees_its_name_at_once_and_is_removed_when_its_group_confirms() {
    let mut system = System::new();
    let create = |token| SiteCommand::CreateVolume { name: "team".into(), replication: 1, token, tenant: TenantId(0) };
    let Ok(SiteOutcome::Volume(first)) = system.ask(create(1)) else { panic!("no volume") };
    let delete = || SiteCommand::DeleteVolume { volume: first.id };
    assert!(matches!(system.ask(delete()), Err(Refusal::Busy { .. })), "its creation may still be in flight");
    assert_eq!(
        system.ask(SiteCommand::VolumeGone { volume: first.id }),
        Ok(SiteOutcome::Done),
        "ignored for a volume that is not being deleted"
    );
    assert_eq!(system.ask(SiteCommand::VolumeReady { volume: first.id }), Ok(SiteOutcome::Done));
    let before = system.map().version;
    assert_eq!(system.ask(delete()), Ok(SiteOutcome::Done));
    assert_eq!(system.ask(delete()), Ok(SiteOutcome::Done), "deletion is idempotent");
    assert_eq!(system.map().version, before + 1);
    assert!(system.map().volumes.iter().any(|volume| volume.id == first.id && volume.deleting));
    let Ok(SiteOutcome::Volume(second)) = system.ask(create(2)) else { panic!("the name is not free") };
    assert!(second.id != first.id && second.space != first.space && !second.deleting);
    assert_eq!(system.ask(SiteCommand::VolumeGone { volume: first.id }), Ok(SiteOutcome::Done));
    assert!(system.map().volumes.iter().all(|volume| volume.id != first.id));
    assert!(matches!(system.ask(delete()), Err(Refusal::NoVolume { .. })));
    let root = system.map().volumes.iter().find(|volume| volume.name == ROOT_VOLUME).map(|volume| volume.id);
    let root = SiteCommand::DeleteVolume { volume: root.expect("a root volume") };
    assert!(matches!(system.ask(root), Err(Refusal::Invalid { .. })));
}

#[test]
fn a_successor_takes_over_a_sites_name_permissions_subscription_and_kept_paths() {
    let mut system = System::new();
    let storage = |command: StorageCommand| SiteCommand::Storage(Box::new(command));
    let peer = |id: u32, name: &str, only: &str| PeerSite {
        site: SiteId(id),
        name: name.into(),
        authorities: vec![Bytes::from(id.to_string())],
        only: vec![only.into()],
        ..PeerSite::default()
    };
    let create = |name: &str, site: SiteId| {
        let mut mirror = LazyMirror::default();
        mirror.site = site;
        mirror.source = "v".into();
        mirror.subscribed = Some(VolumeId(5));
        storage(StorageCommand::CreateLazy { name: name.into(), replication: 1, token: site.0.into(), mirror })
    };
    let old = SiteId(1);
    let new = SiteId(2);

    system.ask(SiteCommand::Peer(PeerCommand::Trust(peer(1, "hub", "shared")))).unwrap();
    let mut subscription = Subscription::default();
    subscription.site = old;
    system.ask(storage(StorageCommand::Subscribe(subscription))).unwrap();
    let Ok(SiteOutcome::Volume(made)) = system.ask(create("hub.v", old)) else { panic!("no volume") };
    let keep = StorageCommand::Keep { volume: made.id, add: vec!["file".into()], remove: Vec::new() };
    system.ask(storage(keep)).unwrap();

    assert!(system.ask(storage(StorageCommand::ReplaceSite { old, new })).is_err(), "it is not trusted yet");
    system.ask(SiteCommand::Peer(PeerCommand::Trust(peer(2, "unproven", PeerSite::NO_VOLUME)))).unwrap();
    for _ in 0..2 {
        system.ask(storage(StorageCommand::ReplaceSite { old, new })).unwrap();
    }
    assert_eq!(system.map().peers, [peer(2, "hub", "shared")]);

    // A later mirror of the volume gets the paths that were remembered for the former site.
    system.ask(create("hub.v-2", new)).unwrap();
    let directory = Directory::read(&system.records).unwrap();
    assert!(directory.subscription(old).is_none() && directory.subscription(new).is_some());
    assert_eq!(directory.lazy_mirrors.len(), 2);
    assert!(directory.lazy_mirrors.iter().all(|mirror| mirror.site == new && mirror.kept == ["file"]));
}

#[test]
fn the_last_name_of_a_removed_site_is_kept() {
    use weft_core::level::FeatureLevel;

    for (level, kept) in [(FeatureLevel::LOCATORS, None), (FeatureLevel::HANDOVER, Some("renamed"))] {
        let mut system = System::new();
        system.apply(Command::RaiseFeatureLevel(level.0)).unwrap();
        for name in ["first", "renamed"] {
            let authorities = vec![Bytes::from_static(b"ca")];
            let peer = PeerSite { site: SiteId(1), name: name.into(), authorities, ..PeerSite::default() };
            system.ask(SiteCommand::Peer(PeerCommand::Trust(peer))).unwrap();
        }

        system.ask(SiteCommand::Peer(PeerCommand::Forget(SiteId(1)))).unwrap();
        assert_eq!(site::peers::former_name(&system.records, SiteId(1)).unwrap().as_deref(), kept);
    }
}

#[test]
fn client_ids_are_unique() {
    let mut system = System::new();
    let mut first_of = |count| match system.ask(SiteCommand::ClientIds { count }) {
        Ok(SiteOutcome::ClientIds { first, count: given, site: SITE }) if given == count => Ok(first),
        Err(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    };
    assert_eq!((first_of(10), first_of(1), first_of(1024)), (Ok(1), Ok(11), Ok(12)));
    assert!(first_of(0).is_err() && first_of(1025).is_err());
}

#[test]
fn two_starts_from_one_copy_give_out_different_ids() {
    let future = |random| {
        let mut system = System::new();
        system.ask(SiteCommand::AdvanceIds { random, seen_version: 900 }).unwrap();
        assert!(system.map().version > 900);

        let volume = system.volume("new", 1).unwrap();
        let clients = system.ask(SiteCommand::ClientIds { count: 1 }).unwrap();
        [volume.id.to_string(), volume.space.to_string(), volume.slot.0.to_string(), format!("{clients:?}")]
    };
    for (one, other) in future(1).into_iter().zip(future(2)) {
        assert_ne!(one, other);
    }
}

#[test]
fn placement_groups_change_atomically_one_epoch_at_a_time() {
    let mut system = System::new();
    let replica = ReplicaId { node: NodeId(1), incarnation: Incarnation(101) };
    let pg = |id, epoch| Pg {
        id: PgId(id),
        factor: 1,
        epoch: PgEpoch(epoch),
        members: vec![PgMember { replica, state: MemberState::Serving }],
    };
    assert_eq!(system.ask(SiteCommand::SetPgs { pgs: vec![pg(1, 1), pg(2, 1)] }), Ok(SiteOutcome::Done));
    let late = SiteCommand::SetPgs { pgs: vec![pg(1, 2), pg(2, 1)] };
    assert_eq!(system.ask(late), Err(Refusal::StalePlacement { pg: PgId(2), epoch: PgEpoch(1) }));
    assert_eq!(system.map().pgs, [pg(1, 1), pg(2, 1)]);
    let empty = Pg { members: vec![], ..pg(1, 2) };
    assert!(matches!(system.ask(SiteCommand::SetPgs { pgs: vec![empty] }), Err(Refusal::Invalid { .. })));
}

#[test]
fn planner_commands_apply_and_converge() {
    let mut system = System::new();
    for number in 2..=3 {
        assert!(system.ask(SiteCommand::Join(join(number))).is_ok());
    }
    let alive = || Presence::Alive(Report::default());
    let mut settle = |third: Presence| {
        let nodes = [(NodeId(1), alive()), (NodeId(2), alive()), (NodeId(3), third)].into();
        let seen = Liveness { nodes, repair_after_ms: 1000 };
        for _ in 0..3 {
            for command in plan(&system.map(), &seen) {
                assert_eq!(system.ask(command), Ok(SiteOutcome::Done));
            }
        }
        assert_eq!(plan(&system.map(), &seen), vec![]);
        system.map()
    };
    let map = settle(alive());
    assert!(map.groups.iter().all(|group| group.replicas.len() == 3));
    assert!((1..=3).all(|factor| map.pgs.iter().any(|pg| pg.factor == factor)));
    let map = settle(Presence::Silent { for_ms: 10 });
    assert_eq!(map.nodes[2].status, NodeStatus::Away);
    let map = settle(alive());
    assert_eq!(map.nodes[2].status, NodeStatus::Up);
    assert!(map.groups.iter().all(|group| group.replicas.len() == 3));
}

#[test]
fn a_removed_node_does_not_count_as_another_replica() {
    let mut system = System::new();
    system.apply(Command::RaiseFeatureLevel(weft_core::level::FeatureLevel::RECOVERY.0)).unwrap();
    let mut members = Vec::new();
    for number in 2..=3 {
        system.ask(SiteCommand::Join(join(number))).unwrap();
        let node = system.map().nodes.pop().unwrap();
        system.ask(SiteCommand::NodeStatus { changes: vec![(node.id, NodeStatus::Away)] }).unwrap();
        members.push(PgMember { replica: node.replica(), state: MemberState::Serving });
    }
    system.ask(SiteCommand::SetPgs { pgs: vec![Pg { id: PgId(1), factor: 2, epoch: PgEpoch(1), members }] }).unwrap();

    let mut remove = |node| system.ask(SiteCommand::RemoveNode { node: NodeId(node), force: true });
    assert_eq!(remove(2), Ok(SiteOutcome::Done));
    assert_eq!(remove(3).unwrap_err().reason(), Reason::LastReplica);
}

#[test]
fn node_is_removed_only_when_empty_or_replicated_elsewhere() {
    let mut system = System::new();
    for number in 2..=4 {
        assert!(system.ask(SiteCommand::Join(join(number))).is_ok());
    }
    let member = |node: u32, state| PgMember {
        replica: ReplicaId { node: NodeId(node), incarnation: Incarnation(100 + u64::from(node)) },
        state,
    };
    let serving = |nodes: &[u32]| nodes.iter().map(|node| member(*node, MemberState::Serving)).collect::<Vec<_>>();
    let pg = |id, factor, members| Pg { id: PgId(id), factor, epoch: PgEpoch(1), members };
    let pgs = vec![pg(1, 1, serving(&[4])), pg(2, 2, serving(&[3, 4])), pg(3, 2, serving(&[4, 3]))];
    assert_eq!(system.ask(SiteCommand::SetPgs { pgs }), Ok(SiteOutcome::Done));
    let remove = |node, force| SiteCommand::RemoveNode { node: NodeId(node), force };
    let why = |answer| match answer {
        Err(Refusal::Invalid { why }) => why,
        other => panic!("{other:?}"),
    };
    let away = |node| SiteCommand::NodeStatus { changes: vec![(NodeId(node), NodeStatus::Away)] };
    assert!(why(system.ask(remove(4, false))).contains("drain it first"));
    assert!(why(system.ask(remove(4, true))).contains("stop it first"));
    assert!(why(system.ask(remove(1, false))).contains("drain it first"));
    assert_eq!(system.ask(SiteCommand::DrainNode { node: NodeId(4), on: true }), Ok(SiteOutcome::Done));
    assert!(system.map().nodes[3].draining);
    assert!(why(system.ask(remove(4, false))).contains("still a member of 3 placement groups"));
    // Node 3 is down but has every chunk, because a single live member accepts no writes.
    let alone =
        Pg { epoch: PgEpoch(2), ..pg(3, 2, vec![member(4, MemberState::Serving), member(3, MemberState::Away)]) };
    assert_eq!(system.ask(SiteCommand::SetPgs { pgs: vec![alone.clone()] }), Ok(SiteOutcome::Done));
    assert_eq!(system.ask(away(4)), Ok(SiteOutcome::Done));
    // With a second live member the group accepts writes, which node 3 misses.
    let members = [alone.members, vec![member(2, MemberState::Behind)]].concat();
    assert_eq!(
        system.ask(SiteCommand::SetPgs { pgs: vec![Pg { epoch: PgEpoch(3), members, ..pg(3, 2, vec![]) }] }),
        Ok(SiteOutcome::Done)
    );
    assert!(why(system.ask(remove(4, true))).contains("node 4 has the only complete copy of 1 placement groups"));
    let copied = Pg { epoch: PgEpoch(4), ..pg(3, 2, serving(&[4, 2])) };
    assert_eq!(system.ask(SiteCommand::SetPgs { pgs: vec![copied] }), Ok(SiteOutcome::Done));
    assert_eq!(system.ask(remove(4, true)), Ok(SiteOutcome::Done), "only unreplicated data is lost");
    assert!(why(system.ask(remove(4, true))).contains("no node 4"));
    assert_eq!(system.map().nodes.len(), 3);
    // Node ids are not reused.
    assert_eq!(system.ask(SiteCommand::Join(join(9))), Ok(SiteOutcome::Joined { node: NodeId(5), site: SITE }));
}

#[test]
fn clone_shares_its_origins_space_and_promotion_swaps_them_atomically() {
    let mut system = System::new();
    let photos = system.volume("photos", 1).expect("a volume");
    let clone = |token| SiteCommand::CloneVolume {
        name: "clean".into(),
        from: Origin { volume: photos.id, epoch: Epoch(3) },
        token,
    };
    assert!(matches!(system.ask(clone(2)), Err(Refusal::Busy { .. })), "the origin is not ready yet");
    assert_eq!(system.ask(SiteCommand::VolumeReady { volume: photos.id }), Ok(SiteOutcome::Done));
    let Ok(SiteOutcome::Volume(made)) = system.ask(clone(2)) else { panic!("no clone") };
    assert_eq!(system.ask(clone(2)), Ok(SiteOutcome::Volume(made.clone())), "cloning is idempotent");
    assert!(matches!(system.ask(clone(3)), Err(Refusal::VolumeExists { .. })));
    let same = |volume: &Volume| (volume.space, volume.group, volume.replication, volume.tenant);
    assert_eq!(same(&made), same(&photos));
    assert!(made.slot != photos.slot && made.view != photos.view && made.id != photos.id);

    let promote = |volume, name: &str| SiteCommand::PromoteVolume { volume, name: name.into() };
    assert!(matches!(system.ask(promote(made.id, "photos")), Err(Refusal::Busy { .. })));
    assert_eq!(system.ask(SiteCommand::VolumeReady { volume: made.id }), Ok(SiteOutcome::Done));
    let found = |system: &System, name: &str| {
        let map = system.map();
        let volume = map.volumes.iter().find(|volume| volume.name == name).expect("it exists");
        (volume.id, volume.slot)
    };
    for _ in 0..2 {
        assert_eq!(system.ask(promote(made.id, "photos")), Ok(SiteOutcome::Done));
        assert_eq!(found(&system, "photos"), (made.id, photos.slot));
        assert_eq!(found(&system, "clean"), (photos.id, made.slot));
    }
    assert_eq!(system.ask(promote(photos.id, "photos")), Ok(SiteOutcome::Done), "promoting the origin swaps them back");
    assert_eq!(found(&system, "photos"), (photos.id, photos.slot));

    let other = system.volume("other", 9).expect("a volume");
    assert_eq!(system.ask(SiteCommand::VolumeReady { volume: other.id }), Ok(SiteOutcome::Done));
    assert!(
        matches!(system.ask(promote(made.id, "other")), Err(Refusal::Invalid { .. })),
        "unrelated volumes cannot be swapped"
    );
    assert!(matches!(system.ask(promote(made.id, "none")), Err(Refusal::NoVolume { .. })));

    // A clone whose snapshot was deleted before the clone's records were created.
    let SiteCommand::CloneVolume { from, .. } = clone(0) else { unreachable!("`clone` builds a `CloneVolume`") };
    let late = SiteCommand::CloneVolume { name: "late".into(), from, token: 5 };
    let Ok(SiteOutcome::Volume(late)) = system.ask(late) else { panic!("no clone") };
    for gone in [late.id, made.id] {
        assert_eq!(system.ask(SiteCommand::VolumeGone { volume: gone }), Ok(SiteOutcome::Done));
    }
    let left: Vec<VolumeId> = system.map().volumes.iter().map(|volume| volume.id).collect();
    assert!(!left.contains(&late.id) && left.contains(&made.id), "a ready volume is not removed");
}

#[test]
fn a_rollback_stays_unfinished_until_its_fence_and_its_client_are_done() {
    let mut system = System::new();
    system.apply(Command::RaiseFeatureLevel(weft_core::level::FeatureLevel::REFERENCES.0)).unwrap();
    let team = system.volume("team", 1).expect("a volume");
    system.ask(SiteCommand::VolumeReady { volume: team.id }).unwrap();

    let step = |system: &mut System, command| system.ask(SiteCommand::Promotion(Box::new(command)));
    let stages = |system: &System| -> Vec<_> {
        promotion::unfinished(&system.records).unwrap().iter().map(|it| (it.rollback, it.stage)).collect()
    };
    let swap =
        |volume| PromotionCommand::Swap { volume, name: "team".into(), is_resumable: true, event: Box::default() };

    let from = Origin { volume: team.id, epoch: Epoch(3) };
    let begin = PromotionCommand::BeginRollback { name: "bad".into(), from, token: 2 };
    let Ok(SiteOutcome::Volume(clone)) = step(&mut system, begin.clone()) else { panic!("no clone") };
    system.ask(SiteCommand::VolumeReady { volume: clone.id }).unwrap();
    assert_eq!(stages(&system), [(Some(Epoch(3)), PromotionStage::Cloned)]);

    // Neither a repeated step nor an early finish changes anything.
    let map_version = system.map().version + 1;
    for command in [swap(clone.id), swap(clone.id), begin, PromotionCommand::Finish { volume: clone.id }] {
        step(&mut system, command).unwrap();
        assert_eq!(system.map().version, map_version);
        assert_eq!(stages(&system), [(Some(Epoch(3)), PromotionStage::Swapped { map_version, is_resumable: true })]);
    }
    assert!(matches!(step(&mut system, swap(team.id)), Err(Refusal::Busy { .. })), "an undo waits for the fence");

    step(&mut system, PromotionCommand::Fenced { volume: clone.id, map_version, kept_quotas: false }).unwrap();
    assert_eq!(stages(&system), [(Some(Epoch(3)), PromotionStage::Fenced { kept_quotas: false })]);
    step(&mut system, PromotionCommand::Finish { volume: clone.id }).unwrap();
    assert!(stages(&system).is_empty());
}

#[test]
fn an_added_group_takes_new_volumes_and_is_added_once() {
    let mut system = System::new();
    let replicas = system.map().groups[0].replicas.clone();
    for _ in 0..2 {
        assert_eq!(
            system.ask(SiteCommand::AddGroup { existing: 3, replicas: replicas.clone() }),
            Ok(SiteOutcome::Done)
        );
    }
    let new = site::NewGroup { id: GroupId(3), members: vec![(replicas[0], "n1:7400".into())] };
    assert_eq!(site::new_groups(&system.records), Ok(vec![new]));
    let groups = [("a", 1), ("b", 2), ("c", 3)].map(|(name, token)| system.volume(name, token).unwrap().group.0);
    assert_eq!(groups, [2, 3, 1]);
    system.ask(SiteCommand::GroupReady { group: GroupId(3) }).unwrap();
    assert_eq!(site::new_groups(&system.records), Ok(vec![]));

    let stranger = ReplicaId { node: NodeId(9), incarnation: Incarnation(9) };
    for replicas in [vec![], vec![stranger], vec![replicas[0]; 2]] {
        assert!(matches!(system.ask(SiteCommand::AddGroup { existing: 4, replicas }), Err(Refusal::Invalid { .. })));
    }
}

#[test]
fn forced_recovery_drops_lost_empty_groups_and_does_not_reuse_their_ids() {
    let mut system = System::new();
    system.apply(Command::RaiseFeatureLevel(weft_core::level::FeatureLevel::SCALE.0)).unwrap();
    system.ask(SiteCommand::Join(join(2))).unwrap();
    let [survivor, lost] = [0, 1].map(|at| system.map().nodes[at].replica());
    system.ask(SiteCommand::AddGroup { existing: 3, replicas: vec![lost] }).unwrap();
    system.ask(SiteCommand::AcceptLoss { survivor, lost_logs: 1 }).unwrap();
    let replicas = vec![system.map().nodes[0].meta_replica()];
    system.ask(SiteCommand::AddGroup { existing: 3, replicas }).unwrap();
    assert_eq!(system.map().groups.iter().map(|group| group.id.0).collect::<Vec<_>>(), [0, 1, 2, 68]);
}

#[test]
fn dependents_and_holds_last_as_long_as_any_volume_of_their_space() {
    use weft_core::governance::hints::{Birth, ReleaseIdentity};
    use weft_core::governance::holds::{self, MirrorDependents, PinId, RemoteDependent};
    use weft_core::governance::{Change, releases};
    use weft_core::ids::{Ino, PrincipalId, SpaceId};

    let mut system = System::new();
    system.apply(Command::RaiseFeatureLevel(weft_core::level::FeatureLevel::REFERENCES.0)).unwrap();
    let origin = system.volume("data", 1).unwrap();
    system.ask(SiteCommand::VolumeReady { volume: origin.id }).unwrap();
    let from = Origin { volume: origin.id, epoch: Epoch(1) };
    let clone = system.ask(SiteCommand::CloneVolume { name: "try".into(), from, token: 2 });
    let Ok(SiteOutcome::Volume(clone)) = clone else { panic!("no clone") };
    system.ask(SiteCommand::VolumeReady { volume: clone.id }).unwrap();

    let space = origin.space;
    let govern = |system: &mut System, change| system.ask(SiteCommand::Govern { by: PrincipalId(0), change });
    govern(&mut system, Change::Depend { on: (clone.slot, Ino(9)), dependent: "/m@1".into() }).unwrap();

    let pin = PinId { uid: 7, id: 1 };
    let holder = ReleaseIdentity::default();
    govern(&mut system, Change::HoldPin { space, pin, holder: Some(holder) }).unwrap();
    let other = Some(ReleaseIdentity { space, ..holder });
    assert!(govern(&mut system, Change::HoldPin { space, pin, holder: other }).is_err(), "a holder is not replaced");

    let dependents = vec![RemoteDependent { input: Birth::default(), path: "/m".into(), version: 1 }];
    let report =
        MirrorDependents { site: "b".into(), mirror: SpaceId(3), volume: origin.id, slot: origin.slot, dependents };
    govern(&mut system, Change::SetMirrorDependents { space, report }).unwrap();
    let remote = |system: &System, volume| holds::remote_dependents(&system.records, volume, None).unwrap().len();
    assert_eq!((remote(&system, origin.id), remote(&system, clone.id)), (1, 0));
    system.ask(SiteCommand::PromoteVolume { volume: clone.id, name: "data".into() }).unwrap();
    assert_eq!((remote(&system, origin.id), remote(&system, clone.id)), (1, 1));

    // The origin now has the slot in which the dependent was registered.
    let purge = |system: &mut System, volume| {
        system.ask(SiteCommand::DeleteVolume { volume }).unwrap();
        system.ask(SiteCommand::VolumeGone { volume }).unwrap();
    };
    purge(&mut system, origin.id);
    assert_eq!(releases::dependents(&system.records, &system.map(), (origin.slot, Ino(9))).unwrap(), ["/m@1"]);
    assert_eq!(holds::pin_holder(&system.records, space, pin).unwrap(), Some(holder));

    purge(&mut system, clone.id);
    assert!(releases::dependents(&system.records, &system.map(), (clone.slot, Ino(9))).unwrap().is_empty());
    assert_eq!(holds::pin_holder(&system.records, space, pin).unwrap(), None);
}

#[test]
fn an_own_group_takes_no_other_volume_until_its_space_is_gone() {
    let mut system = System::new();
    let create = |name: &str| SiteCommand::CreateVolumeInOwnGroup {
        name: name.into(),
        replication: 1,
        token: 1,
        tenant: TenantId(0),
    };
    let Ok(SiteOutcome::Volume(big)) = system.ask(create("big")) else { panic!("group 2 is empty") };
    assert_eq!(system.ask(create("big")), Ok(SiteOutcome::Volume(big.clone())));
    assert!(matches!(system.ask(create("second")), Err(Refusal::Busy { .. })));
    assert_eq!(system.map().volumes.len(), 2);

    system.ask(SiteCommand::VolumeReady { volume: big.id }).unwrap();
    let from = weft_core::namespace::clone::Origin { volume: big.id, epoch: weft_core::ids::Epoch(1) };
    let cloned = system.ask(SiteCommand::CloneVolume { name: "clone".into(), from, token: 2 });
    let Ok(SiteOutcome::Volume(clone)) = cloned else { panic!("{cloned:?}") };
    system.ask(SiteCommand::VolumeReady { volume: clone.id }).unwrap();

    for volume in [big.id, clone.id] {
        for nth in 0..3 {
            assert_ne!(system.volume(&format!("v{volume}-{nth}"), 3).unwrap().group, big.group);
        }
        system.ask(SiteCommand::DeleteVolume { volume }).unwrap();
        system.ask(SiteCommand::VolumeGone { volume }).unwrap();
    }
    assert_eq!(system.volume("later", 3).unwrap().group, big.group);
}
