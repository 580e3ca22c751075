//! The DataOps conventions of Weft, on top of [`weft_client`]. The `weft` command is a thin front over this crate.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use weft_dataops::release::{Kind, PublishOptions, Releases, Source};
//!
//! let models = Releases::new(weft_client::fs::Fs::connect().await?, Kind::Model);
//! let options = PublishOptions { inputs: vec!["/datasets/sales@latest".into()], ..Default::default() };
//! let published = models.publish(&Source::Local("out".into()), "/models/churn", &options).await?;
//! models.alias("/models/churn", "champion", Some(published.release.info.version), None).await?;
//! # Ok(()) }
//! ```
//!
//! `docs/internals/releases.md` describes the layout, and which rules the server enforces.

mod cache;
pub mod catalog;
mod csv_dialect;
mod deprecated;
mod dir;
pub mod env;
mod error;
pub mod governance;
pub mod iceberg;
pub mod lineage;
pub mod locate;
mod mount;
mod path;
mod progress;
pub mod promotion;
mod random;
pub mod release;
pub mod report;
mod revision_cache;
pub mod serve;
pub mod sharing;
pub mod table;
mod task;
pub mod team;
pub mod tracking;
pub mod transfer;

pub use error::{Error, Result};
pub use progress::Progress;
pub use revision_cache::RevisionCache;
