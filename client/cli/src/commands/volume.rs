//! `weft volume create|list|quota|info|delete`. The commands for clones are in `clone`.

use serde::Serialize;
use serde_json::json;
use weft_client::releases::HeldReleases;
use weft_client::{Cred, Error, Reason, Refusal, Volume, VolumeState, site};
use weft_dataops::governance::tenants;
use weft_proto::convert::parse_volume_name;

use super::governance::tenant::allocate;
use super::undo;
use super::usage::{self, UsageJson};
use super::{clone, replication};
use crate::args::{ConnectArgs, VolumeCommand};
use crate::connect::{close, connect};
use crate::failure::{Doing, FLATTEN_HINT, Failure, deletion};
use crate::path::ClusterPath;
use crate::table::{Align, Table};
use crate::{confirm, human, output, system};

/// JSON output for a volume.
#[derive(Serialize)]
pub(crate) struct VolumeJson {
    pub(crate) name: String,
    pub(crate) id: u64,
    pub(crate) space: u64,
    pub(crate) group: u32,
    pub(crate) slot: u64,
    pub(crate) view: u32,
    pub(crate) replication: u8,
    pub(crate) tenant: u32,
    /// Unix seconds.
    pub(crate) created: i64,
    pub(crate) ready: bool,
    pub(crate) deleting: bool,
    /// Until when a deleted volume can be undeleted, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) junction: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) used: Option<UsageJson>,
}

impl From<&site::Volume> for VolumeJson {
    fn from(volume: &site::Volume) -> VolumeJson {
        VolumeJson {
            name: volume.name.clone(),
            id: volume.id.0,
            space: volume.space.0,
            group: volume.group.0,
            slot: volume.slot.0,
            view: volume.view.0,
            replication: volume.replication,
            tenant: volume.tenant.0,
            created: volume.created.secs,
            ready: volume.ready,
            deleting: volume.deleting,
            expires_at: None,
            junction: None,
            used: None,
        }
    }
}

/// Runs a `weft volume` subcommand.
pub(crate) async fn run(to: &ConnectArgs, command: VolumeCommand, json: bool) -> Result<(), Failure> {
    match command {
        VolumeCommand::Create { name, replication, at, no_junction, tenant, guarded, own_group } => {
            let at = junction(&name, at, no_junction)?;
            create(to, &name, &tenant, Creation { replication, at, guarded, own_group }, json).await
        }
        VolumeCommand::Replication { name, args } => replication::run(to, Some(&name), args, json).await,
        VolumeCommand::Tier(args) => super::tier::set_rule(to, args, json).await,
        VolumeCommand::Guard { name } => {
            let client = connect(to).await?;
            async { client.volume(&name).await?.guard().await }.await.doing(format!("guard volume {name}"))?;
            output::done(json, json!({ "name": name, "guarded": true }), format!("volume {name} is guarded"))?;
            close(&client).await
        }
        VolumeCommand::Clone { snapshot, name, at, no_junction } => {
            clone::clone(to, &snapshot, &name, clone::Junction { at, no_junction }, json).await
        }
        VolumeCommand::Promote { name, of, discard_releases } => {
            clone::promote(to, &name, of, discard_releases, json).await
        }
        VolumeCommand::Flatten { name, no_wait } => clone::flatten(to, &name, no_wait, json).await,
        VolumeCommand::Delete { name, yes, discard_releases, now } => {
            delete(to, &name, Deletion { yes, discard_releases, now }, json).await
        }
        VolumeCommand::Undelete(args) => undo::undelete(to, args, json).await,
        VolumeCommand::List => list(to, json).await,
        VolumeCommand::Quota { name, bytes, files, soft_bytes, soft_files } => {
            quota(to, &name, (bytes, files), (soft_bytes, soft_files), json).await
        }
        VolumeCommand::Info { name, unique_to } => {
            let client = connect(to).await?;
            let volume = client.volume(&name).await.doing(format!("show volume {name}"))?;
            usage::show(&volume, unique_to, json).await?;
            close(&client).await
        }
    }
}

