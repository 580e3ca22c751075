//! Turns the guard's notes, and the reads that clients report, into events of the audit trail.
//!
//! The guard knows only the rights to read and to write. The finer actions need feature level 12, because older nodes
//! would store them in the ring of changes.

use std::collections::BTreeMap;

use weft_core::access::guard::{Judge, Note, ReadFacts, Removals, Target, path_of};
use weft_core::access::{Acl, READ, WRITE, Who};
use weft_core::entry::Cred;
use weft_core::governance::audit::{MAX_BATCH, action};
use weft_core::governance::{Right, service_account};
use weft_core::ids::{Epoch, Ino, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::name::Name;
use weft_core::namespace::flags::Flags;
use weft_core::namespace::labels::Guard;
use weft_core::namespace::op::{Op, WriteBackItem};
use weft_core::namespace::query::{Answer, Query};
use weft_core::namespace::switch::Source;
use weft_core::refusal::Refusal;
use weft_core::view::ViewError;

use super::Request;
use super::window::{Access, fingerprint};
use crate::meta::Group;

/// The S3 gateway keeps a directory of parts in here for each multipart upload.
const UPLOADS: &str = ".weft-uploads";

/// The file that a server-side copy reads.
pub(crate) struct CopySource {
    volume: VolumeId,
    epoch: Option<Epoch>,
    ino: Ino,
}

impl CopySource {
    pub(crate) fn of(volume: VolumeId, op: &Op) -> Option<CopySource> {
        match *op {
            Op::CopyRange { source_volume, source, .. } => {
                Some(CopySource { volume: source_volume, epoch: None, ino: source })
            }
            Op::CopyFromSnapshot { epoch, source, .. } => Some(CopySource { volume, epoch: Some(epoch), ino: source }),
            _ => None,
        }
    }
}

impl Request<'_> {
    /// Records reads, each of an inode in a directory.
    pub(super) async fn record_reads(
        &self,
        group: &Group,
        cred: &Cred,
        epoch: Option<Epoch>,
        reads: &[(Ino, Ino)],
    ) -> Result<(), Refusal> {
        Refusal::check_size("the list of reads", reads.len() as u64, MAX_BATCH as u64)?;
        self.enforcer.reporter.check_room()?;

        let all = |judge: &mut Judge<'_>| -> Result<Vec<Vec<Note>>, ViewError> {
            reads.iter().map(|(dir, ino)| judge.reported_read(epoch, *dir, *ino)).collect()
        };
        let notes = group.read(|view| self.judging(view, cred, all)).await?;
        notes.iter().flatten().for_each(|note| self.note(group, note));
        self.enforcer.reporter.flush_awaited().await
    }

    /// Records a read that has not returned yet, or refuses it if its version or snapshot is gone.
    pub(super) async fn record_first_read(
        &self,
        group: &Group,
        cred: &Cred,
        epoch: Option<Epoch>,
        dir: Ino,
        ino: Ino,
        is_sealed: bool,
    ) -> Result<(), Refusal> {
        self.enforcer.reporter.check_room()?;

        let find = |judge: &mut Judge<'_>| -> Result<Result<Vec<Note>, Refusal>, ViewError> {
            if judge.is_untraceable(epoch, ino, is_sealed)? {
                return Ok(Err(Refusal::NoInode { volume: self.volume, ino }));
            }
            judge.reported_read(epoch, dir, ino).map(Ok)
        };
        let found = group.read(|view| self.judging(view, cred, find)).await??;
        if found.is_empty() {
            return Ok(());
        }
        found.iter().for_each(|note| self.note(group, note));

        // The record has its path from a later view.
        if group.read_local(|view| self.judging(view, cred, |judge| judge.is_untraceable(epoch, ino, is_sealed)))? {
            return Err(Refusal::NoInode { volume: self.volume, ino });
        }
        self.enforcer.reporter.flush_awaited().await
    }

    /// Records a finished copy as a read of its source. Its client might not live to report that.
    pub(crate) async fn record_copy(&self, group: &Group, copied: CopySource) -> Result<(), Refusal> {
        if !self.reports_reads || self.user.name.is_empty() {
            return Ok(());
        }

        let CopySource { volume, epoch, ino } = copied;
        let source = self.for_volume(volume);
        match group.read_local(|view| source.judging(view, &Cred::root(), |judge| judge.reported_read(epoch, ino, ino)))
        {
            Ok(notes) if notes.iter().any(|note| !source.is_upload_part(group, note)) => {
                notes.iter().for_each(|note| source.note(group, note));
            }
            Ok(_) => return Ok(()),
            Err(refusal) => return Err(Refusal::Unknown { why: format!("the copy is not audited yet: {refusal}") }),
        }
        self.enforcer.reporter.flush_awaited().await
    }

    /// The directories of a guarded space that a mutation may remove. Files in them may still be open.
    pub(crate) fn removals(&self, group: &Group, cred: &Cred, op: &Op) -> Result<Removals, Refusal> {
        if !Removals::are_possible(op) {
            return Ok(Removals::default());
        }
        group.read_local(|view| {
            let Some((_, guard)) = Guard::of_volume(view, self.volume)? else { return Ok(Removals::default()) };
            self.judge(view, &guard, cred).removals(op)
        })
    }

    pub(crate) fn note_removed(&self, group: &Group, removals: Removals) {
        if !removals.is_empty()
            && let Err(refusal) =
                group.read_local(|view| self.enforcer.places.note_removed(view, self.volume, removals))
        {
            tracing::warn!(%refusal, "failed to note the places of removed directories");
        }
    }

    /// Joining governed parts hands out nothing: the object is under their policies, so its reads are recorded.
    fn is_upload_part(&self, group: &Group, note: &Note) -> bool {
        if note.policies.is_empty() {
            return false;
        }
        let path = group.read_local(|view| path_of(view, self.volume, &note.target));
        path.is_ok_and(|path| path.rsplit('/').nth(2) == Some(UPLOADS))
    }

    /// An extent map may be fetched ahead or for a `HEAD`, so it counts as a read only if the client reports none.
    pub(super) fn classify_query(&self, query: &Query, notes: &mut [Note]) {
        let query = if let Query::At { query, .. } = query { &**query } else { query };
        if matches!(query, Query::Access { .. }) {
            notes.iter_mut().filter(|note| note.action == action::WRITE).for_each(|note| note.action = action::INSPECT);
        }

        for note in notes.iter_mut().filter(|note| note.action == action::READ) {
            let has_extents = match query {
                Query::Open { .. } | Query::Map { .. } => true,
                Query::Contents { dir, .. } => note.target.ino != *dir,
                _ => false,
            };
            if !has_extents {
                note.action = action::INSPECT;
            } else if self.reports_reads {
                note.action = action::OPEN;
            }
        }
    }

    /// Records the sealed files in an answer that no policy governs, for a client that reports no reads.
    pub(super) fn note_release_reads(&self, group: &Group, query: &Query, answer: &Answer) {
        let files = match answer {
            _ if self.reports_reads || self.gateway => return,
            Answer::Map { attr, .. } => vec![attr],
            Answer::Contents { files, .. } => files.iter().map(|(attr, _)| attr).collect(),
            _ => return,
        };

        let epoch = if let Query::At { epoch, .. } = query { Some(*epoch) } else { None };
        for file in files.into_iter().filter(|file| file.flags().has(Flags::SEALED)) {
            let target = Target { epoch, ino: file.ino, name: None };
            self.note(group, &Note { target, right: Right::Read, action: action::READ, policies: String::new() });
        }
    }

    /// Records the source of an allowed copy from another volume under that volume, and returns the other notes.
    pub(super) fn note_copy_source(&self, group: &Group, op: &Op, notes: Vec<Note>) -> Vec<Note> {
        let source = match op {
            Op::CopyRange { source_volume, .. } if *source_volume != self.volume => self.for_volume(*source_volume),
            _ => return notes,
        };

        let (reads, others): (Vec<Note>, Vec<Note>) = notes.into_iter().partition(|note| note.right == Right::Read);
        for mut note in reads {
            // The copy may still fail.
            if self.reports_reads && note.action == action::READ {
                note.action = action::OPEN;
            }
            source.note(group, &note);
        }
        others
    }

    pub(super) fn note(&self, group: &Group, note: &Note) {
        if self.user.name.is_empty() {
            return;
        }

        // The cluster's own search probes governed directories, and expects to be denied.
        if self.user.id == service_account::ID && [action::DENIED, action::WOULD_DENY].contains(&note.action) {
            return;
        }

        let is_detailed = group.level().is_ok_and(|level| level >= FeatureLevel::REFERENCES);
        let facts = match note.action {
            action::READ => group.read_local(|view| ReadFacts::of(view, self.volume, &note.target)).unwrap_or_default(),
            _ => ReadFacts::default(),
        };
        let action = match note.action {
            action::READ if note.policies.is_empty() && !facts.is_released => return,
            // A gateway reports the reads of its users under their names.
            action::READ if is_detailed && (facts.is_bookkeeping || self.gateway) => action::OPEN,
            action::INSPECT if !is_detailed && note.right == Right::Write => action::WRITE,
            action::OPEN | action::INSPECT if !is_detailed => action::READ,
            action::DELETE if !is_detailed => action::WRITE,
            other => other,
        };

        let Target { epoch, ino, name } = &note.target;
        let scope = (epoch.map(|epoch| epoch.0), &self.origin);
        // Without a policy, a version counts as one directory, or training on it would flood the trail.
        let (dir, depth) = match facts.version {
            Some(version) if note.policies.is_empty() => version,
            _ => (facts.parent.unwrap_or(*ino), 1),
        };
        let directory = fingerprint((scope, dir.0, facts.parent.is_some()));
        let access = Access {
            stream: (self.user.id, self.volume, action, note.policies.clone()),
            path: fingerprint((scope, ino.0, name.as_ref().map(|name| name.as_bytes()), note.right == Right::Read)),
            directory: (is_detailed && action == action::READ).then_some(directory),
            depth,
        };

        // A request may have been decided under earlier rules than the window's.
        let rules = self.enforcer.rules().version;
        let reporter = &self.enforcer.reporter;
        if reporter.admit(&access, self.enforcer.clock.now().secs, rules)
            && let Some(event) = self.event(group, &note.target, action, self.detail(note))
        {
            reporter.list(&access, event);
        }
    }

    fn detail(&self, note: &Note) -> String {
        let right = if note.right == Right::Read { "read" } else { "write" };
        let role = if self.gateway { ", as a gateway" } else { "" };
        match note.action {
            action::DENIED if note.policies.is_empty() => format!("{right}, by file permissions"),
            action::DENIED | action::WOULD_DENY => format!("{right}, by policy {}", note.policies),
            action::SHARE => note.policies.clone(),
            _ if note.policies.is_empty() => format!("in a release{role}"),
            _ => format!("under policy {}{role}", note.policies),
        }
    }
}

