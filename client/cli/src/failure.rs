//! Command failures, with hints and exit codes.

use std::fmt::Display;
use std::io;

use weft_client::{Error, Reason, Refusal};

use crate::path::escape_path;

/// The hint for a deletion that a clone prevents.
pub(crate) const FLATTEN_HINT: &str = "flatten the clone with `weft volume flatten CLONE`, or delete it";

/// A command's failure: what failed and why, and if possible a hint on what to do.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    what: String,
    hint: Option<String>,
    kind: FailureKind,
    reason: Reason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailureKind {
    Failed,
    /// The command has done a part of its work.
    Partial,
    Usage,
    Interrupted,
    /// The errors have already been printed.
    Silent,
    /// A check found and reported damage.
    Damaged,
    /// A check was incomplete, and reported that.
    Incomplete,
}

impl Failure {
    /// A general failure: exit code 1.
    pub(crate) fn new(what: impl Into<String>) -> Failure {
        Failure { what: what.into(), hint: None, kind: FailureKind::Failed, reason: Reason::Other }
    }

    /// A usage error: exit code 2.
    pub(crate) fn usage(what: impl Into<String>) -> Failure {
        Failure { kind: FailureKind::Usage, ..Failure::new(what) }
    }

    /// Interrupted by Ctrl-C or SIGTERM: exit code 130.
    pub(crate) fn interrupted() -> Failure {
        Failure { kind: FailureKind::Interrupted, ..Failure::new("interrupted") }
    }

    /// A failure whose details have already been printed: exit code 1.
    pub(crate) fn reported() -> Failure {
        Failure { kind: FailureKind::Silent, ..Failure::new("") }
    }

    /// A check found and reported damage: exit code 3.
    pub(crate) fn damaged() -> Failure {
        Failure { kind: FailureKind::Damaged, ..Failure::new("") }
    }

    /// A check found no damage, but reported unavailable or unchecked replicas: exit code 4.
    pub(crate) fn incomplete() -> Failure {
        Failure { kind: FailureKind::Incomplete, ..Failure::new("") }
    }

    /// Marks a failure that came after the command had created something.
    pub(crate) fn partial(self) -> Failure {
        Failure { kind: FailureKind::Partial, ..self }
    }

    /// Whether the cause may be that the command's result exists already.
    pub(crate) fn may_be_conflict(&self) -> bool {
        self.kind == FailureKind::Failed
    }

    /// Sets the hint on what to do next.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = Some(hint.into());
        self
    }

    /// The message; `None` if the details have already been printed.
    pub(crate) fn what(&self) -> Option<&str> {
        match self.kind {
            FailureKind::Silent | FailureKind::Damaged | FailureKind::Incomplete => None,
            FailureKind::Failed | FailureKind::Partial | FailureKind::Usage | FailureKind::Interrupted => {
                Some(&self.what)
            }
        }
    }

    /// Whether this is [`Failure::interrupted`].
    pub(crate) fn is_interrupted(&self) -> bool {
        self.kind == FailureKind::Interrupted
    }

    /// The typed reason of the cluster's error, if it had one.
    pub(crate) fn reason(&self) -> Reason {
        self.reason
    }

    /// The hint.
    pub(crate) fn next(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// The process's exit code.
    pub(crate) fn code(&self) -> u8 {
        match self.kind {
            FailureKind::Failed | FailureKind::Partial | FailureKind::Silent => 1,
            FailureKind::Usage => 2,
            FailureKind::Damaged => 3,
            FailureKind::Incomplete => 4,
            FailureKind::Interrupted => 130,
        }
    }
}

/// Prefixes an error with the operation that failed, as in `list /a: no such entry`.
pub(crate) trait Doing<T> {
    /// `what` is the operation, in the imperative.
    fn doing(self, what: impl Display) -> Result<T, Failure>;
}

impl<T> Doing<T> for Result<T, Error> {
    fn doing(self, what: impl Display) -> Result<T, Failure> {
        self.map_err(|error| {
            let failure = Failure { reason: error.reason(), ..Failure::new(format!("{what}: {}", cause(&error))) };
            match hint_for(&error) {
                Some(hint) => failure.hint(hint),
                None => failure,
            }
        })
    }
}

/// For a call by path. `what` is only the verb: the error names the path.
impl<T> Doing<T> for weft_client::fs::Result<T> {
    fn doing(self, what: impl Display) -> Result<T, Failure> {
        self.or_else(|error| Err(error.cause).doing(format!("{what} {}", escape_path(&error.path))))
    }
}

/// The library's messages name their object, so `what` is only the verb.
impl<T> Doing<T> for weft_dataops::Result<T> {
    fn doing(self, what: impl Display) -> Result<T, Failure> {
        self.or_else(|error| match error {
            weft_dataops::Error::Request(error) => Err(error).doing(what),
            weft_dataops::Error::Cluster(error) => {
                Err(error.cause).doing(format!("{what}: {}", escape_path(&error.path)))
            }
            error => Err(Failure::new(format!("{what}: {error}"))),
        })
    }
}

impl<T> Doing<T> for weft_kafka::Result<T> {
    fn doing(self, what: impl Display) -> Result<T, Failure> {
        self.or_else(|error| match error {
            weft_kafka::Error::Cluster(error) => Err(error).doing(what),
            weft_kafka::Error::Refused(weft_kafka::Code::UnknownTopicOrPartition, why) => Err(Failure::new(format!(
                "{what}: {why}"
            ))
            .hint("`weft stream list` shows the topics and their partitions; `weft stream create` makes a topic")),
            error => Err(Failure::new(format!("{what}: {error}"))),
        })
    }
}

