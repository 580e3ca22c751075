//! Asks uv whether a `uv.lock` still matches its project.
//!
//! The exit code does not tell: `uv lock --check` also fails on a good lock file if the machine has other settings, such
//! as another package index. Its log gives the reason, and one that is not known here leads only to a warning.

use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use super::build::UV_OVERRIDES;
use super::start_error;
use crate::error::{Error, Result};
use crate::release::Source;

/// How uv's reasons begin if the project has changed, after "mismatched" in earlier versions of uv.
const CHANGES: [&str; 9] = [
    "conflicting groups",
    "constraints",
    "dependency group",
    "dependency overrides",
    "members",
    "overrides",
    "python requirement",
    "requirements",
    "workspace members",
];

/// Fails if the lock file, which `shown` names, is out of date. Returns a warning if uv cannot tell.
pub(super) async fn lock_is_fresh(root: &Source, shown: &str) -> Result<Option<String>> {
    let unchecked = |why: &str| -> Result<Option<String>> {
        Ok(Some(format!("{shown} was not checked against its project, as `uv lock --check` does: {why}")))
    };
    let Source::Local(dir) = root else { return unchecked("it is not in a local directory") };

    let mut uv = Command::new("uv");
    // A build would run the project's code, and write into the directory that is being published.
    uv.args(["lock", "--check", "--offline", "--no-build", "--verbose", "--color=never"]);
    for name in UV_OVERRIDES.into_iter().chain(["RUST_LOG", "UV_FROZEN"]) {
        uv.env_remove(name);
    }
    uv.current_dir(Path::new(".").join(dir)).stdin(Stdio::null()).kill_on_drop(true);

    let log = match uv.output().await {
        Ok(output) if output.status.success() => return Ok(None),
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => return unchecked(&start_error("uv", &error).to_string()),
    };
    match reason(&log) {
        Some(why) if is_change_of_project(why) => {
            Err(Error::Invalid(format!("{shown} is out of date ({why}): run `uv lock`, and publish again")))
        }
        Some(why) => unchecked(why),
        None => unchecked(log.lines().find_map(|line| line.strip_prefix("error: ")).unwrap_or("uv failed")),
    }
}

/// Why uv did not take the lock file as it is.
fn reason(log: &str) -> Option<&str> {
    let (_, rest) = log.lines().find_map(|line| {
        line.split_once("despite existing lockfile").or_else(|| line.split_once("Ignoring existing lockfile"))
    })?;
    let fillers = [": ", " due to ", "change in ", "mismatched "];
    Some(fillers.into_iter().fold(rest, |rest, filler| rest.strip_prefix(filler).unwrap_or(rest)))
}

fn is_change_of_project(reason: &str) -> bool {
    // A machine's settings can give a named index another address, or switch a package's source off.
    let has_moved = reason.split_once("` to `").is_some_and(|(old, new)| source_of(old) != source_of(new));
    let reason = reason.to_lowercase();
    !has_moved && CHANGES.iter().any(|change| reason.starts_with(change))
}

/// A requirement's index, and whether it has a URL.
fn source_of(requirement: &str) -> (Option<&str>, bool) {
    (requirement.split_once("(index: ").and_then(|(_, rest)| rest.split(')').next()), requirement.contains(" @ "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_the_project_is_told_from_other_settings_of_the_machine() {
        for (end, is_stale) in [
            (": Requirements for `m==0.1` differ; added: iniconfig", true),
            (": Requirements for `p==0` changed from `a (index: x)` to `a==2 (index: x)`", true),
            (": Dependency group `dev` changed", true),
            (" due to change in Python requirement: `>=3.11` vs. `>=3.10`", true),
            (": Requirements for `p==0` changed from `a (index: x)` to `a (index: y)`", false),
            (": Requirements for `p==0` changed from `m @ file:///m` to `m`", false),
            (": The index for locked package `six==1.17.0` is no longer configured", false),
            (" due to change in pre-release mode: `allow` vs. `disallow`", false),
        ] {
            let log = format!("DEBUG uv\nDEBUG Resolving despite existing lockfile{end}\nerror: No solution found");
            assert_eq!(is_change_of_project(reason(&log).unwrap()), is_stale, "{end}");
        }
        assert_eq!(reason("error: No interpreter found"), None);
    }
}
