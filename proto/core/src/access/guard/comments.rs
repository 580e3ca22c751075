//! The comments on a version are for the users who may read its manifest.

use super::ledger::{MANIFEST, descend};
use super::{ErasureFilter, Judge, seen, split};
use crate::governance::hints::Birth;
use crate::ids::{Epoch, Ino};
use crate::namespace::comments::{self, Comment};
use crate::namespace::fail::Fail;
use crate::namespace::records;
use crate::refusal::Refusal;
use crate::view::ViewError;

impl Judge<'_> {
    /// The directory of a version that the caller may comment on.
    ///
    /// # Errors
    /// The store failed.
    pub fn may_comment(&self, ledger: Ino, version: u64) -> Result<Result<Ino, Refusal>, ViewError> {
        split(self.commented_version(None, ledger, version))
    }

    /// The comments on a version, oldest first.
    ///
    /// # Errors
    /// The store failed.
    pub fn comments(
        &self,
        epoch: Option<Epoch>,
        ledger: Ino,
        version: u64,
    ) -> Result<Result<Vec<Comment>, Refusal>, ViewError> {
        let list = || -> Result<Vec<Comment>, Fail> {
            let dir = self.commented_version(epoch, ledger, version)?;
            let layers = seen(self.view, self.volume, epoch)?;
            Ok(comments::list(&layers, self.volume, dir)?)
        };
        split(list())
    }

    /// An erased version counts as absent: its manifest stays readable, but comments may quote its data.
    fn commented_version(&self, epoch: Option<Epoch>, ledger: Ino, version: u64) -> Result<Ino, Fail> {
        let layers = seen(self.view, self.volume, epoch)?;
        let dir = descend(&layers, self.volume, ledger, &[&version.to_string()])?.ok_or(Refusal::NoEntry)?;
        let manifest = descend(&layers, self.volume, dir, &[MANIFEST])?.ok_or(Refusal::NoEntry)?;
        if !self.inspect_at(epoch, manifest)?.is_some_and(|found| found.readable) {
            return Err(Refusal::Denied.into());
        }

        let birth = Birth { ino: dir, time: records::inode(&layers, self.volume, dir)?.btime };
        if let Some(erased) = ErasureFilter::of(self.view, self.volume)?
            && erased.has(birth)?
        {
            return Err(Refusal::NoEntry.into());
        }
        Ok(dir)
    }
}
