//! What each query and each mutation needs in a guarded space. Both matches are exhaustive.

use super::place::{Place, descend};
use super::{Judge, Note, Subject, Target, may_use, seen, split};
use crate::access::{READ, WRITE};
use crate::governance::Right::{self, Read, Write};
use crate::governance::hints::Birth;
use crate::ids::{ClientId, Epoch, Ino, VolumeId};
use crate::name::Name;
use crate::namespace::bindings::Bound;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, ExtentBody, Kind};
use crate::namespace::labels::ancestry;
use crate::namespace::op::{Op, RenameMode, WriteBackItem};
use crate::namespace::query::{Answer, Found, Query};
use crate::namespace::switch::{Source, Switch};
use crate::namespace::{lease, records};
use crate::refusal::Refusal;
use crate::view::{View, ViewError};

impl<'a> Judge<'a> {
    /// Decides a query.
    ///
    /// # Errors
    /// The store failed.
    pub fn query(&mut self, query: &Query) -> Result<Result<(), Refusal>, ViewError> {
        split(self.query_at(None, query))
    }

    /// Notes each file whose contents are in the answer to an allowed query, and removes those that have policies
    /// beyond their directory's. A file that is governed apart gets no parent, whose lease would not end with its rights.
    ///
    /// # Errors
    /// The store failed.
    pub fn screen_files(&mut self, query: &Query, answer: &mut Answer) -> Result<(), ViewError> {
        match (query, &mut *answer) {
            (_, Answer::Attr(attr) | Answer::Map { attr, .. }) if self.is_governed_apart => attr.parent = Ino(0),
            (Query::Lookup { parent, .. }, Answer::Found(Found::Inode(attr)))
                if attr.kind != Kind::Directory && attr.parent != *parent =>
            {
                attr.parent = Ino(0);
            }
            _ => {}
        }

        let Answer::Contents { files, .. } = answer else { return Ok(()) };
        let (epoch, query) = match query {
            Query::At { epoch, query } => (Some(*epoch), &**query),
            query => (None, query),
        };
        let Query::Contents { dir, .. } = query else { return Ok(()) };

        let all = std::mem::take(files);
        let keep = || {
            let place = self.place(epoch, *dir)?;
            let now = seen(self.view, self.volume, None)?;
            let is_on_the_way = !place.ways.is_empty() || self.place(None, *dir).is_ok_and(|now| !now.ways.is_empty());
            let may_differ = is_on_the_way || self.has_version_files(&place)?;
            for (attr, extents) in all {
                let is_elsewhere = epoch.is_some()
                    && records::inode_if(&now, self.volume, attr.ino)?.is_some_and(|file| file.parent != *dir);
                let has_record = !self.moves_of(Birth::from(&attr))?.is_empty();
                // A hard link from before the guard is governed and audited by its own names.
                if attr.parent != *dir || attr.nlink > 1 {
                    continue;
                }
                if may_differ || is_elsewhere || has_record {
                    let own = self.place(epoch, attr.ino)?;
                    if own.has_moved || !own.deciding(Read).is_subset(&place.deciding(Read)) {
                        continue;
                    }
                }
                files.push((attr, extents));
            }
            Ok(())
        };
        let _ = split(keep())?;

        if let Some(note) = self.notes.last().cloned() {
            let of = |ino| Note { target: Target { epoch, ino, name: None }, ..note.clone() };
            self.notes.extend(files.iter().map(|(file, _)| of(file.ino)));
        }
        Ok(())
    }

    /// Decides a mutation. A request for several leases loses the directories on which the caller may have none.
    ///
    /// # Errors
    /// The store failed.
    pub fn op(&mut self, client: ClientId, op: &mut Op) -> Result<Result<(), Refusal>, ViewError> {
        match op {
            Op::Share { dirs } => {
                dirs.retain(|dir| self.may_cache(*dir).unwrap_or(false));
            }
            Op::LeaseForRemoval { dirs } => dirs.retain(|dir| self.write_lease(*dir).is_ok()),
            _ => {}
        }
        split(self.mutation(client, op))
    }

