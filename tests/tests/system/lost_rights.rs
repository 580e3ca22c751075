//! A mount stops serving what it has cached or open once a policy denies it.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use weft_tests::{Cluster, wait_for};

#[test]
#[ignore = "system tier: needs a mount"]
fn no_cache_or_open_file_outlasts_the_right_to_read() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft user add anna --uids '*' --out anna; weft volume create v; weft mkdir -p /v/{data,path,closed,top/a/b}
         weft policy create data --strict --read 'r:admin | u:anna' --write 'r:admin | u:anna'
         weft policy create path --read 'r:admin | u:anna' --write r:admin
         weft policy create closed --read r:admin --write r:admin
         for name in data path closed; do weft policy attach $name /v/$name; done
         weft rm -r /v/path; for file in data/file path top/a/b/file; do echo rows | weft put -q - /v/$file; done
         weft model publish weft:/v/data /v/model; weft model annotate /v/model@1 --tag secret; weft snapshot create v@then",
    );

    let mount = cluster.mount_as(Some(&admin.directory.join("anna")));
    let top = mount.path.join("v");
    let moved = File::open(top.join("top/a/b")).unwrap();
    let cached = [
        top.join("model/.staging/annotations-1.jsonl"),
        format!("/proc/thread-self/fd/{}/file", moved.as_raw_fd()).into(),
    ];
    let names = ["data/file", "path", "model/1/file", ".snapshot/then/data/file"];
    let open = names.map(|name| File::open(top.join(name)).unwrap());
    for _ in 0..20 {
        for path in &cached {
            assert!(!fs::read(path).unwrap().is_empty());
        }
        for file in &open {
            file.read_exact_at(&mut [0], 0).unwrap();
        }
    }

    admin.run("weft mv /v/top /v/closed/top");
    wait_for("the denial in the moved directory", || fs::read(&cached[1]).is_err());

    // Anna may still write.
    admin.run("weft policy set data --read r:admin; weft policy set path --read r:admin");
    wait_for("the denial of the annotations", || fs::read(&cached[0]).is_err());
    for (name, file) in names.iter().zip(&open) {
        wait_for(&format!("the denial of {name}"), || file.read_at(&mut [0], 0).is_err());
    }

    admin.run("weft policy set data --read 'r:admin | u:anna'");
    wait_for("the return of the right", || open[0].read_at(&mut [0], 0).is_ok());
}

