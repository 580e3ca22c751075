//! Arguments of `weft model`, `dataset`, `env`, `report` and `lineage`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use weft_client::governance::Expr;
use weft_dataops::release::{Ref, Reference};
use weft_dataops::serve::Routes;

use super::governance::expression;
use super::values::{duration, listen_address};

#[derive(Debug, Subcommand)]
pub(crate) enum ModelCommand {
    #[command(flatten)]
    Common(DatasetCommand),
    /// Serve a model's aliases over HTTP, and follow them without a failed request
    ///
    /// One model server runs for each version, from a verified local copy and in the model's environment. When an alias
    /// moves, the new version gets traffic once it is ready, and the old one is drained. The endpoint has neither TLS
    /// nor authentication.
    #[command(after_help = "\
Examples:
  weft model serve /models/churn --listen 127.0.0.1:8000                  an MLflow model
  weft model serve /models/churn --listen :8000 --route champion=90,challenger=10
  weft model serve /models/churn --listen :8000 --ready /health -- python {dir}/server.py {port}

Responses have the header Weft-Model-Version. Requests with the same Weft-Route-Key header take the same route.
/metrics counts requests, errors and latency by version.")]
    Serve(ServeArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum DatasetCommand {
    /// Publish a file or directory as the next version
    ///
    /// The version appears whole and immutable, at PATH/VERSION on every mount. Files that the previous version has are
    /// not uploaded again. The git commit of the working directory is recorded.
    #[command(after_help = "\
Examples:
  weft dataset publish weft:/data/sales /datasets/sales -m 'March export'
  weft env publish uv.lock /envs/train
  weft model publish out/ /models/churn --input /datasets/sales@latest --env /envs/train@latest \\
      --param depth=6 --metric auc=0.91 --alias challenger")]
    Publish(Box<PublishArgs>),
    #[command(flatten)]
    Other(ReleaseCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum EnvCommand {
    #[command(flatten)]
    Common(DatasetCommand),
    /// Run a command in a published Python environment
    ///
    /// uv builds the lock file (uv.lock, pylock.toml or requirements.txt) once, into ~/.cache/weft or WEFT_CACHE_DIR.
    /// With --json and no command, prints where the environment is.
    #[command(after_help = "Example:\n  weft env run /envs/train@3 -- python train.py")]
    Run {
        #[arg(value_name = "PATH@REF")]
        env: Reference,
        /// The program and its arguments
        #[arg(last = true, required_unless_present = "json")]
        command: Vec<OsString>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ReportCommand {
    /// Publish HTML or Markdown, or run a notebook and publish the result
    #[command(after_help = "\
Examples:
  weft report publish summary.html /reports/churn --input /models/churn@champion
  weft report publish weekly.ipynb /reports/weekly --execute --param week=12 --env /envs/reports@latest")]
    Publish {
        #[command(flatten)]
        publish: Box<PublishArgs>,
        /// Run SOURCE with papermill and the parameters, in --env if given, and publish it with index.html
        #[arg(long)]
        execute: bool,
    },
    #[command(flatten)]
    Other(ReleaseCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ReleaseCommand {
    /// Compare the versions of a path by their metrics, or list the paths below a directory
    #[command(after_help = "Examples:\n  weft model list\n  weft model list /models/churn --sort auc")]
    List {
        /// A path in the cluster
        #[arg(default_value = "/")]
        path: String,
        /// Order the versions by this metric, highest first
        #[arg(long, value_name = "METRIC")]
        sort: Option<String>,
    },
    /// Show a version: its inputs, environment, git commit, parameters and metrics
    #[command(after_help = "Example:\n  weft model show /models/churn@champion")]
    Show {
        /// REF is a version, an alias, or `latest`, the default
        #[arg(value_name = "PATH@REF")]
        release: Reference,
    },
    /// Show who published, promoted, rolled back and retired what, and when
    #[command(after_help = "Example:\n  weft model history /models/churn")]
    History {
        /// A path in the cluster
        path: String,
    },
    /// Show the files, parameters and metrics that differ between two versions
    #[command(after_help = "Example:\n  weft model diff /models/churn@champion /models/churn@latest")]
    Diff {
        /// The older version
        #[arg(value_name = "PATH@A")]
        from: Reference,
        /// The newer version
        #[arg(value_name = "PATH@B")]
        to: Reference,
    },
    /// Copy a version to this machine, and verify it
    #[command(after_help = "Example:\n  weft model get /models/churn@champion ./churn")]
    Get {
        /// REF is a version, an alias or `latest`
        #[arg(value_name = "PATH@REF")]
        release: Reference,
        /// A new or empty directory
        dir: PathBuf,
    },
    /// Check a version, or a local copy of it, against the SHA-256 sums of its manifest
    #[command(after_help = "\
Examples:
  weft model verify /models/churn@7
  weft model verify /models/churn@7 ./churn

The exit code is 1 if a file is missing, changed or unexpected.")]
    Verify {
        /// REF is a version, an alias or `latest`
        #[arg(value_name = "PATH@REF")]
        release: Reference,
        /// A local copy to check
        dir: Option<PathBuf>,
    },
    /// Point an alias to a version, or remove it
    #[command(after_help = "\
Examples:
  weft model alias /models/churn champion 7
  weft model alias /models/churn champion 8 --expect 7       unless somebody else has moved it
  weft model alias /models/churn challenger --remove")]
    Alias {
        /// A path in the cluster
        path: String,
        /// The alias, such as champion
        name: String,
        /// A version, or another alias
        #[arg(required_unless_present = "remove")]
        version: Option<Ref>,
        /// Fail unless the alias points to this version now; 0 if it must not exist
        #[arg(long, value_name = "VERSION")]
        expect: Option<u64>,
        /// Remove the alias
        #[arg(long, alias = "delete", conflicts_with = "version")]
        remove: bool,
    },
    /// Undo the last move of an alias. Repeat it to go further back
    #[command(after_help = "Example:\n  weft model rollback /models/churn champion")]
    Rollback {
        /// A path in the cluster
        path: String,
        /// The alias, such as champion
        name: String,
    },
    /// Let only approvers move an alias; without one, list the protected aliases
    ///
    /// The path's owner and the roles admin and governance may protect an alias. After that, only its approvers and
    /// those roles change the protection. Approvers need no write permission on the path.
    #[command(after_help = "\
Examples:
  weft model protect /models/churn champion --approvers 'g:ops | u:maria'
  weft model protect /models/churn
  weft model protect /models/churn champion --remove")]
    #[command(group(clap::ArgGroup::new("change").args(["approvers", "remove"]).requires("alias")))]
    Protect {
        /// A path in the cluster
        path: String,
        /// The alias, such as champion. It need not exist yet
        #[arg(requires = "change")]
        alias: Option<String>,
        /// Who may move it and decide proposals, as in `weft policy create`
        #[arg(long, value_name = "EXPR", value_parser = expression)]
        approvers: Option<Expr>,
        /// End the protection
        #[arg(long)]
        remove: bool,
    },
    /// Ask the approvers of a protected alias to point it to a version
    ///
    /// They see it in `weft access requests` and in the console. `weft access approve ID` moves the alias.
    #[command(after_help = "Example:\n  weft model propose /models/churn champion 8 -m 'AUC 0.91, up from 0.88'")]
    Propose {
        /// A path in the cluster
        path: String,
        /// The alias, such as champion
        alias: String,
        /// A version, or another alias
        version: Ref,
        /// Why it should move
        #[arg(short, long, value_name = "TEXT")]
        message: String,
    },
    /// Remove a version although other releases were made from it. For the roles admin and governance
    ///
    /// Its aliases go too. The lineage of those releases then says who erased it, and when. Snapshots, pins, clones and
    /// mirrors keep their copies: this lists them.
    #[command(after_help = "\
Examples:
  weft dataset erase /datasets/sales@3 --dry-run
  weft dataset erase /datasets/sales@3 --reason 'deletion request 4711'")]
    Erase {
        /// A path with a version number
        #[arg(value_name = "PATH@VERSION", value_parser = exact_version)]
        release: (String, u64),
        /// For the audit trail
        #[arg(long, value_name = "TEXT", required_unless_present = "dry_run")]
        reason: Option<String>,
        /// Only list the affected releases, and what would still hold the bytes
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove a version that no alias and no other release needs, and free its space
    #[command(after_help = "Example:\n  weft model retire /models/churn@3")]
    Retire {
        /// A path with a version number
        #[arg(value_name = "PATH@VERSION", value_parser = exact_version)]
        release: (String, u64),
    },
    /// Remove a path whose versions are all retired, with its history
    #[command(after_help = "Example:\n  weft model delete /models/churn")]
    Delete {
        /// A path in the cluster
        path: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct PublishArgs {
    /// A local file or directory, or weft:/path in the cluster
    pub(crate) source: PathBuf,
    /// The path in the cluster that holds all versions. It is created if necessary
    pub(crate) path: String,
    /// A release, file or directory in the cluster that it was made from. A snapshot keeps files as they are now
    #[arg(long = "input", value_name = "PATH[@REF]")]
    pub(crate) inputs: Vec<String>,
    /// The published environment that it was made in, and runs in
    #[arg(long, value_name = "PATH@REF")]
    pub(crate) env: Option<Reference>,
    /// A parameter, such as depth=6
    #[arg(long = "param", value_name = "K=V", value_parser = param)]
    pub(crate) params: Vec<(String, String)>,
    /// A number to compare versions by, such as auc=0.91
    #[arg(long = "metric", value_name = "K=V", value_parser = metric)]
    pub(crate) metrics: Vec<(String, f64)>,
    /// A label
    #[arg(long = "tag", value_name = "TAG")]
    pub(crate) tags: Vec<String>,
    /// Point this alias to the new version
    #[arg(long, value_name = "NAME")]
    pub(crate) alias: Option<String>,
    /// A description
    #[arg(short, long, value_name = "TEXT")]
    pub(crate) message: Option<String>,
    /// Do not list it in the catalog
    #[arg(long)]
    pub(crate) unlisted: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// The path that holds the model's versions
    pub(crate) path: String,
    /// HOST:PORT, or :PORT for loopback. Port 0 picks a free one
    #[arg(long, value_name = "ADDR", value_parser = listen_address)]
    pub(crate) listen: String,
    /// Aliases or versions, with weights. Default: champion, or latest if there is no champion at the start
    #[arg(long, value_name = "REF=WEIGHT,..")]
    pub(crate) route: Option<Routes>,
    /// The path that answers with 2xx once a server is ready. Default: /ping, which may also be unknown to it
    #[arg(long, value_name = "PATH")]
    pub(crate) ready: Option<String>,
    /// How long a server may take to become ready
    #[arg(long, value_name = "DURATION", default_value = "5min", value_parser = duration)]
    pub(crate) start_timeout: Duration,
    /// The model server, which listens on 127.0.0.1:{port} and loads {dir}. Default: MLflow's
    #[arg(last = true)]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct LineageArgs {
    #[arg(value_name = "PATH@REF")]
    pub(crate) release: Reference,
    /// Show what was made from it
    #[arg(long)]
    pub(crate) downstream: bool,
    #[arg(long, value_enum, default_value_t = LineageFormat::Tree)]
    pub(crate) format: LineageFormat,
    /// The same as --format json
    #[arg(long, conflicts_with = "format")]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LineageFormat {
    /// Indented text
    Tree,
    /// Nodes and edges
    Json,
    /// For Graphviz
    Dot,
    /// One run event on each line
    Openlineage,
}

fn param(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.trim().is_empty() => Ok((name.trim().into(), value.into())),
        _ => Err("expected NAME=VALUE".into()),
    }
}

fn metric(text: &str) -> Result<(String, f64), String> {
    let (name, value) = param(text)?;
    match value.trim().parse::<f64>() {
        Ok(number) if number.is_finite() => Ok((name, number)),
        _ => Err(format!("the metric {name} is not a number such as 0.91: use --param for other values")),
    }
}

fn exact_version(text: &str) -> weft_dataops::Result<(String, u64)> {
    text.parse::<Reference>()?.exact()
}

#[cfg(test)]
mod tests {
    use super::super::tests::parse;

    #[test]
    fn usage_errors_name_the_cause() {
        let said = |line: &str| parse(&line.split(' ').collect::<Vec<_>>()).unwrap_err().to_string();
        for value in ["high", "0,91", "nan", "inf", "91%", ""] {
            assert!(said(&format!("model publish a /b --metric auc={value}")).contains("auc is not a number"));
        }
        assert!(said("model publish a /b --param depth").contains("NAME=VALUE"));
        assert!(said("dataset retire /b@latest").contains("/b@3"));
        assert!(said("model publish a /b --execute").contains("--execute"));
        assert!(said("model serve /b --listen :1 --route a=x").contains("champion=90"));
    }

    #[test]
    fn every_kind_takes_json_anywhere() {
        for line in ["model --json list", "report show /a@1 --json", "env run /a --json", "dataset publish a /b --json"]
        {
            assert!(parse(&line.split(' ').collect::<Vec<_>>()).is_ok(), "{line}");
        }
    }
}
