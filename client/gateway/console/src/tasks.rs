//! A session's changes that have outlasted their requests. Each page reports them, until one has shown the result.

use maud::{Markup, html};
use parking_lot::Mutex;
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;

use crate::cookies::Notice;
use crate::layout::banner;

pub(crate) const ABORTED: &str = "it ended unexpectedly: repeat it";

#[derive(Default)]
pub(crate) struct Tasks(Mutex<Vec<Task>>);

struct Task {
    title: String,
    result: Receiver<Notice>,
}

impl Tasks {
    pub(crate) fn add(&self, title: String, result: Receiver<Notice>) {
        self.0.lock().push(Task { title, result });
    }

    /// A banner for each. Those that have ended are then forgotten.
    pub(crate) fn report(&self) -> Markup {
        let mut banners = Vec::new();
        self.0.lock().retain_mut(|Task { title, result }| {
            let ended = match result.try_recv() {
                Ok(ended) => ended,
                Err(TryRecvError::Closed) => Err(ABORTED.into()),
                Err(TryRecvError::Empty) => {
                    banners.push(html! { p.banner.warn role="status" { (title.as_str()) " is in progress." } });
                    return true;
                }
            };
            banners.push(banner(&ended.map_err(|why| format!("{title} failed: {why}"))));
            false
        });
        html! { @for each in banners { (each) } }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_late_failure_is_shown_once() {
        let tasks = super::Tasks::default();
        let (sender, result) = tokio::sync::oneshot::channel();
        tasks.add("Copying".into(), result);
        assert!(tasks.report().into_string().contains("Copying is in progress"));

        sender.send(Err("no space".into())).unwrap();
        assert!(tasks.report().into_string().contains("Copying failed: no space"));
        assert_eq!(tasks.report().into_string(), "");
    }
}