#[test]
#[ignore = "system tier: needs a mount"]
fn an_open_file_keeps_its_policies_when_its_directory_is_gone() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft user add anna --uids '*' --out anna; weft volume create v; weft mkdir -p /v/{data/removed,other,free,a/moved}
         weft policy create data --read 'r:admin | u:anna' --write 'r:admin | u:anna'
         weft policy create other --read r:admin --write r:admin
         for name in data other; do weft policy attach $name /v/$name; done
         for dir in free a/moved; do echo 1 | weft put -q - /v/$dir/file; done
         weft policy attach data /v/a/moved; weft mv /v/a/moved /v/moved
         for version in 1 2; do
             echo $version | weft put -q - /v/data/removed/file; weft model publish weft:/v/data/removed /v/data/model
         done",
    );

    let mount = cluster.mount_as(Some(&admin.directory.join("anna")));
    let names = ["data/removed/file", "data/model/1/file", "moved/file", "free/file"];
    let open = names.map(|name| File::open(mount.path.join("v").join(name)).unwrap());
    let read_all = || open.iter().for_each(|file| file.read_exact_at(&mut [0], 0).unwrap());
    read_all();

    // A handle is checked every five seconds.
    admin.run("weft rm -r /v/{data/removed,moved,free}; weft model retire /v/data/model@1; weft policy attach other /v/a; sleep 6");
    read_all();

    // A new leader has not seen the removal.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.wait_healthy();
    for file in &open {
        file.metadata().unwrap();
    }
    read_all();

    // Anna may still write.
    admin.run("weft policy set data --read r:admin");
    for (name, file) in names.iter().zip(&open[..3]) {
        wait_for(&format!("the denial of {name}"), || file.read_at(&mut [0], 0).is_err());
    }
    open[3].read_exact_at(&mut [0], 0).unwrap();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_release_stays_cached_across_recalls_until_the_right_is_lost() {
    const BYTES: usize = 4 << 20;
    let mut cluster = Cluster::start_secure(3);
    let admin = cluster.shell();
    admin.run(&format!(
        "weft user add anna --uids '*' --out anna; weft volume create v; head -c {BYTES} /dev/urandom > weights
         weft policy create p --read 'r:admin | u:anna' --write r:admin; weft policy attach p /v
         weft model publish weights /v/model"
    ));

    let mut mount = cluster.mount_as(Some(&admin.directory.join("anna")));
    let io = format!("/proc/{}/io", mount.child().unwrap().id());
    let sent_to_kernel = || -> usize {
        let text = fs::read_to_string(&io).unwrap();
        text.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
    };
    let file = File::open(mount.path.join("v/model/1/weights")).unwrap();
    let mut weights = vec![0; BYTES];
    file.read_exact_at(&mut weights, 0).unwrap();
    let before = sent_to_kernel();

    // Like a new leader, this recalls all her leases.
    let recalled = || (0..3).filter_map(|node| cluster.metric(node, "weft_leases_recalled_total")).sum::<u64>();
    let earlier = recalled();
    admin.run("weft user set anna --group risk");
    wait_for("the recall", || recalled() > earlier);
    admin.run("sleep 3");

    file.read_exact_at(&mut weights, 0).unwrap();
    assert!(weights == fs::read(admin.directory.join("weights")).unwrap());
    assert!(sent_to_kernel() - before < BYTES / 2, "the file was fetched again");

    admin.run("weft policy set p --read r:admin");
    wait_for("the denial", || file.read_at(&mut [0], 0).is_err());
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_denied_guest_gets_no_pages_from_the_mounter() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft user add anna --uids '*' --out anna; weft volume create v; echo secret > file
         weft policy create p --read 'r:admin | u:anna' --write 'r:admin | u:anna'; weft policy attach p /v
         weft model publish file /v/model; weft put file /v/log; weft snapshot create v@then",
    );

    let mount = cluster.mount_as(Some(&admin.directory.join("anna")));
    admin.with("M", &mount.path).run(
        r#"cd $M/v; exec 3<model/1/file 4<.snapshot/then/log 5<>log
           coproc setpriv --reuid 4242 --regid 4242 --clear-groups bash -c '
               exec 3<model/1/file 4<.snapshot/then/log 5<log; echo open; read; cat <&3; cat <&4; head -c 1 <&5'
           exec 6<&${COPROC[0]}; guest=$COPROC_PID; read <&6

           weft policy set p --strict; sleep 6
           for refused in 'cat <&3' 'cat <&4' 'dd if=/dev/urandom bs=8K count=1 >&5' 'true >>log'; do
               if eval "$refused"; then echo "allowed: $refused" >&2; exit 1; fi
           done
           echo >&${COPROC[1]}; test $(wc -c <&6) = 0

           wait $guest || true
           timeout 30 sh -c 'until cat model/1/file .snapshot/then/log && echo more >>log; do sleep 0.1; done'"#,
    );
}

#[test]
#[ignore = "system tier: needs a mount"]
fn only_a_policy_revokes_descriptors_and_does_so_in_a_detached_mount() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft user add anna --uids '*' --out anna; weft volume create v; echo secret | weft put -q - /v/log
         weft policy create p --read 'r:admin | u:anna' --write 'r:admin | u:anna'; weft policy attach p /v",
    );

    let mount = cluster.mount_as(Some(&admin.directory.join("anna")));
    admin.with("M", &mount.path).run(
        r#"exec 3<>$M/v/log
           coproc setpriv --reuid 4242 --regid 4242 --clear-groups bash -c 'exec 3<$M/v/log; echo open; read; head -c 1 <&3'
           exec 4<&${COPROC[0]}; read <&4

           weft mkdir -m 700 /v/private; weft mv /v/log /v/private/log; sleep 3
           head -c 1 <&3

           umount --lazy $M; weft policy set p --strict; sleep 6
           if python3 -c 'import os; os.pwrite(3, bytes(8192), 0)'; then exit 1; fi
           echo >&${COPROC[1]}; test $(wc -c <&4) = 0"#,
    );
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_revoked_user_cannot_read_on_in_a_snapshot_without_a_policy() {
    let mut cluster = Cluster::start_secure(1);
    let admin = cluster.shell();
    admin.run(
        "weft user add anna --uids '*' --out anna; weft volume create v
         echo rows | weft put -q - /v/file; weft snapshot create v@then",
    );

    let mount = cluster.mount_as(Some(&admin.directory.join("anna")));
    let file = File::open(mount.path.join("v/.snapshot/then/file")).unwrap();
    file.read_exact_at(&mut [0], 0).unwrap();

    admin.run("weft user revoke anna");
    wait_for("the denial", || file.read_at(&mut [0], 0).is_err());

    cluster.nodes[0].kill();
    assert!(file.read_at(&mut [0], 0).is_err(), "an outage has ended the denial");
    cluster.nodes[0].start();
}

