//! A directory that moves keeps its owner and its shares. This finds those that would give more than its new parent does.

use weft_client::{Attr, Cred};
use weft_core::access::{EXECUTE, READ, WRITE, Who, verdict};

use super::grantee::{Resolver, find_user};
use super::rights::Acls;
use crate::dir::Dir;
use crate::error::{Error, Result};

/// Fails if someone could do more in `dir` than in `parent`, once it is there. `shown` is its path in the cluster.
pub(crate) async fn check_entry(dir: &Dir, parent: &Dir, shown: &str) -> Result<()> {
    let client = dir.fs.client();
    let caller = client.effective_cred(dir.fs.cred())?.uid;
    let acl = Acls::of(&dir.attr).access;
    let uids: Vec<u32> = acl.users().chain([dir.attr.uid]).collect();
    let names = Box::pin(client.name_ids(uids.clone(), acl.groups().collect())).await?;
    let refusal = |who: &str, remedy: String| {
        Error::Denied(format!(
            "{who} could do more in {shown} than the new namespace allows: {remedy}, or copy the table"
        ))
    };
    let shared = |who: &str| refusal(who, format!("first run `weft share {shown}/. --with {who} --remove`"));

    for (uid, name) in uids.into_iter().zip(names.users).filter(|(uid, _)| ![0, caller].contains(uid)) {
        let gids = match &name {
            Some(name) => find_user(&dir.fs, name).await?.gids,
            None => Vec::new(),
        };
        if exceeds(&Cred { uid, gid: u32::MAX, gids, ..Cred::default() }, &dir.attr, &parent.attr) {
            let who = format!("u:{}", name.unwrap_or_else(|| format!("#{uid}")));
            let owned =
                || refusal(&who, "have an administrator give it another owner with `weft user hand-over`".into());
            return Err(if uid == dir.attr.uid { owned() } else { shared(&who) });
        }
    }

    // A member may pass the parent by another of its groups.
    let outer = Acls::of(&parent.attr).access;
    let mut named = outer.users().map(Who::User).chain(outer.groups().map(Who::Group));
    let has_passage = named.any(|who| outer.effective(who) == Some(EXECUTE));
    let is_wider = |gid: u32| {
        let member = Cred { uid: u32::MAX, gid, ..Cred::default() };
        let gains = |right| may(&member, &dir.attr, right) && !may(&member, &parent.attr, right);
        gains(WRITE) || has_passage && gains(READ)
    };

    let resolver = Box::pin(Resolver::new(&dir.fs, dir.volume.info().tenant)).await?;
    if let Some((gid, group)) = acl.groups().zip(names.groups).find(|(gid, _)| is_wider(*gid)) {
        let name = group.map_or_else(|| format!("#{gid}"), |(tenant, name)| resolver.group_name(tenant, &name));
        return Err(shared(&format!("g:{name}")));
    }
    if is_wider(dir.attr.gid) || is_wider(u32::MAX) { Err(shared("others")) } else { Ok(()) }
}

fn exceeds(user: &Cred, dir: &Attr, parent: &Attr) -> bool {
    may(user, parent, EXECUTE)
        && [READ, WRITE].into_iter().any(|right| may(user, dir, right) && !may(user, parent, right))
}

fn may(user: &Cred, dir: &Attr, right: u8) -> bool {
    verdict(user, dir.into(), right).is_allowed()
}
