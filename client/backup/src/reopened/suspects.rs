//! The ACL entries that have lost rights somewhere in a space.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::access::{Who, group_gids};
use weft_core::governance;
use weft_core::ids::Ino;
use weft_core::image::Part;
use weft_core::site::trust;

use crate::error::Result;
use crate::get::image::Image;

#[derive(Default)]
pub(super) struct Suspects {
    /// Users and groups.
    everywhere: BTreeSet<Who>,
    /// Every inode has the other entries, so these count only for the inode, and for a namesake that it may have replaced.
    by_inode: BTreeMap<Ino, BTreeSet<Who>>,
    by_name: BTreeMap<String, BTreeSet<Who>>,
}

impl Suspects {
    pub(super) fn add(&mut self, who: Who, ino: Ino, path: &str) {
        if is_named(who) {
            self.everywhere.insert(who);
        } else {
            self.by_inode.entry(ino).or_default().insert(who);
            self.by_name.entry(name(path).into()).or_default().insert(who);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.everywhere.is_empty() && self.by_inode.is_empty()
    }

    pub(super) fn at(&self, ino: Ino, path: &str) -> BTreeSet<Who> {
        let all = [Some(&self.everywhere), self.by_inode.get(&ino), self.by_name.get(name(path))];
        all.into_iter().flatten().flatten().copied().collect()
    }

    /// The gids of the groups of each suspect that is in any, once the backup is amended.
    pub(super) fn groups(&self, image: &Image) -> Result<BTreeMap<Who, Vec<u32>>> {
        image.ask(Part::Cluster.space(), |view| {
            let rules = governance::rules(view)?;
            let mut groups = BTreeMap::new();
            for user in trust::users(view)?.iter().filter(|user| !user.revoked) {
                let gids = group_gids::of_user(&rules, &rules.current(&user.principal));
                let who = user.principal.own_uid().map(Who::User);
                groups.extend(who.filter(|who| self.everywhere.contains(who) && !gids.is_empty()).zip(Some(gids)));
            }
            Ok(groups)
        })
    }
}

pub(super) fn is_named(who: Who) -> bool {
    matches!(who, Who::User(_) | Who::Group(_))
}

fn name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}
