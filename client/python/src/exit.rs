//! What happens after Python has finalised its objects: files that are still open are stored, and connections closed.
//!
//! `atexit` is too early for that. Text, gzip and zip files write their last bytes only when they are finalised.

use std::io::Write;
use std::sync::{Arc, Mutex, PoisonError};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use weft_client::fs::{self, Fs};

use crate::runtime::Process;

/// Python's exit code if it cannot flush its standard output.
const FLUSH_FAILED: i32 = 120;

pub(crate) type OpenFile = Arc<tokio::sync::Mutex<Option<fs::File>>>;

pub(crate) enum Leftover {
    File(OpenFile, String),
    Connection(Fs),
}

/// Locked only with the GIL, so never during a fork. A forked child leaves its parent's entries alone.
static LEFTOVERS: Mutex<Vec<(Process, Leftover)>> = Mutex::new(Vec::new());

pub(crate) fn install(_: Python<'_>) -> PyResult<()> {
    // SAFETY: the caller has the GIL, and the function uses nothing of Python.
    match unsafe { pyo3::ffi::Py_AtExit(Some(finish)) } {
        0 => Ok(()),
        _ => Err(PyRuntimeError::new_err("too many functions are registered with Py_AtExit")),
    }
}

pub(crate) fn add(_: Python<'_>, process: Process, leftover: Leftover) {
    LEFTOVERS.lock().unwrap_or_else(PoisonError::into_inner).push((process, leftover));
}

extern "C" fn finish() {
    let all = LEFTOVERS.lock().unwrap_or_else(PoisonError::into_inner);
    let own = || all.iter().filter(|(process, _)| process.is_this());

    let mut has_failed = false;
    for (process, leftover) in own() {
        if let Leftover::File(file, path) = leftover
            && let Err(why) = process.block_on(store(file))
        {
            has_failed = true;
            let _ = writeln!(std::io::stderr(), "weft: {path} was open at exit, and was not stored: {why}");
        }
    }

    for (process, leftover) in own() {
        if let Leftover::Connection(fs) = leftover {
            // A session that is not ended expires. Until then the cluster keeps its deleted files.
            let _ = process.block_on(fs.client().close());
        }
    }
    if has_failed {
        std::process::exit(FLUSH_FAILED);
    }
}

async fn store(file: &OpenFile) -> Result<(), String> {
    let Some(file) = file.try_lock().map_err(|_| "another thread was writing to it")?.take() else { return Ok(()) };
    file.close().await.map_err(|error| error.cause.to_string())
}
