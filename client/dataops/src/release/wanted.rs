//! Decides by a release's manifest whether it needs one copy of a version. Clones and kept volumes have others.

use weft_client::{File, Found, Ino, Refusal, Timestamp, Volume};

use super::erase::permitted;
use super::ledger::Ledger;
use super::{Info, MANIFEST, ReleaseId};
use crate::error::{At, Error, Result};
use crate::path::{join, name};

/// The version whose dependents are sought.
pub(super) struct Wanted<'a> {
    pub(super) ledger: &'a Ledger,
    pub(super) version: u64,
    /// Its directory.
    pub(super) dir: Ino,
    /// The birth time of that, unless it is gone.
    pub(super) born: Option<Timestamp>,
    /// `None` if its manifest cannot be read.
    pub(super) digest: Option<String>,
}

/// What a release has to do with the wanted version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    /// There is no such release.
    Gone,
    /// It does not name the version.
    Unrelated,
    /// It needs a copy of the version in another volume.
    OtherCopy,
    /// It needs this one.
    ThisCopy,
    /// This user may not read its manifest, or cannot parse it.
    Unreadable,
}

impl Use {
    /// Whether the version must stay for it.
    pub(super) fn counts(self) -> bool {
        matches!(self, Use::ThisCopy | Use::Unreadable)
    }

    fn of_error(error: Error) -> Result<Use> {
        match error {
            Error::Corrupt(_) | Error::NewerFormat(_) => Ok(Use::Unreadable),
            error if error.refusal() == Some(&Refusal::Denied) => Ok(Use::Unreadable),
            error if error.is_absent() => Ok(Use::Gone),
            error => Err(error),
        }
    }
}

impl<'a> Wanted<'a> {
    pub(super) async fn of(ledger: &'a Ledger, version: u64) -> Result<Wanted<'a>> {
        let dir = ledger.version_dir(version).await?;
        let digest = permitted(ledger.digest(version).await)?.flatten();
        Ok(Wanted { ledger, version, dir: dir.ino, born: Some(dir.btime), digest })
    }

    /// By the version of a ledger.
    pub(super) async fn use_by_version(&self, volume: &Volume, ledger: Ino, version: u64) -> Result<Use> {
        match self.lookup(volume, ledger, &version.to_string()).await {
            Ok(tree) => self.use_by(volume, tree).await,
            Err(error) => Use::of_error(error),
        }
    }

    /// By the release, or the staged tree, in a directory.
    pub(super) async fn use_by(&self, volume: &Volume, tree: Ino) -> Result<Use> {
        let info = match self.read_manifest(volume, tree).await {
            Ok(info) => info,
            Err(error) => return Use::of_error(error),
        };

        let mut found = Use::Unrelated;
        for id in info.dependencies() {
            if id.version != self.version || self.digest.as_ref().is_some_and(|digest| *digest != id.digest) {
                continue;
            }
            if !self.leads_to_other_copy(id, volume).await? {
                return Ok(Use::ThisCopy);
            }
            found = Use::OtherCopy;
        }
        Ok(found)
    }

    pub(super) async fn open_manifest(&self, volume: &Volume, tree: Ino) -> Result<File> {
        let manifest = self.lookup(volume, tree, MANIFEST).await?;
        volume.open(self.ledger.fs.cred(), manifest, true, false).await.at(&volume.info().name)
    }

    async fn read_manifest(&self, volume: &Volume, tree: Ino) -> Result<Info> {
        let file = self.open_manifest(volume, tree).await?;
        Ok(Info::read_file(&file, &format!("a manifest in volume {}", volume.info().name)).await?.0)
    }

    async fn lookup(&self, volume: &Volume, dir: Ino, entry: &str) -> Result<Ino> {
        match volume.lookup(self.ledger.fs.cred(), dir, name(entry)?).await.at(&volume.info().name)? {
            Found::Inode(attr) => Ok(attr.ino),
            Found::Junction(_) => Err(Error::NotFound(format!("{entry} is a junction"))),
        }
    }

    /// Whether the path that a release in `user` names has another copy, which its hint protects as well. Otherwise
    /// every copy stays. After a promotion, a release also needs the copy that has come with it.
    async fn leads_to_other_copy(&self, input: &ReleaseId, user: &Volume) -> Result<bool> {
        let Ledger { fs, volume, path, .. } = self.ledger;
        if input.path == *path {
            return Ok(false);
        }
        let named = match fs.locate(join(&input.path, input.version)).await.map_err(Error::from) {
            Err(error) if error.is_absent() || error.is_denied() => return Ok(false),
            named => named?,
        };

        let own = volume.info();
        let other = named.volume.info();
        let is_copy = named.found.ino == self.dir && self.born.is_none_or(|born| born == named.found.btime);
        let were_promoted_together = other.slot > own.slot && user.id() == own.id;
        Ok(is_copy
            && named.volume.is_live()
            && other.space == own.space
            && !named.volume.is_same(volume)
            && !were_promoted_together)
    }
}
