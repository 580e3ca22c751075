//! The procedures on a mirror: starting, reversing and verifying it, and waiting for it.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use weft_core::entry::Cred;
use weft_core::mirror::{Check, DestinationState, MirrorDestination, MirrorOp, MirrorPolicy, MirrorState, State};
use weft_core::name::Name;
use weft_core::site::peers::PeerSite;
use weft_core::time::Timestamp;

use crate::client::Client;
use crate::error::Error;
use crate::mirror_wait::MirrorWait;
use crate::servers::NewVolume;
use crate::stall::StallWatch;
use crate::volume::Volume;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Within this time, a mirror's window opens.
const DAY: Duration = Duration::from_secs(86_400);
const SILENT: &str = "it records no poll of its source. Nodes of an earlier release do that while they fetch kept \
                      paths, and after their clock was ahead: try again later, or upgrade them";

/// A volume on another site, written as `SITE:VOLUME`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemoteVolume {
    /// The name of a trusted site.
    pub site: String,
    /// The volume's name there.
    pub volume: String,
}

/// How a new mirror works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorOptions {
    /// When it transfers, and how fast. The default is continuously, without a limit.
    pub policy: MirrorPolicy,
    /// Whether it also receives the source's own snapshots.
    pub snapshots: bool,
}

/// The result of [`Volume::reverse_mirror`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reversed {
    /// The new source.
    pub source: RemoteVolume,
    /// As [`Volume::start_mirror`] returns it.
    pub unsent: Name,
}

/// Why a procedure on a mirror failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MirrorError {
    /// The cluster refused a request, or did not reply.
    #[error(transparent)]
    Request(#[from] Error),
    /// The volume is not the destination of a mirror.
    #[error("the volume is not a mirror")]
    NotAMirror,
    /// Waiting would never end.
    #[error("the mirror is paused")]
    Paused,
    /// The volume is the destination of a mirror of this one.
    #[error("the volume already mirrors {0}")]
    AlreadyMirrors(RemoteVolume),
    /// The volume was promoted in place of this one, which is the one to reverse.
    #[error("the volume was promoted in place of {0}: reverse that one, or name it as the source")]
    Promoted(RemoteVolume),
    /// Not exactly one of these, the volume's mirrors, fits as its source.
    #[error("the volume has {} mirrors: name one of them as the source", .0.len())]
    NoSingleSource(Vec<RemoteVolume>),
    /// No trusted site has this name.
    #[error("no trusted site is named {0}")]
    UnknownSite(String),
}

impl Client {
    /// Like [`Client::create_volume`], for [`Volume::start_mirror`]. Until that call, the mirrors of the new volume
    /// wait, and do not take it for an empty source.
    ///
    /// # Errors
    /// As [`Client::create_volume`].
    pub async fn create_mirror_volume(&self, name: &str, replication: u8, at: Option<&[u8]>) -> Result<Volume, Error> {
        let token = weft_core::mirror::reserved::token(self.shared.parts.dice.roll());
        let new = NewVolume { name: name.into(), replication, token, ..NewVolume::default() };
        self.new_volume(new, at).await
    }
}

impl Volume {
    /// Makes the volume a mirror of the volume `source` at a trusted site. Superuser only.
    ///
    /// Returns the name of a snapshot that keeps the volume's unreplicated changes. It exists only if there are any.
    ///
    /// # Errors
    /// As [`Volume::configure_mirror`].
    pub async fn start_mirror(&self, site: &PeerSite, source: &str, options: MirrorOptions) -> Result<Name, Error> {
        let state = self.mirror_state(&Cred::root()).await?;
        if !state.target.as_ref().is_some_and(DestinationState::follows) {
            match self.configure_mirror(MirrorOp::CarrySnapshots { on: options.snapshots }).await {
                // An older cluster carries none.
                Err(Error::Refused(_)) if !options.snapshots => {}
                set => set?,
            }
        }

        self.follow_source(&state, site, source, options.policy).await
    }

