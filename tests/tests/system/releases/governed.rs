//! Protected aliases, proposals and erasure, and the servers' guard of volumes with releases.

use serde_json::{Value, json};
use weft_client::releases::HeldReleases;
use weft_client::{Client, Connector, Cred, Expect, Name, Source, Switch};
use weft_tests::{Cluster, Shell};

/// Creates a user that may act with any uid, and returns its shell.
fn user(admin: &Shell, name: &str, options: &str) -> Shell {
    admin.run(&format!("weft user add {name} --uids '*' {options} --out {name}"));
    admin.clone().with("WEFT_CREDENTIAL", admin.directory.join(name))
}

async fn connect(cluster: &Cluster) -> Client {
    Connector::from_env_or(Some(&cluster.connect()), cluster.credential()).unwrap().connect().await.unwrap()
}

fn actions(shell: &Shell) -> Vec<String> {
    let trail = shell.json("weft audit --json");
    let text = |record: &Value| ["user", "action", "path", "detail"].map(|key| record[key].as_str().unwrap()).join(" ");
    trail.as_array().unwrap().iter().map(text).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_approvers_move_a_protected_alias() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let ben = user(&admin, "ben", "");
    let olga = user(&admin, "olga", "--group ops");
    let omar = user(&admin, "omar", "--group ops");
    admin.run("weft volume create ml");
    ben.run(
        "for n in 1 2 3; do echo $n >f; weft model publish f /ml/m --metric auc=0.$n; done
        weft model alias /ml/m champion 1; weft snapshot create ml@s; weft model protect /ml/m champion --approvers g:ops",
    );

    for command in ["alias /ml/m champion 2", "alias /ml/m champion --remove", "protect /ml/m champion --remove"] {
        ben.fails(&format!("weft model {command}"), "is protected");
    }
    admin.fails("weft model alias /ml/m champion 2", "weft model propose");
    ben.fails("weft model propose /ml/m challenger 2 -m x", "is not protected");

    // A newer proposal gets a new number, so that nobody approves what they have not seen.
    assert_eq!(ben.json("weft model propose /ml/m champion 2 -m first --json")["id"], 1);
    assert_eq!(ben.json("weft model propose /ml/m champion latest -m second --json")["id"], 2);
    olga.fails("weft access approve 1", "revoked already");
    ben.fails("weft access approve 2", "never decided by its author");
    admin.fails("weft access approve 2", "only the approvers");
    assert_eq!(olga.json("weft access requests --json")[1]["version"], 3);
    olga.run("weft access approve 2; weft access approve 2");
    assert_eq!(ben.run("weft cat /ml/m/@champion/f"), "3");

    omar.run("weft model propose /ml/m champion 2 -m back");
    omar.fails("weft access approve 3", "never decided by its author");
    let plan = ben.json("weft model prune /ml/m --keep 1 --dry-run --json");
    assert_eq!(plan["needed"], json!([{ "version": 2, "reason": "proposal 3 is pending" }]), "ben cannot list it");
    olga.run("weft access deny 3");
    assert!(actions(&admin).contains(&"olga alias-set /ml/m/@champion to 3".into()));

    // The servers keep its version from a client that does not ask.
    let fs = weft_client::fs::Fs::new(connect(&cluster).await, Cred::root());
    let ledger = fs.locate("/ml/m").await.unwrap();
    let source = Source::Entry { parent: ledger.found.ino, name: Name::parse("3").unwrap() };
    let parent = fs.metadata("/ml/m/.staging").await.unwrap().ino;
    let away = Switch { parent, name: Name::parse("x").unwrap(), expect: Expect::Any, source, note: String::new() };
    assert_eq!(ledger.volume.switch(fs.cred(), away).await.unwrap_err().errno(), libc::EBUSY);
    fs.client().close().await.unwrap();

    admin.run(
        "weft tenant create lab; weft user revoke omar; weft model protect /ml/m gold --approvers 'u:omar | g:qa'",
    );
    admin.fails("weft user add omar --out again", "--inherit");
    user(&admin, "lena", "--tenant lab --role admin").fails("weft user add ada --group qa", "a protected alias");

    admin.run("weft volume clone ml@s try; weft snapshot rollback ml@s --discard-releases");
    ben.run("weft model alias /try/m champion 2");
    ben.fails("weft model alias /ml/m champion 2", "is protected");
    olga.run("weft model protect /ml/m champion --remove");
    ben.run("weft model alias /ml/m champion 2");
}

