//! Tests of the `weft` binary.

mod commands;
mod dev;
mod mount_helpers;
#[allow(dead_code)]
#[path = "../../../fuse/tests/kernel/site.rs"]
mod site;
#[allow(dead_code, unreachable_pub, reason = "shared with other test crates")]
#[path = "../../../tests/src/support.rs"]
mod support;
mod wait;
