//! Following the events of a path.

use std::path::PathBuf;

use pyo3::exceptions::PyRuntimeWarning;
use pyo3::prelude::*;
use tokio::sync::Mutex;
use weft_dataops::release;

use crate::connection::Connection;
use crate::json;
use crate::runtime::Owned;

#[pyclass(frozen, module = "weft._native")]
pub(crate) struct Watcher(Owned<Mutex<release::Watcher>>);

#[pymethods]
impl Watcher {
    #[new]
    fn new(
        py: Python<'_>,
        connection: &Connection,
        path: &str,
        cursor: Option<PathBuf>,
        from_beginning: bool,
    ) -> PyResult<Watcher> {
        let watcher = connection.0.run(py, async |fs| {
            Ok(release::Watcher::start(fs.clone(), path, cursor.as_deref(), from_beginning).await?)
        })?;
        Ok(Watcher(connection.0.process.own(Mutex::new(watcher))))
    }

    /// With `wait`, there is no event while the credential has ended.
    fn peek(&self, py: Python<'_>, wait: bool) -> PyResult<Option<String>> {
        let peeked = self.0.run(py, async |watcher| {
            let peeked = watcher.lock().await.peek().await;
            Ok(peeked.map(|notice| notice.as_ref().map(json)))
        })?;

        match peeked {
            Ok(event) => Ok(event),
            Err(error) if wait && error.reason().needs_new_credential() => {
                let message = c"watch waits for a new credential: run `weft login`, or replace the credential's file";
                PyErr::warn(py, &py.get_type::<PyRuntimeWarning>(), message, 2)?;
                Ok(None)
            }
            Err(error) => Err(crate::error::Error::from(error).into()),
        }
    }

    fn advance(&self, py: Python<'_>) -> PyResult<()> {
        self.0.run(py, async |watcher| Ok(watcher.lock().await.advance()?))
    }
}
