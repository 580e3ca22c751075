//! The cores and the memory that this process may use, which size its threads and caches.
//!
//! Only code that builds the real environment may call [`Resources::get`]: a simulation must not depend on its host.

use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

/// With less memory than this, caches shrink in proportion.
const SMALL_MEMORY_BYTES: u64 = 1 << 30;
/// Caches grow by their usual size for each multiple of this. A cache of 64 MiB then takes 0.4% of the memory, so
/// dozens of processes can share a machine without knowing of one another.
const MEMORY_STEP_BYTES: u64 = 16 << 30;
const MAX_SHRINKAGE: u64 = 8;
const MAX_GROWTH: u64 = 16;

/// The machine's resources, within the limits of this process's control groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resources {
    /// At least one.
    pub cores: usize,
    /// Without swap.
    pub memory_bytes: u64,
}

impl Resources {
    /// Describes a machine.
    pub fn new(cores: usize, memory_bytes: u64) -> Resources {
        Resources { cores: cores.max(1), memory_bytes }
    }

    /// The resources of this process at the first call.
    pub fn get() -> Resources {
        static FOUND: OnceLock<Resources> = OnceLock::new();
        *FOUND.get_or_init(|| {
            // This follows the affinity mask, and the CPU quotas of the cgroup and its ancestors, in both versions.
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            // The path of an unrelated mount need not be UTF-8.
            let read = |path: &Path| Some(String::from_utf8_lossy(&std::fs::read(path).ok()?).into_owned());
            Resources::new(cores, memory_bytes(&read).unwrap_or(SMALL_MEMORY_BYTES))
        })
    }

    /// The cores of a node with the setting `threads`, where 0 means all.
    pub fn cores_for(self, threads: usize) -> usize {
        if threads == 0 { self.cores } else { threads.min(self.cores) }
    }

    /// The size of a cache that has the size `usual`, in any unit, with 1 to 32 GiB of memory.
    pub fn cache_size(self, usual: u64) -> u64 {
        if self.memory_bytes < SMALL_MEMORY_BYTES {
            let eighths = (self.memory_bytes * MAX_SHRINKAGE / SMALL_MEMORY_BYTES).max(1);
            return usual.div_ceil(MAX_SHRINKAGE) * eighths;
        }
        usual.saturating_mul((self.memory_bytes / MEMORY_STEP_BYTES).clamp(1, MAX_GROWTH))
    }

    /// As [`Resources::cache_size`], for a `usize`.
    pub fn cache_bytes(self, usual: usize) -> usize {
        usize::try_from(self.cache_size(usual as u64)).unwrap_or(usual)
    }
}

/// The least of the machine's memory and all limits on this process.
fn memory_bytes(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let text = |path: &Path| read(path).unwrap_or_default();
    let total_kib = field(&text(Path::new("/proc/meminfo")), "MemTotal:");
    let mut limits = vec![total_kib.map(|kib| kib.saturating_mul(1024))];

    let groups = text(Path::new("/proc/self/cgroup"));
    let mounts = text(Path::new("/proc/self/mountinfo"));
    for dir in mounts.lines().filter_map(|mount| cgroup_dirs(mount, &groups)).flatten() {
        for name in ["memory.max", "memory.high", "memory.limit_in_bytes"] {
            limits.push(text(&dir.join(name)).trim().parse().ok());
        }
        // Version 1 also tells the limits of ancestors that a container cannot see.
        limits.push(field(&text(&dir.join("memory.stat")), "hierarchical_memory_limit"));
    }
    limits.into_iter().flatten().min()
}

/// The directories of this process's memory cgroup and of its ancestors, if this line of `mountinfo` shows them.
fn cgroup_dirs(mount: &str, groups: &str) -> Option<Vec<PathBuf>> {
    let lists = |list: &str, name: &str| list.split(',').any(|listed| listed == name);
    let (paths, file_system) = mount.split_once(" - ")?;
    let controller = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => "",
        ["cgroup", _, options] if lists(options, "memory") => "memory",
        _ => return None,
    };
    let mut memberships = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, group) = memberships.find(|(controllers, _)| lists(controllers, controller))?;

    // systemd's names contain backslashes, which mountinfo escapes.
    let mut paths = paths.split(' ').skip(3).map(|path| path.replace(r"\040", " ").replace(r"\134", r"\"));
    let root = paths.next()?;
    let mount_point = PathBuf::from(paths.next()?);

    let below = Path::new(group).strip_prefix(root).ok()?;
    if below.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    Some(below.ancestors().map(|ancestor| mount_point.join(ancestor)).collect())
}

/// The number after `name`, at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "46 36 0:42 / /cg rw shared:4 - cgroup2 cgroup2 rw";

    fn memory(mounts: &str, groups: &str, limits: &[(&str, &str)]) -> u64 {
        let proc =
            [("/proc/meminfo", "MemTotal:  8 kB\n"), ("/proc/self/mountinfo", mounts), ("/proc/self/cgroup", groups)];
        let files = [&proc[..], limits].concat();
        let read =
            |path: &Path| files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| text.to_string());
        memory_bytes(&read).unwrap()
    }

    #[test]
    fn the_lowest_limit_of_any_ancestor_holds() {
        let limits = [("/cg/a/b/memory.max", "max\n"), ("/cg/a/memory.max", "700\n"), ("/cg/a/c/memory.high", "600\n")];
        assert_eq!(memory(V2, "0::/a/b", &limits), 700);
        assert_eq!(memory(V2, "0::/a/c", &limits), 600);
        assert_eq!(memory(V2, "0::/other", &limits), 8192);
        assert_eq!(memory_bytes(&|_| None), None);
    }

    #[test]
    fn a_container_sees_its_group_as_the_root() {
        assert_eq!(memory(V2, "0::/", &[("/cg/memory.max", "500")]), 500);
        assert_eq!(memory(V2, "0::/../outside", &[("/cg/memory.max", "500")]), 8192);

        let mounts = [V2, r"40 36 0:36 /pod\134x2d1 /v1 rw - cgroup cgroup rw,cpu,memory"].join("\n");
        let groups = "5:pids:/\n4:cpu,memory:/pod\\x2d1/job\n0::/";
        assert_eq!(memory(&mounts, groups, &[("/v1/job/memory.limit_in_bytes", "400")]), 400);
        assert_eq!(memory(&mounts, groups, &[("/v1/memory.limit_in_bytes", "9223372036854771712")]), 8192);
        assert_eq!(memory(&mounts, groups, &[("/v1/memory.stat", "rss 1\nhierarchical_memory_limit 300")]), 300);
    }

    #[test]
    fn caches_follow_the_memory_within_bounds() {
        let memory_mib = [0, 256, 1024, 31 << 10, 128 << 10, 4 << 20];
        assert_eq!(memory_mib.map(|mib| Resources::new(1, mib << 20).cache_size(64)), [8, 16, 64, 64, 512, 1024]);
    }
}
