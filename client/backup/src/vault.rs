//! The store of a tier: objects that are encrypted like those of a repository, each authenticated with its name.
//!
//! A random data key encrypts them. The tier's record holds that key and the store's credentials, sealed with the master
//! key, which is only ever in its file.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use weft_core::storage::{Tier, TierId};
use zeroize::Zeroizing;

use crate::cloud::Access;
use crate::cloud::variables::{self, Provider, Variables};
use crate::error::{Error, Result};
use crate::key::Key;
use crate::seal::{Sealer, random};
use crate::store::Store;
use crate::transfer::compute;

/// Part of the format of [`Tier::sealed`], which is the salt and then the sealed JSON of [`Secrets`].
const ROUNDS: NonZeroU32 = NonZeroU32::new(200_000).unwrap();
const SALT_BYTES: usize = 16;

#[derive(Serialize, Deserialize)]
struct Secrets {
    data_key: [u8; 32],
    variables: Variables,
}

impl Secrets {
    fn seal(&self, tier: TierId, key: &Key) -> Bytes {
        let salt = random::<SALT_BYTES>();
        let json = Zeroizing::new(serde_json::to_vec(self).expect("strings and numbers serialise"));
        [&salt[..], &Sealer::from_key(key, &salt, ROUNDS).seal(&tier.to_string(), &json)].concat().into()
    }

    fn open(tier: &Tier, key: &Key) -> Result<Secrets> {
        let json = tier.sealed.split_at_checked(SALT_BYTES).and_then(|(salt, sealed)| {
            Sealer::from_key(key, salt, ROUNDS).open(&tier.id.to_string(), Bytes::copy_from_slice(sealed))
        });
        json.and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(|| wrong_key(tier.key_file.as_ref()))
    }
}

fn wrong_key(path: &Path) -> Error {
    Error::Invalid(format!("{} is not the tier's key", path.display()))
}

/// An open store of a tier.
pub struct Vault {
    store: Store,
    sealer: Sealer,
    key_file: PathBuf,
    key: Key,
}

impl Vault {
    /// A tier with a new id and data key, and with the credentials for `url` that this process's environment has.
    ///
    /// # Errors
    /// The key is too short, or a file of certificate authorities cannot be read.
    pub fn new_tier(url: &str, key: &Key) -> Result<Tier> {
        key.check_strength()?;

        let mut tier = Tier::default();
        // The top bit keeps it apart from the ids of volumes, with which it shares a chunk server's cache.
        tier.id = TierId(u64::from_be_bytes(random()) | 1 << 63);
        tier.url = url.into();
        tier.sealed = Secrets { data_key: random(), variables: environment(url)? }.seal(tier.id, key);
        Ok(tier)
    }

    /// Whether this process's environment has credentials for `url`.
    pub fn has_credentials(url: &str) -> bool {
        Provider::of(url).is_some_and(|provider| provider.has_credentials(&provider.environment()))
    }

    /// Whether this process's environment has any variable for `url`, a credential or a setting.
    pub fn has_variables(url: &str) -> bool {
        Provider::of(url).is_some_and(|provider| !provider.environment().is_empty() || !provider.cleared().is_empty())
    }

    /// Why this process's environment has no credentials for `url`, although it seems to.
    pub fn unsupported_credentials(url: &str) -> Option<String> {
        Provider::of(url).and_then(|provider| provider.unsupported(&provider.environment()))
    }

    /// Checks that the credentials for `url` in this process's environment last. Returns the date on which they
    /// expire, if they state one.
    ///
    /// # Errors
    /// They are valid for hours only.
    pub fn check_credentials(url: &str) -> Result<Option<String>> {
        let Some(provider) = Provider::of(url) else { return Ok(None) };
        let variables = provider.environment();

        match provider.token(&variables) {
            None => Ok(provider.expiry(&variables)),
            Some(name) => Err(Error::Invalid(format!(
                "the credentials with {name} are temporary, and cold data would be offline once they expire: use \
                 permanent ones, or pass --instance-credentials"
            ))),
        }
    }

    /// Seals a tier's data key with `new` in place of `old`. The variables of this process's environment replace the
    /// tier's: each setting by itself, and the credentials as a whole. An empty one removes a setting.
    ///
    /// # Errors
    /// `old` is not the tier's key, or `new` is too short.
    pub fn reseal(tier: &mut Tier, old: &Key, new: &Key) -> Result<()> {
        new.check_strength()?;

        let mut secrets = Secrets::open(tier, old)?;
        if let Some(provider) = Provider::of(&tier.url) {
            provider.remove(&mut secrets.variables, &provider.cleared());
            provider.overlay(&mut secrets.variables, environment(&tier.url)?);
        }
        tier.sealed = secrets.seal(tier.id, new);
        Ok(())
    }

    /// Drops a tier's credentials, and lets each node ask its machine's metadata service for some.
    ///
    /// # Errors
    /// `key` is not the tier's key.
    pub fn use_instance_credentials(tier: &mut Tier, key: &Key) -> Result<()> {
        let mut secrets = Secrets::open(tier, key)?;
        if let Some(provider) = Provider::of(&tier.url) {
            provider.remove_credentials(&mut secrets.variables);
        }

        tier.may_ask_metadata = true;
        tier.sealed = secrets.seal(tier.id, key);
        Ok(())
    }

