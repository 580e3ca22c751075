//! Feature levels: what a cluster may write, and what a peer can decode.
//!
//! Invariant: a command enters a group's log only if the group's level is at least [`Command::level`], and a level is
//! raised only when every node supports it. Until then any node can be rolled back to the previous release.
//!
//! The matches here have no wildcard, so a new command, operation or error does not compile until it has a level.

use std::fmt;

use crate::codec;
use crate::entry::Command;
use crate::governance::Change;
use crate::ids::NodeId;
use crate::image::intake::ImageStep;
use crate::mirror::delta::Delta;
use crate::mirror::frame::MirrorResponse;
use crate::mirror::{MirrorOp, MirrorStep};
use crate::namespace::flags::Flags;
use crate::namespace::op::{Op, WriteBackItem};
use crate::namespace::outcome::Outcome;
use crate::namespace::step::Step;
use crate::refusal::Refusal;
use crate::site::SiteCommand;
use crate::site::access_keys::KeyCommand;
use crate::site::peers::PeerCommand;
use crate::site::trust::TrustCommand;
use crate::storage::locator::LocatorStep;

/// A set of features. Each level includes all lower ones. `docs/internals/formats.md` lists them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// Weft 0.1. Its nodes and clients report no level, which protobuf reads as 0.
    pub const BASE: FeatureLevel = FeatureLevel(0);
    /// Inode extensions, any operation in a write-back batch, and [`Refusal::UpgradeRequired`].
    pub const EXTENSIONS: FeatureLevel = FeatureLevel(1);
    /// Write leases on directories of up to [`crate::limits::MAX_LARGE_LEASED_ENTRIES`] entries.
    pub const LARGE_LEASES: FeatureLevel = FeatureLevel(2);
    /// Conditional renames, seals, ledgers, pins and access keys.
    pub const RELEASES: FeatureLevel = FeatureLevel(3);
    /// Policies, guarded volumes, tenants, the audit trail, the catalog, and write leases under a quota.
    pub const GOVERNANCE: FeatureLevel = FeatureLevel(4);
    /// Added metadata groups, preferred leaders, and the removal of ended sessions.
    pub const SCALE: FeatureLevel = FeatureLevel(5);
    /// Ids that do not repeat after a restore, changes of replication, and deep verification of mirrors.
    pub const RECOVERY: FeatureLevel = FeatureLevel(6);
    /// Backups, standbys, mirrors of named snapshots, and the undoing of deletions.
    pub const BACKUP: FeatureLevel = FeatureLevel(7);
    /// Removal leases, and up to [`crate::limits::MAX_WRITE_LEASES`] write leases in a session.
    pub const TREE_REMOVAL: FeatureLevel = FeatureLevel(8);
    /// Locators, tiers, lazy mirrors, subscriptions and enrolment.
    pub const LOCATORS: FeatureLevel = FeatureLevel(9);
    /// Users of an identity provider, access keys that expire, and stored sessions of the console.
    pub const SIGN_IN: FeatureLevel = FeatureLevel(10);
    /// Switchovers and fencing, proofs before a standby or a tier deletes, and clocks that go back when corrected.
    pub const HANDOVER: FeatureLevel = FeatureLevel(11);
    /// Recorded junctions, references by identity, and fenced promotions.
    pub const REFERENCES: FeatureLevel = FeatureLevel(12);
    /// The highest level that this build supports.
    pub const MAX: FeatureLevel = FeatureLevel::REFERENCES;

    /// Checks that a cluster at this level may use a feature of level `needed`.
    ///
    /// # Errors
    /// [`Refusal::UpgradeRequired`].
    pub fn require(self, needed: FeatureLevel) -> Result<(), Refusal> {
        if needed <= self { Ok(()) } else { Err(Refusal::UpgradeRequired { needed, current: self }) }
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A node that keeps the cluster from moving to a higher level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// The node.
    pub node: NodeId,
    /// The highest level that it supports; `None` if it is not running or cannot be reached.
    pub max_level: Option<FeatureLevel>,
}

