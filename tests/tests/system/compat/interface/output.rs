//! Runs every command that has `--json`, and reads every page of metrics.

use std::collections::BTreeSet;

use weft_tests::{Cluster, Shell, free_port, wait_for};

use super::gateways;
use super::survey::Survey;
use crate::backup::{follow, with_repository};
use crate::compat::server::{Server, bearer};
use crate::mirrors::trust;

/// Stand-ins for `git` and `uv`, which only have to succeed.
const STUBS: &str = r#"
mkdir bin
printf '#!/usr/bin/env bash\necho 0123456789012345678901234567890123456789\n' >bin/git
printf '#!/usr/bin/env bash\nmkdir -p "$VIRTUAL_ENV"\n' >bin/uv
chmod +x bin/*"#;

/// The JSON keys and metric names of `home`, and of a second cluster that it mirrors.
pub(super) fn survey_output(home: &Cluster) -> BTreeSet<String> {
    let mut edge = home.start_beside();
    trust(home, &edge, "edge", &edge.nodes[0].addr);
    trust(&edge, home, "home", &home.nodes[0].addr);

    let shell = home.shell();
    shell.run(STUBS);
    let shell = shell.clone().with_programs(&shell.directory.join("bin"));
    let edge_shell = edge.shell();
    edge_shell.run("weft volume create photos; seq 20000 >file; weft put file /photos/");

    let mut survey = Survey::default();
    files(&mut survey, &shell);
    mirrors(&mut survey, &shell, &edge_shell);
    users(&mut survey, &shell);
    unattended(&mut survey, &shell);
    survey.run_all(&shell, &[("node list", ""), ("cluster wait", ""), ("cluster status", ""), ("fsck", "--deep")]);
    survey.metrics(&home.metrics(0).expect("the metrics"));
    survey.metrics(&edge.metrics(0).expect("the metrics"));

    failover(&mut survey, &shell, &edge_shell);
    releases(&mut survey, &shell);
    endpoint(&mut survey, &shell);
    servers(&mut survey, &shell);
    tables(&mut survey, &shell);
    sessions(&mut survey, &shell);
    streams(&mut survey, &shell);
    gateways::kafka(&mut survey, &shell);
    gateways::sign_in(&mut survey, &shell);
    governance(&mut survey, &shell);
    approvals(&mut survey, &shell);
    tenants(&mut survey, &shell);
    contexts(&mut survey, &shell);
    backups(&mut survey, &shell, home);
    survey.run_all(&shell, &[("team init", "crew")]);
    nodes(&mut survey, &shell, home);
    survey.metrics(&home.metrics(0).expect("the metrics"));

    quorum_loss(&mut survey, &edge_shell, &mut edge);
    survey.found
}

fn files(survey: &mut Survey, shell: &Shell) {
    shell.run("seq 20000 >file; echo other >other");

    let commands = [
        ("volume create", "data"),
        ("put", "file /data/"),
        ("get", "/data/file back"),
        ("ls", "-l /data"),
        ("ls", "/"),
        ("ls", "-l /"),
        ("stat", "/data/file"),
        ("snapshot create", "data@one"),
        ("put", "other /data/"),
        ("snapshot create", "data@two"),
        ("cp", "/data/file /data/copy"),
        ("mv", "/data/copy /data/moved"),
        ("du", "/data"),
        ("snapshot diff", "data@one data@two"),
        ("snapshot schedule", "data daily:1"),
        ("volume clone", "data@one fork"),
        ("snapshot list", "data"),
        ("snapshot show", "data@one"),
        ("volume info", "fork"),
        ("volume list", ""),
        ("volume settle", "fork"),
        ("volume clone", "data@one flat"),
        ("volume flatten", "flat"),
        ("volume clone", "data@two next"),
        ("volume promote", "next"),
        ("snapshot create", "fork@three"),
        ("snapshot rollback", "fork@three"),
        ("volume limit", "fork --bytes 1G"),
        ("volume quota", "fork --bytes 2G"),
        ("volume info", "fork"),
        ("snapshot create", "data@spare"),
        ("snapshot protect", "data@spare --off"),
        ("snapshot delete", "data@spare"),
        ("volume create", "spare"),
        ("volume guard", "spare"),
        ("volume replication", "spare 1"),
        ("volume delete", "spare --yes"),
        ("volume undelete", "spare"),
        ("volume delete", "spare --yes --now"),
        ("cluster retention", ""),
        ("restore", "/fork/.snapshot/three/file --to /fork/restored"),
        ("bench", ". --duration 1 --size 1M"),
    ];
    survey.run_all(shell, &commands);
}

fn mirrors(survey: &mut Survey, home: &Shell, edge: &Shell) {
    let commands = [
        ("mirror create", "--from edge:photos --to photos --continuous --wait"),
        ("mirror list", ""),
        ("mirror verify", "photos"),
        ("mirror status", "photos"),
        ("site trust list", ""),
    ];
    survey.run_all(home, &commands);
    survey.run_all(edge, &[("mirror list", ""), ("volume info", "photos")]);

    let token = edge.json("weft site token --json --read photos")["token"].as_str().unwrap().to_string();
    survey.run(edge, "site token", "");
    let commands = [
        ("site enrol", &token[..]),
        ("site subscribe", "edge --wait"),
        ("mirror keep", "edge:photos / --wait"),
        ("mirror status", "edge.photos"),
        ("volume info", "edge.photos"),
        ("site list", ""),
    ];
    survey.run_all(home, &commands);
    wait_for("the lazy mirror's report", || edge.run("weft site list --json").contains(r#""target""#));
    survey.run(edge, "site list", "");

    let commands = [
        ("site unsubscribe", "edge"),
        ("tier create", "cold tier-store --key-file tier.key"),
        ("tier update", "cold --cache-size 0"),
        ("tier list", ""),
        ("volume create", "unused"),
        ("volume tier", "unused cold --wait"),
        ("volume info", "unused"),
        ("volume tier", "unused none --wait"),
        ("tier delete", "cold"),
    ];
    survey.run_all(home, &commands);
    weft_tests::wait_for("the lazy mirror to go", || !edge.run("weft mirror list").contains("edge.photos"));
}

fn failover(survey: &mut Survey, home: &Shell, edge: &Shell) {
    let commands = [
        ("mirror pause", "photos"),
        ("mirror change", "photos --limit 50Mbit"),
        ("mirror resume", "photos --wait"),
        ("mirror promote", "photos"),
    ];
    survey.run_all(home, &commands);
    survey.run_all(
        edge,
        &[("mirror reverse", "photos --from home:photos --continuous --wait"), ("mirror delete", "photos")],
    );

    let bundle = home.directory.join("edge.site");
    edge.run(&format!("weft site trust export >{bundle:?}"));
    let commands =
        [("site trust export", ""), ("site trust import", "edge.site --as edge"), ("site trust remove", "edge")];
    survey.run_all(home, &commands);
}

fn unattended(survey: &mut Survey, shell: &Shell) {
    shell.run("printf %040d 7 >admin.secret; weft user add job --service-of jobs --out - >/dev/null");
    let binding = "job --issuer https://127.0.0.1:1 --audience weft --subject job";
    let commands = [
        ("cluster secret add", "admin admin.secret"),
        ("cluster secret list", ""),
        ("cluster secret redeem", "admin.secret --credential redeemed"),
        ("cluster secret revoke", "$(weft cluster secret list | tail -n 1 | cut -d ' ' -f 1)"),
        ("user bind", binding),
        ("user bindings", ""),
        ("user unbind", binding),
    ];
    survey.run_all(shell, &commands);
}

fn users(survey: &mut Survey, shell: &Shell) {
    let commands = [
        ("user add", "alice --uids 1000"),
        ("user list", ""),
        ("user whoami", ""),
        ("user set", "alice --group risk"),
        ("user renew", "alice --replace"),
        ("key create", "--user alice"),
        ("key list", ""),
    ];
    survey.run_all(shell, &commands);

    let key = shell.json("weft key create --json");
    survey.run(shell, "key revoke", key["access_key"].as_str().unwrap());
    survey.run(shell, "user revoke", "alice");

    shell.run("weft user add leaver; weft user add heir; weft mkdir /data/team");
    survey.run(shell, "share", "/data/team --with g:risk");
    survey.run(shell, "share", "/data/team");
    survey.run(shell, "user hand-over", "leaver --to heir /data/team");
}

fn releases(survey: &mut Survey, shell: &Shell) {
    shell.run(
        "weft volume create inputs; weft put other /inputs/; echo numpy >requirements.txt
        weft env publish requirements.txt /base; mkdir source; echo 1 >source/index.html",
    );
    survey.run(shell, "env run", "/base@1");

    for kind in ["dataset", "env", "report", "model"] {
        let mut run = |command: &str, args: &str| {
            survey.run(shell, &format!("{kind} {command}"), &args.replace("PATH", &format!("/{kind}")));
        };
        let provenance = "--input /base@1 --input /inputs/other --env /base@1 --param depth=4 --metric auc=0.5";

        run("publish", &format!("source PATH {provenance} --alias champion"));
        run("publish", "other PATH");
        run("list", "/");
        run("list", "PATH");
        run("show", "PATH@1");
        run("diff", "PATH@1 PATH@2");
        run("get", &format!("PATH@1 {kind}-copy"));
        shell.run(&format!("touch {kind}-copy/unexpected"));
        run("verify", &format!("PATH@1 {kind}-copy || (($? == 1))"));
        run("alias", "PATH champion 2");
        run("rollback", "PATH champion");
        run("history", "PATH");
        run("path", "PATH@1 --s3");
        run("annotate", "PATH@2 --metric live=0.5 --tag good -m Seen");
        run("prune", "PATH --keep 0 --dry-run");

        shell.run(&format!("weft {kind} publish other /{kind}-old"));
        run("retire", "PATH-old@1");
        run("delete", "PATH-old");
    }

    survey.run_all(shell, &[("lineage", "/model@1"), ("lineage", "/base@1 --downstream")]);
    survey.run(shell, "watch", "/model --from-beginning --once");
}

fn approvals(survey: &mut Survey, shell: &Shell) {
    for kind in ["dataset", "env", "report", "model"] {
        survey.run(shell, &format!("{kind} protect"), &format!("/{kind} champion --approvers u:admin"));
        survey.run(shell, &format!("{kind} propose"), &format!("/{kind} champion 2 -m better"));
        survey.run(shell, &format!("{kind} erase"), &format!("/{kind}@1 --reason asked"));
    }
}

fn endpoint(survey: &mut Survey, shell: &Shell) {
    // The console stands in for a model server.
    let server = "bash -c 'test ! -e {dir}/broken && exec weft ui --listen :{port}'";
    let options = format!("--shadow champion --log-topic answers --require-key --ready /favicon.ico -- {server}");
    shell.run("weft model publish other /served --alias champion");
    let mut model = Server::start(shell, "weft model serve /served --json --listen", &options);
    survey.json("model serve", &model.read_until("serving"));

    let has_metric = |name: &str| model.get("/metrics").body.contains(&format!("{name}{{"));
    let authorization = bearer(&shell.json("weft key create --json"));
    assert_eq!(model.get("/").status, 401);
    wait_for("the shadow to answer", || {
        model.request("GET", "/favicon.ico", &authorization, "");
        has_metric("weft_model_shadow_request_duration_seconds_count")
    });

    shell.run("touch broken; weft model publish broken /served --alias champion");
    wait_for("a server to fail", || has_metric("weft_model_server_failures_total"));
    survey.metrics(&model.get("/metrics").body);
}

fn servers(survey: &mut Survey, shell: &Shell) {
    let mut gateway = Server::start(shell, "weft gateway --s3", "");
    gateway.read_until("serving");
    gateway.get("/");
    survey.metrics(&gateway.get("/.weft/metrics").body);

    let mut gateway = Server::start(shell, "weft gateway --api", "");
    gateway.read_until("serving");
    gateway.get("/hub/api/whoami-v2");
    survey.metrics(&gateway.get("/.weft/metrics").body);
}

fn tables(survey: &mut Survey, shell: &Shell) {
    let commands = [
        ("table create", "/users"),
        ("table put", "/users ada 1"),
        ("table import", r#"/users - --key id <<<'{"id": "bob"}'"#),
        ("table get", "/users ada"),
        ("table scan", "/users"),
        ("table delete", "/users ada"),
    ];
    survey.run_all(shell, &commands);
}

fn streams(survey: &mut Survey, shell: &Shell) {
    survey.run(shell, "stream create", "events");
    survey.run(shell, "stream produce", r"events <<<$'text\n\xff'");

    // A consumer group, as a gateway stores it.
    let id = &shell.json("weft cat /streams/events/topic.json")["id"];
    let group = serde_json::json!({
        "group": {
            "phase": "Empty", "generation": 1, "protocol_type": "", "protocol": "", "leader": "", "members": {},
        },
        "offsets": { "events": [id, { "0": [1, ""] }] },
    });
    std::fs::write(shell.directory.join("etl.json"), group.to_string()).unwrap();
    shell.run("weft mkdir -p /streams/.@kafka/groups; weft put etl.json /streams/.@kafka/groups/");

    let commands = [
        ("stream alter", "events --retention 7d"),
        ("stream list", ""),
        ("stream show", "events"),
        ("stream consume", "events --from-beginning"),
        ("stream groups", ""),
        ("stream delete", "events --yes"),
    ];
    survey.run_all(shell, &commands);
}

fn governance(survey: &mut Survey, shell: &Shell) {
    shell.run(
        r"weft volume create risk; printf 'id,amount\n17,2500\n' >loans.csv; weft dataset publish loans.csv /risk/loans
        weft user add ben --uids '*'",
    );

    let request = "/risk/loans --reason audit --credential ben.credential";
    let commands = [
        ("policy create", "risk --read r:admin --write r:admin"),
        ("policy attach", "risk /risk"),
        ("policy set", "risk --read p --dry-run"),
        ("policy set", "risk --approvers r:admin"),
        ("policy list", ""),
        ("policy show", "risk"),
        ("catalog add", "/risk/loans"),
        ("catalog search", "loans"),
        ("catalog show", "/risk/loans"),
        ("access explain", "/risk/loans --user ben"),
        ("access who-can", "/risk/loans"),
        ("access request", request),
        ("access deny", "1"),
        ("access request", request),
        ("access approve", "2"),
        ("access requests", ""),
        ("access revoke", "2"),
        ("audit", ""),
        ("catalog remove", "/risk/loans"),
        ("policy detach", "risk /risk"),
        ("policy delete", "risk"),
    ];
    survey.run_all(shell, &commands);

    shell.run(
        "weft policy create pii --read r:admin --write r:admin --strict
        weft policy attach pii /risk/loans --orphans skip
        weft model publish loans.csv /risk/scores --input /risk/loans@1",
    );
    survey.run_all(
        shell,
        &[("policy lift", "pii /risk/scores@1 --reason cleared"), ("policy detach", "pii /risk/loans")],
    );
}

fn tenants(survey: &mut Survey, shell: &Shell) {
    shell.run("weft tenant create lab --bytes 1G; weft volume create experiments --tenant lab");

    let commands = [
        ("tenant create", "spare"),
        ("tenant set", "lab --weight 2"),
        ("tenant list", ""),
        ("tenant usage", ""),
        ("tenant usage", "lab"),
        ("tenant delete", "spare"),
    ];
    survey.run_all(shell, &commands);
}

fn backups(survey: &mut Survey, shell: &Shell, home: &Cluster) {
    let commands = [
        ("backup init", "$REPO"),
        ("backup create", "$REPO"),
        ("backup list", "$REPO"),
        ("backup verify", "$REPO"),
        ("backup heal", "$REPO"),
        ("backup prune", "$REPO --keep-last 1"),
        ("backup get", "$REPO latest /inputs got"),
    ];
    survey.run_all(&with_repository(shell.clone(), home.directory()), &commands);

    let restored = home.start_beside();
    survey.run(&with_repository(restored.shell(), home.directory()), "backup restore", "$REPO");
    let standby = home.start_beside();
    follow(&standby, &restored, "home");
    survey.metrics(&standby.metrics(0).expect("the metrics"));
    let commands = [("site standby", "--from home --wait"), ("cluster status", ""), ("site switchover", "home")];
    survey.run_all(&standby.shell(), &commands);
    survey.run(&restored.shell(), "site failover", "standby");
}

fn sessions(survey: &mut Survey, shell: &Shell) {
    let mut watcher = shell.command("exec weft watch /nothing 2>/dev/null").spawn().unwrap();
    let pid = watcher.id();
    let mut id = None;
    wait_for("the watcher's session", || {
        let listed = shell.json("weft session list --json");
        let own = listed["sessions"].as_array().unwrap().iter().find(|session| session["pid"] == pid);
        id = own.map(|session| session["id"].as_str().unwrap().to_string());
        id.is_some()
    });
    watcher.kill().unwrap();
    watcher.wait().unwrap();

    survey.run(shell, "session list", "");
    survey.run(shell, "session end", &format!("{} --yes", id.unwrap()));
}

fn contexts(survey: &mut Survey, shell: &Shell) {
    let commands = [
        ("context add", "first --connect $WEFT_CONNECT"),
        ("context add", "second --connect $WEFT_CONNECT"),
        ("context use", "first"),
        ("context list", ""),
        ("context remove", "first"),
    ];
    survey.run_all(shell, &commands);
}

fn nodes(survey: &mut Survey, shell: &Shell, home: &Cluster) {
    configure(shell, "first", "");
    configure(shell, "spare", "meta = false");

    // The spare node joins and never starts.
    let commands = [
        ("cluster init", "--config first.toml --name other --credential other.credential"),
        ("cluster upgrade", ""),
        ("cluster replication", "1"),
        ("cluster accept-chunk-loss", "--dry-run"),
        ("cluster skip-numbers", ""),
        ("cluster token", ""),
        ("cluster join", "--config spare.toml --peer $WEFT_CONNECT --token $(weft cluster token)"),
        ("node drain", "2 --no-wait"),
        ("node undrain", "2"),
    ];
    survey.run_all(shell, &commands);

    wait_for("the spare node to be marked down", || home.status().is_some_and(|of| of["nodes"][1]["status"] == "away"));
    survey.run_all(shell, &[("node remove", "2 --force"), ("cluster rotate", "--now")]);
}

/// Grows a cluster to three voters, and loses two of them.
fn quorum_loss(survey: &mut Survey, shell: &Shell, cluster: &mut Cluster) {
    configure(shell, "second", "");
    configure(shell, "third", "");
    shell.run(
        "trap 'kill -9 $(jobs -p); wait' EXIT
        for node in second third; do
            weft cluster join --config $node.toml --peer $WEFT_CONNECT --token $(weft cluster token)
            weft node --config $node.toml >$node.log 2>&1 &
        done
        weft cluster wait --timeout 180",
    );

    cluster.nodes[0].stop();
    survey.run(shell, "cluster recover-admin", &format!("--out recovered --config {:?}", cluster.nodes[0].config()));
    survey.run(shell, "cluster accept-loss", &format!("--yes --config {:?}", cluster.nodes[0].config()));
}

/// Writes `NAME.toml` for a further node, with `more` appended.
fn configure(shell: &Shell, name: &str, more: &str) {
    let settings = format!("data = {name:?}\nlisten = \"127.0.0.1:{}\"\nhttp = \"\"\n{more}\n", free_port());
    std::fs::write(shell.directory.join(format!("{name}.toml")), settings).unwrap();
}
