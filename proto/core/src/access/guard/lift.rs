//! The checks for lifting an inherited policy, and for asking for that.

use super::paths::{names_to, text};
use super::place::descend;
use super::{Judge, seen, split};
use crate::governance::audit::MAX_TEXT;
use crate::governance::hints::Birth;
use crate::governance::lifts::{self, Lift};
use crate::governance::{Right, governs};
use crate::name::Name;
use crate::namespace::bindings::mirror_token;
use crate::namespace::fail::Fail;
use crate::namespace::records;
use crate::namespace::restrictions::Restriction;
use crate::refusal::Refusal;
use crate::view::ViewError;

/// A lift, as a client names it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LiftAsk {
    /// The policy's name.
    pub policy: String,
    /// The directory, or one above it.
    pub dir: Birth,
    /// The rest of its path, which an approver may not be allowed to follow.
    pub below: Vec<Name>,
    /// For the approvers and the audit trail.
    pub reason: String,
    /// Only ask the approvers.
    pub is_request: bool,
}

impl LiftAsk {
    /// To lift a policy from `dir` itself.
    pub fn new(policy: &str, dir: Birth, reason: &str) -> LiftAsk {
        LiftAsk { policy: policy.into(), dir, reason: reason.into(), ..LiftAsk::default() }
    }
}

impl Judge<'_> {
    /// Checks that the caller approves for the policy or, for a request, owns the directory or may read it. Also
    /// returns whether the policy has been lifted already.
    ///
    /// # Errors
    /// The store failed.
    pub fn may_lift(&mut self, ask: &LiftAsk) -> Result<Result<(Lift, bool), Refusal>, ViewError> {
        split(self.check_lift(ask))
    }

    fn check_lift(&mut self, ask: &LiftAsk) -> Result<(Lift, bool), Fail> {
        let LiftAsk { policy, reason, .. } = ask;
        if reason.trim().is_empty() || reason.len() > MAX_TEXT {
            return Err(invalid(format!("a lift needs a reason of at most {MAX_TEXT} bytes")));
        }
        if self.is_namesake(policy) {
            if ask.is_request || !governs(self.subject.user, self.subject.tenant) {
                let why =
                    format!("policy {policy} came from another site: only a governor of the cluster lifts it here");
                return Err(Refusal::NotTrusted { why }.into());
            }
        } else if !ask.is_request
            && !lifts::may_lift(self.subject.rules, policy, self.subject.user, self.subject.tenant)
        {
            let why = format!("only the approvers of policy {policy} lift it: ask them with --request");
            return Err(Refusal::NotTrusted { why }.into());
        }
        if ask.is_request && !ask.below.is_empty() {
            return Err(Refusal::Denied.into());
        }
        if mirror_token(self.view, self.volume)?.is_some() {
            return Err(Refusal::Mirrored.into());
        }

        let volume = self.volume;
        let layers = seen(self.view, volume, None)?;
        let start = records::inode_if(&layers, volume, ask.dir.ino)?;
        let (ino, is_found) = descend(&layers, volume, ask.dir.ino, &ask.below)?;
        if !is_found || start.is_none_or(|start| start.btime != ask.dir.time) {
            return Err(Refusal::NoEntry.into());
        }

        let place = if ask.is_request { self.reach(None, ino)? } else { self.place(None, ino)? };
        if ask.is_request && place.inode().uid != self.subject.cred.uid {
            self.require_open(&place, Right::Read)?;
        }

        let space = records::head(self.view, volume)?.space;
        let dir = Birth { ino, time: place.inode().btime };
        let own = Restriction::of(self.view, space, dir)?.inherited.into_iter().find(|each| each.policy == *policy);
        let own = own.ok_or_else(|| {
            invalid(format!("it has not inherited policy {policy}: `weft access explain` shows what governs it"))
        })?;
        if ask.is_request && own.is_lifted {
            return Err(invalid(format!("policy {policy} has been lifted from it already")));
        }

        let path = text(&names_to(&layers, volume, ino)?);
        let lift = Lift { policy: own.policy, space, volume, dir, path, input: own.input, reason: reason.clone() };
        Ok((lift, own.is_lifted))
    }
}

fn invalid(why: String) -> Fail {
    Refusal::Invalid { why }.into()
}
