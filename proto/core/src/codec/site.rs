//! Encoding of the system group's records and commands, and of the cluster map.

use super::wire::{code_enum, code_struct};
use crate::site::numbers::NumberSkip;
use crate::site::peers::{PeerCommand, PeerSite};
use crate::site::promotion::{Promotion, PromotionCommand, PromotionStage, SlotSwap};
use crate::site::records::SiteHead;
use crate::site::trash::{Deleted, TrashCommand};
use crate::site::{
    ClusterMap, Group, Labels, MemberState, NewGroup, Node, NodeJoin, NodeStatus, Pg, PgHistory, PgMember, SiteCommand,
    SiteOutcome, Volume,
};

code_enum!(SiteCommand {
    1 => Init { site, name, groups, replication, first },
    2 => Join(join),
    3 => UpdateNode { replica, addr, labels, lost_logs },
    4 => NodeStatus { changes },
    5 => SetGroup { group, replicas },
    6 => SetPgs { pgs },
    7 => CreateVolume { name, replication, token, tenant },
    8 => VolumeReady { volume },
    9 => ClientIds { count },
    40 => DrainNode { node, on },
    41 => RemoveNode { node, force },
    50 => DeleteVolume { volume },
    51 => VolumeGone { volume },
    80 => Trust(command),
    90 => AcceptLoss { survivor, lost_logs },
    130 => CloneVolume { name, from, token },
    131 => PromoteVolume { volume, name },
    132 => Promotion(command),
    150 => Key(command),
    160 => Govern { by, change },
    100 => GovernFrom { by, change, origin },
    170 => AddGroup { existing, replicas },
    171 => GroupReady { group },
    180 => AdvanceIds { random, seen_version },
    181 => SkipLostChanges,
    182 => SetReplication { volumes, replication },
    183 => SkipNumbers { random },
    190 => Trash(command),
    200 => Peer(command),
    210 => Storage(command),
    240 => CreateVolumeInOwnGroup { name, replication, token, tenant },
});
code_enum!(PromotionCommand {
    1 => BeginRollback { name, from, token },
    2 => Swap { volume, name, is_resumable, event },
    3 => Fenced { volume, map_version, kept_quotas },
    4 => Finish { volume },
});
code_struct!(SlotSwap { map_version, promoted, former });
code_struct!(Promotion { promoted, former, rollback, stage });
code_enum!(PromotionStage { 1 => Cloned, 2 => Swapped { map_version, is_resumable }, 3 => Fenced { kept_quotas } });
code_enum!(TrashCommand {
    1 => SetRetention { seconds },
    2 => Retain { volume, had_junction },
    3 => Undelete { volume, name },
    4 => Expire { volume },
});
code_struct!(Deleted { volume, since, until, had_junction, allocation });
code_enum!(SiteOutcome {
    1 => Done,
    2 => Joined { node, site },
    3 => Volume(volume),
    4 => ClientIds { site, first, count },
    80 => Trust(outcome),
});
code_struct!(NodeJoin { incarnation, addr, meta, chunk });
code_struct!(Node { id, incarnation, addr, meta, chunk, status, labels, draining, lost_logs });
code_struct!(NumberSkip { time, count });
code_struct!(Labels { host, rack, zone });
code_enum!(NodeStatus { 1 => Up, 2 => Away, 3 => Full, 4 => Failed, 5 => Packed });
code_struct!(Group { id, replicas });
code_struct!(NewGroup { id, members });
code_struct!(Volume {
    id,
    name,
    space,
    group,
    slot,
    view,
    replication,
    tenant,
    created,
    ready,
    token,
    deleting,
    origin
});
code_struct!(Pg { id, factor, epoch, members });
code_struct!(PgMember { replica, state });
code_enum!(MemberState { 1 => Serving, 2 => Away, 3 => Behind, 4 => Leaving });
code_struct!(PgHistory { pg, took, served });
code_struct!(ClusterMap { version, site, name, nodes, groups, volumes, pgs, pasts, peers });
code_struct!(PeerSite { site, name, authorities, addrs, call, only });
code_enum!(PeerCommand { 1 => Face(authority), 2 => Trust(peer), 3 => Forget(site) });
code_struct!(SiteHead { version, site, name, next_node, next_volume, next_space, next_slot, next_view, next_client });
