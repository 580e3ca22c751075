//! Environments and reports.

use weft_tests::tools::uv;
use weft_tests::{Cluster, guide_code};

/// Builds a wheel of the module `greeting`, so that no package index is needed.
const WHEEL: &str = r#"
mkdir -p wheels wheel/greeting-1.0.dist-info; cd wheel; echo 'print("hello")' >greeting.py; cd greeting-1.0.dist-info
printf 'Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n' >METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >WHEEL; touch RECORD; cd ..
python3 -m zipfile -c ../wheels/greeting-1.0-py3-none-any.whl *
"#;

#[test]
#[ignore = "system tier: needs Python"]
fn each_kind_of_lock_file_is_built_once_and_runs_a_command() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell().with_programs(&uv());
    let (wheels, cache) = (shell.directory.join("wheels"), shell.directory.join("uv"));
    let shell = shell.with("UV_OFFLINE", "1").with("UV_FIND_LINKS", wheels).with("UV_CACHE_DIR", cache);
    shell.run(WHEEL);
    shell.run(
        r#"printf '\xef\xbb\xbfgreeting==1.0\r\n' >requirements.txt
        printf '[project]\nname = "p"\nversion = "0"\nrequires-python = ">=3.8"\ndependencies = ["greeting"]\n' >pyproject.toml
        uv lock --quiet --no-index; uv export --quiet --frozen --no-emit-project -o pylock.toml"#,
    );
    for lock in ["requirements.txt", "uv.lock", "pylock.toml"] {
        shell.run(&format!("weft env publish {lock} /envs/e"));
        assert_eq!(shell.run("weft env run /envs/e@latest -- python -m greeting"), "hello", "{lock}");
    }
    // A cached environment needs no uv, and the exit code is the command's.
    assert_eq!(shell.run("w=$(command -v weft); PATH= $w env run /envs/e@1 -- python -c 'exit(7)' || echo $?"), "7");
    shell.fails("weft env run /envs/e@1 -- none-such", "run none-such");
    shell.fails(
        "echo none-such >requirements.txt; weft env publish requirements.txt /envs/e; weft env run /envs/e -- true",
        "uv failed",
    );
    shell.fails("weft env publish wheel /envs/e; weft env run /envs/e -- true", "no uv.lock");
}

#[test]
#[ignore = "long tier: installs Jupyter, and needs skopeo"]
fn the_guide_runs_a_notebook_and_skopeo_reads_an_image() {
    let mut cluster = Cluster::start(1);
    let mount = cluster.mount();
    let shell = cluster.shell().with_programs(&uv()).with("A", &mount.path);
    let cell = |tags: &str, code: &str| {
        format!(
            r#"{{"cell_type":"code","metadata":{{"tags":[{tags}]}},"source":"{code}","outputs":[],"execution_count":null}}"#
        )
    };
    let cells = [cell(r#""parameters""#, "week = 1"), cell("", "print(f'week is {1200 // week}')")].join(",");
    let kernel = r#"{"kernelspec":{"name":"elsewhere","language":"python","display_name":"x"}}"#;
    let notebook = format!(r#"{{"nbformat":4,"nbformat_minor":4,"metadata":{kernel},"cells":[{cells}]}}"#);
    std::fs::write(shell.directory.join("weekly.ipynb"), notebook).unwrap();
    shell.run("echo '# Summary' >summary.md; tar cf layer.tar summary.md; skopeo copy tarball:layer.tar oci:image:v1");
    let said = shell.run(&guide_code(include_str!("../../../../docs/guide/environments.md"), "sh", &mount.path));
    assert!(said.contains("\"Layers\""), "{said}");
    shell.run("grep -q 'week is 100' $A/reports/weekly/1/index.html $A/reports/weekly/1/weekly.ipynb");
    shell.run("skopeo copy oci:$A/envs/image/@latest:v1 dir:copy");
    shell.fails(
        "weft report publish weekly.ipynb /reports/weekly --execute --param week=0 --env /envs/reports",
        "ZeroDivision",
    );
    assert_eq!(shell.run("ls $A/reports/weekly | xargs"), "1 @latest");
}