/// The nodes that are not known to support `target`, given the highest level that each one reports.
pub fn blockers(target: FeatureLevel, nodes: impl IntoIterator<Item = (NodeId, Option<FeatureLevel>)>) -> Vec<Blocker> {
    let lagging = nodes.into_iter().filter(|(_, max_level)| max_level.is_none_or(|max_level| max_level < target));
    lagging.map(|(node, max_level)| Blocker { node, max_level }).collect()
}

const BASE: FeatureLevel = FeatureLevel::BASE;

/// Weft 0.1 cannot decode a write-back batch that holds an operation with a higher tag.
const MAX_BASE_HELD_TAG: u8 = 17;

impl Command {
    /// The level that a group must have before this command is proposed.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Command::Site(command) => command.level(),
            Command::Op { op, .. } => op.level(),
            Command::Announced { op, .. } => op.level(),
            Command::Fenced(fenced) => FeatureLevel::REFERENCES.max(fenced.command.level()),
            Command::Step(step) => step.level(),
            Command::OpenSession { .. }
            | Command::OwnSession { .. }
            | Command::EndSession { .. }
            | Command::NameNoneBelow { .. }
            | Command::AttachVolume(_)
            | Command::CloneVolume { .. }
            | Command::SetQuota { .. }
            | Command::SetSoftLimits { .. }
            | Command::Revoke { .. }
            | Command::RaiseFeatureLevel(_)
            | Command::Mark(_) => BASE,
        }
    }
}

impl Op {
    /// The level that a group must have before this operation is proposed.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Op::Held { items, .. } => highest(items.iter().map(WriteBackItem::level)),
            Op::Switches { .. }
            | Op::Revise { .. }
            | Op::RmdirUnless { .. }
            | Op::PinFor { .. }
            | Op::SwapAcl { .. }
            | Op::NoteRestored { .. } => FeatureLevel::REFERENCES,
            Op::LeaseForRemoval { .. } => FeatureLevel::TREE_REMOVAL,
            Op::Mirror(MirrorOp::CarrySnapshots { .. }) | Op::CopyFromSnapshot { .. } => FeatureLevel::BACKUP,
            Op::Mirror(MirrorOp::VerifyDeep) => FeatureLevel::RECOVERY,
            Op::Label { .. } | Op::Reserve { .. } => FeatureLevel::GOVERNANCE,
            Op::Switch(_)
            | Op::PutFiles { .. }
            | Op::Seal { .. }
            | Op::Discard { .. }
            | Op::BeginLedger { .. }
            | Op::EndLedger { .. }
            | Op::Pin { .. }
            | Op::Unpin { .. } => FeatureLevel::RELEASES,
            Op::Mkdir { .. }
            | Op::Create { .. }
            | Op::Tmpfile { .. }
            | Op::Mknod { .. }
            | Op::Symlink { .. }
            | Op::Link { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::Rename { .. }
            | Op::Setattr { .. }
            | Op::Accessed { .. }
            | Op::Truncate { .. }
            | Op::Commit(_)
            | Op::Allocate { .. }
            | Op::CopyRange { .. }
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::MakeJunction { .. }
            | Op::RemoveJunction { .. }
            | Op::Lease { .. }
            | Op::Share { .. }
            | Op::Lock { .. }
            | Op::TakeSnapshot { .. }
            | Op::DropSnapshot { .. }
            | Op::ProtectSnapshot { .. }
            | Op::SettleClone
            | Op::ScheduleSnapshots { .. }
            | Op::Mirror(
                MirrorOp::Follow { .. }
                | MirrorOp::Pause { .. }
                | MirrorOp::Change { .. }
                | MirrorOp::Promote
                | MirrorOp::Forget
                | MirrorOp::Verify
                | MirrorOp::Dismiss { .. },
            ) => BASE,
        }
    }
}

