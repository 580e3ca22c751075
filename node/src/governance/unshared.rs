//! Keeps [ended shares](weft_core::access::ended_shares) out of promotions and restores.

use bytes::Bytes;
use futures::future::join_all;
use weft_core::access::{ended_shares, unshared};
use weft_core::entry::{Command, Cred};
use weft_core::governance::{GovernAnswer, governs};
use weft_core::ids::{ClientId, Epoch, Ino, VolumeId};
use weft_core::level::FeatureLevel;
use weft_core::namespace::op::Op;
use weft_core::namespace::query::Query;
use weft_core::refusal::Refusal;

use super::Request;
use crate::meta::Group;

const CONCURRENCY: usize = 64;

impl Request<'_> {
    pub(super) async fn restored_acls(
        &self,
        group: &Group,
        cred: &Cred,
        epoch: Epoch,
        ino: Ino,
    ) -> Result<GovernAnswer, Refusal> {
        // The caller must be able to see the inode's attributes.
        let stat = Query::At { epoch, query: Box::new(Query::Getattr { ino }) };
        group.read(|view| self.query(view, ClientId(0), cred, &stat)).await?.0?;

        let (access, default) =
            group.query(|view| ended_shares::restored_acls(view, self.volume, epoch, ino)).await??;
        Ok(GovernAnswer::Acls { access, default })
    }

    /// Handles one page, as root, since a policy may deny the administrator. It is idempotent.
    pub(super) async fn keep_unshared(
        &self,
        group: &Group,
        former: VolumeId,
        uids: &[u32],
        start: &Bytes,
    ) -> Result<GovernAnswer, Refusal> {
        group.level()?.require(FeatureLevel::REFERENCES)?;
        self.await_map().await;
        let tenants = [self.tenant(), self.for_volume(former).tenant()];
        if !self.user.is_admin() || !tenants.into_iter().all(|tenant| governs(self.user, tenant)) {
            return Err(Refusal::Denied);
        }

        let (ops, next) = group.query(|view| unshared::page(view, self.volume, former, uids, start)).await??;

        for some in ops.chunks(CONCURRENCY) {
            let propose = |op: &Op| group.propose(None, Command::Op { volume: self.volume, op: op.clone() });
            for result in join_all(some.iter().map(propose)).await {
                match result {
                    Ok(_) | Err(Refusal::Sealed | Refusal::NoInode { .. }) => {}
                    Err(Refusal::Changed) => return Err(Refusal::Busy { retry_after_ms: 200 }),
                    Err(refusal) => return Err(refusal),
                }
            }
        }

        let changed = ops.iter().filter_map(|op| op.footprint().inode());
        Ok(GovernAnswer::Inodes { list: changed.collect(), next })
    }
}
