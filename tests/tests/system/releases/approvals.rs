//! What endpoints, promotions and the catalog make of approvals, policies and erasures.

use serde_json::json;
use weft_tests::{Cluster, wait_for};

use super::endpoint::{COMMAND, ECHO, Endpoint, publish};

#[test]
#[ignore = "system tier: needs Python"]
fn an_endpoint_follows_approvals_policies_and_erasures() {
    let cluster = Cluster::start_secure(1);
    let shell = &cluster.shell();
    shell.run("weft volume create v; weft user add ben --uids '*' --out ben");
    publish(shell, "/v/m", 2);
    shell.run(
        "weft model alias /v/m champion --remove
        weft policy create p --read r:admin --write r:admin; weft policy attach p /v/m",
    );

    let on_socket = COMMAND.replace("{port}", "{socket}");
    let endpoint = Endpoint::start(shell, "/v/m", &format!("--log-topic calls {on_socket} 2>warnings"));
    let status = |headers: &str| endpoint.post("/", headers, "").status;
    endpoint.wait_for_version(ECHO, 2);
    assert_eq!(shell.run("stat -c %a .cache/serve/*; grep -c -e --strict warnings"), "700\n1");
    wait_for("the record of a caller without a key", || {
        let records = shell.json("weft audit --path /v/m/2 --json");
        records.as_array().unwrap().iter().any(|record| record["action"] == "read" && record["protocol"] == "endpoint")
    });

    shell.run("weft model protect /v/m champion --approvers r:admin");
    wait_for("the end of the unapproved version", || status("") == 503);
    shell.run("weft model alias /v/m champion 1");
    endpoint.wait_for_version(ECHO, 1);

    let [admin, ben] = ["", "--credential ben"].map(|user| {
        let key = shell.json(&format!("weft {user} key create --json"));
        let [id, secret] = ["access_key", "secret_key"].map(|name| key[name].as_str().unwrap());
        format!("Authorization: Bearer {id}:{secret}\r\n")
    });
    let consume = || shell.run("weft --credential ben stream consume calls --from-beginning || echo closed");
    assert_ne!(consume(), "closed");
    let on_port = Endpoint::start(shell, "/v/m", COMMAND);
    let server = on_port.server();

    shell.run("weft policy set p --strict");
    wait_for("the need for a key", || status("") == 401);
    assert_eq!([status(&admin), status(&ben)], [200, 403]);
    wait_for("the log to inherit", || consume() == "closed");

    assert_eq!(shell.run("stat -c %a $(dirname $(cat socket))"), "700");
    wait_for("the end of the server on a port", || std::fs::read_link(format!("/proc/{server}/exe")).is_err());
    drop(on_port);
    shell.fails(&format!("weft model serve /v/m --listen :0 {COMMAND}"), "--allow-local-users");
    let allowed = Endpoint::start(shell, "/v/m", &format!("--allow-local-users {COMMAND}"));
    wait_for("an answer from a port", || allowed.post("/", &admin, "").status == 200);
    drop(allowed);

    shell.run("weft model erase /v/m@1 --reason request");
    wait_for("the end of the erased version", || status(&admin) == 503 && shell.run("ls .cache/serve").is_empty());
}

