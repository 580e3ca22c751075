//! Tenant isolation: volume ownership, the permissions of a tenant's administrator, and the visibility of junctions.
//! Tenant 0 means cluster-wide.

use super::{ClusterMap, MapIndex, ROOT_VOLUME, Volume};
use crate::access::principal::Principal;
pub use crate::deprecated::site_tenant::*;
use crate::ids::{Ino, SpaceId, TenantId, VolumeId};
use crate::name::Name;
use crate::namespace::inode::{Dirent, Kind};
use crate::namespace::query::{Answer, Found, Query};
use crate::refusal::Refusal;
use crate::storage::junctions;
use crate::view::View;

/// The owner of a volume that a user of tenant `caller` creates for tenant `wanted` (0 if unspecified).
///
/// # Errors
/// [`Refusal::NotTrusted`]: a tenant may create volumes only for itself.
pub fn of_new(caller: TenantId, wanted: TenantId) -> Result<TenantId, Refusal> {
    match (caller.0, wanted.0) {
        (0, _) => Ok(wanted),
        (_, 0) => Ok(caller),
        (own, theirs) if own == theirs => Ok(caller),
        (own, _) => {
            let why = format!("an administrator of tenant {own} cannot create volumes or users for another tenant");
            Err(Refusal::NotTrusted { why })
        }
    }
}

/// Checks that a user of tenant `caller` may delete, clone or replace a volume.
///
/// # Errors
/// [`Refusal::NoVolume`] for another tenant's volume, which hides its existence; [`Refusal::NotTrusted`] for a
/// cluster-wide one.
pub fn may_manage(caller: TenantId, volume: &Volume) -> Result<(), Refusal> {
    match (caller.0, volume.tenant.0) {
        (0, _) => Ok(()),
        (own, theirs) if own == theirs => Ok(()),
        (own, 0) => {
            let why =
                format!("volume {} is cluster-wide: an administrator of tenant {own} cannot manage it", volume.name);
            Err(Refusal::NotTrusted { why })
        }
        _ => Err(Refusal::NoVolume { what: volume.id.to_string() }),
    }
}

/// Removes junctions to other tenants' volumes from a query result. Junctions whose target is not in the map are kept.
///
/// Returns `None` if that empties a page of a listing; `query` is then advanced to the next page.
///
/// # Errors
/// [`Refusal::NoEntry`] if the query looked up such a junction.
pub fn shown(map: &ClusterMap, to: &Principal, query: &mut Query, answer: Answer) -> Result<Option<Answer>, Refusal> {
    shown_in(&MapIndex::new(map.clone()), to, query, answer)
}

/// [`shown`] for a map that is already indexed.
///
/// # Errors
/// As [`shown`].
pub fn shown_in(map: &MapIndex, to: &Principal, query: &mut Query, answer: Answer) -> Result<Option<Answer>, Refusal> {
    filter(map, to, query, answer, |_, _| false)
}

/// [`shown_in`], which also hides the links to other tenants' volumes in the directory of sites.
///
/// # Errors
/// As [`shown`].
pub fn shown_with_links(
    view: &dyn View,
    volume: VolumeId,
    map: &MapIndex,
    to: &Principal,
    query: &mut Query,
    answer: Answer,
) -> Result<Option<Answer>, Refusal> {
    let is_root = map.volume(volume).is_some_and(|volume| volume.name == ROOT_VOLUME);
    let hides_link = |name: &Name, ino| {
        let named = str::from_utf8(name.as_bytes()).ok().and_then(|name| map.volume_named(name));
        is_root && named.is_some_and(|named| !to.sees(named.tenant)) && junctions::may_be_own_link(view, volume, ino)
    };
    filter(map, to, query, answer, hides_link)
}

fn filter(
    map: &MapIndex,
    to: &Principal,
    query: &mut Query,
    mut answer: Answer,
    hides_link: impl Fn(&Name, Ino) -> bool,
) -> Result<Option<Answer>, Refusal> {
    // All volumes of a space belong to one tenant, so it does not matter which one is in the slot.
    let hidden = |space: SpaceId| map.volumes_of(space).next().is_some_and(|volume| !to.sees(volume.tenant));
    let hides = |name: &Name, dirent: &Dirent| match dirent {
        Dirent::Junction(slot) => hidden(slot.space),
        Dirent::Inode { ino, kind } => *kind == Kind::Symlink && hides_link(name, *ino),
    };
    match &mut answer {
        Answer::Found(Found::Junction(slot)) if hidden(slot.space) => return Err(Refusal::NoEntry),
        Answer::Found(Found::Inode(attr)) => {
            let dirent = Dirent::Inode { ino: attr.ino, kind: attr.kind };
            if matches!(query, Query::Lookup { name, .. } if hides(name, &dirent)) {
                return Err(Refusal::NoEntry);
            }
        }
        Answer::Entries { entries, end, .. } => {
            let last = entries.last().map(|last| last.name.clone());
            entries.retain(|entry| !hides(&entry.name, &entry.dirent));
            if let (true, false, Some(last)) = (entries.is_empty(), *end, last) {
                advance_after(query, last);
                return Ok(None);
            }
        }
        Answer::Changes { changes, .. } => changes.names.retain_mut(|name| {
            for side in [&mut name.was, &mut name.is] {
                *side = side.filter(|target| !hides(&name.name, &target.dirent));
            }
            name.was != name.is
        }),
        _ => {}
    }
    Ok(Some(answer))
}

