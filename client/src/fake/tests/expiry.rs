//! The end of a credential. Whatever was acknowledged is stored, or its loss is reported.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use weft_core::ids::Ino;
use weft_core::namespace::op::Op;

use super::files::{name, new_file};
use super::leases::{new_dir, put};
use super::model::run;
use crate::expiry::MARGIN_S;
use crate::fake::{Fake, SignIn};
use crate::{Client, Cred, Lock, LockKind, Reason, RenameMode, SetAttr, Volume};

const HOUR_S: i64 = 3600;
/// Too large to be stored inline, so that its upload outlasts the close.
const LARGE: usize = 80_000;

/// A client with a mount's options, and a directory that it has made.
struct Mount {
    fake: Fake,
    sign_in: Arc<SignIn>,
    client: Client,
    volume: Volume,
    dir: Ino,
}

impl Mount {
    async fn new(lifetime_s: i64, skew_s: i64) -> Mount {
        let fake = Fake::new(70);
        let sign_in = fake.sign_in(lifetime_s, skew_s);
        let client = fake.client_with(|options| (options.write_leases, options.read_leases) = (true, true)).await;

        let volume = client.volume("root").await.expect("there");
        let dir = new_dir(&volume).await;
        Mount { fake, sign_in, client, volume, dir }
    }

    async fn put(&self, called: &str, len: usize) -> crate::Result<Ino> {
        put(&self.volume, self.dir, called, len).await
    }

    fn stored_size(&self, ino: Ino) -> usize {
        self.fake.stat(self.volume.id(), ino).size as usize
    }
}

#[test]
fn changes_are_durable_at_once_near_the_expiry_by_the_clusters_clock() {
    for skew_s in [0, -HOUR_S, HOUR_S] {
        run(async {
            let mount = Mount::new(MARGIN_S + 3, skew_s).await;
            sleep(Duration::from_secs(1)).await;
            mount.put("early", 10).await.expect("closed");
            assert_eq!(mount.client.lease_stats().held, 2, "the create and the commit are written back");

            sleep(Duration::from_secs(MARGIN_S.unsigned_abs() + 1)).await;
            let mut closed: usize = 1;
            let error = loop {
                let len = [10, LARGE][closed % 2];
                match mount.put(&closed.to_string(), len).await {
                    Ok(ino) => assert_eq!(mount.stored_size(ino), len),
                    Err(error) => break error,
                }
                closed += 1;
                sleep(Duration::from_millis(50)).await;
            };
            assert_eq!(error.reason(), Reason::CredentialExpired);
            assert!(closed > 2 && mount.stored_size(mount.dir) >= closed, "{closed} files");

            mount.sign_in.renew(HOUR_S);
            mount.put("again", LARGE).await.expect("the client goes on");
            mount.client.close().await.expect("nothing was lost");
        });
    }
}

#[test]
fn a_short_credential_gets_no_write_lease_and_its_client_closes_cleanly() {
    run(async {
        let mount = Mount::new(5, 0).await;
        let ino = mount.put("file", LARGE).await.expect("closed");
        assert_eq!((mount.stored_size(ino), mount.client.lease_stats().taken), (LARGE, 0));

        sleep(Duration::from_secs(10)).await;
        mount.client.close().await.expect("nothing was lost");
    });
}

#[test]
fn files_closed_before_a_suspend_are_stored_after_a_new_login() {
    for wait_s in [1, 20] {
        run(async {
            let mount = Mount::new(HOUR_S, 0).await;
            let small = mount.put("small", 10).await.expect("queued");
            let large = mount.put("large", LARGE).await.expect("uploading");
            mount.sign_in.suspend(HOUR_S);

            let refused = mount.put("late", 10).await.expect_err("the lease has not expired, but the credential has");
            assert_eq!(refused.reason(), Reason::CredentialExpired);
            sleep(Duration::from_secs(wait_s)).await;

            let root = Cred::root();
            let renamed =
                mount.volume.rename(&root, mount.dir, name("small"), mount.dir, name("b"), RenameMode::Replace);
            assert_eq!(renamed.await.expect_err("it does not wait").reason(), Reason::CredentialExpired);
            assert_eq!(mount.client.sync().await.expect_err("not durable").reason(), Reason::CredentialExpired);

            mount.sign_in.renew(HOUR_S);
            while mount.client.shared.files.is_open(mount.volume.id(), large) {
                sleep(Duration::from_millis(100)).await;
            }
            mount.client.sync().await.expect("nothing was lost");
            assert_eq!([small, large, mount.dir].map(|ino| mount.stored_size(ino)), [10, LARGE, 2]);
            mount.fake.check();
        });
    }
}