impl WriteBackItem {
    fn level(&self) -> FeatureLevel {
        let nesting = if codec::op_tag(&self.op) > MAX_BASE_HELD_TAG { FeatureLevel::EXTENSIONS } else { BASE };
        nesting.max(self.op.level())
    }
}

impl Step {
    fn level(&self) -> FeatureLevel {
        match self {
            Step::Mirror { step, .. } => step.level(),
            Step::Locate { step, .. } => step.level(),
            Step::Fence { .. } | Step::SwapSettings { .. } => FeatureLevel::REFERENCES,
            Step::NoteRestrictions { .. } | Step::CloneGoverned(_) => FeatureLevel::REFERENCES,
            Step::RewindClock => FeatureLevel::HANDOVER,
            Step::Comment { .. } | Step::NoteLoss(_) | Step::FollowMoves { .. } => FeatureLevel::REFERENCES,
            Step::IndexNames | Step::HoldSnapshot { .. } | Step::EndHold { .. } => FeatureLevel::REFERENCES,
            Step::Restrict { .. } | Step::EraseFiles { .. } | Step::KeepTombstone(_) => FeatureLevel::REFERENCES,
            Step::Image(step) => step.level(),
            Step::SkipInodes { .. } | Step::Relocate { .. } | Step::Rebind { .. } => FeatureLevel::RECOVERY,
            Step::RemoveSessions { .. } => FeatureLevel::SCALE,
            Step::ReapOrphans { .. }
            | Step::FinishCut { .. }
            | Step::ForgetFreed { .. }
            | Step::DropVolume { .. }
            | Step::Compact { .. }
            | Step::FreePast { .. }
            | Step::Settle { .. } => BASE,
        }
    }
}

impl LocatorStep {
    fn level(&self) -> FeatureLevel {
        match self {
            LocatorStep::Announce { .. } | LocatorStep::Stamp { .. } | LocatorStep::Forget { .. } => {
                FeatureLevel::HANDOVER
            }
            LocatorStep::Add { .. } | LocatorStep::ReplicasDeleted { .. } | LocatorStep::Remove { .. } => {
                FeatureLevel::LOCATORS
            }
        }
    }
}

impl ImageStep {
    fn level(&self) -> FeatureLevel {
        match self {
            ImageStep::Mark { .. } | ImageStep::Fence { .. } | ImageStep::SetRole { .. } => FeatureLevel::HANDOVER,
            ImageStep::NoteRepository(_) => FeatureLevel::REFERENCES,
            ImageStep::Hold { .. }
            | ImageStep::Release { .. }
            | ImageStep::Flush { .. }
            | ImageStep::Evict { .. }
            | ImageStep::Begin { .. }
            | ImageStep::Receive { .. }
            | ImageStep::Stage { .. }
            | ImageStep::Freeze { .. }
            | ImageStep::Apply { .. }
            | ImageStep::End { .. }
            | ImageStep::SetImport { .. }
            | ImageStep::NoteBackup { .. }
            | ImageStep::AllowStandby { .. } => FeatureLevel::BACKUP,
        }
    }
}

impl MirrorStep {
    fn level(&self) -> FeatureLevel {
        match self {
            MirrorStep::Lay(batch) => highest(batch.deltas.iter().map(Delta::level)),
            MirrorStep::ConfirmPromotion { .. } => FeatureLevel::REFERENCES,
            MirrorStep::Repoint { .. } => FeatureLevel::HANDOVER,
            MirrorStep::MakeLazy | MirrorStep::LayLazily(_) | MirrorStep::Report(_) => FeatureLevel::LOCATORS,
            MirrorStep::UpdateNamed { .. } => FeatureLevel::BACKUP,
            MirrorStep::Hold(_)
            | MirrorStep::Release { .. }
            | MirrorStep::Agree { .. }
            | MirrorStep::Begin { .. }
            | MirrorStep::Publish { .. }
            | MirrorStep::Undo
            | MirrorStep::Checked(_)
            | MirrorStep::Say { .. } => BASE,
        }
    }
}

