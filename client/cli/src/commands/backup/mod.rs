//! `weft backup init|create|list|verify|prune|restore|get|heal`.

mod damage;

use std::ffi::OsStr;
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use weft_backup::{Amended, Backup, Error, Key, OtherClusters, Repository, Retention, Store, Transfer};
use weft_dataops::governance::strict;

use crate::args::{BackupCommand, ConnectArgs, KeepArgs, OtherClustersArg, PaceArgs, RepositoryArgs, SkipArgs};
use crate::connect::{close, connect, connect_fs};
use crate::failure::{Doing, Failure};
use crate::path::{ClusterPath, escape_path};
use crate::progress::Progress;
use crate::table::{Align, Table};
use crate::{human, output};

const AFTER_AMENDMENT: &str = "\
other access keys work as before; each user needs a new credential: weft user renew NAME --out FILE, or weft login
the rules and paths of policies are those of the restored backup, and mirrors are paused
shares and aliases are those of the restored backup too
repeat the erasures and revocations that came after the newest backup";

/// Runs a `weft backup` subcommand.
pub(crate) async fn run(to: &ConnectArgs, command: BackupCommand, json: bool) -> Result<(), Failure> {
    match command {
        BackupCommand::Init(at) => init(&at, json).await,
        BackupCommand::Create { repository, pace } => {
            warn_of_own_mount(&repository);
            create(to, &open(&repository).await?, &pace, json).await
        }
        BackupCommand::List(at) => list(&open(&at).await?, json).await,
        BackupCommand::Verify { repository, deep, share, pace } => {
            let share = share.unwrap_or(if deep { 1.0 } else { 0.0 });
            damage::verify(to, &open(&repository).await?, share, &pace, json).await
        }
        BackupCommand::Heal { repository, deep, dry_run, pace } => {
            damage::heal(to, &open(&repository).await?, deep, dry_run, &pace, json).await
        }
        BackupCommand::Prune { repository, keep, dry_run, pace } => {
            let retention = retention(keep)?;
            prune(&open(&repository).await?, &retention, dry_run, &pace, json).await
        }
        BackupCommand::Restore { repository, id, older_policies, skip, pace } => {
            let repository = open(&repository).await?;
            let transfer = skipping(&pace, &skip).accepting_older_policies(older_policies);
            restore(to, &repository, &id, transfer, json).await
        }
        BackupCommand::Get { repository, id, path, dir, skip, pace } => {
            get(&open(&repository).await?, &id, &path, &dir, skipping(&pace, &skip), json).await
        }
    }
}

impl<T> Doing<T> for weft_backup::Result<T> {
    fn doing(self, what: impl Display) -> Result<T, Failure> {
        self.or_else(|error| {
            let failure = Failure::new(format!("{what}: {error}"));
            match error {
                Error::Cluster(error) => Err(error).doing(what),
                Error::NoRepository(_) => Err(failure.hint("check the location, or make one with `weft backup init`")),
                Error::Missing(name) | Error::Damaged(name) if name == "config" => {
                    Err(failure.hint("put back a copy of it, which is the same for all backups"))
                }
                error if error.is_damage() => {
                    Err(failure.hint("`weft backup verify --deep` shows which backups are intact"))
                }
                _ => Err(failure),
            }
        })
    }
}

impl weft_backup::Progress for Progress {
    fn expect(&self, bytes: u64) {
        weft_dataops::Progress::expect(self, bytes);
    }

    fn advance(&self, bytes: u64) {
        Progress::advance(self, bytes);
    }

    fn note(&self, text: &str) {
        self.suspend(|| output::note(text));
    }
}

/// The bar is cleared when the result is dropped.
fn transfer(pace: &PaceArgs) -> Transfer {
    let bytes_per_s = pace.limit.unwrap_or(0).saturating_mul(125);
    Transfer::default().reporting(Arc::new(Progress::new(pace.quiet))).limited(bytes_per_s)
}

fn skipping(pace: &PaceArgs, skip: &SkipArgs) -> Transfer {
    let other_clusters = match skip.other_clusters {
        None => OtherClusters::Descendants,
        Some(OtherClustersArg::Apply) => OtherClusters::Apply,
        Some(OtherClustersArg::Ignore) => OtherClusters::Ignore,
    };
    transfer(pace)
        .skipping_unreadable(skip.skip_unreadable)
        .skipping_damaged(skip.skip_damaged)
        .with_other_clusters(other_clusters)
}

async fn open(at: &RepositoryArgs) -> Result<Repository, Failure> {
    let key = Key::read(&at.key_file).doing("read the key")?;
    let open = async { Repository::open(Store::open(&at.location, at.instance_credentials)?, &key).await };
    open.await.doing("open the repository")
}

