//! Tiers, and the rules that send chunks there.

use std::fmt;

use bytes::Bytes;

use super::Directory;
use crate::ids::{ChunkId, ClientId, SiteId, SpaceId};
use crate::namespace::fail::Fail;
use crate::refusal::Refusal;
use crate::site::records;
use crate::view::Overlay;
use crate::{codec, keys};

/// The most tiers, and the most records of them, deleted ones included.
const MAX_TIERS: usize = 16;
const MAX_RECORDS: usize = 256;
/// The most bytes in the record of one.
const MAX_BYTES: u64 = 16 << 10;

/// A random number that identifies a tier, also in its store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TierId(pub u64);

impl fmt::Display for TierId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl TierId {
    /// The object that shows a node that it has the right store and key.
    pub fn marker(self) -> String {
        format!("{self}/marker")
    }

    /// The directory of all objects of a cluster.
    pub fn prefix(self, site: SiteId) -> String {
        format!("{self}/{}", site.0)
    }

    /// The directory of a space's objects. A restored cluster has another site id, so it never deletes its origin's.
    pub fn directory(self, site: SiteId, space: SpaceId) -> String {
        format!("{self}/{}/{}", site.0, space.0)
    }

    /// The object that holds one copy of a chunk.
    pub fn object(self, site: SiteId, space: SpaceId, chunk: ChunkId, copy: ChunkId) -> String {
        let directory = self.directory(site, space);
        format!("{directory}/{:x}-{:x}-{:x}-{:x}", chunk.client.0, chunk.counter, copy.client.0, copy.counter)
    }

    /// The chunk and the copy in the last part of an [object's](TierId::object) name.
    pub fn parse_object(name: &str) -> Option<(ChunkId, ChunkId)> {
        let numbers: Vec<u64> =
            name.split('-').map(|part| u64::from_str_radix(part, 16).ok()).collect::<Option<_>>()?;
        let [a, b, c, d] = numbers[..] else { return None };

        let id = |client, counter| ChunkId { client: ClientId(client), counter };
        (format!("{a:x}-{b:x}-{c:x}-{d:x}") == name).then(|| (id(a, b), id(c, d)))
    }
}

/// An object store for cold chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tier {
    /// Its identity.
    pub id: TierId,
    /// Its name.
    pub name: String,
    /// An absolute directory, or the URL of a bucket and a prefix.
    pub url: String,
    /// The path of the master key on every node.
    pub key_file: String,
    /// The data key and the store's credentials, encrypted with the master key.
    pub sealed: Bytes,
    /// Whether nodes may ask their machine's metadata service for credentials.
    pub may_ask_metadata: bool,
    /// The most that each chunk server caches.
    pub cache_bytes: u64,
    /// Whether it is deleted.
    pub is_deleted: bool,
}

impl Tier {
    /// # Errors
    /// No tier can have this name.
    pub fn check_name(name: &str) -> Result<(), Refusal> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if (1..=64).contains(&name.len()) && name.bytes().all(is_plain) && !name.eq_ignore_ascii_case("none") {
            return Ok(());
        }
        Err(Refusal::Invalid {
            why: "a tier's name has 1 to 64 letters, digits, `-`, `_` and `.`, and is not `none`".into(),
        })
    }
}

/// Sends the chunks of a space that were neither read nor written for some time to a tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierRule {
    /// The space.
    pub space: SpaceId,
    /// The tier.
    pub tier: TierId,
    /// That time.
    pub after_s: u32,
    /// The version of the cluster map that setting the rule made.
    pub serial: u64,
}

fn invalid(why: String) -> Fail {
    Refusal::Invalid { why }.into()
}

pub(super) fn put(out: &mut Overlay<'_>, tier: &Tier) -> Result<(), Fail> {
    let Tier { name, .. } = tier;
    Tier::check_name(name)?;
    let encoded = codec::encode(tier);
    Refusal::check_size("the tier's settings", encoded.len() as u64, MAX_BYTES)?;

    let known = Directory::read(out)?;
    if known.live_tiers().any(|other| other.name == *name && other.id != tier.id) {
        return Err(invalid(format!("tier {name} exists already")));
    }
    let is_full = known.live_tiers().count() >= MAX_TIERS || known.tiers.len() >= MAX_RECORDS;
    if is_full && known.tier(tier.id).is_none() {
        return Err(invalid(format!(
            "a cluster has at most {MAX_TIERS} tiers at a time, and {MAX_RECORDS} in its life"
        )));
    }

    out.put(keys::site_tier(tier.id), encoded);
    Ok(())
}

pub(super) fn delete(out: &mut Overlay<'_>, id: TierId) -> Result<(), Fail> {
    let known = Directory::read(out)?;
    let Some(tier) = known.tier(id) else { return Ok(()) };

    let is_ruled = |space| known.rule(space).is_some_and(|rule| rule.tier == id);
    if let Some(volume) = records::volumes(out)?.iter().find(|volume| is_ruled(volume.space)) {
        return Err(Refusal::InUse { why: format!("volume {} uses tier {}", volume.name, tier.name) }.into());
    }

    out.put(keys::site_tier(id), codec::encode(&Tier { is_deleted: true, ..tier.clone() }));
    Ok(())
}

pub(super) fn set_rule(out: &mut Overlay<'_>, rule: TierRule) -> Result<(), Fail> {
    if records::get::<Tier>(out, &keys::site_tier(rule.tier))?.is_none_or(|tier| tier.is_deleted) {
        return Err(invalid("the tier has been deleted".into()));
    }

    out.put(keys::site_tier_rule(rule.space), codec::encode(&rule));
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_the_names_of_objects_parse(numbers: [u64; 4], other in "[0-9a-fA-F+#-]{0,12}") {
            let chunk = ChunkId { client: ClientId(numbers[0]), counter: numbers[1] };
            let copy = ChunkId { client: ClientId(numbers[2]), counter: numbers[3] };
            let name = |chunk, copy| TierId(1).object(SiteId(2), SpaceId(3), chunk, copy);
            let whole = name(chunk, copy);
            prop_assert_eq!(TierId::parse_object(whole.rsplit('/').next().unwrap()), Some((chunk, copy)));

            if let Some((chunk, copy)) = TierId::parse_object(&other) {
                prop_assert_eq!(name(chunk, copy), format!("0000000000000001/2/3/{other}"));
            }
        }
    }
}
