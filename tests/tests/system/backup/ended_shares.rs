//! The restore of an older backup lists the shares that ended later, by its own volumes and paths.

use weft_tests::Cluster;

use super::with_repository;

const BEFORE: &str = "weft user add bob --out bob; weft user add ann --group risk --out ann; weft backup init $REPO
    for v in v promoted purged granted team open empty; do weft volume create $v; done; echo rows >rows
    shared='v/moved v/renamed v/deleted v/replaced v/reduced v/kept v/again promoted/d purged/d granted/d'
    weft mkdir -m 700 /v/archive; weft mkdir /v/closed; weft mkdir /v/closed/sub; weft mkdir /purged/open
    for dir in $shared; do weft mkdir -m 700 /$dir; weft put rows /$dir/f; weft share /$dir --with u:bob --write; done
    weft share /v/closed --with others --remove; weft share /open --with u:bob
    weft share /empty --with u:bob --write
    weft mkdir /team/d; weft share /team --with others --remove; weft share /team --with g:risk --write
    weft mkdir /team/own; weft share /team/own --with u:ann --write
    weft snapshot create promoted@s; weft volume clone promoted@s next";

const AFTER: &str = "end() { weft share $1 --with u:bob --remove; }
    weft mv /v/moved /v/archive/moved; weft mv /v/deleted /v/archive/deleted; end /v/archive
    weft rm -r /v/archive/deleted
    weft mv /v/renamed /v/other; end /v/other
    weft rm -r /v/replaced; weft mkdir /v/second; weft share /v/second --with u:bob; end /v/second
    weft share /v/reduced --with u:bob
    end /v/again; weft share /v/again --with u:bob --write
    weft share /v/closed/sub --with others --remove
    weft volume promote next; end /promoted/d; end /open; weft share /empty --with u:bob
    weft share /team/own --with u:ann
    weft share /team/d --with u:ann; weft share /team/d --with u:bob; end /team/d
    weft mv /purged/open /purged/shut; weft share /purged/shut --with others --remove
    end /purged/d; weft volume delete purged --now --yes
    weft mkdir /granted/e; weft share /granted/e --with u:bob; weft volume delete granted --now --yes";

#[test]
fn the_list_follows_moves_promotions_and_purges() {
    let mut cluster = Cluster::start_secure(1);
    let shell = with_repository(cluster.shell(), cluster.directory());
    shell.run(BEFORE);
    let older = shell.json("weft backup create $REPO --json")["id"].as_str().unwrap().to_string();
    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    shell.run(&format!("{AFTER}; weft backup create $REPO"));

    let copy = cluster.start_beside();
    let there = with_repository(copy.shell(), cluster.directory());
    there.fails(&format!("weft backup restore $REPO {older}"), "--older-policies");
    let restored = there.json(&format!("weft backup restore $REPO {older} --older-policies --json"));

    let changes = restored["later"]["reopened"].as_array().unwrap().iter().map(|it| it.as_str().unwrap());
    let listed: Vec<_> = changes.map(|it| it.trim_end_matches(|c: char| c.is_ascii_digit())).collect();
    let expected = [
        "a share of / was ended in volume open for u:#",
        "a share of / was reduced in volume empty for u:#",
        "a share of /closed/sub was ended in volume v for others",
        "a share of /d may have ended in volume purged for u:#",
        "a share of /d was ended in volume next for u:#",
        "a share of /d was ended in volume promoted for u:#",
        "a share of /d was reduced for some in volume team for g:#",
        "a share of /deleted may have ended in volume v for u:#",
        "a share of /moved was ended in volume v for u:#",
        "a share of /own was reduced for some in volume team for g:#",
        "a share of /own was reduced in volume team for u:#",
        "a share of /reduced was reduced in volume v for u:#",
        "a share of /renamed was ended in volume v for u:#",
        "a share of /replaced may have ended in volume v for u:#",
        "entries such as /shut were closed to others in volume purged before that was purged: review all access to it",
    ];
    assert_eq!(listed, expected);
}
