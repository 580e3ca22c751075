//! `weft mkdir PATH..`.

use std::path::Path;

use weft_client::Refusal;
use weft_client::fs::{self, Fs};

use crate::args::{ConnectArgs, MkdirArgs};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::FailureLog;
use crate::system;

/// Creates each directory, continuing after failures.
pub(crate) async fn run(to: &ConnectArgs, args: MkdirArgs) -> Result<(), Failure> {
    let fs = connect_fs(to).await?;

    let failures = FailureLog::default();
    for path in &args.paths {
        let created = create(&fs, path.as_ref(), &args).await;
        let no_parent = created.as_ref().is_err_and(|error| error.cause.refusal() == Some(&Refusal::NoEntry));
        if let Err(failure) = created.doing("create directory") {
            failures.report(&if no_parent && !args.parents {
                failure.hint("-p creates missing parents")
            } else {
                failure
            });
        }
    }

    close(fs.client()).await?;
    failures.outcome()
}

async fn create(fs: &Fs, path: &Path, args: &MkdirArgs) -> fs::Result<()> {
    let Some(mode) = args.mode else {
        return if args.parents { fs.create_dir_all(path).await } else { fs.create_dir(path).await };
    };
    if args.parents {
        fs.create_dir_all(path.parent().unwrap_or(path)).await?;
    }
    // The umask does not apply to an explicit mode.
    match Fs::new(fs.client().clone(), system::cred()).create_dir_with(path, mode).await {
        Err(_) if args.parents => fs.create_dir_all(path).await,
        created => created,
    }
}
