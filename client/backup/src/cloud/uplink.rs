//! Tells a silent upload from a slow one.
//!
//! Buffers hide an upload's progress, so its deadline follows from an estimate of the link's rate. As with TCP's
//! retransmission timeout, a success sets that estimate and a timeout halves it.

use std::time::Duration;

/// Before the first success, and after a timeout on a link that had been faster: half of 1 Mbit/s.
const INITIAL_RATE: u64 = 64 << 10;
const MIN_RATE: u64 = 1 << 10;
/// An upload may be this many times slower than the last one.
const MARGIN: u64 = 4;

/// The uploads to one store.
pub(super) struct Uplink {
    bytes_per_s: u64,
    in_flight: u64,
}

/// One of them.
pub(super) struct Upload {
    bytes: u64,
    /// The estimate when it began, so that uploads which time out together halve it only once.
    bytes_per_s: u64,
    /// The most bytes that have shared the link with it, its own included.
    load: u64,
}

impl Default for Uplink {
    fn default() -> Uplink {
        Uplink { bytes_per_s: INITIAL_RATE, in_flight: 0 }
    }
}

impl Uplink {
    pub(super) fn begin(&mut self, bytes: u64) -> Upload {
        self.in_flight += bytes;
        Upload { bytes, bytes_per_s: self.bytes_per_s, load: self.in_flight }
    }

    /// How long an upload may take to send.
    pub(super) fn allowance(&self, upload: &mut Upload) -> Duration {
        upload.load = upload.load.max(self.in_flight);
        Duration::from_secs(upload.load / self.bytes_per_s)
    }

    pub(super) fn note_success(&mut self, upload: &Upload, took: Duration) {
        let rate = upload.load * 1000 / (took.as_millis() as u64 + 1) / MARGIN;
        // The time of a small upload is mostly latency.
        let floor = if took < Duration::from_secs(1) { self.bytes_per_s } else { self.bytes_per_s.min(INITIAL_RATE) };
        self.bytes_per_s = rate.max(floor);
    }

    pub(super) fn note_timeout(&mut self, upload: &Upload) {
        self.bytes_per_s = (upload.bytes_per_s / 2).clamp(MIN_RATE, INITIAL_RATE).min(self.bytes_per_s);
    }

    pub(super) fn end(&mut self, upload: &Upload) {
        self.in_flight -= upload.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACK: u64 = 16 << 20;

    #[test]
    fn the_allowance_follows_the_link() {
        let mut uplink = Uplink::default();
        let mut uploads = [(); 3].map(|()| uplink.begin(PACK));
        let at_one_mbit = Duration::from_secs(3 * PACK / 125_000);
        assert!(uplink.allowance(&mut uploads[0]) > at_one_mbit);

        uplink.note_success(&uploads[0], Duration::from_secs(2));
        assert!(uplink.allowance(&mut uploads[1]) <= Duration::from_secs(10));

        uploads.iter().for_each(|upload| uplink.note_timeout(upload));
        assert_eq!(uplink.bytes_per_s, INITIAL_RATE / 2);
    }
}
