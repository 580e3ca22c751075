//! Document tables through the `weft` command.

use serde_json::{Value, json};
use weft_tests::Cluster;

#[test]
#[ignore = "system tier: needs a mount"]
fn documents_are_written_conditionally_and_scanned_in_key_order() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    let shell = cluster.shell().with("A", &mount.path);
    shell.fails("weft table get /t a", "weft table create /t");
    shell.run("weft table create /t; weft table create /t; ls $A/t");
    let mut keys = vec!["a", "a b", "a-b", "a/b", "a0", ".hidden", "..", "é", "100%", "/"];
    for key in &keys {
        shell.run(&format!("weft table put /t '{key}' '{{\"n\": 1.10}}'"));
    }
    keys.sort();
    let scan = |args: &str| -> Vec<Value> {
        let lines = shell.run(&format!("weft table scan /t {args}"));
        lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["key"].clone()).collect()
    };
    assert_eq!(scan(""), keys);
    assert_eq!(scan("--prefix a --from 'a ' --to a0 --limit 2"), ["a b", "a-b"]);
    assert_eq!(shell.run("ls $A/t/*.json | wc -l; cat $A/t/a.json"), "10\n{\"n\":1.10}");

    let version = shell.json("weft table get /t a --json")["version"].clone();
    shell.fails("weft table put /t a 1 --if-absent", "already exists");
    let large = "seq -s, 9999 | sed 's/.*/[&]/' | weft table put /t a - --if-version";
    let next = shell.run(&format!("{large} {version}"));
    shell.fails(&format!("{large} {version}"), "read it again");
    assert_eq!(shell.json("weft table get /t a")[9998], 9999);
    shell.fails(&format!("echo 2 >$A/t/a.json; weft table delete /t a --if-version {next}"), "read it again");
    shell.fails("weft table delete /t a; weft table delete /t a", "has no document");
    shell.fails("weft table put /t b '{a: 1}'", "not valid JSON");
    shell.fails("echo '{' >$A/t/broken.json; weft table scan /t", "broken.json is not a document");
    shell.fails("weft table create /", "other files");

    shell.run("weft volume create d; weft table create /d/t; weft snapshot create d@s; weft volume clone d@s c");
    let [origin, clone] = ["d", "c"].map(|volume| shell.run(&format!("weft table put /{volume}/t k 1")));
    shell.fails(&format!("weft volume promote c; weft table put /d/t k 2 --if-version {origin}"), "read it again");
    shell.run(&format!("weft table put /d/t k 2 --if-version {clone}"));
}

#[test]
fn an_import_is_batched_and_a_bad_record_imports_nothing() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(r#"weft table create /t; seq 3000 | sed 's/.*/{"id": &, "x": 12345678901234567890.10}\r/' >docs"#);
    shell.fails("(cat docs; echo '{\"id\": }') | weft table import /t - --key id", "line 3001");
    assert_eq!(shell.run("weft table scan /t"), "");
    shell.run(r#"printf '{"id": 7, "x": "%5000s"}\n' >>docs"#);
    let before = cluster.requests("Meta/Apply");
    let imported = shell.json("iconv -t UTF-16 docs >wide; weft table import /t wide --key id --json");
    assert_eq!(imported, json!({ "records": 3001, "duplicates": 1 }));
    assert!((1..30).contains(&(cluster.requests("Meta/Apply") - before)));
    assert_eq!(
        shell.run("weft table get /t 1; weft table scan /t | wc -l"),
        "{\"id\":1,\"x\":12345678901234567890.10}\n3000"
    );
    assert_eq!(shell.json("weft table get /t 7")["x"], " ".repeat(5000));

    let before = cluster.requests("Meta/Apply");
    shell.run(r#"printf '"%4094s"' | weft table put /t full"#);
    assert_eq!(cluster.requests("Meta/Apply") - before, 1, "4 KiB take one log entry");
    cluster.weft(&["fsck"]);
}

#[test]
fn a_spreadsheet_is_imported_as_text_unless_types_are_given() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(r"weft table create /t; printf 'Shops\r\nZip;City;Sum\r\n01067;K\xf6ln;1.200,50\r\n' >shops.csv");

    assert!(shell.run("weft table import /t shops.csv --key zip 2>&1").contains("Windows-1252"));
    assert_eq!(shell.run("weft table get /t 01067"), r#"{"Zip":"01067","City":"Köln","Sum":"1.200,50"}"#);
    shell.fails("weft table import /t shops.csv --key zip --type sum=float", "line 3: column \"Sum\"");

    shell.run("weft table import /t - --key zip --type zip=int,sum=float --decimal , <shops.csv");
    assert_eq!(shell.run("weft table get /t 1067"), r#"{"Zip":1067,"City":"Köln","Sum":1200.50}"#);
}
