//! `weft mirror create|list|status|pause|resume|change|verify|promote|reverse|delete`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;
use serde_json::json;
use weft_client::fs::Fs;
use weft_client::mirrors::{DestinationState, MirrorPolicy, State, Transfer};
use weft_client::site::peers::PeerSite;
use weft_client::{
    Client, Cred, Error, MirrorError, MirrorOp, MirrorOptions, MirrorState, MirrorWait, Name, Refusal, RemoteVolume,
    Reversed, Timestamp, Volume, site,
};
use weft_dataops::governance::strict;

use crate::args::{ConnectArgs, MirrorCommand, PolicyArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::path::ClusterPath;
use crate::progress::Progress;
use crate::table::{Align, Table};
use crate::{human, output, system};

use super::clone::Junction;
use super::lazy;
use super::site::unknown;
use super::snapshot::show_differences;
use super::volume::{default_junction, with_junction_hint};

/// The default mirror policy.
const DEFAULT_POLICY: MirrorPolicy = MirrorPolicy { every_s: 300, limit_kbit: 0, window: (0, 0), waits: false };

/// JSON output for a mirror on this site.
#[derive(Serialize)]
struct MirrorJson {
    volume: String,
    /// The source, as `SITE:VOLUME`.
    from: String,
    /// `running`, `paused`, `ending` or `promoted`.
    state: &'static str,
    /// Whether the first snapshot has arrived completely.
    whole: bool,
    /// Upper bound on the replication lag, in seconds.
    lag_s: u64,
    /// Source snapshots newer than the published one.
    lag_snapshots: u64,
    /// When the published snapshot was taken on the source, in Unix seconds.
    shows: i64,
    transfer: Option<TransferJson>,
    trouble: Option<String>,
    every_s: u32,
    limit_kbit: u64,
    /// `HH:MM-HH:MM` in UTC; `null` if transfers may run at any time.
    window: Option<String>,
    /// Whether the source opens the connection.
    push: bool,
    history: Vec<HistoryJson>,
    /// Only in the status of a lazy mirror, and for an administrator.
    #[serde(skip_serializing_if = "Option::is_none")]
    lazy: Option<serde_json::Value>,
}

#[derive(Serialize)]
struct TransferJson {
    began: i64,
    changes: u64,
    chunks: u64,
    sent_bytes: u64,
    saved_bytes: u64,
    /// A lower bound: overwritten bytes are only counted as their deltas arrive.
    left_bytes: u64,
    bytes_per_s: u64,
}

#[derive(Serialize)]
struct HistoryJson {
    shows: i64,
    began: i64,
    shown: i64,
    changes: u64,
    chunks: u64,
    sent_bytes: u64,
    saved_bytes: u64,
}

/// JSON output for a mirror on another site.
#[derive(Serialize)]
struct DestinationJson {
    volume: String,
    /// The destination, as `SITE:VOLUME`.
    to: String,
    heard: i64,
}

#[derive(Serialize)]
struct VerifyJson {
    /// Directory entries and files compared.
    compared: u64,
    differ: u64,
    /// The first difference found.
    first: String,
}

#[derive(Serialize)]
struct ListJson {
    mirrors: Vec<MirrorJson>,
    followers: Vec<DestinationJson>,
}

pub(super) fn now() -> Timestamp {
    // A clock before 1970 counts as 1970.
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp { secs: since.as_secs() as i64, nanos: since.subsec_nanos() }
}

/// The daily transfer window, if the mirror has one.
fn window(policy: &MirrorPolicy) -> Option<String> {
    let (from, until) = policy.window;
    let clock = |minute: u16| format!("{:02}:{:02}", minute / 60, minute % 60);
    (from != until).then(|| format!("{}-{}", clock(from), clock(until)))
}

/// Describes a mirror's policy.
fn describe_policy(policy: &MirrorPolicy) -> String {
    let mut words = match policy.every_s {
        0 => "continuously".to_string(),
        every => format!("every {}", human::millis(u64::from(every) * 1000)),
    };
    if let Some(window) = window(policy) {
        words += &format!(", during {window} UTC");
    }
    if policy.limit_kbit > 0 {
        words += &format!(", limited to {} kbit/s", policy.limit_kbit);
    }
    if policy.waits {
        words += ", when the source has connected";
    }
    words
}

/// Why an active mirror is stalled, or a warning about a promoted one.
pub(super) fn stall_reason(target: &DestinationState) -> Option<String> {
    let closed = target.follows() && target.state == State::Running && !target.terms.open(now());
    match window(&target.terms) {
        Some(window) if closed => Some(format!("outside the transfer window {window} UTC")),
        _ => target.trouble.as_ref().map(|error| error.why.clone()),
    }
}

impl MirrorJson {
    fn new(volume: &str, target: &DestinationState) -> MirrorJson {
        let state = match target.state {
            State::Running => "running",
            State::Paused => "paused",
            State::Ending => "ending",
            State::Promoted(_) => "promoted",
        };
        let done = |done: &weft_client::mirrors::Done| HistoryJson {
            shows: done.point.made.secs,
            began: done.began.secs,
            shown: done.shown.secs,
            changes: done.tally.deltas,
            chunks: done.tally.chunks,
            sent_bytes: done.tally.sent_bytes,
            saved_bytes: done.tally.saved_bytes,
        };
        MirrorJson {
            volume: volume.to_string(),
            from: RemoteVolume::source_of(target).to_string(),
            state,
            whole: target.base.id != 0,
            lag_s: target.lag_s(now()),
            lag_snapshots: target.lag_snapshots(),
            shows: target.base.made.secs,
            transfer: target.transfer.as_ref().filter(|transfer| !transfer.undo).map(TransferJson::new),
            trouble: stall_reason(target),
            every_s: target.terms.every_s,
            limit_kbit: target.terms.limit_kbit,
            window: window(&target.terms),
            push: target.terms.waits,
            history: target.history.iter().map(done).collect(),
            lazy: None,
        }
    }
}

impl TransferJson {
    fn new(transfer: &Transfer) -> TransferJson {
        let tally = transfer.tally;
        let took = u64::try_from(now().secs - transfer.began.secs).unwrap_or(0).max(1);
        TransferJson {
            began: transfer.began.secs,
            changes: tally.deltas,
            chunks: tally.chunks,
            sent_bytes: tally.sent_bytes,
            saved_bytes: tally.saved_bytes,
            left_bytes: transfer.bytes.saturating_sub(tally.sent_bytes + tally.saved_bytes),
            bytes_per_s: tally.sent_bytes / took,
        }
    }
}

/// Runs a `weft mirror` subcommand.
pub(crate) async fn run(to: &ConnectArgs, mut command: MirrorCommand, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    if let MirrorCommand::Status { volume, .. }
    | MirrorCommand::Pause { volume }
    | MirrorCommand::Resume { volume, .. }
    | MirrorCommand::Change { volume, .. }
    | MirrorCommand::Verify { volume, .. } = &mut command
    {
        lazy::resolve(&client, volume).await?;
    }

    // First, so that the round which the command starts counts.
    let asked = match &command {
        MirrorCommand::Create { to: volume, wait: true, .. }
        | MirrorCommand::Status { volume, wait: true }
        | MirrorCommand::Resume { volume, wait: true, .. }
        | MirrorCommand::Reverse { volume, wait: true, .. } => begin_wait(&client, volume).await?,
        _ => MirrorWait::default(),
    };
    match command {
        MirrorCommand::Create { from, to, terms: policy, replication, snapshots, lazy, cache_size, wait } => {
            let created = match lazy {
                true => {
                    lazy::create(&client, &from, &to, updated_policy(policy, DEFAULT_POLICY), replication, cache_size)
                        .await?
                }
                false => create(&client, &from, &to, options(policy, snapshots), replication).await?,
            };

            if wait {
                match (wait_until_caught_up(&client, &to, asked).await, created) {
                    (Err(failure), Some(created)) if failure.reason() == weft_client::Reason::NoSource => {
                        return Err(take_back(&created, &from).await?.unwrap_or(failure));
                    }
                    (waited, _) => waited?,
                }
            }
            if json {
                status(&client, &to, true).await?;
            } else if !wait {
                output::line(format!("volume {to} now mirrors {from}; to see its progress: weft mirror status {to}"))?;
            }
        }
        MirrorCommand::Keep(args) => lazy::keep(&client, args, json).await?,
        MirrorCommand::List => list(&client, json).await?,
        MirrorCommand::Status { volume, wait } => {
            if wait {
                wait_until_caught_up(&client, &volume, asked).await?;
            }
            status(&client, &volume, json).await?;
        }
        MirrorCommand::Pause { volume } => {
            apply(&client, &volume, "pause", MirrorOp::Pause { on: true }).await?;
            output::done(
                json,
                json!({ "volume": volume }),
                format!("paused mirror {volume}; to continue: weft mirror resume {volume}"),
            )?;
        }
        MirrorCommand::Resume { volume, discard_inputs, wait } => {
            if discard_inputs {
                let (mirror, _) = mirror_state(&client, &volume).await?;
                mirror.discard_missing_inputs().await.doing(format!("resume mirror {volume}"))?;
            }
            apply(&client, &volume, "resume", MirrorOp::Pause { on: false }).await?;
            output::done(json, json!({ "volume": volume }), format!("resumed mirror {volume}"))?;
            if wait {
                wait_until_caught_up(&client, &volume, asked).await?;
            }
        }
        MirrorCommand::Change { volume, terms: policy, cache_size } => {
            if let Some(bytes) = cache_size {
                lazy::set_cache(&client, &volume, bytes).await?;
            }

            let before = mirror_state(&client, &volume).await?.1.target.map_or(DEFAULT_POLICY, |target| target.terms);
            apply(&client, &volume, "change", MirrorOp::Change { terms: updated_policy(policy, before) }).await?;
            output::done(json, json!({ "volume": volume }), format!("updated mirror {volume}"))?;
        }
        MirrorCommand::Promote { volume } => promote(&client, &volume, json).await?,
        MirrorCommand::Reverse { volume, from, clone, at, no_junction, snapshots, terms: policy, wait } => {
            let junction = Junction { at, no_junction };
            reverse(&client, &volume, from, options(policy, snapshots), clone.as_deref(), &junction, json).await?;
            if wait {
                wait_until_caught_up(&client, &volume, asked).await?;
            }
        }
        MirrorCommand::Verify { volume, deep } => verify(&client, &volume, deep, json).await?,
        MirrorCommand::Delete { volume, to, all } => delete(&client, &volume, to, all, json).await?,
    }

    close(&client).await
}

/// Applies the given options to a policy; omitted ones keep their values.
pub(super) fn updated_policy(args: PolicyArgs, before: MirrorPolicy) -> MirrorPolicy {
    MirrorPolicy {
        every_s: if args.continuous { 0 } else { args.every.unwrap_or(before.every_s) },
        limit_kbit: args.limit.unwrap_or(before.limit_kbit),
        window: args.window.unwrap_or(before.window),
        waits: args.push || before.waits && !args.pull,
    }
}

async fn mirror_state(client: &Client, name: &str) -> Result<(Volume, MirrorState), Failure> {
    let doing = format!("look up mirror {name}");
    let volume = client.volume(name).await.doing(&doing)?;
    let state = volume.mirror_state(&system::cred()).await.doing(&doing)?;
    Ok((volume, state))
}

async fn apply(client: &Client, name: &str, what: &str, op: MirrorOp) -> Result<(), Failure> {
    let doing = format!("{what} mirror {name}");
    client.volume(name).await.doing(&doing)?.configure_mirror(op).await.doing(&doing)
}

pub(super) async fn peer(client: &Client, name: &str) -> Result<PeerSite, Failure> {
    let map = client.refresh_map().await.doing("list trusted sites")?;
    map.peers.iter().find(|peer| peer.name == name).cloned().ok_or_else(|| unknown(name, &map.peers))
}

fn options(policy: PolicyArgs, snapshots: bool) -> MirrorOptions {
    let mut options = MirrorOptions::default();
    options.policy = updated_policy(policy, DEFAULT_POLICY);
    options.snapshots = snapshots;
    options
}

/// Adds the commands that help to an error of a procedure on the mirror `name`.
fn explain<T>(result: Result<T, MirrorError>, client: &Client, verb: &str, name: &str) -> Result<T, Failure> {
    result.or_else(|error| {
        Err(match error {
            MirrorError::Request(error) => return Err(error).doing(format!("{verb} mirror {name}")),
            MirrorError::NotAMirror => not_a_mirror(name),
            MirrorError::Paused => {
                Failure::new(format!("mirror {name} is paused")).hint(format!("weft mirror resume {name}"))
            }
            MirrorError::AlreadyMirrors(source) => Failure::new(format!("{name} already mirrors {source}")),
            MirrorError::Promoted(source) => {
                let hint = format!(
                    "on site {}, run: weft mirror reverse {}; or, to make this volume the mirror again, add --from \
                     {source}",
                    source.site, source.volume
                );
                Failure::new(format!("{name} was promoted on this site, so it should be the source")).hint(hint)
            }
            MirrorError::NoSingleSource(mirrors) => {
                Failure::new(format!("cannot choose a source for {name}: {}", describe_mirrors(&mirrors)))
                    .hint("name it with --from SITE:VOLUME, or create a new mirror with `weft mirror create`")
            }
            MirrorError::UnknownSite(site) => unknown(&site, &client.cluster_map().peers),
            error => Failure::new(format!("{verb} mirror {name}: {error}")),
        })
    })
}

fn not_a_mirror(name: &str) -> Failure {
    Failure::new(format!("{name} is not a mirror")).hint("`weft mirror list` lists the mirrors")
}

pub(super) fn require_reachable(peer: &PeerSite, is_pushed: bool) -> Result<(), Failure> {
    if is_pushed || !peer.addrs.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!("no address is known for site {}", peer.name))
        .hint("use --push to have it connect, or import it again with --at HOST:PORT"))
}

