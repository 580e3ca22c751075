//! Teams: their set-up, their members' work on each other's data, and their guide.

use std::path::Path;

use weft_tests::tools::python_requirements;
use weft_tests::{Cluster, Shell, free_port};

use crate::compat::interface::provider::Provider;

#[test]
#[ignore = "system tier: needs nginx and Python"]
fn the_guide_leads_from_an_empty_cluster_to_a_served_model() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let packages = python_requirements(&tests.join("../client/gateway/api/tests/requirements.txt"));
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell().with("PYTHONPATH", packages).with("PYTHONDONTWRITEBYTECODE", "").with("TESTS", tests);

    let person = shell.directory.join("person.json");
    let provider = Provider::admitting(move || serde_json::from_slice(&std::fs::read(&person).unwrap()).unwrap());
    let ports: Vec<String> = (0..8).map(|_| free_port().to_string()).collect();
    shell.run(&format!(r#"python3 "$TESTS/teams.py" {} {}"#, provider.url, ports.join(" ")));
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn colleagues_carry_on_and_teams_stay_apart() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("umask 022; mkdir tree; echo 1 >tree/f; weft put -r tree /experiments; weft tenant create lab");

    // An interrupted call leaves such a volume.
    admin.run("weft volume create models --no-junction");
    let risk = admin.json("weft team init risk --readers g:audit --json");
    assert_eq!([&risk["models"], &risk["experiments"]], ["/models", "/risk-experiments"]);
    admin.run("weft user add boss --role admin --uids 4321 --out boss");
    assert_eq!(admin.json("WEFT_CREDENTIAL=boss weft team init ads --json")["models"], "/ads-models");
    assert_eq!(admin.json("weft team init chem --tenant lab --json")["models"], "/lab-chem-models");

    let user = |name: &str, options: &str| {
        admin.run(&format!("weft user add {name} {options} --out {name}"));
        admin.clone().with("WEFT_CREDENTIAL", name)
    };
    let ada = user("ada", "--group risk");
    let ben = user("ben", "--group risk");
    let reader = user("reader", "--group audit");
    let chemist = user("chemist", "--group chem --tenant lab");

    ada.run(
        "weft put -r tree /datasets/raw; weft cp /datasets/raw/f /datasets/raw/copy
        for _ in 1 2; do weft model publish tree /models/m --input /datasets/raw; done
        weft stream create t; echo a | weft stream produce t
        weft mkdir -p /models/m/.staging/new-dead/part /models/begun/.dependents",
    );
    ben.run(
        "for name in f copy new; do weft cp /experiments/f /datasets/raw/$name; done
        weft model publish tree /models/m; weft model publish tree /models/begun; weft model retire /models/m@1
        echo b | weft stream produce t",
    );
    assert!(!ben.run("weft ls /models/m/.staging").contains("new-dead"));

    // A pin ends with its version, also if a colleague retires that.
    admin.run("weft user revoke ada; weft user hand-over ada --to ben");
    ben.run("weft model retire /models/m@2");
    assert!(!admin.run("weft snapshot list datasets --json").contains("pin-"));

    assert_eq!(admin.json("weft team init risk --json")["models"], "/models");
    assert_eq!(reader.run("weft cat /models/m/3/f"), "1");
    chemist.run("weft model publish tree /lab-chem-models/m; weft cat /experiments/f");

    let ops = user("olga", "--group ops");
    ben.run(
        "weft share /models/begun --with g:ops; weft mkdir -p /risk-experiments/7 /risk-experiments/by-name
        weft share /risk-experiments/7 --with g:ops",
    );
    let listed = ops.run("weft model list /models");
    assert!(listed.contains("/models/begun") && !listed.contains("/models/m"), "{listed}");
    assert!(!ops.run("weft cat /risk-experiments/by-name/absent 2>&1 || true").contains("permission denied"));
    ben.run("weft share /risk-experiments/7 --with g:ops --remove");
    ops.fails("weft cat /risk-experiments/absent", "permission denied");

    reader.fails("weft mkdir /models/own", "permission denied");
    chemist.fails("weft ls /models", "permission denied");
    ben.fails("weft ls /ads-models", "permission denied");
    ben.fails("weft mkdir /experiments/own", "permission denied");
    ben.fails("weft team init risk", "administrator");

    // A policy that denies the administrator holds up only its own data.
    let lawyer = user("lawyer", "--group legal");
    admin
        .run("weft policy create pii --read g:risk --write g:risk --approvers u:ben; weft policy attach pii /models/m");
    assert!(lawyer.run("weft access request /models/m --reason audit 2>&1").contains("weft share"));
    admin.fails("weft team init risk --readers g:legal", "(1 in all)");
    assert_eq!(lawyer.run("weft cat /datasets/raw/f"), "1");

    ben.run("weft user add nightly --service-of risk --out nightly");
    let moved = admin.run("! weft user set ben --group ops 2>&1");
    assert!(moved.contains("nightly") && moved.contains("hand-over"), "{moved}");
    assert!(admin.run("weft user hand-over ben --to olga /datasets 2>&1").contains("cannot reach"));
    let said = admin.run("weft snapshot create streams@s; weft snapshot rollback streams@s --json 2>&1 >/dev/null");
    assert!(said.contains("shares"), "{said}");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn outsiders_and_former_members_get_only_what_is_shared_with_them() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("umask 022; echo 1 >f; weft put f /public; weft team init risk --readers g:audit");
    let user = |name: &str, options: &str| {
        admin.run(&format!("weft user add {name} {options} --out {name}"));
        admin.clone().with("WEFT_CREDENTIAL", name)
    };
    let ada = user("ada", "--group risk");
    let ben = user("ben", "--group risk");
    let olga = user("olga", "--group ops");
    let maria = user("maria", "--role governance");

    let gid = weft_core::access::group_gids::gid(&Default::default(), Default::default(), "ads").unwrap();
    user("otto", &format!("--uids 4321 --gids {gid}"));
    admin.fails("weft team init ads", "which a user has");

    ada.run(
        "weft model publish f /models/m --alias champion; weft model publish f /models/open
        weft share /models/open --with g:ops; weft cp /public /models/copy; weft user add job --service-of risk",
    );
    ada.run("weft mkdir /datasets/raw; weft put f /datasets/raw/f; weft share /datasets/raw --with g:ops --write");
    olga.run("weft model publish f /derived --input /models/open@1 --input /datasets/raw; weft lineage /derived@1");
    ada.run("weft model protect /models/m champion --approvers g:audit");
    ben.run("weft mkdir /datasets/raw/later");
    for outsider in [&olga, &maria] {
        outsider.fails("weft cat /models/copy", "permission denied");
        outsider.fails("weft cat /models/m/1/f", "permission denied");
    }
    maria.run("weft policy create pii --read g:risk --write g:risk; weft policy attach pii /models/m");
    maria.run("weft access who-can /models/m; weft policy detach pii /models/m");

    let is_warned = || admin.run("weft cluster status --json || true").contains("secret_with_leaver");
    assert!(!is_warned());
    admin.fails("weft user set ada --group audit", "can still act as the service users job");
    ada.run("weft cat /models/m/1/f");
    ada.fails("weft model publish f /models/m", "denied");
    ada.fails("weft model alias /models/m other 1", "denied");
    ada.fails("weft share /models/m --with u:olga", "denied");
    ada.fails("weft mkdir /datasets/raw/later/new", "denied");
    ada.fails("weft model protect /models/open champion --approvers u:ada", "owner");
    ben.run("weft model publish f /models/m");
    ada.run("weft model alias /models/m champion 2");
    assert!(is_warned());
    ben.run("weft user revoke job; weft user add job --service-of risk --out job");
    assert!(!is_warned());

    // A guest passes through `/datasets/p`, and cannot list it.
    ben.run("weft mkdir -p /datasets/p/pii; weft share /datasets/p/pii --with g:ops");
    admin.run(
        "weft policy create s --read 'g:ops|r:admin' --write r:admin --strict; weft policy attach s /datasets/p/pii",
    );
    olga.run("weft model publish f /guests --input /datasets/p --input /datasets/raw");
    ben.fails("weft cat /guests/1/f", "denied");

    let uid = admin.json("weft stat --json /models/m")["uid"].clone();
    admin.run(&format!("weft user hand-over uid:{uid} --to ben"));
    assert_eq!(ben.json("weft share /models/m --json")["owner"], "ben");

    // A leaver's share is not shown as her namesake's.
    admin.run("weft user add kim --out k1; weft mkdir -m 700 /s; weft share /s --with u:kim");
    admin.run("weft user revoke kim; weft user add kim --out k2");
    let shown = admin.json("weft share /s --json");
    let with = shown["shares"][0]["with"].as_str().unwrap();
    assert!(with.starts_with("u:#"), "{with}");
    admin.run(&format!("weft share /s --with '{with}' --remove"));
    assert!(admin.json("weft share /s --json")["shares"][0].is_null());
}

/// Adds a user, and returns its shell.
pub(crate) fn user(admin: &Shell, name: &str, options: &str) -> Shell {
    admin.run(&format!("weft user add {name} {options} --out {name}"));
    admin.clone().with("WEFT_CREDENTIAL", name)
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_users_own_entries_neither_hide_nor_outlast_a_membership() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("echo 1 >f; weft team init risk");
    let guest = user(&admin, "guest", "");
    user(&admin, "ada", "--group risk").run(
        "weft model publish f /models/m; weft model publish f /models/open; weft share /models/open --with u:guest",
    );
    guest.run("weft cat /models/open/1/f");
    guest.fails("weft ls /models", "permission denied");

    admin.run("weft user set guest --group risk; weft user hand-over ada --to guest /models/m");
    guest.run("weft ls /models; weft model publish f /models/new");

    admin.run("weft user set guest --group ops");
    guest.fails("weft cat /models/m/1/f", "permission denied");
}

#[test]
#[ignore = "system tier: needs root, which acts as each user's own uid"]
fn a_governor_without_a_share_erases_and_learns_what_remains() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell().with("RUN", format!("/experiments/0/runs/{:032}", 1));
    admin.run(
        "echo 1 >f; echo 2 >g; weft team init risk; weft put f /datasets/raw; weft mkdir -p $RUN/artifacts
        weft put g $RUN/artifacts/g; weft model publish weft:$RUN/artifacts /models/m --input /datasets/raw
        for n in 1 2; do weft dataset publish f /datasets/d; done
        weft snapshot create datasets@night; weft restore /datasets/d/1 --to /datasets/old",
    );
    let maria = user(&admin, "maria", "--role governance");

    assert!(admin.run("weft snapshot list datasets").contains("pin-"));
    maria.run("weft model erase /models/m@1 --reason request");
    assert!(!admin.run("weft snapshot list datasets").contains("pin-"));

    let said = maria.run("weft dataset erase /datasets/d@1 --dry-run 2>&1");
    for holder in ["datasets@night", "/datasets/d@2", "/datasets/old"] {
        assert!(said.contains(holder), "{said}");
    }
}

#[test]
fn a_reduction_on_a_root_that_everyone_may_write_outlasts_its_closing() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft user add bob --out bob; weft volume create w; echo rows >rows; weft put rows /w/f
        weft share /w --with u:bob --write; weft share /w --with u:bob; weft share /w --with others --remove",
    );
    admin.fails("weft --credential bob put rows /w/new", "denied");
    assert_eq!(admin.run("weft --credential bob cat /w/f").trim(), "rows");
}
