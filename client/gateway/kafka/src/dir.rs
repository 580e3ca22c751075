//! A directory by inode number, with the few calls that topics, logs and groups need.

use bytes::Bytes;
use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::{
    Attr, Cred, Expect, File, FileMetadata, Found, Ino, Name, Refusal, Revision, SetAttr, Source, Switch, Volume,
    XattrMode, XattrName,
};
use weft_core::limits::{MAX_INLINE, MAX_READDIR, MAX_XATTR_VALUE};

use crate::error::{Error, Result, found};

/// The most that is read of a file of metadata.
const MAX_DOCUMENT_BYTES: usize = 32 << 20;
pub(crate) const FILE_MODE: u16 = 0o644;
/// Holds the content of an empty file that was written at a full quota.
const OVERFLOW: &str = "user.weft.content";

/// A directory, and the user that works in it.
#[derive(Clone)]
pub struct Dir {
    pub(crate) volume: Volume,
    pub(crate) attr: Attr,
    pub(crate) cred: Cred,
}

impl Dir {
    /// The directory at a path.
    pub async fn open(fs: &Fs, path: &str) -> Result<Dir> {
        let dir = fs.locate_fenced(format!("{path}/.")).await?;
        Ok(Dir { volume: dir.volume, attr: dir.found, cred: fs.cred().clone() })
    }

    pub(crate) fn ino(&self) -> Ino {
        self.attr.ino
    }

    /// All producers append to one segment, so its mode must not mask the writers that a default ACL names.
    pub(crate) fn segment_mode(&self) -> u16 {
        if self.attr.default_acl.is_some() { 0o664 } else { FILE_MODE }
    }

    pub(crate) async fn lookup(&self, name: &str) -> Result<Attr> {
        match self.volume.lookup(&self.cred, self.ino(), parse(name)?).await? {
            Found::Inode(attr) => Ok(attr),
            Found::Junction(_) => Err(Refusal::CrossVolume.into()),
        }
    }

    pub(crate) async fn child(&self, name: &str) -> Result<Dir> {
        Ok(Dir { attr: self.lookup(name).await?, ..self.clone() })
    }

    /// Creates a subdirectory unless it exists.
    pub(crate) async fn make_child(&self, name: &str, mode: u16) -> Result<Dir> {
        match self.volume.mkdir(&self.cred, self.ino(), parse(name)?, mode).await {
            Err(weft_client::Error::Refused(Refusal::Exists { .. })) => self.child(name).await,
            made => Ok(Dir { attr: made?, ..self.clone() }),
        }
    }

    /// All entries with UTF-8 names, in name order. Junctions have no attributes.
    pub(crate) async fn list(&self, with_attrs: bool) -> Result<Vec<(String, Option<Attr>)>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let page = self.volume.readdir(&self.cred, self.ino(), after, MAX_READDIR, with_attrs).await?;
            after = page.entries.last().map(|last| last.name.clone());