/// Returns the volume if this call has created it.
async fn create(
    client: &Client,
    from: &RemoteVolume,
    to: &str,
    options: MirrorOptions,
    replication: Option<u8>,
) -> Result<Option<Volume>, Failure> {
    let peer = peer(client, &from.site).await?;
    require_reachable(&peer, options.policy.waits)?;

    let doing = format!("create volume {to}");
    let found = client.volume(to).await;
    let is_new = found.is_err();
    let volume = match found {
        Ok(volume) => volume,
        Err(Error::Refused(Refusal::NoVolume { .. })) => {
            let replication = match replication {
                Some(replication) => replication,
                None => client.volume(site::ROOT_VOLUME).await.doing(&doing)?.info().replication,
            };
            let at = default_junction(to)?;
            with_junction_hint(client.create_mirror_volume(to, replication, Some(at.as_bytes())).await, to, &doing)?
        }
        Err(error) => return Err(error).doing(&doing),
    };

    volume.start_mirror(&peer, &from.volume, options).await.doing(format!("make volume {to} a mirror of {from}"))?;
    Ok(is_new.then_some(volume))
}

/// Deletes a new mirror whose source does not exist, unless it has received data or was put to another use meanwhile.
/// Returns the command's error if it did.
async fn take_back(created: &Volume, from: &RemoteVolume) -> Result<Option<Failure>, Failure> {
    let client = created.client();
    let name = &created.info().name;
    let (volume, state) = mirror_state(client, name).await?;
    let is_unused = |target: DestinationState| {
        let is_empty = target.base.id == 0 && target.transfer.is_none();
        is_empty && target.follows() && RemoteVolume::source_of(&target) == *from
    };
    if volume.id() != created.id() || !state.target.is_some_and(is_unused) {
        return Ok(None);
    }

    client.delete_volume(name).await.doing(format!("{from} does not exist: delete the empty volume {name}"))?;
    let RemoteVolume { site, volume, .. } = from;
    let why = format!("no such volume: site {site} has no {volume}, or does not share it; {name} was not created");
    let hint = format!("on site {site}, see `weft volume list` and `weft site trust list`");
    Ok(Some(Failure::new(why).hint(hint)))
}

