//! The identities of releases, and the hints by which a version knows its dependents.
//!
//! Both are stored as text: in the index of dependents, in the links of `.dependents` and in manifests. Clients skip a
//! hint whose form they do not know, so a form never changes once it is released.

use std::collections::BTreeMap;
use std::fmt;

use crate::ids::{Ino, SiteId, SpaceId, TenantId, VolumeId};
use crate::namespace::inode::Attr;
use crate::site::Volume;
use crate::time::Timestamp;

/// Identifies a directory and its copies in clones, mirrors and backups. Clones give out the same inode numbers, so the
/// number alone does not. The time is only ever compared for equality.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Birth {
    /// Its inode number.
    pub ino: Ino,
    /// Its birth time.
    pub time: Timestamp,
}

/// Identifies a version from its staging to its retirement. The ids say where it was published, and so where to look.
/// At another site they name other things, so only the births confirm it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReleaseIdentity {
    /// The cluster.
    pub site: SiteId,
    /// The tenant of its volume.
    pub tenant: TenantId,
    /// The space of its volume, which also has all clones and kept volumes.
    pub space: SpaceId,
    /// Its volume.
    pub volume: VolumeId,
    /// The directory of its path.
    pub ledger: Birth,
    /// Its own directory.
    pub tree: Birth,
}

/// Says that a release may depend on a version. Any reader can add one, so the release's manifest decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hint {
    /// What else is known of the release.
    pub kind: HintKind,
    /// Its path when it was published, at its own site.
    pub path: String,
    /// Its number.
    pub version: u64,
}

/// The forms of a [`Hint`]. Each ends in `PATH@VERSION`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HintKind {
    /// Nothing precedes it. Weft 0.2.1 and earlier write it, and it may stand for several releases that had the path.
    Path,
    /// `tenant:ID:` accompanies the path of a release in another tenant.
    Tenant(TenantId),
    /// `site:DIRECTORY:` is for a release of the site that a subscription shows in that directory.
    Subscribed(String),
    /// `id:IDENTITY:` finds the release wherever it is. Weft 0.2.1 and earlier neither write nor read it.
    Identity(ReleaseIdentity),
    /// `remote:SITE:` is for a release at the site of a mirror. It is never stored: see [`super::holds`].
    Remote(String),
    /// `/.` accompanies an identity. Weft 0.2.1 and earlier read it as a path, but never write it, so it hides none of
    /// their registrations.
    Companion,
}

impl From<&Attr> for Birth {
    fn from(attr: &Attr) -> Birth {
        Birth { ino: attr.ino, time: attr.btime }
    }
}

impl Birth {
    /// The reverse of `to_string`.
    pub fn parse(text: &str) -> Option<Birth> {
        let mut fields = text.splitn(3, '.');
        let ino = Ino(fields.next()?.parse().ok()?);
        let secs = fields.next()?.parse().ok()?;
        let nanos = fields.next()?.parse().ok()?;
        Some(Birth { ino, time: Timestamp { secs, nanos } })
    }
}

impl fmt::Display for Birth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.ino, self.time.secs, self.time.nanos)
    }
}

impl ReleaseIdentity {
    /// The reverse of `to_string`.
    pub fn parse(text: &str) -> Option<ReleaseIdentity> {
        let mut fields = text.splitn(6, ',');
        Some(ReleaseIdentity {
            site: SiteId(fields.next()?.parse().ok()?),
            tenant: TenantId(fields.next()?.parse().ok()?),
            space: SpaceId(fields.next()?.parse().ok()?),
            volume: VolumeId(fields.next()?.parse().ok()?),
            ledger: Birth::parse(fields.next()?)?,
            tree: Birth::parse(fields.next()?)?,
        })
    }

    /// The deleted volume that may have the only copy of the release. Other deleted clones do not count, or a volume
    /// that is cloned every day would keep its inputs for good.
    pub fn deleted_holder<'a>(&self, volumes: &'a [Volume]) -> Option<&'a Volume> {
        let is_space_deleted = volumes.iter().all(|volume| volume.space != self.space || volume.deleting);
        let may_have_it = |volume: &Volume| volume.id == self.volume || is_space_deleted;
        volumes.iter().find(|volume| volume.space == self.space && volume.is_retained() && may_have_it(volume))
    }
}

impl fmt::Display for ReleaseIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReleaseIdentity { site, tenant, space, volume, ledger, tree } = self;
        write!(f, "{site},{tenant},{space},{volume},{ledger},{tree}")
    }
}

