//! Releases, runs and logged models inherit the strict policies of their inputs.

use weft_tests::{Cluster, Shell};

/// It may act as root, so that only policies tell users apart.
fn user(admin: &Shell, name: &str) -> Shell {
    admin.run(&format!("weft user add {name} --uids '*' --out {name}"));
    admin.clone().with("WEFT_CREDENTIAL", admin.directory.join(name))
}

#[test]
fn versions_inherit_by_any_spelling_and_their_path_still_works_for_a_denied_user() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let ada = user(&admin, "ada");
    let intern = user(&admin, "intern");
    let is_denied = |path: &str| intern.fails(&format!("weft cat {path}"), "ermission denied");

    admin.run("weft volume create v; weft mkdir /v/risk; mkdir rows; seq 50000 >rows/f");
    admin.run("weft policy create risk --read u:ada --write u:ada; weft policy attach risk /v/risk");
    ada.run("weft dataset publish rows /v/risk/loans");
    let said = ada.run("weft model publish rows /m --input /v/risk/loans@1 --dry-run 2>&1");
    assert_eq!(said.matches("--strict").count(), 1, "{said}");
    admin.run("weft policy set risk --strict; weft snapshot create v@s");

    let sources =
        ["weft:/v/.snapshot/s/risk/loans/1", "rows --input /v", "rows --input s3://v/risk/loans/1/f", "weft:/m/3"];
    for (version, source) in (1..).zip(sources) {
        ada.run(&format!("weft model publish {source} /m"));
        is_denied(&format!("/m/{version}/f"));
    }

    // A mount of a subdirectory, a virtual host, and gateways with other directories.
    let uris = ["file:///gone/loans/1/f", "https://v.s3.invalid/risk/loans/1/f", "s3://loans/1/f", "models:/m/1"];
    for (version, uri) in (1..).zip(uris) {
        ada.run(&format!("weft model publish rows /n --input {uri}"));
        is_denied(&format!("/n/{version}/f"));
    }
    ada.fails(&format!("weft model publish rows /n --input runs:/{:032}", 1), "name its directory");
    let said = ada.run("weft model publish rows /n --input s3://other/1/f --input file:///gone/g.csv 2>&1");
    assert!(said.contains("passes on no policy"), "{said}");
    intern.run("weft cat /n/5/f >/dev/null; weft model publish rows /n --input s3://loans/1/f");

    // An open namesake hides no match.
    ada.run("weft dataset publish rows /loans; weft dataset publish rows /open");
    for (version, uri) in (1..).zip(["file:///gone/loans/1/f", "s3://loans/1/f"]) {
        ada.run(&format!("weft model publish rows /o --input {uri}"));
        is_denied(&format!("/o/{version}/f"));
    }
    ada.fails("weft model publish rows /o --input file:///gone/open/1/f", "may also be /v/risk/loans/1/f");
    let said = ada.run("weft model publish rows /o --input models:/unlisted/1 2>&1");
    assert!(said.contains("unlisted/1 was not found"), "{said}");
    intern.run("weft cat /o/3/f >/dev/null");

    ada.run("weft model publish rows /v/open --input /v/risk/loans@1 --unlisted");
    for (version, uri) in (4..).zip(["s3://open/1/f", "file:///gone/open/1/f"]) {
        ada.run(&format!("weft model publish rows /o --input {uri}"));
        is_denied(&format!("/o/{version}/f"));
    }

    ada.run("weft model annotate /m@1 --tag secret");
    is_denied("/m/.staging/annotations-1.jsonl");

    // It has the same file as the closed version before it.
    ada.run("weft model publish rows /m");
    intern.run("weft cat /m/5/f >/dev/null; weft model publish rows /m; weft model alias /m champion 1");
    assert!(!intern.run("weft model list /m --json").contains("secret"));
    intern.run("weft model prune /m --keep 1; weft model retire /m@4");
    ada.fails("weft model show /m@5", "retired");
    ada.run("weft model show /m@2");

    ada.run("mkdir -p split/val; ln -s ../../risk/loans/1/f split/val/link; weft put -r split /v/split");
    ada.run("weft model publish rows /linked --input /v/split");
    is_denied("/linked/1/f");

    // The client lists fewer directories than these.
    ada.run("mkdir -p $(seq -f wide/d%g 260) wide/d1/e/bucket; echo 1 >wide/d1/e/bucket/a.csv");
    ada.run("weft put -r wide /v/risk/wide; weft put -r wide/d1/e/bucket /bucket");
    for (version, uri) in (1..).zip(["s3://bucket/a.csv", "file:///gone/a.csv"]) {
        ada.run(&format!("weft model publish rows /deep --input {uri}"));
        is_denied(&format!("/deep/{version}/f"));
    }
    let said = ada.run("weft model publish rows /deep --input s3://external/a.csv 2>&1");
    assert!(!said.contains("the input external"), "{said}");
    intern.run("weft cat /deep/3/f >/dev/null");

    // Only a gateway with other directories has this bucket.
    let said = ada.run("weft model publish rows /deep --input s3://risk/gone/a.csv 2>&1");
    assert!(said.contains("may have been removed"), "{said}");
    is_denied("/deep/4/f");
}