async fn reverse(
    client: &Client,
    name: &str,
    from: Option<RemoteVolume>,
    options: MirrorOptions,
    clone: Option<&str>,
    junction: &Junction,
    json: bool,
) -> Result<(), Failure> {
    let (volume, _) = mirror_state(client, name).await?;
    // Choose the clone's path before changing anything.
    let at = match clone {
        Some(clone) => junction.path(&volume, clone).await?,
        None => None,
    };

    let reversed = volume.reverse_mirror(from.as_ref(), options).await;
    let Reversed { source, unsent, .. } = explain(reversed, client, "reverse", name)?;

    let say = |text: String| if json { Ok(()) } else { output::line(text) };
    say(format!(
        "volume {name} now mirrors {source}; any unreplicated changes are in its snapshot unsent-..: weft \
         snapshot list {name}"
    ))?;

    let mut created = None;
    if let Some(clone) = clone {
        created = salvage(client, &volume, unsent, clone, at.as_ref()).await?.then_some(clone);
        say(match created {
            Some(_) => format!("created volume {clone}, a writable clone of that snapshot"),
            None => format!("there are no unreplicated changes, so volume {clone} was not created"),
        })?;
    }

    if json { output::exact_json(&json!({ "volume": name, "clone": created })) } else { Ok(()) }
}

