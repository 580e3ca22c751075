//! Tests of whole nodes in one process.
#![allow(clippy::disallowed_methods, reason = "tests may use the real environment")]

mod sites;
#[path = "../../tests/src/support.rs"]
#[allow(unreachable_pub, reason = "it is public in its own crate")]
mod support;
mod trust;

use weft_node::settings::Settings;

fn patient_settings() -> Settings {
    let mut settings = Settings::parse(support::PATIENT_SETTINGS, "the tests").expect("valid settings");
    settings.chunks.reserve_mib = 0;
    settings
}