#[test]
fn links_are_recorded_without_a_policy_and_all_are_followed_under_a_strict_one() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let intern = user(&admin, "intern");

    // Links are followed from the last name to the first.
    admin.run(
        "weft volume create v; echo 1 >f; mkdir -p t/risk t/few t/many t/broken
        ln -s ../risk t/few/a; ln -s ../risk t/many/a; ln -s /gone t/broken/a
        for n in $(seq 70); do mkdir t/d$n; ln -s ../d$n t/many/d$n; done
        cp f t/risk/a.csv; cp f t/a.csv; weft put -r t /v/t; weft model publish f /named --input file:///v/t/a.csv
        for name in few many broken; do weft model publish f /$name --input /v/t/$name; done
        weft policy create risk --read r:admin --write r:admin; weft policy attach risk /v/t/risk",
    );
    let said = admin.run("weft policy set risk --strict --orphans skip 2>&1");
    assert!(said.contains("/many@1 stays open") && said.contains("/v/t/broken/a"), "{said}");
    assert!(said.contains("/named@1 stays open, since one of its inputs may be /v/t/risk/a.csv"), "{said}");
    intern.fails("weft cat /few/1/f", "ermission denied");

    admin.run("weft model publish f /many --input /v/t/many");
    intern.fails("weft cat /many/2/f", "ermission denied");
}

#[test]
fn a_governor_decides_on_a_result_whose_input_cannot_be_identified() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let intern = user(&admin, "intern");
    admin.run(
        "echo 1 >f; weft dataset publish f /loans; weft model publish f /m --input file:///gone/other.csv
        weft policy create risk --read r:admin --write r:admin; weft policy attach risk /loans",
    );

    admin.fails("weft policy set risk --strict", "/m@1 stays open");
    admin.run("weft policy set risk --strict --orphans skip");
    intern.run("weft cat /m/1/f");
    admin.run("weft policy set risk --strict --orphans restrict");
    intern.fails("weft cat /m/1/f", "ermission denied");
}

#[test]
fn the_cluster_examines_the_shared_results_that_a_tenants_governor_cannot() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "echo 1 >f; weft dataset publish f /loans; weft policy create risk --read r:admin --write r:admin
        weft policy attach risk /loans; weft tenant create acme; weft volume create av --tenant acme
        weft user add gina --tenant acme --role governance --uids '*' --out gina",
    );

    let gina = admin.clone().with("WEFT_CREDENTIAL", admin.directory.join("gina"));
    gina.run("weft mkdir /av/y; weft policy create own --read u:gina --write u:gina --strict");
    assert!(gina.run("weft policy attach own /av/y 2>&1").contains("the cluster searches those"));
    weft_tests::wait_for("the search", || admin.run("weft audit --user weft.cluster").contains("policy-covered"));
}

#[test]
fn an_input_may_begin_inside_a_result_or_in_an_unattached_volume() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let intern = user(&admin, "intern");
    let id = format!("{:032}", 1);
    admin.run(&format!(
        "weft volume create v; echo 1 >f; weft dataset publish f /loans
        weft policy create risk --read r:admin --write r:admin --strict; weft policy attach risk /loans
        mkdir -p d/train d/{id}; cp f d/train/a.csv; cp f d/{id}/b.csv
        weft model publish d /v/inner --input /loans@1 --alias old; weft model publish f /v/inner
        weft snapshot create v@s; weft volume clone v@s c --no-junction; weft model alias /v/inner old 2
        weft model publish f /open --input s3://inner/2/f --input models:/inner@latest"
    ));
    intern.run("weft cat /open/1/f");

    let by_id = format!("s3://lake/elsewhere/{id}/b.csv");
    let uris = ["s3://train/a.csv", "file:///gone/a.csv", "models:/inner@old", by_id.as_str()];
    for (version, uri) in (1..).zip(uris) {
        admin.run(&format!("weft model publish f /m --input {uri}"));
        intern.fails(&format!("weft cat /m/{version}/f"), "ermission denied");
    }
}

#[test]
fn an_input_above_runs_inherits_and_an_ambiguous_one_is_refused() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    let ada = user(&admin, "ada");
    let intern = user(&admin, "intern");

    // A restored copy stands in for a run.
    let id = format!("01e00000{:024}", 1);
    admin.run(&format!(
        "weft volume create v; weft mkdir -p /v/lake/exp/by-name /v/lake/exp/7/runs /data /drop
        echo 1 >f; cp f a.csv; weft put f /data/a.csv; weft dataset publish f /v/loans
        weft policy create risk --read 'u:admin | u:ada' --write u:admin; weft policy attach risk /v/loans
        weft model publish a.csv /v/inner --input /v/loans@1; weft snapshot create v@s
        weft restore /v/inner/1 --to /v/lake/exp/7/runs/{id}; weft policy set risk --strict"
    ));

    let by_id = format!("runs:/{id}");
    for (version, uri) in (1..).zip(["s3://exp/7/runs/", "s3://lake", by_id.as_str()]) {
        ada.run(&format!("weft model publish f /m --input {uri}"));
        intern.fails(&format!("weft cat /m/{version}/f"), "ermission denied");
    }

    ada.fails("weft model publish f /open --input file:///gone/data/a.csv", "may also be");
    ada.fails("weft model publish f /open --input file:///data/a.csv", "may also be");
    ada.fails("weft model publish f /open --input file:///v/lake/exp/by-name", "may be a mount point");
    ada.fails("weft model publish f /open --input file:///gone/point", "may be a mount point");
    ada.run("weft model publish f /open --input s3://data/a.csv --input s3://external/table");
    intern.run("weft cat /open/1/f; weft model publish f /open --input file:///gone/point");

    admin.run(
        "weft volume create hidden --at /drop/box; weft policy attach risk /drop/box --orphans skip
        weft policy create drop --read u:admin --write 'u:admin | u:ada'; weft policy attach drop /drop",
    );
    ada.fails("weft model publish f /open --input s3://box", "its path in the cluster");

    admin.run("weft policy create other --read u:ada --write u:ada --strict");
    ada.fails("weft model publish f /m --input file:///gone/v/loans", "may be a mount point");
}