fn describe_mirrors(mirrors: &[RemoteVolume]) -> String {
    let names: Vec<String> = mirrors.iter().map(ToString::to_string).collect();
    if names.is_empty() {
        "no other site has a mirror of it".into()
    } else {
        format!("it has mirrors at {}", names.join(", "))
    }
}

const CONFIRMATION_WAIT: Duration = Duration::from_millis(2500);

async fn promote(client: &Client, name: &str, json: bool) -> Result<(), Failure> {
    let target = mirror_state(client, name).await?.1.target;
    apply(client, name, "promote", MirrorOp::Promote).await?;
    let Some(target) = target.filter(|target| target.base.id != 0) else {
        let text = format!("volume {name} is back in its state before the mirror was set up");
        return output::done(json, json!({ "volume": name }), text);
    };

    // The volume is writable meanwhile.
    let confirmed = tokio::time::timeout(CONFIRMATION_WAIT, wait_for_confirmation(client, name)).await;
    let is_complete = matches!(confirmed, Ok(Ok(true)));
    let next = match is_complete {
        true => "the source has no later changes: write no more there, and run there",
        false => "when that site is back, run there",
    };
    let text = format!(
        "promoted volume {name}: it is writable, with the contents of {} at {}\n\
         repeat the erasures that came after that time: those versions may be readable here\n\
         {next}: weft mirror reverse {}",
        RemoteVolume::source_of(&target),
        human::time(target.base.made),
        target.volume
    );
    output::done(json, json!({ "volume": name, "complete": is_complete }), text)
}

