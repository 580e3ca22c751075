//! A repository: its key, its sealed objects and its backups.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use bytes::Bytes;
use prost::Message;
use weft_core::ids::ChunkId;
use weft_core::image::Description;
use weft_core::site::Volume;
use weft_core::time::Timestamp;

use crate::error::{Error, Result, damage};
use crate::format::{BACKUPS, CONFIG, Config, FORMAT, Manifest, PACKS, PackedChunk, Page};
use crate::history::History;
use crate::key::Key;
use crate::seal::{Sealer, random};
use crate::spare::spare_of;
use crate::store::Store;
use crate::transfer::{Transfer, compute};

const KEY_ROUNDS: NonZeroU32 = NonZeroU32::new(200_000).unwrap();
const MAX_KEY_ROUNDS: u32 = 100_000_000;
/// Small objects that are read at the same time.
pub(crate) const READS: usize = 16;

/// An open repository.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Store,
    pub(crate) sealer: Sealer,
}

/// One backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// Unique in the repository. It starts with the time.
    pub id: String,
    /// The moment that it shows.
    pub time: Timestamp,
    /// The cluster, with its volumes.
    pub cluster: Description,
    /// The size of its data and metadata.
    pub bytes: u64,
    /// What it added to the repository, once compressed.
    pub added_bytes: u64,
    /// How many chunks the cluster could not read; a volume without records counts as one. The backup is incomplete
    /// unless this is 0.
    pub unread_chunks: u64,
}

impl Manifest {
    /// The pages of a space.
    pub(crate) fn pages(&self, space: weft_core::ids::SpaceId) -> &[Page] {
        self.parts.iter().find(|part| part.space == space.0).map_or(&[], |part| &part.pages)
    }

    /// Those that the cluster had lost with their metadata group.
    pub(crate) fn volumes_without_records(&self) -> Result<Vec<Volume>> {
        let stored: BTreeSet<u64> =
            self.parts.iter().filter(|part| !part.pages.is_empty()).map(|part| part.space).collect();
        let mut volumes = self.backup("")?.cluster.volumes;
        volumes.retain(|volume| volume.is_live() && !stored.contains(&volume.space.0));
        Ok(volumes)
    }

    pub(crate) fn unread_chunks(&self) -> BTreeSet<ChunkId> {
        self.parts.iter().flat_map(|part| &part.unread).map(PackedChunk::chunk).collect()
    }

    pub(crate) fn backup(&self, id: &str) -> Result<Backup> {
        let newer = |_| Error::Invalid(format!("backup {id} was made by a newer weft"));
        Ok(Backup {
            id: id.into(),
            time: Timestamp::from_nanos(self.time_ns),
            cluster: Description::decode(&self.cluster).map_err(newer)?,
            bytes: self.bytes,
            added_bytes: self.added_bytes,
            unread_chunks: self.unread_chunks,
        })
    }
}

impl Repository {
    /// Checks that a repository can be made in a store.
    ///
    /// # Errors
    /// There is one, or what is left of one.
    pub async fn check_absent(store: &Store) -> Result<()> {
        let location = store.location();
        if damage(store.either(CONFIG, |copy| async move { store.get(&copy).await }).await)?.is_ok() {
            return Err(Error::Invalid(format!("there is a repository at {location} already")));
        }
        if !store.list(BACKUPS).await?.is_empty() || !store.list(PACKS).await?.is_empty() {
            return Err(Error::Invalid(format!(
                "{location} has backups, but has lost its `{CONFIG}`: put a copy of that back"
            )));
        }
        Ok(())
    }

    /// Makes a repository.
    ///
    /// # Errors
    /// There is one already, the key is short, or the store cannot be written.
    pub async fn init(store: Store, key: &Key) -> Result<Repository> {
        key.check_strength()?;
        Repository::check_absent(&store).await?;

        let own_key = zeroize::Zeroizing::new(random::<32>());
        let salt = random::<32>();
        let sealed = Sealer::from_key(key, &salt, KEY_ROUNDS).seal(CONFIG, &*own_key);

        let mut config = Config {
            format: FORMAT,
            salt: hex::encode(salt),
            rounds: KEY_ROUNDS.get(),
            key: hex::encode(sealed),
            checksum: String::new(),
        };
        config.checksum = config.sum();

        let text = Bytes::from(serde_json::to_vec_pretty(&config).expect("it has only strings and numbers"));
        // The store may lack conditional writes, or the reply may have been lost. What it has decides.
        if store.put_new(CONFIG, text.clone()).await.is_err() && damage(store.get(CONFIG).await)?.is_err() {
            store.put(CONFIG, vec![text.clone()]).await?;
        }
        if store.get(CONFIG).await? != text {
            return Err(Error::Invalid(format!("there is a repository at {} already", store.location())));
        }

        store.put(&spare_of(CONFIG), vec![text]).await?;
        Ok(Repository { store, sealer: Sealer::new(*own_key) })
    }

    /// Opens a repository.
    ///
    /// # Errors
    /// There is none, or the key is wrong.
    pub async fn open(store: Store, key: &Key) -> Result<Repository> {
        let objects = &store;
        let config = match store.either(CONFIG, |copy| async move { Config::parse(&objects.get(&copy).await?) }).await {
            Err(Error::Missing(_)) if store.list(BACKUPS).await.map_or(true, |all| all.is_empty()) => {
                return Err(Error::NoRepository(store.location().into()));
            }
            config => config?,
        };
        Ok(Repository { sealer: unlock(&config, key)?, store })
    }

