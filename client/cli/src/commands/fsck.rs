//! `weft fsck`: runs the consistency check and prints its report.

use std::collections::BTreeSet;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use weft_client::fsck::{DamageKind, DamagedChunk, DamagedFile, FsckOptions, FsckProgress, FsckReport, Verdict};
use weft_client::{Client, Whoami, site};

use crate::args::{ConnectArgs, FsckArgs};
use crate::connect::{close, connect};
use crate::failure::{Doing, Failure};
use crate::human;
use crate::output;
use crate::path::escape;

/// Maximum lines printed per kind of finding; `--json` has them all.
const MAX_LINES: usize = 50;

/// JSON output for the report.
#[derive(Serialize)]
struct ReportJson {
    /// `clean`, `incomplete` or `damaged`.
    verdict: &'static str,
    deep: bool,
    chunks: u64,
    bytes: u64,
    copies: u64,
    reread_bytes: u64,
    groups: Vec<GroupJson>,
    damage: Vec<DamageJson>,
    more_damage: u64,
    surplus: SurplusJson,
    degraded: Vec<DegradedJson>,
    unseen: Vec<String>,
}

#[derive(Serialize)]
struct GroupJson {
    group: u32,
    records: Option<u64>,
    wrong: Vec<String>,
    /// Whether the replicas are identical; `null` if they were not compared.
    equal: Option<bool>,
    replicas: Vec<ReplicaJson>,
}

#[derive(Serialize)]
struct ReplicaJson {
    node: u32,
    records: u64,
    bytes: u64,
    sum: String,
}

#[derive(Serialize)]
struct DamageJson {
    /// `kind` in the released vocabulary.
    what: &'static str,
    kind: &'static str,
    node: u32,
    placement_group: u32,
    space: u64,
    chunk: String,
    bytes: u32,
    why: String,
    whole_on: Vec<u32>,
    files: Vec<FileJson>,
}

#[derive(Serialize)]
struct FileJson {
    volume: String,
    inode: u64,
    paths: Vec<String>,
}

/// Replicas of unreferenced chunks, which garbage collection will remove.
#[derive(Serialize)]
struct SurplusJson {
    freed: u64,
    open: u64,
    abandoned: u64,
    unknown: u64,
}

#[derive(Serialize)]
struct DegradedJson {
    placement_group: u32,
    promised: u8,
    serving: Vec<u32>,
    lacking: Vec<u32>,
}

/// Runs the check and prints the report. The exit code gives the verdict.
pub(crate) async fn run(to: &ConnectArgs, args: FsckArgs) -> Result<(), Failure> {
    let client = connect(to).await?;
    let bytes_per_s = args.rate.unwrap_or(0).saturating_mul(1 << 20);
    let report =
        check(&client, &FsckOptions { volumes: args.volumes, deep: args.deep, bytes_per_s }, args.json).await?;

    match args.json {
        true => output::json(&report_json(&report))?,
        false => output::line(report_lines(&report).join("\n"))?,
    }

    close(&client).await?;
    match report.verdict() {
        Verdict::Clean => Ok(()),
        Verdict::Damaged => Err(Failure::damaged()),
        Verdict::Incomplete => Err(Failure::incomplete()),
    }
}

/// Runs the check, and shows its progress unless `quiet`.
pub(super) async fn check(client: &Client, options: &FsckOptions, quiet: bool) -> Result<FsckReport, Failure> {
    if matches!(client.whoami().await, Ok(Whoami::User(user)) if !user.is_admin()) {
        return Err(Failure::new("check the cluster: permission denied: this needs the role admin")
            .hint("--credential selects another credential"));
    }

    let bar = bar(quiet);
    let watch = |progress: FsckProgress| {
        let bytes = if progress.bytes > 0 { format!(", {}", human::bytes(progress.bytes)) } else { String::new() };
        bar.set_message(format!("{}: {}{bytes}", progress.what, progress.done));
    };

    let report = client.fsck(options, &watch).await.doing("check the cluster");
    bar.finish_and_clear();
    report
}

/// The files that hold some chunks.
pub(super) fn paths<'a>(chunks: impl IntoIterator<Item = &'a DamagedChunk>) -> BTreeSet<String> {
    chunks.into_iter().flat_map(|chunk| &chunk.files).flat_map(names).collect()
}

