//! A fake metadata group that answers only which chunks are unreferenced.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tonic::{Request, Response, Status};
use weft_proto::pb::meta_server::Meta;

use super::*;

/// The counters of the unreferenced chunks, and whether each is garbage.
#[derive(Clone, Default)]
pub(super) struct FakeMeta(Arc<Mutex<BTreeMap<u64, bool>>>);

impl FakeMeta {
    /// Marks a chunk as unreferenced.
    pub(super) fn forget(&self, counter: u64) {
        self.0.lock().insert(counter, true);
    }

    /// Marks a chunk as one that its uploader may still reference.
    pub(super) fn leave_open(&self, counter: u64) {
        self.0.lock().insert(counter, false);
    }
}

fn not_implemented<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("this fake implements only Garbage"))
}

#[tonic::async_trait]
impl Meta for FakeMeta {
    async fn garbage(&self, asked: Request<pb::GarbageRequest>) -> Result<Response<pb::GarbageReply>, Status> {
        let nameless = self.0.lock().clone();
        let chunks = asked.into_inner().chunks.into_iter();
        let garbage = chunks.clone().filter(|chunk| nameless.get(&chunk.counter) == Some(&true)).collect();
        let referenced = chunks.filter(|chunk| !nameless.contains_key(&chunk.counter)).collect();
        Ok(Response::new(pb::GarbageReply { garbage, referenced }))
    }

    async fn fence(&self, _: Request<pb::FenceRequest>) -> Result<Response<pb::FenceReply>, Status> {
        not_implemented()
    }

    async fn guard(&self, _: Request<pb::GuardRequest>) -> Result<Response<pb::GovernReply>, Status> {
        not_implemented()
    }

    async fn apply(&self, _: Request<pb::ApplyRequest>) -> Result<Response<pb::ApplyReply>, Status> {
        not_implemented()
    }

    async fn query(&self, _: Request<pb::QueryRequest>) -> Result<Response<pb::QueryReply>, Status> {
        not_implemented()
    }

    async fn open_session(&self, _: Request<pb::OpenSessionRequest>) -> Result<Response<pb::OpenSessionReply>, Status> {
        not_implemented()
    }

    async fn end_session(&self, _: Request<pb::EndSessionRequest>) -> Result<Response<pb::EndSessionReply>, Status> {
        not_implemented()
    }

    async fn keep_alive(&self, _: Request<pb::KeepAliveRequest>) -> Result<Response<pb::KeepAliveReply>, Status> {
        not_implemented()
    }

    async fn recalls(&self, _: Request<pb::RecallsRequest>) -> Result<Response<pb::RecallsReply>, Status> {
        not_implemented()
    }

    async fn limit(&self, _: Request<pb::LimitRequest>) -> Result<Response<pb::LimitReply>, Status> {
        not_implemented()
    }
}
