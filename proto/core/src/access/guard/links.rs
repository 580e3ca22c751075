//! Places a file by the names that it has. They are all in its recorded parent, unless it was linked before the guard.

use super::place::{Place, names_in};
use super::{Judge, Target};
use crate::ids::{Ino, VolumeId};
use crate::level::FeatureLevel;
use crate::machine;
use crate::name::Name;
use crate::namespace::fail::Fail;
use crate::namespace::inode::{Dirent, Inode, Kind};
use crate::namespace::labels::ancestry;
use crate::namespace::{names, records};
use crate::view::View;

impl Judge<'_> {
    /// An inode under the policies of every directory that has a name for it.
    pub(super) fn place_by_names(&self, layers: &dyn View, volume: VolumeId, target: &Target) -> Result<Place, Fail> {
        let chain = ancestry(layers, volume, target.ino)?;
        let file = chain[0].clone();

        let Some(mut dirs) = self.dirs_of(layers, volume, target, &file.1)? else {
            let place = self.place_along(layers, volume, target, chain)?;
            return Ok(Place { is_linked_elsewhere: true, ..self.under_all(place)? });
        };
        if dirs == [file.1.parent] {
            return self.place_along(layers, volume, target, chain);
        }

        let place_through = |dir: Ino| {
            let chain = std::iter::once(file.clone()).chain(ancestry(layers, volume, dir)?).collect();
            self.place_along(layers, volume, target, chain)
        };
        dirs.sort_by_key(|dir| *dir != file.1.parent);

        let mut place = Place { is_linked_elsewhere: true, ..place_through(dirs[0])? };
        for dir in &dirs[1..] {
            place.absorb(place_through(*dir)?);
        }
        Ok(place)
    }

    /// At least one directory; `None` if the index has yet to reach one of the names.
    fn dirs_of(
        &self,
        layers: &dyn View,
        volume: VolumeId,
        target: &Target,
        file: &Inode,
    ) -> Result<Option<Vec<Ino>>, Fail> {
        if file.kind == Kind::Directory || file.nlink == 0 {
            return Ok(Some(vec![file.parent]));
        }

        let entry = Dirent::Inode { ino: target.ino, kind: file.kind };
        let is_only_name = |dir: Ino, name: &Name| -> Result<bool, Fail> {
            Ok(file.nlink == 1 && records::dirent(layers, volume, dir, name)? == Some(entry))
        };
        if let Some(name) = self.index()?.hint(target.ino)
            && is_only_name(file.parent, &name)?
        {
            return Ok(Some(vec![file.parent]));
        }

        let found = names::of_file(layers, volume, target.ino, file)?;
        if let Some(name) = found.get(&file.parent) {
            self.index()?.set_hint(target.ino, name.clone());
        }
        if !found.is_empty() && (file.nlink == 1 || names::has_all_files(self.view, volume)?) {
            return Ok(Some(found.into_keys().collect()));
        }

        if !machine::has_level(self.view, FeatureLevel::REFERENCES)?
            || names_in(layers, volume, file.parent, target.ino)?.len() == file.nlink as usize
        {
            return Ok(Some(vec![file.parent]));
        }

        match self.memory.and_then(|memory| memory.link_to(volume, target)) {
            Some((dir, name)) if is_only_name(dir, &name)? => Ok(Some(vec![dir])),
            _ => Ok(None),
        }
    }
}
