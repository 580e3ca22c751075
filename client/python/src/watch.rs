//! Following the events of a path.

use std::path::PathBuf;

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

    fn peek(&self, py: Python<'_>) -> PyResult<Option<String>> {
        self.0.run(py, async |watcher| Ok(watcher.lock().await.peek().await?.as_ref().map(json)))
    }

    fn advance(&self, py: Python<'_>) -> PyResult<()> {
        self.0.run(py, async |watcher| Ok(watcher.lock().await.advance()?))
    }
}
