//! A user's shell beside a test cluster, for tests that are best written as commands, and for the guides.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::Cluster;

/// Runs bash scripts in one directory, with `weft` on the path and connected to a cluster.
#[derive(Clone)]
pub struct Shell {
    /// The working directory.
    pub directory: PathBuf,
    variables: Vec<(String, std::ffi::OsString)>,
    path: Vec<PathBuf>,
}

/// Third-party programs must not report usage, or look for cloud credentials.
const OFFLINE: [(&str, &str); 7] = [
    ("AWS_EC2_METADATA_DISABLED", "true"),
    ("DO_NOT_TRACK", "true"),
    ("HF_HUB_DISABLE_TELEMETRY", "1"),
    ("HF_HUB_OFFLINE", "1"),
    ("MLFLOW_DISABLE_TELEMETRY", "true"),
    ("SPARK_LOCAL_IP", "127.0.0.1"),
    ("UV_PYTHON_DOWNLOADS", "never"),
];

impl Cluster {
    /// A shell in a new directory, with a cache of its own.
    pub fn shell(&self) -> Shell {
        let directory = tempfile::tempdir_in(self.directory()).expect("a working directory").keep();
        let set = |(name, value): (&std::ffi::OsStr, Option<&std::ffi::OsStr>)| {
            Some((name.to_str()?.to_string(), value?.to_os_string()))
        };
        let variables = self.command().get_envs().filter_map(set).collect();
        let path = vec![self.binary.parent().expect("the binary's directory").into()];
        let shell =
            Shell { directory: directory.clone(), variables, path }.with("WEFT_CACHE_DIR", directory.join(".cache"));
        OFFLINE.iter().fold(shell, |shell, (name, value)| shell.with(name, value))
    }
}

impl Shell {
    /// Sets a variable.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl AsRef<std::ffi::OsStr>) -> Shell {
        self.variables.push((name.into(), value.as_ref().into()));
        self
    }

    /// Puts a directory on the path.
    #[must_use]
    pub fn with_programs(mut self, directory: &Path) -> Shell {
        self.path.push(directory.into());
        self
    }

    /// A script that stops at the first command that fails.
    pub fn command(&self, script: &str) -> Command {
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths(self.path.iter().cloned().chain(std::env::split_paths(&inherited)));
        let mut command = Command::new("bash");
        command.args(["-euo", "pipefail", "-c", script]).current_dir(&self.directory).stdin(Stdio::null());
        command
            .env_remove("WEFT_CREDENTIAL")
            .envs(self.variables.iter().cloned())
            .env("PATH", path.expect("a valid path"));
        command
    }

    /// Runs a script, and returns its standard output without the final newline.
    ///
    /// # Panics
    /// It fails.
    pub fn run(&self, script: &str) -> String {
        let output = self.command(script).output().expect("run bash");
        let said = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}\n{said}\n{errors}");
        said.trim_end().into()
    }

    /// Runs a script that prints JSON.
    ///
    /// # Panics
    /// It fails, or prints something else.
    pub fn json(&self, script: &str) -> serde_json::Value {
        serde_json::from_str(&self.run(script)).expect("JSON")
    }

    /// Runs pytest on the files of a directory that a shell pattern names, and prints its summary.
    ///
    /// # Panics
    /// A test fails.
    pub fn pytest(&self, directory: &str, files: &str) {
        let script = format!(r#"python3 -m pytest -q -p no:cacheprovider --tb short "$TESTS"/{files}"#);
        // Container images often disable bytecode, and each process would then compile all that it imports.
        let said = self.clone().with("TESTS", directory).with("PYTHONDONTWRITEBYTECODE", "").run(&script);
        crate::say(&format!("{files}: {}", said.lines().last().unwrap_or_default()));
    }

    /// Runs a script that must fail, with `cause` in its output.
    ///
    /// # Panics
    /// It does not.
    pub fn fails(&self, script: &str, cause: &str) {
        let output = self.command(script).output().expect("run bash");
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!output.status.success() && said.contains(cause), "{script}\nshould fail with {cause:?}:\n{said}");
    }
}

/// What a command took.
pub struct Measured {
    /// Wall-clock time.
    pub seconds: f64,
    /// Its largest resident set.
    pub peak_mib: u64,
}

/// Runs one command under GNU time.
///
/// # Panics
/// It fails.
pub fn measure(shell: &Shell, command: &str) -> Measured {
    let started = std::time::Instant::now();
    let peak_kib = shell.run(&format!("command time -f %M -o .peak {command} >/dev/null; cat .peak"));
    Measured { seconds: started.elapsed().as_secs_f64(), peak_mib: peak_kib.parse::<u64>().expect("a number") >> 10 }
}

/// The code blocks of a guide in one language, joined. `mount` stands for `/mnt/weft`.
pub fn guide_code(guide: &str, language: &str, mount: &Path) -> String {
    let fence = format!("```{language}\n");
    let blocks = guide.split(&fence).skip(1).filter_map(|block| block.split("```").next());
    blocks.collect::<String>().replace("/mnt/weft", &mount.to_string_lossy())
}
