//! What a new user does first: the demonstration, named connections and the tutorial.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use weft_tests::{Cluster, Shell, ends, guide_code, signal};

/// A shell that has its own contexts, and names no cluster.
fn new_user(cluster: &Cluster) -> Shell {
    let shell = cluster.shell();
    let config = shell.directory.join("config");
    shell.with("XDG_CONFIG_HOME", config)
}

#[test]
#[ignore = "system tier: needs a mount namespace"]
fn the_demo_runs_without_fuse_and_keeps_serving() {
    let cluster = Cluster::start(1);
    let shell = new_user(&cluster);
    let script = r#"mkdir tmp; export TMPDIR=$PWD/tmp
        exec unshare --mount sh -c 'mount --bind /dev/null /dev/fuse && exec weft dev --demo --keep'"#;
    let mut demo = shell.command(script).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines().map(Result::unwrap);
    let said = lines.by_ref().take_while(|line| !line.starts_with("Ctrl-C")).collect::<Vec<_>>().join("\n");
    for expected in ["FUSE is not available", "policy lift plant", "S3 is at", "Kafka is at", "The console is at"] {
        assert!(said.contains(expected), "{expected}:\n{said}");
    }
    assert!(shell.run(said.lines().find(|line| line.contains("XDG_CONFIG_HOME")).unwrap()).contains("models"));
    signal(demo.id(), libc::SIGINT);
    assert!(lines.any(|line| line.contains("succeeded")) && ends(&mut demo));
    assert_eq!(shell.run("ls -A tmp; find . -name contexts.toml"), "");
}

#[test]
fn contexts_choose_the_cluster_and_the_credential() {
    let cloud = Cluster::start_secure(1);
    let edge = cloud.start_other_kind();
    let shell = new_user(&cloud).with("EDGE", edge.connect());
    shell.run(
        "weft mkdir /cloud; weft user add anna --uids '*'
         weft context add cloud --connect $WEFT_CONNECT --credential anna.credential
         weft context add edge --connect $EDGE; weft context use edge",
    );
    // The variables name the cloud. They override the current context, and a named one overrides them.
    assert_eq!(shell.run("weft --context edge mkdir /edge; weft ls /; WEFT_CONTEXT=edge weft ls /"), "cloud\nedge");
    let plain = "unset WEFT_CONNECT WEFT_CREDENTIAL; cd /;";
    assert_eq!(shell.run(&format!("{plain} weft ls /; weft ls / --context cloud")), "edge\ncloud");
    shell.fails("weft --context cloud user add ben --uids 1", "role admin");
    shell.fails("weft --context clod ls /", "there are: cloud, edge");
    shell.fails("weft context add edge --connect elsewhere", "--replace");
    shell.fails("weft context add third", "--connect");
    shell.fails("weft context add third --connect a --credential missing", "missing");
    let left = shell.json("weft context remove edge --json");
    assert_eq!((left.as_array().unwrap().len(), &left[0]["current"]), (1, &false.into()));
    shell.fails("echo oops >config/weft/contexts.toml; weft --context cloud ls /", "contexts.toml");
    shell.run("weft node --print-config; weft ls /");
}

#[test]
#[ignore = "long tier: installs MLflow, Delta Lake and Jupyter"]
fn the_tutorial_runs() {
    const TUTORIAL: &str = include_str!("../../../docs/guide/tutorial.md");
    let cluster = Cluster::start(1);
    let shell = new_user(&cluster).with_programs(&weft_tests::tools::uv());
    for block in TUTORIAL.split("```python\n# ").skip(1) {
        let (name, code) = block.split("```").next().unwrap().split_once('\n').unwrap();
        std::fs::write(shell.directory.join(name), code).unwrap();
    }
    let script = guide_code(TUTORIAL, "sh", Path::new("/none"));
    let (story, end) = script.split_at(script.find("kill $(jobs").unwrap());
    let look = "weft cat /reports/wine/1/index.html >report.html
        curl -sL $(grep -o 'console is at .*[0-9]' cloud.log | cut -d' ' -f4) >console.html";
    // Background jobs must not keep the output open if the script fails.
    let script = format!("unset WEFT_CONNECT; trap 'kill $(jobs -p) 2>/dev/null || :' EXIT\n{story}{look}\n{end}");
    let said = shell.run(&script);
    for expected in ["denied, as expected", "not cleared yet", "/lab/wine@1", r#"version 2: {"predictions": [2]}"#] {
        assert!(said.contains(expected), "{expected}:\n{said}");
    }
    // The three varieties have 59, 71 and 48 samples.
    shell.run("grep -q '<td>71</td>' report.html; grep -q Weft console.html");

    crate::backup::tutorial::survives_a_disaster(&cluster, &shell);
}