/// Waits until the source has confirmed that a promotion has lost nothing. False if the nodes keep no such record.
async fn wait_for_confirmation(client: &Client, name: &str) -> Result<bool, weft_client::Error> {
    let volume = client.volume(name).await?;
    while let Some(promotion) = volume.mirror_promotion(&Cred::root()).await? {
        if promotion.source.is_some() {
            return Ok(true);
        }
        tokio::time::sleep(CONFIRMATION_WAIT / 50).await;
    }
    Ok(false)
}

async fn delete(client: &Client, name: &str, only: Option<RemoteVolume>, all: bool, json: bool) -> Result<(), Failure> {
    let (volume, state) = mirror_state(client, name).await?;
    if let Some(status) = lazy::status(&volume).await?.filter(|_| only.is_none()) {
        return lazy::delete(&volume, &status, json).await;
    }

    let op = delete_op(name, &state, only.as_ref(), all)?;
    apply(client, name, "delete", op).await?;
    let text = match only {
        Some(only) => format!("volume {name} no longer keeps snapshots for {only}"),
        None => format!("volume {name} no longer has any mirror relationships"),
    };
    output::done(json, json!({ "volume": name }), text)
}

/// The operation for `delete`. A mirror that its source has forgotten cannot resume, so removing several relationships
/// requires `--all`.
fn delete_op(name: &str, state: &MirrorState, only: Option<&RemoteVolume>, all: bool) -> Result<MirrorOp, Failure> {
    let mirrors: Vec<RemoteVolume> = state.followers.iter().map(RemoteVolume::of_destination).collect();
    let mirrors = describe_mirrors(&mirrors);

    if let Some(only) = only {
        return match state.followers.iter().find(|follower| RemoteVolume::of_destination(follower) == *only) {
            Some(follower) => Ok(MirrorOp::Dismiss { site: follower.site, volume: follower.volume.clone() }),
            None => Err(Failure::new(format!("{only} is not a mirror of {name}: {mirrors}"))),
        };
    }

    let follows = state.target.as_ref().is_some_and(DestinationState::follows);
    if all || state.followers.len() + usize::from(follows) <= 1 {
        return Ok(MirrorOp::Forget);
    }

    let own =
        if follows { format!("; `weft mirror promote {name}` only stops replication into it") } else { String::new() };
    Err(Failure::new(format!("{name} has several mirror relationships: {mirrors}"))
        .hint(format!("choose one with --to SITE:VOLUME, or all with --all{own}")))
}

