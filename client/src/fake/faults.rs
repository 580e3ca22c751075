//! Fault injection settings.

/// The probability of each fault, in thousandths.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    /// A request is lost before it is applied.
    pub(crate) lost_requests: u32,
    /// A reply is lost after the request was applied.
    pub(crate) lost_answers: u32,
    /// A metadata node replies that it is busy.
    pub(crate) busy: u32,
    /// The leader changes.
    pub(crate) elections: u32,
    /// A chunk upload fails.
    pub(crate) failed_puts: u32,
    /// A chunk server replies that it is busy.
    pub(crate) busy_puts: u32,
    /// A chunk server's epoch is newer than the client's.
    pub(crate) stale_placement: u32,
    /// A replica returns corrupt data.
    pub(crate) corrupt_gets: u32,
    /// A replica replies slowly.
    pub(crate) slow_gets: u32,
}

impl Faults {
    /// A low rate of every fault.
    pub(crate) fn everywhere() -> Faults {
        Faults {
            lost_requests: 60,
            lost_answers: 100,
            busy: 40,
            elections: 30,
            failed_puts: 100,
            busy_puts: 50,
            stale_placement: 40,
            corrupt_gets: 60,
            slow_gets: 40,
        }
    }
}
