//! Congestion control: keeps twice the bandwidth-delay product in flight, using BBR's model of the path (Cardwell et
//! al., "BBR: Congestion-Based Congestion Control", 2016). The bandwidth is the maximum delivery rate of recent rounds,
//! the delay is the minimum round-trip time (RTT) of the last seconds, and sporadic loss is ignored. quinn paces by the
//! window, so there is no pacing gain cycle.
//!
//! Decision 0026 explains why quinn's own BBR is not used.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// Minimum window: in bytes during startup, and in datagrams afterwards.
const INITIAL_WINDOW: u64 = 240_000;
const MIN_DATAGRAMS: u64 = 4;
/// The window as a multiple of the bandwidth-delay product, during startup and afterwards.
const STARTUP_GAIN: f64 = 2.885;
const GAIN: f64 = 2.0;
/// Startup ends when the rate has not grown by `GROWTH` for `FLAT_ROUNDS` rounds.
const GROWTH: f64 = 1.25;
const FLAT_ROUNDS: u8 = 3;
/// Length of the bandwidth filter, in rounds and in time. The time limit matters because rounds get long when a link
/// slows down.
const RATE_ROUNDS: usize = 10;
const RATE_LIFETIME: Duration = Duration::from_secs(5);
/// Lifetime of a minimum RTT sample.
const MIN_RTT_LIFETIME: Duration = Duration::from_secs(10);
/// Lower bound of the RTT, because the peer may wait this long for a CPU.
const RTT_FLOOR: Duration = Duration::from_millis(10);

/// Creates a [`Window`] for each connection.
pub(super) struct Bbr;

impl ControllerFactory for Bbr {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Window::new(now, mtu))
    }
}

/// A round lasts until a packet sent in it is acknowledged.
#[derive(Clone)]
struct Round {
    began: Instant,
    /// Maximum delivery rate, in bytes per second.
    rate: f64,
    /// The sender ran out of data at some point, so the link may be faster.
    app_limited: bool,
}

#[derive(Clone)]
struct Window {
    mtu: u16,
    /// The acknowledgements of the last round trip, with their times and sizes. `delivered` is their sum.
    acks: VecDeque<(Instant, u64)>,
    delivered: u64,
    round: Round,
    /// Rate samples of recent rounds, each with its age. `rate` is their maximum.
    rates: VecDeque<(f64, Duration)>,
    rate: f64,
    flat_rounds: u8,
    /// The minimum RTT, and when it was measured.
    trip: Option<(Duration, Instant)>,
    /// This round drains the queues to measure the minimum RTT again (ProbeRTT).
    probing: bool,
}

impl Window {
    fn new(now: Instant, mtu: u16) -> Window {
        Window {
            mtu,
            acks: VecDeque::new(),
            delivered: 0,
            round: Round { began: now, rate: 0.0, app_limited: false },
            rates: VecDeque::new(),
            rate: 0.0,
            flat_rounds: 0,
            trip: None,
            probing: false,
        }
    }

    fn min_rtt(&self) -> Duration {
        self.trip.map_or(RTT_FLOOR, |(trip, _)| trip.max(RTT_FLOOR))
    }

    fn acked(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool) {
        while let Some((_, bytes)) = self.acks.pop_front_if(|(at, _)| *at <= sent) {
            self.delivered -= bytes;
        }
        self.acks.push_back((now, bytes));
        self.delivered += bytes;
        // Average over a whole round trip, because acknowledgements arrive in bursts.
        let trip = now.saturating_duration_since(sent).max(Duration::from_micros(1));
        self.round.rate = self.round.rate.max(self.delivered as f64 / trip.as_secs_f64());
        self.round.app_limited |= app_limited;
        let ends_round = sent >= self.round.began;
        let probed = self.probing && ends_round;
        if probed && trip > self.min_rtt().mul_f64(GAIN) {
            // The path has changed, so the old rate no longer applies.
            *self = Window::new(now, self.mtu);
        }
        if probed || self.trip.is_none() || trip <= self.min_rtt() {
            self.trip = Some((trip, now));
        }
        if ends_round {
            self.next_round(now, trip);
        }
    }

    fn next_round(&mut self, now: Instant, trip: Duration) {
        let over = std::mem::replace(&mut self.round, Round { began: now, rate: 0.0, app_limited: false });
        if !over.app_limited && self.flat_rounds < FLAT_ROUNDS {
            self.flat_rounds = if over.rate >= GROWTH * self.rate { 0 } else { self.flat_rounds + 1 };
        }
        if !over.app_limited || over.rate > self.rate {
            self.rates.truncate(RATE_ROUNDS - 1);
            self.rates.iter_mut().for_each(|(_, age)| *age += trip);
            self.rates.retain(|(_, age)| *age < RATE_LIFETIME);
            self.rates.push_front((over.rate, Duration::ZERO));
            self.rate = self.rates.iter().map(|(rate, _)| *rate).fold(0.0, f64::max);
        }
        self.probing = self.trip.is_some_and(|(_, seen)| now >= seen + MIN_RTT_LIFETIME);
    }
}

