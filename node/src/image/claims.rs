//! This cluster's side of a [handover](weft_core::image::handover), on the leader of the system group.

use std::time::Duration;

use tokio::time::Instant;
use weft_core::ids::{PrincipalId, SiteId};
use weft_core::image::handover::{self, Claim, Lineage, Role, Stance, are_rivals};
use weft_core::image::import::{self, Import, Phase, Supplier};
use weft_core::level::FeatureLevel;
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};

use super::Images;
use super::control::{change_role, next_round};
use crate::meta::Group;
use crate::site::lead::Act;

/// A rival that has not answered for this long may have been stopped.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(30);

impl Images {
    /// The site that accepts writes too, although it or this cluster has taken over from the other.
    pub(crate) fn rival(&self) -> Option<SiteId> {
        self.rival.lock().filter(|(_, seen)| seen.elapsed() < RIVAL_TIMEOUT).map(|(site, _)| site)
    }

    /// What to tell `site`.
    pub(crate) fn claim(view: &dyn View, site: SiteId) -> Result<Claim, ViewError> {
        Ok(Role::read(view)?.claim(site, Lineage::read(view)?))
    }

    /// The sites with which this cluster exchanges claims: those that may be its standby, those that it has fenced, and
    /// its source or former one.
    pub(crate) fn partners(view: &dyn View) -> Result<Vec<SiteId>, ViewError> {
        let mut sites = import::standbys(view)?;
        sites.extend(handover::fenced_sites(view)?);

        // A standby that was cancelled never had a copy.
        let import = import::state(view)?.filter(|import| import.is_active() || import.current.is_some());
        if let Some(Supplier::Site(source)) = import.map(|import| import.supplier) {
            sites.push(source);
        }
        Ok(sites)
    }

    /// Reacts to a site's claim, and returns this cluster's.
    pub(crate) async fn hear(&self, system: &Group, site: SiteId, theirs: &Claim) -> Result<Claim, Refusal> {
        // Any other site has no say in whether this one writes.
        let is_partner = system.read(Images::partners).await?.contains(&site);
        // A planned move can end with this cluster following that site, so a former source may not begin one.
        let is_allowed = theirs.stance != Stance::Preparing || system.read_local(import::standbys)?.contains(&site);
        if is_partner && is_allowed && system.level()? >= FeatureLevel::HANDOVER {
            self.react(system, site, theirs).await?;
        }

        let ours = system.read_local(|view| handover::answer(view, site, theirs))?;
        let is_rival = is_partner && are_rivals((self.copier.map.get().site, &ours), (site, theirs));
        // A site that is undecided may be in the middle of a failover, and a rival may answer `ours` with a fence.
        if is_partner && theirs.stance != Stance::Undecided && !is_rival {
            self.copier.site.leader.standby_check.note_answer(site);
        }

        let mut rival = self.rival.lock();
        if is_rival {
            *rival = Some((site, Instant::now()));
        } else {
            rival.take_if(|(known, _)| *known == site);
        }
        Ok(ours)
    }

    async fn react(&self, system: &Group, site: SiteId, theirs: &Claim) -> Result<(), Refusal> {
        let phase = |role: &Role| role.import.as_ref().filter(|import| import.is_active()).map(|import| import.phase);
        let mut was_fenced = false;
        let after = change_role(system, |role| {
            was_fenced = role.import.as_ref().is_some_and(Import::is_fenced);
            let term = system.read_local(Lineage::read)?.term;
            let round = next_round(system, role.import.as_ref())?;
            Ok(role.react(site, theirs, self.copier.map.get().site, term, round, system.now()))
        })
        .await?;

        let event = match phase(&after) {
            Some(Phase::Fencing) if !was_fenced => {
                self.fenced.notify_one();
                "site fenced"
            }
            Some(Phase::Receiving) if was_fenced => "standby started",
            Some(Phase::Ending) if was_fenced => "site resumed",
            _ => return Ok(()),
        };
        let what = format!("at the request of site {}", self.site_name(site)?);
        self.copier.site.leader.note(system, PrincipalId(0), Act::new(event, what)).await?;
        Ok(())
    }
}
