//! Writing, copying and deleting objects.
//!
//! New content goes into a file without a name, which the cluster reclaims if the gateway dies. One switch then names
//! it and decides the request's condition, so it excludes `link(2)` on a mount and every other gateway.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use http::HeaderMap;
use s3s::dto::{ETagCondition, Timestamp};
use s3s::{S3Result, s3_error};
use weft_client::{
    Attr, Baseline, Digest, Download, Error, Expect, File, FileMetadata, Kind, Refusal, Resolved, Source, Switch,
};
use weft_core::limits::MAX_INLINE;

use crate::body::Content;
use crate::bucket::Bucket;
use crate::checksum::Checksums;
use crate::error::{OrS3, contended, is_missing, path_conflict};
use crate::key::Key;
use crate::metadata::{self, Metadata, etag};
use crate::read::{Audit, Object, matches, pieces};

const MODE: u16 = 0o666;
/// Small pieces of a body are joined, since each write has a cost of its own.
const WRITE_BYTES: usize = 256 << 10;
/// How often a change is decided again after it has lost a race.
const MAX_ATTEMPTS: usize = 100;

/// Content that has no name yet.
pub(crate) enum Unnamed {
    Inline(Bytes),
    File(File),
}

impl Unnamed {
    pub(crate) fn source(&self, metadata: FileMetadata) -> Source {
        match self {
            Unnamed::Inline(data) => Source::Inline { data: data.clone(), mode: MODE, metadata },
            Unnamed::File(file) => Source::Unnamed { ino: file.ino(), metadata },
        }
    }
}

/// What a change requires of the current object.
#[derive(Default)]
pub(crate) struct Precondition {
    pub(crate) if_match: Option<ETagCondition>,
    pub(crate) if_none_match: Option<ETagCondition>,
    pub(crate) size: Option<i64>,
    pub(crate) modified: Option<Timestamp>,
}

impl Precondition {
    pub(crate) fn of(headers: &HeaderMap) -> S3Result<Precondition> {
        let parse = |name| {
            let parsed = headers.get(name).map(|value| ETagCondition::parse_http_header(value.as_bytes())).transpose();
            parsed.map_err(|_| s3_error!(InvalidArgument, "{name} is not an ETag"))
        };
        Ok(Precondition {
            if_match: parse("if-match")?,
            if_none_match: parse("if-none-match")?,
            ..Precondition::default()
        })
    }

    /// The condition of the switch, if it does not depend on the current object.
    fn as_expect(&self) -> Option<Expect> {
        match self {
            Precondition { if_match: None, if_none_match: None, size: None, modified: None } => Some(Expect::Any),
            Precondition { if_match: None, if_none_match: Some(ETagCondition::Any), .. } => Some(Expect::Absent),
            _ => None,
        }
    }

    fn holds(&self, attr: &Attr) -> bool {
        self.if_match.as_ref().is_none_or(|condition| matches(condition, &etag(attr)))
            && self.if_none_match.as_ref().is_none_or(|condition| !matches(condition, &etag(attr)))
            && self.size.is_none_or(|size| size as u64 == attr.size)
            && self.modified.as_ref().is_none_or(|modified| *modified == metadata::time(attr.mtime))
    }
}

impl Bucket {
    pub(crate) async fn put(
        &self,
        key: &Key,
        mut content: Content,
        metadata: Metadata,
        condition: &Precondition,
    ) -> S3Result<(Attr, Checksums)> {
        let unnamed = self.receive(key, &mut content).await?;
        let (sum, checksums) = content.finish()?;
        let metadata = Metadata { checksums: checksums.clone(), ..metadata };
        let source = unnamed.source(metadata.for_file(Some(Digest::Md5 { sum, parts: 0 })));
        Ok((self.publish(key, source, condition).await?, checksums))
    }

    /// A file without a name, with the ownership and ACLs that it would get at `key`.
    pub(crate) async fn new_file(&self, key: &Key) -> S3Result<File> {
        for _ in 0..MAX_ATTEMPTS {
            let (dir, _) = self.nearest_parent(key).await?;
            if let Some((file, _)) = dir.volume.create_tmpfile(self.fs.cred(), dir.found.ino, MODE).await.found()? {
                return Ok(file);
            }
        }
        Err(contended())
    }

