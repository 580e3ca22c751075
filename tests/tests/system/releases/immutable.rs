//! Nothing changes a published version.

use std::fs::File;
use std::io::Write;

use weft_client::fs::Fs;
use weft_client::{Client, ClientEnv, ConnectOptions, Cred, Name, Refusal};

use super::Site;

const EPERM: &str = "Operation not permitted";

#[test]
#[ignore = "system tier: needs a mount"]
fn root_cannot_change_a_version_or_its_history_on_a_mount() {
    let Site { shell, .. } = &Site::start();
    shell
        .run("mkdir -p out/sub; seq 9999 >out/sub/f; weft model publish out /models/m; echo x >$A/other; ls -lR $A $B");
    for change in [
        "echo x >1/sub/f",
        "echo x >>1/sub/f",
        "echo x >1/weft-release.json",
        "truncate -s 0 1/sub/f",
        "touch 1/sub/f",
        "chmod 600 1/sub/f",
        "chown 5 1/sub",
        "setfattr -n user.a -v b 1/sub/f",
        "ln 1/sub/f $A/link",
        "touch 1/new",
        "mkdir 1/sub/new",
        "rm 1/sub/f",
        "rm -r 1",
        "mv 1/sub $A/out",
        "mv $A/other 1/sub/f",
        "mv 1 2",
        "mkdir 2",
        "rm @latest",
        "ln -s 1 @champion",
        "echo x >.history/0000000002",
        "rm .history/0000000002",
        "touch .history/0000000009",
        "mv $A/models $A/moved",
    ] {
        shell.fails(&format!("cd $A/models/m; {change}"), EPERM);
    }
    shell.fails("weft rm -r /models/m/1", "immutable");
    shell.fails("weft put out/sub/f /models/m/1/", "immutable");
    shell.run("weft model verify /models/m@1; cp $B/models/m/1/sub/f $B/copy; echo x >>$B/copy");
}

#[test]
#[ignore = "system tier: needs a mount"]
fn descriptors_opened_before_the_seal_cannot_write() {
    let Site { shell, a, b, cluster } = &Site::start();
    shell.run("mkdir $A/tree; seq 9999 | tee original $A/other >$A/tree/f");
    let open = |mount: &weft_tests::Mount| File::options().write(true).open(mount.path.join("tree/f")).unwrap();
    let mut one = open(a);
    let other = open(b);
    let source = File::open(b.path.join("other")).unwrap();

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client =
            Client::connect(ConnectOptions::new(cluster.connect().split(',')), ClientEnv::real()).await.unwrap();
        let fs = Fs::new(client, Cred::root());
        let cred = Cred::root();
        let tree = fs.locate("/tree").await.unwrap();
        let file = fs.metadata("/tree/f").await.unwrap();
        let handle = tree.volume.open(&cred, file.ino, true, true).await.unwrap();
        tree.volume.seal(&cred, tree.found.ino, &[(Name::parse("f").unwrap(), (&file).into())]).await.unwrap();
        handle.write_at(0, "late".into()).await.unwrap();
        assert_eq!(handle.flush().await, Err(Refusal::Sealed.into()));
        assert_eq!(handle.read_at(0, 4).await.unwrap(), "1\n2\n", "the refused bytes are dropped");
        assert_eq!(fs.write("/tree/f", "x").await.unwrap_err().errno(), libc::EPERM);
    });
    let errno = |result: std::io::Result<()>| result.unwrap_err().raw_os_error();
    assert_eq!(errno(one.write_all(b"late").and_then(|()| one.sync_all())), Some(libc::EPERM));
    assert_eq!(errno(one.set_len(0)), Some(libc::EPERM));
    assert_eq!(rustix::fs::copy_file_range(&source, Some(&mut 2), &other, None, 100), Err(rustix::io::Errno::PERM));
    drop((one, other));
    shell.run("cmp original $A/tree/f; cmp original $B/tree/f");
}

#[test]
fn verify_finds_a_local_copy_with_one_flipped_byte() {
    let cluster = weft_tests::Cluster::start(1);
    let shell = cluster.shell();
    shell.run("mkdir out; seq 500000 >out/f; echo 1 >out/g; weft model publish out /m; weft model get /m@1 copy");
    shell.run(
        "weft model verify /m@1 copy; weft model get /m@1 copy; mkdir here; cd here; weft model get /m@1 .; test -f g",
    );
    shell.run("printf X | dd of=copy/f bs=1 seek=2000000 conv=notrunc");
    shell.fails("weft model verify /m@1 copy", "changed  f");
    shell.fails("weft model get /m@1 copy", "not empty");
    shell.fails(
        "cp -r here more; sed -i s/model/madel/ more/*.json; weft model verify /m@1 more",
        "changed  weft-release",
    );
    shell.fails("mv here/g here/h; weft model verify /m@1 here", "missing     g\nunexpected  h");
}
