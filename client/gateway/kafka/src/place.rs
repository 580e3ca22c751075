//! Where the gateways keep their shared state, and how that follows a rollback or a failover.
//!
//! It is beside the topics, so that a snapshot or a mirror holds the groups' offsets too. The gateways of a mirror keep
//! theirs on the local site, until the mirror is promoted.

use weft_client::{Expect, Ino, VolumeId};

use crate::Code;
use crate::dir::Dir;
use crate::error::{Error, Result, found};
use crate::group::{Stored, file_name};
use crate::topic::{Topics, shown};

const STATE: &str = ".@kafka";

/// What the path of the topics leads to. A gateway starts again when that changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    volume: VolumeId,
    dir: Ino,
    is_read_only: bool,
}

impl Topics {
    /// `None` if the directory of the topics does not exist.
    pub(crate) async fn place(&self) -> Result<Option<Place>> {
        let Some(root) = found(Dir::open(&self.fs, self.path("").trim_end_matches('/')).await)? else {
            return Ok(None);
        };
        Ok(Some(Place { volume: root.volume.id(), dir: root.ino(), is_read_only: shown(&root).await?.is_some() }))
    }

    /// Creates the directory of the topics, unless the volume that held it `before` has left the path. A directory in the
    /// root volume would block that volume's junction, and take records outside its policies and quota.
    pub(crate) async fn create_directory(&self, before: Option<Place>) -> Result<()> {
        let path = self.path("");
        if let Some(before) = before
            && self.place().await?.is_none()
        {
            let root = Dir::open(&self.fs, "/").await?.volume.id();
            if before.volume != root && self.nearest_volume().await? == root {
                let why = format!("the volume of {path} is gone: bring it back, or create that directory");
                return Err(Error::new(Code::InvalidConfig, why));
            }
        }
        Ok(self.fs.create_dir_all(path).await?)
    }

    /// The volume of the deepest directory that exists on the way to the topics.
    async fn nearest_volume(&self) -> Result<VolumeId> {
        let path = self.path("");
        let mut rest = path.trim_end_matches('/');
        while let Some((parent, _)) = rest.rsplit_once('/') {
            if let Some(dir) = found(Dir::open(&self.fs, rest).await)? {
                return Ok(dir.volume.id());
            }
            rest = parent;
        }
        Ok(Dir::open(&self.fs, "/").await?.volume.id())
    }

    /// The directory of the gateways' shared state.
    pub(crate) async fn state_path(&self) -> Result<String> {
        let Some(local) = self.local_state_path() else { return Ok(self.path(STATE)) };
        let is_local =
            self.place().await?.is_some_and(|place| place.is_read_only) || self.fs.try_exists(&local).await?;
        Ok(if is_local { local } else { self.path(STATE) })
    }

    /// Creates the directory of the gateways' state. Its mode masks the writers that a default ACL names.
    pub(crate) async fn create_state(&self, path: &str) -> Result<()> {
        if self.fs.try_exists(path).await? {
            return Ok(());
        }
        if let Some(parent) = std::path::Path::new(path).parent() {
            self.fs.create_dir_all(parent).await?;
        }

        match self.fs.create_dir_with(path, 0o755).await {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
            created => Ok(created?),
        }
    }

    /// `None` for topics in the root directory, which is never a mirror.
    fn local_state_path(&self) -> Option<String> {
        let name = urlencoding::encode(self.path("").trim_matches('/')).into_owned();
        (!name.is_empty()).then(|| format!("/.kafka/{name}"))
    }

    /// Moves the groups of a promoted mirror into its volume, beside those of its former source. Where both have an
    /// offset, that of this site counts. The local state stays in use unless all of this succeeds.
    pub(crate) async fn move_state_in(&self, place: Place) -> Result<()> {
        let Some(path) = self.local_state_path().filter(|_| !place.is_read_only) else { return Ok(()) };
        let Some(local) = found(Dir::open(&self.fs, &path).await)? else { return Ok(()) };

        self.create_state(&self.path(STATE)).await?;
        let state = Dir::open(&self.fs, &self.path(STATE)).await?;
        if state.attr.uid != local.attr.uid && state.attr.uid != 0 {
            let why = format!("{} belongs to another user: give it to the gateway's", self.path(STATE));
            return Err(Error::new(Code::InvalidConfig, why));
        }
        state.volume.access(&state.cred, state.ino(), weft_core::access::WRITE).await?;

        let from = Stored::directory(&local).await?;
        let to = Stored::directory(&state).await?;
        for group in Stored::names(&from).await? {
            let Some((_, own)) = Stored::read(&from, &group).await? else { continue };
            let (revision, theirs) = Stored::read(&to, &group).await?.unzip();
            let merged = own.over(theirs.unwrap_or_default());
            to.write_json(&file_name(&group)?, revision.map_or(Expect::Absent, Expect::Entry), &merged).await?;
        }

        // In one step, so that no gateway finds a part of it.
        let moved = format!("{path}.moved-{:08x}", rand::random::<u32>());
        self.fs.rename(&path, &moved).await?;
        Ok(self.fs.remove_dir_all(&moved).await?)
    }
}