    /// Fails if the whole repository has gone, as when its disk is unmounted. Objects are then not lost.
    pub(crate) async fn require_present(&self) -> Result<()> {
        if self.store.works().await || !self.store.list(BACKUPS).await?.is_empty() {
            return Ok(());
        }
        Err(Error::NoRepository(self.store.location().into()))
    }

    /// The ids of all backups, oldest first.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub async fn ids(&self) -> Result<Vec<String>> {
        Ok(History::load(self).await?.ids())
    }

    /// All backups, oldest first, each with its id. One whose manifest is damaged is an error in the list.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn list(&self) -> Result<Vec<(String, Result<Backup>)>> {
        let mut history = History::load(self).await?;
        // A prune may have removed it meanwhile.
        if history.0.iter().any(|made| matches!(made.manifest, Err(Error::Missing(_)))) {
            history = History::load(self).await?;
        }
        Ok(history.whole()?.0.into_iter().map(|made| (made.id.clone(), made.backup())).collect())
    }

    /// The backup of an id, of the start of just one id, or `latest`.
    ///
    /// # Errors
    /// There is none, or its manifest is damaged.
    pub async fn find(&self, wanted: &str) -> Result<Backup> {
        let id = self.resolve(wanted).await?;
        self.manifest(&id).await?.backup(&id)
    }

    pub(crate) async fn resolve(&self, wanted: &str) -> Result<String> {
        History::load_for(self, wanted, &Transfer::default()).await?.resolve(wanted)
    }

    pub(crate) async fn manifest(&self, id: &str) -> Result<Manifest> {
        self.read_either(&format!("{BACKUPS}/{id}")).await
    }

    pub(crate) async fn read<T: Message + Default + 'static>(&self, name: &str) -> Result<T> {
        self.read_as(name.into(), name).await
    }

    /// Reads an object that is sealed under `label`.
    pub(crate) async fn read_as<T: Message + Default + 'static>(&self, name: String, label: &str) -> Result<T> {
        let sealed = self.store.get_or_damaged(&name).await?;
        let sealer = self.sealer.clone();
        let label = label.to_string();
        compute(move || T::decode(sealer.open(&label, sealed)?).ok()).await.ok_or(Error::Damaged(name))
    }

    pub(crate) async fn seal(&self, label: &str, message: impl Message + 'static) -> Bytes {
        let sealer = self.sealer.clone();
        let label = label.to_string();
        compute(move || sealer.seal(&label, &message.encode_to_vec())).await
    }

    /// Returns the object's size.
    pub(crate) async fn write(&self, name: &str, message: impl Message + 'static, transfer: &Transfer) -> Result<u64> {
        let sealed = self.seal(name, message).await;
        let bytes = sealed.len() as u64;
        transfer.pace(bytes).await;
        self.store.put(name, vec![sealed]).await.map(|()| bytes)
    }
}

/// A name for a new object.
pub(crate) fn new_name() -> String {
    hex::encode(random::<16>())
}

/// Such as `20261230-021500-1f3a09c2`. The last part starts with the milliseconds.
pub(crate) fn new_id(time: Timestamp) -> String {
    let (year, month, day) = time.date();
    let of_day = time.secs.rem_euclid(86_400);
    let clock = format!("{:02}{:02}{:02}", of_day / 3600, of_day / 60 % 60, of_day % 60);
    format!("{year:04}{month:02}{day:02}-{clock}-{:03x}{}", time.nanos / 1_000_000, &hex::encode(random::<3>())[1..])
}

fn unlock(config: &Config, key: &Key) -> Result<Sealer> {
    let damaged = || Error::Damaged(CONFIG.into());
    let rounds = NonZeroU32::new(config.rounds).filter(|rounds| rounds.get() <= MAX_KEY_ROUNDS).ok_or_else(damaged)?;
    let salt = hex::decode(&config.salt).map_err(|_| damaged())?;
    let sealed = hex::decode(&config.key).map_err(|_| damaged())?;

    let own_key = Sealer::from_key(key, &salt, rounds).open(CONFIG, sealed.into()).ok_or(Error::WrongKey)?;
    Ok(Sealer::new(own_key[..].try_into().map_err(|_| damaged())?))
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn in_memory() -> Repository {
        Repository { store: Store::in_memory(), sealer: Sealer::new([7; 32]) }
    }

    fn unlock(text: &[u8], key: &Key) -> Result<Sealer> {
        super::unlock(&Config::parse(text)?, key)
    }

    pub(crate) fn config() -> Vec<u8> {
        let key = hex::encode(Sealer::from_key(&Key::parse(b"right"), &[1], NonZeroU32::MIN).seal(CONFIG, &[7; 32]));
        let mut config = Config { format: FORMAT, salt: "01".into(), rounds: 1, key, checksum: String::new() };
        config.checksum = config.sum();
        serde_json::to_vec(&config).unwrap()
    }

    #[test]
    fn a_wrong_key_is_named() {
        assert!(unlock(&config(), &Key::parse(b"right")).is_ok());
        assert!(matches!(unlock(&config(), &Key::parse(b"wrong")), Err(Error::WrongKey)));
    }

    proptest! {
        #[test]
        fn a_damaged_configuration_is_never_taken_for_a_wrong_key(at: usize, byte: u8) {
            let mut text = config();
            let at = at % text.len();
            text[at] = byte;
            prop_assert!(!matches!(unlock(&text, &Key::parse(b"right")), Err(Error::WrongKey)));
        }
    }
}