    /// Reads the key file, and prepares the store's client. Blocks for a moment.
    ///
    /// # Errors
    /// The key is missing or wrong, there are no credentials, or the directory does not exist.
    pub fn open(tier: &Tier) -> Result<Vault> {
        let key_file = PathBuf::from(&tier.key_file);
        let key = Key::read(&key_file)?;
        let Secrets { data_key, variables } = Secrets::open(tier, &key)?;

        let access = Access { may_ask_metadata: tier.may_ask_metadata, variables, is_interactive: true };
        let store = Store::open_with(&tier.url, &access).map_err(|error| match error {
            Error::NoRepository(location) => gone(&location),
            error => error,
        })?;
        Ok(Vault { store, sealer: Sealer::new(data_key), key_file, key })
    }

    /// Checks that the key file still holds the key. Blocks.
    ///
    /// # Errors
    /// It does not.
    pub fn check_key(&self) -> Result<()> {
        if Key::read(&self.key_file)?.0 == self.key.0 { Ok(()) } else { Err(wrong_key(&self.key_file)) }
    }

    /// Writes an object, whole and durably.
    ///
    /// # Errors
    /// The store failed.
    pub async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        self.require_directory()?;
        let sealed = self.crypt(name, move |sealer, name| sealer.seal(name, &data)).await;
        self.store.put(name, vec![sealed]).await
    }

    /// Reads an object.
    ///
    /// # Errors
    /// `Missing`, `Damaged`, `Archived`, or the store failed.
    pub async fn get(&self, name: &str) -> Result<Bytes> {
        self.require_directory()?;
        let sealed = self.store.get(name).await?;
        self.crypt(name, move |sealer, name| sealer.open(name, sealed)).await.ok_or_else(|| Error::Damaged(name.into()))
    }

    /// Checks that an object exists, and is not archived.
    ///
    /// # Errors
    /// `Missing`, `Archived`, or the store failed.
    pub async fn find(&self, name: &str) -> Result<()> {
        if self.is_bucket() { self.store.probe(name).await } else { self.store.find(name).await }
    }

    /// Whether it is an object store, whose client times out on silence and repeats requests.
    pub fn is_bucket(&self) -> bool {
        !self.store.is_directory()
    }

    /// Whether requests are waiting because the store has asked for fewer.
    pub fn is_throttled(&self) -> bool {
        self.store.is_throttled()
    }

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// The store failed.
    pub async fn delete(&self, name: &str) -> Result<()> {
        self.require_directory()?;
        self.store.delete(name).await
    }

    /// The names in a directory, without the directory.
    pub fn list(&self, directory: &str) -> BoxStream<'static, Result<String>> {
        self.store.names(directory)
    }

    /// The stored sizes of the objects in a directory, by their names without the directory.
    ///
    /// # Errors
    /// The store failed.
    pub async fn sizes(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        self.require_directory()?;
        let listed = self.store.list(directory).await?;
        Ok(listed.into_iter().map(|(name, object)| (name, object.bytes)).collect())
    }

    fn require_directory(&self) -> Result<()> {
        if self.store.is_gone() { Err(gone(self.store.location())) } else { Ok(()) }
    }

    /// A chunk takes milliseconds, which the threads that serve requests cannot spare.
    async fn crypt<T: Send + 'static>(&self, name: &str, work: impl FnOnce(&Sealer, &str) -> T + Send + 'static) -> T {
        let sealer = self.sealer.clone();
        let name = name.to_string();
        compute(move || work(&sealer, &name)).await
    }
}

/// This process's variables for `url`, in a form that works on other machines.
fn environment(url: &str) -> Result<Variables> {
    let mut variables = Provider::of(url).map(Provider::environment).unwrap_or_default();
    variables::embed_authorities(&mut variables)?;
    Ok(variables)
}

fn gone(location: &str) -> Error {
    Error::Invalid(format!("the directory {location} does not exist"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn objects_are_bound_to_their_names_and_outlive_a_change_of_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let old = Key::generate(&path("old")).unwrap();
        let mut tier = Vault::new_tier(dir.path().to_str().unwrap(), &old).unwrap();
        tier.key_file = path("old").display().to_string();

        let vault = Vault::open(&tier).unwrap();
        vault.put("d/a", Bytes::from("a plain secret")).await.unwrap();
        std::fs::copy(path("d/a"), path("d/b")).unwrap();
        assert!(!std::fs::read(path("d/a")).unwrap().windows(6).any(|part| part == b"secret"));
        assert!(matches!(vault.get("d/b").await, Err(Error::Damaged(_))));
        assert!(matches!(vault.get("d/c").await, Err(Error::Missing(_))));

        Vault::reseal(&mut tier, &old, &Key::generate(&path("new")).unwrap()).unwrap();
        assert!(Vault::open(&tier).is_err_and(|error| error.to_string().ends_with("is not the tier's key")));
        tier.key_file = path("new").display().to_string();
        assert_eq!(Vault::open(&tier).unwrap().get("d/a").await.unwrap(), "a plain secret");

        std::fs::write(path("old"), "another key of some length").unwrap();
        assert!(vault.check_key().is_err());
    }
}
