//! The service users that a group's members manage.

use serde_json::json;
use weft_client::Connector;
use weft_tests::{Cluster, wait_for};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_manage_service_users_that_outlive_their_creator() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let [ada, bob, eve, job] =
        ["ada", "bob", "eve", "job"].map(|name| admin.clone().with("WEFT_CREDENTIAL", admin.directory.join(name)));
    admin.run("for name in ada bob cleo; do weft user add $name --uids '*' --group risk --out $name; done");
    admin.run("weft user add eve --uids '*' --group sales --out eve; weft mkdir -m 777 /out");

    ada.run("weft user add nightly --service-of risk --out job");
    job.run("echo result | weft put - /out/f");
    assert!(admin.json("weft stat --json /out/f")["uid"].as_u64().unwrap() >= 2_000_000_000);
    for outsider in [&eve, &job] {
        outsider.fails("weft user add other --service-of risk", "the people in its group");
        outsider.fails("weft user renew nightly", "role admin");
        outsider.fails("weft user revoke nightly", "role admin");
    }
    job.fails("timeout 60 weft gateway --s3 127.0.0.1:0", "the role `gateway`");
    eve.fails("weft key create --user nightly", "no user nightly");

    let key = bob.json("weft key create --user nightly --json");
    assert_eq!(bob.json("weft user list --json")[0]["secret_holders"], json!(["ada", "bob"]));

    let id = key["access_key"].as_str().unwrap();
    let credential = admin.directory.join("job");
    let client = Connector::from_env_or(Some(&cluster.connect()), Some(&credential)).unwrap().connect().await.unwrap();
    assert_eq!(client.access_key_secret(id).await.unwrap_err().errno(), libc::ENOENT);

    ada.run(&format!("weft key revoke {id}"));
    admin.fails("weft user revoke ada", "revoked, but ada can still act as the service users nightly");
    assert_eq!(admin.json("weft user revoke cleo --json")["service_users"], json!(["nightly"]));
    assert_eq!(admin.json("weft user revoke eve --json")["service_users"], json!([]));

    bob.run("weft user renew nightly --out job --replace");
    assert_eq!(job.run("weft cat /out/f"), "result");
    bob.run("weft user revoke nightly");
    admin.run("weft user revoke ada");
    wait_for("the revocation", || !job.command("weft cat /out/f").output().unwrap().status.success());
}
