//! Writers that keep running through an event, each by one way in. The model does not know their writes.
//!
//! A write may fail while the event's command runs, and each writer must succeed again afterwards. An acknowledged
//! write must be found, with its bytes, where its [`Event`] says. A write counts by the time at which it began, because
//! an open file stays in its volume.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use serde_json::json;

use super::checks::becomes;
use super::contents::STREAMS;
use super::model::MAIN;
use super::protocols::call_api;
use super::site::{Script, Site};
use super::tracking::text;
use super::ways::{HUB, NAME, TrackedRun, USER, WRITTEN, Way, Write, Writer};

/// The pause between two writes doubles from this, so that a command that is slow on a busy machine adds few.
const FIRST_PAUSE: Duration = Duration::from_millis(30);
/// A gateway that has been idle for longer may fetch a new map before it writes, and so need no fence.
const LONGEST_GATEWAY_PAUSE: Duration = Duration::from_millis(240);

const ALL_WAYS: [Way; 8] =
    [Way::Library, Way::Mount, Way::S3, Way::Kafka, Way::MlflowMetric, Way::MlflowArtifact, Way::Hub, Way::Command];

/// What a command does to a volume that is being written.
#[derive(Debug)]
pub(super) enum Event {
    /// The main volume stays. Every write is at its path.
    Keeps,
    /// The same, but the steps go on at a copy of the site, which needs only the writes from before the command.
    Copies,
    /// Another volume takes the main one's path. A write that began after the command had returned is at that path.
    /// Any other is there, or in the replaced volume at the path `kept`.
    Replaces { kept: String },
    /// A nested volume goes from one path to another. The writers change over when the command returns, and every
    /// write is at the new path.
    Moves { from: String, to: String },
}

#[derive(Default)]
pub(super) struct Writers {
    last_number: AtomicU64,
    run: TrackedRun,
    /// The writes that the main volume must still have, in the order of their events.
    stored: Vec<Write>,
}

/// The writes of one event, by whether they began before its command had returned.
#[derive(Default)]
struct Acknowledged {
    during: Vec<Write>,
    after: Vec<Write>,
}

impl Event {
    /// The costly ways write only while the volume is replaced. Only the library and a mount follow junctions.
    fn has_way(&self, way: Way) -> bool {
        match self {
            Event::Replaces { .. } => true,
            Event::Keeps | Event::Copies => !matches!(way, Way::MlflowArtifact | Way::Hub | Way::Command),
            Event::Moves { .. } => matches!(way, Way::Library | Way::Mount),
        }
    }

    /// The volume's path before the command, and after it.
    fn paths(&self) -> (String, String) {
        match self {
            Event::Moves { from, to } => (from.clone(), to.clone()),
            _ => (format!("/{MAIN}"), format!("/{MAIN}")),
        }
    }

    fn longest_pause(&self, way: Way) -> Duration {
        match (self, way) {
            (Event::Replaces { .. }, Way::S3 | Way::Kafka) => LONGEST_GATEWAY_PAUSE,
            _ => Duration::MAX,
        }
    }

    fn writes_after(&self) -> usize {
        if matches!(self, Event::Replaces { .. }) { 3 } else { 1 }
    }
}

impl Writers {
    /// Makes all that the writers need, so that every snapshot has it. The gateway must be serving.
    pub(super) fn fill(&mut self, site: &Site, script: &mut Script) {
        let dirs = format!("/{MAIN}/{HUB} /{MAIN}/{WRITTEN}/{{library,mount,s3,command}}");
        site.run(script, format!("weft mkdir -p -m 777 {dirs}; weft stream create {NAME} --streams /{MAIN}/{STREAMS}"));

        let experiment = site.mlflow(USER, "POST", "mlflow/experiments/create", json!({"name": NAME})).unwrap();
        let experiment = text(&experiment["experiment_id"]);
        let run = site.mlflow(USER, "POST", "mlflow/runs/create", json!({"experiment_id": experiment})).unwrap();
        self.run = TrackedRun { experiment, id: text(&run["run"]["info"]["run_id"]) };

        let dataset = json!({"type": "dataset", "name": NAME}).to_string();
        let (status, reply) =
            call_api(site.api_port, &site.keys[USER], "POST /hub/api/repos/create", &dataset).unwrap();
        assert_eq!(status, 200, "{reply}");
    }

