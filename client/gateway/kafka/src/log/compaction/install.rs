//! The steps of compaction that change the partition. The writer takes them, between appends.

use weft_client::{Attr, Expect, Refusal, Revision, SetAttr, SetTime, Timestamp};
use weft_core::broken::Bug;

use super::output::Content;
use crate::Code;
use crate::dir::Dir;
use crate::error::{Error, Result};
use crate::log::marks::Marks;
use crate::log::producers::Producers;
use crate::log::segment::{Checkpoint, INDEX, LOG, file_name};
use crate::log::writer::Writer;

/// A step that a [`super::Compactor`] has prepared.
#[non_exhaustive]
pub struct Change(pub(super) Kind);

pub(super) enum Kind {
    Replace(Box<Replacement>),
    /// A segment for which the one before it stands.
    Remove(i64),
    /// The end of a pass.
    Finish {
        cleaned: i64,
        horizon_ms: Option<i64>,
    },
}

pub(super) struct Replacement {
    pub(super) bases: Vec<i64>,
    /// The file of the first of them, as it was read.
    pub(super) first: Attr,
    pub(super) last_append_ms: i64,
    pub(super) content: Content,
}

impl Content {
    async fn replace(&self, dir: &Dir, name: &str, old: &Attr) -> Result<Revision> {
        let switched = match self.source.clone() {
            Some(source) => dir.switch(name, Expect::Entry(old.into()), source).await,
            None => Err(Refusal::QuotaExceeded.into()),
        };
        match (switched, self.small.clone()) {
            (Err(error), Some(small)) if error.is_full() => dir.write_in_place(old.ino, small).await,
            (switched, _) => switched,
        }
    }
}

impl Writer {
    /// Applies a step of compaction. After an error the writer may go on, unless it [is in doubt](Writer::is_in_doubt).
    pub async fn install(&mut self, change: Change) -> Result<()> {
        self.check_witness().await?;
        match change.0 {
            Kind::Replace(replacement) => self.replace(*replacement).await,
            Kind::Remove(base) => self.remove_segment(base).await,
            Kind::Finish { cleaned, horizon_ms } => {
                self.mark(Marks { cleaned, horizon_ms, ..self.reader().marks() }).await
            }
        }
    }

    async fn replace(&mut self, Replacement { bases, first, last_append_ms, content }: Replacement) -> Result<()> {
        let reader = self.reader().clone();
        if !bases.iter().all(|base| reader.state.lock().full.contains_key(base)) {
            return Err(Error::new(Code::OffsetOutOfRange, "a segment was deleted while it was compacted"));
        }
        if Bug::MergedRemovedFirst.is_on() {
            for base in &bases[1..] {
                self.remove_segment(*base).await?;
            }
        }

        // The old checkpoint must never be found beside the new file.
        let index = file_name(bases[0], INDEX);
        self.fenced(reader.dir.remove(&index, Expect::Any)).await?;
        let new = self.fenced(content.replace(&reader.dir, &file_name(bases[0], LOG), &first)).await?;
        {
            let mut state = reader.state.lock();
            bases.iter().for_each(|base| state.forget(*base));
            state.full.insert(bases[0], Some(content.index.max_timestamp()));
        }

        for base in &bases[1..] {
            self.remove_segment(*base).await?;
        }

        let is_root = reader.dir.cred.uid == 0;
        let last_append = Timestamp { secs: last_append_ms / 1000, nanos: (last_append_ms % 1000) as u32 * 1_000_000 };
        let as_before = SetAttr {
            mode: Some(first.mode),
            uid: is_root.then_some(first.uid),
            gid: is_root.then_some(first.gid),
            mtime: Some(SetTime::To(last_append)),
            ..SetAttr::default()
        };
        reader.dir.volume.setattr(&reader.dir.cred, new.ino, as_before).await?;

        let checkpoint = Checkpoint { index: content.index, producers: Producers::default() };
        match self.fenced(reader.dir.write_json(&index, Expect::Any, &checkpoint)).await {
            // Readers rebuild it.
            Err(error) if error.is_full() => Ok(()),
            saved => saved.map(drop),
        }
    }
}