/// Clones the snapshot that holds the unreplicated changes. Returns whether there is one.
async fn salvage(
    client: &Client,
    volume: &Volume,
    kept: Name,
    clone: &str,
    at: Option<&ClusterPath>,
) -> Result<bool, Failure> {
    let doing = format!("create volume {clone} from the unreplicated changes");
    let kept = match volume.snapshot(&system::cred(), kept).await {
        Err(Error::Refused(Refusal::NoSnapshot { .. })) => return Ok(false),
        found => found.doing(&doing)?,
    };
    with_junction_hint(client.clone_volume(volume, &kept, clone, at.map(ClusterPath::as_bytes)).await, clone, &doing)?;
    Ok(true)
}

/// Starts a comparison of a mirror with its source, and waits for the result.
async fn verify(client: &Client, name: &str, deep: bool, json: bool) -> Result<(), Failure> {
    let (volume, _) = mirror_state(client, name).await?;
    announce_wait(&volume, "be compared with").await?;
    let progress = Progress::new(false);
    let mut last_reported = None;
    let verified = volume.verify_mirror(deep, |mirror| report_stall(name, mirror, &mut last_reported, &progress));
    let check = explain(verified.await, client, "verify", name)?;

    if json {
        output::json(&VerifyJson { compared: check.compared, differ: check.differ, first: check.first.clone() })?;
    }
    if check.differ > 0 {
        return Err(Failure::new(format!(
            "{} of {} items differ, including {}",
            check.differ, check.compared, check.first
        ))
        .hint("run `weft fsck --deep` on both sites; if they are intact, create the mirror again under a new name"));
    }

    let contents = if deep { ", with their contents," } else { "" };
    if json { Ok(()) } else { output::line(format!("{} names and files{contents} match the source", check.compared)) }
}

/// Says what the command waits for, or fails if the volume follows no source.
async fn announce_wait(volume: &Volume, goal: &str) -> Result<DestinationState, Failure> {
    let name = &volume.info().name;
    let target = lazy::target(volume).await.doing(format!("look up mirror {name}"))?;
    let target = target.ok_or_else(|| not_a_mirror(name))?;
    let source = RemoteVolume::source_of(&target);
    if !target.follows() {
        let why = if target.trouble.is_some() { "has diverged from" } else { "no longer follows" };
        let hint = format!("see `weft mirror status {name}`, and `weft mirror reverse --help`");
        return Err(Failure::new(format!("{name} was promoted, and {why} {source}")).hint(hint));
    }

    output::note(format!("waiting for mirror {name} to {goal} {source}"));
    Ok(target)
}

fn report_stall(name: &str, mirror: &DestinationState, last_reported: &mut Option<String>, progress: &Progress) {
    let error = stall_reason(mirror);
    if error != *last_reported {
        if let Some(why) = &error {
            progress.suspend(|| output::note(format!("{name} is waiting: {why}")));
        }
        *last_reported = error;
    }
}

async fn begin_wait(client: &Client, name: &str) -> Result<MirrorWait, Failure> {
    let begun = match client.volume(name).await {
        Ok(volume) => volume.begin_mirror_wait(&system::cred()).await,
        Err(Error::Refused(Refusal::NoVolume { .. })) => Ok(MirrorWait::default()),
        Err(error) => Err(error),
    };
    begun.doing(format!("look up mirror {name}"))
}

/// Shows progress until the mirror has the source's state as of `asked`.
async fn wait_until_caught_up(client: &Client, name: &str, asked: MirrorWait) -> Result<(), Failure> {
    let (volume, _) = mirror_state(client, name).await?;
    let target = announce_wait(&volume, "catch up with").await?;
    if target.terms.every_s > 0 && !target.history.is_empty() && target.transfer.is_none() {
        let policy = describe_policy(&target.terms);
        output::note(format!(
            "it asks for changes {policy}; `weft mirror change {name} --continuous` has it ask at once"
        ));
    }

    let progress = Progress::new(false);
    let mut last_reported = None;
    let mut shown = 0;
    let mut all = 0;

    let show = |mirror: &DestinationState| {
        if let Some(transfer) = &mirror.transfer {
            let arrived = transfer.tally.sent_bytes + transfer.tally.saved_bytes;
            let total = arrived.max(transfer.bytes);
            if total > all {
                progress.begin(name, total - all);
                all = total;
            }
            if arrived > shown {
                progress.advance(arrived - shown);
                shown = arrived;
            }
        }
        report_stall(name, mirror, &mut last_reported, &progress);
    };
    explain(volume.wait_until_caught_up(&system::cred(), asked, show).await, client, "wait for", name)?;
    cover_arrived(client).await
}

