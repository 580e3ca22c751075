//! Runs futures for Python: without the GIL, interruptibly, and never with a parent process's threads.

use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::Runtime;

use crate::error::Result;

/// How often a waiting call checks for Ctrl-C and reports progress.
const TICK: Duration = Duration::from_millis(100);
const MAX_THREADS: usize = 8;

/// The runtime of this process. A forked child has none of its parent's threads, so it leaks that one.
#[derive(Clone, Copy)]
pub(crate) struct Process {
    pid: u32,
    runtime: &'static Runtime,
}

impl Process {
    /// It needs the GIL, so no other thread holds the mutex when Python forks.
    pub(crate) fn current(_: Python<'_>) -> PyResult<Process> {
        static CURRENT: Mutex<Option<Process>> = Mutex::new(None);
        let mut current = CURRENT.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(process) = current.filter(|process| process.is_this()) {
            return Ok(process);
        }

        let threads = std::thread::available_parallelism().map_or(1, |cpus| cpus.get().min(MAX_THREADS));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("weft")
            .enable_all()
            .build()?;
        Ok(*current.insert(Process { pid: std::process::id(), runtime: Box::leak(Box::new(runtime)) }))
    }

    pub(crate) fn is_this(self) -> bool {
        self.pid == std::process::id()
    }

    /// Runs `work` on the calling thread. An exception from a signal handler or from `progress` cancels it.
    pub(crate) fn run<T: Send>(
        self,
        py: Python<'_>,
        progress: Option<&Progress>,
        work: impl AsyncFnOnce() -> Result<T> + Send,
    ) -> PyResult<T> {
        if !self.is_this() {
            return Err(PyRuntimeError::new_err("this object belongs to the parent process: open it again"));
        }

        let result = py.detach(|| {
            // Destructors of a cancelled call spawn tasks.
            let _context = self.runtime.enter();
            let mut work = std::pin::pin!(work());
            loop {
                if let Ok(result) = self.runtime.block_on(tokio::time::timeout(TICK, &mut work)) {
                    return PyResult::Ok(result);
                }

                let tick = |py: Python<'_>| {
                    py.check_signals().and_then(|()| progress.map_or(Ok(()), |progress| progress.report(py)))
                };
                Python::try_attach(tick).transpose()?;
            }
        })??;

        progress.map(|progress| progress.report(py)).transpose()?;
        Ok(result)
    }

    /// Runs `work` without any use of Python.
    pub(crate) fn block_on<T>(self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    pub(crate) fn own<T>(self, value: T) -> Owned<T> {
        Owned { process: self, value: ManuallyDrop::new(value) }
    }
}

/// A handle of the library, which may only be used and dropped in the process that made it.
pub(crate) struct Owned<T> {
    pub(crate) process: Process,
    value: ManuallyDrop<T>,
}

impl<T: Sync> Owned<T> {
    pub(crate) fn run<R: Send>(&self, py: Python<'_>, work: impl AsyncFnOnce(&T) -> Result<R> + Send) -> PyResult<R> {
        self.run_with(py, None, work)
    }

    pub(crate) fn run_with<R: Send>(
        &self,
        py: Python<'_>,
        progress: Option<&Progress>,
        work: impl AsyncFnOnce(&T) -> Result<R> + Send,
    ) -> PyResult<R> {
        self.process.run(py, progress, async move || work(&self.value).await)
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.process.is_this() {
            let _context = self.process.runtime.enter();
            // SAFETY: this is the only place that drops the value, and nothing uses it afterwards.
            unsafe { ManuallyDrop::drop(&mut self.value) }
        }
    }
}

/// Counts bytes, and passes them to a Python function of `(done, total)`.
pub(crate) struct Progress {
    pub(crate) counts: Arc<Counts>,
    callback: Py<PyAny>,
}

#[derive(Default)]
pub(crate) struct Counts {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    pub(crate) fn new(callback: Py<PyAny>) -> Progress {
        Progress { counts: Arc::default(), callback }
    }

    fn report(&self, py: Python<'_>) -> PyResult<()> {
        let counts = (self.counts.done.load(Ordering::Relaxed), self.counts.total.load(Ordering::Relaxed));
        self.callback.call1(py, counts).map(drop)
    }
}

impl weft_dataops::Progress for Counts {
    fn expect(&self, bytes: u64) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }
}
