//! Policies, the audit trail, the catalog and tenants, as several users of a cluster with TLS.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use weft_client::fs::Fs;
use weft_client::{Connector, Cred, Ino, Name, process_cred};
use weft_core::access::principal::NOBODY;
use weft_dataops::locate::{DirId, Doubt, Location, locate};
use weft_dataops::release::{Kind, PublishOptions, Releases, Source};
use weft_tests::{Cluster, Shell, guide_code, wait_for};

use crate::mirrors::trust;

/// Creates a user that may act as root, and returns its shell.
fn user(admin: &Shell, name: &str, options: &str) -> Shell {
    admin.run(&format!("weft user add {name} --uids '*' {options} --out {name}"));
    admin.clone().with("WEFT_CREDENTIAL", admin.directory.join(name))
}

/// One field of each object in a JSON array.
fn each(array: &Value, field: &str) -> Vec<String> {
    array.as_array().unwrap().iter().map(|each| each[field].as_str().unwrap().to_string()).collect()
}

fn within_5_s(what: &str, done: impl FnMut() -> bool) {
    let start = Instant::now();
    wait_for(what, done);
    assert!(cfg!(debug_assertions) || start.elapsed() < Duration::from_secs(5), "{what}: {:?}", start.elapsed());
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_policy_holds_on_mounts_and_in_snapshots_clones_mirrors_and_releases() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let anna = user(&admin, "anna", "--group risk");
    let intern = user(&admin, "intern", "--group risk");
    let mounts = ["anna", "intern"].map(|name| cluster.mount_as(Some(&admin.directory.join(name))));
    let anna = anna.with("M", &mounts[0].path);
    let intern = intern.with("M", &mounts[1].path);
    admin.run("weft volume create data");
    anna.run("mkdir $M/data/risk; seq 50000 >$M/data/risk/f; weft sync $M/data/risk");
    let reads = |shell: &Shell| shell.command("cat $M/data/risk/f").output().unwrap().status.success();
    assert!(reads(&intern));
    admin.run("weft snapshot create data@early; weft policy create risk --read 'g:risk & !u:intern' --write g:risk");
    admin.run("weft policy attach risk /data/risk");
    within_5_s("the intern's cache to be invalidated", || !reads(&intern));
    admin.run("weft snapshot create data@late; weft volume clone data@early copy");
    for dir in ["data", "data/.snapshot/early", "data/.snapshot/late", "copy"] {
        assert_eq!(anna.run(&format!("tail -1 $M/{dir}/risk/f; weft cat /{dir}/risk/f | wc -l")), "50000\n50000");
        for command in ["cat $M/DIR/risk/f", "ls $M/DIR/risk", "weft cat /DIR/risk/f", "weft cp /DIR/risk/f /data/out"]
        {
            intern.fails(&format!("{} 2>&1 | tr P p", command.replace("DIR", dir)), "permission denied");
        }
    }
    intern.fails("mv $M/data/risk/f $M/data/out", "Permission denied");
    intern.fails("ln $M/data/risk/f $M/data/link", "cross-device");
    intern.fails(
        "mv $M/data/risk $M/data/moved; trap 'mv $M/data/moved $M/data/risk' EXIT; cat $M/data/moved/f",
        "denied",
    );
    anna.fails("weft dataset publish weft:/data/risk/f /data/public", "under policy risk");
    anna.fails("weft dataset publish weft:/data/.snapshot/early /public", "under policy risk");
    anna.run("weft dataset publish weft:/data/risk/f /data/risk/published");
    anna.fails("weft policy set risk --read p", "only the roles admin and governance");
    admin.fails("weft policy delete risk", "is attached to /");
    admin.fails("weft policy set risk --read 'g:a & | u:b'", "at position 7");
    let explained = admin.run("weft access explain /data/risk/f --user intern");
    assert!(
        explained.contains("may not read")
            && explained.contains("policy risk")
            && explained.contains("is the user intern")
    );
    let tried = admin.json("weft policy set risk --read u:intern --dry-run --json");
    assert_eq!(tried["read"], json!({ "gain": ["intern"], "lose": ["anna"] }));

    // The other site has no policy of that name, so nobody reads there until it gets one.
    let other = cluster.start_beside();
    trust(&cluster, &other, "away", &other.nodes[0].addr);
    trust(&other, &cluster, "home", &cluster.nodes[0].addr);
    let away = other.shell();
    away.run("weft mirror create --from home:data --to data --wait");
    away.fails("weft cat /data/risk/f", "denied");
    assert_eq!(
        away.run("weft policy create risk --read r:admin --write '' >/dev/null; weft cat /data/risk/f | wc -l"),
        "50000"
    );

    admin.run("weft team init crew");
    for (filter, warns) in [("", true), ("--path /", true), ("--path /data/risk/f", true), ("--path /models", false)] {
        assert_eq!(admin.run(&format!("weft audit {filter} 2>&1")).contains("is mirrored"), warns, "{filter}");
    }
    away.run("weft mirror create --from home:models --to models --wait");
    assert_eq!(away.json("weft team init crew --json")["models"], "/crew-models");

    assert!(reads(&anna));
    admin.run("weft user set anna --group ''");
    within_5_s("anna to lose access", || !reads(&anna));
    admin.run("weft policy set risk --read p");
    within_5_s("the intern to gain access", || reads(&intern));
    wait_for("the denials", || {
        let paths = each(&admin.json("weft audit --denied --user intern --since 1h --json"), "path");
        ["/data/risk/f", "/data/.snapshot/early/risk/f", "/copy/risk/f"]
            .iter()
            .all(|path| paths.contains(&path.to_string()))
    });
    admin.run("weft fsck");
}

