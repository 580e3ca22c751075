//! Applies a [`SiteCommand`]. This is the only way in which the cluster's records change.

use super::clone;
use super::identities;
use super::loss;
use super::own_groups;
use super::peers;
use super::records::{self, SiteHead};
use super::removal;
use super::trust;
use super::{
    Group, Labels, Node, NodeJoin, NodeStatus, Pg, PgHistory, ROOT_VOLUME, SiteCommand, SiteOutcome, Volume,
    VolumeState,
};
use crate::codec;
use crate::ids::{GroupId, NodeId, PgEpoch, ReplicaId, SiteId, SlotId, SpaceId, TenantId, ViewId, VolumeId};
use crate::keys;
use crate::limits::{MAX_CHANGES, MAX_CLIENT_IDS, MAX_REPLICATION};
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::time::Timestamp;
use crate::view::{Overlay, View};

/// The exclusive upper bound of client counters, which have 40 bits.
const CLIENTS_END: u64 = 1 << 40;
/// The exclusive upper bound of view ids, which have 24 bits.
const VIEWS_END: u32 = 1 << 24;

/// Applies one command to the system group's records. On error, the caller must discard any changes in `out`.
pub(crate) fn apply(out: &mut Overlay<'_>, now: Timestamp, command: &SiteCommand) -> Result<SiteOutcome, Fail> {
    let head = match (records::head(out)?, command) {
        (Some(head), SiteCommand::Init { site, first, .. }) => return init_again(out, &head, *site, first),
        (Some(head), _) => head,
        (None, SiteCommand::Init { site, name, groups, replication, first }) => {
            return init(out, now, *site, name, *groups, *replication, first);
        }
        (None, _) => {
            return Err(Refusal::NotServed { what: "a cluster: none has been initialised on this node".into() }.into());
        }
    };
    let mut next = head.clone();
    let outcome = match command {
        SiteCommand::Init { .. } => return Err(invalid("the cluster is already initialised").into()),
        SiteCommand::Join(join) => self::join(out, &mut next, join)?,
        SiteCommand::UpdateNode { replica, addr, labels, lost_logs } => {
            update_node(out, &mut next, *replica, addr, labels, *lost_logs)?
        }
        SiteCommand::NodeStatus { changes } => node_status(out, &mut next, changes)?,
        SiteCommand::SetGroup { group, replicas } => set_group(out, &mut next, *group, replicas)?,
        SiteCommand::AddGroup { existing, replicas } => super::groups::add(out, &mut next, *existing, replicas)?,
        SiteCommand::GroupReady { group } => super::groups::ready(out, *group),
        SiteCommand::SetPgs { pgs } => set_pgs(out, &mut next, pgs)?,
        SiteCommand::CreateVolume { name, replication, token, tenant } => {
            create_volume(out, &mut next, now, name, *replication, *token, *tenant)?
        }
        SiteCommand::CreateVolumeInOwnGroup { name, replication, token, tenant } => {
            let created = create_volume(out, &mut next, now, name, *replication, *token, *tenant)?;
            if let SiteOutcome::Volume(volume) = &created {
                own_groups::claim(out, volume)?;
            }
            created
        }
        SiteCommand::CloneVolume { name, from, token } => clone::clone(out, &mut next, now, name, *from, *token)?,
        SiteCommand::PromoteVolume { volume, name } => {
            clone::swap(out, &mut next, now, *volume, name).map(|_| SiteOutcome::Done)?
        }
        SiteCommand::Promotion(command) => super::promotion::apply(out, &mut next, now, command)?,
        SiteCommand::VolumeReady { volume } => volume_ready(out, &mut next, *volume)?,
        SiteCommand::DeleteVolume { volume } => delete_volume(out, &mut next, *volume)?,
        SiteCommand::VolumeGone { volume } => volume_gone(out, &mut next, *volume)?,
        SiteCommand::ClientIds { count } => client_ids(out, &mut next, *count)?,
        SiteCommand::AdvanceIds { random, seen_version } => {
            identities::advance(out, &mut next, now, *random, *seen_version)?
        }
        SiteCommand::SkipLostChanges => loss::skip_lost_changes(out, &mut next)?,
        SiteCommand::SkipNumbers { random } => super::numbers::skip(out, now, *random)?,
        SiteCommand::SetReplication { volumes, replication } => set_replication(out, &mut next, volumes, *replication)?,
        SiteCommand::Trash(command) => super::trash::apply(out, &mut next, now, command)?,
        SiteCommand::Storage(command) => crate::storage::apply(out, &mut next, now, command)?,
        SiteCommand::DrainNode { node, on } => removal::drain(out, &mut next, *node, *on)?,
        SiteCommand::RemoveNode { node, force } => removal::remove(out, &mut next, *node, *force)?,
        SiteCommand::AcceptLoss { survivor, lost_logs } => loss::accept(out, &mut next, *survivor, *lost_logs)?,
        SiteCommand::Trust(command) => SiteOutcome::Trust(trust::apply(out, now, command)?),
        SiteCommand::Key(command) => super::access_keys::apply(out, now, command).map(|()| SiteOutcome::Done)?,
        SiteCommand::Govern { by, change } => {
            next.version += u64::from(matches!(change, crate::governance::Change::PlaceMirror { .. }));
            crate::governance::apply(out, now, *by, change).map(|()| SiteOutcome::Done)?
        }
        SiteCommand::GovernFrom { by, change, origin } => {
            next.version += u64::from(matches!(**change, crate::governance::Change::PlaceMirror { .. }));
            crate::governance::apply_from(out, now, *by, change, origin).map(|()| SiteOutcome::Done)?
        }
        SiteCommand::Peer(command) => {
            peers::apply(out, &mut next, command)?;
            SiteOutcome::Done
        }
    };
    if next != head {
        out.put(keys::site(), codec::encode(&next));
    }
    Ok(outcome)
}

