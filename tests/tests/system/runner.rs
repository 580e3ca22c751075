//! `tests/runner.sh`, which starts every test.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

#[test]
fn a_log_file_keeps_the_output_of_a_failed_test() {
    let dir = tempfile::tempdir().unwrap();
    let (binary, log) = (dir.path().join("deps/failing"), dir.path().join("log"));
    fs::create_dir(dir.path().join("deps")).unwrap();
    fs::write(&binary, "#!/bin/sh\ncase $* in *--list) echo 'one: test' ;; *) echo the cause; exit 1 ;; esac\n")
        .unwrap();
    fs::set_permissions(&binary, Permissions::from_mode(0o755)).unwrap();
    for flag in ["--nocapture", "--quiet"] {
        let file = File::create(&log).unwrap();
        let mut runner = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/runner.sh"));
        runner.arg(&binary).arg(flag).env_remove("NEXTEST").stdout(file.try_clone().unwrap()).stderr(file);
        assert!(!runner.status().unwrap().success());
        let text = fs::read_to_string(&log).unwrap();
        assert!(text.contains("the cause\n") && text.contains("0 passed; 1 failed"), "{flag}: {text}");
    }
}