#[test]
#[ignore = "system tier: needs Python"]
fn a_policy_reaches_earlier_logs_and_retired_versions() {
    let cluster = Cluster::start_secure(1);
    let shell = &cluster.shell();
    shell.run("weft volume create v; weft user add ben --uids '*' --out ben");
    publish(shell, "/v/m", 1);
    shell.run(
        "weft policy create p --read r:admin --write r:admin --approvers r:admin; weft policy attach p /v/m
        weft model publish out /derived --input /v/m@1",
    );
    let command = format!("--allow-local-users {COMMAND}");

    let earlier = Endpoint::start(shell, "/v/m", &format!("--log-topic calls {command}"));
    earlier.wait_for_version(ECHO, 1);
    wait_for("a record", || shell.run("weft stream consume calls --from-beginning").contains(r#""version":1"#));
    drop(earlier);
    let retired = Endpoint::start(shell, "/derived", &command);
    retired.wait_for_version(ECHO, 1);

    shell.run("weft model retire /derived@1; weft policy set p --strict");
    shell.fails("weft --credential ben stream consume calls --from-beginning", "denied");
    wait_for("the end of the retired version", || retired.post("/", "", "").status == 503);

    shell.run("weft policy lift p /streams/calls --reason reviewed");
    shell.fails(&format!("weft model serve /v/m --listen :0 --log-topic calls {COMMAND}"), "has been lifted");

    shell.run("weft mkdir /v/logs; weft policy attach p /v/logs");
    let attached = Endpoint::start(shell, "/v/m", &format!("--log-topic calls --streams /v/logs {command}"));
    wait_for("the endpoint", || attached.post("/", "", "").status == 401);
    shell.run("weft policy detach p /v/logs");
    shell.fails("weft --credential ben stream consume calls --streams /v/logs --from-beginning", "denied");
}

#[test]
fn a_swap_of_volumes_reports_the_protected_aliases_that_it_moves() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create v; echo 1 >f; weft model publish f /v/m --alias champion
        weft snapshot create v@s; echo 2 >f; weft model publish f /v/m --alias champion
        for alias in champion unset; do weft model protect /v/m $alias --approvers g:ops; done",
    );

    for (command, change) in [
        ("snapshot rollback v@s --keep old", "from version 2 to version 1"),
        ("volume promote old --as v", "from version 1 to version 2"),
    ] {
        let said = shell.run(&format!("weft {command} --discard-releases 2>&1"));
        assert!(said.contains(&format!("@champion has moved {change}")) && !said.contains("unset"), "{said}");
        assert_eq!(shell.run("weft audit --path /v/m").matches(change).count(), 1);
    }
}

#[test]
fn only_readers_see_a_first_row_that_may_be_a_record() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        r"weft user add ben --uids '*' --out ben; weft mkdir /risk; printf 'ann,insolvent\n17,2500\n' >a.csv
        weft policy create p --read r:admin --write r:admin --strict; weft policy attach p /risk
        weft dataset publish a.csv /risk/d; weft dataset publish a.csv /derived --input /risk/d@1",
    );

    let ben = admin.clone().with("WEFT_CREDENTIAL", admin.directory.join("ben"));
    assert_eq!(ben.json("weft catalog search insolvent --json"), json!([]));
    for path in ["/risk/d", "/derived"] {
        let show = format!("weft catalog show {path} --json");
        let entry = ben.json(&show);
        assert_eq!(json!([entry["access"], entry["policies"], entry["columns"]]), json!([false, ["p"], []]));
        assert_eq!(admin.json(&show)["columns"][1]["name"], "insolvent");
    }
}

#[test]
fn an_approval_is_final_before_the_alias_moves_and_can_be_resumed() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft user add olga --uids '*' --out olga; weft volume create v
        for n in 1 2; do echo $n >f; weft model publish f /v/m; done
        weft policy create p --read 'r:admin | u:olga' --write r:admin; weft policy attach p /v/m
        for alias in a b; do
            weft model protect /v/m $alias --approvers u:olga; weft model propose /v/m $alias 1 -m ready
        done",
    );

    // The policy interrupts both approvals.
    let olga = admin.clone().with("WEFT_CREDENTIAL", admin.directory.join("olga"));
    for id in [1, 2] {
        olga.fails(&format!("weft access approve {id}"), "is approved, but");
    }
    admin.fails("weft access revoke 1", "approved already");
    olga.fails("weft access deny 1", "approved already");
    admin.run("weft model propose /v/m a 2 -m newer");
    assert_eq!(olga.json("weft access revoke 2 --json")["state"], "revoked");

    admin.run("weft policy set p --write 'r:admin | u:olga'");
    assert_eq!(olga.json("weft access approve 1 --json")["state"], "approved");
    assert_eq!(olga.run("weft cat /v/m/@a/f"), "1");

    olga.run("weft model alias /v/m a 2; weft access approve 1");
    assert_eq!(olga.run("weft cat /v/m/@a/f"), "2");
    assert_eq!(admin.run("weft audit").matches("proposal-approved").count(), 2);
}

#[test]
fn a_governed_environment_is_private_while_it_is_built() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run(
        r"echo greeting==1.0 >requirements.txt; weft env publish requirements.txt /e --python 3.12
        weft policy create p --read r:admin --write r:admin; weft policy attach p /e
        mkdir bin; printf '#!/bin/sh\nmkdir $VIRTUAL_ENV; touch $VIRTUAL_ENV/package; exit 1\n' >bin/uv; chmod +x bin/uv",
    );

    shell.fails("umask 022; PATH=$PWD/bin:$PATH weft env run /e@1 -- true", "uv failed");
    assert_eq!(shell.run("stat -c %a $(dirname .cache/envs/*/package)"), "700");
}
