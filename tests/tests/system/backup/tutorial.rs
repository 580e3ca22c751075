//! What the tutorial has built survives the loss of its cluster, by a backup and by a standby.

use weft_tests::{Cluster, Shell, free_port, wait_for};

use super::{Inventory, Server, check_load, on, under_load, with_repository};

/// `tutorial` is the shell that ran it, and `plain` any cluster without TLS.
pub(crate) fn survives_a_disaster(plain: &Cluster, tutorial: &Shell) {
    let dir = &tutorial.directory;
    let cloud = with_repository(tutorial.clone(), dir).with("WEFT_CONNECT", "127.0.0.1:7400");
    let cloud = cloud.with("WEFT_CREDENTIAL", dir.join("cloud/credential"));
    let nodes = Server::start(&cloud, "exec weft dev --tls --name cloud --dir cloud --nodes 3 --port 7400 >again.log");
    wait_for("the cloud", || std::fs::read_to_string(dir.join("again.log")).is_ok_and(|log| log.contains("ready")));

    let restored = plain.start_other_kind();
    let standby = plain.start_other_kind();
    cloud.run(&format!(
        "weft volume create load; weft backup init $REPO
        weft site trust export >cloud.site; {} >standby.site
        weft site trust import standby.site --as standby --standby; {}",
        on(&standby, "weft site trust export"),
        on(&standby, "weft site trust import cloud.site --none"),
    ));
    let before = Inventory::of(&cloud);
    let follow = on(&standby, "weft site standby --from cloud --wait");
    let acknowledged = under_load(&cloud, &format!("weft backup create $REPO; {follow}"));
    drop(nodes);
    cloud.run("rm -r cloud");

    for (cluster, command) in [(restored, "weft backup restore $REPO"), (standby, "weft site failover cloud")] {
        let shell = tutorial.clone().with("WEFT_CONNECT", cluster.connect());
        let shell = with_repository(shell, dir).with("WEFT_CREDENTIAL", cluster.credential().unwrap());
        shell.run(command);
        before.assert_kept_in(&shell);
        check_load(&shell, acknowledged);
        check_model_serves(&shell);
        check_inheritance(&shell);
    }
}

/// Maria has lifted the policy from the model, but not from the report.
fn check_inheritance(shell: &Shell) {
    let olga = "weft --credential olga.credential";
    shell.run(&format!("rm -f olga.credential; weft user renew olga; {olga} model verify /models/variety@1"));
    shell.fails(&format!("{olga} cat /reports/wine/1/index.html"), "permission denied");
}

/// Ben's grant lets him read the model's input.
fn check_model_serves(shell: &Shell) {
    shell.run("rm -f ben.credential; weft user renew ben; weft --credential ben.credential dataset verify /lab/wine@1");

    let port = free_port();
    let serve = format!("exec weft env run /envs/wine@1 -- weft model serve /models/variety --listen :{port}");
    let _endpoint = Server::start(shell, &serve);
    let ask = format!(r#"curl -si 127.0.0.1:{port}/invocations --json '{{"inputs": [[13.2, 0.6, 7.5]]}}' || :"#);
    wait_for("a prediction", || shell.run(&ask).contains("predictions"));
    assert!(shell.run(&ask).to_lowercase().contains("weft-model-version: 1"));
}
