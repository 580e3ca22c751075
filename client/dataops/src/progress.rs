//! Progress reports of long transfers.

/// Receives the progress of a transfer. `()` ignores it.
pub trait Progress: Send + Sync {
    /// The transfer has this many more bytes to process.
    fn expect(&self, _bytes: u64) {}
    /// This many more bytes were processed.
    fn advance(&self, _bytes: u64) {}
}

impl Progress for () {}