fn init(
    out: &mut Overlay<'_>,
    now: Timestamp,
    site: SiteId,
    name: &str,
    groups: u32,
    replication: u8,
    first: &NodeJoin,
) -> Result<SiteOutcome, Fail> {
    if site.0 == 0 || site.0 >= 1 << 24 {
        return Err(invalid("a cluster id must be a non-zero 24-bit number").into());
    }
    if groups == 0 || groups > 1024 {
        return Err(invalid("the number of metadata groups must be 1 to 1024").into());
    }
    if !first.meta {
        return Err(invalid("the first node must be a metadata node").into());
    }
    let mut head = SiteHead {
        version: 0,
        site,
        name: name.to_owned(),
        next_node: 1,
        next_volume: 1,
        next_space: 1,
        next_slot: 1,
        next_view: 1,
        next_client: 1,
    };
    let node = add_node(out, &mut head, first);
    let replica = ReplicaId { node, incarnation: first.incarnation };
    for id in (0..=groups).map(GroupId) {
        out.put(keys::site_group(id), codec::encode(&Group { id, replicas: vec![replica] }));
    }
    // The root volume belongs to no tenant, and its idempotency token is never used.
    create_volume(out, &mut head, now, ROOT_VOLUME, replication, 0, TenantId(0))?;
    head.version = 1;
    out.put(keys::site(), codec::encode(&head));
    Ok(SiteOutcome::Joined { node, site })
}

fn init_again(view: &dyn View, head: &SiteHead, site: SiteId, first: &NodeJoin) -> Result<SiteOutcome, Fail> {
    let known = records::node(view, NodeId(1))?;
    match known {
        Some(node) if head.site == site && node.incarnation == first.incarnation => {
            Ok(SiteOutcome::Joined { node: node.id, site })
        }
        _ => Err(invalid("this node already belongs to another cluster").into()),
    }
}

/// Joining is idempotent for one incarnation. A new incarnation at a known node's address is that node after it lost
/// its data directory: it keeps the node id, and the planner replaces the replicas of the old incarnation.
fn join(out: &mut Overlay<'_>, head: &mut SiteHead, join: &NodeJoin) -> Result<SiteOutcome, Fail> {
    let nodes = records::nodes(out)?;
    let known = nodes
        .iter()
        .find(|node| node.incarnation == join.incarnation)
        .or_else(|| nodes.iter().find(|node| node.addr == join.addr));
    let Some(known) = known else {
        let node = add_node(out, head, join);
        head.version += 1;
        return Ok(SiteOutcome::Joined { node, site: head.site });
    };
    let node = Node {
        id: known.id,
        incarnation: join.incarnation,
        addr: join.addr.clone(),
        meta: join.meta,
        chunk: join.chunk,
        status: if known.incarnation == join.incarnation { known.status } else { NodeStatus::Up },
        labels: known.labels.clone(),
        draining: known.draining,
        lost_logs: if known.incarnation == join.incarnation { known.lost_logs } else { 0 },
    };
    if node != *known {
        out.put(keys::site_node(node.id), codec::encode(&node));
        head.version += 1;
    }
    Ok(SiteOutcome::Joined { node: node.id, site: head.site })
}

fn add_node(out: &mut Overlay<'_>, head: &mut SiteHead, join: &NodeJoin) -> NodeId {
    let id = NodeId(head.next_node);
    head.next_node += 1;
    let node = Node {
        id,
        incarnation: join.incarnation,
        addr: join.addr.clone(),
        meta: join.meta,
        chunk: join.chunk,
        ..Node::default()
    };
    out.put(keys::site_node(id), codec::encode(&node));
    id
}