/// The junction path of a new volume, if it gets one.
pub(super) fn junction(name: &str, at: Option<ClusterPath>, no_junction: bool) -> Result<Option<ClusterPath>, Failure> {
    match (no_junction, at) {
        (true, _) => Ok(None),
        (false, Some(at)) => Ok(Some(at)),
        (false, None) => default_junction(name).map(Some),
    }
}

/// The default junction path, `/NAME`. Also validates the name.
pub(crate) fn default_junction(name: &str) -> Result<ClusterPath, Failure> {
    let name = parse_volume_name(name.to_string()).map_err(|refusal| Failure::usage(refusal.to_string()))?;
    ClusterPath::parse(format!("/{name}").into()).map_err(Failure::usage)
}

/// The options of `weft volume create`.
struct Creation {
    replication: Option<u8>,
    at: Option<ClusterPath>,
    guarded: bool,
    own_group: bool,
}

async fn create(to: &ConnectArgs, name: &str, tenant: &str, options: Creation, json: bool) -> Result<(), Failure> {
    let Creation { replication, at, guarded, own_group } = options;
    let client = connect(to).await?;
    let doing = format!("create volume {name}");
    let replication = match replication {
        Some(replication) => replication,
        None => client.volume(site::ROOT_VOLUME).await.doing(&doing)?.info().replication,
    };
    let tenant = tenants::number(&client, tenant).await.doing(&doing)?;

    let path = at.as_ref().map(ClusterPath::as_bytes);
    let made = match own_group {
        true => client.create_volume_in_own_group(tenant, name, replication, path).await,
        false => client.create_tenant_volume(tenant, name, replication, path).await,
    };
    let volume = with_junction_hint(made, name, &doing)?;
    if guarded {
        volume.guard().await.doing(format!("volume {name} was created, but is not guarded"))?;
    }

    if replication > 1 && client.cluster_map().nodes.iter().filter(|node| node.chunk).count() < 2 {
        let failure = Failure::new(format!("volume {name} cannot store data until a second node holds chunks"));
        output::warning(&failure.hint("add a node, or delete the volume and create it with --replication 1"));
    }

    allocate(&client, volume.info().tenant).await;
    let maker = system::cred();
    let signed_in = client.federated_ids().map(|(uid, gid)| Cred { uid, gid, ..maker.clone() });
    chown_root(&volume, &signed_in.unwrap_or(maker)).await;
    super::governance::not_strict::warn_of_junction(&client, at.as_ref()).await;

    let mut shown = VolumeJson::from(volume.info());
    shown.junction = at.as_ref().map(ClusterPath::to_string);
    if json {
        output::json(&shown)?;
    } else {
        let junction = shown.junction.map(|at| format!(", attached at {at}")).unwrap_or_default();
        let copies = if replication == 1 { "one replica".into() } else { format!("{replication} replicas") };
        output::line(format!("created volume {name}: {copies} of each chunk{junction}"))?;
    }
    close(&client).await
}

/// Converts the result of creating a volume and its junction. The volume is created first, so it remains if the
/// junction fails; the hint says so.
pub(super) fn with_junction_hint<T>(made: weft_client::Result<T>, name: &str, doing: &str) -> Result<T, Failure> {
    let refusal = made.as_ref().err().and_then(Error::refusal);
    let unseen = matches!(refusal, Some(Refusal::Exists { .. } | Refusal::NotPermitted));
    made.doing(doing).map_err(|failure| match unseen {
        true => failure.hint(format!(
            "volume {name} was created without a junction: use `weft mount --volume {name}`, or delete it"
        )),
        false => failure,
    })
}

/// Makes the creator the owner of the volume's root, which permits managing snapshots. This fails if the credential
/// cannot act as root, as with some tenant administrators; the volume then stays owned by root.
async fn chown_root(volume: &Volume, maker: &Cred) {
    if maker.uid == 0 {
        return;
    }

    let name = &volume.info().name;
    let uid = maker.uid;
    if let Err(failure) =
        volume.set_root_owner(maker).await.doing(format!("change the owner of volume {name} to uid {uid}"))
    {
        let hint = format!(
            "the volume exists, but only root can manage its snapshots; as root on a mount, run: chown {uid} PATH"
        );
        output::warning(&failure.hint(hint));
    }
}

