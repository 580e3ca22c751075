//! What an object has beyond its bytes: its ETag, and the headers in its extended attribute.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::dto::{self, ETag};
use s3s::{S3Result, s3_error};
use serde::{Deserialize, Serialize};
use weft_client::{Attr, Cred, Digest, FileMetadata, Refusal, Timestamp, Volume, XattrName};

use crate::body::{Checksums, text};
use crate::error::OrS3;

const XATTR: &str = "user.s3";
const HEADERS: [&str; 6] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires"];
const USER_PREFIX: &str = "x-amz-meta-";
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
}

impl Metadata {
    pub(crate) fn of_request(request: &HeaderMap) -> S3Result<Metadata> {
        let mut headers = BTreeMap::new();
        for name in request.keys().map(HeaderName::as_str).filter(|name| is_stored(name)) {
            headers.extend(text(request, name).map(|value| (name.to_string(), value)));
        }
        // It describes the request's body, and not the object.
        if let Some(encodings) = headers.remove("content-encoding") {
            let kept: Vec<&str> = encodings.split(',').map(str::trim).filter(|each| *each != "aws-chunked").collect();
            headers.extend((!kept.is_empty()).then(|| ("content-encoding".into(), kept.join(", "))));
        }
        if headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > MAX_HEADER_BYTES {
            return Err(s3_error!(MetadataTooLarge, "the metadata of an object is at most 8 KiB"));
        }
        Ok(Metadata { headers, ..Metadata::default() })
    }

    /// An attribute that a user of a mount has spoiled counts as none.
    pub(crate) async fn read(volume: &Volume, cred: &Cred, attr: &Attr) -> S3Result<Metadata> {
        let stored = xattr(volume, cred, attr, XATTR).await?;
        let stored: Metadata = stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        Ok(if digest(attr).is_some() { stored } else { Metadata { headers: stored.headers, ..Metadata::default() } })
    }

    pub(crate) fn for_file(&self, digest: Option<Digest>) -> FileMetadata {
        let json = || (xattr_name(XATTR), serde_json::to_vec(self).expect("the keys are strings").into());
        FileMetadata { digest, xattrs: (*self != Metadata::default()).then(json).into_iter().collect() }
    }

    /// Anyone who can write the attribute chooses the names, so only those that a request could have stored are sent.
    pub(crate) fn response_headers(&self, with_checksums: bool) -> HeaderMap {
        let checksums = self.checksums.iter().filter(|(name, _)| with_checksums && name.starts_with("x-amz-checksum-"));
        let mut headers = header_map(self.headers.iter().filter(|(name, _)| is_stored(name)).chain(checksums));
        headers.entry(http::header::CONTENT_TYPE).or_insert(HeaderValue::from_static("binary/octet-stream"));
        headers
    }

    pub(crate) fn set_parts(&mut self, sizes: &[u64]) {
        self.parts = sizes.chunk_by(|a, b| a == b).map(|run| (run[0], run.len() as u16)).collect();
        if self.parts.len() > MAX_PART_RUNS {
            self.parts.clear();
        }
    }

    /// Empty unless the object was uploaded in parts.
    pub(crate) fn part_sizes(&self) -> Vec<u64> {
        let sizes = self.parts.iter().flat_map(|(size, count)| std::iter::repeat_n(*size, (*count).into()));
        sizes.take(crate::multipart::MAX_PARTS as usize).collect()
    }
}

fn is_stored(header: &str) -> bool {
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

/// Costs no request for an inode without attributes.
pub(crate) async fn xattr(volume: &Volume, cred: &Cred, attr: &Attr, name: &'static str) -> S3Result<Option<Bytes>> {
    if attr.xattr_list == 0 {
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

/// In whole seconds, as HTTP dates are. A mount can set any time, but XML has only years up to 9999.
pub(crate) fn time(time: Timestamp) -> dto::Timestamp {
    const YEAR_10000: i64 = 253_402_300_800;
    (UNIX_EPOCH + Duration::from_secs(time.secs.clamp(0, YEAR_10000 - 1).unsigned_abs())).into()
}
