//! Opening objects, conditions on them, and streaming their bytes.

use std::ops::Range;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use s3s::dto::{ETag, ETagCondition, StreamingBlob, Timestamp};
use s3s::{Body, S3Result, s3_error};
use weft_client::{Attr, Baseline, Caller, Download, Error, File, Kind, Resolved};

use crate::bucket::Bucket;
use crate::checksum::{Algorithm, Checksums};
use crate::error::{OrS3, leaves_volume};
use crate::key::Key;
use crate::metadata::{self, Metadata, etag_of};

const PIECE_BYTES: u64 = 1 << 20;

/// An open object. It keeps its content when its key is overwritten or deleted.
pub(crate) struct Object {
    /// `None` for a directory, and for content that is computed.
    pub(crate) contents: Option<Baseline>,
    pub(crate) computed: Bytes,
    pub(crate) attr: Attr,
    pub(crate) metadata: Metadata,
}

/// The conditional headers of a read.
pub(crate) struct Conditions {
    pub(crate) if_match: Option<ETagCondition>,
    pub(crate) if_none_match: Option<ETagCondition>,
    pub(crate) if_modified_since: Option<Timestamp>,
    pub(crate) if_unmodified_since: Option<Timestamp>,
}

pub(crate) fn matches(condition: &ETagCondition, etag: &ETag) -> bool {
    condition.as_etag().is_none_or(|wanted| wanted.value() == etag.value())
}

/// Only the current object exists, as version `null`.
pub(crate) fn check_version(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some("" | "null") => Ok(()),
        Some(_) => Err(s3_error!(InvalidArgument, "objects have no versions: read `.snapshot/NAME/KEY` instead")),
    }
}

impl Bucket {
    pub(crate) async fn open_object(&self, key: &Key) -> S3Result<Object> {
        let cred = self.fs.cred();
        while let Some(resolved) = self.locate_object(key).await? {
            let volume = resolved.volume;
            let attr = resolved.found;
            match attr.kind {
                Kind::Directory if key.is_directory && self.is_object(&key.path, &attr).await? => {
                    return Ok(Object::computed(Bytes::new(), attr));
                }
                Kind::File if !key.is_directory => {}
                _ => break,
            }

            // The file may have been replaced and reclaimed since the lookup.
            if let Some(file) = volume.open(cred, attr.ino, true, false).await.found()? {
                let contents = Baseline::take(&file, |_| 0..0).await.s3()?;
                let attr = contents.attr().clone();
                let metadata = Metadata::read(&volume, cred, &attr).await?;
                return Ok(Object { contents: Some(contents), computed: Bytes::new(), attr, metadata });
            }
        }
        Err(s3_error!(NoSuchKey))
    }

    async fn locate_object(&self, key: &Key) -> S3Result<Option<Resolved>> {
        let located = self.fs.locate(&key.path).await;

        // A junction is a directory, so its name without a `/` is no object.
        if located.as_ref().is_err_and(leaves_volume)
            && !key.is_directory
            && self.fs.locate(key.parent()).await.is_ok()
            && self.fs.symlink_metadata(&key.path).await.is_err_and(|error| leaves_volume(&error))
        {
            return Ok(None);
        }
        located.found()
    }

    /// Fixes the state of the bytes that `range` selects for a size. It must precede their reading, and any use of the ETag.
    pub(crate) async fn pin(&self, object: &mut Object, range: impl Fn(u64) -> Range<u64> + Sync) -> S3Result<()> {
        let Some(contents) = &mut object.contents else { return Ok(()) };
        *contents = Baseline::take(contents.file(), |attr| range(attr.size)).await.s3()?;

        if contents.attr().version != object.attr.version {
            object.metadata = Metadata::read(contents.file().volume(), self.fs.cred(), contents.attr()).await?;
        }
        object.attr = contents.attr().clone();
        Ok(())
    }
}

impl Object {
    /// It has the times of the inode, but not the digest.
    pub(crate) fn computed(bytes: Bytes, attr: Attr) -> Object {
        let attr = Attr { size: bytes.len() as u64, extension: None, ..attr };
        Object { contents: None, computed: bytes, attr, metadata: Metadata::default() }
    }

    pub(crate) fn etag(&self) -> ETag {
        etag_of(&self.attr)
    }

    pub(crate) fn modified(&self) -> Timestamp {
        metadata::time(self.attr.mtime)
    }

    /// In the order of RFC 9110, section 13.2.2. A copy fails with 412 where a read gets 304.
    pub(crate) fn check(&self, conditions: Conditions, for_copy: bool) -> S3Result<()> {
        let etag = self.etag();
        let modified = self.modified();
        let changed = match conditions.if_match {
            Some(condition) => !matches(&condition, &etag),
            None => conditions.if_unmodified_since.is_some_and(|since| modified > since),
        };
        let same = match conditions.if_none_match {
            Some(condition) => matches(&condition, &etag),
            None => conditions.if_modified_since.is_some_and(|since| modified <= since),
        };

        if changed || same && for_copy {
            return Err(s3_error!(PreconditionFailed));
        } else if same {
            let mut error = s3_error!(NotModified, "Not Modified");
            error
                .set_headers(etag.to_http_header().into_iter().map(|etag| (header::ETAG, etag)).collect::<HeaderMap>());
            return Err(error);
        }
        Ok(())
    }

