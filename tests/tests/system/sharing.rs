//! `weft share` and `weft user hand-over`.

use serde_json::json;
use weft_client::fs::Fs;
use weft_client::{Connector, Cred};
use weft_dataops::release::{Kind, PublishOptions, Releases, Source};
use weft_dataops::sharing::{self, Access, Grantee};
use weft_tests::{Cluster, Shell, guide_code};

/// Adds a user with a uid of its own, which root stands for.
async fn user(cluster: &Cluster, admin: &Shell, name: &str, options: &str) -> Fs {
    admin.run(&format!("weft user add {name} {options} --out {name}"));
    let credential = admin.directory.join(name);
    let connector = Connector::from_env_or(Some(&cluster.connect()), Some(credential.as_path())).unwrap();
    Fs::new(connector.connect().await.unwrap(), Cred { umask: 0o077, ..Cred::root() })
}

async fn is_denied(fs: &Fs, path: &str) -> bool {
    fs.read(path).await.is_err_and(|error| error.errno() == libc::EACCES)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_shares_a_model_and_takes_over_from_a_leaver() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(&guide_code(include_str!("../../../docs/guide/sharing.md"), "sh", "/none".as_ref()));
    admin.run("weft tenant create lab; weft volume create v; weft mkdir -m 1777 /v/all; echo 1 >f");
    let ada = user(&cluster, &admin, "ada", "--group risk").await;
    let ben = user(&cluster, &admin, "ben", "--group risk").await;
    let eve = user(&cluster, &admin, "eve", "").await;
    let namesake = user(&cluster, &admin, "lena", "--group risk --tenant lab").await;

    let model = "/v/all/m";
    let source = Source::Local(admin.directory.join("f"));
    let publish = async |fs: &Fs| {
        let models = Releases::new(fs.clone(), Kind::Model);
        Box::pin(models.publish(&source, model, &PublishOptions::default())).await.unwrap();
    };
    publish(&ada).await;
    assert!(is_denied(&ben, "/v/all/m/1/f").await);

    let risk = [Grantee::Group("risk".into())];
    assert!(sharing::share(&ben, model, &risk, Access::Write).await.is_err());
    sharing::share(&ada, model, &risk, Access::Write).await.unwrap();
    assert_eq!(sharing::share(&ada, model, &risk, Access::Write).await.unwrap().changed, 0);
    assert_eq!(admin.json("weft share /v/all/m --json")["shares"], json!([{ "with": "g:risk", "write": true }]));
    ben.read("/v/all/m/1/f").await.unwrap();
    publish(&ben).await;
    assert!(is_denied(&namesake, "/v/all/m/1/f").await);

    // The owner of the path shares a colleague's version too.
    let reader = [Grantee::User("eve".into())];
    sharing::share(&ada, model, &reader, Access::Read).await.unwrap();
    eve.read("/v/all/m/2/f").await.unwrap();
    let removed = sharing::unshare(&ada, model, &reader).await.unwrap();
    assert!(removed.warnings.iter().any(|warning| warning.contains("still shared with g:risk")));
    assert!(is_denied(&eve, "/v/all/m/2/f").await);

    // In the guide's closed volume, the owner and a colleague each share both their files with ops.
    let ops = user(&cluster, &admin, "olga", "--group ops").await;
    let readers = [Grantee::Group("ops".into())];
    ben.create_dir("/risk/exp").await.unwrap();
    ben.write("/risk/other", "1").await.unwrap();
    ada.create_dir("/risk/exp/run").await.unwrap();
    ada.write("/risk/exp/run/log", "1").await.unwrap();
    assert!(sharing::share(&ada, "/risk/exp", &readers, Access::Write).await.is_err());
    assert!(sharing::share(&ada, "/risk", &readers, Access::Read).await.is_err());
    for member in [&ben, &ada] {
        sharing::share(member, "/risk/exp", &readers, Access::Read).await.unwrap();
        ops.read("/risk/exp/run/log").await.unwrap();
        assert!(is_denied(&ops, "/risk/other").await);

        sharing::unshare(member, "/risk/exp", &readers).await.unwrap();
        assert!(ops.metadata("/risk/exp").await.is_err());
    }
    ada.remove_dir_all("/risk/exp/run").await.unwrap();

    admin.run("weft user set ben --group sales");
    ben.client().refresh_map().await.unwrap();
    assert!(is_denied(&ben, "/v/all/m/1/f").await);

    assert_eq!(admin.json("weft user hand-over ada --to eve --dry-run --json")["paths"], json!([model]));
    assert_eq!(admin.json("weft share /v/all/m --json")["owner"], "ada");

    // An administrator without uid 0, and a volume without a junction.
    admin.run("weft user add boss --role admin --uids 4321 --out boss; weft volume create loose --no-junction");
    let loose = Fs::of_volume(ada.client().clone(), ada.cred().clone(), "loose").await.unwrap();
    loose.write("/notes", "1").await.unwrap();
    let handed = admin.json("WEFT_CREDENTIAL=boss weft user hand-over ada --to eve --json");
    assert_eq!(handed["paths"], json!([model, "loose:/notes"]));
    assert!(admin.run("weft audit --json").contains("from user ada to user eve"));
    assert!(admin.run("weft audit | grep ' share '").contains("gid "));
    assert_eq!(admin.json("weft user hand-over ada --to eve --json")["changed"], 0);
    eve.read("/v/all/m/1/f").await.unwrap();
    publish(&eve).await;

    let chief = user(&cluster, &admin, "chief", "--role admin").await;
    for (fs, may_change) in [(&chief, true), (&ops, false)] {
        let fs = sharing::as_administrator(fs, "/risk").await.unwrap();
        assert_eq!(sharing::show(&fs, "/risk").await.unwrap().may_change, may_change);
    }
}
