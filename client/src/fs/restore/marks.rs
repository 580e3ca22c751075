//! Marks the copies of versions, runs, logged models and log topics, so that a policy that becomes strict finds them.
//!
//! A mark goes on the topmost new directory or file, before that has any data.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_core::access::guard::COPY_XATTR_PREFIX;
use weft_core::governance::hints::Birth;
use weft_core::ids::Ino;
use weft_core::name::{Name, XattrName};
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::op::XattrMode;
use weft_core::refusal::{Reason, Refusal};

use super::Job;
use crate::Result;
use crate::governance::{Change, is_too_new};
use crate::releases::{MANIFEST, is_version};

pub(super) type Marks = BTreeSet<XattrName>;

impl Job<'_> {
    /// The marks for whatever is copied out of a directory. A run, logged model or topic is recognised only with its
    /// `name`: a copy that keeps that name and its document needs no mark.
    pub(super) async fn marks_of(&self, dir: &Attr, name: Option<&Name>) -> Result<Marks> {
        let cred = &self.fs.cred;
        let mut marks = Marks::new();
        if dir.kind != Kind::Directory || !self.fs.client.is_authenticated() {
            return Ok(marks);
        }

        if dir.xattr_list > 0 && !is_version(dir) {
            for xattr in self.then.list_xattr(cred, dir.ino).await? {
                if xattr.starts_with(COPY_XATTR_PREFIX.as_bytes()) {
                    marks.insert(XattrName::parse(xattr)?);
                }
            }
        }
        if self.is_product(dir, name).await? {
            marks.insert(XattrName::parse(format!("{COPY_XATTR_PREFIX}{}", Birth::from(dir)))?);
        }
        Ok(marks)
    }

    pub(super) async fn mark(&self, copy: Ino, marks: &Marks) -> Result<()> {
        if !marks.is_empty() {
            match Box::pin(self.fs.client.govern(Change::NoteUnindexed)).await {
                Err(error) if !is_too_new(&error) => return Err(error),
                _ => {}
            }
        }

        for mark in marks {
            self.now.set_xattr(&self.fs.cred, copy, mark.clone(), Bytes::new(), XattrMode::Set).await?;
        }
        Ok(())
    }

    /// An erased version does not count, since its copy gets no data.
    async fn is_product(&self, dir: &Attr, name: Option<&Name>) -> Result<bool> {
        if is_version(dir) {
            let governing = self.then.governing(&self.fs.cred, &[dir.ino]).await?.pop().flatten();
            return Ok(governing.is_none_or(|governing| !governing.is_erased) && self.has_entry(dir, MANIFEST).await?);
        }

        let Some(name) = name else { return Ok(false) };
        self.has_entry(dir, document_in(name.as_bytes())).await
    }

    async fn has_entry(&self, dir: &Attr, name: &'static str) -> Result<bool> {
        let name = Name::parse(name)?;
        match self.then.lookup(&self.fs.cred, dir.ino, name).await {
            Err(error) if error.refusal() == Some(&Refusal::NoEntry) || error.reason() == Reason::Erased => Ok(false),
            found => found.map(|_| true),
        }
    }
}

/// The file that makes a directory of this name a product.
fn document_in(name: &[u8]) -> &'static str {
    let is_id = |id: &[u8]| id.len() == 32 && id.iter().all(u8::is_ascii_hexdigit);
    match name {
        [b'm', b'-', id @ ..] if is_id(id) => "model.json",
        id if is_id(id) => "run.json",
        _ => "weft-served.json",
    }
}