fn update_node(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    replica: ReplicaId,
    addr: &str,
    labels: &Labels,
    lost_logs: u32,
) -> Result<SiteOutcome, Fail> {
    let Some(mut node) = records::node(out, replica.node)?.filter(|node| node.incarnation == replica.incarnation)
    else {
        return Err(Refusal::WrongRecipient { why: format!("{replica} is not a node of this cluster") }.into());
    };
    if node.addr != addr || node.labels != *labels || node.lost_logs < lost_logs {
        node.addr = addr.to_owned();
        node.labels = labels.clone();
        node.lost_logs = node.lost_logs.max(lost_logs);
        out.put(keys::site_node(node.id), codec::encode(&node));
        head.version += 1;
    }
    Ok(SiteOutcome::Done)
}

fn node_status(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    changes: &[(NodeId, NodeStatus)],
) -> Result<SiteOutcome, Fail> {
    check_count("the list of node status changes", changes.len())?;
    for (id, status) in changes {
        let Some(mut node) = records::node(out, *id)? else {
            return Err(Refusal::WrongRecipient { why: format!("node {id} is not in this cluster") }.into());
        };
        if node.status != *status {
            node.status = *status;
            out.put(keys::site_node(*id), codec::encode(&node));
            head.version += 1;
        }
    }
    Ok(SiteOutcome::Done)
}

fn set_group(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    id: GroupId,
    replicas: &[ReplicaId],
) -> Result<SiteOutcome, Fail> {
    let Some(known) = records::group(out, id)? else {
        return Err(Refusal::NotServed { what: format!("group {id}") }.into());
    };
    let mut nodes: Vec<NodeId> = replicas.iter().map(|replica| replica.node).collect();
    nodes.sort();
    nodes.dedup();
    if replicas.is_empty() || nodes.len() != replicas.len() {
        return Err(invalid("a group needs at least one replica, and at most one per node").into());
    }
    if known.replicas != replicas {
        out.put(keys::site_group(id), codec::encode(&Group { id, replicas: replicas.to_vec() }));
        head.version += 1;
    }
    Ok(SiteOutcome::Done)
}

fn set_pgs(out: &mut Overlay<'_>, head: &mut SiteHead, pgs: &[Pg]) -> Result<SiteOutcome, Fail> {
    check_count("the list of placement groups", pgs.len())?;
    for pg in pgs {
        let known = records::pg(out, pg.id)?;
        let epoch = known.as_ref().map_or(PgEpoch(0), |known| known.epoch);
        if pg.epoch.0 != epoch.0 + 1 {
            return Err(Refusal::StalePlacement { pg: pg.id, epoch }.into());
        }
        let mut nodes: Vec<NodeId> = pg.members.iter().map(|member| member.replica.node).collect();
        nodes.sort();
        nodes.dedup();
        if nodes.is_empty() || nodes.len() != pg.members.len() || !(1..=MAX_REPLICATION).contains(&pg.factor) {
            return Err(invalid("a placement group needs a replication factor of 1 to 3 and distinct members").into());
        }
        let past = records::past(out, pg.id)?.unwrap_or_else(|| PgHistory { pg: pg.id, ..PgHistory::default() });
        out.put(keys::site_past(pg.id), codec::encode(&past.then(pg)));
        out.put(keys::site_pg(pg.id), codec::encode(pg));
        head.version += 1;
    }
    Ok(SiteOutcome::Done)
}

pub(crate) fn create_volume(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    now: Timestamp,
    name: &str,
    replication: u8,
    token: u64,
    tenant: TenantId,
) -> Result<SiteOutcome, Fail> {
    if !(1..=MAX_REPLICATION).contains(&replication) {
        return Err(invalid("the replication factor must be 1 to 3").into());
    }
    if let Some(known) = volume_of_name(out, name, token)? {
        return Ok(SiteOutcome::Volume(known));
    }
    let group = own_groups::emptiest(out)?;
    let space = SpaceId(head.next_space);
    let name = name.to_owned();
    let like = Volume { name, space, group, replication, tenant, created: now, token, ..Volume::default() };
    let made = add_volume(out, head, like)?;
    head.next_space += 1;
    Ok(SiteOutcome::Volume(made))
}

/// Checks a new volume's name. Returns the existing volume if this is a retry with the same token, and fails if the
/// name is otherwise taken.
pub(super) fn volume_of_name(view: &dyn View, name: &str, token: u64) -> Result<Option<Volume>, Fail> {
    Name::parse(name.as_bytes().to_vec())?;
    let known = records::volumes(view)?.into_iter().find(|volume| volume.name == name && !volume.deleting);
    match known {
        Some(known) if known.token != token || name == ROOT_VOLUME => {
            Err(Refusal::VolumeExists { name: name.to_owned() }.into())
        }
        known => Ok(known),
    }
}

