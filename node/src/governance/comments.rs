//! Adds a reader's comment to a version, under the name in the reader's credential.

use weft_core::entry::{Command, Cred};
use weft_core::ids::Ino;
use weft_core::level::FeatureLevel;
use weft_core::namespace::comments::Comment;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;

use super::Request;
use crate::meta::Group;

impl Request<'_> {
    pub(super) async fn comment(
        &self,
        group: &Group,
        cred: &Cred,
        ledger: Ino,
        version: u64,
        mut comment: Box<Comment>,
    ) -> Result<(), Refusal> {
        group.level()?.require(FeatureLevel::REFERENCES)?;
        if self.enforcer.key_store.is_none() {
            return Err(Refusal::Invalid { why: "authors are users, and a cluster without TLS has none".into() });
        }
        comment.check()?;
        let dir = group.read(|view| self.judging(view, cred, |judge| judge.may_comment(ledger, version))).await??;
        if !self.enforcer.map.index().may_grow(&group.status().voters, |_| None) {
            return Err(Refusal::NoSpace { why: "the metadata disks are full: only deletions are accepted".into() });
        }

        comment.author.clone_from(&self.user.name);
        group.propose(None, Command::Step(Step::Comment { volume: self.volume, dir, comment })).await.map(drop)
    }
}