async fn list(to: &ConnectArgs, json: bool) -> Result<(), Failure> {
    use Align::{Left, Right};
    let client = connect(to).await?;
    let volumes = client.volumes().await.doing("list volumes")?;

    // Only administrators learn until when.
    let is_admin = async || !matches!(client.whoami().await, Ok(weft_client::Whoami::User(user)) if !user.is_admin());
    let trash = match volumes.iter().any(site::Volume::is_retained) && is_admin().await {
        true => client.trash().await.map(|trash| trash.volumes).unwrap_or_default(),
        false => Vec::new(),
    };
    let kept = |volume: &site::Volume| trash.iter().find(|deleted| deleted.volume.id == volume.id);

    if json {
        let shown = |volume| VolumeJson { expires_at: kept(volume).map(|kept| kept.until), ..VolumeJson::from(volume) };
        output::json(&volumes.iter().map(shown).collect::<Vec<_>>())?;
    } else {
        let head = [
            ("NAME", Left),
            ("ID", Right),
            ("TENANT", Left),
            ("REPLICAS", Right),
            ("GROUP", Right),
            ("CREATED", Left),
            ("", Left),
        ];
        let mut table = Table::new(head);

        let names = tenants::Names::fetch(&client, &Vec::from_iter(volumes.iter().map(|volume| volume.tenant.0))).await;
        for volume in &volumes {
            table.row([
                volume.name.clone(),
                volume.id.to_string(),
                names.of(volume.tenant.0),
                volume.replication.to_string(),
                volume.group.to_string(),
                human::time(volume.created),
                match volume.state() {
                    VolumeState::Creating => "creating".into(),
                    VolumeState::Retained => kept(volume)
                        .map_or("deleted".into(), |kept| format!("deleted, kept until {}", undo::until(kept))),
                    VolumeState::Purging => "deleting".into(),
                    _ => String::new(),
                },
            ]);
        }
        output::bytes(table.render().as_bytes())?;
    }

    close(&client).await
}

const DISCARD_HINT: &str =
    "add --discard-releases to go ahead; what the volume holds for them is then no longer at its path";

pub(super) fn held_releases(discard: bool) -> HeldReleases {
    if discard { HeldReleases::Discard } else { HeldReleases::Keep }
}

/// The servers check this too. Asking first comes before any confirmation or clone, and covers those of Weft 0.2.
pub(super) async fn guard_releases(volume: &weft_client::Volume, discard: bool, doing: &str) -> Result<(), Failure> {
    if discard || !volume.holds_releases(&system::cred()).await.doing(doing)? {
        return Ok(());
    }
    let failure = Failure::new(format!("{doing}: volume {} holds published releases", volume.info().name));
    Err(failure.hint(DISCARD_HINT))
}

/// The options of `weft volume delete`.
#[derive(Clone, Copy)]
struct Deletion {
    yes: bool,
    discard_releases: bool,
    now: bool,
}