/// Whether the repository is there. With another key that is an error.
pub(super) async fn exists(at: &RepositoryArgs) -> Result<bool, Failure> {
    let doing = "look for the repository";
    check_places(at)?;
    let store = Store::create(&at.location, at.instance_credentials).doing(doing)?;
    match Repository::check_absent(&store).await {
        Ok(()) => Ok(false),
        Err(Error::Invalid(_)) => open(at).await.map(|_| true),
        Err(error) => Err(error).doing(doing),
    }
}

async fn init(at: &RepositoryArgs, json: bool) -> Result<(), Failure> {
    let doing = "make the repository";
    check_places(at)?;
    warn_of_own_mount(at);
    let store = Store::create(&at.location, at.instance_credentials).doing(doing)?;
    Repository::check_absent(&store).await.doing(doing)?;

    let is_new_key = at.key_file.symlink_metadata().is_err();
    let key = if is_new_key {
        Key::generate(&at.key_file).doing("make the key")?
    } else {
        Key::read(&at.key_file).doing("read the key")?
    };
    Repository::init(store, &key).await.doing(doing)?;

    let file = escape_path(&at.key_file);
    let key = if is_new_key { format!("its new key is in {file}") } else { format!("its key is the one in {file}") };
    output::done(
        json,
        json!({ "repository": at.location, "key_file": file, "key_created": is_new_key }),
        format!(
            "made a repository at {}; {key}\nkeep a copy of the key away from the cluster: without it, no backup can be read",
            at.location
        ),
    )
}

fn check_places(at: &RepositoryArgs) -> Result<(), Failure> {
    let Some(dir) = Store::directory_of(&at.location) else { return Ok(()) };
    if dir.starts_with("~") {
        return Err(Failure::usage(format!("{} would be a directory named `~`: give its full path", at.location)));
    }

    let absolute = |path| std::path::absolute(path).ok();
    if absolute(dir).zip(absolute(&at.key_file)).is_some_and(|(dir, key)| key.starts_with(dir)) {
        return Err(Failure::usage("the key file is inside the repository, so whoever has that could read it all"));
    }
    Ok(())
}

/// It may be the mount of another cluster, so it is not refused.
fn warn_of_own_mount(at: &RepositoryArgs) {
    for (what, path) in [("repository", Store::directory_of(&at.location)), ("key", Some(at.key_file.as_path()))] {
        let Some(path) = path.and_then(|path| std::path::absolute(path).ok()) else { continue };
        if weft_fuse::is_in_weft_mount(&path) {
            let why = format!("the {what} {} is in a Weft mount, and is lost with that cluster", escape_path(&path));
            output::warning(&Failure::new(why).hint("keep it on storage that does not depend on the cluster"));
        }
    }
}

/// The volumes that were deleted but kept, as `weft backup get` takes them.
fn deleted_volumes(backup: &Backup) -> Vec<String> {
    let deleted = backup.cluster.volumes.iter().filter(|volume| volume.is_retained());
    deleted.map(|volume| format!("{}@{}", volume.name, volume.id)).collect()
}

fn volume_names(backup: &Backup) -> Vec<&str> {
    backup.cluster.volumes.iter().filter(|volume| !volume.deleting).map(|volume| volume.name.as_str()).collect()
}

fn backup_json(backup: &Backup) -> Value {
    json!({
        "id": backup.id,
        "created_at": backup.time.secs,
        "cluster": backup.cluster.name,
        "cluster_id": format!("{:06x}", backup.cluster.site.0),
        "volumes": volume_names(backup),
        "deleted_volumes": deleted_volumes(backup),
        "complete": backup.unread_chunks == 0,
        "bytes": backup.bytes,
        "added_bytes": backup.added_bytes,
    })
}

async fn create(to: &ConnectArgs, repository: &Repository, pace: &PaceArgs, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let transfer = transfer(pace);
    let created = repository.create(&client, &transfer).await;
    let damaged = damage::paths(&transfer);
    drop(transfer);

    let (backup, gap) = match created {
        Err(Error::Incomplete { backup, cause, may_pass }) => (*backup, Some((cause, may_pass))),
        created => (created.doing("back up the cluster")?, None),
    };
    let text = format!(
        "backup {} is {}: {} (volumes: {}), of which {} were added to the repository",
        backup.id,
        if gap.is_some() { "incomplete" } else { "complete" },
        human::bytes(backup.bytes),
        volume_names(&backup).len(),
        human::bytes(backup.added_bytes)
    );
    let mut value = backup_json(&backup);
    value["damaged_paths"] = json!(damaged);
    output::done(json, value, text)?;
    close(&client).await?;

    let Some((cause, may_pass)) = gap else { return Ok(()) };
    let (hint, failure) = match may_pass {
        true => ("bring that back or accept its loss, and run this again", Failure::incomplete()),
        false => {
            ("run `weft backup heal` with a repository that has the data, or replace the files", Failure::damaged())
        }
    };
    let _ = damage::report(&damaged, &format!("the backup has all but these files: {cause}"), hint);
    Err(failure)
}