impl Controller for Window {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, _: &RttEstimator) {
        self.acked(now, sent, bytes, app_limited);
    }

    fn on_congestion_event(&mut self, now: Instant, _: Instant, is_persistent: bool, _: u64) {
        // Nothing got through for several round trips, so the path may have changed.
        if is_persistent {
            *self = Window::new(now, self.mtu);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
    }

    fn window(&self) -> u64 {
        let least = MIN_DATAGRAMS * u64::from(self.mtu);
        if self.probing {
            return least;
        }
        let (gain, least) = if self.flat_rounds < FLAT_ROUNDS { (STARTUP_GAIN, INITIAL_WINDOW) } else { (GAIN, least) };
        let holds = self.rate.max(self.round.rate) * self.min_rtt().as_secs_f64();
        // quinn cannot pace a larger window.
        ((gain * holds) as u64).clamp(least, u32::MAX.into())
    }

    fn initial_window(&self) -> u64 {
        INITIAL_WINDOW
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u16 = 1250;

    /// A simulated sender and a link with an unbounded queue, in virtual time.
    struct SimulatedPath {
        window: Window,
        now: Instant,
        /// When the link's queue will be empty.
        free: Instant,
        /// Send time and acknowledgement time of each packet in flight.
        flying: VecDeque<(Instant, Instant)>,
    }

    impl SimulatedPath {
        fn new() -> SimulatedPath {
            let now = tokio::time::Instant::now().into_std();
            SimulatedPath { window: Window::new(now, MTU), now, free: now, flying: VecDeque::new() }
        }

        /// Sends as fast as the window allows, with 1% loss. Returns the link utilisation and the maximum RTT in
        /// milliseconds.
        fn run(&mut self, secs: u64, mbit: f64, trip_ms: u64) -> (f64, u128) {
            let each = Duration::from_secs_f64(f64::from(MTU) * 8e-6 / mbit);
            let end = self.now + Duration::from_secs(secs);
            let mut passed = 0;
            let mut longest = 0;
            while self.now < end {
                while (self.flying.len() as u64) < self.window.window() / u64::from(MTU) {
                    self.free = self.free.max(self.now) + each;
                    self.flying.push_back((self.now, self.free + Duration::from_millis(trip_ms)));
                }
                let (sent, acked_at) = self.flying.pop_front().expect("the window is never zero");
                self.now = self.now.max(acked_at);
                passed += 1;
                longest = longest.max((acked_at - sent).as_millis());
                match passed % 100 {
                    0 => self.window.on_congestion_event(self.now, sent, false, MTU.into()),
                    _ => self.window.acked(self.now, sent, MTU.into(), false),
                }
            }
            ((each * passed).as_secs_f64() / secs as f64, longest)
        }
    }

    #[test]
    fn a_link_is_saturated_within_a_few_round_trips() {
        let (used, _) = SimulatedPath::new().run(1, 200.0, 50);
        assert!(used > 0.85, "{used}");
    }

    #[test]
    fn utilisation_stays_high_and_queues_short_when_the_link_changes() {
        let mut way = SimulatedPath::new();
        for (mbit, trip_ms) in [(100.0, 50), (10.0, 50), (10.0, 600), (50.0, 20), (1.0, 200)] {
            way.run(40, mbit, trip_ms);
            let (used, longest) = way.run(40, mbit, trip_ms);
            // Probing the RTT leaves the link idle for two round trips.
            assert!(
                used > 0.97 - 2.0 * trip_ms as f64 / MIN_RTT_LIFETIME.as_millis() as f64,
                "{used} of {mbit} Mbit/s at {trip_ms} ms"
            );
            // The simulation has no pacing, so after a probe a whole window hits the queue at once.
            assert!(longest < u128::from(trip_ms) * 7 / 2, "{longest} ms of {trip_ms} at {mbit} Mbit/s");
        }
    }

    #[test]
    fn the_rate_survives_idle_periods_but_not_persistent_congestion() {
        let mut way = SimulatedPath::new();
        way.run(2, 200.0, 50);
        let before = way.window.window();
        for _ in 0..3 * RATE_ROUNDS {
            let sent = way.now + Duration::from_secs(5);
            way.now = sent + Duration::from_millis(50);
            way.window.acked(way.now, sent, 30, true);
        }
        assert!(before > 8 * INITIAL_WINDOW && way.window.window() > before * 9 / 10);
        way.window.on_congestion_event(way.now, way.now, true, before);
        assert_eq!(way.window.window(), INITIAL_WINDOW);
    }
}
