//! `weft snapshot create|list|show|diff|rollback|schedule|delete|protect`.

use serde::Serialize;
use serde_json::json;
use weft_client::{
    ChangeKind, Client, Cred, Difference, Differences, Error, Kind, Name, Reason, Refusal, Schedule, Snapshot, Volume,
};
use weft_core::namespace::snapshot::parse_pin_name;

use super::clone::{Junction, roll_back};
use crate::args::{ConnectArgs, Keep, SnapshotCommand, SnapshotName};
use crate::connect::{close, connect};
use crate::failure::{Doing, FLATTEN_HINT, Failure, deletion};
use crate::path::escape;
use crate::table::{Align, Table};
use crate::{human, output, system};

/// JSON output for a snapshot.
#[derive(Serialize)]
struct SnapshotJson {
    volume: String,
    name: String,
    /// The same on every site that has the snapshot. Snapshots taken atomically share it.
    id: String,
    epoch: u64,
    /// Unix seconds.
    taken: i64,
    protected: bool,
    bytes: u64,
    inodes: u64,
    /// Bytes that deleting it would free. Only `snapshot show` computes this.
    #[serde(skip_serializing_if = "Option::is_none")]
    only_bytes: Option<u64>,
}

impl SnapshotJson {
    fn new(volume: &str, snapshot: &Snapshot) -> SnapshotJson {
        SnapshotJson {
            volume: volume.to_string(),
            name: escape(snapshot.name.as_bytes()),
            id: format!("{:016x}", snapshot.id),
            epoch: snapshot.epoch.0,
            taken: snapshot.made.secs,
            protected: snapshot.protected,
            bytes: snapshot.bytes,
            inodes: snapshot.inodes,
            only_bytes: None,
        }
    }
}

/// Runs a `weft snapshot` subcommand.
pub(crate) async fn run(to: &ConnectArgs, command: SnapshotCommand, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    match command {
        SnapshotCommand::Create { snapshot, with, protect } => {
            create(&client, &snapshot, &with, protect, json).await?;
        }
        SnapshotCommand::List { volume } => list(&client, volume, json).await?,
        SnapshotCommand::Show { snapshot } => show(&client, &snapshot, json).await?,
        SnapshotCommand::Diff { from, to } => diff(&client, &from, to.as_ref(), json).await?,
        SnapshotCommand::Rollback { snapshot, keep, at, no_junction, discard_releases } => {
            return roll_back(to, &client, &snapshot, keep, Junction { at, no_junction }, discard_releases, json).await;
        }
        SnapshotCommand::Schedule { volume, keep, off } => schedule(&client, &volume, &keep, off, json).await?,
        SnapshotCommand::Delete { snapshots, force } => {
            for snapshot in &snapshots {
                let doing = format!("delete snapshot {snapshot}");
                let volume = client.volume(&snapshot.volume).await.doing(&doing)?;
                let name = snapshot.name.clone();
                let deleted = if force {
                    volume.force_delete_snapshot(&system::cred(), name).await
                } else {
                    volume.delete_snapshot(&system::cred(), name).await
                };
                deletion(deleted, &doing, in_use_hint(&volume, &snapshot.name)).await?;
                if !json {
                    output::line(format!("deleted snapshot {snapshot}; its space is reclaimed in the background"))?;
                }
            }

            if json {
                let named = |each: &SnapshotName| json!({ "volume": each.volume, "name": each.name.to_string() });
                output::exact_json(&snapshots.iter().map(named).collect::<Vec<_>>())?;
            }
        }
        SnapshotCommand::Protect { snapshot, off } => {
            let doing = format!("protect snapshot {snapshot}");
            let volume = client.volume(&snapshot.volume).await.doing(&doing)?;
            let ends_hold = off && keeps_inputs(&volume, &snapshot.name).await;
            volume.protect_snapshot(&system::cred(), snapshot.name.clone(), !off).await.doing(&doing)?;
            if ends_hold {
                let loss = "a release loses its input if it is deleted; `weft snapshot protect` keeps it again";
                output::warning(&Failure::new(format!("snapshot {snapshot}: {loss}")));
            }

            let now = if off { "is no longer protected" } else { "is protected from deletion" };
            let value = json!({ "volume": snapshot.volume, "name": snapshot.name.to_string(), "protected": !off });
            output::done(json, value, format!("snapshot {snapshot} {now}"))?;
        }
    }

    close(&client).await
}

