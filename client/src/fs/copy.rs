//! Copying a file within the cluster, and moving it by a copy.

use std::path::Path;

use weft_core::name::XattrName;
use weft_core::namespace::op::{SetAttr, SetTime, XattrMode};
use weft_core::namespace::switch::{Expect, Revision, Source, Switch};
use weft_core::refusal::Refusal;

use super::error::at;
use super::{File, Fs, Result, STEP};
use crate::governance::is_too_new;
use crate::{Baseline, Download};

/// The permission bits that a copy gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyMode {
    /// Those of the source, as with `tokio::fs::copy` and `cp -p`.
    Source,
    /// Those of the file that it replaces, or else the source's less the umask, as with `cp`. A default ACL's writers
    /// can write to a new copy, unless the source is private or read-only.
    Target,
}

impl Fs {
    /// Copies a file's content and permission bits, and returns its size. `to` is replaced atomically, as by
    /// [`Fs::create_atomic`].
    ///
    /// Within a volume, and between a volume and its clones, the copy shares the source's chunks, so no data moves.
    /// From a snapshot or an unrelated volume the data is read and written again. Holes are kept either way.
    ///
    /// The copy has one state of the source. It fails if a writer truncates or overwrites what has yet to be copied.
    pub async fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<u64> {
        self.copy_with(from, to, CopyMode::Source, &mut |_| {}).await
    }

    /// As [`Fs::copy`], with a choice of mode. Reports the number of bytes copied so far.
    pub async fn copy_with(
        &self,
        from: impl AsRef<Path>,
        to: impl AsRef<Path>,
        mode: CopyMode,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<u64> {
        let from = from.as_ref();
        let to = to.as_ref();
        let mut source = self.open(from).await?;
        let baseline = Baseline::of(source.handle()).await.map_err(at(from))?;
        let attr = baseline.attr().clone();
        let download = Download::new(baseline, 0..attr.size);

        let mut target = self.create_atomic(to).await?;
        let final_mode = match mode {
            CopyMode::Source => attr.mode,
            CopyMode::Target => match self.metadata(to).await {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    let created = target.metadata().await?;
                    // The group's bits are the mask of an inherited ACL, and must not shut out its writers.
                    let is_shared = created.acl.is_some() && attr.mode & 0o240 == 0o240;
                    let mask = if is_shared { created.mode & 0o060 } else { 0 };
                    (attr.mode & !self.cred.umask) | mask
                }
                replaced => replaced?.mode,
            },
        };

        let mode = |mode| SetAttr { mode: Some(mode), ..SetAttr::default() };
        // Sharing chunks checks the target's mode, which the umask or a replaced file may have restricted.
        target.handle().setattr(&self.cred, mode(0o600)).await.map_err(at(to))?;

        match self.share_chunks(source.handle(), target.handle(), attr.size, progress).await {
            Err(error) if error.refusal() == Some(&Refusal::CrossVolume) => {
                copy_data(&mut source, from, &mut target, attr.size, progress).await?;
            }
            shared => shared.map_err(at(to))?,
        }

        // Either the source ends in a hole, or it was truncated meanwhile.
        if target.metadata().await?.size < attr.size {
            let now = source.handle().volume().getattr(&self.cred, attr.ino).await.map_err(at(from))?;
            if now.size < attr.size || now.generation != attr.generation {
                return Err(at(from)(crate::Error::Local {
                    what: "cannot copy",
                    why: "it was truncated meanwhile".into(),
                }));
            }
            target.set_len(attr.size).await?;
        }
        if !Box::pin(download.matches(target.handle())).await.map_err(at(from))? {
            let why = "it was overwritten meanwhile".into();
            return Err(at(from)(crate::Error::Local { what: "cannot copy", why }));
        }

        target.handle().setattr(&self.cred, mode(final_mode & 0o777)).await.map_err(at(to))?;
        target.close().await?;
        progress(attr.size);
        Ok(attr.size)
    }

    /// Copies a file as [`Fs::copy`] does, and then removes it. This moves it between volumes, which a rename cannot.
    ///
    /// If the source changes meanwhile, it stays, and the error is [`Refusal::Changed`]. Below feature level 3, a
    /// change just before the removal goes unnoticed.
    pub async fn move_by_copying(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        let from = from.as_ref();
        let copied = self.committed_revision(from).await?;
        self.copy(from, to).await?;

        // The server knows nothing of this client's buffered writes.
        if self.committed_revision(from).await? != copied {
            return Err(at(from)(Refusal::Changed));
        }
        self.remove_revision(from, copied).await
    }

