//! Shows a former source its own lazy mirrors while it is a standby.
//!
//! Images carry no lazy mirrors, so the successor removes their junctions, or points them at its own. The standby's
//! records must stay equal to the successor's, so its junctions exist only in the view from which a query is answered.

use super::{Directory, Entry, Tree, mirrored_sites, parsed};
use crate::ids::{Ino, VolumeId};
use crate::name::Name;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::query::Query;
use crate::namespace::records;
use crate::namespace::snapshot::NONE;
use crate::site::ClusterMap;
use crate::view::{Overlay, View, ViewError};
use crate::{codec, keys};

/// The view for a query on the `root` volume of a standby.
///
/// # Errors
/// The store failed.
pub fn with_own_mirrors<'a>(
    view: &'a dyn View,
    root: VolumeId,
    map: &ClusterMap,
    directory: &Directory,
    query: &Query,
) -> Result<Overlay<'a>, ViewError> {
    let mut out = Overlay::new(view);
    let Some(top) = directory_if_read(&Tree { view, volume: root }, directory, query)? else { return Ok(out) };

    for (name, entries) in mirrored_sites(map, directory) {
        let peer = map.peers.iter().find(|peer| peer.name.as_bytes() == name.as_bytes());
        let spare = Ino(Ino::MAX.0 - peer.map_or(0, |peer| u64::from(peer.site.0)));
        let dir = match records::dirent(view, root, top, &name)? {
            Some(Dirent::Inode { ino, kind: Kind::Directory }) => ino,
            None if records::inode_if(view, root, spare)?.is_none() => {
                let empty =
                    Inode { parent: top, size: 0, nlink: 2, xattr_list: 0, ..records::named_inode(view, root, top)? };
                out.put(keys::inode(root, spare), codec::encode_born(NONE, &empty));
                attach(&mut out, root, top, &name, Dirent::Inode { ino: spare, kind: Kind::Directory })?;
                spare
            }
            _ => continue,
        };

        for (name, entry) in entries {
            if let Entry::Junction(slot) = entry {
                attach(&mut out, root, dir, &name, Dirent::Junction(slot))?;
            }
        }
    }
    Ok(out)
}

/// The directory of sites, if the query may read it or one of its subdirectories.
fn directory_if_read(tree: &Tree<'_>, directory: &Directory, query: &Query) -> Result<Option<Ino>, ViewError> {
    let (Query::Lookup { parent: ino, .. }
    | Query::Readdir { dir: ino, .. }
    | Query::Contents { dir: ino, .. }
    | Query::Getattr { ino }
    | Query::Open { ino, .. }
    | Query::Access { ino, .. }
    | Query::GetXattr { ino, .. }
    | Query::ListXattr { ino }) = *query
    else {
        return Ok(None);
    };
    let Some(name) = directory.sites_directory.as_deref().and_then(parsed) else { return Ok(None) };
    let Some(Dirent::Inode { ino: top, kind: Kind::Directory }) = tree.get(Ino::ROOT, &name)? else { return Ok(None) };

    let is_read = match query {
        Query::Lookup { name: wanted, .. } if ino == Ino::ROOT => *wanted == name,
        _ if ino == top || ino == Ino::ROOT => true,
        _ => records::inode_if(tree.view, tree.volume, ino)?.is_none_or(|inode| inode.parent == top),
    };
    Ok((is_read && tree.is_marked(top)?).then_some(top))
}

/// Adds a subdirectory or a junction. It replaces a junction, and gives way to any other entry.
fn attach(out: &mut Overlay<'_>, root: VolumeId, dir: Ino, name: &Name, entry: Dirent) -> Result<(), ViewError> {
    match records::dirent(out, root, dir, name)? {
        Some(Dirent::Inode { .. }) => return Ok(()),
        Some(Dirent::Junction(_)) => {}
        None => {
            let mut inode = records::named_inode(out, root, dir)?;
            inode.size += 1;
            inode.nlink += 1;
            out.put(keys::inode(root, dir), codec::encode_born(NONE, &inode));
        }
    }

    out.put(keys::dirent(root, dir, name), codec::encode_born(NONE, &entry));
    Ok(())
}
