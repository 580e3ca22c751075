//! Permission checks, exercised by processes of other users.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

use crate::Rig;

/// Runs a shell command as user and group 4000, with the given supplementary groups.
fn as_user(groups: &str, command: &str) -> bool {
    let groups = format!("--groups={groups}");
    let output = Command::new("setpriv")
        .args(["--reuid=4000", "--regid=4000", &groups, "sh", "-c", command])
        .output()
        .expect("run setpriv");
    output.status.success()
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn mode_bits_and_supplementary_groups_control_access() {
    let rig = Rig::start(1).await;
    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    chown(&dir, Some(0), Some(4321)).unwrap();
    set_mode(&dir, 0o770);
    let write = format!("echo x > {}/file && cat {0}/file", dir.display());
    assert!(!as_user("4000", &write));
    assert!(as_user("4321", &write));
    let file = dir.join("file");
    assert_eq!((file.metadata().unwrap().uid(), file.metadata().unwrap().gid()), (4000, 4000));
    set_mode(&file, 0o400);
    chown(&file, Some(0), Some(0)).unwrap();
    assert!(!as_user("4321", &format!("cat {}", file.display())));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn creator_of_a_read_only_file_can_write_through_its_descriptor() {
    let rig = Rig::start(1).await;
    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    chown(&dir, Some(4000), Some(4000)).unwrap();
    let script = format!("cd {} && umask 333 && echo made > file && cat file", dir.display());
    assert!(as_user("4000", &script));
    assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "made\n");
    assert_eq!(mode(&dir.join("file")), 0o444);
    // An open descriptor stays writable after write permission is removed.
    let script = format!("cd {} && exec 5> other && chmod 0 other && echo late >&5", dir.display());
    assert!(as_user("4000", &script));
    assert_eq!(fs::read_to_string(dir.join("other")).unwrap(), "late\n");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn unprivileged_write_clears_set_id_bits() {
    let rig = Rig::start(1).await;
    let file = rig.path(0).join("file");
    for (change, left) in [("echo x >>", 0o777), ("truncate -s 3", 0o777)] {
        fs::write(&file, b"bytes").unwrap();
        set_mode(&file, 0o6777);
        assert!(as_user("4000", &format!("{change} {}", file.display())));
        assert_eq!(mode(&file), left, "{change}");
    }
    // Root opens the file and another user writes; the kernel reports the writer's privilege.
    set_mode(&file, 0o6777);
    let user = "setpriv --reuid=4000 --regid=4000 --clear-groups";
    let script = format!("{user} sh -c 'echo x >&5' 5<>{}", file.display());
    assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
    assert_eq!(mode(&file), 0o777);
    set_mode(&file, 0o6777);
    fs::write(&file, b"root may").unwrap();
    assert_eq!(mode(&file), 0o6777);
    chown(&file, Some(4000), Some(4000)).unwrap();
    assert_eq!(mode(&file), 0o777);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn changing_data_without_cap_fsetid_clears_set_id_bits() {
    const ROOT: &str = "setpriv --bounding-set -fsetid --inh-caps -fsetid";
    const USER: &str = "setpriv --reuid 4000 --regid 4000 --clear-groups";
    let rig = Rig::start(2).await;
    // Under a write lease, the kernel caches the mode.
    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("source"), b"other").unwrap();
    chown(&dir, Some(4000), Some(4000)).unwrap();

    let changes = [
        "truncate -s 1 $0",
        ": >$0",
        "echo x >>$0",
        "fallocate -l 9000 $0",
        "fallocate -p -l 2 $0",
        r#"python3 -c "import os; os.copy_file_range(os.open(\"source\", 0), os.open(\"$0\", 1), 2)""#,
    ];
    let cases = [(ROOT, 0o6777, 0o777), (ROOT, 0o6767, 0o2767), (USER, 0o6777, 0o777), ("", 0o6777, 0o6777)];
    let mut expected = Vec::new();
    for (caller, before, after) in cases {
        for change in changes {
            let name = expected.len().to_string();
            fs::write(dir.join(&name), b"bytes").unwrap();
            set_mode(&dir.join(&name), before);

            let script = format!("{caller} sh -c '{change}' {name} && stat -c %a {name}");
            let output = Command::new("sh").args(["-c", &script]).current_dir(&dir).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{after:o}\n"), "{script}: {output:?}");
            expected.push((name, after));
        }
    }

    for (name, after) in expected {
        assert_eq!(mode(&rig.path(1).join("dir").join(&name)), after, "{name} on another mount");
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn execute_only_program_runs() {
    let rig = Rig::start(1).await;
    let program = rig.path(0).join("id");
    fs::copy("/usr/bin/id", &program).unwrap();
    set_mode(&program, 0o711);
    assert!(as_user("4000", &program.display().to_string()));
    assert!(!as_user("4000", &format!("cat {}", program.display())));
    // The mount is `nosuid`, so set-id bits have no effect.
    set_mode(&program, 0o6711);
    assert!(as_user("4000", &format!("test $({} -u) = 4000", program.display())));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn running_program_cannot_be_written_or_truncated() {
    let rig = Rig::start(1).await;
    let program = rig.path(0).join("sleep");
    fs::copy("/bin/sleep", &program).unwrap();
    let len = program.metadata().unwrap().len();
    let mut running = Command::new(&program).arg("600").spawn().unwrap();
    for cut in [false, true] {
        let open = fs::OpenOptions::new().write(true).truncate(cut).open(&program);
        assert_eq!(open.unwrap_err().raw_os_error(), Some(libc::ETXTBSY));
    }
    assert_eq!(program.metadata().unwrap().len(), len);
    assert!(running.try_wait().unwrap().is_none());
    running.kill().unwrap();
    running.wait().unwrap();
    fs::OpenOptions::new().write(true).truncate(true).open(&program).unwrap();
    assert_eq!(program.metadata().unwrap().len(), 0);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn acl_set_by_a_non_member_clears_setgid() {
    let rig = Rig::start(1).await;
    let file = rig.path(0).join("file");
    fs::write(&file, b"x").unwrap();
    chown(&file, Some(4000), Some(4321)).unwrap();
    // Each ACL names a different user, because `setfacl` skips an ACL that is unchanged.
    for (groups, user, left) in [("4321", 5000, 0o2775), ("4000", 5001, 0o775)] {
        set_mode(&file, 0o2775);
        assert!(as_user(groups, &format!("setfacl -m u:{user}:r {}", file.display())));
        assert_eq!(mode(&file), left, "by a member of {groups}");
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system tier: needs a mount"]
async fn acl_set_by_root_without_cap_fsetid_clears_setgid() {
    let rig = Rig::start(1).await;
    let dir = rig.path(0).join("dir");
    fs::create_dir(&dir).unwrap();
    chown(&dir, Some(0), Some(4321)).unwrap();
    set_mode(&dir, 0o2770);
    for (without, entry, left) in
        [("-kill", "u:1:r", 0o2770), ("-fsetid", "d:u:2:r", 0o2770), ("-fsetid", "u:3:r", 0o770)]
    {
        let args = ["--bounding-set", without, "--inh-caps", without, "setfacl", "-m", entry];
        assert!(Command::new("setpriv").args(args).arg(&dir).status().unwrap().success());
        assert_eq!(mode(&dir), left, "{entry} with {without}");
    }
    rig.stop().await;
}
