//! Adds ACL entries to a tree.

use weft_client::fs::Fs;
use weft_client::{Attr, Flags, Kind};
use weft_core::access::{READ, STICKY, WRITE, Who};

use super::grantee::{Resolver, Subject};
use super::remove::end_absent;
use super::rights::{Acls, is_open_to_all, is_private};
use super::tree::{Node, POLICY_HINT, Sample, Walk};
use super::{Access, Grantee, Report, passage};
use crate::error::{Error, Result};
use crate::iceberg::outlying::gather;
use crate::release::private::{Audience, audience};

/// Gives exactly this access to a tree, and to what is created in it later. Needs feature level 12.
pub async fn share(fs: &Fs, path: &str, with: &[Grantee], access: Access) -> Result<Report> {
    crate::iceberg::paths::check_is_directory(fs, path).await?;
    let top = Box::pin(Node::open(fs, path)).await?;
    let resolver = Box::pin(Resolver::new(fs, top.inode.volume.info().tenant)).await?;
    let mut subjects = Vec::new();
    for grantee in with {
        subjects.push(Box::pin(resolver.for_grant(grantee)).await?);
    }

    let caller = fs.client().effective_cred(fs.cred())?.uid;
    let moved = Box::pin(gather(fs, &top.shown())).await?;
    let grant = Grant { top, subjects, access, caller };
    let report = Box::pin(grant.run(fs)).await?;

    // A table may have been renamed meanwhile.
    let late = Box::pin(gather(fs, &report.path)).await?;
    Ok(Report { warnings: [moved, late, report.warnings].concat(), ..report })
}

struct Grant {
    top: Node,
    subjects: Vec<Subject>,
    access: Access,
    caller: u32,
}

impl Grant {
    async fn run(&self, fs: &Fs) -> Result<Report> {
        let path = self.top.shown();
        let demoted = self.demoted();
        let mut reduced = Box::pin(self.former_writers(fs)).await?;
        reduced.extend(&demoted);
        Box::pin(end_absent(fs, &self.top, &reduced)).await?;

        let is_top_changed = self.top.store_top(fs, &|seen: &Attr| self.acls(&self.top, seen)).await?;
        let mut warnings = Box::pin(self.open_way(fs)).await?;
        for Subject { name, .. } in demoted {
            warnings.push(format!("{name} now only reads {path}, although one of its groups may write there"));
        }
        warnings.extend(self.top.replacement_warning());
        if self.top.manifest().is_some() {
            warnings
                .push(format!("this shares only the files of {path}: `get` and `--input` need its whole path shared"));
        }

        let mut walk = Walk::below(fs, &self.top);
        let mut left_out = Sample::default();
        while let Some(node) = walk.next_node().await? {
            let attr = &node.inode.found;
            let acls = self.acls(&node, attr);
            // Every reader of a release registers in its `.dependents`, which must stay open to all.
            let is_registry = node.path.ends_with(".dependents") && attr.mode == 0o1777 && attr.acl.is_none();
            if attr.kind == Kind::Symlink || is_registry {
                continue;
            }
            // The gateways have closed it, because it holds offsets in topics that the grantees may be denied.
            if is_kafka_state(&node) && node.path.ends_with("groups") && attr.mode & 0o077 == 0 {
                walk.skip(&node);
                continue;
            }
            if self.changes_behind_mask(&node) {
                left_out.add(format!("{}: its owner has made it private", node.shown()));
                walk.note(node.store(fs, &|seen: &Attr| self.masked_acls(&node, seen)).await)?;
                continue;
            }
            if let Some(why) = self.exclusion(&node, &acls) {
                left_out.add(format!("{}: {why}", node.shown()));
                walk.skip(&node);
                continue;
            }
            let outsiders = Box::pin(self.outsiders(fs, &node)).await?;
            if !outsiders.is_empty() {
                left_out.add(format!("{}: its owner has made it private", node.shown()));
                walk.note(node.store(fs, &|seen: &Attr| self.acls_without(&outsiders, &node, seen)).await)?;
                continue;
            }

            let stored = node.store(fs, &|seen: &Attr| self.acls(&node, seen)).await;
            match stored {
                Err(error)
                    if error.is_unwritable() && is_open_to_all(attr, self.access_at(&node)) && !self.is_named(attr) => {
                }
                result => walk.note(result)?,
            }
        }

        if let Some(list) = walk.failures.describe("These entries are unchanged") {
            return Err(Error::Denied(format!(
                "{path} is shared only in part: let an administrator, or the owners of the rest, repeat this. \
                 {list}\n{POLICY_HINT}"
            )));
        }
        warnings.extend(left_out.describe("these are left out, and can be shared by their own paths"));
        Ok(Report { path, changed: walk.changed + u64::from(is_top_changed), warnings })
    }

    /// A writer of the Kafka gateways' state could announce a gateway of its own, and collect its colleagues' keys.
    fn access_at(&self, node: &Node) -> Access {
        if is_kafka_state(node) { Access::Read } else { self.access }
    }

    fn acls(&self, node: &Node, attr: &Attr) -> Acls {
        let access = self.access_at(node);
        let owner = self.top.inode.found.uid;
        self.subjects.iter().fold(Acls::of(attr), |acls, subject| acls.grant(attr, subject.who, access, owner))
    }

