//! Prepares a team's volumes for models, datasets, experiments and streams.
//!
//! Experiments, topics and MLflow's models have flat names, so a default ACL on their directory covers all of them. Each
//! team therefore has volumes of its own. An attribute of the root names the team, and is set before any other change.

use std::collections::BTreeSet;

use futures::future::LocalBoxFuture;
use serde::Serialize;
use weft_client::fs::Fs;
use weft_client::governance::{Change, TenantId, governs};
use weft_client::{Cred, Ino, Refusal, SetAttr, SlotRef, Volume, Whoami, XattrMode, XattrName, site};
use weft_core::access::group_gids::{self, GOVERNORS};

use crate::error::{At, Error, Result, optional};
use crate::governance::tenants;
use crate::locate::{Location, volume_paths};
use crate::sharing::{self, Access, Grantee};

/// With the modes of their roots. The sticky bit keeps members from replacing the Kafka gateways' directory, whose
/// addresses receive their colleagues' keys.
const VOLUMES: [(&str, u16); 4] = [("models", 0o700), ("datasets", 0o700), ("experiments", 0o700), ("streams", 0o1700)];

/// Where a team works. Each path is the root of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Team {
    /// The group of its members.
    pub group: String,
    /// The tenant of its volumes.
    pub tenant: u32,
    /// For a gateway's `--models`.
    pub models: String,
    /// For a gateway's `--datasets`.
    pub datasets: String,
    /// For a gateway's `--experiments`.
    pub experiments: String,
    /// For a gateway's `--streams`.
    pub streams: String,
    /// From sharing the volumes with the readers.
    pub warnings: Vec<String>,
}

/// Creates the volumes that a team lacks, and opens them only to `group` and `readers`. It can be repeated, and changes
/// nothing that holds other data. The default tenant is the caller's; [`tenants::allocate`] then divides its quota.
pub fn init<'a>(
    fs: &'a Fs,
    group: &'a str,
    tenant: Option<&'a str>,
    readers: &'a [Grantee],
) -> LocalBoxFuture<'a, Result<Team>> {
    Box::pin(async move {
        if readers.contains(&Grantee::Group(group.into())) {
            return Err(Error::Invalid(format!("g:{group} is the team itself: leave it out of the readers")));
        }
        let setup = Setup::new(fs, group, tenant).await?;

        let mut warnings = Vec::new();
        let mut denials = Vec::new();
        let mut paths = [const { String::new() }; VOLUMES.len()];
        for (path, (kind, mode)) in paths.iter_mut().zip(VOLUMES) {
            *path = Box::pin(setup.volume(kind, mode)).await?;
            let path = path.as_str();
            if path[1..] != *kind && Box::pin(setup.state(kind)).await? == State::Ours {
                warnings.push(format!("/{kind} is this team's too, as after a failover: its data is not in {path}"));
            }
            Box::pin(setup.admit_members(path)).await?;
            for gid in &setup.governors {
                Box::pin(sharing::open_tree(&setup.fs, path, *gid)).await?;
            }

            if !readers.is_empty() {
                match Box::pin(sharing::share(&setup.fs, path, readers, Access::Read)).await {
                    Ok(report) => warnings.extend(report.warnings),
                    // A policy in one volume must not keep the readers out of the others.
                    Err(error) if error.is_denied() => denials.push(error.to_string()),
                    Err(error) => return Err(error),
                }
            }
        }
        if !denials.is_empty() {
            denials.extend(warnings);
            return Err(Error::Denied(denials.join("\n")));
        }

        let [models, datasets, experiments, streams] = paths;
        Ok(Team { group: group.into(), tenant: setup.tenant, models, datasets, experiments, streams, warnings })
    })
}

struct Setup {
    /// As root.
    fs: Fs,
    group: String,
    tenant: u32,
    /// Of the volumes' names, where they cannot have the usual ones.
    prefix: String,
    /// The gids of the governors of the cluster and the tenant, who follow paths to attach and explain policies.
    governors: Vec<u32>,
}

/// What is at `/NAME` or, if that is free, in an unattached volume of that name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Absent,
    /// An empty volume of root that is not shared, as an interrupted call leaves it.
    Unused,
    Ours,
    Taken,
}

impl Setup {
    async fn new(fs: &Fs, group: &str, tenant: Option<&str>) -> Result<Setup> {
        let client = fs.client();
        let Whoami::User(user) = client.whoami().await? else {
            return Err(Error::Invalid(
                "a cluster without TLS has no groups: create one with `weft cluster init`".into(),
            ));
        };
        if !user.is_admin() || client.effective_cred(&Cred::administrator())?.uid != 0 {
            return Err(Error::Denied("ask a cluster administrator, or a tenant's that may act as uid 0".into()));
        }

        let tenant = match tenants::number(client, tenant.unwrap_or("0")).await? {
            0 => user.tenant.0,
            given => given,
        };
        let prefix = match tenant {
            0 => group.to_string(),
            _ => format!("{}-{group}", tenants::find(client, &tenant.to_string()).await?.name),
        };
        let prefix = prefix.replace(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c), "-");

        // It checks the group's name and the feature level before any volume exists.
        client.govern(Change::ReserveGid { tenant: TenantId(tenant), group: group.into() }).await?;

