//! The helpers, as the real mount(8) and umount(8) run them, against an in-memory cluster.

use std::process::Command;

use tokio::runtime::Runtime;

use crate::site::Site;

/// Installs the helpers, in a mount namespace that ends with the script. `$M` is the mount point.
const PRELUDE: &str = r#"
    mount -t tmpfs tmpfs /run
    mkdir upper mnt
    ln -s "$WEFT" upper/mount.fuse.weft
    ln -s "$WEFT" upper/umount.fuse.weft
    mount -t overlay -o "lowerdir=$PWD/upper:$(realpath /sbin)" overlay /sbin
    M=$PWD/mnt
    flags() { findmnt -n -o OPTIONS "$M"; }
    mount_process() { grep -lsx weft /proc/[0-9]*/comm | cut -d / -f 3 | sort -n | tail -n 1; }
    fails() { if "$@"; then return 1; fi; }
"#;

fn start_site() -> (Runtime, Site) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let site = runtime.block_on(Site::start());
    (runtime, site)
}

fn run(script: &str) {
    let (_runtime, site) = start_site();
    run_at(&site, script);
}

/// Runs a script as the first process of a pid namespace, so that no mount process outlives it.
fn run_at(site: &Site, script: &str) {
    let dir = tempfile::tempdir().unwrap();

    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--pid", "--mount-proc", "--kill-child", "bash", "-euxc", &format!("{PRELUDE}{script}")]);
    shell.current_dir(dir.path()).env("WEFT", env!("CARGO_BIN_EXE_weft")).env("WEFT_CONNECT", site.addr());
    shell.env("XDG_STATE_HOME", dir.path()).env("XDG_CONFIG_HOME", dir.path());

    let output = shell.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "system tier: needs a mount"]
fn umount_returns_once_the_data_is_durable() {
    // With `-c`, as systemd runs it; without, `umount` needs an option such as `_netdev` to find the helper.
    for (option, flag) in [("rw", "-c"), ("_netdev", "--")] {
        let (_runtime, site) = start_site();
        let script = format!(
            r#"
            mount -t fuse.weft "$WEFT_CONNECT" "$M" -o {option}
            pid=$(mount_process)
            mkdir "$M/dir"
            for n in $(seq 100); do echo "$n" >"$M/dir/$n"; done
            umount {flag} "$M"
            kill -KILL "$pid" || true

            fails flags
            fails grep -F "$M" /run/mount/utab
            "#
        );
        run_at(&site, &script);

        // The process may have been killed before it returned its leases.
        site.expire_sessions();
        run_at(&site, r#"test "$("$WEFT" cat /dir/100)" = 100"#);
    }
}

#[test]
#[ignore = "system tier: needs a mount"]
fn umount_handles_busy_stopped_and_dead_mounts() {
    run(r#"
        mount -t fuse.weft "$WEFT_CONNECT" "$M" -o _netdev
        exec 3<"$M"
        umount "$M" || test $? = 32
        umount -r "$M"
        flags | grep ^ro,
        exec 3<&-

        pid=$(mount_process)
        kill -STOP "$pid"
        timeout 20 umount -c -l "$M"
        kill -KILL "$pid"
        fails flags

        mount -t fuse.weft "$WEFT_CONNECT" "$M" -o _netdev
        kill -KILL "$(mount_process)"
        while stat -f "$M"; do :; done
        umount "$M" 2>said
        grep "had died" said
        fails flags
    "#);
}

#[test]
#[ignore = "system tier: needs a mount"]
fn generic_options_apply_at_mount_and_at_remount() {
    run(r#"
        read_moves_atime() {
            touch -a -d @1000 "$2"
            "$1" "$2"
            "$WEFT" sync "$M"
            test "$(stat --cached=never -c %X "$2")" != 1000
        }

        mount -f -t fuse.weft "$WEFT_CONNECT" "$M"
        fails flags
        fails mount -f -t fuse.weft "$WEFT_CONNECT" "$M" -o timeout=never

        mount -N $$ -t fuse.weft "http://$WEFT_CONNECT/" "$M" -o nodiratime,nosymfollow,sync,lazytime
        flags | grep nosuid,nodev,nodiratime,relatime,nosymfollow,sync
        mkdir "$M/dir"
        exec 3>"$M/file"
        echo durable >&3
        test "$("$WEFT" cat /file)" = durable
        ln -s file "$M/link"
        fails cat "$M/link"
        read_moves_atime cat "$M/file"
        fails read_moves_atime ls "$M/dir"

        fails mount -o remount,ro "$M"
        exec 3>&-
        mount -o remount,ro,noexec "$M"
        flags | grep ^ro,nosuid,nodev,noexec,nodiratime
        fails touch "$M/new"

        mount -o remount,rw,diratime,symfollow,async,suid "$M"
        flags | grep ^rw,nosuid,nodev,noexec,relatime,user_id
        cat "$M/link"
        read_moves_atime ls "$M/dir"

        mount -o remount,noatime "$M"
        fails read_moves_atime cat "$M/file"
        umount -N $$ -c "$M"
        fails flags
    "#);
}
