//! `mount.fuse.weft` and `umount.fuse.weft`. They run before any thread starts, because they may change namespace.

use std::ffi::OsString;
use std::ops::ControlFlow;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use weft_fuse::UnmountError;

use crate::args::{Cli, Invocation, MountRequest, UnmountRequest};
use crate::failure::{Doing, Failure};
use crate::{output, system};

/// The exit code of mount(8) and umount(8) for a failure. They pass on that of a helper.
const FAILED: u8 = 32;

/// The exit code, or the command line that is left to run.
type Next = ControlFlow<ExitCode, Vec<OsString>>;

/// Does a helper's work. An ordinary command line passes through.
pub(crate) fn run(invocation: Invocation) -> Next {
    let result = match invocation {
        Invocation::Command(command_line) => return ControlFlow::Continue(command_line),
        Invocation::Mount(request) => mount(request),
        Invocation::Unmount(request) => unmount(&request),
    };
    result.unwrap_or_else(|failure| {
        output::failure(&failure);
        ControlFlow::Break(FAILED.into())
    })
}

fn mount(request: MountRequest) -> Result<Next, Failure> {
    request.notes.iter().for_each(output::note);
    if request.fake {
        Cli::from_args(request.command_line).unwrap_or_else(|error| error.exit());
        return Ok(ControlFlow::Break(ExitCode::SUCCESS));
    }

    enter(request.namespace.as_deref())?;
    let Some(flags) = request.remount else { return Ok(ControlFlow::Continue(request.command_line)) };

    weft_fuse::remount(&request.dir, flags).doing(format!("remount {}", request.dir.display()))?;
    Ok(ControlFlow::Break(ExitCode::SUCCESS))
}

/// Makes the data durable, and leaves the rest to umount(8): its flags, permissions, messages and `utab`.
fn unmount(request: &UnmountRequest) -> Result<Next, Failure> {
    enter(request.namespace.as_deref())?;
    let doing = format!("unmount {}", request.dir.display());

    // These two flags are the way out of a mount that hangs, so they must not wait for it.
    if !request.lazy && !request.force {
        match weft_fuse::sync_for_unmount(&request.dir) {
            Ok(()) | Err(UnmountError::NotMounted) => {}
            Err(UnmountError::Dead) => {
                output::note(format!("{doing}: its process had died, so changes that were not synced may be lost"));
            }
            // For instance, root may unmount a user's mount, but not access it.
            Err(UnmountError::Io(error)) => {
                output::note(format!("{doing}: cannot ask it to sync ({error}), so its data becomes durable later"));
            }
            Err(error) => {
                return Err(Failure::new(format!("{doing}: {error}")).hint("`umount -l` detaches it without waiting"));
            }
        }
    }

    let flags = [
        (request.lazy, "-l"),
        (request.force, "-f"),
        (request.read_only, "-r"),
        (request.no_mtab, "-n"),
        (request.verbose, "-v"),
        // The path is canonical already, and accessing it could hang. Only root may say so.
        (rustix::process::getuid().is_root(), "-c"),
    ];
    let flags = flags.into_iter().filter(|(given, _)| *given).map(|(_, flag)| flag);
    let error = Command::new("umount").arg("-i").args(flags).arg("--").arg(&request.dir).exec();
    Err(error).doing(format!("{doing}: run umount"))
}

fn enter(namespace: Option<&Path>) -> Result<(), Failure> {
    let Some(path) = namespace else { return Ok(()) };
    system::enter_mount_namespace(path).doing(format!("enter the mount namespace {}", path.display()))
}