fn expression(rng: &mut SmallRng, depth: u32) -> String {
    match rng.random_range(if depth == 0 { 0..3 } else { 1..8 }) {
        0 => format!("u:user{}", rng.random_range(0..20)),
        1 => format!("g:group{}", rng.random_range(0..4)),
        2 => format!("r:role{}", rng.random_range(0..3)),
        3 => format!("!{}", expression(rng, depth - 1)),
        nth => format!("({} {} {})", expression(rng, depth - 1), ["&", "|"][nth % 2], expression(rng, depth - 1)),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: tries twenty users under many policies"]
async fn who_can_equals_real_attempts_and_audit_only_denies_nothing() {
    let cluster = Cluster::start_secure(1);
    let mut rng = SmallRng::seed_from_u64(1);
    let mut users = Vec::new();
    let admin = cluster.shell();
    for name in (0..20).map(|nth| format!("user{nth}")) {
        let mut some = |what, count| {
            (0..count).filter(|_| rng.random()).map(|nth| format!(" --{what} {what}{nth}")).collect::<String>()
        };
        // The last users cannot act as the file's owner, so its mode keeps them from writing.
        let uids = if users.len() < 17 { "'*'" } else { "1000" };
        admin.run(&format!("weft user add {name} --uids {uids} --out {name}{}{}", some("group", 4), some("role", 3)));
        let connector = Connector::from_env_or(Some(&cluster.connect()), Some(&admin.directory.join(&name))).unwrap();
        users.push((name, Fs::new(connector.connect().await.unwrap(), process_cred())));
    }
    admin.run(
        "weft mkdir /d; echo x | weft put - /d/f; weft policy create x --read p --write p; weft policy attach x /d",
    );
    let succeeding = async |write: bool| {
        let mut names = BTreeSet::new();
        for (name, fs) in &users {
            match fs.open_with("/d/f", weft_client::fs::OpenOptions::new().read(!write).write(write)).await {
                Ok(file) => names.extend(file.close().await.map(|()| name.clone())),
                Err(error) => assert_eq!(error.errno(), libc::EACCES, "{error}"),
            }
        }
        names
    };
    let mut sizes = BTreeSet::new();
    for _ in 0..50 {
        let read = expression(&mut rng, 3);
        let write = expression(&mut rng, 3);
        admin.run(&format!("weft policy set x --read '{read}' --write '{write}'"));
        for (flag, expression) in [("", &read), ("--write", &write)] {
            let listed = each(&admin.json(&format!("weft access who-can /d/f {flag} --json")), "user");
            let listed: BTreeSet<_> = listed.into_iter().filter(|name| name != "admin").collect();
            assert_eq!(succeeding(!flag.is_empty()).await, listed, "{flag} {expression}");
            sizes.insert(listed.len());
        }
    }
    assert!(sizes.len() > 10, "{sizes:?}");
    admin.run("weft policy set x --read '!u:user3' --write p --audit-only");
    assert_eq!(succeeding(false).await.len(), 20);
    wait_for("the would-be denial", || {
        let records = admin.json("weft audit --denied --limit 1 --json");
        ["action", "user", "path"].map(|field| each(&records, field).concat()) == ["would-deny", "user3", "/d/f"]
    });
}

#[test]
fn data_is_found_requested_read_and_lost_again_on_record() {
    let mut cluster = Cluster::start_secure(3);
    let admin = cluster.shell();
    let maria = user(&admin, "maria", "--group risk");
    let ben = user(&admin, "ben", "");
    admin.run("weft mkdir /risk; weft policy create risk --read g:risk --write g:risk --approvers 'u:maria | u:ben'");
    admin.run("weft policy attach risk /risk; weft tenant create lab; weft volume create lab --tenant lab");
    maria.run(
        r"mkdir out; printf '\xef\xbb\xbfcustomer_id;Zinsh\xc3\xb6he\r\n7;SECRET\r\n' >out/a.csv; echo no >out/b.parquet
          printf -- '---\ntags: [credit]\n---\n# Pr\xc3\xaats\n\nLoans by customer.\n' >out/README.md
          weft dataset publish out /risk/loans --alias gold 2>warnings; grep -q b.parquet warnings
          weft dataset publish out /risk/draft --unlisted",
    );
    user(&admin, "lena", "--tenant lab").run("weft table create /lab/prets; weft catalog add /lab/prets");
    admin.run("weft tenant create other");
    assert_eq!(
        each(&user(&admin, "otto", "--tenant other").json("weft catalog search prets --json"), "path"),
        ["/risk/loans"]
    );
    let found = ben.json("weft catalog search prêts --tag credit --kind dataset --json");
    let columns = json!([{ "name": "customer_id", "type": null }, { "name": "Zinshöhe", "type": null }]);
    assert_eq!(maria.json("weft catalog search ZINSHOHE prêts --json")[0]["columns"], columns);
    assert_eq!(
        (&found[0]["columns"], &found[0]["access"], &found[0]["owner"]),
        (&json!([]), &json!(false), &json!("maria"))
    );
    assert!(!found.to_string().contains("SECRET") && found[0]["versions"] == json!([1]));
    ben.fails("weft catalog remove /risk/loans", "denied");

    let id = ben.json("weft access request /risk/loans --reason 'a study' --for 25s --json")["id"].clone();
    ben.fails(&format!("weft access approve {id}"), "never decided by its author");
    admin.fails(&format!("weft access approve {id}"), "only the approvers");
    maria.run(&format!("weft access approve {id}"));
    ben.run("weft cat /risk/loans/@gold/a.csv | grep -q SECRET");
    ben.run("echo m >m; weft model publish m /m --input /risk/loans@gold 2>warnings");
    ben.run("grep -q -- --strict warnings; test $(wc -l <warnings) = 1");
    assert!(maria.run("weft lineage /risk/loans@1 --downstream").contains("/m@1"));
    maria.run("weft dataset alias /risk/loans gold --remove; weft dataset publish out /risk/loans");
    user(&admin, "max", "--group risk").run("weft dataset retire /risk/loans@2");
    assert_eq!(ben.json("weft catalog show /risk/loans --json")["owner"], "maria");
    maria.fails("weft dataset retire /risk/loans@1", "is used by /m@1");
    wait_for("the grant to expire", || each(&ben.json("weft access requests --json"), "state") == ["expired"]);
    ben.fails("weft cat /risk/loans/1/README.md", "denied");
    let steps = ["search", "access-requested", "access-approved", "read", "access-expired", "denied"];
    wait_for("each step's record", || {
        let mut actions = each(&admin.json("weft audit --json"), "action").into_iter();
        steps.iter().all(|step| actions.any(|action| action == *step))
    });
    assert!(each(&ben.json("weft audit --json"), "user").iter().all(|user| user == "ben"));
    assert!(!ben.run("weft audit --denied").contains(".dependents"));
    let leader = cluster.leader(0).expect("a leader");
    cluster.nodes[leader].kill();
    let actions = each(&admin.json("weft audit --path /risk --json"), "action");
    for action in ["policy-attached", "release-published", "alias-set", "access-approved"] {
        assert!(actions.iter().any(|found| found == action), "{action} in {actions:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trail_and_the_catalog_follow_a_volume_below_a_governed_directory() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let ben = user(&admin, "ben", "");
    admin.run(
        "weft mkdir /risk; weft volume create loans --at /risk/loans; weft mkdir /risk/loans/t
        echo x | weft put - /risk/loans/t/f; weft catalog add /risk/loans/t
        weft policy create pii --read 'u:admin | u:ben' --write u:admin; weft policy attach pii /risk/loans",
    );
    let connector = Connector::from_env_or(Some(&cluster.connect()), Some(&admin.directory.join("ben"))).unwrap();
    let fs = Fs::new(connector.connect().await.unwrap(), process_cred());
    let found = fs.locate("/risk/loans/t").await.unwrap();
    let dir = DirId::new(found.volume.id(), found.found.ino);

    let paths = |shell: &Shell, command: &str| each(&shell.json(&format!("weft {command} --json")), "path");
    let has = |shell: &Shell, command: &str, path: &str| paths(shell, command).iter().any(|found| found == path);
    ben.run("weft cat /risk/loans/t/f");
    wait_for("the read", || has(&admin, "audit --user ben --path /risk", "/risk/loans/t/f"));

    admin.run(
        "weft policy create team --read u:admin --write u:admin; weft policy attach team /risk; weft mv /risk /credit
        weft mv /credit/loans/t /credit/loans/u; weft mkdir /credit/loans/t",
    );
    assert!(has(&admin, "audit --user ben --path /credit", "/credit/loans/t/f"));
    assert!(has(&ben, "audit --path /credit", "loans:/t/f") && paths(&ben, "audit --path /other").is_empty());
    assert_eq!(locate(&fs, dir).await.unwrap(), Location::Hidden);
    for shell in [&admin, &ben] {
        assert_eq!(paths(shell, "catalog search credit"), ["/credit/loans/u"]);
        shell.fails("weft catalog show /credit/loans/t", "not in the catalog");
    }

    admin.run("weft volume delete loans --yes");
    assert_eq!(locate(&fs, dir).await.unwrap(), Location::Unknown(Doubt::Retained));
    admin.run("weft volume undelete loans --as old --at /old");
    assert_eq!(locate(&fs, dir).await.unwrap(), Location::At("/old/u".into()));
    assert_eq!(paths(&ben, "catalog search ''"), ["/old/u"]);
    assert!(admin.run("weft volume info old").contains("/old, /credit/loans"));

    admin.run("weft rm -r /old/u");
    assert_eq!(locate(&fs, dir).await.unwrap(), Location::Absent);
}

#[test]
fn a_tenant_shares_its_quota_and_is_delayed_by_its_limits() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("weft tenant create lab --bytes 10M");
    let lena = user(&admin, "lena", "--tenant lab --role admin");
    lena.run("weft volume create a; weft volume quota a --bytes 6M; weft volume create b --guarded");
    lena.fails("weft volume quota b --bytes 5M", "its other volumes leave");
    lena.fails("weft volume quota b --bytes none", "needs a quota");
    lena.fails("weft tenant set lab --bytes 1T", "cluster administrator");
    lena.fails("head -c 5M /dev/urandom | weft put - /b/f", "quota");
    lena.run("weft volume create c");
    lena.fails("echo x | weft put - /c/f", "quota");
    admin.run("weft tenant set lab --max-bandwidth 2M/s --max-ops 50");
    let start = Instant::now();
    lena.run("head -c 6M /dev/urandom >f; weft put f /a/f; weft cat /a/f | cmp - f");
    assert!(start.elapsed() > Duration::from_secs(3), "12 MiB at 2 MiB/s took {:?}", start.elapsed());
    let usage = lena.json("weft tenant usage lab --json");
    assert_eq!((&usage["used_bytes"], &usage["allocated_bytes"]), (&json!(6 << 20), &json!(10 << 20)));
    lena.run("weft snapshot create b@s; weft snapshot rollback b@s --keep b0; echo x | weft put - /b/g");
    assert_eq!(lena.json("weft tenant usage lab --json")["allocated_bytes"], 10 << 20, "b0 has no share");
    user(&admin, "lars", "--tenant lab").fails("weft volume delete c --yes", "admin");
    lena.run("weft ls /c");
    admin.fails("weft tenant delete lab", "has volumes or users");
    admin.run("weft volume delete b --yes; weft fsck");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_root_of_a_tenant_is_root_only_in_its_volumes() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("weft tenant create lab; weft volume create shared; echo x | weft put - /shared/f");
    admin.run("weft snapshot create shared@s; weft mkdir -m 700 /shared/private; weft mkdir -m 777 /shared/open");
    user(&admin, "lena", "--tenant lab --role admin").run("weft volume create own; weft volume create gone");
    let connector = Connector::from_env_or(Some(&cluster.connect()), Some(&admin.directory.join("lena"))).unwrap();
    let lena = Fs::new(connector.connect().await.unwrap(), Cred::root());

    assert_eq!(lena.read("/shared/f").await.unwrap(), "x\n");
    assert_eq!(lena.remove_file("/shared/f").await.unwrap_err().errno(), libc::EPERM);
    assert_eq!(lena.read("/shared/private/f").await.unwrap_err().errno(), libc::EACCES);
    let shared = lena.client().volume("shared").await.unwrap();
    assert!(shared.delete_snapshot(lena.cred(), Name::parse("s").unwrap()).await.is_err());
    let root = lena.locate("/").await.unwrap().volume;
    let detach = |name: &'static str| root.remove_junction(lena.cred(), Ino::ROOT, Name::parse(name).unwrap());
    assert!(detach("shared").await.is_err());
    detach("gone").await.unwrap();

    for (dir, owner) in [("/own/dir", 0), ("/shared/open/dir", NOBODY)] {
        lena.create_dir_all(dir).await.unwrap();
        assert_eq!(lena.metadata(dir).await.unwrap().uid, owner, "{dir}");
    }

    // Its pins have another uid in each volume, and end with the release wherever that is.
    lena.write("/own/f", "x").await.unwrap();
    let models = Releases::new(lena, Kind::Model);
    let source = Source::Cluster("/own/f".into());
    let inputs = vec!["/shared/f".into(), "/own/f".into()];
    let options = PublishOptions { inputs, ..Default::default() };
    let pins = || admin.run("weft snapshot list shared; weft snapshot list own").matches("@pin-").count();
    for path in ["/own/m", "/shared/open/m"] {
        models.publish(&source, path, &options).await.unwrap();
        assert_eq!(pins(), 2, "{path}");
        admin.run(&format!("weft model retire {path}@1"));
        assert_eq!(pins(), 0, "{path}");
    }
}

#[test]
fn the_trail_has_administrative_acts_and_counts_every_file() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("weft tenant create acme; weft tenant create beta; weft volume create v --tenant acme");
    let sam = user(&admin, "sam", "--tenant acme --role admin");
    admin.run("weft key create --user sam; weft user renew sam --out renewed");
    sam.run(
        "mkdir d; for n in $(seq 200); do echo $n >d/$n; done; weft put -r d /v/d
        weft policy create pii --read u:sam --write u:sam; weft policy attach pii /v/d; weft get -r /v/d got
        weft policy set pii --write p",
    );
    wait_for("the count", || {
        let records = admin.json("weft audit --user sam --path /v/d --json");
        let reads = records.as_array().unwrap().iter().filter(|record| record["action"] == "read");
        let count = |detail: &str| detail.split_once(" further paths").map_or(1, |(count, _)| count.parse().unwrap());
        // A file that is read on both sides of a full minute counts twice.
        (200..=400).contains(&reads.map(|record| count(record["detail"].as_str().unwrap())).sum::<u32>())
    });

    sam.run("weft snapshot create v@s; weft snapshot create v@t; weft snapshot delete v@t");
    admin.run("weft volume quota v --bytes 1G");
    sam.run("weft snapshot rollback v@s --keep old; weft volume delete v --yes");
    sam.fails("weft mkdir -p /v/d", "is deleted");
    sam.run("weft user add etl --out etl; weft key create --user etl");
    let said = admin.run("weft user revoke sam 2>&1");
    assert!(said.contains("a key of user etl") && said.contains("credentials of the users etl"), "{said}");
    let revoked = admin.json("weft user revoke sam --issued --json");
    assert_eq!(revoked["revoked_users"], json!(["etl"]));
    assert_eq!(revoked["revoked_keys"].as_array().unwrap().len(), 1);

    let records = admin.json("weft audit --json");
    let acts: Vec<_> = each(&records, "user").into_iter().zip(each(&records, "action")).collect();
    let by_admin = ["volume-limited", "user-added", "access-key-created", "user-renewed", "user-revoked"]
        .map(|act| ("admin", act));
    let by_sam = ["snapshot-deleted", "volume-made", "volume-promoted", "volume-deleted"].map(|act| ("sam", act));
    for (user, action) in by_admin.into_iter().chain(by_sam) {
        assert!(acts.contains(&(user.into(), action.into())), "{user} {action} in {acts:?}");
    }

    admin.run("rm sam");
    assert_eq!(
        user(&admin, "sam", "--tenant acme --inherit").json("weft audit --json"),
        json!([]),
        "a namesake's records"
    );
    admin.run("weft user revoke sam; rm sam");
    assert_eq!(user(&admin, "sam", "--tenant beta").json("weft audit --json"), json!([]), "a namesake's records");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_user_shares_neither_a_uid_nor_the_rights_of_a_namesake() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let mut users = Vec::new();
    for name in ["ops", "intern"] {
        admin.run(&format!("weft user add {name} --out {name}"));
        let connector = Connector::from_env_or(Some(&cluster.connect()), Some(&admin.directory.join(name))).unwrap();
        users.push(Fs::new(connector.connect().await.unwrap(), Cred { umask: 0o22, ..Cred::root() }));
    }
    users[0].create_dir_all("/own/dir").await.unwrap();
    users[0].client().close().await.unwrap();
    assert_eq!(users[1].remove_dir("/own/dir").await.unwrap_err().errno(), libc::EACCES);

    admin.run(
        "weft policy create payroll --read u:ops --write '!u:intern'; weft user revoke ops; weft user revoke intern",
    );
    admin.fails("weft user add ops --out new", "still name it: payroll");
    admin.run("weft user add ops --inherit --out new; weft user add intern --out other");
}

#[test]
fn the_mirror_of_a_tenants_volume_stays_hidden_from_other_tenants() {
    let home = Cluster::start_secure(1);
    let away = home.start_beside();
    trust(&home, &away, "away", &away.nodes[0].addr);
    trust(&away, &home, "home", &home.nodes[0].addr);
    home.shell().run("weft tenant create acme; weft volume create v --tenant acme; echo x | weft put - /v/f");

    let admin = away.shell();
    admin.run("weft tenant create beta; weft mirror create --from home:v --to v --wait");
    user(&admin, "eve", "--tenant beta").fails("weft cat /v/f", "no such entry");
    assert_eq!(user(&admin, "ada", "--tenant acme").run("weft cat /v/f"), "x");

    a_reversal_keeps_unsent_policies(&home.shell(), &admin);
}

/// A part of the test above, which shares its clusters.
fn a_reversal_keeps_unsent_policies(home: &Shell, away: &Shell) {
    let intern = user(home, "intern", "");
    home.run(
        "weft policy create pay --read r:admin --write r:admin; weft mkdir /closed
        weft volume create w --at /closed/w; weft mkdir /closed/w/sent; weft policy attach pay /closed/w/sent",
    );
    let protect =
        |alias: &str, who: &str| home.run(&format!("weft model protect /closed/w/m {alias} --approvers {who}"));
    home.run("echo weights >f; weft model publish f /closed/w/m");
    protect("sent", "g:ops");
    away.run("weft mirror create --from home:w --to w --wait; weft mirror promote w");
    protect("sent", "g:qa");
    protect("late", "g:qa");
    home.run("weft mkdir /closed/w/late; echo x | weft put - /closed/w/late/f; weft policy attach pay /closed/w/late");

    home.run("weft policy attach pay /closed");
    let said = home.run("weft mirror reverse w --clone salvage --continuous --wait 2>&1");
    home.run("weft policy detach pay /closed");

    let unsent = home.run("weft ls /closed/w/.snapshot | grep ^unsent");
    let read = format!("weft cat /closed/w/.snapshot/{unsent}/late/f");
    intern.fails(&read, "denied");
    intern.fails("weft cat /closed/salvage/late/f", "denied");
    assert!(said.contains("/closed/salvage"), "{said}");

    // The source detaches the policies that it knows, and the mirror the others.
    home.fails("weft policy detach pay /closed/w/sent", "mirror");
    away.run("weft policy detach pay /w/sent; weft model protect /w/m sent --remove");
    home.run("weft mirror status w --wait");
    let protected = home.run("weft model protect /closed/w/m");
    assert!(protected.contains("late") && !protected.contains("sent"), "{protected}");
    assert!(home.run("weft audit --json").contains("in place of `g:qa`"));
    intern.run("weft ls /closed/w/sent");
    intern.fails(&read, "denied");
    home.run("weft policy detach pay /closed/w/late");
    assert_eq!(intern.run(&read), "x");
}

#[test]
fn the_guides_run() {
    for guide in [
        include_str!("../../../docs/guide/governance.md"),
        include_str!("../../../docs/guide/strict.md"),
        include_str!("../../../docs/guide/tenants.md"),
        include_str!("../../../docs/guide/approvals.md"),
    ] {
        Cluster::start_secure(1).shell().run(&guide_code(guide, "sh", "/none".as_ref()));
    }
}

#[test]
fn a_tenants_administrator_manages_the_users_of_that_tenant_only() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("weft tenant create lab; weft tenant create shop; weft policy create pay --read g:payroll --write ''");
    let lena = user(&admin, "lena", "--tenant lab --role admin");
    user(&admin, "omar", "--group hr");

    lena.run("weft user add ada --group chemists; weft user set ada --role governance; weft user renew ada --out new");
    assert_eq!(each(&lena.json("weft user list --json"), "name"), ["lena", "ada"]);
    for (command, cause) in [
        ("user add bob --tenant 2", "another tenant"),
        ("user add bob --group hr", "members outside your tenant"),
        ("user set ada --group payroll", "policy pay"),
        ("user set omar --role admin", "no such user"),
        ("user renew omar --out stolen", "no such user"),
        ("user revoke omar", "no such user"),
        ("cluster token", "cluster administrator"),
    ] {
        lena.fails(&format!("weft {command}"), cause);
    }

    let create = "weft policy create formulas --read g:chemists --write ''";
    admin.fails(create, "would admit user ada");
    admin.fails("weft policy set pay --write g:chemists", "would admit user ada");

    // Lena has made the credential of ada, and a key.
    lena.run("weft key create --user ada");
    admin.run("weft user set ada --group chemists");
    admin.fails(create, "weft key revoke WEFT");
    admin.fails("weft user set ada --group payroll", "weft user revoke ada");
    admin.run(&format!("weft user revoke ada; weft user add ada --tenant lab --group chemists --out ada; {create}"));

    // The policy formulas now admits ada and the service user, but not lena.
    admin.run("weft user add job --service-of chemists --tenant lab --out job");
    user(&admin, "front", "--tenant lab --role gateway");
    for command in [
        "key create --user ada",
        "key create --user job",
        "key create --user front",
        "user renew front --out stolen",
        "user add door --role gateway",
        "user set lena --role admin --role gateway",
    ] {
        lena.fails(&format!("weft {command}"), "policy formulas admits user");
    }

    lena.run("weft user revoke ada");
    let done = each(&lena.json("weft audit --user lena --json"), "action");
    assert_eq!(done, ["user-added", "user-changed", "user-renewed", "access-key-created", "user-revoked"]);

    // She still knows the credentials that she made.
    lena.run("weft user add tim --out tim");
    admin.run("weft user revoke lena");
    admin.fails("weft policy create bonus --read u:tim --write ''", "weft user add tim --inherit --uids");
}

#[test]
fn the_trail_is_followed_from_a_cursor_across_a_restart() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let lines = |file: &str| -> Vec<Value> {
        let text = std::fs::read_to_string(admin.directory.join(file)).unwrap_or_default();
        text.split_inclusive('\n').filter_map(|line| serde_json::from_str(line).ok()).collect()
    };
    let made = |file| each(&json!(lines(file)), "action").iter().filter(|action| *action == "volume-made").count();

    admin.run("weft volume create a");
    let mut follower = admin.command("exec weft audit --follow --json >first").spawn().unwrap();
    admin.run("weft volume create b");
    wait_for("both records", || made("first") == 2);
    follower.kill().unwrap();
    follower.wait().unwrap();

    admin.run("weft volume create c");
    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    cluster.wait_healthy();
    let cursor = lines("first").pop().unwrap()["cursor"].clone();
    admin.run(&format!("weft volume create d; weft audit --cursor {cursor} --json >second"));
    let exported = json!([lines("first"), lines("second")].concat());
    assert_eq!(each(&exported, "detail"), each(&admin.json("weft audit --json"), "detail"));
    for cursor in ["17", "0-99999999999999999"] {
        admin.fails(&format!("weft audit --cursor {cursor}"), "is not a cursor");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenants_gateway_is_exempt_from_policies_only_in_its_volumes() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft tenant create lab; weft volume create own --tenant lab; weft policy create p --read '' --write ''
        echo secret >f; for dir in /own/d /shared; do weft mkdir $dir; weft put f $dir/f; weft policy attach p $dir; done",
    );
    let lena = user(&admin, "lena", "--tenant lab --role admin");

    admin.run("weft mkdir -m 777 /open");
    lena.run("weft model publish f /open/m");
    let said = lena.run("weft model protect /open/m champion --approvers r:admin 2>&1");
    assert!(said.contains("no user of your tenant"), "{said}");
    lena.fails("weft model alias /open/m champion 1", "only within tenant");

    let credential = admin.directory.join("lena");
    let client = Connector::from_env_or(Some(&cluster.connect()), Some(&credential)).unwrap().connect().await.unwrap();
    client.act_as_gateway();
    let fs = Fs::new(client, process_cred());
    assert_eq!(fs.read("/own/d/f").await.unwrap(), "secret\n");
    assert_eq!(fs.read("/shared/f").await.unwrap_err().errno(), libc::EACCES);

    user(&admin, "bob", "--tenant lab");
    user(&admin, "front", "--tenant lab --role gateway");
    let key = admin.json("weft key create --user bob --json");
    let id = key["access_key"].as_str().unwrap();
    fs.client().access_key_secret(id).await.unwrap();

    admin.run("weft policy set p --read u:bob");
    assert_eq!(fs.client().access_key_secret(id).await.unwrap_err().errno(), libc::ENOENT);
    let credential = admin.directory.join("front");
    let front = Connector::from_env_or(Some(&cluster.connect()), Some(&credential)).unwrap().connect().await.unwrap();
    front.access_key_secret(id).await.unwrap();
}

