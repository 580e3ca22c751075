//! Arguments of `weft policy`, `access`, `audit` and `catalog`.

use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use weft_client::governance::{Expr, SyntaxError};
use weft_dataops::catalog::KINDS;
use weft_dataops::governance::audit::Cursor;
use weft_dataops::governance::strict::Orphans;

use super::values::{duration, lifetime};

const EXPRESSIONS: &str = "\
An expression is made of u:USER, g:GROUP, r:ROLE and p (everyone), with ! (not), & (and), | (or) and parentheses.
Mixing & and | needs parentheses. The empty expression '' matches nobody. At most 4,096 bytes and 32 levels.

Examples:
  weft policy create risk --read 'g:risk & !u:intern' --write r:etl --approvers u:maria --strict
  weft policy attach risk /datasets/loans
  weft policy set risk --read 'g:risk | g:audit' --dry-run";

/// The error points to the place.
pub(super) fn expression(text: &str) -> Result<Expr, String> {
    text.parse().map_err(|error: SyntaxError| {
        let skipped = error.position.saturating_sub(60);
        let shown: String = text.chars().skip(skipped).take(80).map(|c| if c.is_control() { ' ' } else { c }).collect();
        format!("{error}\n  {shown}\n  {:>1$}", '^', error.position - skipped)
    })
}