fn advance_after(query: &mut Query, name: Name) {
    match query {
        Query::Readdir { after, .. } => *after = Some(name),
        Query::At { query, .. } => advance_after(query, name),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, GroupId, SlotId, ViewId};
    use crate::namespace::inode::{Attr, SlotRef};
    use crate::namespace::query::ListedEntry;
    use crate::namespace::snapshot::{ChangedName, Changes, Target};
    use crate::time::Timestamp;

    fn volume(tenant: u32) -> Volume {
        Volume {
            id: VolumeId(7),
            name: "data".into(),
            space: SpaceId(tenant.into()),
            group: GroupId(1),
            slot: SlotId(7),
            view: ViewId(7),
            replication: 1,
            tenant: TenantId(tenant),
            created: Timestamp::default(),
            ready: true,
            token: 0,
            deleting: false,
            origin: None,
        }
    }

    #[test]
    fn a_tenant_manages_only_its_own_volumes() {
        let new = |caller, wanted| of_new(TenantId(caller), TenantId(wanted)).map(|tenant| tenant.0).ok();
        assert_eq!([new(0, 0), new(0, 3), new(3, 0), new(3, 3), new(3, 4)], [Some(0), Some(3), Some(3), Some(3), None]);
        let delete = |caller, tenant| may_manage(TenantId(caller), &volume(tenant));
        assert_eq!([delete(0, 0), delete(0, 3), delete(3, 3)], [Ok(()), Ok(()), Ok(())]);
        assert!(matches!(delete(3, 4), Err(Refusal::NoVolume { .. })), "another tenant's volume is hidden");
        assert!(matches!(delete(3, 0), Err(Refusal::NotTrusted { .. })));
    }

    fn name(text: &'static str) -> Name {
        Name::parse(text).unwrap()
    }

    /// A junction to a tenant's volume.
    fn junction(tenant: u64) -> Dirent {
        Dirent::Junction(SlotRef { space: SpaceId(tenant), slot: SlotId(7) })
    }

    fn root() -> Attr {
        let now = Timestamp::default();
        let ino = Ino::ROOT;
        Attr {
            volume: VolumeId(1),
            ino,
            kind: Kind::Directory,
            mode: 0o755,
            uid: 0,
            gid: 0,
            nlink: 2,
            size: 0,
            allocated: 0,
            rdev: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            generation: 0,
            version: 1,
            parent: ino,
            acl: None,
            default_acl: None,
            xattr_list: 0,
            extension: None,
        }
    }

    #[test]
    fn junctions_to_other_tenants_volumes_are_hidden() {
        let map = ClusterMap { volumes: (0..4).map(volume).collect(), ..ClusterMap::default() };
        let of = |tenant| Principal { tenant: TenantId(tenant), ..Principal::default() };
        let readdir = Query::Readdir { dir: Ino::ROOT, after: None, limit: 9, with_attrs: false };
        let listed = |to: &Principal, names: &[(&'static str, Dirent)], end: bool| {
            let entry =
                |(text, dirent): &(&'static str, Dirent)| ListedEntry { name: name(text), dirent: *dirent, attr: None };
            let answer = Answer::Entries { entries: names.iter().map(entry).collect(), end, dir: root() };
            let mut query = Query::At { epoch: Epoch(1), query: Box::new(readdir.clone()) };
            let shown = match shown(&map, to, &mut query, answer).unwrap() {
                Some(Answer::Entries { entries, .. }) => {
                    Some(entries.iter().map(|entry| entry.name.to_string()).collect())
                }
                Some(other) => panic!("{other:?}"),
                None => None::<Vec<String>>,
            };
            (shown, query)
        };
        let file = Dirent::Inode { ino: Ino(5), kind: Kind::File };
        let all = [
            ("all", junction(0)),
            ("file", file),
            ("own", junction(2)),
            ("theirs", junction(3)),
            ("void", junction(9)),
        ];
        assert_eq!(listed(&of(0), &all, false).0.unwrap().len(), 5, "a cluster-wide user sees all junctions");
        assert_eq!(listed(&of(2), &all, false).0.unwrap(), ["all", "file", "own", "void"]);
        assert_eq!(listed(&of(2), &all[3..4], true).0.unwrap(), Vec::<String>::new());
        // An empty page would look like the end.
        let (none, next) = listed(&of(2), &all[3..4], false);
        let behind = Query::Readdir { dir: Ino::ROOT, after: Some(name("theirs")), limit: 9, with_attrs: false };
        assert_eq!((none, next), (None, Query::At { epoch: Epoch(1), query: Box::new(behind) }));

        let found = |to: &Principal, dirent: Dirent| {
            let Dirent::Junction(slot) = dirent else { unreachable!("the entry is a junction") };
            let mut query = Query::Lookup { parent: Ino::ROOT, name: name("name") };
            shown(&map, to, &mut query, Answer::Found(Found::Junction(slot)))
        };
        assert_eq!(found(&of(2), junction(3)), Err(Refusal::NoEntry));
        assert!(found(&of(2), junction(2)).is_ok() && found(&of(0), junction(3)).is_ok());

        let target = |dirent: Option<Dirent>| dirent.map(|dirent| Target { dirent, size: 0, in_both: false });
        let changed = |was, is| ChangedName { dir: Ino::ROOT, name: name("name"), was: target(was), is: target(is) };
        let names = vec![
            changed(None, Some(junction(3))),
            changed(Some(junction(3)), Some(file)),
            changed(Some(junction(3)), Some(junction(1))),
            changed(None, Some(junction(2))),
        ];
        let answer = Answer::Changes { changes: Changes { names, inodes: Vec::new() }, next: Default::default() };
        let mut query = Query::Changes { from: Epoch(1), to: Epoch(0), start: Default::default() };
        let Ok(Some(Answer::Changes { changes, .. })) = shown(&map, &of(2), &mut query, answer) else {
            panic!("expected a list of changes")
        };
        assert_eq!(changes.names, [changed(None, Some(file)), changed(None, Some(junction(2)))]);
    }
}
