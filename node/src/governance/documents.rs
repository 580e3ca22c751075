//! Answers the listing of many small directories, and the read of one small file in each, with one request.

use bytes::Bytes;
use weft_core::access::guard::Note;
use weft_core::entry::Cred;
use weft_core::governance::{GovernAnswer, SmallDirectory};
use weft_core::ids::{ClientId, Ino};
use weft_core::name::Name;
use weft_core::namespace::flags::Flags;
use weft_core::namespace::inode::{Extent, ExtentBody};
use weft_core::namespace::query::{Answer, Query};
use weft_core::refusal::Refusal;
use weft_core::view::{View, ViewError};

use super::Request;
use crate::meta::Group;

const MAX_DIRECTORIES: u64 = 128;
const MAX_ENTRIES: u32 = 16;

impl Request<'_> {
    /// Each query is decided and audited as if it had been sent alone. The client repeats those that fail.
    pub(super) async fn read_documents(
        &self,
        group: &Group,
        cred: &Cred,
        dirs: &[Ino],
        document: &Name,
    ) -> Result<GovernAnswer, Refusal> {
        Refusal::check_size("the list of directories", dirs.len() as u64, MAX_DIRECTORIES)?;

        // Only clients that report their reads send this request.
        let request = Request { reports_reads: true, ..self.for_volume(self.volume) };
        let mut notes = Vec::new();
        let read =
            |view: &dyn View| dirs.iter().map(|dir| request.read_one(view, cred, *dir, document, &mut notes)).collect();
        let all = group.query(read).await?;

        request.audit(group, &notes, None, None);
        Ok(GovernAnswer::Documents(all))
    }

    fn read_one(
        &self,
        view: &dyn View,
        cred: &Cred,
        dir: Ino,
        document: &Name,
        notes: &mut Vec<Note>,
    ) -> Result<Option<SmallDirectory>, ViewError> {
        // Without a client's id, any write lease refuses the query.
        let mut ask = |query: Query| -> Result<Option<Answer>, ViewError> {
            let (Ok(answer), verdict) = self.query(view, ClientId(0), cred, &query)? else { return Ok(None) };
            let Some(verdict) = verdict else { return Ok(Some(answer)) };
            notes.extend(verdict.notes);
            Ok((!verdict.withhold_data).then_some(answer))
        };

        let listing = Query::Readdir { dir, after: None, limit: MAX_ENTRIES, with_attrs: true };
        let Some(Answer::Entries { entries, end: true, .. }) = ask(listing)? else { return Ok(None) };
        let entries: Option<Vec<_>> = entries.into_iter().map(|entry| Some((entry.name, entry.attr?))).collect();
        let Some(entries) = entries else { return Ok(None) };

        // Reads of releases are audited outside guarded spaces too, so those take the usual way.
        let file = entries.iter().find(|(name, _)| name == document).map(|(_, attr)| attr);
        let Some(file) = file.filter(|file| !file.flags().has(Flags::SEALED)) else {
            return Ok(None);
        };

        let Some(Answer::Map { attr, extents, .. }) = ask(Query::Open { ino: file.ino, read: true, write: false })?
        else {
            return Ok(None);
        };
        Ok(inline_contents(&extents, attr.size).map(|contents| SmallDirectory::new(entries, contents)))
    }
}

fn inline_contents(extents: &[Extent], size: u64) -> Option<Bytes> {
    match extents {
        [Extent { offset: 0, body: ExtentBody::Inline(data), .. }] if data.len() as u64 == size => Some(data.clone()),
        _ => None,
    }
}