impl Delta {
    fn level(&self) -> FeatureLevel {
        match self {
            // An older cluster would neither enforce a flag or a policy nor drop a digest.
            Delta::Inode { inode, .. } if let Some(extension) = &inode.extension => {
                if !extension.labels.is_empty() || inode.flags().has(Flags::GUARDED) {
                    FeatureLevel::GOVERNANCE
                } else if extension.flags != 0 || extension.digest.is_some() {
                    FeatureLevel::RELEASES
                } else {
                    FeatureLevel::EXTENSIONS
                }
            }
            Delta::Inode { .. }
            | Delta::Gone { .. }
            | Delta::Name { .. }
            | Delta::Stretch { .. }
            | Delta::Attribute { .. } => BASE,
        }
    }
}

impl SiteCommand {
    fn level(&self) -> FeatureLevel {
        match self {
            SiteCommand::Key(KeyCommand::Issue { .. } | KeyCommand::NoteUse { .. })
            | SiteCommand::Govern { change: Change::SignIn { .. } | Change::Readmit { .. }, .. } => {
                FeatureLevel::SIGN_IN
            }
            SiteCommand::Govern {
                change:
                    Change::RefuseSignIn { .. }
                    | Change::AddServiceUser { .. }
                    | Change::IssueServiceSecret { .. }
                    | Change::RevokeServiceUser { .. },
                ..
            } => FeatureLevel::REFERENCES,
            SiteCommand::Key(KeyCommand::Bind(_) | KeyCommand::Unbind { .. })
            | SiteCommand::Trust(TrustCommand::AddSecret(_) | TrustCommand::RevokeSecret { .. }) => {
                FeatureLevel::REFERENCES
            }
            SiteCommand::Storage(command) if command.needs_handover() => FeatureLevel::HANDOVER,
            SiteCommand::Govern {
                change:
                    Change::FollowPolicy { .. }
                    | Change::MarkUncovered { .. }
                    | Change::ReserveGid { .. }
                    | Change::MirrorGids { .. }
                    | Change::NoteHandOver { .. }
                    | Change::MarkCovered { .. }
                    | Change::DeferSearch { .. }
                    | Change::NoteArrivals { .. }
                    | Change::NoteDoubts { .. }
                    | Change::NoteUnindexed
                    | Change::NoteInherited { .. },
                ..
            } => FeatureLevel::REFERENCES,
            SiteCommand::Storage(_) | SiteCommand::Govern { change: Change::TakePolicy { .. }, .. } => {
                FeatureLevel::LOCATORS
            }
            SiteCommand::Govern {
                change: Change::RequestLift { .. } | Change::Lifted { .. } | Change::DecideLift { .. },
                ..
            } => FeatureLevel::REFERENCES,
            SiteCommand::Govern {
                change:
                    Change::SetAuditArchive { .. } | Change::AgeAuditArchive { .. } | Change::TrimAuditArchive { .. },
                ..
            } => FeatureLevel::REFERENCES,
            SiteCommand::Govern { change: Change::HoldPin { .. } | Change::SetMirrorDependents { .. }, .. } => {
                FeatureLevel::REFERENCES
            }
            SiteCommand::Govern { change: Change::MergeProtections { .. } | Change::SetStrict { .. }, .. } => {
                FeatureLevel::REFERENCES
            }
            SiteCommand::GovernFrom { .. } => FeatureLevel::REFERENCES,
            SiteCommand::Govern { change: Change::ApproveProposal { .. }, .. } => FeatureLevel::REFERENCES,
            SiteCommand::Trash(_) => FeatureLevel::BACKUP,
            SiteCommand::Promotion(_) | SiteCommand::CreateVolumeInOwnGroup { .. } => FeatureLevel::REFERENCES,
            SiteCommand::AdvanceIds { .. }
            | SiteCommand::SkipLostChanges
            | SiteCommand::SkipNumbers { .. }
            | SiteCommand::SetReplication { .. } => FeatureLevel::RECOVERY,
            SiteCommand::AddGroup { .. } | SiteCommand::GroupReady { .. } => FeatureLevel::SCALE,
            SiteCommand::Govern {
                change:
                    Change::Published { .. }
                    | Change::Depend { .. }
                    | Change::PlaceMirror { .. }
                    | Change::Protect { .. }
                    | Change::ProtectMirror { .. }
                    | Change::Propose(_)
                    | Change::DecideProposal { .. }
                    | Change::Erased(_),
                ..
            } => FeatureLevel::RECOVERY,
            SiteCommand::Govern { .. } => FeatureLevel::GOVERNANCE,
            SiteCommand::Key(KeyCommand::Add(_) | KeyCommand::Revoke { .. }) => FeatureLevel::RELEASES,
            SiteCommand::Init { .. }
            | SiteCommand::Join(_)
            | SiteCommand::UpdateNode { .. }
            | SiteCommand::NodeStatus { .. }
            | SiteCommand::SetGroup { .. }
            | SiteCommand::SetPgs { .. }
            | SiteCommand::CreateVolume { .. }
            | SiteCommand::VolumeReady { .. }
            | SiteCommand::ClientIds { .. }
            | SiteCommand::DrainNode { .. }
            | SiteCommand::RemoveNode { .. }
            | SiteCommand::DeleteVolume { .. }
            | SiteCommand::VolumeGone { .. }
            | SiteCommand::AcceptLoss { .. }
            | SiteCommand::CloneVolume { .. }
            | SiteCommand::PromoteVolume { .. }
            | SiteCommand::Peer(PeerCommand::Face(_) | PeerCommand::Trust(_) | PeerCommand::Forget(_))
            | SiteCommand::Trust(
                TrustCommand::Found { .. }
                | TrustCommand::AddUser { .. }
                | TrustCommand::RevokeUser { .. }
                | TrustCommand::AddToken(_)
                | TrustCommand::UseToken { .. }
                | TrustCommand::AddKey { .. }
                | TrustCommand::AddAuthority(_)
                | TrustCommand::DropAuthorities
                | TrustCommand::RenewUser { .. },
            ) => BASE,
        }
    }
}

