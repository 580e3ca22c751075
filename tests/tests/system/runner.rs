//! `tests/runner.sh` and `tests/queue.sh`, which start every test.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

/// Stands in for a test binary. The test `fails` fails, `hangs` never ends, and two others are ignored.
const HARNESS: &str = r#"#!/bin/sh
case $* in
"--ignored --list") printf '%s: test\n' heavy mounts ;;
*--list) printf '%s: test\n' $TESTS ;;
"--exact --color never"*)
    echo 'test heavy ... ignored, long tier: slow'
    echo 'test mounts ... ignored, system tier: needs a mount' ;;
"--exact fails"*) echo the cause; exit 1 ;;
"--exact hangs"*) sleep 600 ;;
*) echo "$2 in $PWD with $TESTS" >>"$RAN" ;;
esac
"#;

const OUT: &str = "build/package/hash/out";

/// A directory with the harness as `one` and `two`, where Cargo would put them.
fn target() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"touch ran; mkdir -p "$1"; cd "$1"; printf %s "$0" | tee one >two; chmod +x one two"#;
    assert!(Command::new("sh").args(["-c", script, HARNESS, OUT]).current_dir(&dir).status().unwrap().success());
    dir
}

/// Runs a script that has `$TOOLS` and `$OUT`, with a log file as its output. Returns its success and the log.
fn run(dir: &Path, script: &str) -> (bool, String) {
    let log = dir.join("log");
    let file = File::create(&log).unwrap();

    let mut shell = Command::new("bash");
    shell.args(["-ec", script]).current_dir(dir).env_remove("NEXTEST");
    shell.env("TOOLS", env!("CARGO_MANIFEST_DIR")).env("OUT", dir.join(OUT)).env("RAN", dir.join("ran"));
    let status = shell.stdout(file.try_clone().unwrap()).stderr(file).status().unwrap();

    (status.success(), fs::read_to_string(log).unwrap())
}

#[test]
fn a_log_file_keeps_the_output_of_a_failed_test() {
    let dir = target();
    for flag in ["--nocapture", "--quiet"] {
        let (passed, log) = run(dir.path(), &format!(r#"TESTS=fails "$TOOLS/runner.sh" "$OUT/one" {flag}"#));
        assert!(!passed && log.contains("the cause\n") && log.contains("0 passed; 1 failed"), "{flag}: {log}");
    }
}

#[test]
fn a_test_that_hangs_fails_at_the_limit() {
    let (passed, log) = run(target().path(), r#"TESTS=hangs WEFT_TEST_TIMEOUT_S=1 "$TOOLS/runner.sh" "$OUT/one""#);
    assert!(!passed && log.contains("timed out after 1 s") && log.contains("0 passed; 1 failed"), "{log}");
}

#[test]
fn ignored_tests_are_reported_with_their_reasons_and_never_as_passed() {
    let dir = target();
    for flag in ["--nocapture", "--quiet"] {
        let script = format!(r#"TESTS="heavy mounts plain" "$TOOLS/runner.sh" "$OUT/one" {flag}"#);
        let (passed, log) = run(dir.path(), &script);
        assert!(passed && log.contains("1 passed; 0 failed; 2 ignored"), "{flag}: {log}");
        assert!(log.contains("test mounts ... ignored, system tier: needs a mount"), "{flag}: {log}");
    }
}

#[test]
fn one_queue_runs_a_tier_of_several_binaries_each_in_its_own_environment() {
    let dir = target();
    let script = r#"mkdir queue a b; export WEFT_TEST_TIER=system WEFT_TEST_QUEUE=$PWD/queue
        (cd a; TESTS="heavy mounts plain" "$TOOLS/runner.sh" "$OUT/one")
        (cd b; TESTS=mounts "$TOOLS/runner.sh" "$OUT/two")
        test ! -s ran
        "$TOOLS/queue.sh" queue"#;

    let (passed, log) = run(dir.path(), script);
    assert!(passed && log.contains("2 passed; 0 failed; 0 ignored"), "{log}");

    let root = dir.path().display();
    let expected = format!("mounts in {root}/a with heavy mounts plain\nmounts in {root}/b with mounts\n");
    assert_eq!(fs::read_to_string(dir.path().join("ran")).unwrap(), expected);
}