/// Adds a volume based on `like`, with new ids and marked as not ready.
pub(super) fn add_volume(out: &mut Overlay<'_>, head: &mut SiteHead, like: Volume) -> Result<Volume, Fail> {
    if head.next_view >= VIEWS_END {
        return Err(Refusal::NoSpace { why: "view ids are exhausted".into() }.into());
    }
    let volume = Volume {
        id: VolumeId(head.next_volume),
        slot: SlotId(head.next_slot),
        view: ViewId(head.next_view),
        ready: false,
        ..like
    };
    head.next_volume += 1;
    head.next_slot += 1;
    head.next_view += 1;
    head.version += 1;
    out.put(keys::site_volume(volume.id), codec::encode(&volume));
    Ok(volume)
}

fn volume_ready(out: &mut Overlay<'_>, head: &mut SiteHead, id: VolumeId) -> Result<SiteOutcome, Fail> {
    let Some(mut volume) = records::volume(out, id)? else {
        return Err(Refusal::NoVolume { what: id.to_string() }.into());
    };
    if volume.state() == VolumeState::Creating {
        volume.ready = true;
        out.put(keys::site_volume(id), codec::encode(&volume));
        head.version += 1;
    }
    Ok(SiteOutcome::Done)
}

fn set_replication(
    out: &mut Overlay<'_>,
    head: &mut SiteHead,
    volumes: &[VolumeId],
    replication: u8,
) -> Result<SiteOutcome, Fail> {
    check_count("the list of volumes", volumes.len())?;
    if !(1..=MAX_REPLICATION).contains(&replication) {
        return Err(invalid("the replication factor must be 1 to 3").into());
    }

    for id in volumes {
        if let Some(volume) = records::volume(out, *id)?.filter(|volume| volume.replication != replication) {
            out.put(keys::site_volume(*id), codec::encode(&Volume { replication, ..volume }));
            head.version += 1;
        }
    }
    Ok(SiteOutcome::Done)
}

fn delete_volume(out: &mut Overlay<'_>, head: &mut SiteHead, id: VolumeId) -> Result<SiteOutcome, Fail> {
    let Some(mut volume) = records::volume(out, id)? else {
        return Err(Refusal::NoVolume { what: id.to_string() }.into());
    };
    if volume.name == ROOT_VOLUME && !volume.deleting {
        return Err(invalid("the root volume cannot be deleted").into());
    }

    match volume.state() {
        // Its group may still be creating its records.
        VolumeState::Creating => return Err(Refusal::Busy { retry_after_ms: 200 }.into()),
        VolumeState::Live => {
            volume.deleting = true;
            out.put(keys::site_volume(id), codec::encode(&volume));
            head.version += 1;
        }
        VolumeState::Retained => super::trash::purge(out, head, volume),
        VolumeState::Purging => {}
    }
    Ok(SiteOutcome::Done)
}

fn volume_gone(out: &mut Overlay<'_>, head: &mut SiteHead, id: VolumeId) -> Result<SiteOutcome, Fail> {
    let is_gone = |volume: &Volume| match volume.state() {
        // A clone whose snapshot was deleted before the clone was created never becomes ready.
        VolumeState::Creating => volume.origin.is_some(),
        VolumeState::Live | VolumeState::Retained => false,
        VolumeState::Purging => true,
    };
    if let Some(volume) = records::volume(out, id)?.filter(is_gone) {
        crate::governance::releases::forget(out, &volume)?;
        super::promotion::forget(out, id)?;
        out.remove(keys::site_volume(id));
        crate::storage::forget(out, &volume)?;
        own_groups::release(out, volume.space)?;
        head.version += 1;
    }
    Ok(SiteOutcome::Done)
}

/// Client ids are not part of the cluster map, so its version does not change.
fn client_ids(out: &mut Overlay<'_>, head: &mut SiteHead, count: u32) -> Result<SiteOutcome, Fail> {
    if count == 0 || count > MAX_CLIENT_IDS {
        return Err(invalid("the number of client ids requested must be 1 to 1024").into());
    }
    let first = identities::first_client(out, head.next_client, count)?;
    if first + u64::from(count) > CLIENTS_END {
        return Err(Refusal::NoSpace { why: "client ids are exhausted".into() }.into());
    }
    head.next_client = first + u64::from(count);
    Ok(SiteOutcome::ClientIds { site: head.site, first, count })
}

/// Limits the number of records that one command changes.
fn check_count(what: &str, count: usize) -> Result<(), Refusal> {
    let limit = MAX_CHANGES / 2;
    if count <= limit {
        return Ok(());
    }
    Err(Refusal::TooLarge { what: what.to_owned(), size: count as u64, limit: limit as u64 })
}

pub(super) fn invalid(why: &str) -> Refusal {
    Refusal::Invalid { why: why.to_owned() }
}