    /// Decides the items of a write-back batch by their leased directory, which the state machine keeps them in.
    ///
    /// # Errors
    /// The store failed.
    pub fn held(
        &mut self,
        client: ClientId,
        items: &'a [WriteBackItem],
    ) -> Result<Vec<Result<(), Refusal>>, ViewError> {
        // Its lease is older than the strict policy, and it has acknowledged these changes.
        self.is_old_client = false;

        let mut all = Vec::new();
        let mut last = None::<(&WriteBackItem, Result<(), Refusal>)>;
        for item in items {
            if last.as_ref().is_none_or(|(last, _)| (last.root, &last.cred) != (item.root, &item.cred)) {
                self.subject = Subject { cred: &item.cred, ..self.subject };
                last = Some((item, split(self.change_all(item.root))?));
            }
            let mut decided = last.as_ref().map_or(Ok(()), |(_, decided)| decided.clone());

            // An existing subdirectory may have policies of its own.
            if let Op::Rmdir { parent, name } = &item.op
                && decided.is_ok()
                && lease::is_for_removal(self.view, self.volume, item.root)?
            {
                decided = split(self.change_entry(*parent, name).map(drop))?;
            }
            all.push(decided.and(check_chunks(client, &item.op)));
        }
        Ok(all)
    }

    fn query_at(&mut self, epoch: Option<Epoch>, query: &Query) -> Result<(), Fail> {
        match query {
            Query::At { epoch, query } => self.query_at(Some(*epoch), query),
            Query::Lookup { parent, name } => {
                let dir = self.reach(epoch, *parent)?.named(name);
                self.require_search(&dir)?;
                self.check_snapshot_entry(epoch, *parent, name)
            }
            Query::Readdir { dir: ino, .. } | Query::Contents { dir: ino, .. } => self.read(epoch, *ino),
            Query::GetXattr { ino, name } if name.as_bytes().starts_with(b"user.") => self.read(epoch, *ino),
            Query::Getattr { ino }
            | Query::Readlink { ino }
            | Query::GetXattr { ino, .. }
            | Query::ListXattr { ino } => self.stat(epoch, *ino),
            Query::Map { ino, .. } => {
                let file = self.reach(epoch, *ino)?;
                self.require_open(&file, Read)
            }
            Query::Open { ino, read, write } => {
                let file = self.access(epoch, *ino, u8::from(*read) * READ + u8::from(*write) * WRITE)?;
                self.withhold_data = !(self.allows(&file, Read) && may_use(self.subject.cred, file.inode(), READ));
                Ok(())
            }
            Query::Access { ino, mask } => self.access(epoch, *ino, *mask).map(drop),
            // Locks are requested for the whole client, without a caller's ids.
            Query::Obstacle { ino, .. } => self.require_search(&self.place(epoch, *ino)?),
            // A diff names files anywhere in the volume.
            Query::Changes { .. } => {
                let restrictions = vec![(Ino::ROOT, self.all_inherited()?)];
                let everything = Place { policies: self.all_policies()?, restrictions, ..self.place(None, Ino::ROOT)? };
                self.require(&everything, Read)
            }
            Query::Statfs
            | Query::Snapshots { .. }
            | Query::Snapshot { .. }
            | Query::Schedule
            | Query::Usage
            | Query::OnlyIn { .. }
            | Query::Mirrors => Ok(()),
        }
    }

    fn read(&mut self, epoch: Option<Epoch>, ino: Ino) -> Result<(), Fail> {
        let place = self.reach(epoch, ino)?;
        self.require(&place, Read)
    }

    /// An inode's attributes belong to the listing of its directory.
    fn stat(&mut self, epoch: Option<Epoch>, ino: Ino) -> Result<(), Fail> {
        let mut place = self.reach(epoch, ino)?;
        place.restrictions.retain(|(dir, _)| *dir != ino);
        place.moved.retain(|(moved, _)| *moved != ino);
        self.require_search(&Place { policies: place.above.clone(), ..place })
    }

    fn access(&mut self, epoch: Option<Epoch>, ino: Ino, mask: u8) -> Result<Place, Fail> {
        let place = self.reach(epoch, ino)?;
        if mask & (READ | WRITE) == 0 {
            self.require_search(&place)?;
        }
        for (_, right) in [(READ, Read), (WRITE, Write)].into_iter().filter(|(bit, _)| mask & bit != 0) {
            self.require(&place, right)?;
        }
        Ok(place)
    }

