//! A connection, and the calls that belong to no narrower object.

use std::path::PathBuf;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use weft_client::fs::Fs;
use weft_client::{ConnectError, Connector, Contexts, Name, Snapshot, process_cred};
use weft_dataops::lineage::trace;

use crate::exit::{self, Leftover};
use crate::runtime::{Owned, Process};

#[pyclass(frozen, module = "weft._native")]
pub(crate) struct Connection(pub(crate) Owned<Fs>);

/// Name, time, protection and size.
type SnapshotFields = (String, i64, bool, u64);

fn fields(snapshot: Snapshot) -> SnapshotFields {
    (snapshot.name.to_string(), snapshot.made.secs, snapshot.protected, snapshot.bytes)
}

/// Whether `name` is a context, and not a host.
#[pyfunction]
pub(crate) fn is_context(name: &str) -> crate::error::Result<bool> {
    Ok(!name.contains([':', ',', '.']) && Contexts::load().map_err(ConnectError::from)?.get(name).is_ok())
}

#[pymethods]
impl Connection {
    #[new]
    fn new(
        py: Python<'_>,
        nodes: Option<&str>,
        credential: Option<PathBuf>,
        timeout: f64,
        context: Option<&str>,
    ) -> PyResult<Connection> {
        if !(timeout > 0.0 && timeout <= 86_400.0) {
            return Err(PyValueError::new_err("timeout must be a number of seconds, above 0 and at most 86400"));
        }

        let process = Process::current(py)?;
        let fs = process.run(py, None, async || {
            let mut connector = Connector::from_context_or_env(context, nodes, credential.as_deref())?;
            let timeout = Duration::from_secs_f64(timeout);
            connector.waits_for_nodes = timeout != connector.options.deadline;
            connector.options.deadline = timeout;
            let client = connector.connect().await?;
            client.set_audit_protocol("python");
            Ok(Fs::new(client, process_cred()))
        })?;

        exit::add(py, process, Leftover::Connection(fs.clone()));
        Ok(Connection(process.own(fs)))
    }

    /// The graph as JSON, as a tree, for Graphviz, and as OpenLineage events.
    fn lineage(&self, py: Python<'_>, release: &str, downstream: bool) -> PyResult<(String, String, String, String)> {
        let found = self.0.run(py, async |fs| Ok(trace(fs, &release.parse()?, downstream).await?))?;
        Ok((crate::json(&found.json()), found.tree(), found.graph.dot(), crate::json(&found.openlineage())))
    }

    fn snapshots(&self, py: Python<'_>, volume: &str) -> PyResult<Vec<SnapshotFields>> {
        self.0.run(py, async |fs| {
            Ok(fs.client().volume(volume).await?.snapshots(fs.cred()).await?.into_iter().map(fields).collect())
        })
    }

    fn take_snapshot(&self, py: Python<'_>, volume: &str, name: String) -> PyResult<SnapshotFields> {
        self.0.run(py, async |fs| {
            Ok(fields(fs.client().volume(volume).await?.take_snapshot(fs.cred(), Name::parse(name)?, &[]).await?))
        })
    }

    fn protect_snapshot(&self, py: Python<'_>, volume: &str, name: String, on: bool) -> PyResult<()> {
        self.0.run(py, async |fs| {
            Ok(fs.client().volume(volume).await?.protect_snapshot(fs.cred(), Name::parse(name)?, on).await?)
        })
    }

    fn delete_snapshot(&self, py: Python<'_>, volume: &str, name: String) -> PyResult<()> {
        self.0.run(py, async |fs| {
            Ok(fs.client().volume(volume).await?.delete_snapshot(fs.cred(), Name::parse(name)?).await?)
        })
    }
}