async fn delete(to: &ConnectArgs, name: &str, how: Deletion, json: bool) -> Result<(), Failure> {
    let Deletion { yes, discard_releases, now } = how;
    let client = connect(to).await?;
    let doing = format!("delete volume {name}");
    let volume = match client.volume(name).await {
        Err(missing @ Error::Refused(Refusal::NoVolume { .. })) if now => {
            return purge(&client, name, missing, yes, json).await;
        }
        volume => volume.doing(&doing)?,
    };

    let means = tokio::select! {
        means = check_deletion(&volume, discard_releases, !yes, &doing) => match means {
            Err(failure) if failure.reason() == Reason::RecordsLost => None,
            means => Some(means?),
        },
        () = client.wait_for_lost_records(volume.id()) => None,
    };
    let is_lost = means.is_none();
    let held = held_releases(discard_releases || is_lost);
    let means = means.unwrap_or_else(|| "its records are lost already".into());

    // If it cannot be asked, the deletion fails for the same reason.
    let retains = !now && !is_lost && client.trash().await.map_or(true, |trash| !trash.retention.is_zero());
    if !yes {
        let undo = if retains { "`weft volume undelete` can undo it for a while" } else { "this is permanent" };
        confirm::typed(&doing, &format!("{means}; {undo}"), name).await?;
    }

    let find_hint = async {
        let usage = client.volume(name).await.ok()?.usage().await.ok()?;
        Some(if usage.clones.is_empty() { DISCARD_HINT } else { FLATTEN_HINT })
    };
    let deleted =
        if retains { client.trash_volume(name, held).await } else { client.delete_volume_with(name, held).await };
    deletion(deleted, &doing, find_hint).await?;

    let kept = if retains { undo::kept(&client, name).await.doing(&doing)?.pop() } else { None };
    let text = match &kept {
        Some(kept) => format!(
            "volume {name} is deleted, and its name is free. Until {} it keeps its space, and\n  weft volume undelete \
             {name}\nbrings it back; `weft volume delete {} --now` frees the space",
            undo::until(kept),
            kept.volume.id
        ),
        None => {
            format!("volume {name} is being deleted: its name is free, and its space is reclaimed in the background")
        }
    };
    output::done(json, json!({ "name": name, "deleting": true, "expires_at": kept.map(|kept| kept.until) }), text)?;
    close(&client).await
}

/// Removes the deleted volumes of a name that are still kept.
async fn purge(client: &weft_client::Client, name: &str, missing: Error, yes: bool, json: bool) -> Result<(), Failure> {
    let doing = format!("delete volume {name}");
    let kept = undo::kept(client, name).await.doing(&doing)?;
    if kept.is_empty() {
        return Err(missing).doing(&doing);
    }
    if !yes {
        confirm::typed(&doing, "it is deleted already, and then cannot be undeleted any more", name).await?;
    }

    for deleted in &kept {
        client.purge_volume(deleted).await.doing(&doing)?;
    }
    let text = format!("volume {name} is not kept any more: its space is reclaimed in the background");
    output::done(json, json!({ "name": name, "deleting": true, "expires_at": null }), text)?;
    close(client).await
}

/// Checks for releases and, with `describe`, says what a deletion would destroy.
async fn check_deletion(
    volume: &Volume,
    discard_releases: bool,
    describe: bool,
    doing: &str,
) -> Result<String, Failure> {
    if volume.info().name != site::ROOT_VOLUME {
        guard_releases(volume, discard_releases, doing).await?;
    }
    if !describe {
        return Ok(String::new());
    }

    let used = volume.statfs(&system::cred()).await.doing(doing)?;
    let snapshots = match volume.usage().await.doing(doing)?.snapshots {
        0 => String::new(),
        count => format!(", along with its snapshots ({count}), even protected ones"),
    };
    let bytes = human::bytes(used.bytes);
    Ok(format!("{bytes} (files and directories: {}) will be deleted{snapshots}", used.inodes))
}

/// Byte and inode quotas; `None` keeps the current value.
type Quotas = (Option<u64>, Option<u64>);

async fn quota(to: &ConnectArgs, name: &str, hard: Quotas, soft: Quotas, json: bool) -> Result<(), Failure> {
    let client = connect(to).await?;
    let doing = format!("set the quota of volume {name}");
    let volume = client.volume(name).await.doing(&doing)?;
    let now = volume.usage().await.doing(&doing)?;

    if hard != (None, None) {
        let bytes = hard.0.unwrap_or(now.live.max_bytes);
        let inodes = hard.1.unwrap_or(now.live.max_inodes);
        volume.set_quota(bytes, inodes).await.doing(&doing)?;
    }
    if soft != (None, None) {
        let bytes = soft.0.unwrap_or(now.soft_bytes);
        let inodes = soft.1.unwrap_or(now.soft_inodes);
        volume.set_soft_quota(bytes, inodes).await.doing(&doing)?;
    }

    usage::show(&volume, None, json).await?;
    close(&client).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_junction_is_the_volume_name() {
        assert_eq!(default_junction("team").unwrap().to_string(), "/team");
        for bad in ["", ".", "..", "a/b", "-x"] {
            assert_eq!(default_junction(bad).unwrap_err().code(), 2, "{bad:?}");
        }
    }
}
