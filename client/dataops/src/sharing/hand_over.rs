//! Gives the files of a leaver to another user.
//!
//! A sealed version keeps its owner, which identifies its pins. The successor gets the right to read it.

use std::collections::BTreeSet;
use std::path::Path;

use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::governance::{Change, TenantId};
use weft_client::{Attr, Cred, Ino, Kind, SetAttr};
use weft_core::access::principal::OWN_UIDS;
use weft_core::access::{EXECUTE, Object, READ, WRITE, Who, teams, verdict};
use weft_core::ids::VolumeId;

use super::Access;
use super::grantee::{check_tenant, find_live_user, find_user, own_uid};
use super::rights::{Acls, is_sealed};
use super::tree::{Node, POLICY_HINT, Walk};
use crate::error::{At, Error, Result, visible};

/// The result of [`hand_over`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HandOver {
    /// The topmost of the leaver's paths. In a volume without a junction, they are `VOLUME:PATH`.
    pub paths: Vec<String>,
    /// The number of files and directories.
    pub changed: u64,
    /// Whether they were only counted.
    pub dry_run: bool,
    /// What is left to do.
    pub warnings: Vec<String>,
}

/// Hands over what `leaver` owns in these trees, and its ACL entries within its own directories.
/// `/` includes the volumes without a junction. A leaver who has no user at this site is given as `uid:NUMBER`. `fs`
/// must act as root: see [`weft_client::Cred::administrator`].
pub async fn hand_over(fs: &Fs, leaver: &str, successor: &str, paths: &[String], dry_run: bool) -> Result<HandOver> {
    if fs.client().effective_cred(fs.cred())?.uid != 0 {
        return Err(Error::Denied("ask a cluster administrator, or a tenant's that may act as uid 0".into()));
    }
    if leaver == successor {
        return Err(Error::Invalid(
            "the leaver and the successor are the same user: give an earlier user of that name as uid:NUMBER".into(),
        ));
    }

    let new = Box::pin(find_live_user(fs, successor)).await?;
    let old = Box::pin(Leaver::find(fs, leaver, new.tenant)).await?;
    let transfer =
        Transfer { fs, from: old.uid, to: own_uid(successor, &new)?, gids: &new.gids, tenant: new.tenant, dry_run };
    let mut tops = Vec::new();
    for path in paths {
        tops.push(Box::pin(Node::open(fs, path)).await?);
    }

    let mut report = HandOver { dry_run, ..HandOver::default() };
    let mut failures = Vec::new();
    let mut visited = BTreeSet::new();
    let is_everywhere = tops.iter().any(|top| top.path.parent().is_none());
    for top in tops {
        if !dry_run {
            let note = Change::NoteHandOver {
                tenant: old.tenant,
                leaver: old.name.clone(),
                successor: successor.into(),
                path: top.shown(),
            };
            Box::pin(fs.client().govern(note)).await?;
        }
        failures.extend(Box::pin(transfer.tree(top, &mut report, &mut visited)).await?);
    }

    // No inode has the gid `u32::MAX`.
    let cred = Cred { uid: transfer.to, gid: u32::MAX, gids: new.gids.clone(), ..Cred::default() };
    report.warnings = Box::pin(obstacles(fs, &report.paths, successor, &cred)).await?;

    if is_everywhere {
        for volume in fs.client().volumes().await? {
            if volume.is_live() && !visited.contains(&volume.id) {
                failures.extend(Box::pin(transfer.unattached(&volume.name, &mut report)).await?);
            }
        }
    }
    if !failures.is_empty() {
        return Err(Error::Denied(format!(
            "the hand-over covers only {} entries: remove these obstacles or name other paths, and repeat it. \
             {}\n{POLICY_HINT}",
            report.changed,
            failures.join("\n")
        )));
    }

    if old.is_active {
        report.warnings.push(format!("{leaver} keeps its groups and shares until `weft user revoke {leaver}`"));
    }
    Ok(report)
}

struct Leaver {
    /// For the audit trail.
    name: String,
    uid: u32,
    tenant: TenantId,
    is_active: bool,
}

impl Leaver {
    /// A bare uid counts as one of `tenant`.
    async fn find(fs: &Fs, text: &str, tenant: TenantId) -> Result<Leaver> {
        let Some(number) = text.strip_prefix("uid:") else {
            let ids = find_user(fs, text).await.map_err(|error| match error {
                Error::NotFound(why) => Error::NotFound(format!("{why}. Give a user of another site as uid:NUMBER")),
                error => error,
            })?;
            let uid = own_uid(text, &ids)?;
            return Ok(Leaver { name: text.into(), uid, tenant: ids.tenant, is_active: !ids.is_revoked });
        };

        match number.parse() {
            Ok(uid) if uid != 0 => Ok(Leaver { name: format!("uid-{uid}"), uid, tenant, is_active: false }),
            _ => Err(Error::Invalid(format!("{text} is no person's uid: `weft share PATH` shows the owner of a path"))),
        }
    }
}