/// A strict policy that has arrived is in force only once this site's earlier results have inherited it.
pub(super) async fn cover_arrived(client: &Client) -> Result<(), Failure> {
    let fs = Fs::new(client.clone(), system::cred());
    for warning in strict::cover_arrived(&fs).await.doing("restrict this site's earlier results")? {
        output::warning(&Failure::new(warning.escape_debug().to_string()));
    }
    Ok(())
}

/// A volume's mirror state, for the listing. A volume that was just deleted or is inaccessible is skipped with a
/// warning.
async fn accessible_state(client: &Client, name: &str) -> Result<Option<MirrorState>, Failure> {
    let asked: weft_client::Result<MirrorState> =
        async { client.volume(name).await?.mirror_state(&system::cred()).await }.await;
    let is_hidden = matches!(asked, Err(Error::Refused(Refusal::Denied | Refusal::NoVolume { .. })));
    match asked.doing(format!("look up mirror {name}")) {
        Err(failure) if is_hidden => {
            output::warning(&failure);
            Ok(None)
        }
        state => state.map(Some),
    }
}

async fn list(client: &Client, json: bool) -> Result<(), Failure> {
    let mut all = ListJson { mirrors: Vec::new(), followers: Vec::new() };
    for known in client.volumes().await.doing("list volumes")?.iter().filter(|volume| volume.is_live()) {
        let Some(mirror_info) = accessible_state(client, &known.name).await? else { continue };
        all.mirrors.extend(mirror_info.target.iter().map(|target| MirrorJson::new(&known.name, target)));
        all.followers.extend(mirror_info.followers.iter().map(|follower| DestinationJson {
            volume: known.name.clone(),
            to: RemoteVolume::of_destination(follower).to_string(),
            heard: follower.heard.secs,
        }));
    }

    if json {
        return output::json(&all);
    }

    use Align::{Left, Right};
    let mut table =
        Table::new([("VOLUME", Left), ("", Left), ("REMOTE VOLUME", Left), ("STATE", Left), ("LAG", Right)]);
    for mirror in all.mirrors {
        let behind = if mirror.whole { human::millis(mirror.lag_s * 1000) } else { "initial sync".into() };
        let state = match (mirror.state, mirror.trouble) {
            ("running", Some(_)) => "waiting",
            ("promoted", Some(_)) => "diverged",
            (state, _) => state,
        };
        table.row([mirror.volume, "<-".into(), mirror.from, state.into(), behind]);
    }
    for follower in all.followers {
        table.row([follower.volume, "->".into(), follower.to, "mirrored".into(), String::new()]);
    }

    output::bytes(table.render().as_bytes())
}

async fn status(client: &Client, name: &str, json: bool) -> Result<(), Failure> {
    let (volume, state) = mirror_state(client, name).await?;
    let Some(target) = state.target else {
        return Err(not_a_mirror(name));
    };

    let lazy = lazy::status(&volume).await?;
    let mirror = MirrorJson { lazy: lazy.as_ref().map(lazy::json), ..MirrorJson::new(name, &target) };
    if json {
        return output::json(&mirror);
    }

    let mut table = Table::new([("", Align::Left), ("", Align::Left)]);
    let mut row = |name: &str, value: String| table.row([name.to_string(), value]);
    row("source", mirror.from);
    row("state", mirror.state.into());
    if target.follows() {
        row("policy", describe_policy(&target.terms));
    }
    lazy.iter().flat_map(lazy::rows).for_each(|(name, value)| row(name, value));

    if mirror.whole {
        row("contents", format!("snapshot of {}", human::time(target.base.made)));
        if target.follows() {
            let newer = if mirror.lag_snapshots > 0 { ", and one snapshot" } else { "" };
            row("lag", format!("at most {}{newer}", human::millis(mirror.lag_s * 1000)));
        }
    } else {
        row("contents", "none yet".into());
    }

    if let Some(transfer) = mirror.transfer {
        let left = match transfer.left_bytes {
            0 => String::new(),
            left => format!(", {} left", human::bytes(left)),
        };
        let sent = human::bytes(transfer.sent_bytes);
        let saved = human::bytes(transfer.saved_bytes);
        let rate = human::bytes(transfer.bytes_per_s);
        row("transfer", format!("{} changes, {sent} sent ({rate}/s), {saved} already present{left}", transfer.changes));
    }

    if let Some(why) = mirror.trouble {
        let since = target.trouble.as_ref().filter(|error| error.why == why).map(|error| error.since);
        let since = since.map(|since| format!("since {}: ", human::time(since))).unwrap_or_default();
        row(if target.follows() { "waiting" } else { "warning" }, format!("{since}{why}"));
    }

    for done in target.history.iter().rev().take(5) {
        let sent = human::bytes(done.tally.sent_bytes);
        let saved = human::bytes(done.tally.saved_bytes);
        let took = u64::try_from(done.shown.secs - done.began.secs).unwrap_or(0);
        let changes = done.tally.deltas;
        let took = human::millis(took * 1000);
        row(&human::time(done.shown), format!("{changes} changes, {sent} sent, {saved} already present, in {took}"));
    }

    output::bytes(table.render().as_bytes())?;
    if !target.follows() && target.trouble.is_some() { show_local_changes(&volume, &target).await } else { Ok(()) }
}

