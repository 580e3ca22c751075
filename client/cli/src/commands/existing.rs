//! `--if-not-exists`: looks for what a command would create.
//!
//! What exists is left as it is. But if it lacks what protects or reaches it, as after an interrupted command, that fails.

use serde_json::json;
use weft_client::fs::Fs;
use weft_client::{Client, Error, Refusal, RemoteVolume, Volume};
use weft_dataops::governance::tenants;
use weft_kafka::topic::Topics;
use weft_node::trust::token::JoinToken;

use super::clone::Junction;
use super::volume::junction;
use crate::args::{
    BackupCommand, ClusterCommand, Command, ConnectArgs, MirrorCommand, PolicyCommand, SnapshotCommand, SnapshotName,
    StreamArgs, StreamCommand, TenantCommand, TierCommand, UserCommand, VolumeCommand, WithJson,
};
use crate::connect::{close, connect_fs};
use crate::failure::{Doing, Failure};
use crate::interrupt::until_interrupted;
use crate::path::ClusterPath;
use crate::{local_node, output, system};

/// What a command creates.
pub(super) struct Wanted {
    kind: &'static str,
    name: String,
    json: bool,
    thing: Thing,
}

enum Thing {
    Repository(crate::args::RepositoryArgs),
    /// With the name of its cluster, or a token of it.
    Node {
        config: Option<std::path::PathBuf>,
        cluster: Option<String>,
        token: Option<JoinToken>,
    },
    Mirror(RemoteVolume),
    Policy {
        is_strict: bool,
    },
    Snapshot {
        snapshot: SnapshotName,
        with: Vec<String>,
        is_protected: bool,
    },
    Topic {
        streams: String,
    },
    Tenant,
    Tier,
    User,
    Volume {
        at: Option<ClusterPath>,
        is_guarded: bool,
    },
    Clone {
        junction: Junction,
        source: SnapshotName,
    },
}

impl Wanted {
    pub(super) fn of(command: &Command) -> Result<Wanted, Failure> {
        let wanted = |kind, name: &str, json: &bool, thing| Ok(Wanted { kind, name: name.into(), json: *json, thing });
        match command {
            Command::Backup(WithJson { command: BackupCommand::Init(at), json }) => {
                wanted("repository", &at.location, json, Thing::Repository(at.clone()))
            }
            Command::Cluster(WithJson { command: ClusterCommand::Init { config, name, .. }, json }) => wanted(
                "cluster",
                name,
                json,
                Thing::Node { config: config.clone(), cluster: Some(name.clone()), token: None },
            ),
            Command::Cluster(WithJson {
                command: ClusterCommand::Join { config, token, reinstate: false, .. },
                json,
            }) => {
                let data = local_node::settings(config.as_deref())?.data;
                let token = token.as_ref().and_then(|token| token.parse().ok());
                wanted(
                    "node",
                    &data.to_string_lossy(),
                    json,
                    Thing::Node { config: config.clone(), cluster: None, token },
                )
            }
            Command::Mirror(WithJson { command: MirrorCommand::Create { from, to, .. }, json }) => {
                wanted("mirror", to, json, Thing::Mirror(from.clone()))
            }
            Command::Policy(WithJson { command: PolicyCommand::Create { name, strict, .. }, json }) => {
                wanted("policy", name, json, Thing::Policy { is_strict: *strict })
            }
            Command::Snapshot(WithJson { command: SnapshotCommand::Create { snapshot, with, protect }, json }) => {
                let thing = Thing::Snapshot { snapshot: snapshot.clone(), with: with.clone(), is_protected: *protect };
                wanted("snapshot", &snapshot.to_string(), json, thing)
            }
            Command::Stream(StreamArgs { command: StreamCommand::Create { topic, .. }, streams, json }) => {
                wanted("topic", topic, json, Thing::Topic { streams: streams.clone() })
            }
            Command::Tenant(WithJson { command: TenantCommand::Create { name, .. }, json }) => {
                wanted("tenant", name, json, Thing::Tenant)
            }
            Command::Tier(WithJson { command: TierCommand::Create(args), json }) => {
                wanted("tier", &args.name, json, Thing::Tier)
            }
            Command::User(WithJson { command: UserCommand::Add { name, .. }, json }) => {
                wanted("user", name, json, Thing::User)
            }
            Command::Volume(WithJson {
                command: VolumeCommand::Create { name, at, no_junction, guarded, .. },
                json,
            }) => {
                let at = junction(name, at.clone(), *no_junction)?;
                wanted("volume", name, json, Thing::Volume { at, is_guarded: *guarded })
            }
            Command::Volume(WithJson { command: VolumeCommand::Clone { snapshot, name, at, no_junction }, json }) => {
                let junction = Junction { at: at.clone(), no_junction: *no_junction };
                wanted("volume", name, json, Thing::Clone { junction, source: snapshot.clone() })
            }
            _ => Err(Failure::usage("--if-not-exists does not go with these options")),
        }
    }

