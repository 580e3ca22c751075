//! What an object has beyond its bytes: its ETag, and the headers in its extended attribute.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::dto::{self, ETag};
use s3s::{S3Result, s3_error};
use serde::{Deserialize, Serialize};
use weft_client::{Attr, Cred, Digest, FileMetadata, Kind, Refusal, Timestamp, Volume, XattrName};

use crate::body::text;
use crate::checksum::{self, Checksums};
use crate::error::OrS3;
use crate::tags::{self, Tags};

const XATTR: &str = "user.s3";
/// The bytes of the checksums of an object's parts.
const PART_CHECKSUMS: &str = "user.s3.parts";
/// Before the name of a header that is stored, but that `s3s` could not parse.
pub(crate) const RAW_PREFIX: &str = "x-weft-raw-";
/// The MD5 of no bytes, which is the ETag of a directory.
const EMPTY_ETAG: &str = "d41d8cd98f00b204e9800998ecf8427e";
pub(crate) const HEADERS: [&str; 6] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires"];
const USER_PREFIX: &str = "x-amz-meta-";
pub(crate) const YEAR_10000: i64 = 253_402_300_800;
const MAX_HEADER_BYTES: usize = 8 << 10;
/// With more runs of equal parts than this, the attribute would be too large.
const MAX_PART_RUNS: usize = 2000;

/// The JSON in the attribute `user.s3`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Metadata {
    /// Content headers and user metadata.
    pub(crate) headers: BTreeMap<String, String>,
    /// This and the following describe the content, so they count only while the file has its digest.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) checksums: Checksums,
    /// The sizes of its parts, as runs of size and count.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) parts: Vec<(u64, u16)>,
    /// The multipart upload that made it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) upload: String,
    /// This and the following have attributes of their own.
    #[serde(skip)]
    pub(crate) tags: Tags,
    #[serde(skip)]
    pub(crate) part_checksums: Bytes,
}

impl Metadata {
    pub(crate) fn of_request(request: &HeaderMap) -> S3Result<Metadata> {
        let mut headers = BTreeMap::new();
        for sent in request.keys().map(HeaderName::as_str) {
            let name = sent.strip_prefix(RAW_PREFIX).filter(|name| !request.contains_key(*name)).unwrap_or(sent);
            if is_stored(name) {
                headers.extend(text(request, sent).map(|value| (name.to_string(), value)));
            }
        }

        // It describes the request's body, and not the object.
        if let Some(encodings) = headers.remove("content-encoding") {
            let kept: Vec<&str> = encodings.split(',').map(str::trim).filter(|each| *each != "aws-chunked").collect();
            if !kept.is_empty() {
                headers.insert("content-encoding".into(), kept.join(", "));
            }
        }
        if headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > MAX_HEADER_BYTES {
            return Err(s3_error!(MetadataTooLarge, "the metadata of an object is at most 8 KiB"));
        }
        Ok(Metadata { headers, tags: tags::of_request(request)?, ..Metadata::default() })
    }

    /// An attribute that a user of a mount has spoiled counts as none.
    pub(crate) async fn read(volume: &Volume, cred: &Cred, attr: &Attr) -> S3Result<Metadata> {
        let stored = xattr(volume, cred, attr, XATTR).await?;
        let stored: Metadata = stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        let mut metadata = match digest(attr) {
            Some(_) => stored,
            None => Metadata { headers: stored.headers, ..Metadata::default() },
        };

        metadata.tags = tags::read(volume, cred, attr).await?;
        if !metadata.parts.is_empty() && metadata.checksums.len() == 1 {
            metadata.part_checksums = xattr(volume, cred, attr, PART_CHECKSUMS).await?.unwrap_or_default();
        }
        Ok(metadata)
    }

    pub(crate) fn for_file(&self, digest: Option<Digest>) -> FileMetadata {
        let json = || serde_json::to_vec(self).expect("the keys are strings").into();
        let xattrs = [
            (XATTR, (*self != Metadata::default()).then(json)),
            (tags::XATTR, tags::encode(&self.tags)),
            (PART_CHECKSUMS, Some(self.part_checksums.clone()).filter(|bytes| !bytes.is_empty())),
        ];
        FileMetadata {
            digest,
            xattrs: xattrs.into_iter().filter_map(|(name, value)| Some((xattr_name(name), value?))).collect(),
        }
    }

