//! A strict policy reaches the volumes below it, and the other users of a shared mount.

use weft_tests::Cluster;

#[test]
fn a_strict_policy_governs_the_volumes_below_it() {
    let cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("weft user add intern --uids '*' --out intern; weft mkdir /risk /open");
    let intern = admin.clone().with("WEFT_CREDENTIAL", admin.directory.join("intern"));
    admin.run("weft volume create early --at /risk/early; weft volume create nested --at /risk/early/nested");
    admin.run("weft policy create risk --read r:admin --write r:admin --strict; weft policy attach risk /risk");
    admin.run("weft volume create late --at /risk/late; weft volume create moved --at /open/moved");

    admin.fails("weft mv /open /risk/open", "contains a volume");
    admin.run("weft policy attach risk /open; weft mv /open /risk/open");

    for volume in ["nested", "late", "moved"] {
        admin.run(&format!("weft snapshot create {volume}@s; weft volume clone {volume}@s {volume}2 --at /{volume}2"));
        admin.run(&format!("weft ls /{volume}2"));
        intern.fails(&format!("weft ls /{volume}2"), "denied");
    }

    admin.run("weft volume create base; weft snapshot create base@s");
    admin.run("weft volume clone base@s inside --at /risk/inside; weft volume clone base@s outside");
    admin.fails("weft volume promote outside --as inside", "attach the policy");
    admin.run("weft policy attach risk /outside; weft volume promote outside --as inside");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn only_the_user_who_mounted_passes_a_strict_policy() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run("weft user add hub --uids '*' --squash root --out hub; weft mkdir -m 777 /risk /open");
    admin.run("weft policy create risk --read u:hub --write u:hub --strict; weft policy attach risk /risk");
    let mount = cluster.mount_as(Some(&admin.directory.join("hub")));
    let shell = admin.clone().with("M", &mount.path);
    shell.run("umask 022; echo a >$M/risk/f; echo a >$M/open/f; weft snapshot create root@s");

    let other = cluster.start_beside();
    let elsewhere = other.shell().with("M", &mount.path);
    elsewhere.run("weft model publish $M/open /m");
    elsewhere.fails("weft model publish $M/risk /m", "policy risk of another cluster");
    elsewhere.fails("weft model publish $M/open /m --input file://$M/risk/f", "policy risk of another cluster");
    elsewhere.fails("weft model publish $M/open /m --input file://$M", "policy risk of another cluster");
    elsewhere.fails("weft model publish $M/open /m --input file://$(dirname $M)", "policy risk of another cluster");
    elsewhere.run("mkdir links; ln -s $M/risk/f links/f");
    elsewhere.fails("weft model publish $M/open /m --input file://$PWD/links", "policy risk of another cluster");
    shell.run("mkdir -p $(seq -f $M/open/many/%g 70)");
    elsewhere.run("mkdir wide; ln -s $M/open/many/* wide; mv links wide");
    elsewhere.fails("weft model publish $M/open/f /m --input file://$PWD/wide", "policy risk of another cluster");
    shell.run("rm -r $M/open/many");
    shell.run(r"mkdir $M/risk/$'\xff'");
    elsewhere.fails("weft model publish $M/open /m --input file://$M/risk/%FF", "policy risk of another cluster");
    shell.run(r"rmdir $M/risk/$'\xff'");

    // The cluster takes both root and the local user 65534 for nobody.
    for uid in [4242, 65534] {
        let guest = format!("setpriv --reuid {uid} --regid {uid} --clear-groups");
        assert_eq!(shell.run(&format!("cd $M; {guest} cat open/f")), "a");
        for command in ["cat risk/f", "ls risk", "stat risk/f", "stat .snapshot/s/risk/f"] {
            shell.run(&format!("cd $M; for _ in 1 2 3 4; do {command}; done"));
            shell.fails(&format!("cd $M; {guest} {command}"), "Permission denied");
        }
    }
}
