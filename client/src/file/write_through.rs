//! Writes that are durable when they return. A program repeats one that has failed, so it must leave nothing in the
//! buffer: an append would be stored twice.

use weft_core::span::Span;

use super::File;
use super::state::Pending;
use crate::error::Result;

impl File {
    /// Call this before a write that [`File::sync_or_withdraw`] follows. It commits the acknowledged writes, which that
    /// one might overlap.
    ///
    /// # Errors
    /// As [`File::sync`].
    pub async fn sync_if_dirty(&self) -> Result<()> {
        if self.state().is_dirty() { self.sync().await } else { Ok(()) }
    }

    /// [`File::sync`] after a write that has not been acknowledged yet.
    ///
    /// # Errors
    /// As [`File::sync`], but after a refusal these bytes are not kept for the next flush.
    pub async fn sync_or_withdraw(&self, offset: u64, len: u64) -> Result<()> {
        let synced = self.sync().await;
        if synced.as_ref().is_err_and(|error| error.refusal().is_some()) {
            let state = self.state();
            let _alone = state.commit.lock().await;
            state.change(|inner| {
                inner.dirty.drop_span(Span { start: offset, end: offset.saturating_add(len) });
                if inner.dirty.is_empty() {
                    inner.pending = Pending { set: std::mem::take(&mut inner.pending.set), ..Pending::default() };
                }
            });
        }
        synced
    }
}
