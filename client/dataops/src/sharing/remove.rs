//! Removes ACL entries from a tree, and reports the access that remains.

use std::collections::BTreeMap;

use weft_client::fs::Fs;
use weft_client::{Attr, Kind, Volume};
use weft_core::access::{READ, WRITE, Who, owns};

use super::grantee::{Resolver, Subject};
use super::rights::{Acls, is_private};
use super::tree::{Node, POLICY_HINT, Sample, Walk};
use super::{Grantee, Report, passage, show};
use crate::error::{Error, Result};
use crate::iceberg::outlying::gather;

/// Ends shares of a tree. The warnings say what still grants access. [`Grantee::Others`] are removed only at the top,
/// which closes the way to the rest.
pub async fn unshare(fs: &Fs, path: &str, with: &[Grantee]) -> Result<Report> {
    crate::iceberg::paths::check_is_directory(fs, path).await?;
    let top = Box::pin(Node::open(fs, path)).await?;
    let resolver = Box::pin(Resolver::new(fs, top.inode.volume.info().tenant)).await?;
    let mut subjects = Vec::new();
    for grantee in with {
        subjects.push(Box::pin(resolver.for_removal(grantee)).await?);
    }

    // The rest of the share ends even if a table cannot move, and one may be renamed meanwhile.
    let early = Box::pin(gather(fs, &top.shown())).await;
    let report = Box::pin(remove(fs, &top, subjects)).await?;
    let late = Box::pin(gather(fs, &report.path)).await;

    let in_part = |error| Error::Denied(format!("the share of {} is removed only in part: {error}", report.path));
    let moved = early.and_then(|early| Ok([early, late?].concat()));
    let moved = moved.map_err(|error| if error.is_transient() { error } else { in_part(error) })?;
    Ok(Report { warnings: [moved, report.warnings].concat(), ..report })
}

async fn remove(fs: &Fs, top: &Node, mut subjects: Vec<Subject>) -> Result<Report> {
    let path = top.shown();
    let remaining = without(&top.inode.found, &subjects);
    let is_closed = remaining.access.mode() & 0o077 == 0;
    let is_top_changed = top.store_top(fs, &|seen: &Attr| without(seen, &subjects)).await?;
    subjects.retain(|subject| subject.who != Who::Others);

    Box::pin(end_absent(fs, top, &Vec::from_iter(&subjects))).await?;

    let caller = fs.client().effective_cred(fs.cred())?;
    let mut walk = Walk::below(fs, top);
    let mut volumes = BTreeMap::from([(top.inode.volume.id(), top.inode.volume.clone())]);
    let mut kept = Sample::default();
    note_other_rights(top, &subjects, &mut kept);
    while let Some(node) = walk.next_node().await? {
        if node.inode.found.kind == Kind::Symlink {
            continue;
        }
        if !is_closed {
            note_other_rights(&node, &subjects, &mut kept);
        }

        volumes.entry(node.inode.volume.id()).or_insert_with(|| node.inode.volume.clone());
        let result = node.store(fs, &|seen: &Attr| without(seen, &subjects)).await;
        walk.note(result)?;

        // It admits only its owner.
        if is_private(&node.inode.found) && !owns(&caller, node.inode.found.uid) {
            walk.skip(&node);
        }
    }
    for subject in &subjects {
        Box::pin(passage::close(fs, &top.path, subject.who)).await?;
    }

    let mut warnings = open_ways(fs, &path).await?;
    warnings.extend(top.replacement_warning());
    warnings.extend(kept.describe("access remains by other rights"));
    for volume in volumes.values() {
        warnings.extend(snapshot_warning(fs, volume).await?);
    }

    let heading = "these may still grant access, until an administrator or their owners repeat this";
    if !subjects.is_empty()
        && let Some(list) = walk.failures.describe(heading)
    {
        // A nested volume can be reached by its name.
        if !is_closed || volumes.len() > 1 {
            warnings.insert(0, format!("the share of {path} is removed only in part: {list}\n{POLICY_HINT}"));
            return Err(Error::Denied(warnings.join("\n")));
        }
        warnings.push(format!("{path} is closed, but if it is shared again, {list}"));
    }
    Ok(Report { path, changed: walk.changed + u64::from(is_top_changed), warnings })
}

/// Ends rights that have no entry here: a snapshot's share, or a member's right to write. The cluster records the end of
/// an entry, so this adds an empty one and removes it.
pub(super) async fn end_absent(fs: &Fs, top: &Node, subjects: &[&Subject]) -> Result<()> {
    let present = Acls::of(&top.inode.found).access;
    // A caller could not remove its own empty entry.
    let caller = Who::User(fs.client().effective_cred(fs.cred())?.uid);
    let is_absent = |who: Who| who != caller && present.effective(who).unwrap_or(0) & (READ | WRITE) == 0;

    for subject in subjects.iter().filter(|subject| is_absent(subject.who)) {
        for rights in [Some(0), None] {
            let change = |seen: &Attr| {
                let Acls { access, default } = Acls::of(seen);
                Acls { access: access.with_entry(subject.who, rights), default }
            };
            match Box::pin(Node::open(fs, &top.shown())).await?.store(fs, &change).await {
                // The caller may still end the shares of its own entries below.
                Err(error) if error.is_unwritable() => break,
                stored => stored?,
            };
        }
    }
    Ok(())
}

fn without(attr: &Attr, subjects: &[Subject]) -> Acls {
    subjects.iter().fold(Acls::of(attr), |acls, subject| acls.remove(subject.who))
}

fn note_other_rights(node: &Node, subjects: &[Subject], kept: &mut Sample) {
    let attr = &node.inode.found;
    let acl = without(attr, subjects).access;
    for subject in subjects {
        if [Who::User(attr.uid), Who::Group(attr.gid)].contains(&subject.who) {
            kept.add(format!("{} owns {}", subject.name, node.shown()));
        } else if subject.gids.iter().any(|gid| acl.effective(Who::Group(*gid)).unwrap_or(0) != 0) {
            kept.add(format!("{} is shared with a group of {}", node.shown(), subject.name));
        }
    }
}

/// The ways through the top that remain.
async fn open_ways(fs: &Fs, path: &str) -> Result<Vec<String>> {
    let sharing = Box::pin(show(fs, path)).await?;
    let attr = fs.metadata(path).await?;
    let remedy = format!("`weft share {path} --with others --remove` ends that");

    let mut ways = Vec::new();
    if sharing.public {
        ways.push(format!("{path} is still open to everyone, and authors keep the files that they own: {remedy}"));
    } else if Acls::of(&attr).access.effective(Who::OwningGroup) != Some(0) {
        ways.push(format!("{path} is still open to its owning group, gid {}: {remedy}", attr.gid));
    }

    let names: Vec<&str> = sharing.shares.iter().map(|share| share.with.as_str()).collect();
    if !names.is_empty() {
        ways.push(format!("{path} is still shared with {}", names.join(", ")));
    }
    Ok(ways)
}

async fn snapshot_warning(fs: &Fs, volume: &Volume) -> Result<Option<String>> {
    let has_clones = !Box::pin(volume.relatives()).await?.is_empty();
    match Box::pin(volume.snapshots(fs.cred())).await.map_err(Error::from) {
        Ok(snapshots) if snapshots.is_empty() && !has_clones => Ok(None),
        Err(error) if !error.is_denied() => Err(error),
        _ => Ok(Some(format!(
            "snapshots and clones of volume {} still grant the earlier access: delete them, or attach a policy",
            volume.info().name
        ))),
    }
}