/// Warns of the directories above `paths` that the successor cannot pass.
async fn obstacles(fs: &Fs, paths: &[String], successor: &str, cred: &Cred) -> Result<Vec<String>> {
    let mut dirs = BTreeSet::new();
    for path in paths {
        dirs.extend(Path::new(path).ancestors().skip(1));
    }

    let mut warnings = Vec::new();
    for dir in dirs {
        let attr = visible(fs.metadata(dir).await.map_err(Error::from))?;
        if attr.as_ref().is_some_and(|attr| !verdict(cred, Object::from(attr), EXECUTE).is_allowed()) {
            let dir = dir.display();
            warnings.push(format!("{successor} cannot reach the files in {dir}: `weft share {dir}` shows who can"));
        } else if attr.is_some_and(|attr| attr.ino == Ino::ROOT && teams::limit(cred, &[(&attr).into()]) & WRITE == 0) {
            warnings.push(format!("{successor} is not of the team of {}, and needs a share to write", dir.display()));
        }
    }
    Ok(warnings)
}

struct Transfer<'a> {
    fs: &'a Fs,
    from: u32,
    to: u32,
    /// Of the successor's groups.
    gids: &'a [u32],
    /// The successor's.
    tenant: TenantId,
    dry_run: bool,
}

impl Transfer<'_> {
    /// As [`Transfer::tree`], for a volume that no path leads to.
    async fn unattached(&self, name: &str, report: &mut HandOver) -> Result<Option<String>> {
        let fs = Box::pin(Fs::of_volume(self.fs.client().clone(), self.fs.cred().clone(), name)).await?;
        let top = Node { path: "/".into(), inode: fs.locate_fenced("/").await? };

        let transfer = Transfer { fs: &fs, ..*self };
        let first = report.paths.len();
        let failures = Box::pin(transfer.tree(top, report, &mut BTreeSet::new())).await?;
        for path in &mut report.paths[first..] {
            *path = format!("{name}:{path}");
        }
        Ok(failures.map(|list| format!("In volume {name}: {list}")))
    }

    /// Returns the list of failures, if there are any.
    async fn tree(&self, top: Node, report: &mut HandOver, visited: &mut BTreeSet<VolumeId>) -> Result<Option<String>> {
        let mut walk = Walk::below(self.fs, &top);
        // The topmost owned entry changes after its contents, so that a repetition finds the ACL entries below it.
        let mut owned: Option<Node> = None;
        let mut next = Some(top);
        loop {
            let left = owned.take_if(|dir| next.as_ref().is_none_or(|node| !node.path.starts_with(&dir.path)));
            if let Some(dir) = left {
                let result = self.change(&dir).await;
                if matches!(result, Ok(true)) {
                    report.paths.push(dir.shown());
                }
                walk.note(result)?;
            }

            let Some(node) = next else { break };
            visited.insert(node.inode.volume.id());
            if owned.is_some() {
                let result = self.change(&node).await;
                walk.note(result)?;
            } else if node.inode.found.uid == self.from {
                owned = Some(node);
            }
            next = walk.next_node().await?;
        }

        report.changed += walk.changed;
        Ok(walk.failures.describe("These entries could not be listed or changed"))
    }

    fn acls(&self, attr: &Attr) -> Acls {
        let acls = Acls::of(attr).transfer(Who::User(self.from), Who::User(self.to));

        // An entry of the successor's own would outlast the membership.
        let reads_as_member =
            self.gids.iter().any(|gid| acls.access.effective(Who::Group(*gid)).unwrap_or(0) & READ != 0);
        if attr.uid == self.from && is_sealed(attr) && attr.kind != Kind::Symlink && !reads_as_member {
            return acls.grant(attr, Who::User(self.to), Access::Read, self.to);
        }
        acls
    }

    async fn change(&self, node: &Node) -> Result<bool> {
        let attr = &node.inode.found;
        let changes_owner = attr.uid == self.from && !is_sealed(attr);
        if !changes_owner && self.acls(attr) == Acls::of(attr) {
            return Ok(false);
        }
        check_tenant(&format!("{}: the successor", node.shown()), self.tenant, node.inode.volume.info().tenant)?;
        if self.dry_run {
            return Ok(true);
        }

        node.store(self.fs, &|seen: &Attr| self.acls(seen)).await?;
        if changes_owner {
            // The cluster gives a user the same number as uid and gid.
            let has_personal_group =
                attr.gid == self.from && OWN_UIDS.contains(&self.from) && OWN_UIDS.contains(&self.to);
            let set = SetAttr { uid: Some(self.to), gid: has_personal_group.then_some(self.to), ..SetAttr::default() };
            Box::pin(node.inode.volume.setattr(self.fs.cred(), attr.ino, set)).await.at(&node.path)?;
        }
        Ok(true)
    }
}