    fn mutation(&mut self, client: ClientId, op: &Op) -> Result<(), Fail> {
        match op {
            Op::Mkdir { parent, name, .. } => self.make_directory(*parent, name),
            Op::PutFiles { dir, files, .. } => {
                let place = self.change(*dir)?;
                let names = files.iter().map(|(name, _)| name).filter(|_| !place.ways.is_empty());
                names.into_iter().try_for_each(|name| self.change_entry(*dir, name).map(drop))
            }
            Op::Create { parent, name, .. }
            | Op::Mknod { parent, name, .. }
            | Op::Symlink { parent, name, .. }
            | Op::Unlink { parent, name }
            | Op::Rmdir { parent, name }
            | Op::RmdirUnless { parent, name, .. }
            | Op::MakeJunction { parent, name, .. }
            | Op::RemoveJunction { parent, name } => self.change_entry(*parent, name).map(drop),
            Op::Tmpfile { parent: ino, .. }
            | Op::Setattr { ino, .. }
            | Op::SetXattr { ino, .. }
            | Op::SwapAcl { ino, .. }
            | Op::NoteRestored { ino, .. }
            | Op::RemoveXattr { ino, .. }
            | Op::Seal { dir: ino, .. }
            | Op::Discard { dir: ino }
            | Op::Revise { dir: ino }
            | Op::BeginLedger { dir: ino, .. }
            | Op::EndLedger { dir: ino } => self.change(*ino).map(drop),
            Op::Commit(commit) => check_chunks(client, op).map_err(Fail::from).and(self.write(commit.ino).map(drop)),
            Op::Truncate { ino, .. } | Op::Allocate { ino, .. } => self.write(*ino).map(drop),
            Op::CopyRange { source_volume, source, target, .. } => self.copy(*source_volume, *source, *target),
            Op::CopyFromSnapshot { epoch, source, target, .. } => {
                let source = self.place(Some(*epoch), *source)?;
                self.share(&source, *target)
            }
            Op::Link { ino, parent, name } => self.link(*ino, *parent, name),
            Op::Rename { parent, name, new_parent, new_name, mode } => {
                self.move_entry(*parent, name, *new_parent, new_name)?;
                if *mode == RenameMode::Exchange {
                    self.move_entry(*new_parent, new_name, *parent, name)
                } else {
                    Ok(())
                }
            }
            Op::Switch(_) | Op::Switches { .. } => op.switches().iter().try_for_each(|switch| self.switch(switch)),
            Op::Lease { dir, .. } | Op::Reserve { dir, .. } => self.write_lease(*dir),
            Op::Lock { ino, held, .. } if !held.is_empty() => self.require_search(&self.place(None, *ino)?),
            Op::Pin { .. } => self.check_pin(),
            Op::PinFor { dir, .. } => {
                let place = self.reach(None, *dir)?;
                self.require_search(&place)
            }
            Op::DropSnapshot { .. } => self.change(Ino::ROOT).map(drop),
            Op::Lock { .. }
            | Op::Accessed { .. }
            | Op::Share { .. }
            | Op::LeaseForRemoval { .. }
            | Op::Held { .. }
            | Op::Label { .. }
            | Op::TakeSnapshot { .. }
            | Op::ProtectSnapshot { .. }
            | Op::ScheduleSnapshots { .. }
            | Op::SettleClone
            | Op::Mirror(_)
            | Op::Unpin { .. } => Ok(()),
        }
    }

    fn switch(&mut self, switch: &Switch) -> Result<(), Fail> {
        match &switch.source {
            Source::Entry { parent, name } => self.move_entry(*parent, name, switch.parent, &switch.name),
            Source::Unnamed { ino, .. } => self.link(*ino, switch.parent, &switch.name),
            Source::Nothing | Source::Inline { .. } | Source::Symlink { .. } => {
                self.change_entry(switch.parent, &switch.name).map(drop)
            }
        }
    }

    /// A lease's holder serves reads and writes itself. Without the lease, each of them is decided and audited.
    pub(super) fn write_lease(&mut self, dir: Ino) -> Result<(), Fail> {
        let dir = self.place(None, dir)?;
        if !dir.ways.is_empty() || self.has_version_files(&dir)? {
            return Err(Refusal::Unsupported { what: "a lease on the way to a path with a policy".into() }.into());
        }

        let allowed = self.allows_strictly(&dir, Read) && self.allows_strictly(&dir, Write);
        if allowed { Ok(()) } else { Err(Refusal::Denied.into()) }
    }