    /// Leaves it as it is whether the volume carries named snapshots.
    async fn follow_source(
        &self,
        state: &MirrorState,
        site: &PeerSite,
        source: &str,
        policy: MirrorPolicy,
    ) -> Result<Name, Error> {
        // A volume that was a mirror, or has mirrors, is not empty.
        let prefix = if *state == MirrorState::default() { "mirror-empty" } else { "unsent" };
        let token = self.new_mirror_token();
        let keep = Name::parse(snapshot_name(prefix, self.client.shared.parts.clock.now(), token).into_bytes())?;

        let follow = MirrorOp::Follow {
            token,
            site: site.site,
            site_name: site.name.clone(),
            volume: source.into(),
            terms: policy,
            keep: keep.clone(),
        };
        self.configure_mirror(follow).await?;
        Ok(keep)
    }

    /// Makes a former source a mirror of its promoted destination. `source` chooses among several. Superuser only.
    ///
    /// A promoted volume is reversed only if `source` is given, because the call may have been meant for the other site.
    /// It carries named snapshots if `options` say so, or if it or one of its mirrors did.
    ///
    /// # Errors
    /// The source is not clear, or as [`Volume::start_mirror`].
    pub async fn reverse_mirror(
        &self,
        source: Option<&RemoteVolume>,
        options: MirrorOptions,
    ) -> Result<Reversed, MirrorError> {
        let state = self.mirror_state(&Cred::root()).await?;
        let source = reverse_source(&state, source)?;
        let map = self.client.refresh_map().await?;
        let Some(site) = map.peers.iter().find(|peer| peer.name == source.site) else {
            return Err(MirrorError::UnknownSite(source.site));
        };

        if options.snapshots {
            self.configure_mirror(MirrorOp::CarrySnapshots { on: true }).await?;
        }
        let unsent = self.follow_source(&state, site, &source.volume, options.policy).await?;
        Ok(Reversed { source, unsent })
    }

    /// Waits until the mirror has all that its source had at [`Volume::begin_mirror_wait`]. `progress` sees each state
    /// before that, with the transfer and its last error. It waits out errors that pass by themselves, such as those of
    /// the link.
    ///
    /// # Errors
    /// The volume is not a mirror, is paused, or has [stalled](StallWatch::check_mirror); nodes of an earlier release
    /// record none of its polls.
    pub async fn wait_until_caught_up(
        &self,
        cred: &Cred,
        wait: MirrorWait,
        progress: impl FnMut(&DestinationState),
    ) -> Result<(), MirrorError> {
        self.follow_wait(cred, wait, None, progress).await
    }

    /// As [`Volume::wait_until_caught_up`], for all that the source had at `time`.
    ///
    /// `time` is by the cluster's clock: see [`crate::Client::cluster_time`]. If it is minutes ahead, it counts as now.
    ///
    /// # Errors
    /// As [`Volume::wait_until_caught_up`].
    pub async fn wait_for_mirror(
        &self,
        cred: &Cred,
        time: Timestamp,
        progress: impl FnMut(&DestinationState),
    ) -> Result<(), MirrorError> {
        let wait = self.begin_mirror_wait(cred).await?;
        self.follow_wait(cred, wait, Some(time), progress).await
    }

