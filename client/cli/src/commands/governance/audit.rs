//! `weft audit`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use weft_client::fs::Fs;
use weft_client::governance::Change;
use weft_dataops::governance::audit::{self, Cursor, Filter, Follower, Origin, Record};

use super::{fields, safe, show, table};
use crate::args::AuditArgs;
use crate::failure::{Doing, Failure};
use crate::{human, output};

const DOING: &str = "read the audit trail";
const UNSURE: &str = "the records at VOLUME:/path may be outside that path: their volume's junction is removed, is \
                      hidden from you, may be in a metadata group that is down, or is recorded only after \
                      `weft cluster upgrade`";
const POLL: Duration = Duration::from_millis(500);

pub(crate) async fn run(fs: &Fs, args: AuditArgs) -> Result<(), Failure> {
    let AuditArgs { user, path, since, denied, limit, follow, cursor, archive, retention, max_records, json } = args;
    if archive {
        return show_archive(fs, retention, max_records, json).await;
    }
    if retention.is_some() || max_records.is_some() {
        return Err(Failure::new("--retention and --max-records need --archive, and no filter"));
    }

    let dropped = fs.client().audit_archive().await.doing(DOING)?.map_or(0, |archive| archive.dropped);
    if dropped > 0 {
        let remedy = "`weft audit --archive --max-records N` gives it more room, unless the disk is full";
        output::warning(&Failure::new(format!("the full archive has dropped {dropped} records early: {remedy}")));
    }

    let filter = Filter { user, path, since, denied, limit };
    if follow || cursor.is_some() {
        return stream(fs, &filter, cursor.unwrap_or_default(), follow, json).await;
    }

    let audit::Findings { records, warnings, .. } = audit::search(fs, &filter).await.doing(DOING)?;
    for warning in warnings {
        output::warning(&Failure::new(warning));
    }
    if records.iter().any(|each| filter.is_unsure_of(&each.record)) {
        output::warning(&Failure::new(UNSURE));
    }

    show(json, &records, |records| {
        let rows = records.iter().map(|each| cells(&each.record, &each.origin));
        table(["TIME", "USER", "ACTION", "PATH", "DETAIL"], rows, "no records")
    })
}

/// Changes the settings that are given first.
async fn show_archive(
    fs: &Fs,
    retention: Option<Duration>,
    max_records: Option<u64>,
    json: bool,
) -> Result<(), Failure> {
    if retention.is_some() || max_records.is_some() {
        let change = Change::SetAuditArchive { retention_s: retention.map(|time| time.as_secs()), max_records };
        fs.client().govern(change).await.doing("change the audit archive")?;
    }

    let archive = fs.client().audit_archive().await.doing(DOING)?;
    let archive = archive.ok_or_else(|| Failure::new("there is no audit archive yet: run `weft cluster upgrade`"))?;
    let value = json!({
        "retention_s": archive.retention_s,
        "max_records": archive.max_records,
        "accesses": archive.accesses,
        "changes": archive.changes,
        "dropped": archive.dropped,
    });
    show(json, &value, |_| {
        fields([
            ("retention", human::millis(archive.retention_s.saturating_mul(1000))),
            ("accesses", format!("{} of {}", archive.accesses, archive.max_records)),
            ("changes", format!("{} of {}", archive.changes, archive.max_records)),
            ("dropped early", archive.dropped.to_string()),
        ])
    })
}

/// Prints one line for each record after `cursor`.
async fn stream(fs: &Fs, filter: &Filter, cursor: Cursor, waits: bool, json: bool) -> Result<(), Failure> {
    let mut follower = Follower::new(fs.clone(), filter, cursor).doing(DOING)?;
    let mut has_warned = false;
    let mut given_warnings = BTreeSet::new();
    loop {
        let records = follower.next_records().await.doing(DOING)?;
        if !has_warned && records.iter().any(|each| filter.is_unsure_of(&each.record)) {
            output::warning(&Failure::new(UNSURE));
            has_warned = true;
        }
        for warning in follower.warnings() {
            if records.is_empty() && given_warnings.insert(warning) {
                output::warning(&Failure::new(warning));
            }
        }

        for each in &records {
            let text = || cells(&each.record, &each.origin).map(|cell| safe(&cell)).join("  ");
            output::line(if json { json!(each).to_string() } else { text() })?;
        }

        match (records.is_empty(), waits) {
            (false, _) => {}
            (true, true) => tokio::time::sleep(POLL).await,
            (true, false) => return Ok(()),
        }
    }
}

fn cells(record: &Record, origin: &Origin) -> [String; 5] {
    [&record.time, &record.user, &record.action, &record.path, &origin.after(&record.detail)].map(String::clone)
}
