//! Making a policy strict, and lifting it.

use weft_tests::{Cluster, Shell};

fn user(admin: &Shell, name: &str, options: &str) -> Shell {
    admin.run(&format!("weft user add {name} --uids '*' {options} --out {name}"));
    admin.clone().with("WEFT_CREDENTIAL", admin.directory.join(name))
}

#[test]
fn a_denied_governor_covers_what_exists_and_an_approver_lifts_it() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let maria = user(&admin, "maria", "--role governance");
    let olga = user(&admin, "olga", "");
    admin.fails("weft user add weft.cluster --uids '*' --out namesake", "is reserved");
    // The model's manifest is too long to be stored inline.
    admin.run(
        "weft volume create v; mkdir d; seq 60 | split -l 1 - d/; echo x >f; weft dataset publish f /v/loans
        weft policy create risk --read u:admin --write u:admin --approvers u:olga; weft policy attach risk /v/loans
        weft model publish d /m --input /v/loans@1; weft report publish f /r --input /m@1; weft model publish f /m",
    );

    let plan = maria.json("weft policy set risk --strict --dry-run --json");
    let paths: Vec<_> = plan["covered"].as_array().unwrap().iter().map(|each| each["path"].as_str().unwrap()).collect();
    assert_eq!(paths, ["/m@1", "/r@1"]);
    olga.run("weft cat /r/1/f");

    assert_eq!(maria.json("weft policy set risk --strict --json")["covered"], plan["covered"]);
    olga.fails("weft cat /r/1/f", "denied");
    olga.run("weft cat /m/2/f");
    olga.fails("weft lineage /r@1", "inherits policy risk from /m@1");
    assert!(olga.run("weft access explain /m@1").contains("inherited from /v/loans@1"));

    maria.run("weft access request /r@1 --reason review");
    olga.run("weft access approve 1");
    maria.run("weft cat /r/1/f");

    maria.fails("weft policy lift risk /m@1 --reason x", "only the approvers");
    admin.run("weft policy lift risk /m@1 --request --reason a; weft policy lift risk /m@1 --request --reason b");
    admin.fails("weft access approve 3", "never decided by its author");
    olga.fails("weft access approve 2", "revoked already");
    olga.run("weft access approve 3; weft policy lift risk /m@1 --reason again");
    maria.run("weft policy set risk --strict");
    olga.run("weft cat /m/1/aa");
    assert_eq!(maria.run("weft audit | grep -c policy-lifted"), "1");

    maria.fails("weft policy detach risk /v/loans; weft policy delete risk", "inherits policy risk");
    maria.run("weft policy delete risk --force");
    admin.fails("weft cat /r/1/f", "denied");
    admin.run("weft tenant create lab");
    let lena = user(&admin, "lena", "--tenant lab --role governance");
    lena.fails("weft policy create risk --read p --write p", "choose another name");
    maria.run("weft policy create plain --read p --write p; weft policy delete plain");
    lena.run("weft policy create plain --read p --write p --strict");
    assert!(!admin.run("weft cluster status --json || true").contains("derived_data_open"));
    maria.run("weft policy lift risk /r@1 --reason over");
    olga.run("weft cat /r/1/f");
}

