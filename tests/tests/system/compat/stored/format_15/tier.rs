//! A volume whose chunks are all in a tier without a cache. Only a snapshot has one of them.

use weft_tests::wait_for;

use super::plain::Plain;
use crate::compat::stored::archive::numbers;

const FILES: [(&str, u32); 3] =
    [("cold", 14_000), (".snapshot/before/cold", 14_000), (".snapshot/before/removed", 14_100)];

fn read(plain: &Plain<'_>, file: &str) -> String {
    plain.cluster.weft(&["cat", &format!("/archive/{file}")])
}

fn tiered_bytes(plain: &Plain<'_>) -> Option<u64> {
    plain.shell.json("weft volume info archive --json")["used"]["storage"]["external_bytes"].as_u64()
}

pub(super) fn assert_intact(plain: &Plain<'_>) {
    for (file, last) in FILES {
        assert!(read(plain, file) == numbers(last), "{file} differs");
    }
    assert_eq!(read(plain, "small"), "small\n");

    let tiers = plain.shell.json("weft tier list --json");
    assert_eq!(tiers[0]["name"], "cold");
    assert_eq!(tiers[0]["volumes"][0], "archive");
}

pub(super) fn assert_usable(plain: &Plain<'_>) {
    let shell = plain.shell.clone().with("TIER", plain.stored.path("tier"));
    let objects = || shell.run(r#"find "$TIER" -type f ! -name marker"#).lines().count();
    assert_eq!(objects(), 2);

    // The node has no replica, but keeps the last chunks that it has fetched in memory for a few seconds.
    shell.run(r#"mv "$TIER" away"#);
    wait_for("a read to need the tier", || !plain.cluster.try_weft(&["cat", "/archive/cold"]).status.success());
    shell.fails("weft cat /archive/cold", "tier cold is unavailable");
    shell.run(r#"mv away "$TIER""#);
    plain.cluster.wait_healthy();

    shell.run("seq 15000 | weft put - /archive/new; weft volume tier archive cold --after 0 --wait");
    let bytes: usize = [14_000, 14_100, 15_000].map(|last| numbers(last).len()).iter().sum();
    wait_for("the new file to move", || tiered_bytes(plain) == Some(bytes as u64));
    assert_eq!(objects(), 3);

    shell.run("weft cluster retention none; weft volume tier archive none --wait");
    wait_for("the objects to be collected", || objects() == 0);
    for (file, last) in FILES.into_iter().chain([("new", 15_000)]) {
        assert!(read(plain, file) == numbers(last), "{file} differs after the recall");
    }
}
