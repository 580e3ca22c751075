//! Arguments of `weft user` and `weft site`.

use std::path::PathBuf;

use clap::{Subcommand, builder::ValueParser};

use super::{BindingArgs, values};

/// Root squashing: whether a credential may act as uid and gid 0.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Squash {
    /// Map uid and gid 0 to `nobody`, even if --uids and --gids include them
    Root,
    /// Allow acting as root
    None,
}

/// The algorithm of a credential's key.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum KeyType {
    /// For Weft's own clients
    Ed25519,
    /// ECDSA P-256: also works with grpcio and other stock TLS libraries
    #[value(alias = "p-256")]
    P256,
}

impl From<KeyType> for weft_client::KeyType {
    fn from(key: KeyType) -> weft_client::KeyType {
        match key {
            KeyType::Ed25519 => weft_client::KeyType::Ed25519,
            KeyType::P256 => weft_client::KeyType::P256,
        }
    }
}

/// `weft user`.
#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user and write its credential file
    #[command(after_help = "\
Examples:
  weft user add anna --uids 1000 --out anna.credential
  weft user add nightly --service-of risk --out nightly.credential
  weft user add build --uids 2000-2099 --gids 100,2000-2099 --days 30
  weft user add lab --uids '*' --squash root
  weft user add boss --role admin --uids '*' --gids '*'

Give the file to the user, to be stored as ~/.config/weft/credential with mode 0600. The cluster keeps
no copy: `weft user renew` issues another. If it was stolen, revoke the user.")]
    Add {
        /// The user name: letters, digits, `.`, `_`, `-`
        name: String,
        /// Make it a service user, which has this group's rights and which the group's members manage
        #[arg(long, value_name = "GROUP")]
        #[arg(conflicts_with_all = ["groups", "roles", "uids", "gids", "inherit", "squash", "qos"])]
        service_of: Option<String>,
        /// Groups that the user belongs to
        #[arg(long = "group", value_name = "NAME", value_delimiter = ',')]
        groups: Vec<String>,
        /// The user's roles. `admin` may manage volumes, nodes and users, and `governance` policies
        #[arg(long = "role", value_name = "NAME", value_delimiter = ',')]
        roles: Vec<String>,
        /// Restrict the user to this tenant's volumes; 0 allows all tenants. A tenant's `admin` manages only that
        /// tenant's users, volumes, quotas and policies, and need not give this
        #[arg(long, value_name = "NAME|N", default_value = "0")]
        tenant: String,
        /// User ids that the credential may act as, such as 1000 or 1000-1999,2500; `*` is all, including root. Other
        /// ids are rejected, except that an unlisted root is mapped to `nobody` (uid 65534), regardless of mount
        /// options. Default: a new uid, to which the local user of each process is mapped
        #[arg(long, value_name = "IDS", default_value = "")]
        uids: String,
        /// Group ids that the credential may act as; others are dropped from requests. Default: the same as --uids
        #[arg(long, value_name = "IDS")]
        gids: Option<String>,
        /// Take over the rights that policies give to a revoked user of this name, for the same person
        #[arg(long)]
        inherit: bool,
        /// Root squashing. Default: root is squashed unless --uids includes 0
        #[arg(long, value_name = "RULE")]
        squash: Option<Squash>,
        /// Recorded in the credential, and without effect: tenants have weights instead
        #[arg(long, value_name = "N", default_value_t = 0, hide = true)]
        qos: u32,
        /// Lifetime of the credential, in days
        #[arg(long, visible_alias = "for", default_value_t = 365, value_parser = values::days)]
        days: u32,
        /// The algorithm of the credential's key
        #[arg(long, value_enum, value_name = "TYPE", default_value_t = KeyType::Ed25519, ignore_case = true)]
        key_type: KeyType,
        /// Where to write the credential; `-` is standard output. Default: NAME.credential
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Replace a user's groups or roles. This takes effect within seconds, with the same credential
    #[command(after_help = "\
Examples:
  weft user set anna --group risk --group emea
  weft user set anna --role ''               remove all roles, and keep the groups")]
    Set {
        /// The user name
        name: String,
        /// All groups that the user belongs to
        #[arg(long = "group", value_name = "NAME", value_delimiter = ',', required_unless_present = "roles")]
        groups: Option<Vec<String>>,
        /// All of the user's roles
        #[arg(long = "role", value_name = "NAME", value_delimiter = ',')]
        roles: Option<Vec<String>>,
    },
    /// Issue a new credential for a user, before the old one expires or after `weft cluster rotate --ca`
    #[command(after_help = "\
Examples:
  weft user renew anna --out anna.new
  weft user renew admin --out ~/.config/weft/credential --replace

Mounts reload their credential file every two seconds, so replacing it with `mv` needs no remount.")]
    Renew {
        /// The user name
        name: String,
        /// Lifetime of the credential, in days
        #[arg(long, visible_alias = "for", default_value_t = 365, value_parser = values::days)]
        days: u32,
        /// The algorithm of the credential's key
        #[arg(long, value_enum, value_name = "TYPE", default_value_t = KeyType::Ed25519, ignore_case = true)]
        key_type: KeyType,
        /// Where to write the credential; `-` is standard output. Default: NAME.credential
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Overwrite an existing credential file
        #[arg(long)]
        replace: bool,
    },
    /// Let a pod or a CI job act as a service user, with the token that its platform gives it
    #[command(after_help = "\
Examples:
  weft user add trainer --service-of risk --out - > /dev/null
  weft user bind trainer --issuer https://kubernetes.default.svc.cluster.local --audience weft \\
      --subject system:serviceaccount:ml:trainer
  weft user bind trainer --issuer https://token.actions.githubusercontent.com --audience weft \\
      --subject repo:acme/churn:ref:refs/heads/main

The job then runs `weft login URL --token-file FILE`. S3 clients call AssumeRoleWithWebIdentity at the S3 gateway,
with the role arn:aws:iam::000000000000:role/trainer.")]
    Bind(BindingArgs),
    /// Remove a job's binding. Its keys end at once, and its credentials within an hour
    Unbind(BindingArgs),
    /// List the jobs that are bound to service users
    Bindings,
    /// List your groups' service users or, as an administrator, all your users
    List,
    /// Revoke a user and all of its credentials
    Revoke {
        /// The user name
        name: String,
        /// Also revoke the keys that it made for others, and the users whose credentials it made. Their jobs stop
        #[arg(long)]
        issued: bool,
    },
    /// Let a revoked user of the identity provider sign in again. Old keys and grants stay void
    #[command(after_help = "Example:\n  weft user readmit ada-3f9c")]
    Readmit {
        /// The user name
        name: String,
    },
    /// Give the files, models and experiments of a leaver to another user
    #[command(after_help = "Example:\n  weft user hand-over carl --to dora /models /experiments")]
    HandOver(super::HandOverArgs),
    /// Show the user that your credential identifies
    Whoami,
}

