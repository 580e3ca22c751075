//! `weft model serve`: servers that fail, keys, TLS, the shadow and the log.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;
use weft_tests::{Cluster, Shell, guide_code, signal, wait_for};

use super::endpoint::{COMMAND, ECHO, Endpoint, publish};

fn has_ended(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).ok().is_none_or(|stat| stat.contains(") Z "))
}

#[test]
#[ignore = "system tier: needs Python"]
fn no_request_fails_when_one_of_two_replicas_is_stopped() {
    let cluster = Cluster::start(1);
    let shell = &cluster.shell();
    publish(shell, "/m", 1);
    let endpoint = &Endpoint::start(shell, "/m", &format!("--replicas 2 {COMMAND}"));
    endpoint.wait_for_metric("healthy_replicas{version=\"1\"} 2");

    let mut servers = BTreeSet::new();
    wait_for("both replicas to answer", || servers.insert(endpoint.server()) && servers.len() == 2);
    let stopped = endpoint.server();
    endpoint.under_load(ECHO, || {
        signal(stopped, libc::SIGSTOP);
        wait_for("its end", || has_ended(stopped));
        wait_for("its successor", || !servers.contains(&endpoint.server()));
    });
    assert!(shell.run("cat serve.log").contains("a signal has stopped its server"));
}

#[test]
#[ignore = "system tier: needs Python"]
fn a_hung_or_broken_server_is_replaced_after_ever_longer_pauses() {
    let cluster = Cluster::start(1);
    let shell = &cluster.shell();
    publish(shell, "/m", 1);
    let endpoint = Endpoint::start(shell, "/m", &format!("--request-timeout 2 {COMMAND}"));

    let hung = endpoint.server();
    shell.run(&format!("touch hung.{hung}"));
    assert_eq!(endpoint.post("/", "", "").status, 504);
    wait_for("its end", || has_ended(hung));

    let broken = endpoint.server();
    assert_eq!(endpoint.post("/.weft/health", "", "").status, 200);
    shell.run(&format!("touch broken.{broken}"));
    wait_for("the health check to fail", || endpoint.post("/.weft/health", "", "").status == 503);
    wait_for("the report", || shell.run("cat serve.log").contains("(500 Internal Server Error); next attempt in 4 s"));
}

#[test]
#[ignore = "system tier: needs Python"]
fn a_server_behind_a_launcher_gets_its_time_and_never_stays() {
    let cluster = Cluster::start(1);
    let shell = &cluster.shell().with("SLOW_EXIT", "1");
    publish(shell, "/m", 1);

    for launcher in ["", "setsid"] {
        let command = format!("-- sh -c '{launcher} python3 {{dir}}/server.py {{dir}} {{port}} & wait'");
        let mut killed = Endpoint::start(shell, "/m", &command);
        let orphan = killed.server();
        killed.process.kill().unwrap();
        killed.process.wait().unwrap();
        wait_for("the orphan's end", || has_ended(orphan));

        let server = Endpoint::start(shell, "/m", &command).server();
        assert!(shell.directory.join(format!("left.{server}")).exists(), "{launcher}");
        assert_eq!(shell.run("ls .cache/serve"), "");
    }
}

/// Writes a new `cert` and `key`.
const ISSUE: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost -keyout key -out cert 2>/dev/null";