    /// A change whose permissions the state machine checks.
    fn change(&mut self, ino: Ino) -> Result<Place, Fail> {
        let place = self.reach(None, ino)?;
        self.require(&place, Write).map(|()| place)
    }

    /// Changes of anything below a directory, which may have moved since it was leased.
    fn change_all(&mut self, dir: Ino) -> Result<(), Fail> {
        let place = self.reach(None, dir)?;
        let list = self.bindings()?;
        let place = place.with(place.ways.iter().map(|way| list[*way].bound.policy.clone()));
        self.require(&place, Write)
    }

    /// Anyone may make the directories above a governed path: they are empty, and lead nowhere else.
    fn make_directory(&mut self, parent: Ino, name: &Name) -> Result<(), Fail> {
        let dir = self.reach(None, parent)?.named(name);
        let entry = self.entry(&dir, name)?;
        self.require(&entry, Write)
    }

    /// A directory under the policies that govern whatever has a name in it.
    pub(super) fn entry(&self, dir: &Place, name: &Name) -> Result<Place, Fail> {
        let ending = self.paths_through(dir, name)?.into_iter().filter(|(_, rest)| rest.is_empty());
        Ok(dir.with(ending.map(|(bound, _)| bound.policy)))
    }

    /// Adding, replacing or removing an entry also changes what is at each path through it. Returns its directory.
    fn change_entry(&mut self, parent: Ino, name: &Name) -> Result<Place, Fail> {
        let dir = self.reach(None, parent)?.named(name);
        let mut changed = dir.with(self.paths_through(&dir, name)?.into_iter().map(|(bound, _)| bound.policy));
        if let Some((ino, Kind::Directory)) = self.lookup(parent, name)? {
            changed.policies.extend(self.bound_to(ino, false)?);
        }
        self.require(&changed, Write).map(|()| dir)
    }

    pub(super) fn lookup(&self, parent: Ino, name: &Name) -> Result<Option<(Ino, Kind)>, Fail> {
        Ok(match records::dirent(&seen(self.view, self.volume, None)?, self.volume, parent, name)? {
            Some(Dirent::Inode { ino, kind }) => Some((ino, kind)),
            Some(Dirent::Junction(_)) | None => None,
        })
    }

    fn write(&mut self, ino: Ino) -> Result<Place, Fail> {
        let file = self.reach(None, ino)?;
        self.require_open(&file, Write).map(|()| file)
    }

    fn copy(&mut self, volume: VolumeId, source: Ino, target: Ino) -> Result<(), Fail> {
        if records::head(self.view, volume).ok().map(|head| head.space)
            != Some(records::head(self.view, self.volume)?.space)
        {
            return Err(Refusal::CrossVolume.into());
        }
        let source = self.place_in(volume, None, source)?;
        self.share(&source, target)
    }

    /// Lets `target` reference the chunks of `source`.
    fn share(&mut self, source: &Place, target: Ino) -> Result<(), Fail> {
        let target = self.write(target)?;
        if !source.is_reachable(self.subject.cred) {
            return Err(self.deny(source, Read, ""));
        }
        self.require_open(source, Read)?;
        self.check_stays_governed(source, &target)
    }

    fn link(&mut self, ino: Ino, parent: Ino, name: &Name) -> Result<(), Fail> {
        let dir = self.change_entry(parent, name)?;
        let dir = self.entry(&dir, name)?;
        let file = self.reach(None, ino)?;
        let is_in_parent = file.chains().iter().any(|chain| chain.get(1).is_some_and(|(above, _)| *above == parent));
        match file.inode() {
            inode if inode.kind == Kind::Directory => Ok(()),
            _ if is_in_parent => self.check_stays_governed(&file, &dir),
            inode if inode.nlink > 0 => Err(Refusal::CrossVolume.into()),
            _ => self.require_open(&file, Write).and_then(|()| self.check_stays_governed(&file, &dir)),
        }
    }

