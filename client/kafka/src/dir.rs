//! A directory by inode number, with the few calls that topics, logs and groups need.

use bytes::Bytes;
use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::{
    Attr, Cred, Expect, File, FileMetadata, Found, Ino, Name, Refusal, Revision, SetAttr, Source, Switch, Volume,
};
use weft_core::limits::{MAX_INLINE, MAX_READDIR};

use crate::error::{Result, found};

/// The most that is read of a file of metadata.
const MAX_DOCUMENT_BYTES: usize = 32 << 20;
pub(crate) const FILE_MODE: u16 = 0o644;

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
        let dir = fs.locate(format!("{path}/.")).await?;
        Ok(Dir { volume: dir.volume, attr: dir.found, cred: fs.cred().clone() })
    }

    pub(crate) fn ino(&self) -> Ino {
        self.attr.ino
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
        let (mut all, mut after) = (Vec::new(), None);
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
        if fresh && attr.uid == 0 && self.attr.uid != 0 {
            let owner = SetAttr { uid: Some(self.attr.uid), gid: Some(self.attr.gid), ..SetAttr::default() };
            file.setattr(&self.cred, owner).await?;
        }
        Ok(file)
    }

    /// The content of a file that is only ever replaced whole.
    pub(crate) async fn read(&self, name: &str) -> Result<Option<(Revision, Bytes)>> {
        loop {
            let Some(attr) = found(self.lookup(name).await)? else { return Ok(None) };
            // It may have been replaced since the lookup.
            if let Some(file) = found(self.volume.open(&self.cred, attr.ino, true, false).await)? {
                return Ok(Some(((&attr).into(), file.read_at(0, MAX_DOCUMENT_BYTES).await?)));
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

    pub(crate) async fn remove(&self, name: &str, expect: Expect) -> Result<()> {
        found(self.switch(name, expect, Source::Nothing).await).map(drop)
    }

    async fn switch(&self, name: &str, expect: Expect, source: Source) -> Result<Revision> {
        let switch = Switch { parent: self.ino(), name: parse(name)?, expect, source, note: String::new() };
        Ok((&self.volume.switch(&self.cred, switch).await?).into())
    }
}

fn parse(name: &str) -> Result<Name, Refusal> {
    Name::parse(name.as_bytes().to_vec())
}
