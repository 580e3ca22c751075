//! Unique names and lock owners.

use rand::TryRng;

/// 64 random bits from the kernel. A generator in this process would repeat its parent's numbers after a fork.
pub(crate) fn unique() -> u64 {
    rand::rngs::SysRng.try_next_u64().expect("the kernel provides random numbers")
}