async fn list(repository: &Repository, json: bool) -> Result<(), Failure> {
    use Align::{Left, Right};
    let mut backups = Vec::new();
    let mut outcome = Ok(());
    for (id, backup) in repository.list().await.doing("list the backups")? {
        match backup.doing(format!("backup {id}")) {
            Ok(backup) => backups.push(backup),
            Err(failure) => {
                output::failure(&failure);
                outcome = Err(Failure::damaged());
            }
        }
    }

    if json {
        return output::exact_json(&backups.iter().map(backup_json).collect::<Vec<_>>()).and(outcome);
    }

    let mut table = Table::new([
        ("ID", Left),
        ("TIME", Left),
        ("CLUSTER", Left),
        ("VOLUMES", Right),
        ("SIZE", Right),
        ("ADDED", Right),
    ]);
    for backup in &backups {
        table.row([
            backup.id.clone(),
            human::time(backup.time),
            format!("{} ({:06x})", backup.cluster.name, backup.cluster.site.0),
            volume_names(backup).len().to_string(),
            human::bytes(backup.bytes),
            human::bytes(backup.added_bytes),
        ]);
    }

    let mut text = table.render();
    for backup in &backups {
        let deleted = deleted_volumes(backup);
        if backup.unread_chunks > 0 {
            text += &format!("backup {} is incomplete: `weft backup verify` lists its damaged files\n", backup.id);
        }
        if !deleted.is_empty() {
            text += &format!("backup {} also has deleted volumes: {}\n", backup.id, deleted.join(", "));
        }
    }
    output::bytes(text.as_bytes()).and(outcome)
}

fn retention(keep: KeepArgs) -> Result<Retention, Failure> {
    let counts = [keep.keep_last, keep.keep_daily, keep.keep_weekly, keep.keep_monthly];
    let mut retention = Retention::default();
    [retention.last, retention.daily, retention.weekly, retention.monthly] = counts.map(Option::unwrap_or_default);
    retention.remove = keep.remove;

    if !retention.has_rules() && counts.iter().any(Option::is_some) {
        return Err(Failure::usage("these options would keep no backup: give one of them a number above 0"));
    }
    Ok(retention)
}

async fn prune(
    repository: &Repository,
    retention: &Retention,
    dry_run: bool,
    pace: &PaceArgs,
    json: bool,
) -> Result<(), Failure> {
    let pruned = repository.prune(retention, dry_run, &transfer(pace)).await.doing("prune the backups")?;

    let verb = if dry_run { "would remove" } else { "removed" };
    let mut text: String = pruned.removed.iter().map(|id| format!("{verb} backup {id}\n")).collect();
    text += &format!("backups kept: {}", pruned.kept.len());
    if !dry_run {
        text += &format!("; {} freed", human::bytes(pruned.freed_bytes));
    }

    let value = json!({ "kept": pruned.kept, "removed": pruned.removed, "freed_bytes": pruned.freed_bytes, "dry_run": dry_run });
    output::done(json, value, text)
}