#[test]
fn a_clone_or_rollback_is_no_easier_to_reach_than_its_origin() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "umask 022; weft mkdir -m 700 /private; for dir in private/sub governed open; do weft mkdir /$dir; done
        weft volume create a --at /private/sub/a; weft volume create b --at /governed/b
        weft volume create c --at /open/c; weft volume create d --no-junction
        weft policy create p --read u:admin --write u:admin; weft policy attach p /governed",
    );

    for name in ["a", "b", "c", "d"] {
        admin.run(&format!(
            "weft snapshot create {name}@s; for _ in 1 2; do weft volume clone {name}@s {name}-try --if-not-exists; done
            weft snapshot rollback {name}@s --keep {name}-old"
        ));
    }
    assert_eq!(admin.run("weft ls /private/sub; weft ls /governed"), "a\na-old\na-try\nb\nb-old\nb-try");
    assert_eq!(admin.run("weft ls / | grep -e -old -e -try"), "c-old\nc-try");

    admin.run("weft snapshot rollback a@s --keep beside --at /private/beside; weft ls /private/beside");
    admin.run("weft snapshot rollback b@s --keep nowhere --no-junction");
    admin.fails("weft ls /beside", "beside");
    admin.fails("weft ls /nowhere", "nowhere");

    // Nested volumes keep their paths: one that is new, one that has left, and the kept volume itself.
    admin.run(
        "weft volume create left --at /open/c/left; weft snapshot create c@t
        weft volume delete left --yes; weft rm /open/c/left; weft volume undelete left --at /private/left
        weft mkdir -m 700 /open/c/dir; weft volume create new --at /open/c/dir/new; echo x | weft put - /open/c/dir/new/f
        weft snapshot rollback c@t --keep inside --at /open/c/inside; weft cat /open/c/dir/new/f",
    );
    assert_eq!(admin.run("weft ls /open/c/inside | wc -l; weft ls /open/c | wc -l"), "1\n2");

    // A tenant's administrator cannot carry a junction that it does not see.
    admin.run("weft tenant create lab; weft tenant create other");
    let lena = user(&admin, "lena", "--tenant lab --role admin");
    lena.run("weft volume create own; weft snapshot create own@without");
    admin.run("weft volume create theirs --tenant other --at /own/theirs; weft snapshot create own@with");
    lena.fails("weft snapshot rollback own@without --keep own0", "another tenant's volume");
    lena.run("weft snapshot rollback own@with --keep own0");
    admin.run("weft ls /own/theirs");
}

#[test]
fn a_directory_that_a_governor_cannot_search_may_hold_runs() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("weft user add maria --role governance --uids $(($(id -u) ? $(id -u) : 1000)) --out maria");
    let maria = admin.clone().with("WEFT_CREDENTIAL", "maria");
    admin.run("weft mkdir /open; (umask 177; weft mkdir /closed); weft policy create p --read p --write p");

    assert!(!maria.run("weft policy attach p /open 2>&1").contains("stay open"));
    assert!(maria.run("weft policy attach p /closed 2>&1").contains("stay open"));
}
