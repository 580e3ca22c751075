//! `weft user` and `weft site`: who is let in.

use std::path::PathBuf;

use clap::{Subcommand, builder::ValueParser};

use super::values;

/// Whether a credential speaks for root.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Squash {
    /// Root is nobody, and nobody is in its group, whatever --uids and --gids list
    Root,
    /// Root is root
    None,
}

/// `weft user`.
#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Make a user, and write the credential that makes its holder one
    #[command(after_help = "\
Examples:
  weft user add anna --uids 1000 --out anna.credential
  weft user add build --uids 2000-2099 --gids 100,2000-2099 --days 30
  weft user add lab --uids '*' --squash root
  weft user add boss --role admin --uids '*' --gids '*'
Give the file to whoever it is for; it belongs at ~/.config/weft/credential, mode 0600. The site does
not keep it: if it is lost, revoke the user and make another one.")]
    Add {
        /// Letters, digits, `.`, `_`, `-`
        name: String,
        /// Groups of people the user is in
        #[arg(long = "group", value_name = "NAME", value_delimiter = ',')]
        groups: Vec<String>,
        /// Roles; `admin` may change the site: volumes, nodes, users
        #[arg(long = "role", value_name = "NAME", value_delimiter = ',')]
        roles: Vec<String>,
        /// Number of the tenant whose volumes the user sees; 0 sees those of all. With the role `admin` it may make and
        /// delete that tenant's volumes, and change nothing else
        #[arg(long, value_name = "N", default_value_t = 0)]
        tenant: u32,
        /// User ids it may speak for, such as 1000 or 1000-1999,2500; `*` is all, root too. Others are refused, but for
        /// root: where 0 is not listed it is nobody (uid 65534), whatever the mount says
        #[arg(long, value_name = "IDS", default_value = "")]
        uids: String,
        /// Group ids it may speak for, others are left out; by default the same numbers as --uids
        #[arg(long, value_name = "IDS")]
        gids: Option<String>,
        /// What root of the user's machines is; by default root if --uids has 0, else nobody
        #[arg(long, value_name = "RULE")]
        squash: Option<Squash>,
        /// Class of service of its requests; 0 is the usual one
        #[arg(long, value_name = "N", default_value_t = 0)]
        qos: u32,
        /// Days for which the credential is good
        #[arg(long, default_value_t = 365, value_parser = values::days)]
        days: u32,
        /// Where to write the credential; by default NAME.credential
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Write another credential for a user: before the last one expires, or after `weft cluster rotate --authority`
    #[command(after_help = "\
Examples:
  weft user renew anna --out anna.new
  weft user renew admin --out ~/.config/weft/credential --replace
Mounts look at their credential's file every two seconds: put the new one in its place (mv), and they go on with it.")]
    Renew {
        /// Its name
        name: String,
        /// Days for which the credential is good
        #[arg(long, default_value_t = 365, value_parser = values::days)]
        days: u32,
        /// Where to write the credential; by default NAME.credential
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Take the place of a credential that is there
        #[arg(long)]
        replace: bool,
    },
    /// List the users
    List {
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Refuse a user from now on, wherever its credential is
    Revoke {
        /// Its name
        name: String,
    },
    /// Say who you are to the site
    Whoami {
        /// As JSON
        #[arg(long)]
        json: bool,
    },
}

/// `weft site`.
#[derive(Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// Say whom this site trusts, and what others need to trust it
    #[command(subcommand, arg_required_else_help = true)]
    Trust(TrustCommand),
}

/// `weft site trust`.
#[derive(Debug, Subcommand)]
pub(crate) enum TrustCommand {
    /// Print what another site needs to trust this one
    #[command(after_help = "\
Example:
  weft site trust export > centre.site         there: weft site trust import centre.site
There is nothing secret in it, but make sure that it gets there unchanged.")]
    Export,
    /// Trust another site: from now on it may mirror volumes of this one
    #[command(after_help = "\
Examples:
  weft site trust import centre.site
  weft site trust import edge.site --only photos           it may read that volume and no other
  weft site trust import edge.site --at 203.0.113.7:7400   where it can be reached from here
  weft site trust import centre.site --call                this site can't be reached from there, so it calls
Both sites must have each other's. Doing it again, as after `weft cluster rotate --authority` there, replaces the last one:
--as, --call and --only hold on until they are said anew, or the site is forgotten; --at is to be said each time.")]
    Import {
        /// What `weft site trust export` printed there; `-` reads standard input
        #[arg(value_name = "FILE")]
        card: PathBuf,
        /// What it is called here; by default what it calls itself
        #[arg(long = "as", value_name = "NAME")]
        name: Option<String>,
        /// Where its nodes answer, seen from here; by default what it says. UDP must get through to these ports
        #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', value_parser = ValueParser::new(values::listed_address))]
        at: Vec<String>,
        /// Keep a connection to it, over which it asks for what it mirrors from here
        #[arg(long, alias = "call")]
        outbound: bool,
        /// The volumes that it may mirror; by default all
        #[arg(long, value_name = "VOLUME,..", value_delimiter = ',')]
        only: Vec<String>,
    },
    /// List the sites that this one trusts
    List {
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Trust a site no more; mirrors of its volumes wait from now on
    #[command(alias = "forget")]
    Remove {
        /// What it is called here
        name: String,
    },
}
