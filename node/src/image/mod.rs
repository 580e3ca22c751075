//! Backups and standbys, on a metadata node. `weft_core::image` decides; this module does the I/O.
//!
//! - `export`: serves this cluster's image, and `fetch` its chunks. `receive`: stages another cluster's.
//! - `rounds`: the keys that have changed since each standby's last rounds.
//! - `control`: the requests that start and end an import. `driver`: takes it through its phases.
//! - `claims`: what this cluster tells a source or a standby, and how it reacts to them.
//! - `withdraw`: takes the erasures and revocations that only a standby knows. `withheld`: checks their effect.
//! - `clients`: their leases, locks and maps at a takeover.
//! - `crate::mirror::standby` fetches a standby's images from its source, and `crate::mirror::handover` exchanges the
//!   claims of the two sites.

mod claims;
mod clients;
pub(crate) mod control;
pub(crate) mod driver;
mod export;
mod fetch;
mod receive;
mod rounds;
mod withdraw;
mod withheld;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use weft_core::entry::Command;
use weft_core::ids::{GroupId, NodeId, PrincipalId, SiteId};
use weft_core::image::intake::{self, ImageStep};
use weft_core::image::{ImageAsk, ImageReply, withdrawals};
use weft_core::level::FeatureLevel;
use weft_core::namespace::outcome::Outcome;
use weft_core::namespace::step::Step;
use weft_core::refusal::Refusal;
use weft_proto::convert::{Envelope, parse_envelope};
use weft_proto::image::{self, ImageCalls};
use weft_proto::link::MESSAGE_LIMIT;
use weft_proto::pb::image_server::{self, ImageServer};
use weft_proto::{pb, status};

use self::export::Views;
use self::fetch::Downloads;
use self::rounds::Rounds;
use crate::governance::origin;
use crate::leader::ask_leader;
use crate::meta::copier::Copier;
use crate::meta::{Group, Groups};
use crate::trust::auth;

/// How long a node looks for a group's leader, and waits for its reply.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long one request repeats a step.
const STEP_SLICE: Duration = Duration::from_secs(2);

/// Serves requests about images, and sends them to other nodes. Clones share their state.
#[derive(Clone)]
pub(crate) struct Images {
    groups: Arc<Groups>,
    copier: Copier,
    views: Arc<Views>,
    downloads: Arc<Downloads>,
    rounds: Arc<Rounds>,
    /// The last site that was found to accept writes too, and when.
    rival: Arc<Mutex<Option<(SiteId, Instant)>>>,
    /// Wakes the driver when the cluster must stop writing.
    fenced: Arc<Notify>,
}

/// The sender of a request.
#[derive(Clone, Copy, Default)]
struct Sender {
    /// 0 for a node, and in a plaintext cluster.
    user: PrincipalId,
}

impl Images {
    pub(crate) fn new(groups: Arc<Groups>, copier: Copier) -> Images {
        Images {
            groups,
            copier,
            views: Arc::default(),
            downloads: Arc::default(),
            rounds: Arc::default(),
            rival: Arc::default(),
            fenced: Arc::default(),
        }
    }

    /// The gRPC service.
    pub(crate) fn server(self) -> ImageServer<Images> {
        ImageServer::new(self).max_decoding_message_size(MESSAGE_LIMIT).max_encoding_message_size(MESSAGE_LIMIT)
    }

    async fn answer(&self, sender: Sender, id: GroupId, ask: ImageAsk) -> Result<ImageReply, Refusal> {
        let group = self.groups.group(id).ok_or_else(|| Refusal::NotServed { what: format!("group {id}") })?;
        group.cluster_level().require(FeatureLevel::BACKUP)?;
        let is_reading = matches!(ask, ImageAsk::Read { .. } | ImageAsk::Summarise { .. } | ImageAsk::Changes { .. });
        if !is_reading && !group.leading() {
            return Err(Refusal::NotLeader { group: id, leader: group.leader() });
        }

        match ask {
            ask if ask.is_export() => self.export(sender, &group, ask).await,
            ImageAsk::CheckEmpty
            | ImageAsk::Step(_)
            | ImageAsk::FenceForMove { .. }
            | ImageAsk::Exchange { .. }
            | ImageAsk::Withdrawals { .. }
            | ImageAsk::Withdraw { .. }
                if sender.user != PrincipalId(0) =>
            {
                Err(Refusal::NotTrusted { why: "only nodes take the steps of an import".into() })
            }
            ImageAsk::CheckEmpty => group.read(|view| intake::check_empty(view, id)).await?.map(|()| ImageReply::Done),
            ImageAsk::Step(fence @ ImageStep::Fence { .. }) => self.fence_here(&group, fence).await,
            ImageAsk::FenceForMove { round, site } => {
                self.fence_for_move(&group, ImageStep::Fence { round, site }).await
            }
            ImageAsk::Step(begin @ ImageStep::Begin { round, .. }) => {
                clients::end_former_locks(&group, round).await?;
                self.repeat(&group, begin).await
            }
            ImageAsk::Step(step) => self.repeat(&group, step).await,
            ImageAsk::Withdrawals { space, from } => {
                let (list, next) = group.read(|view| withdrawals::page(view, space, &from)).await?;
                Ok(ImageReply::Withdrawals { list, next })
            }
            ImageAsk::Withdraw { space, list } => {
                Box::pin(self.withdraw(&group, space, list)).await.map(|()| ImageReply::Done)
            }
            ImageAsk::PutBack { space, chunk, data } => {
                Box::pin(self.put_back(sender, &group, space, chunk, data)).await.map(|()| ImageReply::Done)
            }
            ImageAsk::Compare { .. }
            | ImageAsk::Missing { .. }
            | ImageAsk::Referenced { .. }
            | ImageAsk::Find { .. }
            | ImageAsk::Store { .. }
            | ImageAsk::StoreLost { .. }
            | ImageAsk::Stage { .. }
            | ImageAsk::StagePatch { .. }
            | ImageAsk::Continuity => self.receive(&group, ask).await,
            ask if id == GroupId::SYSTEM => Box::pin(self.control(sender, &group, ask)).await,
            _ => Err(Refusal::Invalid { why: "that request is for the system group".into() }),
        }
    }

