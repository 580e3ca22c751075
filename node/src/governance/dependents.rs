//! The dependents of versions, on the leader of their volume's group.

use weft_core::access::guard::{self, Target};
use weft_core::entry::{Command, Cred};
use weft_core::governance::hints::Birth;
use weft_core::governance::holds::{self, RemoteDependent};
use weft_core::governance::releases::CONSUMER_PREFIX;
use weft_core::governance::{Change, GovernAnswer, GovernAsk, governs};
use weft_core::ids::{Ino, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::name::Name;
use weft_core::namespace::op::Op;
use weft_core::namespace::switch::{Source, Switch};
use weft_core::refusal::Refusal;
use xxhash_rust::xxh3::xxh3_128;

use super::leader::malformed;
use super::{Request, ask_as_node};
use crate::meta::Group;
use crate::site::service::SiteService;

/// No hint in the index is longer.
const MAX_PATH_BYTES: usize = 8 << 10;

/// See [`holds::remote_dependents`].
pub(crate) async fn remote_dependents(
    site: &SiteService,
    volume: VolumeId,
    dir: Option<Ino>,
) -> Result<Vec<(String, RemoteDependent)>, Refusal> {
    match ask_as_node(site, GovernAsk::RemoteDependents { volume, dir }).await? {
        GovernAnswer::RemoteDependents(all) => Ok(all),
        _ => Err(malformed("the system group sent no list of dependents")),
    }
}

/// Makes a `retire` that has already read a version's dependents read them again. It depends on the revision of the
/// directory of links, which a new link changes too.
pub(crate) async fn revise_dependents(group: &Group, volume: VolumeId, version: Ino) -> Result<(), Refusal> {
    if group.level()? < FeatureLevel::REFERENCES {
        return Ok(());
    }
    let Ok((dir, _)) = group.read_local(|view| guard::dependents_of(view, volume, version))? else { return Ok(()) };

    match group.propose(None, Command::Op { volume, op: Op::Revise { dir } }).await {
        // Nothing is retired in a mirror.
        Ok(_) | Err(Refusal::Mirrored) => Ok(()),
        Err(refusal) => Err(refusal),
    }
}

impl Request<'_> {
    pub(super) async fn add_dependent(
        &self,
        group: &Group,
        cred: &Cred,
        dir: Ino,
        dependent: String,
    ) -> Result<(), Refusal> {
        let on = self.readable(group, cred, dir).await?;
        self.enforcer.reporter.change(Change::Depend { on, dependent: dependent.clone() }).await?;
        if dependent.starts_with(CONSUMER_PREFIX) {
            return Ok(());
        }

        // A mirror may have decided to drop the version without this hint. The publisher must then find it gone.
        if let Ok(mirrors) = self.enforcer.storage.mirrors() {
            drop(mirrors.missing_inputs(self.volume).await);
        }

        // A mirror or a full volume takes no link, and the index is enough in this cluster.
        if let Err(refusal) = Box::pin(self.link_dependent(group, dir, dependent)).await {
            tracing::debug!(%refusal, "a dependent was not linked");
            Box::pin(revise_dependents(group, self.volume, dir)).await?;
        }
        Ok(())
    }

    /// The hints in the index, and those for the releases at the sites of mirrors.
    pub(super) async fn dependents(&self, group: &Group, cred: &Cred, dir: Ino) -> Result<Vec<String>, Refusal> {
        let of = match self.readable(group, cred, dir).await {
            // Retiring is decided at the version's path, where the links name its dependents too.
            Err(Refusal::Denied) => {
                let links = group.read_local(|view| guard::dependents_of(view, self.volume, dir))?;
                let Ok((links, _)) = links else { return Err(Refusal::Denied) };
                (self.readable(group, cred, links).await?.0, dir)
            }
            of => of?,
        };
        let GovernAnswer::Dependents(mut hints) = self.enforcer.reporter.ask(GovernAsk::Dependents(of)).await? else {
            return Err(malformed("the system group sent no list of dependents"));
        };

        if let Some(version) = group.read_local(|view| guard::version_birth(view, self.volume, dir))? {
            let remote = self.at_other_sites(group, version).await?;
            hints.extend(remote.iter().map(|(site, dependent)| dependent.hint(site).to_string()));
        }
        Ok(hints)
    }

    /// It needs no permission, so it searches manifests only for a whole digest.
    pub(super) async fn may_have_dependent(
        &self,
        group: &Group,
        path: &str,
        version: u64,
        digest: Option<&str>,
    ) -> Result<bool, Refusal> {
        let may_ask = match digest {
            Some(digest) => digest.strip_prefix("sha256:").is_some_and(|hash| hash.len() == 64),
            None => self.enforcer.key_store.is_none() || governs(self.user, self.tenant()),
        };
        if !may_ask || path.len() > MAX_PATH_BYTES {
            return Ok(true);
        }
        group.read(|view| guard::may_have_dependent(view, self.volume, path, version, digest)).await
    }

    /// Sends a mirror's dependents to its source now. A failure is final for the caller, since the mirror tries again.
    pub(super) async fn register_at_source(&self, group: &Group, cred: &Cred, dir: Ino) -> Result<(), Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        self.readable(group, cred, dir).await?;

        let version = group.read_local(|view| guard::version_birth(view, self.volume, dir))?;
        let version = version.ok_or(Refusal::NoEntry)?;
        self.enforcer.storage.mirrors()?.report_dependents_now(group, self.volume, version).await
    }

    /// Lets a mirror drop the inputs that stall it now, if any. Each audit record comes first.
    pub(super) async fn discard_inputs(&self, group: &Group, cred: &Cred) -> Result<(), Refusal> {
        group.cluster_level().require(FeatureLevel::REFERENCES)?;
        if cred.uid != 0 {
            return Err(Refusal::NotPermitted);
        }
        // Only the leader knows them.
        group.read(|_| Ok(())).await?;

        let mirrors = self.enforcer.storage.mirrors()?;
        let Some(mut missing) = mirrors.missing_inputs(self.volume).await else { return Ok(()) };
        while let Some(version) = missing.needed.last().copied() {
            let target = Target { epoch: None, ino: version.ino, name: None };
            let event = self.event(group, &target, "input-discarded", "the mirror's source lacks it".into());
            let mut event = event.ok_or(Refusal::Busy { retry_after_ms: 100 })?;
            if event.user.is_empty() {
                event.user = cred.uid.to_string();
            }
            self.enforcer.reporter.change(Change::Record(vec![event.bounded()])).await?;

            missing.needed.pop();
            missing.discarded.insert(version);
        }
        Ok(())
    }

    /// Refuses to retire a version that a release at another site needs. Clients of Weft 0.2.1 or earlier do not check.
    pub(super) async fn check_other_sites(&self, group: &Group, switch: &Switch) -> Result<(), Refusal> {
        let Source::Entry { parent, name } = &switch.source else { return Ok(()) };
        let is_number = name.as_bytes().iter().all(u8::is_ascii_digit);
        if !is_number || holds::is_forced(&switch.note) || group.level()? < FeatureLevel::REFERENCES {
            return Ok(());
        }

        let version = group.read(|view| guard::version_named(view, self.volume, *parent, name)).await?;
        let Some(version) = version else { return Ok(()) };
        let Some((site, dependent)) = self.at_other_sites(group, version).await?.pop() else { return Ok(()) };

        let RemoteDependent { path, version, .. } = dependent;
        let remedy = "retire that first, or use `retire --force`";
        Err(Refusal::InUse { why: format!("version {name} is used by {path}@{version} at site {site}: {remedy}") })
    }

    async fn at_other_sites(&self, group: &Group, version: Birth) -> Result<Vec<(String, RemoteDependent)>, Refusal> {
        if group.level()? < FeatureLevel::REFERENCES {
            return Ok(Vec::new());
        }

        let mut all = remote_dependents(self.enforcer.reporter.site(), self.volume, Some(version.ino)).await?;
        all.retain(|(_, dependent)| dependent.input == version);
        Ok(all)
    }

    /// Notes a dependent beside the version in `dir`, as root: the caller may only be allowed to read there.
    async fn link_dependent(&self, group: &Group, dir: Ino, dependent: String) -> Result<(), Refusal> {
        let (parent, version) = group.read_local(|view| guard::dependents_of(view, self.volume, dir))??;
        let name = Name::parse(format!("{version}-{:032x}", xxh3_128(dependent.as_bytes())))?;
        let op = Op::Symlink { parent, name, target: dependent.into() };
        group.propose(None, Command::Op { volume: self.volume, op }).await.map(drop)
    }
}