    /// Runs `create` unless the thing exists.
    pub(super) async fn unless_exists(
        &self,
        to: &ConnectArgs,
        create: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let exists = || until_interrupted(Box::pin(self.exists(to)));
        if !exists().await? {
            let Err(failure) = create.await else { return Ok(()) };
            // The same command may have run elsewhere meanwhile.
            if !failure.may_be_conflict() || !exists().await.unwrap_or(false) {
                return Err(failure);
            }
        }

        let Wanted { kind, name, .. } = self;
        match self.thing {
            Thing::User => output::note(format!("no credential was written: `weft user renew {name}` issues one")),
            Thing::Node { cluster: Some(_), .. } => {
                output::note("no credential was written: `weft cluster recover-admin` issues one");
            }
            _ => {}
        }
        let text = format!("{kind} {name} exists already, and is left as it is");
        output::done(self.json, json!({ "name": name, "existed": true }), text)
    }

    async fn exists(&self, to: &ConnectArgs) -> Result<bool, Failure> {
        match &self.thing {
            Thing::Repository(at) => super::backup::exists(at).await,
            Thing::Node { config, cluster, token } => {
                let settings = local_node::settings(config.as_deref())?;
                let Some(identity) = local_node::identity(&settings).await? else { return Ok(false) };
                if let Some(token) = token {
                    return local_node::trusts(&settings, token).await;
                }
                Ok(cluster.as_ref().is_none_or(|name| *name == identity.site_name))
            }
            _ => {
                let fs = connect_fs(to).await?;
                let exists = self.exists_in(&fs).await;
                close(fs.client()).await.and(exists)
            }
        }
    }