fn orphans(text: &str) -> Result<Orphans, String> {
    match text {
        "fail" => Ok(Orphans::Fail),
        "restrict" => Ok(Orphans::Restrict),
        "skip" => Ok(Orphans::Skip),
        _ => Err("expected fail, restrict or skip".into()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Create a policy. It has no effect until it is attached
    #[command(after_help = EXPRESSIONS)]
    Create {
        /// The policy's name
        name: String,
        /// Who may read files and list directories
        #[arg(long, value_name = "EXPR", value_parser = expression)]
        read: Expr,
        /// Who may change them
        #[arg(long, value_name = "EXPR", value_parser = expression)]
        write: Expr,
        /// Who decides requests for access. Default: the roles governance and admin
        #[arg(long, value_name = "EXPR", value_parser = expression)]
        approvers: Option<Expr>,
        /// Record what it would deny, and deny nothing
        #[arg(long)]
        audit_only: bool,
        /// Also govern the releases, runs and endpoints that are derived from its data
        #[arg(long)]
        strict: bool,
        /// For results whose lineage is unknown: fail, restrict or skip
        #[arg(long, value_name = "ACTION", value_parser = orphans, requires = "strict")]
        orphans: Option<Orphans>,
    },
    /// Change a policy, wherever it is attached
    #[command(after_help = EXPRESSIONS)]
    Set {
        /// The policy's name
        name: String,
        /// Who may read files and list directories
        #[arg(long, value_name = "EXPR", value_parser = expression)]
        #[arg(required_unless_present_any = ["write", "approvers", "audit_only", "enforce", "strict", "no_strict"])]
        read: Option<Expr>,
        /// Who may change them
        #[arg(long, value_name = "EXPR", value_parser = expression)]
        write: Option<Expr>,
        /// Who decides requests for access
        #[arg(long, value_name = "EXPR", value_parser = expression)]
        approvers: Option<Expr>,
        /// Record what it would deny, and deny nothing
        #[arg(long, conflicts_with = "enforce")]
        audit_only: bool,
        /// End audit-only mode
        #[arg(long)]
        enforce: bool,
        /// Also govern the releases, runs and endpoints that are derived from its data, including existing ones
        #[arg(long, conflicts_with = "no_strict")]
        strict: bool,
        /// For results whose lineage is unknown: fail, restrict or skip
        #[arg(long, value_name = "ACTION", value_parser = orphans, requires = "strict")]
        orphans: Option<Orphans>,
        /// Stop passing it on from its paths. What has inherited it keeps it
        #[arg(long)]
        no_strict: bool,
        /// Only list who would gain and lose access, and with --strict what would inherit the policy
        #[arg(long)]
        dry_run: bool,
    },
    /// List the policies
    List,
    /// Show a policy, and where it is attached
    Show {
        /// The policy's name
        name: String,
    },
    /// Delete a policy that is attached nowhere, with its grants
    Delete {
        /// The policy's name
        name: String,
        /// Delete it although directories inherit it. Nobody reads those until a governor lifts it
        #[arg(long)]
        force: bool,
    },
    /// Apply a policy to a directory and all that is below it in its volume, which becomes guarded
    #[command(after_help = "Example:\n  weft policy attach risk /datasets/loans")]
    Attach {
        /// The policy's name
        name: String,
        /// A path in the cluster
        path: String,
        /// For results whose lineage is unknown: fail, restrict or skip
        #[arg(long, value_name = "ACTION", value_parser = orphans)]
        orphans: Option<Orphans>,
        /// Only list the releases, runs and logged models that would inherit it
        #[arg(long)]
        dry_run: bool,
    },
    /// Lift an inherited policy from one version, as one of its approvers
    #[command(after_help = "Example:\n  weft policy lift risk /models/default@3 --reason 'holds no rows'")]
    Lift {
        /// The policy's name
        name: String,
        /// The version, or the directory of a run or logged model
        #[arg(value_name = "PATH@VERSION")]
        path: String,
        /// Why, for the audit trail
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Ask the approvers to lift it
        #[arg(long)]
        request: bool,
    },
    /// Remove a policy from a directory
    Detach {
        /// The policy's name
        name: String,
        /// A path in the cluster
        path: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// Say whether a user may read a path, and which rule decides that
    #[command(after_help = "Example:\n  weft access explain /datasets/loans --user intern")]
    Explain {
        /// A path in the cluster, or PATH@VERSION
        path: String,
        /// Default: you. Only the roles admin and governance may ask about others
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Ask about writing
        #[arg(long)]
        write: bool,
    },
    /// List the users that may read a path
    #[command(after_help = "Example:\n  weft access who-can /datasets/loans --write")]
    WhoCan {
        /// A path in the cluster, or PATH@VERSION
        path: String,
        /// Ask about writing
        #[arg(long)]
        write: bool,
    },
    /// Ask a policy's approvers for the right to read
    #[command(after_help = "Example:\n  weft access request /datasets/loans --reason 'default model' --for 14d")]
    Request {
        /// A path in the cluster, or PATH@VERSION
        path: String,
        /// What you need it for
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// How long the grant lasts from its approval. Default: 30d
        #[arg(long = "for", value_name = "DURATION", value_parser = duration)]
        duration: Option<Duration>,
    },
    /// List the requests and proposals that you made or may decide
    Requests,
    /// Grant a request for access or for a lift, or move the alias of a proposal
    Approve {
        /// An id from `weft access requests`
        id: u64,
    },
    /// Refuse a request or a proposal
    Deny {
        /// An id from `weft access requests`
        id: u64,
    },
    /// End a grant early, or withdraw a request or a proposal
    Revoke {
        /// An id from `weft access requests`
        id: u64,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Only this user
    #[arg(long, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// Only this path or PATH@VERSION, and what is below it, also under former names and in clones
    #[arg(long, value_name = "PATH")]
    pub(crate) path: Option<String>,
    /// Only the last 30min, 2h, 7d, ..
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) since: Option<Duration>,
    /// Only denials, and would-be denials
    #[arg(long)]
    pub(crate) denied: bool,
    /// Only the newest N
    #[arg(long, value_name = "N", conflicts_with_all = ["follow", "cursor"])]
    pub(crate) limit: Option<usize>,
    /// Print one line for each record, from the oldest on, and wait for new ones until Ctrl-C
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Begin after the record with this `cursor`, or with '' at the oldest. Without --follow, exit after the newest
    #[arg(long, value_name = "CURSOR")]
    pub(crate) cursor: Option<Cursor>,
    /// Show the settings and the size of the archive, which keeps older records. Every search includes it
    #[arg(long, conflicts_with_all = ["user", "path", "since", "denied", "limit", "follow", "cursor"])]
    pub(crate) archive: bool,
    /// With --archive: keep archived records for this long, such as 365d
    #[arg(long, value_name = "DURATION", value_parser = lifetime, requires = "archive")]
    pub(crate) retention: Option<Duration>,
    /// With --archive: keep at most N accesses, and as many changes
    #[arg(long, value_name = "N", requires = "archive")]
    pub(crate) max_records: Option<u64>,
    /// Print JSON. With --follow or --cursor, each line is one record, and has its `cursor`
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CatalogCommand {
    /// Find data by its title, path, tags, columns, description or owner
    #[command(
        after_help = "Examples:\n  weft catalog search loan default\n  weft catalog search --kind model --tag fraud"
    )]
    Search {
        /// Words or their beginnings; all must occur. Case and accents are ignored
        words: Vec<String>,
        /// Only this kind
        #[arg(long, value_parser = PossibleValuesParser::new(KINDS))]
        kind: Option<String>,
        /// Only entries with this tag
        #[arg(long = "tag", value_name = "TAG")]
        tags: Vec<String>,
        /// The most results
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: usize,
    },
    /// Show an entry, with its columns
    Show {
        /// A path in the cluster
        path: String,
    },
    /// List a table, topic, directory or release, or bring its entry up to date
    #[command(
        after_help = "Example:\n  weft catalog add /streams/clicks\nA README.md in it gives the title, description and tags."
    )]
    Add {
        /// A path in the cluster
        path: String,
    },
    /// Remove an entry. The data stays
    Remove {
        /// A path in the cluster
        path: String,
    },
}
