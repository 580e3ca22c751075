//! Compilers and package installers on a mount.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use weft_tests::{Cluster, run};

use crate::posix::{number, text};

/// Creates a Cargo workspace with a binary, a library and no external dependencies.
pub(crate) fn make_workspace(root: &Path) {
    let file = |path: &str, content: &str| {
        let path = root.join(path);
        fs::create_dir_all(path.parent().expect("a parent directory")).expect("create the directory");
        fs::write(path, content).expect("write the source");
    };
    file("Cargo.toml", "[workspace]\nmembers = [\"program\", \"library\"]\nresolver = \"2\"\n");
    file("library/Cargo.toml", "[package]\nname = \"library\"\nversion = \"1.0.0\"\nedition = \"2021\"\n");
    file("library/src/lib.rs", "pub fn answer() -> u32 { 42 }\n");
    let program = "[package]\nname = \"program\"\nversion = \"1.0.0\"\nedition = \"2021\"\nbuild = \"build.rs\"\n\
                   [dependencies]\nlibrary = { path = \"../library\" }\n";
    file("program/Cargo.toml", program);
    file(
        "program/build.rs",
        "fn main() { println!(\"cargo:rerun-if-changed=build.rs\"); println!(\"cargo:rustc-env=BUILT=yes\"); }\n",
    );
    file("program/src/main.rs", "fn main() { println!(\"{} {}\", env!(\"BUILT\"), library::answer()); }\n");
}

#[test]
#[ignore = "long tier: slow, and needs a mount"]
fn cargo_builds_into_the_mount() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let sources = cluster.directory().join("workspace");
    let target = mount.path.join("target");
    make_workspace(&sources);
    let build = || {
        let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
            .args(["build", "--offline", "--verbose", "--target-dir"])
            .arg(&target)
            .current_dir(&sources)
            .stdin(Stdio::null())
            .output()
            .expect("run cargo");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{said}");
        said
    };
    let program = target.join("debug/program");
    assert_eq!(build().matches("Compiling").count(), 2);
    assert_eq!(run(text(&program), &[]), "yes 42\n");
    // Cargo decides freshness by mtime.
    assert_eq!(build().matches("Fresh").count(), 2);
    fs::write(sources.join("library/src/lib.rs"), "pub fn answer() -> u32 { 43 }\n").expect("change the library");
    build();
    assert_eq!(run(text(&program), &[]), "yes 43\n");
    mount.unmount();
}

/// Writes a wheel of `argv[2]` modules directly, without build tools.
const MAKE_WHEEL: &str = r#"
import sys, zipfile
count, info = int(sys.argv[2]), "sample-1.0.dist-info/"
names = [f"m{n}" for n in range(count)]
files = {f"sample/{name}.py": f"NUMBER = {n}\n" for n, name in enumerate(names)}
files["sample/__init__.py"] = "".join(f"from . import {name}\n" for name in names) + \
    "TOTAL = sum(module.NUMBER for name, module in list(globals().items()) if name.startswith('m'))\n"
files[info + "METADATA"] = "Metadata-Version: 2.1\nName: sample\nVersion: 1.0\n"
files[info + "WHEEL"] = "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
files[info + "RECORD"] = "".join(f"{name},,\n" for name in [*files, info + "RECORD"])
with zipfile.ZipFile(sys.argv[1], "w") as wheel:
    for name, text in files.items():
        wheel.writestr(name, text)
"#;

/// `WEFT_FILES=3000` for more modules.
#[test]
#[ignore = "long tier: creates a virtual environment with pip"]
fn python_compiles_and_installs_on_the_mount() {
    let mut cluster = Cluster::start(3);
    let mut mount = cluster.mount();
    let modules = number("WEFT_FILES", 200);
    let wheel = cluster.directory().join("sample-1.0-py3-none-any.whl");
    run("python3", &["-c", MAKE_WHEEL, text(&wheel), &modules.to_string()]);
    let installed = mount.path.join("installed");
    let pip =
        ["-m", "pip", "install", "--quiet", "--no-index", "--disable-pip-version-check", "--root-user-action=ignore"];
    // The second run overwrites the first installation.
    for more in [vec![], vec!["--upgrade"]] {
        run("python3", &[&pip[..], &more, &["--target", text(&installed), text(&wheel)]].concat());
        let total =
            format!("import sys; sys.path.insert(0, {:?}); import sample; print(sample.TOTAL)", text(&installed));
        assert_eq!(run("python3", &["-c", &total]), format!("{}\n", modules * (modules - 1) / 2));
    }
    let copy = mount.path.join("copy");
    run("cp", &["-r", text(&installed.join("sample")), text(&copy)]);
    run("find", &[text(&copy), "-name", "*.pyc", "-delete"]);
    run("python3", &["-m", "compileall", "-q", "-j", "2", text(&copy)]);
    assert_eq!(run("find", &[text(&copy), "-name", "*.pyc"]).lines().count() as u64, modules + 1);
    mount.unmount();
}
