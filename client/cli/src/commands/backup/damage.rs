//! `weft backup verify|heal`, and what the other commands say about damaged files.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use weft_backup::{Healed, Repository, Transfer, Verified};
use weft_client::fsck::FsckOptions;

use super::transfer;
use crate::args::{ConnectArgs, PaceArgs};
use crate::commands::fsck;
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::path::escape_path;
use crate::{human, output};

const REPAIR_HINT: &str = "put back a copy of it, or run `weft backup create`, which stores again what the cluster still \
                           has. `weft backup prune` repairs an index";
/// The paths that `verify` prints for each backup; `--json` has them all.
const MAX_PATHS: usize = 20;
/// A verification needs no cluster, so it hardly waits for one.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The files that a command has found damaged.
pub(super) fn paths(transfer: &Transfer) -> Vec<String> {
    transfer.damaged_paths().iter().map(|path| escape_path(path)).collect()
}

/// Lists damaged files on standard error, and gives the exit code for them.
pub(super) fn report(paths: &[String], what: &str, hint: &str) -> Result<(), Failure> {
    if paths.is_empty() {
        return Ok(());
    }

    paths.iter().for_each(|path| output::note(format!("damaged: {path}")));
    output::failure(&Failure::new(format!("{what} (paths: {})", paths.len())).hint(hint));
    Err(Failure::damaged())
}

/// The failure of a restore or a `get`. If that is damage, it lists the files and names the way around them.
pub(super) fn refused<T>(result: weft_backup::Result<T>, doing: &str, transfer: &Transfer) -> Result<T, Failure> {
    if matches!(result, Ok(_) | Err(weft_backup::Error::NoRepository(_))) {
        return result.doing(doing);
    }

    let paths = paths(transfer);
    paths.iter().for_each(|path| output::note(format!("damaged: {path}")));

    let may_skip = !paths.is_empty() && result.as_ref().is_err_and(weft_backup::Error::is_damage);
    let hint = "add --skip-damaged to go on without the damaged files, or choose another backup";
    result.doing(doing).map_err(|failure| if may_skip { failure.hint(hint) } else { failure })
}

pub(super) async fn verify(
    to: &ConnectArgs,
    repository: &Repository,
    share: f64,
    pace: &PaceArgs,
    json: bool,
) -> Result<(), Failure> {
    let verified = repository.verify_share(share, &transfer(pace)).await.doing("verify the backups")?;
    let lost_paths: serde_json::Map<_, _> = verified
        .lost_paths
        .iter()
        .map(|(id, paths)| (id.clone(), paths.iter().map(|path| escape_path(path)).collect()))
        .collect();

    let value = json!({
        "intact": verified.intact,
        "damaged": verified.damaged,
        "faults": verified.faults,
        "deep": share >= 1.0,
        "damaged_paths": lost_paths,
        "verified_at": verified.all_read_since.map(|time| time.secs),
        "pass_done": verified.pass_done,
    });
    output::done(json, value, verified_text(&verified, share))?;

    // The next backup reports it too.
    let _ = tokio::time::timeout(REPORT_TIMEOUT, tell_cluster(to, repository, &verified)).await;

    let Some(last) = verified.faults.last() else { return Ok(()) };
    for fault in &verified.faults {
        output::failure(&if fault == last { Failure::new(fault).hint(REPAIR_HINT) } else { Failure::new(fault) });
    }
    Err(Failure::damaged())
}

fn verified_text(verified: &Verified, share: f64) -> String {
    let all = verified.intact.len() + verified.damaged.len();
    let mut text = format!("{} of {all} backups are intact", verified.intact.len());
    if share == 0.0 {
        text += ", by the names and sizes of their objects; --deep reads them";
    } else if verified.pass_done > 0.0 {
        text += &format!("; {:.0} % of their data is read in this pass", 100.0 * verified.pass_done);
    }
    if let Some(time) = verified.all_read_since.filter(|_| share < 1.0) {
        text += &format!("\nall data has been read since {}", human::time(time));
    }

    for id in &verified.damaged {
        let Some(paths) = verified.lost_paths.get(id) else {
            text += &format!("\nbackup {id} cannot be restored");
            continue;
        };

        text += &format!("\nbackup {id} cannot be restored completely:");
        text.extend(paths.iter().take(MAX_PATHS).map(|path| format!("\n  damaged: {}", escape_path(path))));
        if paths.len() > MAX_PATHS {
            text += &format!("\n  and {} more: use --json to see all", paths.len() - MAX_PATHS);
        }
    }
    text
}

async fn tell_cluster(to: &ConnectArgs, repository: &Repository, verified: &Verified) -> Result<(), Failure> {
    let client = connect(to).await?;
    repository.report_verified(&client, verified).await.doing("report the result")?;
    close(&client).await
}

pub(super) async fn heal(
    to: &ConnectArgs,
    repository: &Repository,
    deep: bool,
    dry_run: bool,
    pace: &PaceArgs,
    json: bool,
) -> Result<(), Failure> {
    let client = connect(to).await?;
    let found = fsck::check(&client, &FsckOptions { deep, ..FsckOptions::default() }, pace.quiet).await?;
    let Healed { healed, left, .. } =
        repository.heal(&client, &found, dry_run, &transfer(pace)).await.doing("heal the cluster")?;

    let damaged = fsck::paths(left.iter().map(|(chunk, _)| chunk));
    let mended = &fsck::paths(&healed) - &damaged;
    let verb = if dry_run { "would heal" } else { "healed" };

    let mut text: String = mended.iter().map(|path| format!("{verb} {path}\n")).collect();
    text += &match healed.len() + left.len() {
        0 if deep => "no chunk is lost".into(),
        0 => "no chunk is known to be lost; --deep reads them all".into(),
        lost => format!("{verb} {} of {lost} lost chunks", healed.len()),
    };
    let value = json!({
        "healed_chunks": healed.len(),
        "lost_chunks": left.len(),
        "healed_paths": mended,
        "damaged_paths": damaged,
        "unchecked": found.unseen,
        "dry_run": dry_run,
    });
    output::done(json, value, text)?;
    close(&client).await?;

    found.unseen.iter().for_each(|what| output::warning(&Failure::new(format!("not checked: {what}"))));
    let reasons: BTreeSet<&String> = left.iter().map(|(_, why)| why).collect();
    reasons.iter().take(MAX_PATHS).for_each(|why| output::warning(&Failure::new(format!("a chunk stays lost: {why}"))));

    let wrong: Vec<&String> = found.audits.iter().flat_map(|audit| &audit.wrong).collect();
    for what in wrong.iter().take(MAX_PATHS) {
        output::warning(
            &Failure::new(format!("only chunks are healed: {what}")).hint("use `weft backup get` or `restore`"),
        );
    }

    report(&Vec::from_iter(damaged), "some files stay damaged", "try another repository, or replace or delete them")?;
    if found.more_damage > 0 {
        output::warning(&Failure::new("more chunks seem damaged than one check lists").hint("run this again"));
    }
    match (
        left.is_empty() && wrong.is_empty(),
        found.unseen.is_empty() && found.degraded.is_empty() && found.more_damage == 0,
    ) {
        (false, _) => Err(Failure::damaged()),
        (true, false) => {
            output::warning(&Failure::new("some replicas could not be checked").hint("`weft fsck` says which"));
            Err(Failure::incomplete())
        }
        (true, true) => Ok(()),
    }
}