/// Lists the changes in a promoted volume since the last common snapshot.
async fn show_local_changes(volume: &Volume, target: &DestinationState) -> Result<(), Failure> {
    let doing = "compare the volume with the last common snapshot";
    let cred = system::cred();
    let snapshots = volume.snapshots(&cred).await.doing(doing)?;
    // A user may have unprotected and deleted it.
    let Some(common) = snapshots.iter().find(|snapshot| snapshot.epoch == target.base.epoch) else { return Ok(()) };
    output::line("\nlocal changes since the last common snapshot:")?;
    show_differences(volume.diff(&cred, common, None), doing, false).await
}

#[cfg(test)]
mod tests {
    use weft_client::MirrorDestination;

    use super::*;

    #[test]
    fn describes_the_policy() {
        assert_eq!(describe_policy(&DEFAULT_POLICY), "every 5m 0s");
        let night = MirrorPolicy { every_s: 0, limit_kbit: 50_000, window: (1320, 365), waits: true };
        let words = "continuously, during 22:00-06:05 UTC, limited to 50000 kbit/s, when the source has connected";
        assert_eq!(describe_policy(&night), words);
    }

    #[test]
    fn a_deletion_needs_a_choice_among_several_mirrors() {
        let follower = |volume: &str| MirrorDestination {
            token: 1,
            site: weft_core::ids::SiteId(2),
            site_name: "edge".into(),
            volume: volume.into(),
            held: Vec::new(),
            heard: Timestamp::default(),
        };
        let mut state = MirrorState { followers: vec![follower("lost")], ..MirrorState::default() };
        let lost = follower("lost");
        assert_eq!(delete_op("data", &state, None, false).ok(), Some(MirrorOp::Forget));
        state.followers.push(follower("alive"));
        assert!(delete_op("data", &state, None, false).is_err());
        assert!(delete_op("data", &state, Some(&RemoteVolume::of_destination(&follower("other"))), false).is_err());
        assert_eq!(delete_op("data", &state, None, true).ok(), Some(MirrorOp::Forget));
        let one = delete_op("data", &state, Some(&RemoteVolume::of_destination(&lost)), false).ok();
        assert_eq!(one, Some(MirrorOp::Dismiss { site: lost.site, volume: lost.volume }));
    }

    #[test]
    fn omitted_options_keep_their_values() {
        let none = PolicyArgs { every: None, continuous: false, limit: None, window: None, pull: false, push: false };
        let before = MirrorPolicy { every_s: 60, limit_kbit: 50_000, window: (1320, 360), waits: true };
        assert_eq!(updated_policy(none, before), before);
        let slower = PolicyArgs { limit: Some(1000), ..none };
        assert_eq!(updated_policy(slower, before), MirrorPolicy { limit_kbit: 1000, ..before });
        let other = PolicyArgs { continuous: true, limit: Some(0), window: Some((0, 0)), pull: true, ..none };
        assert_eq!(updated_policy(other, before), MirrorPolicy::default());
        assert_eq!(updated_policy(none, DEFAULT_POLICY).every_s, 300);
    }
}
