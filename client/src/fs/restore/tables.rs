//! Keeps a restore from opening or unnaming the Iceberg tables whose files were outside their namespace.

use std::path::Path;

use bytes::Bytes;
use weft_core::access::guard::tables::{POINTER, entry_of, keeps_out_a_reader, leads_out, namespace_of};
use weft_core::ids::Ino;
use weft_core::name::Name;
use weft_core::namespace::inode::{Attr, Kind};
use weft_core::namespace::query::Found;
use weft_core::refusal::Refusal;

use super::Job;
use crate::{Result, Volume};

const MAX_DOCUMENT_BYTES: usize = 64 << 10;

impl Job<'_> {
    /// Such an entry must replace no other: its table has left that place, and would lose its name.
    pub(super) async fn leads_out_of_namespace(&self, source: &Attr, path: &Path) -> Result<bool> {
        if source.kind != Kind::File || path.to_str().and_then(entry_of).is_none() {
            return Ok(false);
        }
        Ok(leads_out(&self.document(source.ino).await?))
    }

    /// Whether the copy of a directory would show a table to someone whom its namespace keeps out. `place` is its path
    /// in the snapshot, and `above` a directory that will hold the copy.
    pub(super) async fn bypasses_namespace(&self, source: &Attr, place: &Path, above: Ino) -> Result<bool> {
        if source.kind != Kind::Directory || !self.may_be_shared(source) {
            return Ok(false);
        }
        let Some(pointer) = self.descend(&self.then, source.ino, POINTER).await? else { return Ok(false) };
        let Some(dir) = place.to_str().filter(|_| pointer.kind == Kind::File) else { return Ok(false) };
        let Some(namespace) = namespace_of(dir, &self.document(pointer.ino).await?) else { return Ok(false) };

        let copy = self.restricted(source.clone()).await?;
        let gates: Vec<&Path> = Path::new(&namespace).ancestors().take_while(|gate| !place.starts_with(gate)).collect();
        // From the top, since the caller may be kept out too.
        for gate in gates.into_iter().rev() {
            let gate = gate.to_string_lossy();
            let then = match self.descend(&self.then, Ino::ROOT, &gate).await? {
                Some(then) => Some(self.restricted(then).await?),
                None => None,
            };
            let now = self.descend(&self.now, Ino::ROOT, &gate).await?;
            if let Some(now) = &now
                && self.is_within(above, now.ino).await?
            {
                continue;
            }

            // One that is missing comes back as the snapshot has it.
            if now.or(then).is_some_and(|gate| keeps_out_a_reader(&gate, &copy)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn is_within(&self, mut dir: Ino, top: Ino) -> Result<bool> {
        while dir != top && dir != Ino::ROOT {
            dir = self.now.getattr(&self.fs.cred, dir).await?.parent;
        }
        Ok(dir == top)
    }

    async fn descend(&self, volume: &Volume, from: Ino, path: &str) -> Result<Option<Attr>> {
        let mut found: Option<Attr> = None;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let parent = found.map_or(from, |attr| attr.ino);
            let Ok(name) = Name::parse(name.to_string()) else { return Ok(None) };
            found = match volume.lookup(&self.fs.cred, parent, name).await {
                Ok(Found::Inode(attr)) => Some(attr),
                Ok(Found::Junction(_)) => return Ok(None),
                Err(error) if matches!(error.refusal(), Some(Refusal::NoEntry | Refusal::NotDirectory { .. })) => {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
        }
        Ok(found)
    }

    async fn document(&self, ino: Ino) -> Result<Bytes> {
        let file = self.then.open(&self.fs.cred, ino, true, false).await?;
        let text = file.read_metadata_at(0, MAX_DOCUMENT_BYTES).await?;
        file.close().await?;
        Ok(text)
    }
}