/// False if that is not known. It only chooses a message.
async fn keeps_inputs(volume: &Volume, name: &Name) -> bool {
    let cred = system::cred();
    let Ok(snapshot) = volume.snapshot(&cred, name.clone()).await else { return false };
    volume.keeps_inputs(&cred, &snapshot).await.unwrap_or(false)
}

/// Finds out what prevents the deletion of a snapshot, in the order in which the server checks.
async fn in_use_hint(volume: &Volume, name: &Name) -> Option<&'static str> {
    let cred = system::cred();
    let snapshot = volume.snapshot(&cred, name.clone()).await.ok()?;

    if let Ok(mirrors) = volume.mirror_state(&cred).await {
        let as_source = mirrors.followers.iter().flat_map(|follower| &follower.held);
        let as_destination = mirrors.target.iter().flat_map(|target| target.known.iter().chain([&target.base]));
        if as_source.chain(as_destination).any(|point| point.epoch == snapshot.epoch) {
            return Some("a mirror needs this snapshot: see `weft mirror list`");
        }
    }

    let usage = volume.usage().await.ok()?;
    if let Some(origin) = usage.cloned
        && volume.snapshot(&cred, origin.snapshot).await.is_ok_and(|base| snapshot.epoch <= base.epoch)
    {
        return Some("the snapshot belongs to this clone's origin, which `weft volume info VOLUME` shows");
    }

    let is_cloned = usage.clones.iter().any(|(_, epoch)| *epoch == snapshot.epoch);
    if snapshot.protected && parse_pin_name(name).is_some() {
        let hint = "a pin ends when its release is retired; `--force` deletes it all the same, which is audited";
        return Some(if is_cloned { FLATTEN_HINT } else { hint });
    }
    if snapshot.protected && keeps_inputs(volume, name).await {
        return Some("it keeps the input of a release: retire that before `weft snapshot protect --off VOLUME@NAME`");
    }
    if snapshot.protected {
        return Some("remove the protection first: `weft snapshot protect --off VOLUME@NAME`");
    }
    is_cloned.then_some(FLATTEN_HINT)
}

async fn create(
    client: &Client,
    snapshot: &SnapshotName,
    with: &[String],
    protect: bool,
    json: bool,
) -> Result<(), Failure> {
    let doing = format!("create snapshot {snapshot}");
    let cred = system::cred();
    let volume = client.volume(&snapshot.volume).await.doing(&doing)?;
    let mut also: Vec<Volume> = Vec::new();
    for other in with {
        also.push(client.volume(other).await.doing(&doing)?);
    }

    let mut taken = volume.take_snapshot(&cred, snapshot.name.clone(), &also).await.doing(&doing)?;
    if protect {
        for volume in also.iter().chain([&volume]) {
            volume.protect_snapshot(&cred, snapshot.name.clone(), true).await.doing(&doing)?;
        }
        taken.protected = true;
    }

    if json {
        return output::json(&SnapshotJson::new(&snapshot.volume, &taken));
    }
    let and = if with.is_empty() { String::new() } else { format!(", atomically with {}", with.join(", ")) };
    output::line(format!(
        "created snapshot {snapshot}{and}: {} in {} inodes, readable at .snapshot/{} in the volume",
        human::bytes(taken.bytes),
        taken.inodes,
        escape(taken.name.as_bytes())
    ))
}

async fn list(client: &Client, volume: Option<String>, json: bool) -> Result<(), Failure> {
    use Align::{Left, Right};
    let cred = system::cred();
    let found: Vec<(String, Snapshot)> = match volume {
        Some(name) => {
            let doing = format!("list snapshots of {name}");
            let snapshots = client.volume(&name).await.doing(&doing)?.snapshots(&cred).await.doing(&doing)?;
            snapshots.into_iter().map(|snapshot| (name.clone(), snapshot)).collect()
        }
        None => of_all_volumes(client, &cred).await?,
    };

    if json {
        let all: Vec<_> = found.iter().map(|(volume, snapshot)| SnapshotJson::new(volume, snapshot)).collect();
        return output::json(&all);
    }

    let mut table = Table::new([("SNAPSHOT", Left), ("CREATED", Left), ("SIZE", Right), ("INODES", Right), ("", Left)]);
    for (volume, snapshot) in &found {
        table.row([
            format!("{volume}@{}", escape(snapshot.name.as_bytes())),
            human::time(snapshot.made),
            human::bytes(snapshot.bytes),
            snapshot.inodes.to_string(),
            if snapshot.protected { "protected".into() } else { String::new() },
        ]);
    }

    output::bytes(table.render().as_bytes())
}

