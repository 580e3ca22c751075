//! Renews the certificate of a node that was off until it expired, or whose certificate is not valid yet.
//!
//! No connection accepts that certificate. The node asks the cluster without one, and proves in the request that it has
//! the key. If no leader answers, a node with a replica of the system group signs for itself: its records hold the CA.
//! Those nodes then form the quorum that renews the others.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use weft_core::ids::{GroupId, PrincipalId};
use weft_core::refusal::Refusal;
use weft_core::site::trust::{self, TrustRecord};
use weft_core::site::{self, ClusterMap};
use weft_core::time::Timestamp;
use weft_core::view::View;
use weft_proto::convert::Envelope;
use weft_proto::link::{self, Dial};
use weft_proto::pb::upkeep_client::UpkeepClient;
use weft_proto::trust::{
    Credential, Fingerprint, Name, NewKey, NodeName, Now, SecureDial, Trust, VerifyError, good_until, new_key,
    sign_renewal, verify_renewal,
};
use weft_proto::{pb, status};

use super::admin::{self, record};
use super::authority;
use super::key_store::{self, KeyStoreError};
use crate::env::{Clock, NodeEnv};
use crate::identity::Identity;
use crate::meta::{Group, RECORDS_DIR};
use crate::settings::Settings;
use crate::site::lead::ClusterLeader;

/// How long a node may look for a leader on behalf of the caller, and the delay before the next round.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The nodes that are asked concurrently.
const NODES_AT_ONCE: usize = 8;

/// What a node needs to renew its expired certificate.
pub(crate) struct ExpiredRenewal {
    pub(crate) identity: Identity,
    /// Without TLS.
    pub(crate) dial: Arc<dyn Dial>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The addresses in the node's settings.
    pub(crate) seeds: Vec<String>,
}

