//! `weft._native`: blocking calls into `weft-client` and `weft-dataops`. The package in `python/weft` is the public
//! interface, and `python/weft/_native.pyi` describes this module.
//!
//! Structured results cross the boundary as JSON, in the shape that the `weft` command prints.

mod connection;
mod error;
mod exit;
mod files;
mod governance;
mod releases;
mod runtime;
mod tables;
mod watch;

use pyo3::prelude::*;

#[pymodule]
#[pyo3(name = "_native")]
fn native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    exit::install(module.py())?;
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_function(wrap_pyfunction!(connection::is_context, module)?)?;

    module.add_class::<connection::Connection>()?;
    module.add_class::<files::Files>()?;
    module.add_class::<files::Reader>()?;
    module.add_class::<files::Writer>()?;
    module.add_class::<governance::Governance>()?;
    module.add_class::<releases::Releases>()?;
    module.add_class::<watch::Watcher>()?;
    module.add_class::<tables::Table>()
}

fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("the keys are strings")
}