impl Refusal {
    /// The closest error that a peer of level `peer` can decode, with the same errno.
    ///
    /// A client treats an error that it cannot decode as a lost reply: it retries until its deadline and then fails
    /// with EIO.
    #[must_use]
    pub fn for_level(self, peer: FeatureLevel) -> Refusal {
        match self {
            Refusal::UpgradeRequired { .. } if peer < FeatureLevel::EXTENSIONS => {
                Refusal::Unsupported { what: self.to_string() }
            }
            Refusal::Sealed if peer < FeatureLevel::RELEASES => Refusal::NotPermitted,
            Refusal::Changed if peer < FeatureLevel::RELEASES => Refusal::InUse { why: self.to_string() },
            _ if self.is_offline() && peer < FeatureLevel::LOCATORS => Refusal::DiskFailed { why: self.to_string() },
            Refusal::UpgradeRequired { .. }
            | Refusal::Sealed
            | Refusal::Changed
            | Refusal::NoEntry
            | Refusal::NoInode { .. }
            | Refusal::Exists { .. }
            | Refusal::NotDirectory { .. }
            | Refusal::IsDirectory { .. }
            | Refusal::NotEmpty { .. }
            | Refusal::Loop { .. }
            | Refusal::TooDeep
            | Refusal::TooManyLinks { .. }
            | Refusal::NameTooLong { .. }
            | Refusal::BadName
            | Refusal::Denied
            | Refusal::NotPermitted
            | Refusal::FileTooBig { .. }
            | Refusal::Invalid { .. }
            | Refusal::Unsupported { .. }
            | Refusal::NoXattr
            | Refusal::XattrExists
            | Refusal::XattrNameTooLong { .. }
            | Refusal::XattrTooBig { .. }
            | Refusal::TooManyXattrs { .. }
            | Refusal::QuotaExceeded
            | Refusal::NoSpace { .. }
            | Refusal::CrossVolume
            | Refusal::InUse { .. }
            | Refusal::CutPending { .. }
            | Refusal::SessionEnded { .. }
            | Refusal::NoSession { .. }
            | Refusal::SeqTooLow { .. }
            | Refusal::WindowFull { .. }
            | Refusal::ChunkNotYours { .. }
            | Refusal::NoVolume { .. }
            | Refusal::VolumeExists { .. }
            | Refusal::NoSlot { .. }
            | Refusal::NotLeader { .. }
            | Refusal::NotServed { .. }
            | Refusal::Busy { .. }
            | Refusal::Unknown { .. }
            | Refusal::WrongVersion { .. }
            | Refusal::TooLarge { .. }
            | Refusal::WrongRecipient { .. }
            | Refusal::StalePlacement { .. }
            | Refusal::MayNotAcknowledge { .. }
            | Refusal::NoChunk
            | Refusal::BadSum { .. }
            | Refusal::DiskFailed { .. }
            | Refusal::Leased { .. }
            | Refusal::NoLease { .. }
            | Refusal::NotTrusted { .. }
            | Refusal::Locked { .. }
            | Refusal::Deadlock
            | Refusal::TooManyLocks { .. }
            | Refusal::NoSnapshot { .. }
            | Refusal::SnapshotExists { .. }
            | Refusal::ReadOnly
            | Refusal::Cloned { .. }
            | Refusal::Mirrored
            | Refusal::Undoing { .. } => self,
        }
    }
}

