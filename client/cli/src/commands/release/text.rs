//! Releases as text for people.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use weft_dataops::release::{
    Action, AliasChange, Annotation, Details, Diff, Event, Input, Mismatch, Provenance, Pruned, PublishPlan, Published,
    Release, Summary, ValueChange,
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

pub(super) fn published(published: &Published, provenance: &Provenance) -> String {
    let Published { release, uploaded_bytes, .. } = published;
    let head = [
        ("path", release.path.clone()),
        ("version", release.info.version.to_string()),
        ("digest", release.info.digest.clone()),
        ("aliases", release.aliases.join(", ")),
        ("size", format!("{}, {} uploaded", size(release), human::bytes(*uploaded_bytes))),
    ];
    fields(head.into_iter().chain(provenance_rows(provenance)))
}

pub(super) fn plan(plan: &PublishPlan) -> String {
    let mut table = Table::new([("", Align::Right), ("", Align::Left)]);
    for (path, size) in &plan.files {
        table.row([human::bytes(*size), plain(path)]);
    }

    let provenance = fields(provenance_rows(&plan.provenance));
    format!("{}{provenance}would publish {} to {}\n", table.render(), size(&plan.release), plain(&plan.release.path))
}

fn provenance_rows(provenance: &Provenance) -> impl Iterator<Item = (&'static str, String)> {
    let head = [
        ("origin", provenance.origin.as_ref().map(ToString::to_string).unwrap_or_default()),
        ("lock file", provenance.lock_file.clone().unwrap_or_default()),
        ("python", provenance.python.clone().unwrap_or_default()),
    ];
    let labels = provenance.registration.iter().flat_map(|registration| &registration.labels);
    let labels = provenance.labels.iter().chain(labels).map(|(key, value)| ("tag", format!("{key}={value}")));
    head.into_iter().chain(labels).chain(provenance.external_inputs.iter().map(|uri| ("input", uri.clone())))
}

pub(super) fn details(details: &Details, moved: &BTreeMap<String, String>) -> String {
    let located = |recorded: String| match moved.get(&recorded) {
        Some(now) => format!("{recorded}, now at {now}"),
        None => recorded,
    };

    let release = &details.annotated();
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
        ("environment", info.environment.as_ref().map(|id| located(id.to_string())).unwrap_or_default()),
    ];

    let inputs = info.inputs.iter().map(|input| match input {
        Input::Release(id) => ("input", located(id.to_string())),
        Input::Snapshot { path, snapshot_path, .. } => {
            ("input", format!("{path}, kept at {}", located(snapshot_path.clone())))
        }
    });
    let params = info.params.iter().map(|(name, value)| ("param", format!("{name}={value}")));
    let metrics = info.metrics.iter().map(|(name, value)| match details.release.info.metrics.get(name) {
        Some(sealed) if sealed != value => ("metric", format!("{name}={value} (published with {sealed})")),
        _ => ("metric", format!("{name}={value}")),
    });

    let rows = head.into_iter().chain(provenance_rows(&details.provenance)).chain(inputs).chain(params).chain(metrics);
    fields(rows.chain(details.annotations.iter().map(|each| ("annotation", annotation(each)))))
}

fn annotation(annotation @ Annotation { time, author, metrics, tags, .. }: &Annotation) -> String {
    let metrics = metrics.iter().map(|(name, value)| format!("{name}={value}"));
    let parts = metrics.chain(tags.iter().map(|tag| format!("tag {tag}"))).chain(annotation.remarks());
    // The mark comes first, and a claimed time cannot imitate it.
    let time = if annotation.verified { format!("(verified) {time}") } else { time.replace('(', "") };
    format!("{time} by {author}: {}", parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", "))
}

pub(super) fn versions(all: &[Details]) -> String {
    let releases: Vec<Release> = all.iter().map(Details::annotated).collect();
    let metrics: BTreeSet<&String> = releases.iter().flat_map(|release| release.info.metrics.keys()).collect();
    let params: BTreeSet<&String> = releases.iter().flat_map(|release| release.info.params.keys()).collect();
    let has_tags = releases.iter().any(|release| !release.info.tags.is_empty());
    let has_comments = all.iter().any(|details| last_comment(details).is_some());

    let left = |name: &str| (plain(name), Align::Left);
    let right = |name: &str| (plain(name), Align::Right);
    let mut head = vec![right("VERSION"), left("ALIASES"), left("PUBLISHED"), left("BY"), right("SIZE")];
    head.extend(metrics.iter().map(|name| right(name)).chain(params.iter().map(|name| left(name))));
    head.extend(
        [("TAGS", has_tags), ("MESSAGE", true), ("COMMENT", has_comments)]
            .iter()
            .filter(|it| it.1)
            .map(|it| left(it.0)),
    );

    let mut table = Table::new(head);
    for (Release { aliases, info, .. }, details) in releases.iter().zip(all) {
        let mut row = vec![info.version.to_string(), plain(aliases.join(",")), plain(&info.time)];
        row.extend([plain(&info.publisher.name), human::bytes(info.size)]);
        row.extend(metrics.iter().map(|name| or_dash(info.metrics.get(*name))));
        row.extend(params.iter().map(|name| or_dash(info.params.get(*name).map(|value| brief(value)))));
        if has_tags {
            row.push(plain(info.tags.join(",")));
        }
        row.push(plain(info.message.lines().next().unwrap_or_default()));
        if has_comments {
            row.push(plain(last_comment(details).map(brief).unwrap_or_default()));
        }

        table.row(row);
    }
    table.render()
}

fn last_comment(details: &Details) -> Option<&str> {
    details.annotations.iter().map(|each| each.comment.as_str()).rfind(|comment| !comment.is_empty())
}

/// As much of a text as fits a column.
fn brief(text: &str) -> String {
    const MAX_BYTES: usize = 60;
    let line = text.lines().next().unwrap_or_default();
    let start = &line[..line.floor_char_boundary(MAX_BYTES)];
    if start == text { text.into() } else { format!("{start}…") }
}

pub(super) fn pruned(pruned: &Pruned) -> String {
    let path = plain(&pruned.path);
    let verb = if pruned.dry_run { "would retire" } else { "retired" };
    let kept = pruned.needed.iter().map(|each| format!("kept {path}@{}: {}\n", each.version, plain(&each.reason)));
    let retired = pruned.retired.iter().map(|version| format!("{verb} {path}@{version}\n"));

    let end = if pruned.retired.is_empty() { "nothing to retire\n" } else { "" };
    kept.chain(retired).collect::<String>() + end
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
        let alias = or_dash(alias.as_ref());
        let version = or_dash(*version);
        let previous = or_dash(*previous);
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
