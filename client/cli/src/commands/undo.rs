//! `weft restore`, `weft volume undelete` and `weft cluster retention`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use weft_client::fs::{Fs, RestoreOptions};
use weft_client::{Client, DeletedVolume, Name, Refusal, Timestamp, Volume};

use super::volume::{VolumeJson, default_junction};
use crate::args::{ConnectArgs, RestoreArgs, UndeleteArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::path::{ClusterPath, escape_path};
use crate::{human, output, system};

/// The most paths that a warning lists.
const LISTED: usize = 5;
const OTHER_KIND: &str = "a file and a directory never replace each other: remove it, or give --to a new path";
const NOT_OVERWRITTEN: &str = "a file and a directory never replace each other, only the owner resets attributes, and a directory with newer data or a nested volume is not opened to more readers: give --to a new path";

/// `weft restore`.
pub(super) async fn restore(to: &ConnectArgs, args: RestoreArgs) -> Result<(), Failure> {
    let local = |path: &ClusterPath| PathBuf::from(OsStr::from_bytes(path.as_bytes()));
    let mut options = RestoreOptions::default();
    options.to = args.to.as_ref().map(local);
    options.overwrite = args.overwrite;

    let client = connect(to).await?;
    if let Some(given) = &args.from {
        let (volume, name) = snapshot_name(&client, given)?;
        options.volume = volume;
        options.from = Some(name);
    }

    let result = Fs::new(client.clone(), system::cred()).restore(local(&args.path), &options).await;
    let is_taken = result.as_ref().is_err_and(|error| matches!(error.cause.refusal(), Some(Refusal::Exists { .. })));
    let restored = result.doing("restore").map_err(|failure| match is_taken {
        true if args.overwrite => failure.hint(OTHER_KIND),
        true => failure.hint("restore it beside that with --to PATH, or replace a file with --overwrite"),
        false => failure,
    })?;

    let hint = if args.overwrite { NOT_OVERWRITTEN } else { "--overwrite replaces files and resets attributes" };
    warn(&restored.kept, "changed since the snapshot, and kept", hint);
    warn(
        &restored.unlinked,
        "hard links that became separate files",
        "a guarded volume has no links between directories",
    );
    warn(&restored.releases, "directories of releases, which were left out", "--to PATH restores them as plain files");
    if restored.unshared > 0 {
        output::note("shares that had been removed or reduced stay so");
    }

    let target = args.to.as_ref().unwrap_or(&args.path);
    let text = match restored.files + restored.directories {
        0 if !restored.kept.is_empty() || !restored.releases.is_empty() => "nothing was restored".into(),
        0 => format!("{target} lacks nothing that snapshot {} has", restored.snapshot),
        _ => format!(
            "restored {target} from snapshot {}: {} (files: {}, directories: {})",
            restored.snapshot,
            human::bytes(restored.bytes),
            restored.files,
            restored.directories
        ),
    };

    let shown = |paths: &[PathBuf]| paths.iter().map(|path| escape_path(path)).collect::<Vec<_>>();
    let value = json!({
        "path": target.to_string(),
        "snapshot": restored.snapshot,
        "files": restored.files,
        "directories": restored.directories,
        "bytes": restored.bytes,
        "kept": shown(&restored.kept),
        "unlinked": shown(&restored.unlinked),
        "releases": shown(&restored.releases),
    });

    output::done(args.json, value, text)?;
    close(&client).await
}

/// Other commands name a snapshot as `VOLUME@NAME`.
fn snapshot_name(client: &Client, given: &str) -> Result<(Option<String>, Name), Failure> {
    let is_volume =
        |name: &str| name.is_empty() || client.cluster_map().volumes.iter().any(|volume| volume.name == name);
    let (volume, name) = given.trim().split_once('@').filter(|(volume, _)| is_volume(volume)).unwrap_or(("", given));

    let name = Name::parse(name.trim().as_bytes().to_vec());
    let name = name.map_err(|refusal| Failure::usage(format!("--from {given}: {refusal}")))?;
    Ok((Some(volume.to_string()).filter(|volume| !volume.is_empty()), name))
}

fn warn(paths: &[PathBuf], what: &str, hint: &str) {
    if !paths.is_empty() {
        let some: Vec<String> = paths.iter().take(LISTED).map(|path| escape_path(Path::new(path))).collect();
        let more = if paths.len() > LISTED { ", .." } else { "" };
        output::warning(&Failure::new(format!("{what} ({}): {}{more}", paths.len(), some.join(", "))).hint(hint));
    }
}

/// The kept volumes of a name or an id, in the order of their deletion.
pub(super) async fn kept(client: &Client, name: &str) -> weft_client::Result<Vec<DeletedVolume>> {
    let all = client.trash().await?.volumes;
    let is_name = all.iter().any(|deleted| deleted.volume.name == name);
    let is_it = |deleted: &DeletedVolume| {
        if is_name { deleted.volume.name == name } else { deleted.volume.id.to_string() == name }
    };
    Ok(all.into_iter().filter(is_it).collect())
}

pub(super) fn until(deleted: &DeletedVolume) -> String {
    human::time(Timestamp { secs: deleted.until, nanos: 0 })
}

/// `weft volume undelete`.
pub(super) async fn undelete(to: &ConnectArgs, args: UndeleteArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("undelete volume {}", args.name);
    let Some(deleted) = kept(&client, &args.name).await.doing(&doing)?.pop() else {
        let hint = match client.trash().await.doing(&doing)?.retention.is_zero() {
            true => "this cluster keeps none: `weft cluster retention 24h` changes that for later deletions",
            false => "`weft volume list` shows those that are kept; `weft backup get` reads older ones from a backup",
        };
        return Err(Failure::new(format!("{doing}: no deleted volume of that name is kept")).hint(hint));
    };

    let name = args.rename.unwrap_or_else(|| deleted.volume.name.clone());
    let default = default_junction(&name)?;
    let at = args.at.or(deleted.had_junction.then_some(default));

    let result = client.undelete_volume(&deleted, &name, at.as_ref().map(ClusterPath::as_bytes)).await;
    let hint = match result.as_ref().err().and_then(weft_client::Error::refusal) {
        Some(Refusal::VolumeExists { .. }) => Some("another volume has its name now: add --as NAME".to_string()),
        Some(Refusal::Exists { .. }) => at.as_ref().map(path_taken_hint),
        _ => None,
    };
    let volume = result.doing(&doing).map_err(|failure| hint.into_iter().fold(failure, Failure::hint))?;

    warn_of_lost_rules(&client, &volume).await.doing(format!("volume {name} is back; check its policies"))?;
    super::governance::not_strict::warn_of_junction(&client, at.as_ref()).await;

    let junction = at.map(|at| at.to_string());
    let text = format!(
        "volume {name} is back{}",
        junction.as_ref().map(|at| format!(", attached at {at}")).unwrap_or_default()
    );

    match json {
        true => output::json(&VolumeJson { junction, ..VolumeJson::from(volume.info()) })?,
        false => output::line(text)?,
    }
    close(&client).await
}

fn path_taken_hint(path: &ClusterPath) -> String {
    format!(
        "{path} is in use, perhaps by a program that kept writing after the deletion; those files are outside the \
         volume and its policies. Stop it, run `weft mv {path} {path}.new`, and undelete again; or add --at PATH"
    )
}

/// A deleted volume does not keep its tenant or its policies from being deleted.
async fn warn_of_lost_rules(client: &Client, volume: &Volume) -> weft_client::Result<()> {
    if !client.is_authenticated() {
        return Ok(());
    }

    let rules = client.governance().await?.rules;
    let tenant = volume.info().tenant;
    if tenant.0 != 0 && rules.tenant(tenant).is_none() {
        let hint = format!("`weft tenant create NAME --id {tenant}` makes it again");
        output::warning(&Failure::new(format!("its tenant {tenant} does not exist")).hint(hint));
    }

    for (path, policies) in volume.attachments(&system::cred()).await?.unwrap_or_default() {
        for policy in policies.iter().filter(|policy| rules.policy(policy).is_none()) {
            let failure = Failure::new(format!("policy {policy} does not exist, so {path} in the volume is closed"));
            output::warning(&failure.hint(format!("`weft policy create {policy} ..` decides who may use it")));
        }
    }
    Ok(())
}

/// `weft cluster retention`.
pub(super) async fn retention(to: &ConnectArgs, seconds: Option<u32>, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let trash = match seconds {
        Some(seconds) => client.set_retention(Duration::from_secs(seconds.into())).await.doing("set the retention")?,
        None => client.trash().await.doing("fetch the retention")?,
    };

    let text = match trash.retention.as_secs() {
        0 => "deleted volumes are not kept".into(),
        _ => format!("deleted volumes are kept for {}", humantime::format_duration(trash.retention)),
    };
    output::done(json, json!({ "retention_s": trash.retention.as_secs() }), text)?;
    close(&client).await
}