async fn restore(
    to: &ConnectArgs,
    repository: &Repository,
    id: &str,
    transfer: Transfer,
    json: bool,
) -> Result<(), Failure> {
    let client = connect(to).await?;
    let restored = damage::refused(repository.restore(&client, id, &transfer).await, "restore the backup", &transfer)?;
    let damaged = damage::paths(&transfer);
    drop(transfer);
    let backup = &restored.backup;

    if let Some((name, before, now)) = restored.fewer_replicas.first() {
        let count = restored.fewer_replicas.len();
        let failure = Failure::new(format!(
            "volumes have fewer replicas than they had ({count}): {name} has {now}, not {before}"
        ));
        output::warning(&failure.hint(format!("once there are enough nodes, run `weft cluster replication {before}`")));
    }

    let mut text = format!(
        "restored backup {} of cluster {}, as of {}: {} (volumes: {})",
        backup.id,
        backup.cluster.name,
        human::time(backup.time),
        human::bytes(backup.bytes),
        volume_names(backup).len()
    );

    warn_of_unapplied(&restored.amended);
    let Amended { by, skipped, withdrawn, reopened, .. } = &restored.amended;
    for change in reopened {
        output::warning(&Failure::new(format!("repeat this later change: {}", change.escape_debug())));
    }
    if !by.is_empty() {
        text += &format!("\napplied the erasures and revocations of the later backup {}", by.join(", "));
        text.extend(withdrawn.versions.iter().map(|version| format!("\n  erased: {}", version.escape_debug())));
        text.extend(withdrawn.users.iter().map(|user| format!("\n  revoked: user {user}")));
        text.extend(withdrawn.memberships.iter().map(|user| format!("\n  changed groups or roles: user {user}")));
        text.extend(withdrawn.strict.iter().map(|policy| format!("\n  made strict: policy {policy}")));
        text += &format!("\n  revoked access keys: {}; revoked grants: {}", withdrawn.keys, withdrawn.grants);
    }
    let deleted = deleted_volumes(backup);
    if !deleted.is_empty() {
        text += &format!("\nthe deleted volumes are kept for `weft volume undelete`: {}", deleted.join(", "));
    }
    if backup.cluster.has_users {
        text += &format!("\n{}", if by.is_empty() { super::standby::AFTERWARDS } else { AFTER_AMENDMENT });
    }

    let mut value = backup_json(backup);
    value["damaged_paths"] = json!(damaged);
    value["later"] = json!({
        "applied": by,
        "skipped": skipped,
        "erased": withdrawn.versions,
        "revoked_users": withdrawn.users,
        "changed_users": withdrawn.memberships,
        "revoked_keys": withdrawn.keys,
        "revoked_grants": withdrawn.grants,
        "made_strict": withdrawn.strict,
        "reopened": reopened,
    });
    output::done(json, value, text)?;

    // The cluster also knows the policies that an interrupted run has made strict.
    let mut due = Vec::new();
    if backup.cluster.has_users {
        let uncovered = client.uncovered_policies().await.doing("check the restored strict policies")?;
        due.extend(uncovered.into_iter().map(|(policy, _)| policy));
    }
    close(&client).await?;
    let covered = Box::pin(cover(to, &due)).await;

    let hint =
        "`weft backup heal` mends them from another repository. Of a volume, `weft backup get` may save some files";
    let reported = damage::report(&damaged, "all else is restored, but reading these files fails", hint);
    covered.and(reported)
}

/// Restricts the restored results that no later backup has.
async fn cover(to: &ConnectArgs, policies: &[String]) -> Result<(), Failure> {
    if policies.is_empty() {
        return Ok(());
    }

    let fs = connect_fs(to).await?;
    let mut result = Ok(());
    for policy in policies {
        let coverage = strict::cover(&fs, policy, strict::Orphans::default()).await;
        for warning in coverage.iter().flat_map(|coverage| &coverage.warnings) {
            output::warning(&Failure::new(warning.escape_debug().to_string()));
        }

        let checked = coverage.and_then(|coverage| coverage.check()).doing("cover the derived data");
        let hint = format!("the backup is restored; run `weft policy set {policy} --strict`");
        result = result.and(checked.map_err(|failure| failure.hint(hint)));
    }
    result.and(close(fs.client()).await)
}

fn warn_of_unapplied(amended: &Amended) {
    for id in &amended.skipped {
        output::warning(&Failure::new(format!(
            "the later backup {id} cannot be read, so its erasures and revocations may be missing: repeat them"
        )));
    }
}

async fn get(
    repository: &Repository,
    id: &str,
    path: &ClusterPath,
    dir: &Path,
    transfer: Transfer,
    json: bool,
) -> Result<(), Failure> {
    let from = Path::new(OsStr::from_bytes(path.as_bytes()));
    let transfer = Arc::new(transfer);
    let got = damage::refused(repository.get(id, from, dir, &transfer).await, &format!("get {path}"), &transfer)?;
    let damaged = damage::paths(&transfer);
    drop(transfer);

    warn_of_unapplied(&got.amended);
    for erased in &got.erased {
        output::warning(&Failure::new(format!("{} was erased, and is left out", escape_path(erased))));
    }
    for skipped in &got.skipped {
        output::warning(&Failure::new(format!(
            "{} is a device, socket or pipe, and was left out",
            escape_path(skipped)
        )));
    }

    let copy = escape_path(&got.path);
    let text =
        format!("copied {path} of backup {} to {copy}: {} (files: {})", got.backup, human::bytes(got.bytes), got.files);
    let value =
        json!({ "id": got.backup, "path": copy, "files": got.files, "bytes": got.bytes, "damaged_paths": damaged });
    output::done(json, value, text)?;
    damage::report(&damaged, "the damaged files were left out", "another backup may have them")
}
