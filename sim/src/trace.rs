//! A tracing subscriber that hashes every event of every crate, so that two runs of a seed can be compared, and
//! optionally writes them to a file.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Id, Level, Metadata, Subscriber, span};

use crate::det;

/// Hash of a run so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest {
    /// FNV-1a style over all event lines.
    pub hash: u128,
    /// Number of events.
    pub events: u64,
}

struct State {
    digest: Digest,
    line: String,
    out: Option<std::io::BufWriter<std::fs::File>>,
}

impl State {
    fn flush(&mut self) {
        if let Some(out) = &mut self.out {
            // A failure to write the trace must not affect the run.
            let _ = out.flush();
        }
    }
}

/// The subscriber. Clones share its state.
#[derive(Clone)]
pub struct Tracer {
    state: Arc<Mutex<State>>,
    spans: Arc<AtomicU64>,
    taken: Level,
}

struct Fields<'a>(&'a mut String);

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to a String can't fail.
        let _ = write!(self.0, " {}={value:?}", field.name());
    }
}

impl Tracer {
    /// Hashes events down to level `taken`, and writes them to `out` if given.
    ///
    /// # Errors
    /// The file could not be created.
    pub fn new(out: Option<&Path>, taken: Level) -> std::io::Result<Tracer> {
        let out = out.map(std::fs::File::create).transpose()?.map(std::io::BufWriter::new);
        let digest = Digest { hash: 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, events: 0 };
        let state = State { digest, line: String::new(), out };
        Ok(Tracer { state: Arc::new(Mutex::new(state)), spans: Arc::new(AtomicU64::new(1)), taken })
    }

    /// The hash so far. Also flushes the file.
    pub fn digest(&self) -> Digest {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.flush();
        state.digest
    }

    /// Flushes the file before the process exits. Does nothing while an event is being written, since a panic may come
    /// from there.
    pub fn save(&self) {
        if let Ok(mut state) = self.state.try_lock() {
            state.flush();
        }
    }
}

impl Subscriber for Tracer {
    fn enabled(&self, meta: &Metadata<'_>) -> bool {
        *meta.level() <= self.taken
    }
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::from_level(self.taken))
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> Id {
        Id::from_u64(self.spans.fetch_add(1, Ordering::Relaxed))
    }
    fn record(&self, _: &Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut guard = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let state = &mut *guard;
        let meta = event.metadata();
        state.line.clear();
        // Writing to a String can't fail.
        let _ = write!(state.line, "{:>12} {} {}", det::now() / 1000, meta.level(), meta.target());
        event.record(&mut Fields(&mut state.line));
        state.line.push('\n');
        let mut hash = state.digest.hash;
        for piece in state.line.as_bytes().chunks(8) {
            let mut word = [0u8; 8];
            word[..piece.len()].copy_from_slice(piece);
            hash = (hash ^ u128::from(u64::from_le_bytes(word))).wrapping_mul(0x0100_0000_0000_0000_0000_013b);
            hash ^= hash >> 61;
        }
        state.digest = Digest { hash, events: state.digest.events + 1 };
        if let Some(out) = &mut state.out {
            // As in `flush`.
            let _ = out.write_all(state.line.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn save_flushes_the_last_event() {
        let path = std::env::temp_dir().join(format!("weft-sim-{}.trace", std::process::id()));
        let tracer = Tracer::new(Some(&path), Level::INFO).unwrap();
        tracing::subscriber::with_default(tracer.clone(), || tracing::info!(number = 7, "the last event"));
        tracer.save();
        let written = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(written.contains("the last event") && written.contains("number=7"), "{written}");
    }
}