/// The snapshots of all accessible volumes, each with its volume's name.
async fn of_all_volumes(client: &Client, cred: &Cred) -> Result<Vec<(String, Snapshot)>, Failure> {
    let mut found = Vec::new();
    for known in client.volumes().await.doing("list volumes")? {
        if !known.is_live() {
            continue;
        }
        let snapshots = async { client.volume_by_id(known.id).await?.snapshots(cred).await };
        match snapshots.await {
            Ok(snapshots) => found.extend(snapshots.into_iter().map(|snapshot| (known.name.clone(), snapshot))),
            Err(error) if error.reason() == Reason::RecordsLost => output::note(format!("warning: {error}")),
            Err(error) if is_skipped(&error) => {
                tracing::debug!(volume = %known.name, %error, "skipping the volume's snapshots");
            }
            Err(error) => return Err(error).doing(format!("list snapshots of {}", known.name)),
        }
    }
    Ok(found)
}

/// Whether a listing of all volumes skips this error: the volume was just deleted, or access is denied.
fn is_skipped(error: &Error) -> bool {
    matches!(error.refusal(), Some(Refusal::NoVolume { .. } | Refusal::Denied))
}

async fn show(client: &Client, snapshot: &SnapshotName, json: bool) -> Result<(), Failure> {
    let doing = format!("show snapshot {snapshot}");
    let volume = client.volume(&snapshot.volume).await.doing(&doing)?;
    let cred = system::cred();
    let found = volume.snapshot(&cred, snapshot.name.clone()).await.doing(&doing)?;
    let only = volume.snapshot_unique_bytes(&cred, &found).await.doing(&doing)?;

    let all = SnapshotJson { only_bytes: Some(only), ..SnapshotJson::new(&snapshot.volume, &found) };
    if json {
        return output::json(&all);
    }

    let mut table = Table::new([("", Align::Left), ("", Align::Left)]);
    let mut row = |name: &str, value: String| table.row([name.to_string(), value]);
    row("volume", all.volume);
    row("name", all.name.clone());
    row("created", human::time(found.made));
    row("size", format!("{} in {} inodes", human::bytes(all.bytes), all.inodes));
    row("unique", format!("{}, freed by deleting it", human::bytes(only)));
    row("protected", if all.protected { "yes" } else { "no" }.into());
    row("id", all.id);
    row("path", format!(".snapshot/{} in the volume's root", all.name));

    output::bytes(table.render().as_bytes())
}

/// JSON output for a schedule.
#[derive(Serialize)]
struct ScheduleJson {
    hourly: u32,
    daily: u32,
    weekly: u32,
    monthly: u32,
}

async fn schedule(client: &Client, name: &str, keep: &[Keep], off: bool, json: bool) -> Result<(), Failure> {
    let doing = format!("schedule snapshots of {name}");
    let cred = system::cred();
    let volume = client.volume(name).await.doing(&doing)?;

    if off || !keep.is_empty() {
        let mut schedule = Schedule::default();
        for keep in keep {
            match *keep {
                Keep::Hourly(count) => schedule.hourly = count,
                Keep::Daily(count) => schedule.daily = count,
                Keep::Weekly(count) => schedule.weekly = count,
                Keep::Monthly(count) => schedule.monthly = count,
            }
        }

        volume.schedule_snapshots(&cred, schedule).await.doing(&doing)?;
    }

    let schedule = volume.snapshot_schedule(&cred).await.doing(&doing)?;
    let Schedule { hourly, daily, weekly, monthly } = schedule;
    if json {
        return output::json(&ScheduleJson { hourly, daily, weekly, monthly });
    }
    if schedule.is_none() {
        return output::line(format!("volume {name} has no snapshot schedule"));
    }

    let all = [("hourly", hourly), ("daily", daily), ("weekly", weekly), ("monthly", monthly)];
    let kept: Vec<String> =
        all.iter().filter(|(_, count)| *count > 0).map(|(period, count)| format!("{period}:{count}")).collect();
    output::line(format!("volume {name} keeps automatic snapshots: {}", kept.join(" ")))
}