impl Outcome {
    /// The same outcome with every nested error mapped by [`Refusal::for_level`].
    #[must_use]
    pub fn for_level(self, peer: FeatureLevel) -> Outcome {
        let Outcome::Held { refused } = self else { return self };
        Outcome::Held { refused: refused.into_iter().map(|(at, refusal)| (at, refusal.for_level(peer))).collect() }
    }
}

impl MirrorResponse {
    /// The response to send to a mirror of level `peer`: an error in place of a page that it could not decode.
    #[must_use]
    pub fn for_level(self, peer: FeatureLevel) -> MirrorResponse {
        let deltas = match self {
            MirrorResponse::Refused(refusal) => return MirrorResponse::Refused(refusal.for_level(peer)),
            MirrorResponse::Page(ref page) => &page.deltas,
            MirrorResponse::Later { ref page, .. } => &page.deltas,
            MirrorResponse::Hello(_)
            | MirrorResponse::Offered(_)
            | MirrorResponse::Governed { .. }
            | MirrorResponse::Protected { .. }
            | MirrorResponse::Shared { .. }
            | MirrorResponse::Chunk { .. }
            | MirrorResponse::Done
            | MirrorResponse::Changed(_)
            | MirrorResponse::Elsewhere { .. }
            | MirrorResponse::Digest(_)
            | MirrorResponse::Image(_)
            | MirrorResponse::Named(_)
            | MirrorResponse::Volumes(_)
            | MirrorResponse::Catalog(_)
            | MirrorResponse::Policies(_)
            | MirrorResponse::Enrolled(_)
            | MirrorResponse::Deleted(_)
            | MirrorResponse::Cycle(_)
            | MirrorResponse::Restrictions { .. }
            | MirrorResponse::RestrictionsAndMoves { .. }
            | MirrorResponse::Inheritance { .. }
            | MirrorResponse::Unchanged(_)
            | MirrorResponse::Packed { .. } => return self,
        };
        let needed = highest(deltas.iter().map(Delta::level));
        if needed <= peer {
            return self;
        }
        let what = format!(
            "the source volume uses feature level {needed}, and this site's nodes support level {peer}: install a newer \
             weft on them and run `weft cluster upgrade`"
        );
        MirrorResponse::Refused(Refusal::Unsupported { what })
    }
}

fn highest(levels: impl Iterator<Item = FeatureLevel>) -> FeatureLevel {
    levels.max().unwrap_or(BASE)
}

#[cfg(test)]
mod tests;