impl<T> Doing<T> for io::Result<T> {
    fn doing(self, what: impl Display) -> Result<T, Failure> {
        self.map_err(|error| Failure::new(format!("{what}: {error}")))
    }
}

/// Like [`Doing::doing`], for a deletion. [`Refusal::InUse`] does not say by type what uses the object, so `find_hint`
/// asks the cluster; it is awaited only for that error.
pub(crate) async fn deletion(
    result: Result<(), Error>,
    doing: &str,
    find_hint: impl Future<Output = Option<&'static str>>,
) -> Result<(), Failure> {
    let in_use = matches!(result, Err(Error::Refused(Refusal::InUse { .. })));
    let hint = if in_use { find_hint.await } else { None };
    result.doing(doing).map_err(|failure| match hint {
        Some(hint) => failure.hint(hint),
        None => failure,
    })
}

/// The error without inode numbers and errno names: the command has already named the path or the object.
fn cause(error: &Error) -> String {
    let text = error.to_string();
    match error.refusal() {
        Some(Refusal::Exists { .. }) => "the name already exists".into(),
        Some(Refusal::NotDirectory { .. }) => "it, or one of its parents, is not a directory".into(),
        Some(Refusal::IsDirectory { .. }) => "it is a directory".into(),
        Some(Refusal::NotEmpty { .. }) => "the directory is not empty".into(),
        Some(Refusal::Invalid { .. }) => text.trim_start_matches("invalid argument: ").into(),
        Some(Refusal::NotTrusted { why }) => format!("permission denied: {why}"),
        _ => text,
    }
}

/// The hint for an error of the client library, if there is one.
fn hint_for(error: &Error) -> Option<String> {
    let hint = match error {
        Error::Unknown { .. } => {
            "the change may or may not have been applied; check `weft cluster status` and retry (--timeout \
             waits longer)"
        }
        Error::Refused(refusal) => match refusal {
            _ if matches!(refusal.reason(), Reason::NoSource | Reason::Erased) => return None,
            _ if refusal.reason() == Reason::Stalled => {
                "only the wait has ended: the work goes on by itself once the cause is gone"
            }
            Refusal::NoVolume { .. } => "`weft volume list` lists the volumes",
            Refusal::NoSlot { .. } => {
                "the junction's volume was deleted or belongs to another tenant; `weft rm PATH` removes the \
                 junction"
            }
            Refusal::NoSnapshot { .. } => "`weft snapshot list VOLUME` lists the snapshots",
            Refusal::SnapshotExists { .. } => {
                "choose another name, or delete the existing snapshot: `weft snapshot delete VOLUME@NAME`"
            }
            Refusal::Cloned { .. } => FLATTEN_HINT,
            Refusal::VolumeExists { .. } => "choose another name; `weft volume list` shows the names in use",
            Refusal::Denied => {
                "`weft stat PATH` shows owner and mode; requests use the uid and gids of this process, or those of \
                 `weft login`. Under a policy, ask with `weft access request PATH`"
            }
            Refusal::NotPermitted => {
                "only root and the owner may do this (see `weft stat PATH`); for snapshots, the owner of the \
                 volume's root directory"
            }
            Refusal::Sealed => {
                "publish a new version, or use `retire` and `delete` of `weft model`, `dataset`, `env` or `report`"
            }
            Refusal::NotTrusted { .. } => {
                "`weft user whoami` shows your identity; --credential selects another credential"
            }
            Refusal::NotEmpty { .. } => "`weft rm -r` removes a directory and its contents",
            Refusal::IsDirectory { .. } => "`weft ls` lists it, and `weft get -r` copies it recursively",
            Refusal::NoSpace { .. } => "`weft cluster status` shows each node's free space; add a node or remove files",
            Refusal::QuotaExceeded => "`weft volume info NAME` shows usage and quotas",
            Refusal::WrongVersion { .. } => "run the same version of weft here and on the nodes",
            Refusal::Busy { .. } => "the cluster is overloaded: retry in a moment",
            _ => return None,
        },
        Error::BadHandle { .. } | Error::Closed | Error::Local { .. } => return None,
    };
    Some(hint.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_carry_context_hint_and_exit_code() {
        let refused: Result<(), Error> = Err(Refusal::NoVolume { what: "x".into() }.into());
        let failure = refused.doing("show volume x").unwrap_err();
        assert_eq!(failure.what(), Some("show volume x: no such volume: x"));
        assert!(failure.next().unwrap().contains("weft volume list"));
        assert_eq!(failure.code(), 1);
        assert_eq!(Failure::usage("no").code(), 2);
        assert_eq!(Failure::interrupted().code(), 130);
        assert_eq!((Failure::reported().what(), Failure::reported().code()), (None, 1));
    }

    #[tokio::test]
    async fn the_hint_for_a_deletion_does_not_depend_on_the_message() {
        let hint = async |error: Refusal, found: Option<&'static str>| {
            let failure = deletion(Err(error.into()), "delete", async { found }).await.unwrap_err();
            failure.next().map(String::from)
        };
        let in_use = |why: &str| Refusal::InUse { why: why.into() };
        assert_eq!(hint(in_use("protected clone"), None).await, None);
        assert_eq!(hint(in_use(""), Some("found")).await.unwrap(), "found");
        assert_eq!(hint(Refusal::NoEntry, Some("found")).await, None);
    }
}