/// `weft site`.
#[derive(Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// Export this site's trust bundle, and manage the sites that it trusts
    #[command(subcommand, arg_required_else_help = true)]
    Trust(TrustCommand),
    /// Show each volume that a site lets this one read at /sites/SITE/VOLUME, and fetch its data when it is read
    #[command(after_help = "\
Examples:
  weft site subscribe centre --wait
  weft site subscribe centre --policies --cache-size 20G
  weft site subscribe centre --dir fleet          if /sites is yours already

Volumes come and go as the site creates, shares and deletes them. Each is a lazy mirror named SITE.VOLUME that looks for
changes every 5 s, unless you give a schedule. This site's own volumes appear there too.")]
    Subscribe {
        /// A trusted site
        site: String,
        #[command(flatten)]
        options: super::SubscribeArgs,
    },
    /// End a subscription, and delete its lazy mirrors with their kept and cached data
    Unsubscribe {
        /// The site
        site: String,
    },
    /// Make a single-use token with which another site enrols
    #[command(after_help = "\
Examples:
  weft site token --read models,maps              then on the edge: weft site enrol TOKEN
  weft site token --read models --name van-17 --for 1h --at hub.example.com:7400")]
    Token(super::SiteTokenArgs),
    /// Trust the site that made a token, be trusted by it, and subscribe to it
    #[command(
        alias = "enroll",
        after_help = "\
Examples:
  weft site enrol TOKEN --wait
  weft site enrol TOKEN --policies --share photos

This site opens every connection, so it may be behind NAT. It can read only the volumes that the token names.

After a failover, a switchover or a restore of a site, enrol at its successor with --as and the former site's name.
The successor then takes over that name, the subscription, the mirrors and their kept data."
    )]
    Enrol(super::EnrolArgs),
    /// Show the trusted sites: last contact, lag, and the versions that they keep
    List,
    /// Make this empty cluster a read-only copy of another site: all volumes, snapshots, users, keys and policies
    #[command(after_help = "\
Examples:
  weft site trust import --standby branch.site     on the source, first; and its bundle must be imported here
  weft site standby --from centre --wait