            let entries = page.entries.into_iter();
            all.extend(
                entries.filter_map(|entry| Some((str::from_utf8(entry.name.as_bytes()).ok()?.into(), entry.attr))),
            );
            if page.end || after.is_none() {
                return Ok(all);
            }
        }
    }

    pub(crate) async fn open_file(&self, name: &str, write: bool) -> Result<File> {
        Ok(self.volume.open(&self.cred, self.lookup(name).await?.ino, true, write).await?)
    }

    /// Opens a file for writing, and creates it if necessary. A file that root creates goes to the directory's owner.
    pub(crate) async fn create(&self, name: &str, mode: u16) -> Result<File> {
        if let Some(file) = found(self.open_file(name, true).await)? {
            return Ok(file);
        }
        let (file, attr, fresh) = self.volume.create_file(&self.cred, self.ino(), parse(name)?, mode, false).await?;
        if fresh {
            self.adopt(&attr).await?;
        }
        Ok(file)
    }

    /// Gives an entry that root has made to the directory's owner.
    pub(crate) async fn adopt(&self, entry: &Attr) -> Result<()> {
        if self.cred.uid == 0 && entry.uid == 0 && self.attr.uid != 0 {
            let owner = SetAttr { uid: Some(self.attr.uid), gid: Some(self.attr.gid), ..SetAttr::default() };
            self.volume.setattr(&self.cred, entry.ino, owner).await?;
        }
        Ok(())
    }

    pub(crate) async fn xattr(&self, ino: Ino, name: &'static str) -> Result<Option<Bytes>> {
        match self.volume.get_xattr(&self.cred, ino, XattrName::parse(name)?).await {
            Err(weft_client::Error::Refused(Refusal::NoXattr)) => Ok(None),
            value => Ok(Some(value?)),
        }
    }

    pub(crate) async fn set_xattr(&self, ino: Ino, name: &'static str, value: Bytes) -> Result<()> {
        Ok(self.volume.set_xattr(&self.cred, ino, XattrName::parse(name)?, value, XattrMode::Set).await?)
    }

    /// The content of an empty file, if it was written at a full quota.
    pub(crate) async fn overflow(&self, ino: Ino) -> Result<Option<Bytes>> {
        self.xattr(ino, OVERFLOW).await
    }

    /// The bytes of a file of metadata, wherever they had room.
    pub(crate) async fn content(&self, file: &File) -> Result<Bytes> {
        match file.read_metadata_at(0, MAX_DOCUMENT_BYTES).await? {
            data if data.is_empty() => Ok(self.overflow(file.ino()).await?.unwrap_or_default()),
            data => Ok(data),
        }
    }

    /// Replaces the content of a file that must keep its inode. It works at a full quota of bytes.
    pub(crate) async fn overwrite(&self, file: &File, data: Bytes) -> Result<()> {
        let write = async { file.write_at(0, data.clone()).await.and(file.sync().await) };
        match write.await.map_err(Error::from) {
            Err(error) if error.is_full() => {
                self.set_xattr(file.ino(), OVERFLOW, data).await?;
                Ok(file.truncate(0).await.map(drop)?)
            }
            written => written,
        }
    }

    /// The content of a file that is only ever replaced whole.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<(Revision, Bytes)>> {
        loop {
            let Some(attr) = found(self.lookup(name).await)? else { return Ok(None) };
            // It may have been replaced since the lookup.
            if let Some(file) = found(self.volume.open(&self.cred, attr.ino, true, false).await)? {
                return Ok(Some(((&attr).into(), self.content(&file).await?)));
            }
        }
    }

    /// Replaces a file atomically and durably.
    pub(crate) async fn write_json(&self, name: &str, expect: Expect, value: &impl Serialize) -> Result<Revision> {
        let data = Bytes::from(serde_json::to_vec(value).expect("the value is JSON"));
        let metadata = FileMetadata::default();
        if data.len() <= MAX_INLINE as usize {
            return self.switch(name, expect, Source::Inline { data, mode: FILE_MODE, metadata }).await;
        }

        let (file, attr) = self.volume.create_tmpfile(&self.cred, self.ino(), FILE_MODE).await?;
        file.write_at(0, data).await?;
        file.sync().await?;
        self.switch(name, expect, Source::Unnamed { ino: attr.ino, metadata }).await
    }

    /// [`Dir::write_json`] for what readers and retention need. A value of up to 64 KiB is stored at a full quota too.
    pub(crate) async fn write_vital(&self, name: &str, expect: Expect, value: &impl Serialize) -> Result<Revision> {
        let refusal = match self.write_json(name, expect, value).await {
            Err(error) if error.is_full() => error,
            written => return written,
        };

        let json = Bytes::from(serde_json::to_vec(value).expect("the value is JSON"));
        if json.len() > MAX_XATTR_VALUE {
            return Err(refusal);
        }
        let metadata = FileMetadata { digest: None, xattrs: vec![(XattrName::parse(OVERFLOW)?, json.clone())] };
        let empty = Source::Inline { data: Bytes::new(), mode: FILE_MODE, metadata };
        match (self.switch(name, expect, empty).await, expect) {
            // Even a replacement needs room in a quota of files. The condition has just held.
            (Err(error), Expect::Entry(revision)) if error.is_full() => self.write_in_place(revision.ino, json).await,
            (written, _) => written,
        }
    }

    /// Replaces a file's content in one step that needs no room in any quota, but has no condition.
    pub(crate) async fn write_in_place(&self, ino: Ino, content: Bytes) -> Result<Revision> {
        self.set_xattr(ino, OVERFLOW, content).await?;
        Ok((&self.volume.truncate(&self.cred, ino, 0, SetAttr::default()).await?).into())
    }

    pub(crate) async fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.switch(to, Expect::Absent, Source::Entry { parent: self.ino(), name: parse(from)? }).await.map(drop)
    }

    pub(crate) async fn remove(&self, name: &str, expect: Expect) -> Result<()> {
        found(self.switch(name, expect, Source::Nothing).await).map(drop)
    }

    pub(crate) async fn switch(&self, name: &str, expect: Expect, source: Source) -> Result<Revision> {
        let switch = Switch { parent: self.ino(), name: parse(name)?, expect, source, note: String::new() };
        Ok((&self.volume.switch(&self.cred, switch).await?).into())
    }
}

fn parse(name: &str) -> Result<Name, Refusal> {
    Name::parse(name.as_bytes().to_vec())
}
