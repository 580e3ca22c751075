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
    let wheels = shell.directory.join("wheels");
    let cache = shell.directory.join("uv");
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
    shell.fails("sed -i 's/greeting/greeting>=2/' pyproject.toml; weft env publish uv.lock /envs/e", "out of date");
}

#[test]
#[ignore = "system tier: needs Python"]
fn an_environment_is_what_was_published_whatever_the_machine_and_earlier_runs() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell().with_programs(&uv());
    let shell = shell.clone().with("UV_OFFLINE", "1").with("UV_CACHE_DIR", shell.directory.join("uv"));
    shell.run(WHEEL);
    shell.fails("echo '-r more/base.txt' >requirements.txt; weft env publish requirements.txt /e", "more/base.txt");

    shell.run("mkdir more; echo ./wheels/greeting-1.0-py3-none-any.whl >more/base.txt");
    let published = shell.json("weft env publish requirements.txt /e --json");
    assert_eq!(published["file_count"], 3);
    assert_eq!(published["python"], shell.run("uv python find --show-version | cut -d. -f1,2"));

    let greet = "weft env run /e@1 -- python -m greeting";
    assert_eq!(
        shell.run(&format!("uv venv -q other; UV_PYTHON=$PWD/other/bin/python UV_SYSTEM_PYTHON=1 {greet}")),
        "hello"
    );
    shell.fails("other/bin/python -m greeting", "No module");
    for change in ["uv pip uninstall greeting", r#"sh -c 'sed s/hello/hallo/ $0 >edited; cat edited >$0' $greeting"#] {
        let find = "greeting=$(echo .cache/envs/*/lib/*/site-packages/greeting.py)";
        assert_eq!(shell.run(&format!("{find}; weft env run /e@1 -- {change}; {greet}")), "hello", "{change}");
    }

    // The same files with another interpreter are another environment.
    shell.fails("weft env publish requirements.txt /e --python 3.99; weft env run /e@2 -- true", "3.99");
    assert_eq!(
        shell.json("echo 3.9.18 >.python-version; weft env publish requirements.txt /e --json")["python"],
        "3.9.18"
    );

    shell.run(
        "mkdir bin m; touch m/MLmodel; printf '#!/usr/bin/python3\\n' | tee bin/mlflow >bin/uvicorn; chmod +x bin/*",
    );
    shell.run("weft model publish m /m --env /e@1; echo '{}' >empty.ipynb");
    for (command, tool) in [
        ("model serve /m --listen :0", "mlflow"),
        ("model serve /m --listen :0 -- uvicorn", "uvicorn"),
        ("report publish empty.ipynb /r --execute --env /e@1", "papermill"),
    ] {
        shell.fails(&format!("PATH=$PWD/bin:$PATH weft {command}"), &format!("the environment lacks {tool}"));
    }
}

#[test]
#[ignore = "long tier: installs R from conda-forge, and needs micromamba"]
fn the_guide_runs_r_from_a_conda_file_and_from_its_lock_file() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell();
    let guide = include_str!("../../../../docs/guide/environments.md");
    assert!(shell.run(&guide_code(guide, "bash", "/".as_ref())).ends_with("45"));

    let home = "weft env run /envs/r -- Rscript -e 'cat(R.home())'";
    let first = shell.run(&format!("{home} 2>&1"));
    assert!(first.starts_with(shell.directory.join(".cache/envs").to_str().unwrap()), "{first}");

    shell
        .run(&format!("micromamba env export --explicit --prefix {first}/../.. | sed 's/$/\\r/' >conda-linux-64.lock"));
    let second = shell.run(&format!("weft env publish conda-linux-64.lock /envs/r >&2; {home}"));
    assert!(second != first && second.ends_with("/lib/R"), "{second}");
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
    let image = r#"{"cell_type":"markdown","metadata":{},"source":"![p](pic.png)"}"#.to_string();
    let values = cell("", "print(f'week is {1200 // week}', [zip, dry])");
    let cells = [cell(r#""parameters""#, "week = zip = dry = 1"), values, image].join(",");
    let kernel = r#"{"kernelspec":{"name":"elsewhere","language":"python","display_name":"x"}}"#;
    let notebook = format!(r#"{{"nbformat":4,"nbformat_minor":4,"metadata":{kernel},"cells":[{cells}]}}"#);
    std::fs::write(shell.directory.join("weekly.ipynb"), notebook).unwrap();
    shell.run("echo picture >pic.png; weft put weekly.ipynb pic.png /");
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

    // A kernel of the same name in the user's home must not run it.
    shell.run(r#"mkdir -p home/kernels/python3; echo '{"argv": ["false"]}' >home/kernels/python3/kernel.json"#);
    let options = "--execute --param zip=01234 --param dry=false --env /envs/reports";
    shell.run(&format!("JUPYTER_PATH=$PWD/home weft report publish weft:/weekly.ipynb /reports/weekly {options}"));
    shell.run(r#"grep -qF "['01234', False]" $A/reports/weekly/2/weekly.ipynb"#);
    shell.run("for page in $A/reports/weekly/?/index.html; do grep -q $(base64 pic.png) $page; ! grep require.min $page; done");
}