    /// Runs a command under the writers. Then finds their writes, and the latest earlier one of each way.
    pub(super) async fn around(&mut self, site: &Site, event: &Event, command: impl FnOnce()) {
        let Acknowledged { during, after } = self.write_around(site, event, command);

        let (_, path) = event.paths();
        let mut places = vec![path.as_str()];
        if let Event::Replaces { kept } = event {
            places.push(kept);
        }
        find(site, "that began after the command had returned", &after, &[path.as_str()]).await;
        find(site, "that began while the command ran", &during, &places).await;
        if !matches!(event, Event::Moves { .. }) {
            find(site, "from before the command", &self.latest(), &places).await;
        }

        match event {
            Event::Keeps => self.stored.extend(during.into_iter().chain(after)),
            Event::Replaces { .. } => self.stored = after,
            Event::Copies | Event::Moves { .. } => {}
        }
    }

    /// The main volume has the latest write of each way.
    pub(super) async fn check_latest(&self, site: &Site) {
        find(site, "at the former site", &self.latest(), &[format!("/{MAIN}").as_str()]).await;
    }

    /// The main volume has every write since it took its path.
    pub(super) async fn check_all(&self, site: &Site) {
        find(site, "of earlier events", &self.stored, &[format!("/{MAIN}").as_str()]).await;
    }

    fn latest(&self) -> Vec<Write> {
        ALL_WAYS.iter().filter_map(|way| self.stored.iter().rfind(|write| write.way == *way)).cloned().collect()
    }

    fn write_around(&self, site: &Site, event: &Event, command: impl FnOnce()) -> Acknowledged {
        let is_served = |way: Way| way != Way::Mount || !site.mounts.is_empty();
        let ways = ALL_WAYS.into_iter().filter(|way| event.has_way(*way) && is_served(*way));

        std::thread::scope(|scope| {
            let mut signals = Vec::new();
            let mut threads = Vec::new();
            for way in ways {
                let (signal, returned) = mpsc::channel();
                let writer = Writer::new(site, &self.run, way);
                signals.push(signal);
                threads.push(scope.spawn(move || self.keep_writing(writer, event, &returned)));
            }

            command();
            signals.iter().for_each(|signal| signal.send(()).expect("a writer has panicked"));

            let mut all = Acknowledged::default();
            for thread in threads {
                let Acknowledged { during, after } = thread.join().expect("a writer has failed");
                all.during.extend(during);
                all.after.extend(after);
            }
            all
        })
    }

    /// The message that the command has returned ends a pause, so that the next write follows it at once.
    fn keep_writing(&self, mut writer: Writer<'_>, event: &Event, returned: &Receiver<()>) -> Acknowledged {
        let (from, to) = event.paths();
        let what = format!("a write by {:?} after {event:?}", writer.way());
        let longest_pause = event.longest_pause(writer.way());
        let mut write = |top: &str| writer.write(top, self.last_number.fetch_add(1, Ordering::Relaxed) + 1);
        let mut acknowledged = Acknowledged::default();

        let mut pause = FIRST_PAUSE;
        loop {
            if let Ok(done) = write(&from) {
                acknowledged.during.push(done);
            }
            match returned.recv_timeout(pause) {
                Ok(()) => break,
                Err(RecvTimeoutError::Timeout) => pause = longest_pause.min(pause * 2),
                // The command has failed, and with it the test.
                Err(RecvTimeoutError::Disconnected) => return acknowledged,
            }
        }

        for _ in 0..event.writes_after() {
            becomes(&what, &Ok(()), || {
                write(&to).map(|done| acknowledged.after.push(done)).map_err(|error| error.to_string())
            });
        }
        acknowledged
    }
}

/// Each write is in one of the volumes at `places`. A failure lists all that are not.
async fn find(site: &Site, which: &str, writes: &[Write], places: &[&str]) {
    // The writers are under test, so the reader must not share a fault of theirs, such as a stale map.
    site.admin.client().refresh_map().await.unwrap();

    let mut lost = Vec::new();
    'writes: for write in writes {
        for top in places {
            if write.is_in(&site.admin, top).await {
                continue 'writes;
            }
        }
        lost.push(format!("{write:?}"));
    }
    assert!(lost.is_empty(), "acknowledged writes {which} are not in {}:\n{}", places.join(" or "), lost.join("\n"));
}
