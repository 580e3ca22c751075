//! Which reads update atime.
//!
//! The kernel does not tell a FUSE server of a remount. So the mount helper announces the new policy, by reading a
//! virtual extended attribute of the mount's root. It cannot write one, since the mount may be read-only.

/// The inodes whose atime follows `relatime`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AtimePolicy {
    All,
    /// `nodiratime`.
    Files,
    /// `ro`: the mount shows no new atime, but reads of large files keep their data out of tiers.
    Warming,
    /// `noatime`.
    Never,
}

impl AtimePolicy {
    /// The attribute that selects this policy. It is never listed.
    pub(crate) fn xattr(self) -> &'static str {
        match self {
            AtimePolicy::All => "system.weft.atime.all",
            AtimePolicy::Files => "system.weft.atime.files",
            AtimePolicy::Warming => "system.weft.atime.warming",
            AtimePolicy::Never => "system.weft.atime.never",
        }
    }

    pub(super) fn from_xattr(name: &[u8]) -> Option<AtimePolicy> {
        let policies = [AtimePolicy::All, AtimePolicy::Files, AtimePolicy::Warming, AtimePolicy::Never];
        policies.into_iter().find(|policy| policy.xattr().as_bytes() == name)
    }
}
