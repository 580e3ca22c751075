//! The tags of objects and buckets, in an extended attribute.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::HeaderMap;
use s3s::dto::Tag;
use s3s::{S3Result, s3_error};
use weft_client::{Attr, Cred, Resolved, Volume, XattrMode};

use crate::body::text;
use crate::bucket::Bucket;
use crate::error::OrS3;
use crate::metadata::{xattr, xattr_name};

pub(crate) const XATTR: &str = "user.s3.tags";
pub(crate) const MAX_OF_OBJECT: usize = 10;
pub(crate) const MAX_OF_BUCKET: usize = 50;
const MAX_KEY_CHARS: usize = 128;
const MAX_VALUE_CHARS: usize = 256;

/// Values by key.
pub(crate) type Tags = BTreeMap<String, String>;

fn checked(pairs: impl Iterator<Item = (String, String)>, max: usize) -> S3Result<Tags> {
    let mut tags = Tags::new();
    for (key, value) in pairs {
        if !(1..=MAX_KEY_CHARS).contains(&key.chars().count()) || value.chars().count() > MAX_VALUE_CHARS {
            return Err(s3_error!(
                InvalidTag,
                "a key has 1 to {MAX_KEY_CHARS} characters, and a value at most {MAX_VALUE_CHARS}"
            ));
        } else if key.chars().chain(value.chars()).any(char::is_control) {
            return Err(s3_error!(InvalidTag, "a tag has no control characters"));
        } else if tags.insert(key, value).is_some() {
            return Err(s3_error!(InvalidTag, "two tags have the same key"));
        } else if tags.len() > max {
            return Err(s3_error!(InvalidTag, "at most {max} tags are allowed"));
        }
    }
    Ok(tags)
}

/// Those in `x-amz-tagging`.
pub(crate) fn of_request(headers: &HeaderMap) -> S3Result<Tags> {
    let query = text(headers, "x-amz-tagging").unwrap_or_default();
    checked(form_urlencoded::parse(query.as_bytes()).into_owned(), MAX_OF_OBJECT)
}

pub(crate) fn of_set(set: Vec<Tag>, max: usize) -> S3Result<Tags> {
    checked(set.into_iter().map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default())), max)
}

pub(crate) fn to_set(tags: Tags) -> Vec<Tag> {
    tags.into_iter().map(|(key, value)| Tag { key: Some(key), value: Some(value) }).collect()
}

pub(crate) fn encode(tags: &Tags) -> Option<Bytes> {
    (!tags.is_empty()).then(|| serde_json::to_vec(tags).expect("the keys are strings").into())
}

/// An attribute that a user of a mount has spoiled counts as none.
pub(crate) async fn read(volume: &Volume, cred: &Cred, attr: &Attr) -> S3Result<Tags> {
    let json = xattr(volume, cred, attr, XATTR).await?;
    Ok(json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
}

impl Bucket {
    /// Sets or removes an attribute of an object, or of the bucket's root.
    pub(crate) async fn store(&self, entry: &Resolved, name: &'static str, value: Option<Bytes>) -> S3Result<()> {
        let Some(value) = value else { return self.unset(entry, name).await };
        // An object that has gone meanwhile was replaced or deleted after this change.
        entry
            .volume
            .set_xattr(self.fs.cred(), entry.found.ino, xattr_name(name), value, XattrMode::Set)
            .await
            .found()
            .map(drop)
    }
}
