//! The gateways of a directory of topics, and which of them leads what.
//!
//! A gateway is alive while it holds the lock on its file in `gateways/`. Testing that lock ends the session of a gateway
//! that has been silent for too long. Partitions and groups are assigned by rendezvous hashing, so gateways that see the
//! same members agree without a message. Safety does not depend on their agreeing.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_client::{Expect, File, Lock, Refusal};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::Code;
use crate::dir::{Dir, FILE_MODE};
use crate::error::{Error, Result, found};

pub(crate) const GATEWAYS: &str = "gateways";
/// Longer than a killed gateway keeps its lock.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
const ALIVE: Lock = Lock { owner: 1, ..Lock::PRESENCE };
const PROBE: Lock = Lock { owner: 2, ..Lock::PROBE };

/// A gateway, as clients reach it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Its TLS certificate, in base64.
    pub(crate) certificate: Option<String>,
}

/// The live gateways, each with its broker id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Members(pub(crate) Vec<(i32, Member)>);

impl Member {
    /// The broker id, which a restart keeps.
    pub(crate) fn id(&self) -> i32 {
        (xxh3_64(format!("{}:{}", self.host, self.port).as_bytes()) >> 34) as i32
    }

    /// Announces this gateway, for as long as the session of `dir` lasts.
    pub(crate) async fn join(&self, dir: &Dir) -> Result<File> {
        let name = self.id().to_string();
        loop {
            let file = match dir.create(&name, FILE_MODE).await {
                Err(error) if error.is_full() => inherit(dir, &name).await?.ok_or(error)?,
                file => file?,
            };

            let Ok(locked) = tokio::time::timeout(JOIN_TIMEOUT, file.lock(ALIVE, true)).await else {
                self.remove_unless_alive(dir, &file).await?;
                continue;
            };
            locked?;

            // The write changes the revision, so a gateway that saw the file unlocked cannot remove it afterwards.
            file.truncate(0).await?;
            dir.overwrite(&file, serde_json::to_vec(self).expect("a member is JSON").into()).await?;
            if found(dir.lookup(&name).await)?.is_some_and(|attr| attr.ino == file.ino()) {
                return Ok(file);
            }
        }
    }

    /// Removes the file of a dead predecessor, on which a reader keeps a shared lock.
    async fn remove_unless_alive(&self, dir: &Dir, file: &File) -> Result<()> {
        let seen = file.attr().await?;
        if file.conflicting_lock(PROBE).await?.is_some() {
            let taken = format!("another gateway is running as {}:{}", self.host, self.port);
            return Err(Error::new(Code::DuplicateBrokerRegistration, taken));
        }
        dir.remove(&self.id().to_string(), Expect::Entry((&seen).into())).await
    }

    /// Overwrites the announcement in one write. A gateway that found it truncated would take this one for gone.
    pub(crate) async fn update(&self, dir: &Dir, file: &File) -> Result<()> {
        let mut json = serde_json::to_vec(self).expect("a member is JSON");
        json.resize(json.len().max(file.attr().await?.size as usize), b' ');

        dir.overwrite(file, json.into()).await
    }
}

/// Gives the file of a dead gateway this name, which a full quota allows.
async fn inherit(dir: &Dir, name: &str) -> Result<Option<File>> {
    for (other, _) in dir.list(false).await? {
        let Some(file) = found(dir.open_file(&other, true).await)? else { continue };
        if file.lock(ALIVE, false).await.is_ok() && found(dir.rename(&other, name).await)?.is_some() {
            return Ok(Some(file));
        }
    }
    Ok(None)
}

impl Members {
    /// Finds the live gateways. A caller that is a gateway itself also removes the files of dead ones.
    pub(crate) async fn read(dir: &Dir, own: Option<i32>) -> Result<Members> {
        let mut members = Vec::new();
        for (name, attr) in dir.list(true).await? {
            let Ok(id) = name.parse() else { continue };
            let Some(attr) = attr else { continue };
            let Some(file) = found(dir.volume.open(&dir.cred, attr.ino, true, false).await)? else { continue };
            match file.lock(PROBE, false).await {
                Err(weft_client::Error::Refused(Refusal::Locked { .. })) => {
                    let member = serde_json::from_slice(&dir.content(&file).await?);
                    members.extend(member.ok().map(|member| (id, member)));
                }
                Err(error) => return Err(error.into()),
                Ok(_) => {
                    if own.is_some() {
                        let removed = dir.remove(&name, Expect::Entry((&attr).into())).await;
                        tracing::info!(id, ?removed, "a gateway is gone");
                    }
                    file.unlock(PROBE.kind, PROBE.owner, PROBE.span).await?;
                }
            }
        }
        Ok(Members(members))
    }

    pub(crate) fn contains(&self, id: i32) -> bool {
        self.0.iter().any(|(member, _)| *member == id)
    }

    /// The partitions of a topic go round the gateways, which spreads even a few of them evenly.
    pub(crate) fn leader(&self, topic: &str, partition: i32) -> Option<&(i32, Member)> {
        let mut ranked: Vec<_> = self.0.iter().collect();
        ranked.sort_by_key(|(id, _)| xxh3_64_with_seed(topic.as_bytes(), *id as u64));
        ranked.get((partition as usize).checked_rem(ranked.len())?).copied()
    }

    pub(crate) fn coordinator(&self, group: &str) -> Option<&(i32, Member)> {
        self.leader(group, 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(ports: impl Iterator<Item = u16>) -> Members {
        let members = ports.map(|port| Member { host: "a".into(), port, certificate: None });
        Members(members.map(|member| (member.id(), member)).collect())
    }

    #[test]
    fn partitions_are_spread_evenly_and_a_group_moves_only_with_its_gateway() {
        let three = members(1..4);
        let two = members((1..3).rev());
        let mut ports: Vec<_> = (0..6).map(|partition| three.leader("t", partition).unwrap().1.port).collect();
        ports.sort_unstable();
        assert_eq!(ports, [1, 1, 2, 2, 3, 3]);
        for group in (0..50).map(|number| number.to_string()) {
            let before = three.coordinator(&group).unwrap();
            assert!(before.1.port == 3 || Some(before) == two.coordinator(&group));
        }
        assert_eq!(Members::default().leader("t", 0), None);
    }
}