#[test]
#[ignore = "system tier: needs Python, openssl and curl"]
fn callers_need_a_key_and_the_right_to_read_over_a_renewed_certificate() {
    let cluster = Cluster::start_secure(1);
    let shell = &cluster.shell();
    shell.run("weft volume create v; weft user add ada --uids 1001; weft user add ben --uids 1002");
    publish(shell, "/v/m", 1);
    shell.run("weft policy create p --read 'u:ada | r:admin' --write r:admin; weft policy attach p /v/m");
    let [ada, ben] = ["ada", "ben"].map(|user| {
        let key = shell.json(&format!("weft key create --user {user} --json"));
        format!("{}:{}", key["access_key"].as_str().unwrap(), key["secret_key"].as_str().unwrap())
    });

    shell.fails("weft model serve /v/m --listen 0.0.0.0:0 --require-key", "--tls-cert");
    shell.run(ISSUE);
    let endpoint = Endpoint::start(shell, "/v/m", &format!("--tls-cert cert --tls-key key --require-key {COMMAND}"));
    let call = |options: &str| {
        let url = format!("https://localhost:{}/who", endpoint.port);
        shell.run(&format!("curl -s --noproxy '*' --cacert cert -o answer -w '%{{http_code}}' {options} {url} || :"))
    };

    wait_for("an answer", || call(&format!("--tls-max 1.2 -H 'Authorization: Bearer {ada}'")) == "200");
    assert!(shell.run("cat answer").ends_with(" ada None"));
    wait_for("the caller's record", || shell.run("weft audit --path /v/m/1 --user ada").contains(" read "));
    for (options, status) in
        [("-H 'Weft-User: ada'".into(), "401"), (format!("-u {ada}x"), "401"), (format!("-u {ben}"), "403")]
    {
        assert_eq!(call(&options), status, "{options}");
    }

    shell.run(ISSUE);
    wait_for("the new certificate", || call(&format!("--tlsv1.3 -u {ada}")) == "200");
    shell.run("weft policy set p --read r:admin");
    wait_for("the end of the right", || call(&format!("-u {ada}")) == "403");

    // The rights to a newcomer at the path open nothing of its predecessor.
    shell.run("weft model alias /v/m champion --remove; weft model retire /v/m@1; weft model delete /v/m");
    shell.run("weft model publish out /v/m; weft policy set p --read p");
    assert_ne!(call(&format!("-u {ben}")), "200");
    wait_for("the end of the old model", || {
        call(&format!("-u {ben}")) == "503" && shell.run("cat answer").contains("ready")
    });
}

fn records(shell: &Shell) -> Vec<Value> {
    let lines = shell.run("weft stream consume iris-requests --from-beginning");
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
#[ignore = "system tier: needs Python"]
fn the_guide_judges_a_shadow_that_cannot_hold_up_a_caller() {
    let cluster = Cluster::start(1);
    let shell = &cluster.shell();
    publish(shell, "/models/iris", 2);
    shell.run("weft volume create streams; weft model alias /models/iris challenger 2");
    let options = format!("--shadow challenger --log-topic iris-requests {COMMAND}");
    let endpoint = Endpoint::start(shell, "/models/iris", &options);
    wait_for("both versions", || shell.run("cat serve.log").matches("serving version").count() == 2);

    shell.run("weft snapshot create streams@empty");
    assert_eq!(endpoint.post("/predict?a=1", "", "é").body, "v1:é");
    endpoint.wait_for_metric("log_records_total 2");
    let mut pair = records(shell);
    pair.sort_by_key(|record| record["version"].as_u64());
    assert_eq!([&pair[0]["response"], &pair[1]["response"], &pair[1]["request"]], ["v1:é", "v2:é", "é"]);
    assert!(pair[0]["id"] == pair[1]["id"] && pair[1]["shadow"] == true && pair[0]["path"] == "/predict?a=1");

    let guide = include_str!("../../../../docs/guide/challengers.md");
    std::fs::write(shell.directory.join("compare.py"), guide_code(guide, "python", Path::new("/"))).unwrap();
    shell.run(&guide_code(guide, "sh", Path::new("/")));
    assert_eq!(shell.json("weft model show /models/iris@2 --json")["metrics"]["agreement"], 0.0);

    // The log follows its topic's name, and a shadow that hangs costs only copies.
    shell.run("weft snapshot rollback streams@empty; touch hung.shadow");
    for _ in 0..260 {
        assert_eq!(endpoint.post("/", "", "").body, "v1:");
    }
    assert!(!endpoint.post("/metrics", "", "").body.contains("shadow_dropped_total 0"));
    wait_for("the records", || records(shell).iter().filter(|record| record["shadow"] == false).count() == 260);
    shell.run("rm hung.shadow; weft model alias /models/iris challenger --remove");
    wait_for("the end of the shadow", || shell.run("ls .cache/serve").lines().count() == 1);
}
