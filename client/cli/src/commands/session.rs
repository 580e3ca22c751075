//! `weft session list|end`.

use serde_json::{Value, json};
use weft_client::sessions::{Hold, HoldKind, SessionFilter, SessionId, SessionInfo};
use weft_client::{Client, Error, Lock, LockKind, Refusal};

use crate::args::SessionCommand;
use crate::failure::{Doing, Failure};
use crate::path::{ClusterPath, escape};
use crate::table::{Align, Table};
use crate::{confirm, human, output};

const LOSS: &str = "writes that its client has not written back are lost";

pub(super) async fn run(client: &Client, command: SessionCommand, json: bool) -> Result<(), Failure> {
    match command {
        SessionCommand::List { path, read_leases } => list(client, path, read_leases, json).await,
        SessionCommand::End { id, yes } => end(client, id, yes, json).await,
    }
}

async fn list(client: &Client, path: Option<ClusterPath>, read_leases: bool, json: bool) -> Result<(), Failure> {
    let mut filter = SessionFilter::default();
    filter.path = path.as_ref().map(|path| path.as_bytes().to_vec()).unwrap_or_default();
    filter.read_leases = read_leases;

    let at = path.map(|path| format!(" at {path}")).unwrap_or_default();
    let sessions = client.sessions(&filter).await.doing(format!("list the sessions{at}"))?;
    if json {
        return output::exact_json(&json!({ "sessions": sessions.iter().map(session_json).collect::<Vec<_>>() }));
    }
    if sessions.is_empty() {
        output::note(format!("no sessions{at}"));
        return Ok(());
    }

    let head = ["SESSION", "USER", "HOST", "PROCESS", "VOLUMES", "IDLE", "READ LEASES"];
    print_table(head, sessions.iter().map(session_row))?;
    if sessions.iter().all(|session| session.holds.is_empty()) {
        return Ok(());
    }

    output::line("")?;
    let rows = sessions.iter().flat_map(|session| session.holds.iter().map(|hold| hold_row(session.id, hold)));
    print_table(["SESSION", "VOLUME", "PATH", "HOLDS", "WAITERS"], rows)
}

async fn end(client: &Client, id: SessionId, yes: bool, json: bool) -> Result<(), Failure> {
    let doing = format!("end session {id}");
    if !yes {
        confirm::typed(&doing, LOSS, &id.to_string()).await?;
    }

    output::note(format!("waiting for the client of session {id} to write back, and for its leases to run out"));
    let ended = match client.end_session(id).await {
        Err(Error::Refused(Refusal::NoSession { .. } | Refusal::NoVolume { .. })) => {
            return Err(Failure::new(format!("{doing}: no such session")).hint("`weft session list` lists them"));
        }
        ended => ended.doing(&doing)?,
    };

    let said = match ended.unreturned {
        _ if ended.had_ended => format!("session {id} has already ended"),
        0 => format!("ended session {id}; any {LOSS}"),
        count => format!("ended session {id}, which kept {count} leases or locks despite a recall: {LOSS}"),
    };
    let shown = json!({ "id": id.to_string(), "had_ended": ended.had_ended, "unreturned": ended.unreturned });
    output::done(json, shown, said)
}

/// Clients and users choose most of the text, so it is escaped.
fn print_table<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Result<(), Failure> {
    let mut table = Table::new(head.map(|name| (name, Align::Left)));
    rows.for_each(|row| table.row(row.map(|cell| escape(cell.as_bytes()))));
    output::bytes(table.render().as_bytes())
}

fn session_row(session: &SessionInfo) -> [String; 7] {
    let process = session.process.as_ref();
    let user = match &session.user {
        Some(name) => name.clone(),
        None if session.owner.0 != 0 => format!("#{}", session.owner),
        None => "-".into(),
    };
    let host = process.map(|process| &process.host).filter(|host| !host.is_empty()).or(session.address.as_ref());

    [
        session.id.to_string(),
        user,
        host.map_or("-".into(), String::clone),
        process.map_or("-".into(), |process| format!("{} {}", process.pid, process.program)),
        session.volumes.join(", "),
        human::millis(session.idle.as_secs().saturating_mul(1000)),
        session.read_leases.to_string(),
    ]
}