/// A file's paths, each prefixed with its volume unless that is the root volume.
fn names(file: &DamagedFile) -> Vec<String> {
    let DamagedFile { volume, ino, paths } = file;
    let prefix = if volume == site::ROOT_VOLUME { String::new() } else { format!("volume {volume}: ") };
    match paths.is_empty() {
        true => vec![format!("an unlinked file: volume {volume}, inode {ino}")],
        false => paths.iter().map(|path| format!("{prefix}{}", escape(path))).collect(),
    }
}

fn bar(quiet: bool) -> ProgressBar {
    let target = match quiet || !output::stderr_is_terminal() {
        true => ProgressDrawTarget::hidden(),
        false => ProgressDrawTarget::stderr_with_hz(8),
    };

    let bar = ProgressBar::with_draw_target(None, target);
    let style = ProgressStyle::with_template("{spinner} {elapsed} {wide_msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
    bar.enable_steady_tick(Duration::from_millis(250));
    bar
}

/// The name of a kind of damage.
fn kind(what: DamageKind) -> &'static str {
    match what {
        DamageKind::Missing => "missing",
        DamageKind::Rotten => "corrupt",
        DamageKind::OtherLength => "wrong length",
        DamageKind::Unreadable => "unreadable",
    }
}

/// The released value of the JSON key `what`.
fn released_kind(what: DamageKind) -> &'static str {
    match what {
        DamageKind::Rotten => "rotten",
        DamageKind::OtherLength => "of another length",
        DamageKind::Missing | DamageKind::Unreadable => kind(what),
    }
}

/// The report as text.
fn report_lines(report: &FsckReport) -> Vec<String> {
    let mut lines = Vec::new();
    for audit in &report.audits {
        let wrong = audit.wrong.iter().map(|wrong| format!("group {}: wrong count: {wrong}", audit.group));
        append_truncated(&mut lines, wrong.collect());
    }

    for digest in report.digests.iter().filter(|digest| !digest.agree()) {
        let of = |replica: &weft_client::fsck::ReplicaDigest| {
            format!("node {} has checksum {:08x} over {} records", replica.node, replica.sum, replica.records)
        };
        let all: Vec<String> = digest.replicas.iter().map(of).collect();
        lines.push(format!("group {}: the replicas differ: {}", digest.group, all.join(", ")));
    }

    let findings: Vec<String> = report.damage.iter().flat_map(damage).collect();
    let is_truncated = findings.len() > MAX_LINES;
    append_truncated(&mut lines, findings);

    let lost = paths(report.damage.iter().filter(|damaged| damaged.is_lost()));
    if is_truncated {
        lines.extend(lost.iter().map(|path| format!("lost data in {path}")));
    }
    if !lost.is_empty() {
        lines.push(format!("paths with lost data: {}; `weft backup heal REPO` puts it back from a backup", lost.len()));
    }
    if report.more_damage > 0 {
        lines.push(format!("{} more replicas appear damaged and were not rechecked", report.more_damage));
    }

    for degraded in &report.degraded {
        let nodes = |nodes: &[weft_client::NodeId]| {
            let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
            if names.is_empty() { "none".to_string() } else { names.join(", ") }
        };
        lines.push(format!(
            "placement group {}: {} of {} replicas (nodes {}; down or backfilling: {})",
            degraded.pg,
            degraded.serving.len(),
            degraded.factor,
            nodes(&degraded.serving),
            nodes(&degraded.lacking)
        ));
    }

    append_truncated(&mut lines, report.unseen.iter().map(|unseen| format!("not checked: {unseen}")).collect());
    let surplus = &report.surplus;
    let extra = surplus.freed + surplus.open + surplus.abandoned + surplus.unknown;
    if extra > 0 {
        lines.push(format!(
            "{extra} replicas of chunks that no file references (not damage): {} awaiting garbage \
             collection, {} still being written, {} orphaned, {} unknown",
            surplus.freed, surplus.open, surplus.abandoned, surplus.unknown
        ));
    }

    let records: u64 = report.audits.iter().map(|audit| audit.records).sum();
    let reread = match report.deep {
        true => format!(", {} verified", human::bytes(report.reread)),
        false => " (checksums not verified: use --deep)".into(),
    };
    lines.push(format!(
        "{records} records in {} groups; {} chunks, {}, in {} replicas{reread}",
        report.audits.len(),
        report.chunks,
        human::bytes(report.bytes),
        report.copies
    ));

    lines.push(match report.verdict() {
        Verdict::Clean => "clean".into(),
        Verdict::Incomplete => "no damage found, but some replicas are unavailable or could not be checked".into(),
        Verdict::Damaged => "DAMAGED".to_string(),
    });
    lines
}

