//! One namespace across sites: lazy mirrors, subscriptions and enrolment.

mod fleet;
mod promotions;
mod succession;

use weft_tests::{Cluster, LinkProfile, Relay, Shell, wait_for};

use crate::mirrors::{trust, trust_by};
use crate::tiers::QUICK_GC;

const CUT: LinkProfile = LinkProfile {
    delay: std::time::Duration::ZERO,
    jitter: std::time::Duration::ZERO,
    lost: 0,
    corrupted: 0,
    duplicated: 0,
    bytes_per_s: 0,
    cut: true,
};

fn succeeds(shell: &Shell, script: &str) -> bool {
    shell.command(script).output().unwrap().status.success()
}

#[test]
fn a_lazy_mirror_serves_kept_and_cached_data_offline_and_never_replaces_its_source() {
    let hub = Cluster::start(1);
    let mut edge = hub.start_beside_on(None, QUICK_GC);
    let relay = Relay::start(&hub.nodes[0].addr, LinkProfile::default());
    trust(&edge, &hub, "hub", &relay.addr);
    trust_by(&hub, &edge, "edge", &[]);
    let publish =
        |version: u32| format!("seq {version} 100000 > weights; weft model publish weights /v/churn --alias champion");
    hub.shell().run(&format!(
        "weft volume create v; {}; seq 200000 | weft put - /v/read; weft cp /v/read /v/copy",
        publish(1)
    ));
    hub.shell().run("seq 300000 | weft put - /v/unread");

    let shell = edge.shell();
    shell.run("weft mirror create --from hub:v --to v --lazy --continuous --wait");
    assert!(relay.bytes() < 100_000, "{} bytes came with the metadata", relay.bytes());
    assert_eq!(
        shell.run("weft mirror keep v churn@champion --wait; weft cat /v/read | wc -l"),
        "kept: churn@champion = 1\n200000"
    );
    hub.shell().run(&publish(2));
    wait_for("the promotion", || shell.run("weft cat /v/churn/@champion/weights | sed -n 1p") == "2");
    wait_for("the report", || hub.weft(&["site", "list"]).contains("v:churn@champion = 2"));

    relay.set(CUT);
    edge.nodes[0].stop();
    edge.nodes[0].start();
    assert_eq!(shell.run("weft cat /v/churn/@champion/weights /v/read | wc -l"), "299999");
    shell.fails("weft cat /v/unread", "at site hub, which cannot be reached");
    shell.fails("weft mirror promote v", "only part of its source's data");
    shell.run("weft fsck --deep; weft backup init repo --key-file key; weft backup create repo --key-file key");

    relay.set(LinkProfile::default());
    wait_for("the link", || succeeds(&shell, "weft cat /v/unread"));
    let input = "/v/.snapshot/$(weft ls /v/.snapshot | tail -n 1)/read";
    for options in [format!("{input} --dry-run"), input.into()] {
        shell.fails(&format!("echo weights >f; weft model publish f /m --input {options}"), "is a lazy mirror");
    }
    shell.run(&format!("weft dataset publish weft:{input} /d; weft model publish f /m --input /d@1"));
    shell.run("weft mirror verify v --deep; weft mirror delete v");
    wait_for("the source to forget the mirror", || !hub.weft(&["mirror", "list"]).contains("edge:v"));

    let new = hub.start_beside();
    let there = new.shell().with("OLD", &shell.directory);
    there.run("weft backup restore $OLD/repo --key-file $OLD/key; weft fsck --deep");
    assert_eq!(there.json("weft volume list --json").as_array().unwrap().len(), 1);
}