    async fn exists_in(&self, fs: &Fs) -> Result<bool, Failure> {
        let client = fs.client();
        let name = self.name.as_str();
        let doing = format!("look for {} {name}", self.kind);

        match &self.thing {
            Thing::Mirror(from) => {
                let Some(volume) = find_volume(client, name).await.doing(&doing)? else { return Ok(false) };
                let target = volume.mirror_state(&system::cred()).await.doing(&doing)?.target;
                Ok(target.is_some_and(|target| target.site_name == from.site && target.volume == from.volume))
            }
            Thing::Policy { is_strict } => {
                let exists = client.governance().await.doing(&doing)?.rules.policy(name).is_some();
                if exists
                    && *is_strict
                    && !client.strict_policies().await.doing(&doing)?.iter().any(|each| each == name)
                {
                    let failure = Failure::new(format!("policy {name} exists, and is not strict"));
                    return Err(failure.hint(format!("weft policy set {name} --strict")));
                }
                Ok(exists)
            }
            Thing::Snapshot { snapshot, with, is_protected } => {
                let mut taken = Vec::new();
                for volume in std::iter::once(&snapshot.volume).chain(with) {
                    let volume = client.volume(volume).await.doing(&doing)?;
                    match volume.snapshot(&system::cred(), snapshot.name.clone()).await {
                        Err(error) if error.errno() == libc::ENOENT => return Ok(false),
                        found => taken.push(found.doing(&doing)?),
                    }
                }

                if taken.iter().any(|each| each.made != taken[0].made) {
                    return Err(Failure::new(format!(
                        "the snapshots {} exist, and were not taken together",
                        snapshot.name
                    )));
                }
                if *is_protected && taken.iter().any(|each| !each.protected) {
                    let failure = Failure::new(format!("snapshot {name} exists, and is not protected"));
                    return Err(failure.hint("run `weft snapshot protect`"));
                }
                Ok(true)
            }
            Thing::Topic { streams } => match Topics::new(fs.clone(), streams).open(name).await {
                Err(error) if error.code() == weft_kafka::Code::UnknownTopicOrPartition => Ok(false),
                found => found.map(|_| true).doing(&doing),
            },
            Thing::Tenant => Ok(tenants::list(client).await.doing(&doing)?.iter().any(|tenant| tenant.name == name)),
            Thing::Tier => Ok(super::tier::find(&client.storage_directory().await.doing(&doing)?, name).is_ok()),
            Thing::User => super::user::exists(client, name).await.doing(&doing),
            Thing::Volume { at, is_guarded } => {
                let Some(volume) = find_volume(client, name).await.doing(&doing)? else { return Ok(false) };
                check_volume(fs, &volume, at.as_ref(), *is_guarded).await.map(|()| true)
            }
            Thing::Clone { junction, source } => {
                let Some(volume) = find_volume(client, name).await.doing(&doing)? else { return Ok(false) };
                let origin = client.volume(&source.volume).await.doing(&doing)?;
                let epoch = origin.snapshot(&system::cred(), source.name.clone()).await.doing(&doing)?.epoch;

                if volume.info().origin.is_none_or(|its| (its.volume, its.epoch) != (origin.id(), epoch)) {
                    return Err(Failure::new(format!("volume {name} exists, and is no clone of {source}")));
                }

                let at = junction.path(&origin, name).await?;
                check_volume(fs, &volume, at.as_ref(), false).await.map(|()| true)
            }
            Thing::Repository(_) | Thing::Node { .. } => unreachable!("they need no cluster"),
        }
    }
}

async fn find_volume(client: &Client, name: &str) -> weft_client::Result<Option<Volume>> {
    match client.volume(name).await {
        Err(Error::Refused(Refusal::NoVolume { .. })) => Ok(None),
        found => found.map(Some),
    }
}

/// Without its junction, later writes to the path would land in another volume.
async fn check_volume(fs: &Fs, volume: &Volume, at: Option<&ClusterPath>, is_guarded: bool) -> Result<(), Failure> {
    const ATTEMPTS: u32 = 20;
    let name = &volume.info().name;
    let doing = format!("look at volume {name}");

    let mut lacking = None;
    // Another command may be creating it.
    for _ in 0..ATTEMPTS {
        let is_attached = match at {
            Some(at) => match fs.locate(at).await {
                Err(error) if error.cause.errno() == libc::ENOENT => false,
                found => found.doing("look at")?.volume.id() == volume.id(),
            },
            None => true,
        };

        lacking = if let Some(at) = at.filter(|_| !is_attached) {
            Some((format!("attached at {at}"), format!("use `weft mount --volume {name}`, or delete it")))
        } else if is_guarded && volume.attachments(&system::cred()).await.doing(&doing)?.is_none() {
            Some(("guarded".into(), format!("weft volume guard {name}")))
        } else {
            return Ok(());
        };
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    lacking
        .map_or(Ok(()), |(what, hint)| Err(Failure::new(format!("volume {name} exists, and is not {what}")).hint(hint)))
}
