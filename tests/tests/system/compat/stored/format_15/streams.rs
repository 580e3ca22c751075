//! A compacted topic and a consumer group. The topic keeps its tombstones for a century.

use futures::TryStreamExt;
use serde_json::{Value, json};
use weft_client::fs::Fs;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, SetAttr, process_cred};
use weft_tests::wait_for;

use super::plain::Plain;
use crate::compat::server::Server;

/// The offset, key and value of each record.
fn records(plain: &Plain<'_>) -> Value {
    let lines = plain.shell.run("weft stream consume prices --from-beginning --json");
    let records = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    records.map(|record| json!([record["offset"], record["key"], record["value"]])).collect()
}

fn assert_group(plain: &Plain<'_>, lag: i64) {
    let groups = plain.shell.json("weft stream groups --json");
    assert_eq!(groups[0]["group"], "shop");
    assert_eq!(groups[0]["offsets"][0]["committed"], 4);
    assert_eq!(groups[0]["offsets"][0]["lag"], lag);
}

pub(super) fn assert_intact(plain: &Plain<'_>) {
    let stored = json!([[2, "plum", "0.30"], [3, "apple", "0.45"], [4, "pear", null], [5, "plum", "0.35"]]);
    assert_eq!(records(plain), stored);
    assert_group(plain, 2);
}

/// Root wrote the fixture, and commands act as the user who runs the test.
async fn take_over_topics(addr: &str) {
    let client = Client::connect(ConnectOptions::new([addr]), ClientEnv::real()).await.unwrap();
    let fs = Fs::new(client.clone(), Cred::root());
    let owner = || SetAttr { uid: Some(process_cred().uid), ..SetAttr::default() };

    fs.set_metadata("/streams", owner()).await.unwrap();
    for entry in fs.walk("/streams").try_collect::<Vec<_>>().await.unwrap() {
        fs.set_symlink_metadata(entry.path(), owner()).await.unwrap();
    }
    client.close().await.unwrap();
}

/// A gateway closes the stored open segment, and compacts it with the older one.
pub(super) fn assert_usable(plain: &Plain<'_>) {
    tokio::runtime::Runtime::new().unwrap().block_on(take_over_topics(&plain.cluster.nodes[0].addr));
    plain.shell.run(
        "weft stream alter prices --set segment.ms=1000; echo fig=0.90 | weft stream produce prices --key-separator =",
    );
    let mut gateway = Server::start(&plain.shell, "weft gateway --kafka", "");
    gateway.read_until("serving");

    wait_for("the compaction", || records(plain)[0][0] != 2);
    let compacted = records(plain);
    // The unpacked directory is a restored copy, so the offsets of its lost future are skipped.
    let next = compacted[3][0].as_i64().unwrap();
    assert!(next > 1 << 28);
    assert_eq!(compacted, json!([[3, "apple", "0.45"], [4, "pear", null], [5, "plum", "0.35"], [next, "fig", "0.90"]]));
    assert_group(plain, 3);
}
