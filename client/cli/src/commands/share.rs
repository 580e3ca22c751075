//! `weft share` and `weft user hand-over`.

use weft_client::Cred;
use weft_client::fs::Fs;
use weft_dataops::sharing::{self, Access};

use crate::args::{ConnectArgs, HandOverArgs, ShareArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::output;

/// Shows or changes the shares of a path.
pub(crate) async fn run(to: &ConnectArgs, args: ShareArgs) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;
    let fs = sharing::as_administrator(&fs, &args.path).await.doing("look up the current user")?;
    let done = if args.with.is_empty() { show(&fs, &args).await } else { change(&fs, &args).await };

    // A partial change is written back too.
    close(fs.client()).await?;
    done
}

/// Gives a leaver's files to another user.
pub(super) async fn hand_over(to: &ConnectArgs, args: HandOverArgs, json: bool) -> Result<(), Failure> {
    let fs = Fs::new(connect_fs(to).await?.client().clone(), Cred::administrator());
    let report = Box::pin(sharing::hand_over(&fs, &args.leaver, &args.to, &args.paths, args.dry_run)).await;
    close(fs.client()).await?;

    let report = report.doing(format!("hand over the files of {}", args.leaver))?;
    warn(&report.warnings);
    if json {
        return output::json(&report);
    }

    report.paths.iter().try_for_each(output::line)?;
    let verb = if args.dry_run { "would hand" } else { "handed" };
    output::line(format!("{verb} over {} entries to {}", report.changed, args.to))
}

async fn show(fs: &Fs, args: &ShareArgs) -> Result<(), Failure> {
    let found = Box::pin(sharing::show(fs, &args.path)).await.doing("list the shares")?;
    if args.json {
        return output::json(&found);
    }

    output::line(format!("owner  {}", found.owner))?;
    for share in &found.shares {
        output::line(format!("{}  {}", if share.write { "write" } else { "read " }, share.with))?;
    }
    output::line(if found.public { "open to others" } else { "closed to others" })
}

async fn change(fs: &Fs, args: &ShareArgs) -> Result<(), Failure> {
    let report = if args.remove {
        Box::pin(sharing::unshare(fs, &args.path, &args.with)).await.doing("remove the share")?
    } else {
        let access = if args.write { Access::Write } else { Access::Read };
        Box::pin(sharing::share(fs, &args.path, &args.with, access)).await.doing("share")?
    };

    warn(&report.warnings);
    if args.json {
        return output::json(&report);
    }
    output::line(format!("changed the ACLs of {} entries in {}", report.changed, report.path))
}

pub(super) fn warn(warnings: &[String]) {
    for warning in warnings {
        output::warning(&Failure::new(warning.as_str()));
    }
}