    async fn repeat(&self, group: &Group, image_step: ImageStep) -> Result<ImageReply, Refusal> {
        let until = Instant::now() + STEP_SLICE;
        let mut more = step(group, image_step.clone()).await?;
        while more && Instant::now() < until {
            more = step(group, image_step.clone()).await?;
        }
        Ok(ImageReply::Stepped { more })
    }

    /// Has a group take a step until it is finished.
    async fn finish(&self, group: GroupId, step: &ImageStep) -> Result<(), Refusal> {
        self.call_until_done(group, &ImageAsk::Step(step.clone())).await
    }

    async fn call_until_done(&self, group: GroupId, ask: &ImageAsk) -> Result<(), Refusal> {
        while self.call(group, ask.clone()).await? == (ImageReply::Stepped { more: true }) {}
        Ok(())
    }

    async fn call_node(&self, node: NodeId, group: GroupId, ask: &ImageAsk) -> Result<ImageReply, Refusal> {
        if node == self.copier.site.node_state.identity.node {
            return self.answer(Sender::default(), group, ask.clone()).await;
        }

        let sent = image::send(self.copier.peers.node(node)?, Envelope::default(), group, ask.encode());
        if matches!(ask, ImageAsk::Stage { .. } | ImageAsk::StagePatch { .. }) {
            // Its range may remove millions of records. Each of its entries has a timeout, and keep-alives detect a
            // leader that has gone.
            return sent.await;
        }

        let late = || Refusal::Unknown { why: format!("node {node} did not answer in time") };
        tokio::time::timeout(CALL_TIMEOUT, sent).await.unwrap_or_else(|_| Err(late()))
    }
}

#[async_trait::async_trait]
impl ImageCalls for Images {
    type Error = Refusal;

    async fn call(&self, group: GroupId, ask: ImageAsk) -> Result<ImageReply, Refusal> {
        let until = Instant::now() + SEARCH_TIMEOUT;
        loop {
            let likely = self.groups.group(group).and_then(|group| group.leader());
            match ask_leader(&self.copier.map.get(), group, likely, |node| self.call_node(node, group, &ask)).await {
                Err(
                    Refusal::NotLeader { .. }
                    | Refusal::NotServed { .. }
                    | Refusal::Unknown { .. }
                    | Refusal::Busy { .. },
                ) if Instant::now() < until => tokio::time::sleep(RETRY_DELAY).await,
                reply => return reply,
            }
        }
    }
}

#[tonic::async_trait]
impl image_server::Image for Images {
    async fn call(&self, request: Request<pb::ImageRequest>) -> Result<Response<pb::ImageResponse>, Status> {
        let who = auth::who(&request);
        let from = origin::of(&request, request.get_ref().envelope.as_ref());
        let request = request.into_inner();
        let answer = async {
            parse_envelope(request.envelope)?;
            if crc32fast::hash(&request.ask) != request.sum {
                return Err(Refusal::Unknown { why: "the request was damaged on its way".into() });
            }

            let malformed = |error| Refusal::Invalid { why: format!("invalid request: {error}") };
            let ask = ImageAsk::decode(&request.ask).map_err(malformed)?;
            let sender = Sender { user: who.user().map(|user| user.principal.id).unwrap_or_default() };
            origin::scope(from, Box::pin(self.answer(sender, GroupId(request.group), ask))).await
        };

        let reply = answer.await.map_err(|refusal| status::to_status(&refusal))?.encode();
        Ok(Response::new(pb::ImageResponse { sum: crc32fast::hash(&reply), reply }))
    }
}

/// Proposes one step. Returns whether it must be proposed again.
pub(crate) async fn step(group: &Group, step: ImageStep) -> Result<bool, Refusal> {
    let outcome = group.propose(None, Command::Step(Step::Image(Box::new(step)))).await?;
    Ok(outcome == Outcome::Stepped { more: true })
}
