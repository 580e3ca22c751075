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
    let said = ada.run("weft model publish rows /n --input s3://other/1/f --input file:///gone/f 2>&1");
    assert!(said.contains("passes on no policy"), "{said}");
    intern.run("weft cat /n/5/f >/dev/null; weft model publish rows /n --input s3://loans/1/f");

    // An open namesake hides no match.
    ada.run("weft dataset publish rows /loans; weft dataset publish rows /open");
    for (version, uri) in (1..).zip(["file:///gone/loans/1/f", "s3://loans/1/f"]) {
        ada.run(&format!("weft model publish rows /o --input {uri}"));
        is_denied(&format!("/o/{version}/f"));
    }
    let said = ada.run("weft model publish rows /o --input file:///gone/open/1/f --input models:/unlisted/1 2>&1");
    assert!(said.contains("may also be /v/risk/loans/1/f") && said.contains("unlisted/1 was not found"), "{said}");
    intern.run("weft cat /o/3/f >/dev/null");

    ada.run("weft model publish rows /v/open --input /v/risk/loans@1 --unlisted");
    let said = ada.run("weft model publish rows /o --input s3://open/1/f --input s3://external/a.csv 2>&1");
    assert!(said.contains("an unlisted release") && !said.contains("the input external"), "{said}");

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
}
