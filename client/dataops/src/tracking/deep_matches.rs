//! Lets the servers match an input against the directories that the client's index lacks: those inside releases and
//! runs, deep below an attachment, or without a path for the user.

use std::cmp::Reverse;

use weft_client::fs::Fs;
use weft_client::{Flags, Ino, Volume};

use super::suffixes::{Matching, Namesake, is_id, is_url, local_path, suffixes};
use crate::error::{At, Result, visible};
use crate::governance::inputs::Origins;
use crate::governance::name_index::NameIndex;
use crate::locate::{DirId, Location, locate};
use crate::path::components;
use crate::release::is_hashed_id;

/// In one request.
const MAX_PATHS: usize = 64;

struct Pattern {
    path: String,
    /// How many components of the location it stands for.
    length: usize,
}

struct DeepMatch {
    volume: Volume,
    ino: Ino,
    length: usize,
}

/// Adds the matches of an input. Of a local path, only the longest count, and the others are namesakes.
pub(super) async fn add(fs: &Fs, origins: &mut Origins, index: &NameIndex, matching: &mut Matching<'_>) -> Result<()> {
    let input = matching.input;
    let mut best = matching.best;
    let matches = find(fs, index, matching.location).await?;
    for DeepMatch { volume, ino, length } in matches {
        if local_path(matching.location).is_some() && length < best {
            let governing = volume.governing(fs.cred(), &[ino]).await.at(input)?.pop().flatten();
            for policy in governing.into_iter().flat_map(|governing| governing.strict) {
                matching.namesakes.push(Namesake { name: format!("data in volume {}", volume.info().name), policy });
            }
            continue;
        }

        let Some(attr) = visible(volume.getattr(fs.cred(), ino).await.at(input))? else { continue };
        let holds_ledger = attr.flags().holds_ledger();
        let before = origins.policies.clone();
        match locate(fs, DirId::new(volume.id(), ino)).await? {
            // The client's index has it.
            Location::At(_) if holds_ledger => continue,
            Location::At(path) => origins.add_tree(fs, &path, &path).await?,
            _ if holds_ledger => Box::pin(origins.add_versions_below(fs, &volume, ino, input)).await?,
            _ => Box::pin(origins.add_pathless(fs, &volume, &attr, input)).await?,
        }

        for each in origins.policies.inherited() {
            if length == 1 && !before.passes_on(&each.policy) {
                origins.add_doubt(format!(
                    "the input {input} passes on policy {}, since governed data in volume {} has the same name",
                    each.policy,
                    volume.info().name
                ));
            }
        }

        matching.best = matching.best.max(length);
        if !holds_ledger {
            best = best.max(length);
        }
    }
    Ok(())
}

/// Longest first.
async fn find(fs: &Fs, index: &NameIndex, location: &str) -> Result<Vec<DeepMatch>> {
    // Without an id, the URIs of MLflow and the Hub begin above a ledger.
    let has_id = location.split('/').any(is_id);
    let may_begin_anywhere = local_path(location).is_some() || is_url(location) || has_id;
    let commit = suffixes(location).into_iter().find(|suffix| ledger_of_commit(suffix).is_some());

    let mut found = Vec::new();
    for volume in &index.volumes {
        if !may_begin_anywhere && !index.with_pathless_ledgers.contains(&volume.id()) {
            continue;
        }

        // No pattern stands for all versions of a ledger that is its volume's root.
        let is_hidden = index.hidden_volumes.contains(&volume.id());
        if is_hidden && let Some(commit) = &commit {
            let root = visible(volume.getattr(fs.cred(), Ino::ROOT).await.at(&volume.info().name))?;
            if root.is_some_and(|root| root.flags().has(Flags::LEDGER)) {
                found.push(DeepMatch { volume: volume.clone(), ino: Ino::ROOT, length: components(commit).count() });
            }
        }

        let patterns = patterns(location, is_hidden);
        for some in patterns.chunks(MAX_PATHS) {
            let paths: Vec<String> = some.iter().map(|pattern| pattern.path.clone()).collect();
            let matches = visible(volume.match_paths(fs.cred(), paths).await.at(&volume.info().name))?;
            for (nth, ino) in matches.into_iter().flatten() {
                found.push(DeepMatch { volume: volume.clone(), ino, length: some[nth].length });
            }
        }
    }

    found.sort_by_key(|each| Reverse(each.length));
    Ok(found)
}

/// The ledger in `LEDGER@ID`, where the id is a commit's short one.
fn ledger_of_commit(suffix: &str) -> Option<&str> {
    let (ledger, at) = suffix.rsplit_once('@')?;
    is_hashed_id(at).then_some(ledger)
}

/// A final slash makes a single name a directory's, which is cheaper to find.
fn patterns(location: &str, is_volume_hidden: bool) -> Vec<Pattern> {
    let is_local = local_path(location).is_some();
    let mut all = Vec::new();
    for (nth, suffix) in suffixes(location).into_iter().enumerate() {
        let length = components(&suffix).count();

        // An id names its run or logged model under any roots.
        if nth == 0 {
            let ids = components(&suffix).filter(|part| is_id(part));
            all.extend(ids.map(|id| Pattern { path: format!("{id}/"), length }));
        }
        // The servers know no commit ids, so a short one stands for all versions.
        if let Some(ledger) = ledger_of_commit(&suffix) {
            all.push(Pattern { path: format!("{ledger}/*/"), length });
            if is_volume_hidden {
                let tails = ledger.match_indices('/').map(|(at, _)| format!("{}/*", &ledger[at..]));
                all.extend(tails.map(|path| Pattern { path, length }));
            }
        }
        // Any component may be the volume's junction.
        if is_volume_hidden && !is_local {
            let tails = suffix.match_indices(['/', '@']).map(|(at, _)| format!("/{}", &suffix[at..]));
            all.extend(tails.map(|path| Pattern { path, length }));
        }
        all.push(Pattern { path: if is_local { suffix } else { format!("{suffix}/") }, length });
    }
    all
}