#[test]
#[ignore = "system tier: needs a mount"]
fn an_older_hard_link_is_governed_by_the_name_that_is_left() {
    let mut cluster = Cluster::start_secure(1);
    let own = cluster.mount();
    let admin = cluster.shell().with("M", &own.path);
    admin.run(
        "weft user add anna --uids '*' --out anna; weft volume create v; mkdir -p $M/v/{data/a,other,open}
         echo rows | tee $M/v/data/a/{file,replaced} $M/v/other/file $M/v/open/beside; cp -al $M/v/data/a $M/v/data/copy
         ln $M/v/other/file $M/v/open; rm $M/v/open/file; ln -f $M/v/data/a/file $M/v/open; rm $M/v/open/file; weft sync $M
         weft policy create data --read 'r:admin | u:anna' --write r:admin; weft policy attach data /v/data
         weft policy create other --read r:admin --write 'r:admin | u:anna'; weft policy attach other /v/other",
    );
    admin.fails("weft cat /v/other/file --credential anna", "permission denied");

    let mount = cluster.mount_as(Some(&admin.directory.join("anna")));
    let file = File::open(mount.path.join("v/data/a/file")).unwrap();
    let replaced = File::open(mount.path.join("v/data/a/replaced")).unwrap();
    admin.run(
        "weft rm -r /v/data/copy; touch $M/v/data/a/new; mv $M/v/data/a/{new,replaced}; weft sync $M; sleep 4
         weft cat /v/data/a/file --credential anna",
    );

    // A new leader has seen no lookup.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.wait_healthy();

    // Anna keeps the lease on the directory of the last link.
    admin.with("A", &mount.path).run("ls -l $A/v/open");
    for _ in 0..3 {
        file.read_exact_at(&mut [0], 0).unwrap();
        replaced.read_exact_at(&mut [0], 0).unwrap();
    }

    cluster.shell().run("weft policy set data --read r:admin");
    wait_for("the denial", || [&file, &replaced].iter().all(|file| file.read_at(&mut [0], 0).is_err()));
}

#[test]
#[ignore = "system tier: needs a mount"]
fn older_hard_links_are_published_audited_and_reached_by_any_name() {
    let mut cluster = Cluster::start_secure(1);
    let own = cluster.mount();
    let admin = cluster.shell().with("M", &own.path);
    admin.run(
        "for user in anna intern; do weft user add $user --uids '*' --gids '*' --out $user; done
         weft volume create v; mkdir -p $M/v/{secret,open,stage,twin}; mkdir -m 700 $M/v/private
         echo rows | tee $M/v/{secret,open,stage}/f; cp -al $M/v/secret $M/v/copy
         ln $M/v/open/f $M/v/private; ln $M/v/stage/f $M/v/twin; weft sync $M; weft snapshot create v@s
         weft policy create p --read 'r:admin | u:anna' --write r:admin; weft policy attach p /v/secret
         setpriv --reuid 4242 --regid 4242 --clear-groups cat $M/v/open/f
         weft cat /v/secret/f --credential anna",
    );
    wait_for("the read", || admin.run("weft audit --user anna --path /v/secret").contains(" read "));

    admin.run("weft mv /v/stage /v/secret; rm $M/v/{secret/stage,twin}/f; weft sync $M");
    admin.fails("weft cat /v/.snapshot/s/twin/f --credential intern", "permission denied");

    admin.fails("weft dataset publish weft:/v/copy /plain", "the source is under policy p");
    admin.run(
        "weft policy set p --strict; echo weights >model
         weft dataset publish weft:/v/copy /v/data; weft model publish model /v/model --input /v/copy",
    );
    admin.fails("weft cat /v/data/1/f --credential intern", "permission denied");
    admin.fails("weft cat /v/model/1/model --credential intern", "permission denied");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn a_mount_opens_the_new_snapshot_of_a_reused_name() {
    let mut cluster = Cluster::start_secure(1);
    let mount = cluster.mount();
    cluster.shell().with("M", &mount.path).run(
        "weft volume create v
         for n in 1 2 3; do
             echo $n | weft put -q - /v/f; weft snapshot create v@nightly
             test $(cat $M/v/.snapshot/nightly/f) = $n; weft snapshot delete v@nightly
         done",
    );
}