/// Appends the first lines of `more`, and a count of the rest.
fn append_truncated(lines: &mut Vec<String>, mut more: Vec<String>) {
    let left = more.len().saturating_sub(MAX_LINES);
    more.truncate(MAX_LINES);
    lines.append(&mut more);
    if left > 0 {
        lines.push(format!("  and {left} more lines: use --json to see all"));
    }
}

fn damage(damaged: &DamagedChunk) -> Vec<String> {
    let help = match damaged.whole_on.first() {
        Some(node) => format!("node {node} has an intact replica; scrub will repair it"),
        None => "NO INTACT REPLICA on any serving node".into(),
    };
    let why = if damaged.why.is_empty() { String::new() } else { format!(" ({})", damaged.why) };
    let mut lines = vec![match damaged.node.0 {
        0 if damaged.what == DamageKind::Unreadable => format!("chunk {}: {} is archived", damaged.chunk, damaged.why),
        0 => format!("chunk {}: {} is {}", damaged.chunk, damaged.why, kind(damaged.what)),
        node => format!("chunk {} on node {node}: {}{why}; {help}", damaged.chunk, kind(damaged.what)),
    }];
    lines.extend(damaged.files.iter().flat_map(names).map(|name| format!("  in {name}")));
    lines
}

fn report_json(report: &FsckReport) -> ReportJson {
    let groups = report.audits.iter().map(|audit| audit.group);
    let mut groups: Vec<_> = groups.chain(report.digests.iter().map(|digest| digest.group)).collect();
    groups.sort_unstable();
    groups.dedup();

    let group = |group| {
        let audit = report.audits.iter().find(|audit| audit.group == group);
        let digest = report.digests.iter().find(|digest| digest.group == group);
        GroupJson {
            group: group.0,
            records: audit.map(|audit| audit.records),
            wrong: audit.map(|audit| audit.wrong.clone()).unwrap_or_default(),
            equal: digest.map(weft_client::fsck::DigestReport::agree),
            replicas: digest
                .map(|digest| digest.replicas.as_slice())
                .unwrap_or_default()
                .iter()
                .map(|replica| ReplicaJson {
                    node: replica.node.0,
                    records: replica.records,
                    bytes: replica.bytes,
                    sum: format!("{:08x}", replica.sum),
                })
                .collect(),
        }
    };

    let damage = |damaged: &DamagedChunk| DamageJson {
        what: released_kind(damaged.what),
        kind: kind(damaged.what),
        node: damaged.node.0,
        placement_group: damaged.pg.0,
        space: damaged.space.0,
        chunk: damaged.chunk.to_string(),
        bytes: damaged.len,
        why: damaged.why.clone(),
        whole_on: damaged.whole_on.iter().map(|node| node.0).collect(),
        files: damaged
            .files
            .iter()
            .map(|file| FileJson {
                volume: file.volume.clone(),
                inode: file.ino.0,
                paths: file.paths.iter().map(|path| String::from_utf8_lossy(path).into_owned()).collect(),
            })
            .collect(),
    };

    let nodes = |nodes: &[weft_client::NodeId]| nodes.iter().map(|node| node.0).collect();
    ReportJson {
        verdict: match report.verdict() {
            Verdict::Clean => "clean",
            Verdict::Incomplete => "incomplete",
            Verdict::Damaged => "damaged",
        },
        deep: report.deep,
        chunks: report.chunks,
        bytes: report.bytes,
        copies: report.copies,
        reread_bytes: report.reread,
        groups: groups.into_iter().map(group).collect(),
        damage: report.damage.iter().map(damage).collect(),
        more_damage: report.more_damage,
        surplus: SurplusJson {
            freed: report.surplus.freed,
            open: report.surplus.open,
            abandoned: report.surplus.abandoned,
            unknown: report.surplus.unknown,
        },
        degraded: report
            .degraded
            .iter()
            .map(|degraded| DegradedJson {
                placement_group: degraded.pg.0,
                promised: degraded.factor,
                serving: nodes(&degraded.serving),
                lacking: nodes(&degraded.lacking),
            })
            .collect(),
        unseen: report.unseen.clone(),
    }
}