#[test]
fn covering_finds_restored_copies_and_logs_without_lineage() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "");
    admin.run(
        r#"weft volume create v; echo x >f; weft dataset publish f /v/loans
        weft policy create risk --read u:admin --write u:admin; weft policy attach risk /v/loans
        weft model publish f /v/m --input /v/loans@1; weft model publish f /v/m; weft snapshot create v@s
        weft restore /v/m/1 --to /v/copy; weft restore /v/m --to /v/all; weft restore /v/m/1 --to /v/gone
        weft snapshot create v@t; weft rm -r /v/gone; weft restore /v/copy/f --to /v/single
        weft stream create calls; printf '%01000000d\n' 1 2 3 4 5 | weft stream produce calls --partition 0
        echo '{"shadow":false,"route_key":null}' | weft stream produce calls --partition 0
        weft stream create other; echo '{"shadow":false,"route_key":null}' | weft stream produce other --partition 0"#,
    );
    // A copy has no attributes, like a topic of Weft 0.2.1.
    admin.run("weft get -r /streams/calls calls; weft rm -r /streams/calls; weft put -r calls /streams/calls");

    admin.fails("weft policy set risk --strict", "/v/single is a restored file of /v/m@1");
    admin.fails("weft rm /v/single; weft policy set risk --strict", "/streams/calls stays open");
    admin.run("weft policy set risk --strict --orphans restrict");
    for path in ["/v/copy/f", "/v/all/1/f", "/v/.snapshot/t/gone/f", "/streams/calls/topic.json"] {
        olga.fails(&format!("weft cat {path}"), "denied");
    }
    olga.run("weft cat /v/all/2/f; weft cat /streams/other/topic.json");
}

#[test]
fn covering_follows_a_directory_that_contains_a_result() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft volume create v; weft mkdir /v/all; echo x >f; weft dataset publish f /v/loans
        weft policy create risk --read u:admin --write u:admin; weft policy attach risk /v/loans
        weft model publish f /v/all/m --input /v/loans@1; weft report publish f /r --input /v/all",
    );

    let said = admin.run("weft policy set risk --strict");
    assert!(said.contains("/r@1 now inherits the policy from /v/all/m@1"), "{said}");
    assert!(!said.contains("plain copies"), "{said}");

    admin.run("weft dataset publish f /gone; weft model publish f /orphan --input /gone@1");
    admin.run("weft dataset erase /gone@1 --reason asked");
    admin.fails("weft policy set risk --no-strict; weft policy set risk --strict", "/orphan@1 stays open");
    assert!(admin.run("weft cluster status --json || true").contains("derived_data_open"));
    admin.run("weft policy set risk --strict --orphans skip");
    assert!(admin.run("weft policy set risk --strict --orphans restrict").contains("/orphan@1 now inherits"));
    admin.run("weft policy set risk --strict");

    admin.run("weft snapshot create v@s; weft volume clone v@s c");
    admin.fails("weft policy lift risk /c/all/m@1 --reason test", "its original in volume v");
    admin.fails("weft policy lift risk /c/all/m@1 --reason test --request", "its original in volume v");
    admin.run("weft policy lift risk /v/all/m@1 --reason cleared");
}

#[test]
fn covering_follows_what_sources_and_aliases_led_to_at_publication() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let olga = user(&admin, "olga", "");
    admin.run(
        "weft volume create v; weft mkdir -p /models /v/new /v/risk/raw/eu; echo x >f
        weft put f /v/new/f; weft put f /v/risk/raw/eu/rows.csv; weft dataset publish f /v/risk/loans
        weft policy create risk --read u:admin --write u:admin --approvers u:olga; weft policy attach risk /v/risk
        weft model publish f /models/m --alias a; weft model publish f /models/m --input /v/risk/loans@1 --alias b
        weft model publish f /clean --input models:/m@a; weft model publish f /uri --input s3://models/m/@b/f
        weft model publish weft:/models/m/2/f /part; weft dataset publish weft:/v/new /moved
        weft model publish f /mounted --input file:///no-such-mount/rows.csv
        weft model publish f /hidden --input s3://eu/rows.csv; weft mkdir /eu; weft put f /eu/rows.csv
        weft model alias /models/m a 2; weft model alias /models/m b 1; weft mv /v/new /v/renamed
        weft policy set risk --strict; weft policy attach risk /v/renamed",
    );
    for path in ["/uri", "/part", "/moved", "/mounted", "/hidden"] {
        olga.fails(&format!("weft cat {path}/1/f"), "denied");
    }
    olga.run("weft cat /clean/1/f; weft policy lift risk /models/m@2 --reason cleared");

    admin.run(
        "weft model publish f /cleared --input hf://m; weft model publish f /models/m --input /v/risk/loans@1
        weft policy set risk --strict",
    );
    olga.run("weft cat /cleared/1/f");
}