/// The note of a changed share. The change stands in for its policies, so that each one has its own paths listed.
pub(super) fn share_note(op: &Op) -> Option<Note> {
    let Op::SwapAcl { ino, is_default: false, old, new, .. } = op else { return None };
    let old = Acl::parse(old)?;
    let new = Acl::parse(new)?;

    let mut named =
        BTreeMap::from([(Who::OwningGroup, "the owning group".to_string()), (Who::Others, "others".into())]);
    named.extend(old.users().chain(new.users()).map(|uid| (Who::User(uid), format!("uid {uid}"))));
    named.extend(old.groups().chain(new.groups()).map(|gid| (Who::Group(gid), format!("gid {gid}"))));

    let mut changes = Vec::new();
    for (who, name) in named.into_iter().filter(|(who, _)| old.effective(*who) != new.effective(*who)) {
        let access = match new.effective(who).unwrap_or(0) {
            0 => "nothing",
            rights if rights & WRITE != 0 => "write",
            rights if rights & READ != 0 && old.effective(who).unwrap_or(0) & WRITE != 0 => "only read",
            rights if rights & READ != 0 => "read",
            _ => "passage",
        };
        changes.push(format!("{name}: {access}"));
    }
    if changes.is_empty() {
        return None;
    }

    let target = Target { epoch: None, ino: *ino, name: None };
    Some(Note { target, right: Right::Write, action: action::SHARE, policies: changes.join(", ") })
}

