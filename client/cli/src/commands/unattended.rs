//! `weft node --join-secret-file`: one start for a node, whether or not it has a cluster yet.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use weft_client::Refusal;
use weft_client::secrets::{ClusterSecret, Purpose};
use weft_node::disk::RealDisk;
use weft_node::settings::Settings;
use weft_node::site::unattended;
use weft_node::trust::secret_holder::HeldSecret;

use super::secret;
use crate::args::UnattendedArgs;
use crate::failure::Failure;
use crate::local_node;

const RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(super) struct Unattended {
    join: HeldSecret,
    create: Option<String>,
    /// What the node adds to its cluster.
    secrets: Vec<ClusterSecret>,
}

impl Unattended {
    /// `None` without a secret.
    pub(super) fn read(args: &UnattendedArgs) -> Result<Option<Unattended>, Failure> {
        let Some(path) = &args.join_secret_file else { return Ok(None) };
        let join = secret::read(path)?;

        let mut secrets = Vec::from_iter(args.create.as_ref().map(|_| join.record(Purpose::Join)));
        for (path, purpose) in
            [(&args.gateway_secret_file, Purpose::Gateway), (&args.admin_secret_file, Purpose::Admin)]
        {
            let Some(path) = path else { continue };
            let new = secret::read(path)?.record(purpose);
            if let Some(same) = secrets.iter().find(|other| other.id == new.id) {
                return Err(Failure::usage(format!(
                    "the {purpose} secret must differ from the {} secret",
                    same.purpose
                )));
            }
            secrets.push(new);
        }
        Ok(Some(Unattended { join, create: args.create.clone(), secrets }))
    }

    pub(super) async fn become_member(&self, settings: &Settings) -> Result<(), Failure> {
        if local_node::is_member(settings).await? {
            return Ok(());
        }

        let (env, _lock) = local_node::parts(settings)?;
        let member = unattended::become_member(settings, &env, &self.join, self.create.as_deref()).await;
        let identity = member.map_err(|error| Failure::new(format!("set up {}: {error}", settings.data.display())))?;
        tracing::info!(node = %identity.node, cluster = identity.site_name, "became a member");
        Ok(())
    }

    /// It runs at each start, so that a crash just after the cluster's creation leaves none of them out.
    pub(super) async fn add_secrets(self, data: PathBuf, addr: String) {
        let add = async |secret| {
            let disk = RealDisk::open(&data).map_err(|error| Refusal::DiskFailed { why: error.to_string() })?;
            secret::caller().add_as_node(Arc::new(disk), &addr, secret).await
        };

        for secret in &self.secrets {
            let mut delay = RETRY_DELAY;
            while let Err(refusal) = add(secret).await {
                let is_final = matches!(refusal, Refusal::Invalid { .. } | Refusal::UpgradeRequired { .. });
                if is_final || delay == MAX_RETRY_DELAY {
                    tracing::warn!(%refusal, "failed to add the {} secret", secret.purpose);
                }
                if is_final {
                    break;
                }
                tokio::time::sleep(delay).await;
                delay = MAX_RETRY_DELAY.min(delay * 2);
            }
        }
    }
}
