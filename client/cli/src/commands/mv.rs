//! `weft mv SOURCE.. TARGET`.

use weft_client::fs::Fs;
use weft_client::{Kind, Refusal, RenameMode};
use weft_dataops::transfer::check_link_target;

use super::cp::Target;
use crate::args::{ConnectArgs, MvArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::FailureLog;
use crate::output;
use crate::path::ClusterPath;

/// Renames each source, continuing after failures.
pub(crate) async fn run(to: &ConnectArgs, args: MvArgs) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;
    let mut target = Target::find(&fs, "move", &args.target, args.sources.len()).await?;
    let mode = if args.no_clobber { RenameMode::NoReplace } else { RenameMode::Replace };

    let failures = FailureLog::default();
    let mut moved = Vec::new();
    for source in &args.sources {
        match rename(&fs, source, &mut target, mode).await {
            Ok(to) => moved.push(serde_json::json!({ "from": source.to_string(), "to": to.to_string() })),
            Err(failure) => failures.report(&failure),
        }
    }

    if args.json {
        output::json(&moved)?;
    }

    close(fs.client()).await?;
    failures.outcome()
}

async fn rename(fs: &Fs, from: &ClusterPath, target: &mut Target, mode: RenameMode) -> Result<ClusterPath, Failure> {
    if !from.ends_in_name() {
        return Err(Failure::new(format!("move {from}: the path must end in a name, not in `.`, `..` or the root")));
    }

    let kind = fs.symlink_metadata(from).await.doing("move")?.kind;
    let to = target.path_for(from, kind == Kind::Directory)?;
    if kind == Kind::Symlink {
        check_link_target(fs, from.as_ref(), to.as_ref()).await.doing("move")?;
    }

    let Err(error) = fs.rename_with(from, &to, mode).await else { return Ok(to) };
    let doing = format!("move {from} to {to}");
    match error.cause.refusal() {
        Some(Refusal::CrossVolume) => Err(Failure::new(format!(
            "{doing}: they are in different volumes, or under different policies"
        ))
        .hint("only a copy can cross those: `weft cp -rp`, or `mv` on a mount, which also keeps owners and ACLs")),
        _ => Err(error.cause).doing(doing),
    }
}