    /// Whether an entry stays private, but must have the present shares once its owner opens it: a repository, or any
    /// other with a masked right to write that is ending.
    fn changes_behind_mask(&self, node: &Node) -> bool {
        let attr = &node.inode.found;
        let is_same_tenant = node.inode.volume.info().tenant == self.top.inode.volume.info().tenant;
        if attr.mode & 0o077 != 0 || ![0, attr.uid].contains(&self.caller) || !is_same_tenant {
            return false;
        }

        let acl = Acls::of(attr).access.with_mode(0o770);
        let would_write = self.subjects.iter().any(|subject| acl.effective(subject.who).unwrap_or(0) & WRITE != 0);
        attr.flags().has(Flags::LEDGER) || would_write && self.access == Access::Read && !self.is_own(attr)
    }

    fn masked_acls(&self, node: &Node, attr: &Attr) -> Acls {
        let unmasked = Attr { acl: attr.acl.clone().map(|acl| acl.with_mode(attr.mode | 0o070)), ..attr.clone() };
        let Acls { access, default } = self.acls(node, &unmasked);
        Acls { access: access.with_mode(attr.mode), default }
    }

    /// The grantees that a private repository does not admit, although it admits some colleagues.
    async fn outsiders(&self, fs: &Fs, node: &Node) -> Result<Vec<Who>> {
        let attr = &node.inode.found;
        if !attr.flags().has(Flags::LEDGER) || attr.acl.is_none() || attr.mode & 0o007 != 0 {
            return Ok(Vec::new());
        }

        let audience = audience(fs, &node.shown()).await?;
        let acl = Acls::of(attr).access;
        let is_admitted = |who: &Who| match (audience, who) {
            (Audience::Everyone, _) | (Audience::Groups, Who::Group(_)) => true,
            _ => acl.effective(*who).unwrap_or(0) & READ != 0,
        };
        Ok(self.subjects.iter().map(|subject| subject.who).filter(|who| !is_admitted(who)).collect())
    }

    /// The default ACL keeps their shares for when it is made public.
    fn acls_without(&self, outsiders: &[Who], node: &Node, attr: &Attr) -> Acls {
        let old = Acls::of(attr).access;
        let Acls { access, default } = self.acls(node, attr);
        Acls { access: outsiders.iter().fold(access, |acl, who| acl.with_entry(*who, old.effective(*who))), default }
    }

    fn is_own(&self, attr: &Attr) -> bool {
        attr.uid == self.caller || (self.caller == 0 && attr.uid == self.top.inode.found.uid)
    }

    /// The users whose new entry hides the right of one of their groups to write.
    fn demoted(&self) -> Vec<&Subject> {
        let acl = Acls::of(&self.top.inode.found).access;
        let may_write = |gid: &u32| acl.effective(Who::Group(*gid)).unwrap_or(0) & WRITE != 0;
        let is_writer = |each: &&Subject| matches!(each.who, Who::User(_)) && each.gids.iter().any(may_write);
        self.subjects.iter().filter(|each| self.access == Access::Read && is_writer(each)).collect()
    }

    /// The new readers who could write to what this path has replaced. If that is unknown, all of them count.
    async fn former_writers(&self, fs: &Fs) -> Result<Vec<&Subject>> {
        if self.access != Access::Read {
            return Ok(Vec::new());
        }
        let Some(former) = self.top.predecessors(fs).await? else { return Ok(self.subjects.iter().collect()) };

        let could_write =
            |who| former.iter().any(|attr| Acls::of(attr).access.effective(who).unwrap_or(0) & WRITE != 0);
        Ok(self.subjects.iter().filter(|subject| could_write(subject.who)).collect())
    }

    fn is_named(&self, attr: &Attr) -> bool {
        let acl = Acls::of(attr).access;
        self.subjects.iter().any(|subject| acl.effective(subject.who).is_some())
    }

    /// Why an entry is not part of what the caller means to share.
    fn exclusion(&self, node: &Node, new: &Acls) -> Option<&'static str> {
        let attr = &node.inode.found;
        if node.inode.volume.info().tenant != self.top.inode.volume.info().tenant {
            return Some("it is a volume of another tenant");
        }
        if self.is_own(attr) || *new == Acls::of(attr) {
            return None;
        }

        if is_private(attr) {
            Some("its owner has made it private")
        } else if attr.kind != Kind::Directory && attr.nlink > 1 && !self.is_named(attr) {
            Some("it is another user's, and may have hard links outside the tree")
        } else {
            None
        }
    }

    /// Opens [passages](passage) in the directories above. Returns warnings of those, and of the remaining obstacles.
    async fn open_way(&self, fs: &Fs) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for subject in &self.subjects {
            found.extend(Box::pin(passage::open_way(fs, &self.top.path, subject)).await?);
        }

        if self.access == Access::Write && self.top.inode.found.mode & STICKY != 0 {
            let path = self.top.shown();
            found.push(format!("{path} is sticky: only their owners remove or replace the entries directly in it"));
        }
        Ok(found)
    }
}

fn is_kafka_state(node: &Node) -> bool {
    node.path.iter().any(|name| name == ".@kafka" || name == ".kafka")
}