    async fn follow_wait(
        &self,
        cred: &Cred,
        mut wait: MirrorWait,
        time: Option<Timestamp>,
        mut progress: impl FnMut(&DestinationState),
    ) -> Result<(), MirrorError> {
        let mut stalls = StallWatch::default();
        loop {
            let mirror = self.running_mirror(cred).await?;
            let has_caught_up = wait.note(&mirror);
            let is_whole = mirror.base.id != 0 && mirror.transfer.is_none();
            let is_done = match time {
                None => has_caught_up,
                Some(time) if mirror.current < time => has_caught_up && time.is_ahead_of(mirror.current),
                Some(time) => {
                    has_caught_up || is_whole && mirror.was_current_at(time, self.client.cluster_time().await?)
                }
            };
            if is_done {
                return Ok(());
            }

            let (opens, closes) = mirror.terms.window;
            let patience = if opens == closes { Duration::ZERO } else { DAY };
            if wait.is_silent(&mirror, patience) && self.client.reported_time().await?.is_none() {
                return Err(Error::Local { what: "cannot tell whether it has caught up", why: SILENT.into() }.into());
            }

            progress(&mirror);
            stalls.check_mirror(self).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Compares the mirror with its source, with `deep` also the files' contents, and waits for the result. Superuser
    /// only.
    ///
    /// # Errors
    /// The volume is not a mirror, or is paused.
    pub async fn verify_mirror(
        &self,
        deep: bool,
        mut progress: impl FnMut(&DestinationState),
    ) -> Result<Check, MirrorError> {
        self.configure_mirror(if deep { MirrorOp::VerifyDeep } else { MirrorOp::Verify }).await?;
        let mut stalls = StallWatch::default();
        loop {
            let mirror = self.running_mirror(&Cred::root()).await?;
            match mirror.check {
                Some(check) if check.done.is_some() => return Ok(check),
                _ => progress(&mirror),
            }
            stalls.check_mirror(self).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn running_mirror(&self, cred: &Cred) -> Result<DestinationState, MirrorError> {
        match self.mirror_state(cred).await?.target.filter(DestinationState::follows) {
            None => Err(MirrorError::NotAMirror),
            Some(mirror) if mirror.state == State::Paused => Err(MirrorError::Paused),
            Some(mirror) => Ok(mirror),
        }
    }
}

/// Random bits of the mirror's token make the name unique.
fn snapshot_name(prefix: &str, now: Timestamp, token: u64) -> String {
    let (year, month, day) = now.date();
    let of_day = now.secs.rem_euclid(86_400);
    let hour = of_day / 3600;
    let minute = of_day / 60 % 60;
    format!("{prefix}-{year:04}-{month:02}-{day:02}T{hour:02}{minute:02}Z-{:04x}", token as u16)
}

fn reverse_source(state: &MirrorState, wanted: Option<&RemoteVolume>) -> Result<RemoteVolume, MirrorError> {
    if let Some(mirror) = &state.target {
        return match RemoteVolume::source_of(mirror) {
            source if mirror.follows() => Err(MirrorError::AlreadyMirrors(source)),
            source if wanted == Some(&source) => Ok(source),
            source => Err(MirrorError::Promoted(source)),
        };
    }

    let mirrors: Vec<RemoteVolume> = state.followers.iter().map(RemoteVolume::of_destination).collect();
    let fitting: Vec<&RemoteVolume> = mirrors.iter().filter(|one| wanted.is_none_or(|wanted| wanted == *one)).collect();
    match fitting[..] {
        [source] => Ok(source.clone()),
        _ => Err(MirrorError::NoSingleSource(mirrors)),
    }
}

impl RemoteVolume {
    /// The source of a mirror on this site.
    pub fn source_of(mirror: &DestinationState) -> RemoteVolume {
        RemoteVolume { site: mirror.site_name.clone(), volume: mirror.volume.clone() }
    }

    /// A mirror on another site.
    pub fn of_destination(destination: &MirrorDestination) -> RemoteVolume {
        RemoteVolume { site: destination.site_name.clone(), volume: destination.volume.clone() }
    }
}

impl fmt::Display for RemoteVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.site, self.volume)
    }
}

impl FromStr for RemoteVolume {
    type Err = String;

    fn from_str(text: &str) -> Result<RemoteVolume, String> {
        match text.split_once(':').filter(|(site, volume)| !site.is_empty() && !volume.is_empty()) {
            Some((site, volume)) => Ok(RemoteVolume { site: site.to_string(), volume: volume.to_string() }),
            None => Err("expected SITE:VOLUME, such as centre:models".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_core::ids::SiteId;

    use super::*;

    #[test]
    fn a_reversal_needs_a_choice_among_several_mirrors() {
        let destination = |volume: &str| MirrorDestination {
            token: 1,
            site: SiteId(2),
            site_name: "edge".into(),
            volume: volume.into(),
            held: Vec::new(),
            heard: Timestamp::default(),
        };
        let lost: RemoteVolume = "edge:lost".parse().unwrap();
        let alive: RemoteVolume = "edge:alive".parse().unwrap();

        let mut state = MirrorState { followers: vec![destination("lost")], ..MirrorState::default() };
        assert_eq!(reverse_source(&state, None), Ok(lost.clone()));
        assert_eq!(reverse_source(&state, Some(&alive)), Err(MirrorError::NoSingleSource(vec![lost.clone()])));

        state.followers.push(destination("alive"));
        assert_eq!(reverse_source(&state, None), Err(MirrorError::NoSingleSource(vec![lost, alive.clone()])));
        assert_eq!(reverse_source(&state, Some(&alive)), Ok(alive));
    }
}