    /// Reads a whole body.
    pub(crate) async fn receive(&self, key: &Key, content: &mut Content) -> S3Result<Unnamed> {
        let mut buffer = BytesMut::new();
        let mut file = None;
        let mut offset = 0;
        loop {
            let piece = content.next().await?;
            self.caller.confirm_key().await.s3()?;
            let large = piece.clone().filter(|piece| buffer.is_empty() && piece.len() >= WRITE_BYTES);
            if large.is_none() {
                buffer.extend_from_slice(piece.as_deref().unwrap_or_default());
            }

            let target = match (&file, &piece) {
                (_, Some(_)) if large.is_none() && buffer.len() < WRITE_BYTES => continue,
                (None, None) if buffer.len() <= MAX_INLINE as usize => return Ok(Unnamed::Inline(buffer.freeze())),
                (None, _) => file.insert(self.new_file(key).await?).clone(),
                (Some(file), _) => file.clone(),
            };

            let data = large.unwrap_or_else(|| std::mem::take(&mut buffer).freeze());
            let len = data.len() as u64;
            target.write_at(offset, data).await.s3()?;
            offset += len;
            if piece.is_none() {
                return target.flush().await.s3().map(|()| Unnamed::File(target));
            }
        }
    }

    /// Gives content its key, if the condition holds.
    pub(crate) async fn publish(&self, key: &Key, source: Source, condition: &Precondition) -> S3Result<Attr> {
        if key.is_directory {
            return self.put_directory(key, &source, condition).await;
        }

        for _ in 0..MAX_ATTEMPTS {
            let expect = self.expect(key, condition).await?.ok_or_else(|| s3_error!(NoSuchKey))?;
            let Some(dir) = self.make_parent(key).await? else { continue };
            match self.switch(&dir, key, expect, source.clone()).await {
                Err(Error::Refused(Refusal::Exists { ino })) if condition.as_expect().is_some() => {
                    let taken = dir.volume.getattr(self.fs.cred(), ino).await.found()?;
                    let is_directory = ino.0 == 0 || taken.is_some_and(|attr| attr.kind == Kind::Directory);
                    if !is_directory {
                        return Err(s3_error!(PreconditionFailed));
                    } else if ino.0 == 0 || !self.clear(&key.path).await? {
                        return Err(path_conflict());
                    }
                }
                Err(Error::Refused(Refusal::IsDirectory { .. })) if self.clear(&key.path).await? => {}
                // The name is that of the snapshot directory.
                Err(Error::Refused(Refusal::Exists { ino })) if ino.0 == 0 => return Err(path_conflict()),
                Err(Error::Refused(
                    Refusal::Changed | Refusal::Exists { .. } | Refusal::NoEntry | Refusal::NoInode { .. },
                )) => {}
                switched => return switched.s3(),
            }
        }
        Err(contended())
    }

    async fn put_directory(&self, key: &Key, source: &Source, condition: &Precondition) -> S3Result<Attr> {
        if !matches!(source, Source::Inline { data, .. } if data.is_empty()) {
            return Err(s3_error!(InvalidArgument, "a key that ends in `/` is a directory, and has no content"));
        }
        match condition.as_expect() {
            Some(Expect::Any) => self.make_marker(key).await,
            Some(Expect::Absent) if self.open_object(key).await.is_err() => self.make_marker(key).await,
            _ => Err(s3_error!(PreconditionFailed)),
        }
    }

    /// Fails if content could not get this key now.
    pub(crate) async fn check(&self, key: &Key, condition: &Precondition) -> S3Result<()> {
        let expect = self.expect(key, condition).await?.ok_or_else(|| s3_error!(NoSuchKey))?;
        match self.fs.symlink_metadata(&key.path).await.found()? {
            Some(attr) if attr.kind == Kind::Directory && !self.clear(&key.path).await? => Err(path_conflict()),
            Some(attr) if attr.kind != Kind::Directory && expect == Expect::Absent => {
                Err(s3_error!(PreconditionFailed))
            }
            _ => Ok(()),
        }
    }

