//! Arguments of `weft model`, `dataset`, `env`, `report` and `lineage`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand, ValueEnum};
use weft_client::governance::Expr;
use weft_dataops::release::{Filter, Ref, Reference};
use weft_dataops::serve::{MAX_REPLICAS, Routes};

use super::governance::expression;
use super::values::{duration, listen_address};
use super::{DEFAULT_STREAMS, TlsArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum ModelCommand {
    #[command(flatten)]
    Common(DatasetCommand),
    /// Serve a model's aliases over HTTP, and follow them without a failed request
    ///
    /// Model servers run for each version, from a verified local copy and in the model's environment. When an alias
    /// moves, the new version gets traffic once it is ready, and the old one is drained. A server that exits, hangs or
    /// fails its probes is replaced.
    #[command(after_help = "\
Examples:
  weft model serve /models/churn --listen 127.0.0.1:8000                  an MLflow model
  weft model serve /models/churn --listen :8000 --route champion=90,challenger=10
  weft model serve /models/churn --listen :8000 --route stage:Production
  weft model serve /models/churn --listen :8000 --ready /health -- python {dir}/server.py {port}
  weft model serve /models/churn --listen 0.0.0.0:443 --replicas 4 --tls-cert cert.pem --tls-key key.pem --require-key
  weft model serve /models/churn --listen :8000 --shadow challenger --log-topic churn-requests

Responses have the header Weft-Model-Version. Requests with the same Weft-Route-Key header take the same route.
/metrics counts requests, errors and latency by version, and /.weft/health is the health check.")]
    Serve(Box<ServeArgs>),
}

#[derive(Debug, Subcommand)]
pub(crate) enum DatasetCommand {
    /// Publish a file or directory as the next version
    ///
    /// The version appears whole and immutable, at PATH/VERSION on every mount. Files that the previous version has are
    /// not uploaded again. The git commit of the working directory is recorded. A .weftignore file leaves out entries
    /// as a .gitignore does. A source that is itself a release passes on its description. Iceberg and
    /// Delta tables and the output of Spark's streams are published as one of their commits, also while they are written.
    #[command(after_help = "\
Examples:
  weft dataset publish weft:/data/sales /datasets/sales -m 'March export'
  weft env publish uv.lock /envs/train
  weft model publish . /models/churn --exclude .git --exclude '*.log' --dry-run
  weft model publish weft:/staging/churn@champion /models/churn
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
    /// Run a command in a published environment
    ///
    /// It is built once, into ~/.cache/weft or WEFT_CACHE_DIR: by uv from uv.lock, pylock.toml or requirements.txt, or by
    /// micromamba from environment.yml or a conda lock file. With --json and no command, prints where the environment is.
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
        #[arg(long, conflicts_with = "dry_run")]
        execute: bool,
    },
    #[command(flatten)]
    Other(ReleaseCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum ReleaseCommand {
    /// Compare the versions of a path by their parameters and metrics, or list the paths below a directory
    #[command(after_help = "\
Examples:
  weft model list
  weft model list /models/churn --sort auc
  weft model list /models/churn --where 'auc>=0.9' --where depth=6 --sort loss --ascending")]
    List(ListArgs),
    /// Show a version: its inputs, environment, git commit, parameters, metrics and annotations
    #[command(after_help = "Example:\n  weft model show /models/churn@champion")]
    Show {
        /// REF is a version, an alias, or `latest`, the default
        #[arg(value_name = "PATH@REF")]
        release: Reference,
    },
    /// Print the fixed path of a version, or its S3 URL
    ///
    /// An engine that reads many files through an alias gets a mix of two versions if the alias moves meanwhile. Give it
    /// this path instead.
    #[command(after_help = "\
Examples:
  duckdb -c \"FROM '/mnt/weft$(weft dataset path /datasets/sales@latest)/*.parquet'\"
  spark-submit job.py \"$(weft dataset path /datasets/sales@approved --s3)\"")]
    Path {
        /// REF is a version, an alias, or `latest`, the default
        #[arg(value_name = "PATH@REF")]
        release: Reference,
        /// Print s3://BUCKET/PATH
        #[arg(long)]
        s3: bool,
        /// The gateway's directory of buckets
        #[arg(long, value_name = "PATH", default_value = "/", requires = "s3")]
        buckets: String,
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
        /// Copy a dataset's weft-release.json too. Other kinds always have it
        #[arg(long)]
        manifest: bool,
    },
    /// Check a version, or a local copy of it, against the SHA-256 sums of its manifest
    #[command(after_help = "\
Examples:
  weft model verify /models/churn@7
  weft model verify /models/churn@7 ./churn

The exit code is 1 if a file is missing, changed or unexpected, or if a table in the version needs files outside it.")]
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
    #[command(visible_alias = "promote")]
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
    /// Undo the last move of an alias, passing over retired versions. Repeat it to go further back
    #[command(after_help = "Example:\n  weft model rollback /models/churn champion")]
    Rollback {
        /// A path in the cluster
        path: String,
        /// The alias, such as champion
        name: String,
        /// Fail unless the alias points to this version now, so that a repeated command goes no further
        #[arg(long, value_name = "VERSION")]
        expect: Option<u64>,
    },
    /// Add metrics, tags or a comment to a version, which itself stays sealed
    ///
    /// `show`, `list`, `diff` and the console include them. A metric takes the place of an earlier one with its name.
    /// Any reader may add a comment alone, and the servers verify its author.
    #[command(after_help = "\
Example:
  weft model annotate /models/churn@7 --metric live_auc=0.87 --tag approved -m 'One week of traffic'
  weft model comment /models/churn@7 -m 'Recall is low in the north'")]
    #[command(visible_alias = "comment")]
    #[command(group(clap::ArgGroup::new("content").required(true).multiple(true)))]
    Annotate {
        /// REF is a version, an alias or `latest`
        #[arg(value_name = "PATH@REF")]
        release: Reference,
        /// A number to compare versions by, such as live_auc=0.87
        #[arg(long = "metric", value_name = "K=V", value_parser = metric, group = "content")]
        metrics: Vec<(String, f64)>,
        /// A label
        #[arg(long = "tag", value_name = "TAG", group = "content")]
        tags: Vec<String>,
        /// A comment
        #[arg(short, long, alias = "comment", value_name = "COMMENT", group = "content")]
        message: Option<String>,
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
    /// Its aliases go too, and the same files in its run. The lineage of those releases then says who erased it, and
    /// when. Copies in snapshots, pins and clones become unreadable: this lists where their bytes remain.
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
        /// Go on although a manifest is lost. The version's files in its run may then stay
        #[arg(long, conflicts_with = "dry_run")]
        skip_unreadable: bool,
    },
    /// Remove a version that no alias and no other release needs, and free its space
    #[command(after_help = "\
Examples:
  weft model retire /models/churn@3
  weft model retire /models/churn@3 --force")]
    Retire {
        /// A path with a version number
        #[arg(value_name = "PATH@VERSION", value_parser = exact_version)]
        release: (String, u64),
        /// Go ahead although releases that are unresolved, or at another site, may need it. This is audited
        #[arg(long)]
        force: bool,
    },
    /// Retire the old versions that no alias, stage, other release or pending proposal needs
    #[command(after_help = "\
Examples:
  weft model prune /models/churn --keep 10 --dry-run
  weft model prune /models/churn --keep 3 --older-than 90d")]
    Prune {
        /// A path in the cluster
        path: String,
        /// Keep this many of the newest versions
        #[arg(long, value_name = "N")]
        keep: usize,
        /// Also keep all that were published within this time
        #[arg(long, value_name = "DURATION", value_parser = age)]
        older_than: Option<Duration>,
        /// Only list what would be retired
        #[arg(long)]
        dry_run: bool,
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
    /// A local file or directory, or weft:/path or weft:/path@REF in the cluster
    pub(crate) source: PathBuf,
    /// The path in the cluster that holds all versions. It is created if necessary
    pub(crate) path: String,
    /// What it was made from: a release, file or directory in the cluster or on a mount, or a URI such as s3://bucket/key.
    /// A snapshot keeps files as they are now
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
    /// Leave out the entries that match, as in .gitignore
    #[arg(long, value_name = "GLOB")]
    pub(crate) exclude: Vec<String>,
    /// Publish what symlinks lead to, in their place
    #[arg(short = 'L', long)]
    pub(crate) follow_symlinks: bool,
    /// For an environment: its Python version. Default: that of .python-version, or else of the interpreter in use
    #[arg(long, value_name = "VERSION")]
    pub(crate) python: Option<String>,
    /// Only check, and list the files that would be published
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// The path that holds the model's versions
    pub(crate) path: String,
    /// HOST:PORT, or :PORT for loopback. Port 0 picks a free one
    #[arg(long, value_name = "ADDR", value_parser = listen_address)]
    pub(crate) listen: String,
    /// Aliases, versions or MLflow's stages (stage:Production), with weights. Default: champion, or latest if that is
    /// unprotected and unset at the start
    #[arg(long, value_name = "REF=WEIGHT,..")]
    pub(crate) route: Option<Routes>,
    /// The path that answers with 2xx while a server is ready. Default: /ping, which may also be unknown to it
    #[arg(long, value_name = "PATH")]
    pub(crate) ready: Option<String>,
    /// How long a server may take to become ready
    #[arg(long, value_name = "DURATION", default_value = "5min", value_parser = duration)]
    pub(crate) start_timeout: Duration,
    /// How long a server may take to begin its answer, and to send each further piece. Then the caller gets 504.
    /// The request must arrive within this time too
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    pub(crate) request_timeout: Duration,
    /// The number of servers for each version
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=MAX_REPLICAS as u64))]
    pub(crate) replicas: usize,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// Callers need an access key, as `Authorization: Bearer KEY:SECRET`, and the right to read the model
    #[arg(long)]
    pub(crate) require_key: bool,
    /// Under a strict policy, let the model server listen on a port, where the users of this machine need no key
    #[arg(long)]
    pub(crate) allow_local_users: bool,
    /// Send this alias or version a copy of each request, and discard its answers
    #[arg(long, value_name = "ALIAS")]
    pub(crate) shadow: Option<Ref>,
    /// Record each request with its answer, version and latency in this topic. It is created if it is missing
    #[arg(long, value_name = "NAME")]
    pub(crate) log_topic: Option<String>,
    /// The directory of the topics
    #[arg(long, value_name = "PATH", env = "WEFT_STREAMS", default_value = DEFAULT_STREAMS)]
    pub(crate) streams: String,
    /// The model server, which listens on 127.0.0.1:{port} or the Unix socket {socket}, and loads {dir}. Default: MLflow's
    #[arg(last = true)]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// A path in the cluster
    #[arg(default_value = "/")]
    pub(crate) path: String,
    /// Only the versions for which this holds, such as 'auc>=0.9' or depth=6. Quote < and > for the shell
    #[arg(long = "where", visible_alias = "filter", value_name = "KEY=VALUE")]
    pub(crate) filters: Vec<Filter>,
    /// Only the versions with this tag
    #[arg(long = "tag", value_name = "TAG")]
    pub(crate) tags: Vec<String>,
    /// Order the versions by a metric, a parameter, version, size, time or publisher; highest first
    #[arg(long, value_name = "KEY")]
    pub(crate) sort: Option<String>,
    /// Sort with the lowest first, as for a loss
    #[arg(long, visible_alias = "reverse", alias = "asc", requires = "sort")]
    pub(crate) ascending: bool,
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

/// A bare number would be seconds, where days are meant.
fn age(text: &str) -> Result<Duration, String> {
    if text.trim().parse::<f64>().is_ok() { Err("give a unit, as in 90d".into()) } else { duration(text) }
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
        assert!(said("model prune /b --keep 1 --older-than 90").contains("90d"));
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