impl Hint {
    /// The reverse of `to_string`. `None` for any other text.
    pub fn parse(text: &str) -> Option<Hint> {
        let (kind, release) = if text.starts_with('/') { (HintKind::Path, text) } else { HintKind::split(text)? };
        let (kind, release) = match release.strip_prefix("/.").filter(|rest| rest.starts_with('/')) {
            Some(rest) if kind == HintKind::Path => (HintKind::Companion, rest),
            rest => (kind, rest.unwrap_or(release)),
        };

        let (path, version) = release.rsplit_once('@')?;
        let version = version.parse().ok()?;
        path.starts_with('/').then(|| Hint { kind, path: path.into(), version })
    }

    /// `PATH@VERSION`.
    pub fn release(&self) -> String {
        format!("{}@{}", self.path, self.version)
    }
}

impl HintKind {
    /// Also returns the rest.
    fn split(text: &str) -> Option<(HintKind, &str)> {
        let (form, rest) = text.split_once(':')?;
        let (value, rest) = rest.split_once(':')?;
        let kind = match form {
            "tenant" => HintKind::Tenant(TenantId(value.parse().ok()?)),
            "site" => HintKind::Subscribed(value.into()),
            "id" => HintKind::Identity(ReleaseIdentity::parse(value)?),
            "remote" => HintKind::Remote(value.into()),
            _ => return None,
        };
        Some((kind, rest))
    }
}

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            HintKind::Path => {}
            HintKind::Companion => f.write_str("/.")?,
            HintKind::Tenant(tenant) => write!(f, "tenant:{tenant}:")?,
            HintKind::Subscribed(directory) => write!(f, "site:{directory}:")?,
            HintKind::Identity(identity) => write!(f, "id:{identity}:")?,
            HintKind::Remote(site) => write!(f, "remote:{site}:")?,
        }
        write!(f, "{}@{}", self.path, self.version)
    }
}

/// The paths from earlier clients that no `retire` has added an identity to. One with a companion is a publisher's.
pub fn unidentified(hints: &[Hint]) -> Vec<&Hint> {
    let mut retired = BTreeMap::<String, i64>::new();
    for hint in hints {
        *retired.entry(hint.release()).or_default() += match hint.kind {
            HintKind::Identity(_) => 1,
            HintKind::Companion => -1,
            _ => 0,
        };
    }
    hints.iter().filter(|hint| hint.kind == HintKind::Path && retired[&hint.release()] <= 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDENTIFIED: &str = "id:7,0,5,6,9.1800000000.5,12.-3.0:/a:b/m@x@1";

    #[test]
    fn each_form_keeps_its_text() {
        for text in
            ["/a:b/m@1", "/./m@1", "/.m@1", "tenant:3:/m@2", "site:/sites/van:/m@3", IDENTIFIED, "remote:van:/m@4"]
        {
            assert_eq!(Hint::parse(text).expect(text).to_string(), text);
        }
        for text in ["", "m@1", "/m", "/m@latest", "tenant:x:/m@1", "id:7,0:/m@1", "later:1:/m@1", "site:/s:m@1"] {
            assert_eq!(Hint::parse(text), None, "{text}");
        }
    }

    #[test]
    fn an_identity_stands_for_the_path_beside_it() {
        let hints = [IDENTIFIED, "/a:b/m@x@1", "/a:b/m@x@2", "tenant:3:/m@2"].map(|text| Hint::parse(text).unwrap());
        assert_eq!(unidentified(&hints), [&hints[2]]);

        let hints = [IDENTIFIED, "/./a:b/m@x@1", "/a:b/m@x@1"].map(|text| Hint::parse(text).unwrap());
        assert_eq!(unidentified(&hints), [&hints[2]], "another release has had the path");
    }

    #[test]
    fn a_deleted_volume_counts_if_it_may_have_the_only_copy() {
        let volume = |id, is_deleted: bool| Volume {
            id: VolumeId(id),
            space: SpaceId(5),
            ready: !is_deleted,
            deleting: is_deleted,
            ..Volume::default()
        };
        let release = ReleaseIdentity { space: SpaceId(5), volume: VolumeId(5), ..ReleaseIdentity::default() };
        let is_kept = |volumes: &[Volume]| release.deleted_holder(volumes).is_some();

        assert!(is_kept(&[volume(5, true), volume(6, false)]));
        assert!(is_kept(&[volume(6, true)]));
        assert!(!is_kept(&[volume(5, false), volume(6, true)]));
        assert!(!is_kept(&[]));
    }
}
