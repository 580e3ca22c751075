//! Third-party tools from crates.io, PyPI and npm, installed once into the target directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{OPTIMISED, say};

/// A file lock for installation: tests run in parallel, in separate processes.
fn alone(tools: &Path) -> File {
    fs::create_dir_all(tools).expect("create the tools directory");
    let lock = File::create(tools.join("lock")).expect("a file to lock");
    lock.lock().expect("lock it");
    lock
}

/// The POSIX conformance suite.
pub fn pjdfstest() -> PathBuf {
    tool("pjdfstest", "0.2.2")
}

/// The file system exerciser.
pub fn fsx() -> PathBuf {
    tool("fsx", "0.3.2")
}

/// The directory that holds grpcio and its code generator.
pub fn grpcio() -> PathBuf {
    python_packages(&[
        "grpcio==1.86.1",
        "grpcio-tools==1.86.0",
        "grpcio-health-checking==1.86.0",
        "grpcio-reflection==1.86.0",
        "protobuf==7.37.1",
        "typing_extensions==4.16.0",
    ])
}

/// Where Cargo has built the running program, such as `target/debug`.
///
/// # Panics
/// The program has been moved out of it.
pub fn profile_directory() -> PathBuf {
    let program = std::env::current_exe().expect("path of the test");
    program.ancestors().find(|above| above.join("build").is_dir()).expect("the profile's directory").into()
}

/// The directory of all builds and tools.
pub fn target_directory() -> PathBuf {
    profile_directory().parent().expect("the target directory").into()
}

/// The binary of a crate at exactly this version, installed into `target/tools` on first use.
///
/// # Panics
/// It cannot be installed.
fn tool(name: &str, version: &str) -> PathBuf {
    let target = target_directory();
    // The system tier spends far more time on building a tool than on running it.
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
        // Avoid the repository's own configuration.
        .current_dir(&target)
        .env("CARGO_PROFILE_DEV_DEBUG", "false")
        .stdin(Stdio::null())
        .output()
        .expect("run cargo");
    assert!(
        output.status.success(),
        "this test needs {name} {version} from crates.io, which could not be installed; install it at {} by \
         hand\n{}",
        program.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    program
}

/// Installs PyPI packages into `target/tools` on first use, and returns the directory for `PYTHONPATH`. `packages`
/// lists `NAME==VERSION`, and must include all dependencies.
///
/// # Panics
/// They cannot be installed.
pub fn python_packages(packages: &[&str]) -> PathBuf {
    let tools = target_directory().join("tools");
    let directory = tools.join(packages.join("+"));
    let _alone = alone(&tools);
    if directory.exists() {
        return directory;
    }
    say(&format!("installing {} into {}, once", packages.join(" "), directory.display()));
    // Install under a temporary name, so that the final directory is always complete.
    let begun = tools.join("packages-begun");
    if begun.exists() {
        fs::remove_dir_all(&begun).expect("remove a partial installation");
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
        "this test needs {} from PyPI, which could not be installed; install them in {} by hand\n{}",
        packages.join(" "),
        directory.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    fs::rename(&begun, &directory).expect("rename the installation");
    directory
}

/// The directory that holds `uv`.
pub fn uv() -> PathBuf {
    python_packages(&["uv==0.13.15"]).join("bin")
}

/// The prefix in which micromamba has installed a package of conda-forge, such as `awscli=2.36.47`.
///
/// # Panics
/// It cannot be installed.
pub fn conda_package(package: &str) -> PathBuf {
    conda(package, &[])
}

/// As [`conda_package`], without its dependencies.
pub fn conda_package_alone(package: &str) -> PathBuf {
    conda(package, &["--no-deps"])
}

fn conda(package: &str, options: &[&str]) -> PathBuf {
    let tools = target_directory().join("tools");
    let prefix = tools.join(package.replace('=', "-") + &options.concat());
    let complete = prefix.join("complete");

    let _alone = alone(&tools);
    if !complete.exists() {
        say(&format!("installing {package} into {}, once", prefix.display()));
        let mut install = Command::new("micromamba");
        install.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        let output =
            install.arg(&prefix).args(options).arg(package).stdin(Stdio::null()).output().expect("run micromamba");
        assert!(output.status.success(), "cannot install {package}:\n{}", String::from_utf8_lossy(&output.stderr));
        fs::write(complete, "").expect("mark the installation as complete");
    }
    prefix
}

/// The directory in which npm has installed the packages that `package-lock.json` in `project` lists.
///
/// # Panics
/// They cannot be installed.
pub fn node_packages(project: &Path) -> PathBuf {
    let tools = target_directory().join("tools");
    let lock = fs::read(project.join("package-lock.json")).expect("read the list");
    let directory = tools.join(format!("node-packages-{:08x}", crc32fast::hash(&lock)));
    let complete = directory.join("complete");

    let _alone = alone(&tools);
    if !complete.exists() {
        say(&format!("installing the packages of {} into {}, once", project.display(), directory.display()));
        fs::create_dir_all(&directory).expect("create their directory");
        for name in ["package.json", "package-lock.json"] {
            fs::copy(project.join(name), directory.join(name)).expect("copy the list");
        }

        let mut install = Command::new("npm");
        install.args(["ci", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier"]);
        let output = install.current_dir(&directory).stdin(Stdio::null()).output().expect("run npm");
        assert!(output.status.success(), "install from npm: {}", String::from_utf8_lossy(&output.stderr));
        fs::write(complete, "").expect("mark the installation as complete");
    }
    directory
}

/// As [`python_packages`], for a file that lists them. uv installs a long list many times faster than pip.
///
/// # Panics
/// They cannot be installed.
pub fn python_requirements(list: &Path) -> PathBuf {
    let uv = uv();
    let tools = uv.ancestors().nth(2).expect("the tools directory");
    // dill pickles a module by value unless its path has this name.
    let directory =
        tools.join(format!("site-packages-{:08x}", crc32fast::hash(&fs::read(list).expect("read the list"))));
    let _alone = alone(tools);
    let complete = directory.join("complete");
    if !complete.exists() {
        say(&format!("installing {} into {}, once", list.display(), directory.display()));
        let mut install = Command::new(uv.join("uv"));
        install.args([
            "pip",
            "install",
            "--quiet",
            "--no-deps",
            "--no-python-downloads",
            "--python",
            "python3",
            "--target",
        ]);
        let output =
            install.arg(&directory).arg("--requirements").arg(list).stdin(Stdio::null()).output().expect("run uv");
        assert!(
            output.status.success(),
            "install {} from PyPI: {}",
            list.display(),
            String::from_utf8_lossy(&output.stderr)
        );
        File::create(complete).expect("note the installation");
    }
    directory
}
