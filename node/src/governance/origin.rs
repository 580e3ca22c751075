//! The origin of the administrative request that a task is serving. It is task-local, like a tracing span, so that each
//! audit event has it, however deep in a handler it is made.

use tonic::Request;
use weft_core::governance::audit::Origin;
use weft_core::level::FeatureLevel;
use weft_proto::pb;
use weft_proto::trust::Peer;

use crate::meta::Group;
use crate::site::route::PASSED;

tokio::task_local! {
    static ORIGIN: String;
}

/// What a request's envelope states, with the sender's address. A node passes on an origin that is complete.
pub(crate) fn of<Q>(request: &Request<Q>, envelope: Option<&pb::Envelope>) -> String {
    let stated = envelope.map_or("", |envelope| envelope.origin.as_str());
    let Some(peer) = request.extensions().get::<Peer>() else { return stated.into() };
    // Without TLS, only the header tells a node from a client.
    if peer.who.node().is_some() || peer.who.user().is_none() && request.metadata().contains_key(PASSED) {
        return stated.into();
    }

    let address = peer.from.map(|from| from.ip().to_canonical().to_string()).unwrap_or_default();
    Origin::parse(stated).seen_from(address).to_string()
}

pub(crate) fn scope<F: Future>(origin: String, work: F) -> tokio::task::futures::TaskLocalFuture<String, F> {
    ORIGIN.scope(origin, work)
}

/// Empty outside a request, and below the feature level whose events have origins.
pub(crate) fn current(system: &Group) -> String {
    if !system.level().is_ok_and(|level| level >= FeatureLevel::REFERENCES) {
        return String::new();
    }
    ORIGIN.try_with(String::clone).unwrap_or_default()
}