        let rules = client.governance().await?.rules;
        let mut governors = Vec::new();
        for each in BTreeSet::from([TenantId(0), TenantId(tenant)]) {
            if governs(&user, each) {
                client.govern(Change::ReserveGid { tenant: each, group: GOVERNORS.into() }).await?;
            }
            governors.extend(group_gids::gid(&rules, each, GOVERNORS));
        }

        let fs = Fs::new(client.clone(), Cred::administrator());
        Ok(Setup { fs, group: group.into(), tenant, prefix, governors })
    }

    /// The path of the team's volume of one kind, which is created if necessary. A new one is attached last,
    /// because its root is world-writable at first.
    async fn volume(&self, kind: &str, mode: u16) -> Result<String> {
        let prefixed = format!("{}-{kind}", self.prefix);

        // A tenant's volume with the usual name would hide the gateways' default path from all other tenants.
        let may_be_usual = self.tenant == 0 && matches!(self.state(&prefixed).await?, State::Absent | State::Taken);
        let name = if may_be_usual && self.state(kind).await? != State::Taken { kind } else { prefixed.as_str() };
        let path = format!("/{name}");

        let client = self.fs.client();
        let state = self.state(name).await?;
        let volume = match state {
            State::Ours | State::Unused => client.volume(name).await?,
            State::Absent => {
                let replication = client.volume(site::ROOT_VOLUME).await?.info().replication;
                client.create_tenant_volume(self.tenant, name, replication, None).await.at(&path)?
            }
            State::Taken => {
                return Err(Error::Exists(format!(
                    "{path} or the volume {name} exists, and is not this team's: move or delete it, and try again"
                )));
            }
        };

        let cred = self.fs.cred();
        if state != State::Ours {
            let group = bytes::Bytes::from(self.group.clone());
            volume.set_xattr(cred, Ino::ROOT, team_xattr(), group, XattrMode::Create).await.at(&path)?;
        }
        if volume.getattr(cred, Ino::ROOT).await.at(&path)?.default_acl.is_none() {
            volume.setattr(cred, Ino::ROOT, SetAttr { mode: Some(mode), ..SetAttr::default() }).await.at(&path)?;
        }

        if optional(self.fs.locate_symlink(&path).await)?.is_none() {
            let place = client.resolve_parent(cred, path.as_bytes()).await.at(&path)?;
            let slot = SlotRef { space: volume.info().space, slot: volume.info().slot };
            place.volume.create_junction(cred, place.parent, place.name, slot).await.at(&path)?;
        } else if Box::pin(self.state(name)).await? != State::Ours {
            return Err(Error::Exists(format!("{path} was created meanwhile: try again")));
        }
        Ok(path)
    }

    /// A repetition leaves the tree alone, in which members and gateways may have narrowed their entries.
    async fn admit_members(&self, path: &str) -> Result<()> {
        let members = Grantee::Group(self.group.clone());
        let name = members.to_string();
        if self.fs.metadata(path).await?.default_acl.is_some()
            && sharing::show(&self.fs, path).await?.shares.iter().any(|share| share.write && share.with == name)
        {
            return Ok(());
        }

        // In a new volume, the only warning is of the sticky bit.
        sharing::share(&self.fs, path, &[members], Access::Write).await.map(drop)
    }

    async fn state(&self, name: &str) -> Result<State> {
        let path = format!("/{name}");
        let client = self.fs.client();
        let volume = match optional(self.fs.locate_symlink(&path).await)? {
            Some(entry) if entry.found.ino == Ino::ROOT => entry.volume,
            Some(_) => return Ok(State::Taken),
            None => {
                if !client.volumes().await?.iter().any(|each| each.name == name && each.is_live()) {
                    return Ok(State::Absent);
                }
                let volume = client.volume(name).await?;
                if !self.is_unattached(&volume).await? {
                    return Ok(State::Taken);
                }
                volume
            }
        };
        let info = volume.info();
        if info.name != name || info.tenant.0 != self.tenant || !volume.is_live() {
            return Ok(State::Taken);
        }
        // A mirror is read-only, although it has the attribute of its source.
        if volume.mirror_state(self.fs.cred()).await.at(&path)?.target.is_some_and(|target| target.follows()) {
            return Ok(State::Taken);
        }

        let found = volume.getattr(self.fs.cred(), Ino::ROOT).await.at(&path)?;
        let is_unused = found.size == 0 && found.uid == 0 && found.acl.is_none() && found.default_acl.is_none();
        match volume.get_xattr(self.fs.cred(), Ino::ROOT, team_xattr()).await {
            Ok(group) if group == self.group => Ok(State::Ours),
            Err(weft_client::Error::Refused(Refusal::NoXattr)) if is_unused => Ok(State::Unused),
            Ok(_) | Err(weft_client::Error::Refused(Refusal::NoXattr)) => Ok(State::Taken),
            Err(error) => Err(error).at(path),
        }
    }

    async fn is_unattached(&self, volume: &Volume) -> Result<bool> {
        let found = volume_paths(&self.fs, &BTreeSet::from([volume.id()])).await?;
        Ok(found.values().all(|paths| matches!(paths.location(), Location::Unattached)))
    }
}

fn team_xattr() -> XattrName {
    XattrName::parse("trusted.weft.team").expect("a valid name")
}
