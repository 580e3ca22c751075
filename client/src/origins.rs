//! What a client tells the audit trail of where its requests come from.
//!
//! A gateway has one client for all requests of a user. Each request's `Cred` goes wherever its work does, also into
//! open files and write-back queues, and has no process. So its `pid` holds a tag, which stands for the origin.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use weft_core::governance::audit::Origin;
use weft_core::namespace::op::Op;
use weft_proto::pb;

use crate::client::Client;

/// Above all process ids.
const FIRST_TAG: u32 = 1 << 30;
/// Beyond this many, the oldest tag stands for no origin.
const MAX_TAGS: usize = 4096;

/// Each origin is the text of a [`weft_core::governance::audit::Origin`].
#[derive(Default)]
pub(crate) struct Origins(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// That of requests without a tag.
    own: String,
    by_tag: BTreeMap<u32, String>,
    tags: BTreeMap<String, u32>,
}

impl Origins {
    pub(crate) fn tag(&self, origin: String) -> u32 {
        let mut table = self.0.lock();
        if let Some(tag) = table.tags.get(&origin) {
            return *tag;
        }

        let tag = table.by_tag.last_key_value().map_or(FIRST_TAG, |(last, _)| last + 1);
        table.by_tag.insert(tag, origin.clone());
        table.tags.insert(origin, tag);
        if table.by_tag.len() > MAX_TAGS
            && let Some((_, oldest)) = table.by_tag.pop_first()
        {
            table.tags.remove(&oldest);
        }
        tag
    }

    pub(crate) fn of(&self, pid: u32) -> String {
        let table = self.0.lock();
        table.by_tag.get(&pid).unwrap_or(&table.own).clone()
    }
}

/// 0 for the id of a real process, also with the higher bit that marks a guest.
pub(crate) fn tag_in(pid: u32) -> u32 {
    if (FIRST_TAG..2 * FIRST_TAG).contains(&pid) { pid } else { 0 }
}

/// The tag of a write-back batch, if all its items have the same.
pub(crate) fn tag_of_batch(op: &Op) -> Option<u32> {
    let Op::Held { items, .. } = op else { return None };
    let pid = items.first()?.cred.pid;
    (tag_in(pid) != 0 && items.iter().all(|item| item.cred.pid == pid)).then_some(pid)
}

impl Client {
    /// For a gateway: this client, with requests that the audit trail attributes to the gateway's caller.
    #[must_use]
    pub fn on_behalf_of(&self, protocol: &str, access_key: &str, address: Option<IpAddr>) -> Client {
        let mut origin = Origin::default();
        origin.protocol = protocol.into();
        origin.access_key = access_key.into();
        origin.address = address.map(|address| address.to_canonical().to_string()).unwrap_or_default();

        let origin_tag = self.shared.servers.origins().map_or(0, |origins| origins.tag(origin.to_string()));
        Client { origin_tag, ..self.clone() }
    }

    pub(crate) fn with_origin(&self, envelope: Option<pb::Envelope>) -> Option<pb::Envelope> {
        let origin = self.shared.servers.origins().map(|origins| origins.of(self.origin_tag)).unwrap_or_default();
        envelope.map(|envelope| pb::Envelope { origin, ..envelope })
    }

    /// Names this client's way in for the audit trail, in one word such as `mount`. The default is `native`.
    pub fn set_audit_protocol(&self, protocol: &str) {
        if let Some(origins) = self.shared.servers.origins() {
            origins.0.lock().own = format!("protocol={protocol}");
        }
    }
}
