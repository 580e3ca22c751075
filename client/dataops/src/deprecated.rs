//! The former names of public items. Each forwards to its replacement and is hidden from the documentation.

use serde_json::Value;
use tokio::net::TcpListener;

use crate::error::Result;
use crate::lineage::Graph;
use crate::release::Releases;
use crate::serve::{Event, ServeOptions, serve_model};

#[deprecated(note = "use `serve_model`")]
pub async fn serve(
    (models, path): (&Releases, &str),
    listener: TcpListener,
    options: &ServeOptions,
    report: &dyn Fn(Event),
    stop: impl Future<Output = ()>,
) -> Result<()> {
    serve_model(models, path, listener, options, report, stop).await
}

#[doc(hidden)]
impl Graph {
    #[deprecated(note = "use `Lineage::openlineage`, which tells clusters apart")]
    pub fn openlineage(&self) -> Vec<Value> {
        self.run_events("weft")
    }
}