    /// The bytes of a part. An object that was not uploaded in parts is its own first part.
    pub(crate) fn part(&self, number: i32) -> S3Result<Range<u64>> {
        let sizes = Some(self.metadata.part_sizes()).filter(|sizes| !sizes.is_empty()).unwrap_or(vec![self.attr.size]);
        let index = usize::try_from(number.saturating_sub(1)).ok().filter(|index| *index < sizes.len());
        let index = index.ok_or_else(|| s3_error!(InvalidPart, "the object has no part {number}"))?;
        let end_of =
            |count: usize| sizes[..count].iter().fold(0u64, |sum, size| sum.saturating_add(*size)).min(self.attr.size);
        Ok(end_of(index)..end_of(index + 1))
    }

    /// The checksum of a range. It is read unless it is the whole object, and that has this checksum.
    pub(crate) async fn checksum(&self, range: Range<u64>, algorithm: Algorithm) -> S3Result<Checksums> {
        let known = self.metadata.checksums.get(&algorithm.header());
        let sum = match known.filter(|sum| range == (0..self.attr.size) && !sum.contains('-')) {
            Some(known) => known.clone(),
            None => {
                let contents = self.contents.clone().map(|contents| (contents, range));
                checksum_of(contents.as_slice(), algorithm, Audit::Read).await?
            }
        };
        Ok(Checksums::from([(algorithm.header(), sum)]))
    }

    /// The body keeps the caller's connection open, and ends with its key.
    pub(crate) async fn body(self, range: Range<u64>, caller: Caller) -> S3Result<StreamingBlob> {
        let Some(contents) = self.contents else {
            return Ok(Body::from(self.computed.slice(range.start as usize..range.end as usize)).into());
        };
        if range.end - range.start <= PIECE_BYTES {
            let pieces: Vec<Bytes> = pieces(contents, range, Audit::Read).try_collect().await.s3()?;
            return Ok(Body::from(if pieces.len() == 1 { pieces[0].clone() } else { pieces.concat().into() }).into());
        }

        // Until the response begins, a failure can still be told with its cause.
        let mut rest = Box::pin(pieces(contents, range, Audit::Read));
        let first = rest.try_next().await.s3()?;
        let frames = stream::iter(first.map(Ok)).chain(rest).and_then(move |piece| {
            let caller = caller.clone();
            async move { caller.confirm_key().await.map(|()| Frame::data(piece)) }
        });
        Ok(Body::http_body_unsync(StreamBody::new(frames)).into())
    }
}

/// What the audit trail records when the gateway reads a file.
#[derive(Clone, Copy)]
pub(crate) enum Audit {
    Read,
    /// For bytes that the user is uploading.
    OpenOnly,
}

/// The checksum of ranges of files, one after the other.
pub(crate) async fn checksum_of(
    ranges: &[(Baseline, Range<u64>)],
    algorithm: Algorithm,
    audit: Audit,
) -> S3Result<String> {
    let mut hasher = algorithm.hasher();
    for (contents, range) in ranges {
        let mut pieces = std::pin::pin!(pieces(contents.clone(), range.clone(), audit));
        while let Some(piece) = pieces.try_next().await.s3()? {
            hasher.update(&piece);
        }
    }
    Ok(hasher.finish())
}

/// A range of a file. Fails if a writer on a mount has truncated or overwritten it meanwhile.
pub(crate) fn pieces(
    contents: Baseline,
    range: Range<u64>,
    audit: Audit,
) -> impl Stream<Item = Result<Bytes, Error>> + Send {
    let file = contents.file().clone();
    let state = (Download::new(contents, range.clone()), file, range, audit);
    let reads =
        stream::try_unfold(state, async |(mut download, file, left, audit): (Download, File, Range<u64>, Audit)| {
            let len = (left.end - left.start).min(PIECE_BYTES);
            if len == 0 {
                return Ok(None);
            }

            let parts = match audit {
                Audit::Read => {
                    let parts = file.read_parts(left.start, len as usize).await?;
                    download.confirm(&parts).await?;
                    parts
                }
                Audit::OpenOnly => vec![file.read_metadata_at(left.start, len as usize).await?],
            };
            if parts.iter().map(|part| part.len() as u64).sum::<u64>() < len {
                return Err(Error::Local { what: "cannot read the object", why: "it was truncated meanwhile".into() });
            }
            Ok(Some((stream::iter(parts.into_iter().map(Ok)), (download, file, left.start + len..left.end, audit))))
        });
    reads.try_flatten()
}