    fn move_entry(&mut self, parent: Ino, name: &Name, new_parent: Ino, new_name: &Name) -> Result<(), Fail> {
        let mut from = self.change_entry(parent, name)?;
        let to = self.change_entry(new_parent, new_name)?;
        let view = seen(self.view, self.volume, None)?;
        let Some((ino, kind)) = self.lookup(parent, name)? else { return self.check_stays_governed(&from, &to) };

        if kind == Kind::Directory {
            let carried = self.bound_to(ino, true)?;
            if !carried.is_subset(&from.policies) {
                self.require(&from.with(carried), Write)?;
            }
        } else if parent != new_parent && records::named_inode(&view, self.volume, ino)?.nlink > 1 {
            return Err(Refusal::CrossVolume.into());
        } else if self.has_version_files(&from)? {
            from.restrictions = self.place(None, ino)?.restrictions;
        }

        // A directory takes the policy of its path along. A file cannot.
        for (bound, rest) in self.paths_through(&from, name)? {
            let (ino, true) = descend(&view, self.volume, ino, &rest)? else { continue };
            let inode = records::named_inode(&view, self.volume, ino)?;
            if inode.kind != Kind::Directory {
                from.policies.insert(bound.policy);
            } else if !self.bound_to(ino, false)?.contains(&bound.policy) {
                self.moved.push(Bound { dir: Some((ino, inode.btime)), ..bound });
            }
        }
        self.check_stays_governed(&from, &self.entry(&to, new_name)?)
    }

    /// Data moves only to where all its policies apply. On EXDEV, programs copy the bytes, as the user and on record.
    fn check_stays_governed(&self, from: &Place, to: &Place) -> Result<(), Fail> {
        let is_enforced = |policy: &&str| self.subject.rules.policy(policy).is_none_or(|policy| !policy.audit_only);
        if from.deciding(Read).difference(&to.deciding(Read)).any(is_enforced) {
            Err(Refusal::CrossVolume.into())
        } else {
            Ok(())
        }
    }
}

/// A commit names only its client's own chunks. Others are shared by `CopyRange`, which asks for the right to read.
fn check_chunks(client: ClientId, op: &Op) -> Result<(), Refusal> {
    let Op::Commit(commit) = op else { return Ok(()) };
    match commit
        .extents
        .iter()
        .any(|extent| matches!(extent.body, ExtentBody::Chunk { chunk, .. } if chunk.client != client))
    {
        true => Err(Refusal::ChunkNotYours { why: "another client uploaded it".into() }),
        false => Ok(()),
    }
}

/// The state machine's part for a write-back item, which may name inodes that the leader has not seen yet: it stays
/// below its leased directory, and writes only to files that its caller may write. Under a removal lease it only
/// removes an entry of that directory, since what lies below may have other policies.
pub(crate) fn check_write_back(view: &dyn View, volume: VolumeId, item: &WriteBackItem) -> Result<(), Fail> {
    if lease::is_for_removal(view, volume, item.root)? {
        return if item.op.removes_from() == Some(item.root) { Ok(()) } else { Err(Refusal::Denied.into()) };
    }

    let footprint = item.op.footprint();
    for ino in footprint.dirs().chain(footprint.inode()) {
        let chain = ancestry(view, volume, ino)?;
        let inode = &chain[0].1;
        let is_own_orphan =
            inode.nlink == 0 && inode.uid == item.cred.uid && chain.iter().all(|(ino, _)| *ino != Ino::ROOT);
        let writes = matches!(item.op, Op::Commit(_) | Op::Truncate { .. });
        if !is_own_orphan && chain.iter().all(|(ino, _)| *ino != item.root)
            || writes && !may_use(&item.cred, inode, WRITE)
        {
            return Err(Refusal::Denied.into());
        }
    }
    Ok(())
}

/// What a query or a mutation is about, for the record of a denial by file permissions.
pub fn target_of(request: Result<&Query, &Op>) -> Option<(Target, Right)> {
    let target = |ino: &Ino, name: Option<&Name>| Target { epoch: None, ino: *ino, name: name.cloned() };
    match request {
        Ok(Query::At { epoch, query }) => {
            target_of(Ok(query)).map(|(at, right)| (Target { epoch: Some(*epoch), ..at }, right))
        }
        Ok(Query::Lookup { parent, name }) => Some((target(parent, Some(name)), Read)),
        Ok(Query::Readdir { dir, .. }) => Some((target(dir, None), Read)),
        Ok(Query::Open { ino, write, .. }) => Some((target(ino, None), if *write { Write } else { Read })),
        Ok(Query::Access { ino, mask }) => Some((target(ino, None), if mask & WRITE == 0 { Read } else { Write })),
        Ok(_) => None,
        Err(op) => op.footprint().dirs().chain(op.footprint().inode()).next().map(|ino| (target(&ino, None), Write)),
    }
}
