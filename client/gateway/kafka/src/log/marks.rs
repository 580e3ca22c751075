//! What a partition knows beyond its segments. It is in an extended attribute, which a full quota does not refuse.

use serde::{Deserialize, Serialize};

use crate::dir::Dir;
use crate::error::Result;

const XATTR: &str = "user.weft.log";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Marks {
    /// The records before this offset were deleted on request.
    pub(super) start: i64,
    /// Before this offset, each key has at most one record.
    pub(super) cleaned: i64,
    /// The earliest time at which a tombstone may be removed.
    pub(super) horizon_ms: Option<i64>,
}

impl Marks {
    pub(super) async fn read(dir: &Dir) -> Result<Marks> {
        let json = dir.xattr(dir.ino(), XATTR).await?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }

    pub(super) async fn write(self, dir: &Dir) -> Result<()> {
        dir.set_xattr(dir.ino(), XATTR, serde_json::to_vec(&self).expect("marks are JSON").into()).await
    }
}