#[test]
fn a_kept_file_does_not_overwrite_a_later_change_and_its_loss_is_reported() {
    run(async {
        let mount = Mount::new(HOUR_S, 0).await;
        let created = mount.volume.create_file(&Cred::root(), mount.dir, name("file"), 0o644, true).await;
        let (file, attr, _) = created.expect("made");
        mount.client.sync().await.expect("the name is durable");

        file.write_at(0, Bytes::from(vec![7; LARGE])).await.expect("buffered");
        file.close().await.expect("uploading");
        drop(file);
        mount.sign_in.suspend(HOUR_S);
        sleep(Duration::from_secs(10)).await;

        mount.fake.revoke(mount.volume.id(), mount.dir);
        let truncate = Op::Truncate { ino: attr.ino, size: 3, set: SetAttr::default(), opened: true };
        mount.fake.as_root(mount.volume.id(), truncate).expect("another client's change");

        mount.sign_in.renew(HOUR_S);
        let lost = mount.client.sync().await.expect_err("the data is lost");
        assert!(lost.to_string().contains("another client wrote"), "{lost}");
        assert_eq!(mount.stored_size(attr.ino), 3);
    });
}

#[test]
fn an_open_file_keeps_its_buffer_and_takes_no_write_until_a_new_login() {
    run(async {
        let mount = Mount::new(HOUR_S, 0).await;
        let file = new_file(&mount.volume, "log").await;
        file.write_at(0, Bytes::from(vec![7; LARGE])).await.expect("buffered");
        mount.sign_in.suspend(HOUR_S);

        // A lock update flushes first, and discards what the cluster refuses for good.
        let lock = Lock { kind: LockKind::Whole, owner: 1, ..Lock::END };
        assert_eq!(file.lock(lock, false).await.expect_err("rejected").reason(), Reason::CredentialExpired);
        let refused = file.write_at(0, Bytes::from_static(b"late")).await.expect_err("it could not be stored");
        assert_eq!(refused.reason(), Reason::CredentialExpired);

        mount.sign_in.renew(HOUR_S);
        file.write_at(LARGE as u64, Bytes::from_static(b"more")).await.expect("buffered");
        file.close().await.expect("durable");
        assert_eq!(mount.stored_size(file.ino()), LARGE + 4);
    });
}

#[test]
fn an_append_that_is_refused_and_repeated_is_stored_once() {
    run(async {
        let mount = Mount::new(5, 0).await;
        let file = new_file(&mount.volume, "log").await;
        let line = Bytes::from_static(b"line\n");
        let at = file.append(line.clone()).await.expect("buffered");
        mount.sign_in.suspend(HOUR_S);
        assert_eq!(file.sync_or_withdraw(at, 5).await.expect_err("rejected").reason(), Reason::CredentialExpired);

        mount.sign_in.renew(HOUR_S);
        file.append(line).await.expect("buffered");
        file.close().await.expect("durable");
        assert_eq!(mount.stored_size(file.ino()), 5);
    });
}

#[test]
fn any_number_of_calls_fail_at_once_while_a_batch_waits_for_a_login() {
    run(async {
        let mount = Mount::new(HOUR_S, 0).await;
        mount.put("waiting", 10).await.expect("closed");
        let shared = &mount.client.shared;
        let session = shared.session(mount.volume.info().space).await.expect("open");
        mount.sign_in.suspend(HOUR_S);
        sleep(Duration::from_secs(2)).await;

        let op = Op::Setattr { ino: Ino::ROOT, set: SetAttr::default() };
        for _ in 0..=weft_core::limits::MAX_WINDOW {
            let sent = shared.apply_at_server(&session, &Cred::root(), mount.volume.id(), &op).await;
            assert_eq!(sent.err().map(|failed| failed.error.reason()), Some(Reason::CredentialExpired));
        }
    });
}