fn hold_row(id: SessionId, hold: &Hold) -> [String; 5] {
    let waiters = if hold.is_recalled { "recalled".into() } else { ids(&hold.waiters).join(", ") };
    [id.to_string(), hold.volume.clone(), hold.path.clone(), describe(hold.kind), waiters]
}

fn describe(kind: HoldKind) -> String {
    let name = kind_name(kind).replace('_', " ");
    let Some(lock) = process_lock(kind) else { return name };

    let range = match (lock.kind, lock.span.end) {
        (LockKind::Range, u64::MAX) => format!(" from byte {}", lock.span.start),
        (LockKind::Range, end) => format!(" on bytes {}-{}", lock.span.start, end - 1),
        _ => String::new(),
    };
    let process = if lock.pid == 0 { String::new() } else { format!(", process {}", lock.pid) };
    format!("{} {name}{range}{process}", if lock.write { "exclusive" } else { "shared" })
}

fn kind_name(kind: HoldKind) -> &'static str {
    match kind {
        HoldKind::ReadLease => "read_lease",
        HoldKind::WriteLease => "write_lease",
        HoldKind::Delegation => "delegation",
        HoldKind::Lock(Lock { kind: LockKind::Range, .. }) => "fcntl",
        HoldKind::Lock(Lock { kind: LockKind::Whole, .. }) => "flock",
        HoldKind::Lock(Lock { kind: LockKind::End, .. }) => "append_lock",
        _ => "unknown",
    }
}

/// The lock, if a process has taken it. The append lock is the client's own.
fn process_lock(kind: HoldKind) -> Option<Lock> {
    match kind {
        HoldKind::Lock(lock) if lock.kind != LockKind::End => Some(lock),
        _ => None,
    }
}

fn ids(sessions: &[SessionId]) -> Vec<String> {
    sessions.iter().map(SessionId::to_string).collect()
}

fn session_json(session: &SessionInfo) -> Value {
    let process = session.process.as_ref();
    json!({
        "id": session.id.to_string(),
        "user": session.user,
        "user_id": session.owner.0,
        "address": session.address,
        "host": process.map(|process| &process.host),
        "pid": process.map(|process| process.pid),
        "program": process.map(|process| &process.program),
        "idle_s": session.idle.as_secs(),
        "volumes": session.volumes,
        "read_leases": session.read_leases,
        "write_leases": session.write_leases,
        "holds": session.holds.iter().map(hold_json).collect::<Vec<_>>(),
    })
}

fn hold_json(hold: &Hold) -> Value {
    let lock = process_lock(hold.kind).map(|lock| {
        let end = (lock.span.end != u64::MAX).then_some(lock.span.end);
        json!({ "exclusive": lock.write, "start": lock.span.start, "end": end, "pid": lock.pid })
    });
    json!({
        "volume": hold.volume,
        "path": hold.path,
        "kind": kind_name(hold.kind),
        "lock": lock,
        "recalled": hold.is_recalled,
        "waiters": ids(&hold.waiters),
    })
}

#[cfg(test)]
mod tests {
    use weft_client::Span;

    use super::*;

    #[test]
    fn describes_locks_and_leases() {
        let lock =
            |kind, end| HoldKind::Lock(Lock { kind, owner: 1, span: Span { start: 4, end }, write: true, pid: 9 });
        assert_eq!(describe(lock(LockKind::Range, 8)), "exclusive fcntl on bytes 4-7, process 9");
        assert_eq!(describe(lock(LockKind::Range, u64::MAX)), "exclusive fcntl from byte 4, process 9");
        assert_eq!(describe(lock(LockKind::Whole, u64::MAX)), "exclusive flock, process 9");
        assert_eq!(describe(HoldKind::Lock(Lock::END)), "append lock");
        assert_eq!(describe(HoldKind::WriteLease), "write lease");
    }
}