The standby follows its source within seconds. Run the command again with --wait to have it catch up now.
`weft cluster status` shows its lag.")]
    Standby(StandbyArgs),
    /// Swap roles with the source, without losing anything: this standby writes, and the source follows it
    #[command(after_help = "\
Example, on the standby:
  weft site switchover centre

The source is read-only from the last round on, and writes again if that round fails. It may read everything here
afterwards. To move back, run the same command there; only the changes are copied.")]
    Switchover {
        /// The source
        site: String,
    },
    /// Make this standby writable, in place of a source that is lost
    #[command(after_help = "\
Example:
  weft site failover centre --fence

While the source answers, the cluster first catches up. It goes on from the last copy that has arrived whole. Access
keys keep working; users need a new credential: `weft user renew NAME`. For a planned move, see `weft site switchover`.")]
    Failover(FailoverArgs),
}

/// `weft site failover`.
#[derive(Debug, clap::Args)]
pub(crate) struct FailoverArgs {
    /// The source
    pub(crate) site: String,
    /// Make the source read-only, as soon as either site reaches the other
    #[arg(long)]
    pub(crate) fence: bool,
    /// Go on without the last changes of a source that answers, if they do not arrive within seconds
    #[arg(long)]
    pub(crate) accept_loss: bool,
}

/// `weft site standby`.
#[derive(Debug, clap::Args)]
pub(crate) struct StandbyArgs {
    /// The source
    #[arg(long, value_name = "SITE", required_unless_present = "cancel")]
    pub(crate) from: Option<String>,
    /// Wait until this cluster has all that the source has now
    #[arg(long)]
    pub(crate) wait: bool,
    /// Discard the changes of files and shares that the source lacks: after it went back in time, or fenced this cluster
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// Give up a standby or a restore that has no complete copy yet, or a switchover that has not finished
    #[arg(long, conflicts_with_all = ["from", "wait", "accept_loss"])]
    pub(crate) cancel: bool,
}

/// `weft site trust`.
#[derive(Debug, Subcommand)]
pub(crate) enum TrustCommand {
    /// Print this site's trust bundle, for other sites to import
    #[command(after_help = "\
Example:
  weft site trust export > centre.site         on the other site: weft site trust import centre.site

The bundle contains no secrets, but it must reach the other site unmodified.")]
    Export,
    /// Trust another site, and say which volumes of this site it may mirror
    #[command(after_help = "\
Examples:
  weft site trust import edge.site --none                  mirror its volumes here; it may read nothing
  weft site trust import centre.site --only photos         allow it to read only that volume
  weft site trust import branch.site                       allow it to read every volume
  weft site trust import branch.site --standby             also users and secrets, for `weft site standby`
  weft site trust import edge.site --at 203.0.113.7:7400   override the address in the bundle
  weft site trust import centre.site --outbound            this site accepts no inbound connections

Each site must import the other's bundle. Importing again, for example after `weft cluster rotate --ca` on the
other site, replaces the bundle. --as, --outbound, --only, --none and --standby persist until you give new
values or remove the site; --at must be given each time.

After a failover, a switchover or a restore of a site, import its successor's bundle with --as and the former site's
name. The successor, which must trust this site already, then takes over that name, its permissions other than
--standby, and the mirrors of its volumes.")]
    Import {
        /// The other site's trust bundle, from `weft site trust export`; `-` reads standard input
        #[arg(value_name = "FILE")]
        bundle: PathBuf,
        /// Local name for the site. Default: the name in the bundle
        #[arg(long = "as", value_name = "NAME")]
        name: Option<String>,
        /// Addresses of its nodes, as reachable from here by UDP. Default: those in the bundle
        #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', value_parser = ValueParser::new(values::listed_address))]
        at: Vec<String>,
        /// Keep an outbound connection to the site, over which it fetches the volumes that it mirrors
        #[arg(long, alias = "call")]
        outbound: bool,
        /// The volumes that it may mirror. Default: all
        #[arg(long, value_name = "VOLUME,..", value_delimiter = ',')]
        only: Vec<String>,
        /// It may mirror no volume of this site. Its own volumes can still be mirrored here
        #[arg(long, conflicts_with = "only")]
        none: bool,
        /// It may mirror every volume again, after --only or --none
        #[arg(long, conflicts_with_all = ["only", "none"])]
        all: bool,
        /// It may be this site's standby, which copies every volume, and all users, access keys and policies
        #[arg(long, conflicts_with_all = ["only", "none", "all"])]
        standby: bool,
    },
    /// List the trusted sites
    List,
    /// Stop trusting a site. Mirrors of its volumes stall
    #[command(alias = "forget")]
    Remove {
        /// The site's local name
        name: String,
    },
}