/// JSON output for a difference.
#[derive(Serialize)]
struct DifferenceJson {
    /// `added`, `removed`, `changed` or `renamed`.
    change: &'static str,
    path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    renamed_from: Option<String>,
    kind: &'static str,
    size_before: Option<u64>,
    size: Option<u64>,
}

impl DifferenceJson {
    fn new(difference: &Difference) -> DifferenceJson {
        let (change, from) = match &difference.how {
            ChangeKind::Added => ("added", None),
            ChangeKind::Removed => ("removed", None),
            ChangeKind::Changed => ("changed", None),
            ChangeKind::Renamed { from } => ("renamed", Some(escape(from))),
        };
        DifferenceJson {
            change,
            path: escape(&difference.path),
            renamed_from: from,
            kind: human::kind(difference.kind),
            size_before: difference.size_before,
            size: difference.size,
        }
    }

    /// The cells of its table row.
    fn cells(self) -> [String; 4] {
        let size = |size: Option<u64>| match size {
            Some(size) if self.kind == human::kind(Kind::File) => human::bytes(size),
            _ => String::new(),
        };
        let before = size(self.size_before);
        let after = size(self.size);

        let slash = if self.kind == human::kind(Kind::Directory) { "/" } else { "" };
        let path = match self.renamed_from {
            Some(from) => format!("{}{slash} (was {from}{slash})", self.path),
            None => self.path + slash,
        };
        [self.change.into(), before, after, path]
    }
}

async fn diff(client: &Client, from: &SnapshotName, to: Option<&SnapshotName>, json: bool) -> Result<(), Failure> {
    if let Some(to) = to.filter(|to| to.volume != from.volume) {
        let same = SnapshotName { volume: to.volume.clone(), name: from.name.clone() };
        let failure = Failure::usage(format!("{from} and {to} are snapshots of different volumes"));
        return Err(failure
            .hint(format!("a clone inherits its origin's earlier snapshots, so try: weft snapshot diff {same} {to}")));
    }

    let until = to.map_or_else(|| "now".into(), SnapshotName::to_string);
    let doing = format!("compare {from} with {until}");
    let cred = system::cred();
    let volume = client.volume(&from.volume).await.doing(&doing)?;
    let older = volume.snapshot(&cred, from.name.clone()).await.doing(&doing)?;
    let later = match to {
        Some(to) => Some(volume.snapshot(&cred, to.name.clone()).await.doing(&doing)?),
        None => None,
    };

    show_differences(volume.diff(&cred, &older, later.as_ref()), &doing, json).await
}

/// Prints the differences page by page.
pub(super) async fn show_differences(mut diff: Differences, doing: &str, json: bool) -> Result<(), Failure> {
    let mut array = output::JsonArray::new();
    let mut table =
        Table::new([("CHANGE", Align::Left), ("BEFORE", Align::Right), ("SIZE", Align::Right), ("PATH", Align::Left)]);

    while let Some(page) = diff.page().await.doing(doing)? {
        let page: Vec<_> = page.iter().map(DifferenceJson::new).collect();
        if json {
            array.add(&page)?;
        } else {
            page.into_iter().for_each(|one| table.row(one.cells()));
            output::bytes(table.take().as_bytes())?;
        }
    }

    // Print the header, or an empty array, even if nothing differs.
    if json { array.end() } else { output::bytes(table.render().as_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_skips_only_deleted_and_inaccessible_volumes() {
        let left_out = |refusal: Refusal| is_skipped(&Error::Refused(refusal));
        assert!(left_out(Refusal::NoVolume { what: "team".into() }) && left_out(Refusal::Denied));
        assert!(!left_out(Refusal::NotTrusted { why: "it has expired".into() }));
        assert!(!is_skipped(&Error::Unknown { waited_ms: 1, why: "no answer".into() }));
    }
}