    /// The revision of a file, once this client's writes to it are committed.
    async fn committed_revision(&self, path: &Path) -> Result<Revision> {
        let file = self.locate_symlink(path).await?;
        self.client.shared.wait_for_closed_files(file.volume.id()).await.map_err(at(path))?;
        file.volume.settle(file.found.ino).await.map_err(at(path))?;

        let attr = file.volume.getattr(&self.cred, file.found.ino).await.map_err(at(path))?;
        Ok(Revision::from(&attr))
    }

    /// Removes a file if it has this revision; below feature level 3, whichever it has.
    pub(crate) async fn remove_revision(&self, path: &Path, revision: Revision) -> Result<()> {
        let entry = self.resolve_parent(path).await.map_err(at(path))?;
        let switch = Switch {
            parent: entry.parent,
            name: entry.name,
            expect: Expect::Entry(revision),
            source: Source::Nothing,
            note: String::new(),
        };
        match entry.volume.switch(&self.cred, switch).await {
            Err(error) if is_too_new(&error) => self.remove_file(path).await,
            removed => removed.map(drop).map_err(at(path)),
        }
    }

    /// Gives the empty file `copy` the content, mode, ACL, owner, mtime and user attributes of `file`. Errors name
    /// `path`.
    pub(super) async fn duplicate(&self, file: &crate::File, copy: &crate::File, path: &Path) -> crate::Result<()> {
        let cred = &self.cred;
        // It may have been closed under a write lease, which does not wait for its data.
        file.flush().await?;
        // The handle's cached attributes lack an ACL that was set after it was opened.
        let attr = file.volume().getattr(cred, file.ino()).await?;

        // Sharing chunks checks the target's mode.
        let own = copy.setattr(cred, SetAttr { mode: Some(0o600), ..SetAttr::default() }).await?;
        let shared = self.share_chunks(file, copy, attr.size, &mut |_| {}).await;
        if shared.as_ref().is_err_and(|error| error.refusal() == Some(&Refusal::CrossVolume)) {
            let mut source = File::new(file.clone(), path, false, None);
            let mut target = File::new(copy.clone(), path, false, None);
            copy_data(&mut source, path, &mut target, attr.size, &mut |_| {}).await.map_err(|error| error.cause)?;
        } else {
            shared?;
        }
        // It may end in a hole.
        copy.truncate(attr.size).await?;

        for name in file.volume().list_xattr(cred, file.ino()).await? {
            if name.starts_with(b"user.") {
                let name = XattrName::parse(name)?;
                let value = file.volume().get_xattr(cred, file.ino(), name.clone()).await?;
                copy.volume().set_xattr(cred, copy.ino(), name, value, XattrMode::Set).await?;
            }
        }

        let acl_name = XattrName::parse("system.posix_acl_access")?;
        if let Some(acl) = &attr.acl {
            copy.volume().set_xattr(cred, copy.ino(), acl_name, acl.to_value(), XattrMode::Set).await?;
        } else if own.acl.is_some() {
            // The directory's default ACL would open the copy to users who cannot read the original.
            copy.volume().remove_xattr(cred, copy.ino(), acl_name).await?;
        }

        let set = SetAttr {
            mode: Some(attr.mode),
            uid: (attr.uid != own.uid).then_some(attr.uid),
            gid: (attr.gid != own.gid).then_some(attr.gid),
            mtime: Some(SetTime::To(attr.mtime)),
            ..SetAttr::default()
        };
        copy.setattr(cred, set).await?;
        copy.flush().await
    }

    async fn share_chunks(
        &self,
        source: &crate::File,
        target: &crate::File,
        size: u64,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> crate::Result<()> {
        let from = source.volume();
        let to = target.volume();
        if from.info().space != to.info().space {
            return Err(Refusal::CrossVolume.into());
        }

        let mut offset = 0;
        while offset < size {
            match from.copy_range(&self.cred, source.ino(), offset, to, target.ino(), offset, size - offset).await? {
                (0, _) => break,
                (len, _) => offset += len,
            }
            progress(offset);
        }
        Ok(())
    }
}

async fn copy_data(
    source: &mut File,
    from: &Path,
    target: &mut File,
    size: u64,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<()> {
    let mut offset = 0;
    while let Some(start) = source.handle().seek_data(offset).await.map_err(at(from))?.filter(|start| *start < size) {
        let end = source.handle().seek_hole(start).await.map_err(at(from))?.unwrap_or(start).min(size);
        offset = start;
        while offset < end {
            let piece = source.read_at(offset, (end - offset).min(STEP as u64) as usize).await?;
            if piece.is_empty() {
                // Truncated meanwhile.
                return Ok(());
            }

            let len = piece.len() as u64;
            target.write_at(offset, piece).await?;
            offset += len;
            progress(offset);
        }
    }
    Ok(())
}
