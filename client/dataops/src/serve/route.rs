//! Weighted routes, and the choice of one for a request. Pure.

use std::fmt;
use std::str::FromStr;

use crate::error::{Error, Result};
use crate::release::Ref;
use crate::tracking::Stage;

const MAX_ROUTES: usize = 16;

/// The aliases, versions or stages that share the traffic, with their weights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routes(pub(super) Vec<(Selector, u32)>);

/// How a route names its version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Selector {
    Ref(Ref),
    /// The newest version in one of MLflow's stages.
    Stage(Stage),
}

impl FromStr for Selector {
    type Err = Error;

    fn from_str(text: &str) -> Result<Selector> {
        match text.trim().strip_prefix("stage:") {
            Some(stage) => stage.trim().parse().map(Selector::Stage),
            None => text.parse().map(Selector::Ref),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Selector::Ref(at) => write!(f, "{at}"),
            Selector::Stage(stage) => write!(f, "stage:{}", stage.name()),
        }
    }
}

impl FromStr for Routes {
    type Err = Error;

    /// `champion=90,challenger=10`, or `stage:Production`. A missing weight is 100.
    fn from_str(text: &str) -> Result<Routes> {
        let invalid = |why: &str| Error::Invalid(format!("{why}: routes look like champion=90,challenger=10"));
        let mut routes: Vec<(Selector, u32)> = Vec::new();

        for route in text.split(',').filter(|route| !route.trim().is_empty()) {
            let (at, weight) = route.split_once('=').unwrap_or((route, "100"));
            let at: Selector = at.parse()?;
            let weight = weight.trim().trim_end_matches('%').trim_end();
            if routes.iter().any(|(other, _)| *other == at) || routes.len() == MAX_ROUTES {
                return Err(invalid(&format!("{at} is repeated, or there are more than {MAX_ROUTES} routes")));
            }
            routes.push((at, weight.parse().map_err(|_| invalid(&format!("{weight:?} is not a whole number")))?));
        }

        routes.retain(|(_, weight)| *weight > 0);
        if routes.is_empty() { Err(invalid("no route has a weight above 0")) } else { Ok(Routes(routes)) }
    }
}

/// The arm for a uniformly distributed `ticket`. An arm without a server gives its share to the others, whose own
/// tickets stay with them.
pub(super) fn choose<T>(arms: &[(u32, Option<T>)], ticket: u64) -> Option<&T> {
    let among = |only_ready: bool| {
        let arms = arms.iter().filter(|(_, server)| !only_ready || server.is_some());
        let total: u64 = arms.clone().map(|(weight, _)| u64::from(*weight)).sum();
        // The two choices use different bits of the ticket.
        let mut left = (if only_ready { ticket >> 32 } else { ticket }).checked_rem(total)?;
        for (weight, server) in arms {
            match left.checked_sub(u64::from(*weight)) {
                Some(rest) => left = rest,
                None => return server.as_ref(),
            }
        }
        None
    };
    among(false).or_else(|| among(true))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn routes_are_accepted_as_people_type_them() {
        let alias = |name: &str| Selector::Ref(Ref::Alias(name.into()));
        let expected = Routes(vec![(alias("a"), 90), (Selector::Ref(Ref::Version(3)), 10)]);
        assert_eq!(" @a = 90%, 3=10, off=0,".parse::<Routes>().unwrap(), expected);
        assert_eq!("a".parse::<Routes>().unwrap(), Routes(vec![(alias("a"), 100)]));
        assert_eq!("stage:staging =5".parse::<Routes>().unwrap().0, [(Selector::Stage(Stage::Staging), 5)]);
        for bad in ["", "stage:live", "a=0", "a=0.9", "a=-1", "a=1,a=2", "=3"] {
            assert!(bad.parse::<Routes>().is_err(), "{bad}");
        }
    }

    #[test]
    fn tickets_are_shared_by_weight() {
        let arms = [(90, Some('a')), (10, Some('b'))];
        assert_eq!((0..1000).filter(|ticket| choose(&arms, *ticket) == Some(&'a')).count(), 900);
        assert_eq!(choose::<char>(&[(1, None)], 0), None);
    }

    proptest! {
        #[test]
        fn an_arm_that_fails_moves_only_its_own_callers(ticket: u64) {
            let before = *choose(&[(5, Some(0)), (3, Some(1)), (2, Some(2))], ticket).unwrap();
            let after = *choose(&[(5, Some(0)), (3, None), (2, Some(2))], ticket).unwrap();
            prop_assert!(before == after || before == 1);
        }

        #[test]
        fn any_text_parses_or_is_refused(text in "[ab1=,%@ ]{0,12}") {
            prop_assert!(text.parse::<Routes>().ok().is_none_or(|routes| routes.0.iter().all(|route| route.1 > 0)));
        }
    }
}
