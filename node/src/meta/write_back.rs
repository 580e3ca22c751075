//! Takes the denied items out of a write-back batch before it is proposed, and puts their errors into its outcome.

use weft_core::namespace::op::Op;
use weft_core::namespace::outcome::Outcome;
use weft_core::refusal::Refusal;
use weft_proto::trust::Who;

/// The items denied in a write-back batch before it was proposed, and the original indexes of the others.
#[derive(Default)]
pub(super) struct DeniedItems {
    denied: Vec<(u32, Refusal)>,
    left: Vec<u32>,
}

impl DeniedItems {
    /// Also removes the items for which `decided`, if it is not empty, has an error.
    pub(super) fn take_more(&mut self, op: &mut Op, decided: Vec<Result<(), Refusal>>) {
        let Op::Held { items, .. } = op else { return };
        if decided.iter().all(Result::is_ok) {
            return;
        }
        let places = std::mem::take(&mut self.left);
        for ((nth, item), decided) in (0..).zip(std::mem::take(items)).zip(decided) {
            let place = places.get(nth as usize).copied().unwrap_or(nth);
            match decided {
                Ok(()) => {
                    items.push(item);
                    self.left.push(place);
                }
                Err(refusal) => self.denied.push((place, refusal)),
            }
        }
    }
}

/// Removes the items of a write-back batch whose credentials the user may not assert. The others are still applied,
/// because the client has already acknowledged them to applications.
pub(super) fn admit_held(who: &Who, op: &mut Op) -> DeniedItems {
    let mut out = DeniedItems::default();
    let Some(user) = who.user() else { return out };
    let Op::Held { items, .. } = op else { return out };

    let all = std::mem::take(items);
    for (place, mut item) in (0..).zip(all) {
        match user.principal.speak(&item.cred) {
            Ok(cred) => {
                item.cred = cred;
                items.push(item);
                out.left.push(place);
            }
            Err(refusal) => out.denied.push((place, refusal)),
        }
    }
    if let Some((_, refusal)) = out.denied.first() {
        // Weft's own client never sends these: it makes the same check before it acknowledges.
        tracing::warn!(%refusal, count = out.denied.len(), "denied items of a write-back batch");
    }
    out
}

/// Merges the denied items into the outcome of a batch, indexed as in the request.
pub(super) fn with_denied(outcome: Outcome, out: DeniedItems) -> Outcome {
    let Outcome::Held { refused } = outcome else { return outcome };
    if out.denied.is_empty() {
        return Outcome::Held { refused };
    }
    let place = |at: u32| out.left.get(at as usize).copied().unwrap_or(at);
    let mut all: Vec<_> = refused.into_iter().map(|(at, refusal)| (place(at), refusal)).collect();
    all.extend(out.denied);
    all.sort_by_key(|(place, _)| *place);
    Outcome::Held { refused: all }
}
