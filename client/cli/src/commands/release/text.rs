//! Releases as text for people.

use std::collections::BTreeSet;
use std::fmt::Display;

use weft_dataops::release::{
    Action, AliasChange, Diff, Event, Input, Mismatch, Published, Release, Summary, ValueChange,
};

use crate::human;
use crate::path::escape;
use crate::table::{Align, Table};

/// Users' text, without characters that would break a line or control the terminal.
pub(super) fn plain(text: impl Display) -> String {
    escape(text.to_string().as_bytes())
}

pub(super) fn fields(rows: impl IntoIterator<Item = (&'static str, String)>) -> String {
    let mut table = Table::new([("", Align::Left), ("", Align::Left)]);
    for (name, value) in rows.into_iter().filter(|(_, value)| !value.is_empty()) {
        table.row([name.into(), plain(value)]);
    }
    table.render()
}

fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".into(), plain)
}

pub(super) fn size(release: &Release) -> String {
    let count = release.info.file_count;
    format!("{} in {count} file{}", human::bytes(release.info.size), if count == 1 { "" } else { "s" })
}

pub(super) fn published(published: &Published) -> String {
    let Published { release, uploaded_bytes, .. } = published;
    fields([
        ("path", release.path.clone()),
        ("version", release.info.version.to_string()),
        ("digest", release.info.digest.clone()),
        ("aliases", release.aliases.join(", ")),
        ("size", format!("{}, {} uploaded", size(release), human::bytes(*uploaded_bytes))),
    ])
}

pub(super) fn release(release: &Release) -> String {
    let info = &release.info;
    let git = info.git.as_ref().map(|git| format!("{}{}", git.commit, if git.dirty { " with changes" } else { "" }));
    let head = [
        ("path", release.path.clone()),
        ("kind", info.kind.to_string()),
        ("version", info.version.to_string()),
        ("aliases", release.aliases.join(", ")),
        ("digest", info.digest.clone()),
        ("size", size(release)),
        ("published", format!("{} by {}", info.time, info.publisher.name)),
        ("message", info.message.clone()),
        ("tags", info.tags.join(", ")),
        ("git", git.unwrap_or_default()),
        ("environment", info.environment.as_ref().map(ToString::to_string).unwrap_or_default()),
    ];
    let inputs = info.inputs.iter().map(|input| match input {
        Input::Release(id) => ("input", id.to_string()),
        Input::Snapshot { path, snapshot_path, .. } => ("input", format!("{path}, kept at {snapshot_path}")),
    });
    let params = info.params.iter().map(|(name, value)| ("param", format!("{name}={value}")));
    let metrics = info.metrics.iter().map(|(name, value)| ("metric", format!("{name}={value}")));
    fields(head.into_iter().chain(inputs).chain(params).chain(metrics))
}

pub(super) fn versions(releases: &[Release]) -> String {
    let metrics: BTreeSet<&String> = releases.iter().flat_map(|release| release.info.metrics.keys()).collect();
    let left = |name: &str| (name.to_string(), Align::Left);
    let head = [
        ("VERSION".into(), Align::Right),
        left("ALIASES"),
        left("PUBLISHED"),
        left("BY"),
        ("SIZE".into(), Align::Right),
    ];
    let columns = metrics.iter().map(|name| (plain(name), Align::Right));
    let mut table = Table::new(head.into_iter().chain(columns).chain([left("MESSAGE")]));
    for Release { aliases, info, .. } in releases {
        let size = human::bytes(info.size);
        let head =
            [info.version.to_string(), plain(aliases.join(",")), plain(&info.time), plain(&info.publisher.name), size];
        let values = metrics.iter().map(|name| or_dash(info.metrics.get(*name)));
        table.row(head.into_iter().chain(values).chain([plain(info.message.lines().next().unwrap_or_default())]));
    }
    table.render()
}

pub(super) fn summaries(paths: &[Summary]) -> String {
    let mut table = Table::new([("PATH", Align::Left), ("VERSIONS", Align::Right), ("ALIASES", Align::Left)]);
    for Summary { path, versions, aliases } in paths {
        let aliases: Vec<String> = aliases.iter().map(|(name, version)| format!("{name}={version}")).collect();
        table.row([plain(path), versions.len().to_string(), plain(aliases.join(" "))]);
    }
    table.render()
}

pub(super) fn history(events: &[Event]) -> String {
    let mut table = Table::new([("TIME", Align::Left), ("USER", Align::Left), ("CHANGE", Align::Left)]);
    for Event { time, user, action, alias, version, previous, .. } in events {
        let (alias, version, previous) = (or_dash(alias.as_ref()), or_dash(*version), or_dash(*previous));
        let change = match action {
            Action::Create => "create".into(),
            Action::Publish => format!("publish {version}"),
            Action::Retire => format!("retire {version}"),
            Action::Alias => format!("alias {alias}: {previous} -> {version}"),
            Action::Rollback => format!("rollback {alias}: {previous} -> {version}"),
        };
        table.row([time.clone(), plain(user), change]);
    }
    table.render()
}

pub(super) fn diff(diff: &Diff) -> String {
    fn values<T: Display>(kind: &'static str, changes: &[ValueChange<T>]) -> Vec<(&'static str, String)> {
        let side = |value: &Option<T>| value.as_ref().map_or_else(|| "-".into(), T::to_string);
        changes
            .iter()
            .map(|change| (kind, format!("{}: {} -> {}", change.name, side(&change.from), side(&change.to))))
            .collect()
    }
    let files = diff.files.iter().map(|file| (file.change, file.path.clone())).collect();
    let rows =
        [values("metric", &diff.metrics), values("param", &diff.params), values("from", &diff.provenance), files]
            .concat();
    if rows.is_empty() { format!("{} and {} do not differ\n", diff.from, diff.to) } else { fields(rows) }
}

pub(super) fn verified(release: &Release, found: &[Mismatch]) -> String {
    match found {
        [] => format!("{release} is intact: {}\n", size(release)),
        _ => fields(found.iter().map(|mismatch| (mismatch.problem, mismatch.path.clone()))),
    }
}

pub(super) fn alias(change: &AliasChange) -> String {
    let AliasChange { path, alias, version, previous } = change;
    let was = previous.filter(|_| previous != version).map(|version| format!(" (was {version})")).unwrap_or_default();
    match version {
        Some(version) => format!("{path}@{alias} points to version {version}{was}\n"),
        None => format!("removed {path}@{alias}{was}\n"),
    }
}
