//! Programs and packages of others, from crates.io and PyPI: installed once, beside what cargo builds.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{OPTIMISED, say};

/// Held while something is installed: tests run side by side, also as processes of their own.
fn alone(tools: &Path) -> File {
    fs::create_dir_all(tools).expect("a folder for tools");
    let lock = File::create(tools.join("lock")).expect("a file to lock");
    lock.lock().expect("lock it");
    lock
}

/// A program of a crate, in exactly this version: the one that was installed into `tools` of the target folder before,
/// or is now.
///
/// # Panics
/// It can't be had.
pub fn tool(name: &str, version: &str) -> PathBuf {
    let test = std::env::current_exe().expect("path of the test");
    let target = test.ancestors().nth(3).expect("target folder");
    // The quick tier spends far more time on building a tool than on running it.
    let profile = if OPTIMISED { "release" } else { "dev" };
    let root = target.join("tools").join(format!("{name}-{version}-{profile}"));
    let program = root.join("bin").join(name);
    let _alone = alone(&target.join("tools"));
    if program.exists() {
        return program;
    }
    say(&format!("installing {name} {version} into {}, once", root.display()));
    let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["install", "--quiet", "--locked", "--profile", profile, "--version", version, "--root"])
        .arg(&root)
        .arg("--target-dir")
        .arg(target.join("tools/build"))
        .arg(name)
        // The repository's settings are no concern of it.
        .current_dir(target)
        .env("CARGO_PROFILE_DEV_DEBUG", "false")
        .stdin(Stdio::null())
        .output()
        .expect("run cargo");
    assert!(
        output.status.success(),
        "this test needs {name} {version} from crates.io, which could not be installed: put it to {} by hand\n{}",
        program.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    program
}

/// Packages from PyPI in exactly these versions, `NAME==VERSION`, with all that they need among them: the folder that Python
/// is to find them in. Installed once, into `tools` of the target folder too.
///
/// # Panics
/// They can't be had.
pub fn python_packages(packages: &[&str]) -> PathBuf {
    let test = std::env::current_exe().expect("path of the test");
    let tools = test.ancestors().nth(3).expect("target folder").join("tools");
    let folder = tools.join(packages.join("+"));
    let _alone = alone(&tools);
    if folder.exists() {
        return folder;
    }
    say(&format!("installing {} into {}, once", packages.join(" "), folder.display()));
    // Under its name it is whole.
    let begun = tools.join("packages-begun");
    if begun.exists() {
        fs::remove_dir_all(&begun).expect("remove what was begun");
    }
    let output = Command::new("python3")
        .args(["-m", "pip", "install", "--quiet", "--no-deps", "--only-binary", ":all:", "--disable-pip-version-check"])
        .args(["--root-user-action=ignore", "--target"])
        .arg(&begun)
        .args(packages)
        .stdin(Stdio::null())
        .output()
        .expect("run pip");
    assert!(
        output.status.success(),
        "this test needs {} from PyPI, which could not be installed: put them to {} by hand\n{}",
        packages.join(" "),
        folder.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    fs::rename(&begun, &folder).expect("give the folder its name");
    folder
}
