//! Caller credentials. The kernel supplies the uid, gid and thread id; supplementary groups are read from `/proc`.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_core::entry::Cred;
use weft_core::limits::MAX_GIDS;

use crate::request::Process;

/// How long a thread's groups are cached. Within this time its id may be reused by another process with the same uid
/// and gid, but one user's groups rarely differ.
const GROUPS_TTL: Duration = Duration::from_secs(1);
/// Limit on cached threads. When it is reached, the cache is cleared.
const MAX_CACHED_THREADS: usize = 4096;

/// A cache of the supplementary groups of recent callers.
#[derive(Default)]
pub(crate) struct Creds {
    known: Mutex<BTreeMap<(u32, u32, u32), Groups>>,
}

/// The groups of a thread, and when they were read.
struct Groups {
    read: Instant,
    gids: Vec<u32>,
}

impl Process {
    /// Whether the caller's supplementary groups matter but cannot be read, because it is in another pid namespace.
    pub(crate) fn is_hidden(self) -> bool {
        self.pid == 0 && self.uid != 0
    }

    /// Whether setting an ACL leaves set-group-id on a file of this group: the caller is in it or has `CAP_FSETID`.
    pub(crate) fn keeps_sgid(self, gid: u32) -> bool {
        let Some(status) = self.status() else { return true };
        self.gid == gid || parse_groups(&status).contains(&gid) || has_fsetid(&status)
    }

    /// Whether the caller is root without `CAP_FSETID`. A caller that `/proc` does not show is assumed to have it.
    pub(crate) fn is_root_without_fsetid(self) -> bool {
        self.uid == 0 && self.status().is_some_and(|status| !has_fsetid(&status))
    }

    /// Whether the caller is root or the user that mounted.
    pub(crate) fn controls_mount(self) -> bool {
        self.uid == 0 || self.uid == rustix::process::geteuid().as_raw()
    }

    fn status(self) -> Option<String> {
        std::fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()
    }
}

impl Creds {
    /// The credentials of a process. The superuser needs no groups.
    pub(crate) fn of(&self, process: Process) -> Cred {
        let Process { uid, gid, pid } = process;
        let gids = if uid == 0 { Vec::new() } else { self.groups(process) };
        Cred { uid, gid, gids, pid, ..Cred::default() }
    }

    /// Counts a hidden caller as a member of these groups, together with those assumed just before.
    pub(crate) fn assume(&self, process: Process, gids: impl Iterator<Item = u32>) {
        let mut known = self.known.lock();
        let now = Instant::now();
        let groups = known.entry((0, process.uid, process.gid)).or_insert(Groups { read: now, gids: Vec::new() });
        if now.duration_since(groups.read) >= GROUPS_TTL {
            groups.gids.clear();
        }
        groups.read = now;
        for gid in gids {
            groups.gids.retain(|known| *known != gid);
            groups.gids.insert(0, gid);
        }
        groups.gids.truncate(MAX_GIDS);
    }

    fn groups(&self, process: Process) -> Vec<u32> {
        let key = (process.pid, process.uid, process.gid);
        let now = Instant::now();
        if let Some(groups) = self.known.lock().get(&key)
            && (process.is_hidden() || now.duration_since(groups.read) < GROUPS_TTL)
        {
            return groups.gids.clone();
        }
        let gids = match std::fs::read_to_string(format!("/proc/{}/status", process.pid)) {
            Ok(status) => parse_groups(&status),
            Err(error) => {
                tracing::debug!(pid = process.pid, %error, "could not read the groups of a process");
                Vec::new()
            }
        };
        let mut known = self.known.lock();
        if known.len() >= MAX_CACHED_THREADS {
            known.clear();
        }
        known.insert(key, Groups { read: now, gids: gids.clone() });
        gids
    }
}

/// Whether the text of `/proc/PID/status` allows `CAP_FSETID`.
fn has_fsetid(status: &str) -> bool {
    const CAP_FSETID: u64 = 1 << 4;
    let effective = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    effective.is_none_or(|all| all & CAP_FSETID != 0)
}

/// The groups in the text of `/proc/PID/status`.
fn parse_groups(status: &str) -> Vec<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap_or("");
    line.split_ascii_whitespace().filter_map(|gid| gid.parse().ok()).take(MAX_GIDS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_read_from_the_status_of_a_process() {
        assert_eq!(parse_groups("Name:\tcat\nUid:\t1 1 1 1\nGroups:\t4 24 1000 \nNStgid:\t9\n"), [4, 24, 1000]);
        assert_eq!(parse_groups("Groups:\t\n"), [0u32; 0]);
        assert_eq!(parse_groups("no such line"), [0u32; 0]);
    }

    #[tokio::test]
    async fn root_and_the_kernel_have_no_supplementary_groups() {
        let creds = Creds::default();
        assert_eq!(creds.of(Process { uid: 0, gid: 5, pid: 1 }).gids, [0u32; 0]);
        let cred = creds.of(Process { uid: 7, gid: 5, pid: 0 });
        assert_eq!((cred.uid, cred.gid, cred.gids.len()), (7, 5, 0));
    }
}