/// Tells a deletion from a write.
pub(super) fn classify_op(op: &Op, notes: &mut [Note]) {
    if removed_entry(op).is_some() {
        notes.iter_mut().filter(|note| note.action == action::WRITE).for_each(|note| note.action = action::DELETE);
    }
}

/// The guard notes a write-back batch as a write to each leased directory. This names the deletions in it.
pub(super) fn classify_held(
    items: &[WriteBackItem],
    decided: &[Result<(), Refusal>],
    mut notes: Vec<Note>,
) -> Vec<Note> {
    // A directory is noted again for each process that works in it.
    notes.sort_by(|a, b| a.target.cmp(&b.target));
    notes.dedup();

    let mut all = Vec::new();
    for note in notes {
        if note.action != action::WRITE {
            all.push(note);
            continue;
        }
        // Only the removal of a subdirectory is decided by its name.
        if note.target.name.is_some() {
            all.push(Note { action: action::DELETE, ..note });
            continue;
        }

        let mut writes = false;
        for (item, _) in items.iter().zip(decided).filter(|(item, is)| item.root == note.target.ino && is.is_ok()) {
            let Some((ino, name)) = removed_entry(&item.op) else {
                writes = true;
                continue;
            };
            let target = Target { epoch: None, ino, name: Some(name.clone()) };
            all.push(Note { target, action: action::DELETE, ..note.clone() });
        }
        all.extend(writes.then_some(note));
    }
    all
}

fn removed_entry(op: &Op) -> Option<(Ino, &Name)> {
    match op {
        Op::Unlink { parent, name }
        | Op::Rmdir { parent, name }
        | Op::RmdirUnless { parent, name, .. }
        | Op::RemoveJunction { parent, name } => Some((*parent, name)),
        Op::Switch(switch) if matches!(switch.source, Source::Nothing) => Some((switch.parent, &switch.name)),
        _ => None,
    }
}