#[test]
fn a_governor_erases_a_version_that_it_may_not_even_read() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let ben = user(&admin, "ben", "");
    let maria = user(&admin, "maria", "--role governance");
    admin.run(
        "weft volume create data; mkdir -p d/part; seq 300 | split -l 1 - d/part/; weft dataset publish d /data/d
        echo more >d/new; weft dataset publish d /data/d --alias gold
        weft policy create p --read 'u:admin | u:ben' --write u:admin; weft policy attach p /data/d
        weft snapshot create data@s; weft volume clone data@s try; echo x >f; weft put f /data/f",
    );
    ben.run("weft model publish f /m --input /data/d@2 --input /data/f; weft report publish f /r --input /m@1");

    ben.fails("weft dataset erase /data/d@2 --reason x", "only the roles admin and governance");
    admin.fails("weft dataset erase /try/d@2 --reason rehearsal", "its original in volume data");
    let plan = admin.json("weft dataset erase /data/d@2 --dry-run --json");
    let kinds: Vec<_> = plan["holders"].as_array().unwrap().iter().map(|each| each["kind"].clone()).collect();
    assert_eq!(json!(kinds), json!(["snapshot", "pin", "clone", "version", "version"]));
    assert_eq!(plan["holders"][4]["name"], "/try/d@1");
    assert_eq!((&plan["affected"], &plan["aliases"]), (&json!(["/m@1", "/r@1"]), &json!(["gold", "latest"])));

    assert_eq!(maria.json("weft dataset erase /data/d@2 --reason 'request 7' --json")["affected"], plan["affected"]);
    assert_eq!(admin.json("weft dataset erase /data/d@2 --dry-run --json")["holders"][2]["name"], "try");
    maria.fails("weft dataset erase /data/d@9 --reason typo", "has no version 9");
    assert_eq!(admin.run("weft ls /data/d/.staging; weft dataset show /data/d | grep -c '^version *1$'"), "1");
    admin.fails("weft dataset show /data/d@2", "erased by maria");
    assert!(actions(&admin).contains(&"maria release-erased /data/d/2 request 7".into()));

    admin.run("weft dataset retire /data/d@1; weft dataset delete /data/d");
    admin.run("weft dataset publish d /data/d; weft dataset publish d /data/d");
    assert!(ben.run("weft lineage /r@1").contains("/data/d@2 (dataset, erased by maria at 2"));
    assert_eq!(ben.json("weft lineage /m@1 --json")["nodes"][1]["erased"]["by"], "maria");

    assert!(admin.run("weft dataset erase /data/d@1 --dry-run 2>&1").contains("the same path and number"));
    admin.run("weft dataset erase /data/.snapshot/s/d@1 --reason former; weft cat /data/d/1/new");
    admin.fails("weft cat /data/.snapshot/s/d/1/part/aa", "erased");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_keep_releases_and_their_pins_unless_told_otherwise() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create raw; weft volume create ml; weft snapshot create ml@s; echo rows >f; weft put f /raw/f
        weft model publish f /ml/m --input /raw/f",
    );
    shell.fails("weft volume delete raw --yes", "--discard-releases");

    let client = connect(&cluster).await;
    let ml = client.volume("ml").await.unwrap();
    let snapshot = ml.snapshot(&Cred::root(), Name::parse("s").unwrap()).await.unwrap();
    let refused = [
        client.delete_volume_with("ml", HeldReleases::Keep).await,
        client.roll_back_with(&ml, &snapshot, "old", Some(b"/old"), HeldReleases::Keep).await.map(drop),
    ];
    assert_eq!(refused.map(|result| result.unwrap_err().errno()), [libc::EBUSY; 2]);
    shell.run("weft model verify /ml/m@1; weft cat /raw/f; ! weft stat /old");

    client.delete_volume("raw").await.unwrap();
    client.roll_back(&ml, &snapshot, "kept", None).await.unwrap();
    let trail = actions(&shell).join("\n");
    assert!(trail.contains("discarded the pinned inputs") && trail.contains("ml; discarded published"), "{trail}");
}