impl ExpiredRenewal {
    /// Replaces the certificate in the data directory if it is out of date. Waits until the cluster answers, or the
    /// clock is corrected.
    ///
    /// # Errors
    /// The disk failed, or the cluster refuses.
    pub(crate) async fn at_start(
        &self,
        settings: &Settings,
        env: &NodeEnv,
        map: &ClusterMap,
    ) -> Result<(), KeyStoreError> {
        let expired = key_store::read(&*env.disk).await?.filter(|credential| self.is_out_of_date(credential));
        let Some(expired) = expired else { return Ok(()) };
        tracing::warn!("this node's certificate has expired, or is not valid yet: renewing it");

        let mut ca = None;
        if settings.meta {
            let store = env.records.open(&settings.data.join(RECORDS_DIR), GroupId::SYSTEM).await;
            ca = store.ok().and_then(|store| self.own_ca(&*store));
        }

        let mut last = None;
        while self.is_out_of_date(&expired) {
            match self.obtain(&expired, map, ca.as_ref()).await {
                Ok(credential) => return Ok(key_store::write(&*env.disk, &credential).await?),
                Err(refusal) if is_final(&refusal) => {
                    let why = format!("it has expired and cannot be renewed: {refusal}");
                    return Err(KeyStoreError::Distrust(VerifyError::Answers(why)));
                }
                Err(refusal) if last.as_ref() != Some(&refusal) => {
                    tracing::warn!(%refusal, "waiting for the metadata nodes, which must renew this node's certificate");
                    last = Some(refusal);
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Whether the certificate has expired, or is not valid yet. Only those of earlier releases have a start.
    pub(crate) fn is_out_of_date(&self, credential: &Credential) -> bool {
        let verified = Trust::new(&credential.held, self.tls_clock());
        matches!(verified, Err(VerifyError::Expired { .. } | VerifyError::NotYet { .. }))
    }

    fn tls_clock(&self) -> Now {
        let clock = self.clock.clone();
        Arc::new(move || clock.now().secs.max(0).unsigned_abs())
    }

    /// The trust record in a replica of the system group, if that counts this node as a member.
    pub(crate) fn own_ca(&self, system: &dyn View) -> Option<TrustRecord> {
        site::map(system).ok()?.node_of(self.identity.replica())?;
        trust::record(system).ok()?
    }

    /// Obtains a new credential from the cluster or, if that does not answer, from the node's own copy of the CA.
    pub(crate) async fn obtain(
        &self,
        expired: &Credential,
        map: &ClusterMap,
        ca: Option<&TrustRecord>,
    ) -> Result<Credential, Refusal> {
        let now = self.clock.now().secs;
        // A CA that ended even earlier was created before the clock was set. Its cluster must run to replace it.
        let past = Timestamp::EARLIEST.secs..now;
        if expired.held.authorities.iter().filter_map(|der| good_until(der)).all(|until| past.contains(&until)) {
            return Err(Refusal::Invalid { why: "the cluster's CA has expired too".into() });
        }

        let key = new_key().map_err(|why| Refusal::from(&why))?;
        let certificate = match (self.ask_cluster(expired, &key, map).await, ca) {
            (Err(refusal), Some(ca)) if !is_final(&refusal) => self.sign(ca, &key, now)?,
            (asked, _) => asked?,
        };
        let authorities = certificate.authorities.iter().map(|der| der.to_vec());
        let credential = Credential::of(certificate.own.to_vec(), key.private, authorities, certificate.until);

        // The leader's clock may be the wrong one.
        Trust::new(&credential.held, self.tls_clock()).map_err(|why| Refusal::from(&why))?;
        Ok(credential)
    }

    fn sign(&self, ca: &TrustRecord, key: &NewKey, now: i64) -> Result<pb::Certificate, Refusal> {
        let name = Name::Node(NodeName { site: self.identity.site, replica: self.identity.replica() });
        tracing::warn!("no leader answers: this node signs its certificate with its own copy of the CA");
        authority::certify(ca, &name, &key.public, now, authority::node_until(now), None)
    }

    async fn ask_cluster(
        &self,
        expired: &Credential,
        key: &NewKey,
        map: &ClusterMap,
    ) -> Result<pb::Certificate, Refusal> {
        let held = &expired.held;
        let envelope = Envelope { deadline_ms: ASK_TIMEOUT.as_millis() as u32, ..Envelope::default() };
        let request = pb::RenewExpiredRequest {
            envelope: Some(envelope.to_wire()),
            chain: [&held.certificate].into_iter().chain(&held.crosses).map(|der| der.clone().into()).collect(),
            public_key: key.public.clone().into(),
            signature: sign_renewal(held, &key.public).map_err(|why| Refusal::from(&why))?.into(),
        };

        let newest_ca = Fingerprint::of(held.authorities.last().map_or(&[][..], Vec::as_slice));
        let trust = Trust::joining(newest_ca, self.tls_clock()).map_err(|why| Refusal::from(&why))?;
        let dial: Arc<dyn Dial> = Arc::new(SecureDial::new(self.dial.clone(), trust));

        let ask = async |addr: &String| {
            let channel = link::channel(dial.clone(), addr).map_err(|why| Refusal::Unknown { why: why.to_string() })?;
            let late = || Refusal::Unknown { why: format!("{addr} did not answer in time") };
            let reply =
                tokio::time::timeout(2 * ASK_TIMEOUT, UpkeepClient::new(channel).renew_expired(request.clone())).await;
            let reply = reply.map_err(|_| late())?.map_err(|status| status::from_status(&status))?;
            reply.into_inner().certificate.ok_or_else(late)
        };

        let others = map.nodes.iter().filter(|node| node.meta && node.id != self.identity.node);
        let mut addrs: Vec<&String> = others.map(|node| &node.addr).chain(&self.seeds).collect();
        addrs.sort();
        addrs.dedup();

        let mut last = Refusal::Unknown { why: "no other node is known".into() };
        for some in addrs.chunks(NODES_AT_ONCE) {
            for result in join_all(some.iter().map(|addr| ask(addr))).await {
                match result {
                    Err(refusal) if !is_final(&refusal) => last = refusal,
                    decided => return decided,
                }
            }
        }
        Err(last)
    }
}

/// Whether the cluster has decided against the renewal.
fn is_final(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::WrongRecipient { .. } | Refusal::Invalid { .. })
}

/// Issues a certificate to a member that proves that it has the key of its last one.
pub(crate) fn renew<'a>(
    leader: &'a ClusterLeader,
    group: &'a Group,
    _: Envelope,
    request: pb::RenewExpiredRequest,
) -> BoxFuture<'a, Result<pb::RenewReply, Refusal>> {
    Box::pin(async move {
        let record = record(group).await?;
        let authorities = record.news().authorities;
        let verified =
            verify_renewal(&request.chain, &authorities, leader.site(), &request.public_key, &request.signature);
        let node = verified.map_err(|why| Refusal::Invalid { why: why.to_string() })?;

        crate::site::refresh(group, &leader.map)?;
        leader.known(node.replica)?;

        let until = authority::node_until(leader.trust_admin.clock.now().secs);
        let certificate = admin::sign(leader, &record, &Name::Node(node), &request.public_key, until)?;
        leader.trust_admin.audit.changed(
            "expired certificate renewed",
            PrincipalId(0),
            format!("node {}", node.replica.node),
        );
        Ok(pb::RenewReply { certificate: Some(certificate) })
    })
}
