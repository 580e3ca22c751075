//! `weft audit`.

use std::time::Duration;

use serde_json::json;
use weft_client::fs::Fs;
use weft_dataops::governance::audit::{self, Cursor, Filter, Follower, Record};

use super::{safe, show, table};
use crate::args::AuditArgs;
use crate::failure::{Doing, Failure};
use crate::output;

const DOING: &str = "read the audit trail";
const UNSURE: &str = "the records at VOLUME:/path may be outside that path: their volume's junction is hidden from \
                      you, may be in a metadata group that is down, or is recorded only after `weft cluster upgrade`";
const POLL: Duration = Duration::from_millis(500);

pub(crate) async fn run(fs: &Fs, args: AuditArgs) -> Result<(), Failure> {
    let AuditArgs { user, path, since, denied, limit, follow, cursor, json } = args;
    let filter = Filter { user, path, since, denied, limit };
    if follow || cursor.is_some() {
        return stream(fs, &filter, cursor.unwrap_or_default(), follow, json).await;
    }

    let records = audit::read(fs, &filter).await.doing(DOING)?;
    if records.iter().any(|record| filter.is_unsure_of(record)) {
        output::warning(&Failure::new(UNSURE));
    }

    show(json, &records, |records| {
        table(["TIME", "USER", "ACTION", "PATH", "DETAIL"], records.iter().map(cells), "no records")
    })
}

/// Prints one line for each record after `cursor`.
async fn stream(fs: &Fs, filter: &Filter, cursor: Cursor, waits: bool, json: bool) -> Result<(), Failure> {
    let mut follower = Follower::new(fs.clone(), filter, cursor).doing(DOING)?;
    let mut has_warned = false;
    loop {
        let records = follower.next_records().await.doing(DOING)?;
        if !has_warned && records.iter().any(|each| filter.is_unsure_of(&each.record)) {
            output::warning(&Failure::new(UNSURE));
            has_warned = true;
        }

        for each in &records {
            let text = || cells(&each.record).map(|cell| safe(&cell)).join("  ");
            output::line(if json { json!(each).to_string() } else { text() })?;
        }

        match (records.is_empty(), waits) {
            (false, _) => {}
            (true, true) => tokio::time::sleep(POLL).await,
            (true, false) => return Ok(()),
        }
    }
}

fn cells(record: &Record) -> [String; 5] {
    [&record.time, &record.user, &record.action, &record.path, &record.detail].map(String::clone)
}
