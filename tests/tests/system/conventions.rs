//! What all commands have in common: JSON, errors and the form of paths.

use weft_tests::Cluster;

#[test]
fn commands_that_change_something_print_json() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run("weft volume create v; weft snapshot create v@s; weft user add anna --uids 1; echo x >f; weft put f /");
    for (command, key) in [
        ("volume guard v", "guarded"),
        ("snapshot protect --off v@s", "protected"),
        ("volume delete v --yes", "deleting"),
        ("user renew anna --replace", "credential"),
        ("user revoke anna", "revoked"),
        ("site trust export", "bundle"),
        ("cluster token", "token"),
        ("cluster rotate --now", "now"),
    ] {
        assert!(!shell.json(&format!("weft {command} --json"))[key].is_null(), "{command}");
    }
    let config =
        |name| format!(r#"printf 'data = "{name}"\nlisten = "127.0.0.1:{}"' >{name}.toml"#, weft_tests::free_port());
    shell.run(&["first", "second"].map(config).join("\n"));
    for (command, node) in [
        ("init --config first.toml --name other --credential other.credential", 1),
        ("join --config second.toml --peer $WEFT_CONNECT --token $(weft cluster token)", 2),
    ] {
        assert_eq!(shell.json(&format!("weft cluster {command} --json"))["node"], node, "{command}");
    }
    weft_tests::wait_for("the revocation and its hint", || {
        shell.run("weft --credential anna.credential ls / 2>&1 || :").contains("a new credential")
    });
}

#[test]
fn file_commands_keep_data_apart_from_messages() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run("mkdir m; touch m/{a,b,c}; echo x >f; weft put f /; weft model publish m /m");
    shell.fails("weft get /f - --json", "would mix");
    assert_eq!(shell.run("weft cat weft:/f; weft policy list"), "x");
    assert_eq!(shell.run("weft rm -r /m 2>&1 | grep -c ^error: || :"), "1");
    shell.fails("weft mkdir /a/b", "-p creates");
    shell.fails("weft cat /m", "/m: it is a directory");
    assert!(shell.run("weft volume create r --replication 3 2>&1").contains("a second node"));
}

#[test]
fn a_user_sees_the_expiry_and_is_told_which_role_is_missing() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    let added = shell.json("weft user add anna --uids 0 --json");
    assert_eq!(shell.json("weft --credential anna.credential user whoami --json")["expires_at"], added["expires_at"]);
    shell.fails("weft --credential anna.credential fsck", "permission denied: this needs the role admin");
}

#[test]
fn creation_and_expiry_have_the_same_keys_and_unit_in_every_command() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    let now = || shell.json("date +%s").as_i64().unwrap();
    let began = now();
    shell.run("weft user add anna --uids $UID; weft mkdir /a");
    shell.run("weft policy create p --read r:admin --write r:admin --approvers r:admin; weft policy attach p /a");
    let request = "--credential anna.credential access request /a --reason test --for 1h";
    for command in ["volume create v", "snapshot create v@s", "key create", request] {
        let created = shell.json(&format!("weft {command} --json"))["created_at"].as_i64().expect(command);
        assert!((began..=now()).contains(&created), "{command}");
    }
    let pending = &shell.json("weft access requests --json")[0];
    assert!(pending["expires_at"].is_null());
    let approved = shell.json(&format!("weft access approve {} --json", pending["id"]));
    // A grant starts at the next whole second.
    assert!((began..=now() + 1).contains(&(approved["expires_at"].as_i64().unwrap() - 3600)));
}

#[test]
fn listings_show_a_tenant_as_options_take_it() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run("weft tenant create lab; weft volume create v --tenant lab; weft user add anna --uids 0 --tenant lab");
    for command in ["volume list", "volume info v", "user list", "--credential anna.credential user whoami"] {
        assert!(shell.run(&format!("weft {command}")).split_whitespace().any(|word| word == "lab"), "{command}");
    }
    shell.run("weft volume create unnamed --tenant 77");
    assert_eq!(shell.run("weft volume list | awk '/^unnamed/ { print $3 }'"), "77");
}

#[test]
fn detaching_a_policy_that_is_not_attached_fails() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run("weft mkdir /a /b; weft policy create p --read r:admin --write r:admin; weft policy attach p /a");
    shell.fails("weft policy detach p /b", "but to /a");
    shell.fails("weft policy detach q /a", "not attached");
    shell.run("weft policy detach p /a/; weft policy delete p");
    assert_eq!(shell.run("weft audit | grep -c policy-detached"), "1");
}

#[test]
fn a_recovery_keeps_its_report_apart_from_the_json() {
    let mut cluster = Cluster::start(3);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let shell = cluster.shell();
    let config = cluster.nodes[0].config();
    let recovered =
        shell.json(&format!("weft cluster accept-loss --config {} --yes --json 2>report", config.display()));
    assert_eq!(recovered["node"], 1);
    assert!(shell.run("cat report").contains("the cluster map"));
}
