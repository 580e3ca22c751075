//! An administrator sees who holds locks and leases, and ends a session.

use bytes::Bytes;
use weft_client::sessions::{HoldKind, SessionFilter, SessionInfo};
use weft_client::{Client, Cred, Error, Ino, Lock, LockKind, NewUser, Span};

use crate::trust::common::*;

const LOCK: Lock =
    Lock { kind: LockKind::Whole, owner: 1, span: Span { start: 0, end: u64::MAX }, write: true, pid: 7 };

async fn list(client: &Client, path: &str) -> Result<Vec<SessionInfo>, Error> {
    let mut filter = SessionFilter::default();
    filter.path = path.into();
    client.sessions(&filter).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_finds_a_holder_and_ends_its_session() {
    let (_machines, nodes, admin, _) = two().await;
    let root = Cred::root();
    admin.create_tenant_volume(1, "team", 1, Some(&b"/team"[..])).await.unwrap();
    let join = async |called: &str, tenant: u32, roles: Vec<String>, leases: bool| {
        let (_, credential) = admin.add_user(NewUser { roles, tenant, ..user(called, "*") }).await.unwrap();
        connect_with(&nodes[0], &credential, leases).await.unwrap()
    };
    let anna = join("anna", 1, Vec::new(), true).await;
    let boss = join("boss", 1, vec!["admin".into()], false).await;
    let stranger = join("stranger", 2, vec!["admin".into()], false).await;

    // Anna locks a file, and the boss waits for it.
    let hers = anna.volume("team").await.unwrap();
    let his = boss.volume("team").await.unwrap();
    let (wanted, attr, _) = his.create_file(&root, Ino::ROOT, name("db"), 0o666, true).await.unwrap();
    let held = hers.open(&root, attr.ino, true, true).await.unwrap();
    held.lock(LOCK, false).await.unwrap();

    let operator = async {
        let is_awaited = |session: &SessionInfo| session.holds.iter().any(|hold| !hold.waiters.is_empty());
        let mut found = None;
        until("the waiter to be listed", async || {
            found = list(&boss, "/team/db").await.unwrap().into_iter().find(is_awaited);
            found.as_ref().is_some_and(|session| session.user.is_some())
        })
        .await;
        let holder = found.unwrap();
        assert_eq!(holder.user.as_deref(), Some("anna"));
        assert!(holder.holds.iter().any(|hold| hold.path == "/db" && hold.kind == HoldKind::Lock(LOCK)), "{holder:?}");

        // A listing recalls no lease, or it would not show it.
        let dir = hers.mkdir(&root, Ino::ROOT, name("dir"), 0o777).await.unwrap();
        hers.create(&root, dir.ino, name("new"), 0o644, true).await.unwrap();
        let listed = list(&admin, "/team/dir/new").await.unwrap();
        let holds: Vec<_> = listed.iter().flat_map(|session| &session.holds).collect();
        assert!(holds.iter().all(|hold| hold.path != "/db"), "{listed:?}");
        assert!(holds.iter().any(|hold| hold.path == "/dir" && hold.kind == HoldKind::WriteLease), "{listed:?}");

        assert!(not_trusted(list(&anna, "/").await).contains("role admin"));
        assert!(not_trusted(anna.end_session(holder.id).await).contains("role admin"));
        assert!(list(&stranger, "/").await.unwrap().is_empty());
        assert!(stranger.end_session(holder.id).await.is_err());
        let shared = list(&admin, "/").await.unwrap().into_iter().find(|session| session.volumes == ["root"]).unwrap();
        assert!(not_trusted(boss.end_session(shared.id).await).contains("only tenant 1"));

        assert!(!boss.end_session(holder.id).await.unwrap().had_ended);
        assert!(boss.end_session(holder.id).await.unwrap().had_ended);
        dir.ino
    };
    let (locked, dir) = tokio::join!(wanted.lock(LOCK, true), operator);
    locked.expect("the waiter gets the lock");

    his.lookup(&root, dir, name("new")).await.expect("it was written back");
    let late = async {
        held.write_at(0, Bytes::from_static(b"late")).await?;
        held.flush().await
    };
    assert_eq!(late.await.unwrap_err().errno(), 5, "the former holder is fenced");

    until("the audit record", async || {
        let (events, _) = admin.audit_page(true, u64::MAX, 0).await.unwrap();
        events.iter().any(|event| event.action == "session-ended" && event.user == "boss")
    })
    .await;
}
