//! What the operator of a drill has stored, and every id that the cluster has given out for it.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt};
use weft_client::fs::Fs;
use weft_client::{Client, ConnectOptions, Cred, Credential, Error, Name, NewUser, Refusal, Volume};
use weft_core::limits::MAX_INLINE;
use weft_core::machine;

use super::machines::Machines;
use super::unavailable;
use crate::invariants::ids::Names;
use crate::run::Violation;
use crate::trust;

const INVARIANT: &str = "acknowledged data reads back unchanged";
/// The name of each volume's snapshot.
const SNAPSHOT: &str = "s";

/// The part of a ledger that goes back with the cluster's disks.
#[derive(Clone, Default)]
pub(super) struct Contents {
    volumes: Vec<String>,
    files: BTreeMap<String, Bytes>,
    /// The volumes whose snapshot is protected.
    protected: Vec<String>,
}

impl Contents {
    pub(super) fn newest_volume(&self) -> &str {
        self.volumes.last().expect("files have been written")
    }

    /// Adds files that another client has written.
    pub(super) fn add(&mut self, files: BTreeMap<String, Bytes>) {
        self.files.extend(files);
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) contents: Contents,
    /// The replication factor of new volumes, if it is not the site's.
    pub(super) replication: Option<u8>,
    names: Names,
    /// Makes the name of each thing, and the length of each chunk, unique.
    serial: u32,
}

impl Ledger {
    /// Creates a volume, writes files to it and to all others, and takes a snapshot. Returns the number of files.
    pub(super) async fn write(
        &mut self,
        client: &Client,
        machines: &Machines,
        rng: &mut SmallRng,
    ) -> Result<u64, Violation> {
        let name = self.new_name("v");
        let replication = self.replication.unwrap_or(machines.site.replication);
        let created = client.create_volume(&name, replication, Some(format!("/{name}").as_bytes())).await;
        let created = created.map_err(unavailable)?;
        self.names.note("volume", created.id(), &name)?;
        self.names.note("space", created.info().space, &name)?;
        self.contents.volumes.push(name.clone());

        let fs = Fs::new(client.clone(), Cred::root());
        let mut written = 0;
        for name in self.contents.volumes.clone() {
            let volume = client.volume(&name).await.map_err(unavailable)?;
            for is_inline in [true, false] {
                let path = format!("/{name}/{}", self.new_name("f"));
                let mut data =
                    vec![0; if is_inline { rng.random_range(1..100) } else { (MAX_INLINE + self.serial) as usize }];
                rng.fill_bytes(&mut data);
                fs.write(&path, &data).await.map_err(unavailable)?;

                let ino = fs.metadata(&path).await.map_err(unavailable)?.ino;
                self.names.note("inode", format!("{ino} of {name}"), &path)?;
                self.contents.files.insert(path, data.into());
                written += 1;
            }
            self.note_chunks(&volume, machines)?;
        }

        self.take_snapshot(&created, &name).await.map_err(unavailable)?;
        Ok(written)
    }

    /// Leaves one of the volume's files in a snapshot only.
    async fn take_snapshot(&mut self, volume: &Volume, name: &str) -> Result<(), Error> {
        volume.take_snapshot(&Cred::root(), Name::parse(SNAPSHOT)?, &[]).await?;

        let prefix = format!("/{name}/");
        let is_chunk = |(path, data): &(&String, &Bytes)| path.starts_with(&prefix) && data.len() > MAX_INLINE as usize;
        let (path, _) = self.contents.files.iter().find(is_chunk).expect("one was just written");
        let (path, data) = self.contents.files.remove_entry(&path.clone()).expect("it was just found");
        let file = &path[prefix.len()..];
        volume.unlink(&Cred::root(), weft_client::Ino::ROOT, Name::parse(file.as_bytes().to_vec())?).await?;
        self.contents.files.insert(format!("{prefix}.snapshot/{SNAPSHOT}/{file}"), data);
        Ok(())
    }

    /// Protects the snapshot of the newest volume.
    pub(super) async fn protect(&mut self, client: &Client) -> Result<(), Error> {
        let name = self.contents.newest_volume().to_string();
        client.volume(&name).await?.protect_snapshot(&Cred::root(), Name::parse(SNAPSHOT)?, true).await?;
        self.contents.protected.push(name);
        Ok(())
    }

    fn note_chunks(&mut self, volume: &Volume, machines: &Machines) -> Result<(), Violation> {
        let info = volume.info();
        for records in machines.states.iter().filter_map(|state| state.records.group(info.group)) {
            for chunk in machine::named_chunks(&*records, info.space, None, 1000).map_err(unavailable)? {
                self.names.note("chunk", chunk.chunk, &format!("{} bytes", chunk.len))?;
            }
        }
        Ok(())
    }

    /// Adds a user, in a cluster with TLS.
    pub(super) async fn add_user(&mut self, client: &Client) -> Result<Option<Credential>, Violation> {
        if !client.is_authenticated() {
            return Ok(None);
        }

        let name = self.new_name("u");
        let new = NewUser { name: name.clone(), ..NewUser::default() };
        let (user, credential) = client.add_user(new).await.map_err(unavailable)?;
        self.names.note("user", user.principal.id.0, &name)?;
        Ok(Some(credential))
    }

    /// Reads every file back. Returns their number.
    pub(super) async fn check(&self, client: &Client) -> Result<u64, Violation> {
        let fs = Fs::new(client.clone(), Cred::root());
        for (path, expected) in &self.contents.files {
            let what = match fs.read(path).await {
                Ok(found) if found == expected => continue,
                Ok(found) => format!("{path} has {} other bytes", found.len()),
                Err(error) => error.to_string(),
            };
            return Err(Violation { invariant: INVARIANT, what });
        }

        for name in &self.contents.protected {
            let volume = client.volume(name).await.map_err(unavailable)?;
            let snapshots = volume.snapshots(&Cred::root()).await.map_err(unavailable)?;
            if !snapshots.iter().any(|snapshot| snapshot.protected) {
                return Err(Violation { invariant: INVARIANT, what: format!("{name} has no protected snapshot") });
            }
        }
        Ok(self.contents.files.len() as u64)
    }

    /// Checks that the cluster has no file or volume that only a `discarded` history had.
    pub(super) async fn check_gone(&self, client: &Client, discarded: &Contents) -> Result<(), Violation> {
        let is_left = |what: &str| Violation { invariant: INVARIANT, what: format!("discarded {what} exists") };
        let fs = Fs::new(client.clone(), Cred::root());
        for path in discarded.files.keys().filter(|path| !self.contents.files.contains_key(*path)) {
            if fs.try_exists(path).await.map_err(unavailable)? {
                return Err(is_left(path));
            }
        }

        for volume in client.volumes().await.map_err(unavailable)? {
            if discarded.volumes.contains(&volume.name) && !self.contents.volumes.contains(&volume.name) {
                return Err(is_left(&volume.name));
            }
        }
        Ok(())
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.serial += 1;
        format!("{prefix}{}", self.serial)
    }
}

/// Checks that the cluster refuses the credential of a user that it has forgotten.
pub(super) async fn check_refused(credential: &Credential, machines: &Machines) -> Result<(), Violation> {
    let what = match Client::connect(ConnectOptions::new(machines.addrs()), trust::holding(credential)).await {
        Err(Error::Refused(Refusal::NotTrusted { .. })) => return Ok(()),
        Err(error) => return Err(unavailable(error)),
        Ok(_) => "a forgotten user's credential is accepted".into(),
    };
    Err(Violation { invariant: crate::invariants::ids::INVARIANT, what })
}
