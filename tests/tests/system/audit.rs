//! The audit trail names the readers of a dataset, and no other user.

use std::collections::BTreeSet;

use weft_tests::{Cluster, Shell, wait_for};

/// The users with records of an action at or below a path.
fn users(admin: &Shell, action: &str, path: &str) -> Vec<String> {
    let records = admin.json(&format!("weft audit --path {path} --json"));
    let mut users = BTreeSet::new();
    for record in records.as_array().unwrap().iter().filter(|record| record["action"] == action) {
        assert!(record["protocol"] == "command" && record["address"] != "", "{record}");
        users.insert(record["user"].as_str().unwrap().to_string());
    }
    users.into_iter().collect()
}

#[test]
fn the_trail_names_exactly_the_readers() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "for name in ada bob cy; do weft user add $name --uids '*' --out $name; done
        weft volume create v; weft volume create open; weft mkdir -m 777 /v/risk
        weft policy create risk --read p --write p; weft policy attach risk /v/risk
        mkdir rows; printf 'id,amount\\n1,2\\n' >rows/all.csv; weft put rows/all.csv /v/risk/old
        weft dataset publish rows /v/risk/loans; weft dataset publish rows /open/loans; weft snapshot create v@night",
    );
    admin.fails("weft user add ada --uids '*' --out again", "weft user renew ada");

    admin.run(
        "weft --credential cy ls /v/risk/loans/1
        weft --credential cy cat /v/risk/loans/1/weft-release.json /open/loans/1/weft-release.json
        weft --credential bob cat /v/.snapshot/night/risk/loans/1/all.csv
        weft --credential ada cat /v/risk/loans/1/all.csv /open/loans/1/all.csv
        weft --credential cy rm /v/risk/old",
    );
    wait_for("the deletion", || users(&admin, "delete", "/v/risk/old") == ["cy"]);
    assert_eq!(users(&admin, "read", "/v/risk/loans"), ["ada", "bob"]);
    assert_eq!(users(&admin, "read", "/open/loans"), ["ada"]);

    admin.run(
        "weft mkdir -m 777 /open/copies; weft snapshot create open@s
        weft --credential bob restore /open/loans/1/all.csv --from s --to /open/copies/mine
        weft stream create t; weft policy attach risk /streams/t; echo a | weft stream produce t
        weft --credential cy stream show t; weft --credential cy stream list
        weft --credential ada stream consume t --from-beginning",
    );
    assert_eq!(users(&admin, "read", "/open/loans"), ["ada", "bob"]);
    assert_eq!(users(&admin, "read", "/streams/t"), ["ada"]);

    // The closed pipe ends the process in its last file, after the reads that are reported one by one.
    admin.run(
        "mkdir many last; for n in $(seq 70); do echo $n >many/$n; done; seq 100000 >last/big
        weft put -r many /v/risk/many; weft put -r last /v/risk/last; weft put many/1 /v/risk/last/other
        weft --credential cy cat $(seq -f /v/risk/many/%g 70) /v/risk/last/big | head -n 71",
    );
    wait_for("the reader", || users(&admin, "read", "/v/risk/last") == ["cy"]);
    for (path, warns) in [("last/other", true), ("last/big", false), ("last", false)] {
        let said = admin.run(&format!("weft audit --path /v/risk/{path} 2>&1"));
        assert_eq!(said.contains("further readers"), warns, "{said}");
    }

    let trail = admin.json("weft audit --user admin --json");
    for action in ["user-added", "volume-made", "policy-created", "policy-attached"] {
        let record = trail.as_array().unwrap().iter().rfind(|record| record["action"] == action).expect(action);
        assert!(record["protocol"] == "command" && record["address"] != "", "{record}");
    }

    admin.fails("weft --credential cy audit --archive --retention 1d", "only a governor");
    assert_eq!(admin.json("weft audit --archive --retention 1d --json")["retention_s"], 86_400);
}

#[test]
fn readers_are_found_through_references_renames_and_clones() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "for name in ada bob cy; do weft user add $name --uids '*' --out $name; done
        weft volume create v; weft mkdir -m 777 /v/risk; weft mkdir /v/risk/old /v/risk/new
        weft policy create risk --read p --write p; weft policy attach risk /v/risk
        echo 1 >f; weft dataset publish f /v/risk/old/d; weft snapshot create v@s; weft volume clone v@s c
        echo 2 >f; weft dataset publish f /v/risk/old/d; echo 3 >f; weft dataset publish f /c/risk/old/d
        weft --credential ada cat /v/risk/old/d/2/f
        weft --credential bob cat /c/risk/old/d/1/f
        weft --credential cy cat /c/risk/old/d/2/f",
    );
    let readers = |path: &str| users(&admin, "read", path).join(" ");
    wait_for("the readers", || readers("/v/risk/old/d") == "ada bob cy");

    admin.run("weft mkdir /v/risk/raw; weft put f /v/risk/raw/f; weft --credential cy cat /v/risk/raw/f");
    admin.run("weft mv /v/risk/raw /v/risk/new/sets; weft volume delete c --yes --now --discard-releases");
    for (path, expected, warning) in [
        ("/v/risk/new", "cy", ""),
        ("/v/risk/new/sets", "cy", ""),
        ("/v/risk/old/d@1", "bob", ""),
        ("/v/risk/old/d@2/f", "ada", ""),
        ("/v/risk/old/d/@latest", "ada", "present version"),
        ("/v/risk/raw", "cy", "does not exist now"),
        ("/c/risk/old/d", "bob cy", "does not exist now"),
    ] {
        assert_eq!(readers(path), expected, "{path}");
        assert!(admin.run(&format!("weft audit --path {path} 2>&1")).contains(warning), "{path}");
    }

    admin.run("weft snapshot rollback v@s --discard-releases");
    assert_eq!(readers("/v/risk/old/d"), "ada bob cy");
}

#[test]
fn a_node_sends_its_records_before_it_stops() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft volume create v; weft policy create risk --read p --write p; weft policy attach risk /v
        echo 1 >f; weft put f /v/f; weft rm /v/f; weft mkdir /v/later",
    );

    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    cluster.wait_healthy();
    assert_eq!(users(&admin, "delete", "/v/f"), ["admin"]);
    assert_eq!(users(&admin, "write", "/v/later"), ["admin"]);
    assert!(!admin.run("weft audit").contains("audit-gap"));

    admin.run("weft put f /v/g; weft rm /v/g");
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.wait_healthy();
    wait_for("the deletion", || users(&admin, "delete", "/v/g") == ["admin"]);
    wait_for("the gap", || admin.run("weft audit").contains("audit-gap"));
    assert!(admin.run("weft audit --path /v 2>&1").contains("may have lost records"));
}

#[test]
fn deleting_a_path_of_releases_reads_nothing() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "echo 1 >f; weft volume create v; weft mkdir /v/risk; weft put f /v/risk/f; weft put f /v/risk/last
        weft policy create risk --read p --write p; weft policy attach risk /v/risk; weft dataset publish f /v/risk/d
        weft dataset publish f /v/e; weft dataset retire /v/e@1; weft dataset delete /v/e
        weft dataset retire /v/risk/d@1; weft dataset delete /v/risk/d; weft rm /v/risk/last",
    );
    wait_for("the last record", || users(&admin, "delete", "/v/risk/last") == ["admin"]);
    assert_eq!(users(&admin, "read", "/v"), [""; 0]);
}
