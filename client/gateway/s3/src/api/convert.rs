//! The parts of requests and responses that several operations share.

use http::HeaderMap;
use s3s::dto::{self, *};
use s3s::{S3Result, s3_error};
use weft_client::{Attr, Kind};

use crate::bucket::Bucket;
use crate::checksum::{self, Checksums};
use crate::list::{Listing, MAX_KEYS, Query, list};
use crate::metadata::{self, etag_of};
use crate::read::Object;
use crate::repair::SourceBucket;

/// The part of an object that a GET or HEAD asks for.
pub(super) struct Selection {
    pub(super) bytes: std::ops::Range<u64>,
    pub(super) content_range: Option<String>,
    pub(super) parts_count: Option<i32>,
    pub(super) headers: HeaderMap,
}

pub(super) fn select(object: &Object, range: Option<Range>, part: Option<i32>, checksums: bool) -> S3Result<Selection> {
    let size = object.attr.size;
    let partial = match (range, part) {
        (Some(_), Some(_)) => return Err(s3_error!(InvalidRequest, "give a range or a part number, not both")),
        (Some(range), None) => Some(range.check(size)?),
        (None, Some(number)) => Some(object.part(number)?).filter(|bytes| !bytes.is_empty()),
        (None, None) => None,
    };
    let checksums = match part.filter(|_| !object.metadata.parts.is_empty()) {
        _ if !checksums => Checksums::new(),
        Some(number) => object.metadata.checksums_of_part(number),
        None if partial.as_ref().is_none_or(|bytes| *bytes == (0..size) && part.is_some()) => {
            object.metadata.checksums.clone()
        }
        None => Checksums::new(),
    };
    Ok(Selection {
        content_range: partial
            .as_ref()
            .map(|bytes| format!("bytes {}-{}/{size}", bytes.start, bytes.end.saturating_sub(1))),
        parts_count: part.map(|_| object.metadata.part_sizes().len() as i32).filter(|count| *count > 0),
        headers: object.metadata.response_headers(&checksums),
        bytes: partial.unwrap_or(0..size),
    })
}

/// A listing's entries, with their keys encoded as the request asks.
pub(super) struct Entries {
    pub(super) objects: Vec<dto::Object>,
    pub(super) prefixes: Vec<CommonPrefix>,
    /// The last key, if there are more.
    pub(super) next: Option<String>,
}

pub(super) fn encode(text: &str, encoding: Option<&EncodingType>) -> String {
    if encoding.is_some() { urlencoding::encode(text).replace("%2F", "/") } else { text.into() }
}

pub(super) fn limit(given: Option<i32>) -> S3Result<usize> {
    let parse =
        |given| usize::try_from(given).map_err(|_| s3_error!(InvalidArgument, "the maximum must not be negative"));
    Ok(given.map(parse).transpose()?.unwrap_or(MAX_KEYS).min(MAX_KEYS))
}

pub(super) fn owner(name: String) -> Option<Owner> {
    Some(Owner { id: Some(name.clone()), display_name: Some(name) })
}

pub(super) async fn entries(
    bucket: &Bucket,
    [prefix, delimiter, after]: [&Option<String>; 3],
    max: Option<i32>,
    encoding: Option<&EncodingType>,
    owners: bool,
) -> S3Result<Entries> {
    let [prefix, delimiter, after] = [prefix, delimiter, after].map(|text| text.as_deref().unwrap_or_default());
    let Listing { items, truncated } = list(bucket, &Query { prefix, delimiter, after, limit: limit(max)? }).await?;
    let next = items.last().filter(|_| truncated).map(|(key, _)| key.clone());

    let mut objects = Vec::with_capacity(items.len());
    let mut prefixes = Vec::new();
    for (key, attr) in items {
        let key = Some(encode(&key, encoding));
        let Some(attr) = attr else {
            prefixes.push(CommonPrefix { prefix: key });
            continue;
        };
        objects.push(dto::Object {
            key,
            size: Some(if attr.kind == Kind::File { attr.size as i64 } else { 0 }),
            e_tag: Some(etag_of(&attr)),
            last_modified: Some(metadata::time(attr.mtime)),
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            owner: owners.then(|| owner(attr.uid.to_string())).flatten(),
            ..Default::default()
        });
    }
    Ok(Entries { objects, prefixes, next })
}

/// Permissions and policies decide access, and no ACL of S3 can express them. So each has only its owner.
pub(super) fn private(attr: &Attr) -> Option<Vec<Grant>> {
    let grantee = Grantee {
        id: Some(attr.uid.to_string()),
        display_name: Some(attr.uid.to_string()),
        type_: Type::from_static(Type::CANONICAL_USER),
        email_address: None,
        uri: None,
    };
    Some(vec![Grant { grantee: Some(grantee), permission: Some(Permission::from_static(Permission::FULL_CONTROL)) }])
}

pub(super) fn checksum_type(checksums: &Checksums) -> Option<ChecksumType> {
    checksum::type_of(checksums).map(ChecksumType::from_static)
}

/// The source of a copy as the client named it.
pub(super) fn named_source(parsed: &CopySource, extensions: &http::Extensions) -> CopySource {
    let mut source = parsed.clone();
    if let CopySource::Bucket { bucket, .. } = &mut source
        && let Some(SourceBucket(name)) = extensions.get()
    {
        *bucket = name.as_str().into();
    }
    source
}

/// `bytes=FIRST-LAST`, within the object.
pub(super) fn copy_range(given: Option<&str>, size: u64) -> S3Result<std::ops::Range<u64>> {
    match given.map(Range::parse) {
        None => Ok(0..size),
        Some(Ok(Range::Int { first, last: Some(last) })) if last < size => Ok(first..last + 1),
        Some(Ok(Range::Int { last: Some(_), .. })) => Err(s3_error!(InvalidRange, "the source has {size} bytes")),
        Some(_) => Err(s3_error!(InvalidArgument, "the range must look like bytes=0-1023")),
    }
}
