//! `weft cp SOURCE.. TARGET`.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use weft_client::Kind;
use weft_client::fs::Fs;
use weft_dataops::transfer::Transfer;

use crate::args::{ConnectArgs, CpArgs, TransferArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::path::ClusterPath;
use crate::transfer;

/// The last argument of `cp` or `mv`.
pub(super) struct Target {
    verb: &'static str,
    path: ClusterPath,
    is_directory: bool,
    /// Names already given to sources in the directory.
    taken: BTreeSet<Vec<u8>>,
}

impl Target {
    pub(super) async fn find(
        fs: &Fs,
        verb: &'static str,
        path: &ClusterPath,
        sources: usize,
    ) -> Result<Target, Failure> {
        let is_directory = match fs.metadata(path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            attr => attr.doing(format!("{verb} to"))?.kind == Kind::Directory,
        };
        let target = Target { verb, path: path.clone(), is_directory, taken: BTreeSet::new() };
        if is_directory || sources == 1 { Ok(target) } else { Err(target.not_a_directory()) }
    }

    fn not_a_directory(&self) -> Failure {
        Failure::new(format!("{} to {}: there is no such directory", self.verb, self.path))
            .hint(format!("create it first: weft mkdir -p {}", self.path))
    }

    /// Where a source goes. `dir/.` stands for the contents of `dir`.
    pub(super) fn path_for(&mut self, source: &ClusterPath, is_directory: bool) -> Result<ClusterPath, Failure> {
        let fail = |why: &str| Err(Failure::new(format!("{} {source}: {why}", self.verb)));
        match source.name().filter(|_| source.ends_in_name()) {
            _ if source.must_be_directory() && !is_directory => fail("it is not a directory"),
            Some(name) if self.is_directory && self.taken.insert(name.to_vec()) => Ok(self.path.join(name)),
            Some(_) if self.is_directory => fail("an earlier source has the same name, and would be overwritten"),
            _ if self.path.must_be_directory() && !is_directory => Err(self.not_a_directory()),
            _ => Ok(self.path.clone()),
        }
    }
}

/// Copies each source, continuing after failures.
pub(crate) async fn run(to: &ConnectArgs, args: CpArgs) -> Result<(), Failure> {
    let fs = until_interrupted(connect_fs(to)).await?;

    let result = transfer::run(&fs, "copy", &args.how, async |transfer, reporter| {
        let mut target = Target::find(&fs, "copy", &args.target, args.sources.len()).await?;
        for source in &args.sources {
            reporter.report(copy(&fs, transfer, source, &mut target, &args.how).await);
        }
        Ok(())
    });

    result.await.and(close(fs.client()).await)
}

async fn copy(
    fs: &Fs,
    transfer: &mut Transfer,
    source: &ClusterPath,
    target: &mut Target,
    how: &TransferArgs,
) -> Result<(), Failure> {
    let is_directory = fs.metadata(source).await.doing("copy")?.kind == Kind::Directory;
    transfer::check_recursive(is_directory, how, format!("copy {source}"))?;

    let to = target.path_for(source, is_directory)?;
    if source.ends_in_name() {
        transfer.copy(source.as_ref(), to.as_ref()).await;
        return Ok(());
    }

    // The contents of several directories may go to one place. The last source wins, as with `cp`.
    transfer.wait().await;
    transfer.copy(source.as_ref(), &to.as_ref().join("")).await;
    transfer.wait().await;
    Ok(())
}