#[test]
fn an_enrolled_edge_shares_paths_catalog_policies_and_lineage_with_its_hub() {
    let hub = Cluster::start_secure(1);
    let edge = hub.start_beside();
    let here = hub.shell();
    here.run(
        "weft volume create data; weft volume create secret; seq 100000 > rows.csv
        weft put rows.csv /data/; weft dataset publish rows.csv /data/raw --input /data/rows.csv
        weft dataset publish rows.csv /data/sales --input /data/raw@1
        weft mkdir /data/drafts; weft catalog add /data/drafts; weft mv /data/drafts /data/notes
        weft policy create finance --read 'g:finance | r:admin' --write r:admin; weft policy attach finance /data/sales",
    );
    let token = here.run("weft site token --read data,later --name van");
    let there = edge.shell().with("TOKEN", &token);
    there.run("weft volume create made; weft mkdir /sites; weft user add ann --group finance --uids '*' --out ann");
    there.run("weft user add bob --uids '*' --out bob");

    there.fails("weft site enrol $TOKEN --as hub", "/sites exists, and is left alone");
    there.run("weft rm -r /sites; weft site enrol $TOKEN --as hub --policies --share made --continuous --wait");
    assert_eq!(there.run("weft ls /sites/hub"), "data");
    assert_eq!(there.run("weft --credential ann cat /sites/hub/data/sales/1/rows.csv | wc -l"), "100000");
    there.fails("weft --credential bob cat /sites/hub/data/sales/1/rows.csv", "permission denied");
    there.fails("weft policy set finance --read p", "follows site hub");
    assert!(there.run("weft catalog search sales").contains("/sites/hub/data/sales"));
    assert!(there.run("weft catalog search notes").contains("/sites/hub/data/notes"));

    let third = hub.start_beside();
    third.shell().with("TOKEN", &token).fails("weft site enrol $TOKEN --as hub", "has been used already");
    assert_eq!(third.weft(&["site", "trust", "list", "--json"]).trim(), "[]");

    there.run("echo 1 > model; weft model publish model /made/churn --input /sites/hub/data/sales@1");
    let lineage = there.run("weft lineage /made/churn@1");
    assert!(lineage.contains("/sites/hub/data/raw@1") && lineage.contains("REMOTE"), "{lineage}");
    assert!(there.run("weft lineage /sites/hub/data/raw@1 --downstream").contains("/made/churn@1"));
    here.run("weft site subscribe van --wait; weft volume create later; echo new | weft put - /later/file");
    wait_for("the new volume", || succeeds(&there, "weft cat /sites/hub/later/file"));
    wait_for("the lineage", || here.run("weft lineage /data/raw@1 --downstream").contains("/sites/van/made/churn@1"));

    let own = here.json("weft cluster status --json")["name"].as_str().unwrap().to_string();
    assert_eq!(here.run(&format!("weft cat /sites/{own}/later/file")), "new");
    there.run("weft mirror keep /sites/hub/later/file --wait");
    there.fails("weft mirror keep hub:data typo --wait", "does not exist");
    here.run("weft snapshot create later@good; echo bad | weft put - /later/file; weft snapshot rollback later@good --keep bad");
    here.run("echo again | weft put - /later/file");
    wait_for("the rollback", || succeeds(&there, "weft cat /sites/hub/later/file | grep again"));
    wait_for("the old hold to end", || !here.run("weft mirror list").contains("bad"));

    here.run("weft volume delete later --yes");
    wait_for("the deletion", || there.run("weft ls /sites/hub") == "data");
    here.run("weft volume undelete later");
    wait_for("the kept path to return", || succeeds(&there, "weft mirror status hub:later | grep 'kept  *file'"));

    here.run("weft tenant create a; weft tenant create b; weft volume create theirs --tenant a");
    here.run("weft user add lena --tenant b --uids '*' --out lena");
    wait_for("the link", || here.run(&format!("weft ls /sites/{own}")).contains("theirs"));
    assert!(!here.run(&format!("weft --credential lena ls /sites/{own}")).contains("theirs"));

    there.fails("weft site trust remove hub", "first run `weft site unsubscribe`");
    there.run("weft site unsubscribe hub");
    wait_for("the mirrors to go", || !there.run("weft ls /sites; weft volume list").contains("hub"));
}