    /// Anyone who can write the attribute chooses the names, so only those that a request could have stored are sent.
    pub(crate) fn response_headers(&self, checksums: &Checksums) -> HeaderMap {
        let sums = checksums.iter().filter(|(name, _)| name.starts_with("x-amz-checksum-"));
        let mut headers = header_map(self.headers.iter().filter(|(name, _)| is_stored(name)).chain(sums));
        headers.entry(http::header::CONTENT_TYPE).or_insert(HeaderValue::from_static("binary/octet-stream"));

        if let Some(kind) = checksum::type_of(&self.checksums).filter(|_| !checksums.is_empty()) {
            headers.insert(checksum::TYPE, HeaderValue::from_static(kind));
        }
        if !self.tags.is_empty() {
            headers.insert("x-amz-tagging-count", self.tags.len().into());
        }
        headers
    }

    pub(crate) fn set_parts(&mut self, sizes: &[u64]) {
        self.parts = sizes.chunk_by(|a, b| a == b).map(|run| (run[0], run.len() as u16)).collect();
        if self.parts.len() > MAX_PART_RUNS {
            self.parts.clear();
        }
    }

    /// They are left out if they do not fit into an attribute.
    pub(crate) fn set_part_checksums(&mut self, sums: &[String]) {
        let bytes = Some(checksum::concatenate(sums)).filter(|bytes| bytes.len() <= weft_core::limits::MAX_XATTR_VALUE);
        self.part_checksums = bytes.unwrap_or_default().into();
    }

    /// Empty unless the object was uploaded in parts, with a checksum.
    pub(crate) fn checksums_of_part(&self, number: i32) -> Checksums {
        let count: usize = self.parts.iter().map(|(_, count)| usize::from(*count)).sum();
        let find = |name: &String| {
            let width = self.part_checksums.len().checked_div(count)?;
            let bytes = self.part_checksums.chunks(width.max(1)).nth(usize::try_from(number).ok()?.checked_sub(1)?)?;
            Some((name.clone(), base64::engine::general_purpose::STANDARD.encode(bytes)))
        };
        self.checksums.keys().next().and_then(find).into_iter().collect()
    }

    /// Empty unless the object was uploaded in parts.
    pub(crate) fn part_sizes(&self) -> Vec<u64> {
        let sizes = self.parts.iter().flat_map(|(size, count)| std::iter::repeat_n(*size, (*count).into()));
        sizes.take(crate::multipart::MAX_PARTS as usize).collect()
    }
}

pub(crate) fn is_stored(header: &str) -> bool {
    HEADERS.contains(&header) || header.starts_with(USER_PREFIX)
}

pub(crate) fn header_map<'a>(pairs: impl IntoIterator<Item = (&'a String, &'a String)>) -> HeaderMap {
    let parse =
        |(name, value): (&String, &String)| Some((name.parse().ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?));
    pairs.into_iter().filter_map(parse).collect::<Vec<(HeaderName, _)>>().into_iter().collect()
}

pub(crate) fn xattr_name(name: &'static str) -> XattrName {
    XattrName::parse(name).expect("a valid name")
}

/// Costs no request for an inode whose list of attributes is too short to have this one.
pub(crate) async fn xattr(volume: &Volume, cred: &Cred, attr: &Attr, name: &'static str) -> S3Result<Option<Bytes>> {
    if attr.xattr_list as usize <= name.len() {
        return Ok(None);
    }
    match volume.get_xattr(cred, attr.ino, xattr_name(name)).await {
        Err(weft_client::Error::Refused(Refusal::NoXattr)) => Ok(None),
        value => value.found(),
    }
}

pub(crate) fn digest(attr: &Attr) -> Option<Digest> {
    attr.extension.as_ref()?.digest
}

/// The MD5 of an object that was written over S3. Any other ends in `-1`, so that clients do not take it for one.
pub(crate) fn etag(attr: &Attr) -> ETag {
    ETag::Strong(match digest(attr) {
        Some(Digest::Md5 { sum, parts: 0 }) => format!("{:032x}", u128::from_be_bytes(sum)),
        Some(Digest::Md5 { sum, parts }) => format!("{:032x}-{parts}", u128::from_be_bytes(sum)),
        Some(Digest::Sha256(_)) | None => format!("{:06x}{:010x}{:016x}-1", attr.volume.0, attr.ino.0, attr.version),
    })
}

/// That of a file or a directory.
pub(crate) fn etag_of(attr: &Attr) -> ETag {
    if attr.kind == Kind::File { etag(attr) } else { ETag::Strong(EMPTY_ETAG.into()) }
}

/// In whole seconds, as HTTP dates are. A mount can set any time, but XML has only years up to 9999.
pub(crate) fn time(time: Timestamp) -> dto::Timestamp {
    (UNIX_EPOCH + Duration::from_secs(time.secs.clamp(0, YEAR_10000 - 1).unsigned_abs())).into()
}