    /// Turns a condition into that of a switch. `None` if it needs an object, and there is none.
    async fn expect(&self, key: &Key, condition: &Precondition) -> S3Result<Option<Expect>> {
        if let Some(expect) = condition.as_expect() {
            return Ok(Some(expect));
        }
        let Some(entry) =
            self.fs.symlink_metadata(&key.path).await.found()?.filter(|entry| entry.kind != Kind::Directory)
        else {
            return Ok((condition.if_match.is_none() && condition.if_none_match.is_some()).then_some(Expect::Absent));
        };
        let object =
            if entry.kind == Kind::Symlink { self.fs.metadata(&key.path).await.found()? } else { Some(entry.clone()) };
        match object.is_some_and(|object| condition.holds(&object)) {
            true => Ok(Some(Expect::Entry((&entry).into()))),
            false => Err(s3_error!(PreconditionFailed)),
        }
    }

    pub(crate) async fn switch(
        &self,
        dir: &Resolved,
        key: &Key,
        expect: Expect,
        source: Source,
    ) -> Result<Attr, Error> {
        let switch = Switch { parent: dir.found.ino, name: key.name.clone(), expect, source, note: String::new() };
        // A switch could move an alias, and would record no user for it.
        if dir.found.flags().has(weft_client::Flags::LEDGER) {
            return Err(Refusal::Sealed.into());
        }
        dir.volume.switch(self.fs.cred(), switch).await
    }

    /// Succeeds if there is no such object.
    pub(crate) async fn remove(&self, key: &Key, condition: &Precondition) -> S3Result<()> {
        if key.is_directory {
            return self.remove_marker(key).await;
        }

        for _ in 0..MAX_ATTEMPTS {
            let Some(expect) = self.expect(key, condition).await? else { return Ok(()) };
            let Some(dir) = self.fs.locate(key.parent()).await.found()? else { return Ok(()) };
            match self.switch(&dir, key, expect, Source::Nothing).await {
                Err(Error::Refused(Refusal::Changed)) => continue,
                Err(Error::Refused(refusal))
                    if is_missing(&refusal) || matches!(refusal, Refusal::IsDirectory { .. }) =>
                {
                    // An earlier request may have been killed before it pruned.
                    self.prune(key, false).await;
                }
                removed => {
                    removed.s3()?;
                    self.prune(key, true).await;
                }
            }
            return Ok(());
        }
        Err(contended())
    }

    /// A range of an object as new content for `key`. Within a volume and its clones no bytes move.
    pub(crate) async fn copy_of(&self, key: &Key, source: &Object, range: Range<u64>) -> S3Result<Unnamed> {
        let Some(contents) = source.contents.as_ref().filter(|_| !range.is_empty()) else {
            return Ok(Unnamed::Inline(Bytes::new()));
        };
        let from = contents.file();
        let download = Download::new(contents.clone(), range.clone());

        let target = self.new_file(key).await?;
        let is_near = from.volume().is_live() && from.volume().info().space == target.volume().info().space;
        if !(is_near && self.share(from.volume(), from.ino(), range.clone(), &target, 0).await?) {
            copy_bytes(contents.clone(), range, &target, 0, Audit::Read).await?;
        }

        if !download.matches(&target).await.s3()? {
            return Err(s3_error!(OperationAborted, "the source was overwritten during the copy"));
        }
        Ok(Unnamed::File(target))
    }

    /// Returns `false` if a policy keeps the chunks from being shared with the target.
    pub(crate) async fn share(
        &self,
        volume: &weft_client::Volume,
        source: weft_client::Ino,
        mut range: Range<u64>,
        target: &File,
        mut offset: u64,
    ) -> S3Result<bool> {
        while !range.is_empty() {
            let copied = volume.copy_range(
                self.fs.cred(),
                source,
                range.start,
                target.volume(),
                target.ino(),
                offset,
                range.end - range.start,
            );
            let copied = match copied.await {
                Err(Error::Refused(Refusal::CrossVolume)) => return Ok(false),
                copied => copied.s3()?,
            };
            match copied {
                (0, _) => return Err(s3_error!(OperationAborted, "the source was truncated during the copy")),
                (len, _) => {
                    range.start += len;
                    offset += len;
                }
            }
        }
        Ok(true)
    }
}

/// Copies a range through the gateway.
pub(crate) async fn copy_bytes(
    source: Baseline,
    range: Range<u64>,
    target: &File,
    mut offset: u64,
    audit: Audit,
) -> S3Result<()> {
    let mut pieces = std::pin::pin!(pieces(source, range, audit));
    while let Some(piece) = pieces.try_next().await.s3()? {
        let len = piece.len() as u64;
        target.write_at(offset, piece).await.s3()?;
        offset += len;
    }
    Ok(())
}