#[test]
fn the_first_call_after_a_new_login_succeeds() {
    run(async {
        let mount = Mount::new(HOUR_S, 0).await;
        let file = new_file(&mount.volume, "log").await;

        mount.sign_in.suspend(HOUR_S);
        mount.sign_in.replace_file(HOUR_S);
        mount.put("first", LARGE).await.expect("no call has met the expiry before");

        mount.sign_in.suspend(HOUR_S);
        mount.put("late", 10).await.expect_err("expired");
        mount.sign_in.replace_file(HOUR_S);
        file.write_at(0, Bytes::from_static(b"more")).await.expect("the rejection was of the old credential");
        mount.client.close().await.expect("nothing was lost");
    });
}

#[test]
fn pages_written_back_after_the_expiry_are_stored_after_a_new_login() {
    run(async {
        let mount = Mount::new(HOUR_S, 0).await;
        let file = new_file(&mount.volume, "array").await;
        let ino = file.ino();
        mount.sign_in.suspend(HOUR_S);
        mount.put("late", 10).await.expect_err("expired");

        file.write_pages(0, Bytes::from(vec![7; LARGE])).await.expect("buffered");
        assert_eq!(file.sync().await.expect_err("not durable").reason(), Reason::CredentialExpired);
        file.release().await;
        drop(file);
        sleep(Duration::from_secs(10)).await;

        mount.sign_in.renew(HOUR_S);
        mount.client.sync().await.expect("nothing was lost");
        assert_eq!(mount.stored_size(ino), LARGE);
    });
}

#[test]
fn pages_beyond_the_buffer_fail_their_file_until_it_is_reopened() {
    run(async {
        let mount = Mount::new(HOUR_S, 0).await;
        let file = new_file(&mount.volume, "array").await;
        mount.sign_in.suspend(HOUR_S);
        mount.put("late", 10).await.expect_err("expired");

        let too_many = Bytes::from(vec![0; mount.client.shared.options.file_dirty_bytes as usize]);
        file.write_pages(0, Bytes::from(vec![7; LARGE])).await.expect("buffered");
        file.write_pages(LARGE as u64, too_many).await.expect_err("it does not wait");

        mount.sign_in.renew(HOUR_S);
        for result in [file.sync().await, file.sync().await, file.read_at(0, 1).await.map(drop), file.close().await] {
            assert_eq!(result.expect_err("pages are lost").errno(), 5);
        }
        mount.client.sync().await.expect_err("the volume reports it too");

        let reopened = mount.volume.open(&Cred::root(), file.ino(), true, true).await.expect("opened");
        reopened.sync().await.expect("the loss was before its time");
    });
}

#[test]
fn a_revocation_is_reported_and_nothing_more_is_acknowledged() {
    run(async {
        let mount = Mount::new(HOUR_S, 0).await;
        let open = new_file(&mount.volume, "open").await;
        mount.put("queued", 10).await.expect("closed");
        mount.sign_in.revoke();

        assert_eq!(mount.client.sync().await.expect_err("the file is lost").reason(), Reason::UserRevoked);
        assert_eq!(mount.put("late", 10).await.expect_err("refused").reason(), Reason::UserRevoked);
        let refused = open.write_at(0, Bytes::from_static(b"late")).await.expect_err("refused");
        assert_eq!(refused.reason(), Reason::UserRevoked);
    });
}

#[test]
fn an_appender_holds_no_lock_when_its_credential_ends() {
    for (lifetime_s, is_busy) in [(MARGIN_S + 5, false), (10, true)] {
        run(async {
            let mount = Mount::new(lifetime_s, 0).await;
            let created = mount.volume.create_file(&Cred::root(), mount.dir, name("log"), 0o644, true).await;
            let (file, ..) = created.expect("created");
            let append = async || file.append(Bytes::from_static(b"x")).await.is_ok() && file.sync().await.is_ok();
            assert!(append().await);
            while is_busy && append().await {
                sleep(Duration::from_millis(10)).await;
            }

            sleep(Duration::from_secs(lifetime_s.unsigned_abs() + 5)).await;
            let session = mount.client.shared.session(mount.volume.info().space).await.expect("open");
            assert!(!mount.fake.has_delegation(session.client, mount.volume.id(), file.ino()));

            mount.sign_in.renew(HOUR_S);
            assert!(append().await);
        });
    }
}
