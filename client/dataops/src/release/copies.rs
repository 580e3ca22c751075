//! Where else a path's contents may be. Manifests name their inputs by path, and a rollback or a promotion gives that
//! path to another volume. Renaming a directory above a junction gives the volume another path. The caller confirms
//! each candidate, by a digest or by the name of a pin.

use std::collections::BTreeMap;

use weft_client::fs::Fs;
use weft_client::{Ino, Refusal, Volume, VolumeId};

use crate::error::{At, Error, Result};
use crate::governance::junctions;
use crate::path::split;

/// Follows paths to volumes whose junctions have moved. One operation shares it, since searching the namespace is slow.
#[derive(Default)]
pub(crate) struct MovedVolumes {
    junctions: Option<BTreeMap<VolumeId, String>>,
}

impl MovedVolumes {
    /// Where a path may be after a directory above its junction was renamed. The old path may be in use again.
    pub(crate) async fn candidates(&mut self, fs: &Fs, path: &str) -> Result<Vec<String>> {
        if !self.is_current_for(fs, path).await {
            let mut volumes = fs.client().volumes().await?;
            volumes.retain(|volume| volume.is_live());
            let ids = volumes.iter().map(|volume| volume.id).collect();
            let tops = junctions::prefixes(fs, ids).await?;
            self.junctions = Some(tops.into_iter().filter(|(_, top)| top.starts_with('/')).collect());
        }
        Ok(self.junctions.iter().flat_map(|junctions| below_namesakes(junctions, path)).collect())
    }

    /// Whether the junctions that a path could pass through are still where the last search found them.
    async fn is_current_for(&self, fs: &Fs, path: &str) -> bool {
        let Some(junctions) = &self.junctions else { return false };
        let is_namesake = |top: &str| path.split('/').skip(2).any(|name| name == split(top).1);

        for (id, top) in junctions {
            if is_namesake(top) && !fs.locate(top).await.is_ok_and(|root| root.volume.id() == *id) {
                return false;
            }
        }
        true
    }
}

/// The rest of a path below each junction that has the name of one of its components. The first component does not
/// count, since no directory above it can be renamed.
fn below_namesakes(junctions: &BTreeMap<VolumeId, String>, path: &str) -> Vec<String> {
    let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]).skip(2);
    let mut found = Vec::new();
    for end in ends {
        let (old, rest) = path.split_at(end);
        let namesakes = junctions.values().filter(|top| *top != old && split(top).1 == split(old).1);
        found.extend(namesakes.map(|top| format!("{top}{rest}")));
    }
    found
}

/// The same path in the clones and the kept volumes of its volume.
pub(crate) async fn in_relatives(fs: &Fs, path: &str) -> Result<Vec<String>> {
    let Some((top, volume)) = volume_of(fs, path).await? else { return Ok(Vec::new()) };
    let below = &path[top.len()..];
    Ok(tops_of_relatives(fs, &volume).await?.into_iter().map(|top| format!("{top}{below}")).collect())
}

/// Each end of a path, below the volume of `near` and below its relatives. A release that was published in a clone
/// names paths of that clone, whose name may be gone since its promotion.
pub(crate) async fn near(fs: &Fs, path: &str, near: &str) -> Result<Vec<String>> {
    let Some((top, volume)) = volume_of(fs, near).await?.filter(|(top, _)| !top.is_empty()) else {
        return Ok(Vec::new());
    };
    let tops = [vec![top.to_string()], tops_of_relatives(fs, &volume).await?].concat();

    let ends = path.match_indices('/').skip(1).map(|(at, _)| &path[at..]);
    let all = ends.flat_map(|end| tops.iter().map(move |top| format!("{top}{end}")));
    Ok(all.filter(|other| other != path).collect())
}

/// What a path of another site may be here, if `near` is in a volume of that site: `/sites/SITE/VOLUME`.
pub(crate) async fn at_site_of(fs: &Fs, path: &str, near: &str) -> Result<Vec<String>> {
    let top = volume_of(fs, near).await?.map_or("", |(top, _)| top);
    Ok(if top.matches('/').count() == 3 { at_site(split(top).0, path) } else { Vec::new() })
}

/// Whether a path is in a mirror at `/sites/SITE/VOLUME`.
pub(crate) async fn is_subscribed(fs: &Fs, path: &str) -> Result<bool> {
    let Some((_, volume)) = volume_of(fs, path).await?.filter(|(top, _)| top.matches('/').count() == 3) else {
        return Ok(false);
    };
    Ok(volume.mirror_state(fs.cred()).await.is_ok_and(|state| state.target.is_some_and(|target| target.follows())))
}

/// What a path of the site that appears at `site` may be here: its volume is one of its directories, or the root volume.
pub(crate) fn at_site(site: &str, path: &str) -> Vec<String> {
    let ends = path.match_indices('/').map(|(at, _)| format!("{site}{}", &path[at..]));
    ends.chain([format!("{site}/{}{path}", weft_client::site::ROOT_VOLUME)]).collect()
}

/// The live volume that a path is in or would be in, and the part of the path that leads to its root.
async fn volume_of<'a>(fs: &Fs, path: &'a str) -> Result<Option<(&'a str, Volume)>> {
    let mut top = path.trim_end_matches('/');
    loop {
        match fs.locate(format!("{top}/")).await.map_err(Error::from) {
            Ok(resolved) if resolved.found.ino == Ino::ROOT && resolved.volume.is_live() => {
                return Ok(Some((top, resolved.volume)));
            }
            Err(error) if !is_unreachable(&error) => return Err(error),
            _ if top.is_empty() => return Ok(None),
            _ => top = split(top).0,
        }
    }
}

async fn tops_of_relatives(fs: &Fs, volume: &Volume) -> Result<Vec<String>> {
    let relatives = volume.relatives().await.at(&volume.info().name)?;
    if relatives.is_empty() {
        return Ok(Vec::new());
    }
    let tops = junctions::prefixes(fs, relatives.iter().map(Volume::id).collect()).await?;
    Ok(tops.into_values().filter(|top| top.starts_with('/')).collect())
}

/// Whether a path leads to nothing that this user can read.
pub(crate) fn is_unreachable(error: &Error) -> bool {
    use Refusal::{BadName, Denied, IsDirectory, NameTooLong, NoSlot, NoSnapshot, NotDirectory, TooDeep};
    let is_bad_path = matches!(
        error.refusal(),
        Some(
            BadName
                | Denied
                | IsDirectory { .. }
                | NameTooLong { .. }
                | NoSlot { .. }
                | NoSnapshot { .. }
                | NotDirectory { .. }
                | TooDeep
        )
    );
    is_bad_path || error.is_gone()
}
