//! After a failover, a consumer that has read the lost records still gets every new one.

use weft_tests::{Cluster, Shell};

use crate::backup::with_repository;
use crate::mirrors::trust_by;

/// Produces a record, and returns its offset.
fn produce(shell: &Shell, topic: &str) -> i64 {
    let script =
        format!("echo new | weft stream produce {topic} >&2; weft stream consume {topic} --from-beginning --json");
    let last: serde_json::Value = serde_json::from_str(shell.run(&script).lines().last().unwrap()).unwrap();
    last["offset"].as_i64().unwrap()
}

/// Publishes a model beside the topics, and returns its version.
fn publish(shell: &Shell, name: &str) -> u64 {
    let published = shell.json(&format!("echo weights >f; weft model publish f /streams/models/{name} --json"));
    published["version"].as_u64().unwrap()
}

#[test]
fn a_promoted_mirror_skips_offsets_and_versions_unless_its_source_confirms_that_it_has_all() {
    let home = Cluster::start_secure(1);
    let away = home.start_beside();
    trust_by(&home, &away, "away", &[]);
    trust_by(&away, &home, "home", &[]);
    let here = home.shell();
    let there = away.shell();
    here.run(
        "weft volume create streams; for topic in used unused idle; do weft stream create $topic; done
        weft stream create dense --set failover.skip.offsets=false
        for topic in used idle dense; do echo kept | weft stream produce $topic; done",
    );
    assert_eq!(["used", "idle"].map(|model| publish(&here, model)), [1, 1]);
    there.run("weft mirror create --from home:streams --to streams --continuous --wait; weft mirror pause streams");

    assert_eq!(["used", "idle"].map(|model| publish(&here, model)), [2, 2]);
    let lost = ["used", "unused", "idle", "dense"].map(|topic| produce(&here, topic));
    assert_eq!(there.json("weft mirror promote streams --json")["complete"], false);
    let last = produce(&there, "used");
    assert!(last > lost[0] && produce(&there, "unused") > lost[1]);
    assert_eq!(produce(&there, "dense"), lost[3]);
    let version = publish(&there, "used");
    assert!(version > 2);
    assert_eq!(["used", "new"].map(|model| publish(&there, model)), [version + 1, 1]);

    here.run("weft mirror reverse streams --continuous --wait");
    assert_eq!(here.json("weft mirror promote streams --json")["complete"], true);
    assert_eq!(produce(&here, "used"), last + 1);
    assert_eq!(publish(&here, "used"), version + 2);

    here.run("weft mirror delete streams --all");
    assert_eq!(produce(&here, "used"), last + 2);
    // It was not written at the other site, and the reversal has discarded its tail.
    assert!(produce(&here, "idle") > lost[2]);
    assert!(publish(&here, "idle") > 2);
}

#[test]
fn a_confirmation_does_not_cover_a_tail_that_the_source_has_lost() {
    let home = Cluster::start_secure(1);
    let away = home.start_beside();
    trust_by(&home, &away, "away", &[]);
    trust_by(&away, &home, "home", &[]);
    let here = home.shell();
    let there = away.shell();
    here.run("weft volume create streams; weft stream create t; echo kept | weft stream produce t; weft snapshot create streams@s");
    let lost = produce(&here, "t");
    here.run("weft snapshot rollback streams@s; weft volume flatten streams");

    there.run("weft mirror create --from home:streams --to streams --continuous --wait");
    assert_eq!(there.json("weft mirror promote streams --json")["complete"], true);
    assert!(produce(&there, "t") > lost);
}

#[test]
fn each_restore_of_a_backup_goes_on_above_the_one_before() {
    let home = Cluster::start_secure(1);
    let here = with_repository(home.shell(), home.directory());
    here.run(
        "weft stream create t; echo kept | weft stream produce t; weft backup init $REPO; weft backup create $REPO",
    );
    let lost = produce(&here, "t");

    let [first, second] = [(); 2].map(|()| {
        let new = home.start_beside();
        let there = with_repository(new.shell(), home.directory());
        there.run("weft backup restore $REPO");
        produce(&there, "t")
    });
    assert!(lost < first && first < second, "{lost} {first} {second}");
}

#[test]
fn a_reversed_source_confirms_nothing() {
    let home = Cluster::start_secure(1);
    let others = ["second", "third"].map(|name| {
        let other = home.start_beside();
        trust_by(&home, &other, name, &[]);
        trust_by(&other, &home, "home", &[]);
        other
    });
    let here = home.shell();
    let [second, third] = others.each_ref().map(Cluster::shell);
    here.run("weft volume create streams; weft stream create t; echo kept | weft stream produce t");
    for there in [&second, &third] {
        there.run("weft mirror create --from home:streams --to streams --continuous --wait; weft mirror pause streams");
    }

    let lost = produce(&here, "t");
    second.run("weft mirror promote streams");
    here.run("weft mirror reverse streams --from second:streams --continuous --wait");
    third.run("weft mirror resume streams --wait");
    assert_eq!(third.json("weft mirror promote streams --json")["complete"], false);
    assert!(produce(&third, "t") > lost);
}

#[test]
fn a_restore_mixes_no_older_files_into_a_topic() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    shell.run(
        "weft volume create streams; weft stream create t; echo old | weft stream produce t
        weft snapshot create streams@s; weft stream alter t --partitions 3",
    );
    let settings = shell.run("weft cat /streams/t/topic.json");
    shell.fails("weft restore /streams --from s --overwrite", "delete the topic");
    assert_eq!(shell.run("weft cat /streams/t/topic.json"), settings);

    // As retention does.
    let segment = "/streams/t/0/00000000000000000000.log";
    let said = shell.run(&format!("weft rm {segment}; weft restore /streams --from s 2>&1"));
    assert!(said.contains("/streams/t/0") && !shell.run("weft ls /streams/t/0").contains(".log"), "{said}");

    // As an interrupted restore leaves it.
    shell.run("weft rm /streams/t/topic.json; weft restore /streams --from s");
    assert_eq!(shell.run("weft stream consume t --from-beginning").trim(), "old");
}

#[test]
fn a_topic_is_restored_only_whole_and_goes_on_above_its_former_offsets() {
    let cluster = Cluster::start_secure(1);
    let shell = cluster.shell();
    shell.run("weft volume create streams; weft stream create t");
    shell.run("echo kept | weft stream produce t; weft snapshot create streams@s");
    let mut lost = produce(&shell, "t");
    shell.fails("weft restore /streams/t --from s --overwrite", "delete the topic");
    assert_eq!(produce(&shell, "t"), lost + 1);

    for _ in 0..2 {
        lost = produce(&shell, "t");
        shell.run("weft stream delete t --yes; weft restore /streams/t --from s");
        assert!(produce(&shell, "t") > lost);
    }
}
