//! The S3 operations: from the types of `s3s` to a [`Bucket`] and back. All others answer `NotImplemented`.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::{StreamExt, stream};
use http::{HeaderMap, StatusCode};
use s3s::dto::{self, *};
use s3s::{S3, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};
use weft_client::fs::Fs;
use weft_client::{Attr, Caller, Digest, Kind};

use crate::body::Content;
use crate::bucket::{self, Bucket};
use crate::error::OrS3;
use crate::key::Key;
use crate::list::{Listing, MAX_KEYS, Query, list};
use crate::metadata::{self, Metadata, digest, etag, header_map};
use crate::multipart::check_part_number;
use crate::read::{Conditions, EMPTY_ETAG, Object, check_version};
use crate::write::Precondition;

const DELETE_CONCURRENCY: usize = 16;
const READ: u8 = 4;

pub(crate) struct Api {
    pub(crate) buckets: String,
    /// The gateway's own identity.
    pub(crate) own: Fs,
}

type Reply<T> = S3Result<S3Response<T>>;

fn reply<T>(output: T) -> Reply<T> {
    Ok(S3Response::new(output))
}

fn caller<T>(request: &S3Request<T>) -> S3Result<Caller> {
    request.extensions.get().cloned().ok_or_else(|| s3_error!(AccessDenied))
}

/// The fields of a struct that `s3s` repeats under other names.
macro_rules! conditions {
    ($input:expr, $a:ident, $b:ident, $c:ident, $d:ident) => {
        Conditions {
            if_match: $input.$a.clone(),
            if_none_match: $input.$b.clone(),
            if_modified_since: $input.$c.clone(),
            if_unmodified_since: $input.$d.clone(),
        }
    };
    ($input:expr) => {
        conditions!($input, if_match, if_none_match, if_modified_since, if_unmodified_since)
    };
    (source $input:expr) => {
        conditions!(
            $input,
            copy_source_if_match,
            copy_source_if_none_match,
            copy_source_if_modified_since,
            copy_source_if_unmodified_since
        )
    };
}

/// The part of an object that a GET or HEAD asks for.
struct Selection {
    bytes: std::ops::Range<u64>,
    content_range: Option<String>,
    parts_count: Option<i32>,
    headers: HeaderMap,
}

fn select(object: &Object, range: Option<Range>, part: Option<i32>, checksums: bool) -> S3Result<Selection> {
    let size = object.attr.size;
    let partial = match (range, part) {
        (Some(_), Some(_)) => return Err(s3_error!(InvalidRequest, "give a range or a part number, not both")),
        (Some(range), None) => Some(range.check(size)?),
        (None, Some(number)) => Some(object.part(number)?).filter(|bytes| !bytes.is_empty()),
        (None, None) => None,
    };
    Ok(Selection {
        content_range: partial
            .as_ref()
            .map(|bytes| format!("bytes {}-{}/{size}", bytes.start, bytes.end.saturating_sub(1))),
        parts_count: part.map(|_| object.metadata.part_sizes().len() as i32).filter(|count| *count > 0),
        headers: object.metadata.response_headers(checksums && partial.is_none()),
        bytes: partial.unwrap_or(0..size),
    })
}

/// A listing's entries, with their keys encoded as the request asks.
struct Entries {
    objects: Vec<dto::Object>,
    prefixes: Vec<CommonPrefix>,
    /// The last key, if there are more.
    next: Option<String>,
}

fn encode(text: &str, encoding: Option<&EncodingType>) -> String {
    if encoding.is_some() { urlencoding::encode(text).replace("%2F", "/") } else { text.into() }
}

fn limit(given: Option<i32>) -> S3Result<usize> {
    let parse =
        |given| usize::try_from(given).map_err(|_| s3_error!(InvalidArgument, "the maximum must not be negative"));
    Ok(given.map(parse).transpose()?.unwrap_or(MAX_KEYS).min(MAX_KEYS))
}

fn owner(name: String) -> Option<Owner> {
    Some(Owner { id: Some(name.clone()), display_name: Some(name) })
}

async fn entries(
    bucket: &Bucket,
    [prefix, delimiter, after]: [&Option<String>; 3],
    max: Option<i32>,
    encoding: Option<&EncodingType>,
    owners: bool,
) -> S3Result<Entries> {
    let [prefix, delimiter, after] = [prefix, delimiter, after].map(|text| text.as_deref().unwrap_or_default());
    let Listing { items, truncated } = list(bucket, &Query { prefix, delimiter, after, limit: limit(max)? }).await?;
    let next = items.last().filter(|_| truncated).map(|(key, _)| key.clone());
    let (mut objects, mut prefixes) = (Vec::with_capacity(items.len()), Vec::new());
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

fn etag_of(attr: &Attr) -> ETag {
    if attr.kind == Kind::File { etag(attr) } else { ETag::Strong(EMPTY_ETAG.into()) }
}

/// `bytes=FIRST-LAST`, within the object.
fn copy_range(given: Option<&str>, size: u64) -> S3Result<std::ops::Range<u64>> {
    match given.map(Range::parse) {
        None => Ok(0..size),
        Some(Ok(Range::Int { first, last: Some(last) })) if last < size => Ok(first..last + 1),
        Some(Ok(Range::Int { last: Some(_), .. })) => Err(s3_error!(InvalidRange, "the source has {size} bytes")),
        Some(_) => Err(s3_error!(InvalidArgument, "the range must look like bytes=0-1023")),
    }
}

impl Api {
    async fn bucket(&self, caller: S3Result<Caller>, name: &str) -> S3Result<Bucket> {
        Bucket::open(caller?, &self.buckets, name).await
    }

    async fn copy_source(&self, target: &Bucket, source: &CopySource, conditions: Conditions) -> S3Result<Object> {
        let CopySource::Bucket { bucket, key, version_id } = source else { return Err(s3_error!(NotImplemented)) };
        check_version(version_id.as_deref())?;
        let object = self.bucket(Ok(target.caller.clone()), bucket).await?.open_object(&Key::parse(key)?).await?;
        object.check(conditions, true).map(|()| object)
    }
}

#[async_trait::async_trait]
impl S3 for Api {
    async fn list_buckets(&self, request: S3Request<ListBucketsInput>) -> Reply<ListBucketsOutput> {
        let (caller, input) = (caller(&request)?, request.input);
        let mut found = bucket::list(&caller.fs, &self.buckets).await?;
        found.retain(|(name, _)| {
            name.starts_with(input.prefix.as_deref().unwrap_or_default())
                && Some(name) > input.continuation_token.as_ref()
        });
        let max = input.max_buckets.map_or(usize::MAX, |max| max.max(1) as usize);
        let continuation_token = (found.len() > max).then(|| found[max - 1].0.clone());
        let describe = |(name, attr): (String, Attr)| dto::Bucket {
            name: Some(name),
            creation_date: Some(metadata::time(attr.btime)),
            bucket_region: None,
        };
        let buckets = Some(found.into_iter().take(max).map(describe).collect());
        reply(ListBucketsOutput { buckets, continuation_token, owner: owner(caller.name), prefix: input.prefix })
    }

    async fn create_bucket(&self, request: S3Request<CreateBucketInput>) -> Reply<CreateBucketOutput> {
        bucket::create(&caller(&request)?.fs, &self.buckets, &request.input.bucket).await?;
        reply(CreateBucketOutput { location: Some(format!("/{}", request.input.bucket)) })
    }

    async fn delete_bucket(&self, request: S3Request<DeleteBucketInput>) -> Reply<DeleteBucketOutput> {
        self.bucket(caller(&request), &request.input.bucket).await?.delete().await?;
        reply(DeleteBucketOutput::default())
    }

    async fn head_bucket(&self, request: S3Request<HeadBucketInput>) -> Reply<HeadBucketOutput> {
        let fs = self.bucket(caller(&request), &request.input.bucket).await?.fs;
        let root = fs.locate("/").await.s3()?;
        root.volume.access(fs.cred(), root.found.ino, READ).await.s3()?;
        let region = request.region.map_or("us-east-1".into(), |region| region.as_str().to_string());
        reply(HeadBucketOutput { bucket_region: Some(region), ..Default::default() })
    }

    async fn get_bucket_location(&self, request: S3Request<GetBucketLocationInput>) -> Reply<GetBucketLocationOutput> {
        self.bucket(caller(&request), &request.input.bucket).await?;
        reply(GetBucketLocationOutput::default())
    }

    /// Versioning was never enabled. s3fs asks before it removes a bucket.
    async fn get_bucket_versioning(
        &self,
        request: S3Request<GetBucketVersioningInput>,
    ) -> Reply<GetBucketVersioningOutput> {
        self.bucket(caller(&request), &request.input.bucket).await?;
        reply(GetBucketVersioningOutput::default())
    }

    async fn put_object(&self, mut request: S3Request<PutObjectInput>) -> Reply<PutObjectOutput> {
        let (body, key) = (request.input.body.take(), Key::parse(&request.input.key)?);
        let (content, headers) = (Content::new(&request, body)?, &request.headers);
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let (attr, checksums) =
            bucket.put(&key, content, Metadata::of_request(headers)?, &Precondition::of(headers)?).await?;
        Ok(S3Response::with_headers(
            PutObjectOutput { e_tag: Some(etag_of(&attr)), ..Default::default() },
            header_map(&checksums),
        ))
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        check_version(input.version_id.as_deref())?;
        let object = bucket.open_object(&Key::parse(&input.key)?).await?;
        object.check(conditions!(input), false)?;
        let Selection { bytes, content_range, parts_count, mut headers } =
            select(&object, input.range, input.part_number, input.checksum_mode.is_some())?;
        let overrides = [
            ("cache-control", input.response_cache_control),
            ("content-disposition", input.response_content_disposition),
            ("content-encoding", input.response_content_encoding),
            ("content-language", input.response_content_language),
            ("content-type", input.response_content_type),
        ];
        for (name, value) in overrides.into_iter().filter_map(|(name, value)| Some((name, value?))) {
            headers.insert(
                name,
                value.try_into().map_err(|_| s3_error!(InvalidArgument, "response-{name} is not a header value"))?,
            );
        }
        let output = GetObjectOutput {
            accept_ranges: Some("bytes".into()),
            content_length: Some((bytes.end - bytes.start) as i64),
            content_range,
            parts_count,
            e_tag: Some(object.etag()),
            last_modified: Some(object.modified()),
            body: Some(object.body(bytes, bucket.caller).await?),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    async fn head_object(&self, request: S3Request<HeadObjectInput>) -> Reply<HeadObjectOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        check_version(input.version_id.as_deref())?;
        let object = bucket.open_object(&Key::parse(&input.key)?).await?;
        object.check(conditions!(input), false)?;
        let Selection { bytes, content_range, parts_count, headers } =
            select(&object, input.range, input.part_number, input.checksum_mode.is_some())?;
        let output = HeadObjectOutput {
            accept_ranges: Some("bytes".into()),
            content_length: Some((bytes.end - bytes.start) as i64),
            content_range,
            parts_count,
            e_tag: Some(object.etag()),
            last_modified: Some(object.modified()),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, headers))
    }

    async fn get_object_attributes(
        &self,
        request: S3Request<GetObjectAttributesInput>,
    ) -> Reply<GetObjectAttributesOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        check_version(input.version_id.as_deref())?;
        let object = bucket.open_object(&Key::parse(&input.key)?).await?;
        let (sizes, after, max) =
            (object.metadata.part_sizes(), input.part_number_marker.unwrap_or(0), limit(input.max_parts)?);
        let listed = (1..).zip(&sizes).filter(|(number, _)| *number > after).take(max);
        let parts: Vec<_> = listed
            .map(|(number, size)| ObjectPart {
                part_number: Some(number),
                size: Some(*size as i64),
                ..Default::default()
            })
            .collect();
        let last = parts.last().and_then(|part| part.part_number);
        let parts = GetObjectAttributesParts {
            is_truncated: Some(last.is_some_and(|last| (last as usize) < sizes.len())),
            max_parts: Some(max as i32),
            next_part_number_marker: last,
            part_number_marker: Some(after),
            parts: Some(parts),
            total_parts_count: Some(sizes.len() as i32),
        };
        reply(GetObjectAttributesOutput {
            e_tag: Some(object.etag()),
            last_modified: Some(object.modified()),
            object_parts: Some(parts).filter(|_| !sizes.is_empty()),
            object_size: Some(object.attr.size as i64),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            ..Default::default()
        })
    }

    async fn copy_object(&self, request: S3Request<CopyObjectInput>) -> Reply<CopyObjectOutput> {
        let (input, headers) = (&request.input, &request.headers);
        let (bucket, key) = (self.bucket(caller(&request), &input.bucket).await?, Key::parse(&input.key)?);
        let source = self.copy_source(&bucket, &input.copy_source, conditions!(source input)).await?;
        let mut metadata = source.metadata.clone();
        metadata.upload.clear();
        if input.metadata_directive.as_ref().is_some_and(|directive| directive.as_str() == MetadataDirective::REPLACE) {
            metadata.headers = Metadata::of_request(headers)?.headers;
        } else if matches!(&input.copy_source, CopySource::Bucket { bucket, key, .. } if **bucket == input.bucket && **key == input.key)
        {
            return Err(s3_error!(InvalidRequest, "a copy of an object to itself must replace its metadata"));
        }
        let copy = bucket.copy_of(&key, &source, 0..source.attr.size).await?;
        let attr = bucket
            .publish(&key, copy.source(metadata.for_file(digest(&source.attr))), &Precondition::of(headers)?)
            .await?;
        let result = CopyObjectResult {
            e_tag: Some(etag_of(&attr)),
            last_modified: Some(metadata::time(attr.mtime)),
            ..Default::default()
        };
        reply(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
    }

    async fn delete_object(&self, request: S3Request<DeleteObjectInput>) -> Reply<DeleteObjectOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        check_version(input.version_id.as_deref())?;
        let condition = Precondition {
            if_match: input.if_match,
            size: input.if_match_size,
            modified: input.if_match_last_modified_time,
            if_none_match: None,
        };
        bucket.remove(&Key::parse(&input.key)?, &condition).await?;
        Ok(S3Response::with_status(DeleteObjectOutput::default(), StatusCode::NO_CONTENT))
    }

    async fn delete_objects(&self, request: S3Request<DeleteObjectsInput>) -> Reply<DeleteObjectsOutput> {
        let (bucket, Delete { objects, quiet }) =
            (&self.bucket(caller(&request), &request.input.bucket).await?, request.input.delete);
        if objects.len() > MAX_KEYS {
            return Err(s3_error!(MalformedXML, "one request deletes at most {MAX_KEYS} keys"));
        }
        let remove = |object: ObjectIdentifier| async move {
            let ObjectIdentifier { key, version_id, e_tag, size, last_modified_time: modified } = object;
            let if_match =
                e_tag.map(|etag| if etag.value() == "*" { ETagCondition::Any } else { ETagCondition::ETag(etag) });
            let removed = async {
                check_version(version_id.as_deref())?;
                bucket.remove(&Key::parse(&key)?, &Precondition { if_match, size, modified, if_none_match: None }).await
            };
            (removed.await, Some(key), version_id)
        };
        let (mut results, mut deleted, mut errors) =
            (stream::iter(objects).map(remove).buffered(DELETE_CONCURRENCY), Vec::new(), Vec::new());
        while let Some((removed, key, version_id)) = results.next().await {
            match removed {
                Ok(()) if quiet == Some(true) => {}
                Ok(()) => deleted.push(DeletedObject { key, version_id, ..Default::default() }),
                Err(error) => errors.push(dto::Error {
                    code: Some(error.code().as_str().into()),
                    message: error.message().map(String::from),
                    key,
                    version_id,
                }),
            }
        }
        reply(DeleteObjectsOutput { deleted: Some(deleted), errors: Some(errors), ..Default::default() })
    }

    async fn list_objects(&self, request: S3Request<ListObjectsInput>) -> Reply<ListObjectsOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        let encoding = input.encoding_type.as_ref();
        let Entries { objects, prefixes, next } =
            entries(&bucket, [&input.prefix, &input.delimiter, &input.marker], input.max_keys, encoding, true).await?;
        reply(ListObjectsOutput {
            name: Some(input.bucket),
            prefix: Some(encode(&input.prefix.unwrap_or_default(), encoding)),
            delimiter: input.delimiter.filter(|text| !text.is_empty()).map(|text| encode(&text, encoding)),
            marker: Some(encode(&input.marker.unwrap_or_default(), encoding)),
            max_keys: Some(input.max_keys.unwrap_or(MAX_KEYS as i32)),
            is_truncated: Some(next.is_some()),
            next_marker: next.map(|text| encode(&text, encoding)),
            contents: Some(objects),
            common_prefixes: Some(prefixes),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    async fn list_objects_v2(&self, request: S3Request<ListObjectsV2Input>) -> Reply<ListObjectsV2Output> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        let decode = |token: &String| {
            let key = URL_SAFE_NO_PAD.decode(token).ok().and_then(|key| String::from_utf8(key).ok());
            key.ok_or_else(|| s3_error!(InvalidArgument, "the continuation token is not one of this server"))
        };
        let after = input.continuation_token.as_ref().map(decode).transpose()?.max(input.start_after.clone());
        let (encoding, owners) = (input.encoding_type.as_ref(), input.fetch_owner == Some(true));
        let Entries { objects, prefixes, next } =
            entries(&bucket, [&input.prefix, &input.delimiter, &after], input.max_keys, encoding, owners).await?;
        reply(ListObjectsV2Output {
            name: Some(input.bucket),
            prefix: Some(encode(&input.prefix.unwrap_or_default(), encoding)),
            delimiter: input.delimiter.filter(|text| !text.is_empty()).map(|text| encode(&text, encoding)),
            start_after: input.start_after.map(|text| encode(&text, encoding)),
            continuation_token: input.continuation_token,
            max_keys: Some(input.max_keys.unwrap_or(MAX_KEYS as i32)),
            key_count: Some((objects.len() + prefixes.len()) as i32),
            is_truncated: Some(next.is_some()),
            next_continuation_token: next.map(|key| URL_SAFE_NO_PAD.encode(key)),
            contents: Some(objects),
            common_prefixes: Some(prefixes),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    async fn list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> Reply<ListObjectVersionsOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        let encoding = input.encoding_type.as_ref();
        let Entries { objects, prefixes, next } =
            entries(&bucket, [&input.prefix, &input.delimiter, &input.key_marker], input.max_keys, encoding, true)
                .await?;
        let version = |dto::Object { key, size, e_tag, last_modified, owner, .. }| ObjectVersion {
            key,
            size,
            e_tag,
            last_modified,
            owner,
            is_latest: Some(true),
            version_id: Some("null".into()),
            ..Default::default()
        };
        reply(ListObjectVersionsOutput {
            name: Some(input.bucket),
            prefix: Some(encode(&input.prefix.unwrap_or_default(), encoding)),
            delimiter: input.delimiter.map(|text| encode(&text, encoding)),
            key_marker: Some(encode(&input.key_marker.unwrap_or_default(), encoding)),
            max_keys: Some(input.max_keys.unwrap_or(MAX_KEYS as i32)),
            is_truncated: Some(next.is_some()),
            next_version_id_marker: next.as_ref().map(|_| "null".into()),
            next_key_marker: next.map(|text| encode(&text, encoding)),
            versions: Some(objects.into_iter().map(version).collect()),
            common_prefixes: Some(prefixes),
            encoding_type: input.encoding_type,
            ..Default::default()
        })
    }

    async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> Reply<CreateMultipartUploadOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        let id =
            bucket.begin_upload(&self.own, &Key::parse(&input.key)?, Metadata::of_request(&request.headers)?).await?;
        reply(CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(id),
            checksum_algorithm: input.checksum_algorithm,
            ..Default::default()
        })
    }

    async fn upload_part(&self, mut request: S3Request<UploadPartInput>) -> Reply<UploadPartOutput> {
        let body = request.input.body.take();
        let (mut content, input) = (Content::new(&request, body)?, &request.input);
        check_part_number(input.part_number)?;
        let bucket = self.bucket(caller(&request), &input.bucket).await?;
        let upload = bucket.upload(&input.key, &input.upload_id).await?;
        let unnamed = bucket.receive(&upload.scratch_key(), &mut content).await?;
        let (sum, checksums) = content.finish()?;
        let attr = upload.put_part(input.part_number, &unnamed, Some(Digest::Md5 { sum, parts: 0 })).await?;
        Ok(S3Response::with_headers(
            UploadPartOutput { e_tag: Some(etag(&attr)), ..Default::default() },
            header_map(&checksums),
        ))
    }

    async fn upload_part_copy(&self, request: S3Request<UploadPartCopyInput>) -> Reply<UploadPartCopyOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        check_part_number(input.part_number)?;
        let upload = bucket.upload(&input.key, &input.upload_id).await?;
        let source = self.copy_source(&bucket, &input.copy_source, conditions!(source input)).await?;
        let range = copy_range(input.copy_source_range.as_deref(), source.attr.size)?;
        let whole = digest(&source.attr).filter(|_| range == (0..source.attr.size));
        let attr = upload
            .put_part(input.part_number, &bucket.copy_of(&upload.scratch_key(), &source, range).await?, whole)
            .await?;
        let result = CopyPartResult {
            e_tag: Some(etag(&attr)),
            last_modified: Some(metadata::time(attr.mtime)),
            ..Default::default()
        };
        reply(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() })
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Reply<CompleteMultipartUploadOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        let listed = input.multipart_upload.and_then(|upload| upload.parts).unwrap_or_default();
        let completed =
            async { bucket.upload(&input.key, &input.upload_id).await?.complete(&listed, &request.headers).await };
        let attr = match completed.await {
            Ok(attr) => attr,
            // A client that lost the response asks again, possibly while its first request is being answered.
            Err(error) => match bucket.open_object(&Key::parse(&input.key)?).await {
                Ok(object) if object.metadata.upload == input.upload_id && !input.upload_id.is_empty() => object.attr,
                Err(unknown) if *unknown.code() == S3ErrorCode::InternalError => return Err(unknown),
                _ => return Err(error),
            },
        };
        reply(CompleteMultipartUploadOutput {
            location: Some(request.uri.path().into()),
            bucket: Some(input.bucket),
            key: Some(input.key),
            e_tag: Some(etag(&attr)),
            ..Default::default()
        })
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Reply<AbortMultipartUploadOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        bucket.upload(&input.key, &input.upload_id).await?.abort().await?;
        reply(AbortMultipartUploadOutput::default())
    }

    async fn list_parts(&self, request: S3Request<ListPartsInput>) -> Reply<ListPartsOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        let (after, max) = (input.part_number_marker.unwrap_or(0), limit(input.max_parts)?);
        let mut stored = bucket.upload(&input.key, &input.upload_id).await?.parts().await?;
        stored.retain(|number, _| *number > after);
        let describe = |(number, attr): (&i32, &Attr)| Part {
            part_number: Some(*number),
            size: Some(attr.size as i64),
            e_tag: Some(etag(attr)),
            last_modified: Some(metadata::time(attr.mtime)),
            ..Default::default()
        };
        let parts: Vec<Part> = stored.iter().take(max).map(describe).collect();
        reply(ListPartsOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(input.upload_id),
            max_parts: Some(max as i32),
            is_truncated: Some(stored.len() > max),
            part_number_marker: Some(after),
            next_part_number_marker: parts.last().and_then(|part| part.part_number),
            parts: Some(parts),
            ..Default::default()
        })
    }

    async fn list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> Reply<ListMultipartUploadsOutput> {
        let (bucket, input) = (self.bucket(caller(&request), &request.input.bucket).await?, request.input);
        let [prefix, delimiter, after] =
            [&input.prefix, &input.delimiter, &input.key_marker].map(|text| text.as_deref().unwrap_or_default());
        let (query, encoding) =
            (Query { prefix, delimiter, after, limit: limit(input.max_uploads)? }, input.encoding_type.as_ref());
        let mut items = Vec::new();
        for (key, id, began) in bucket.uploads().await?.into_iter().filter(|(key, ..)| key.starts_with(prefix)) {
            items.push(query.group(&key).map_or((key, Some((id, began))), |group| (group, None)));
        }
        items.dedup();
        let later_id = |upload: &Option<(String, _)>| {
            upload.as_ref().zip(input.upload_id_marker.as_ref()).is_some_and(|((id, _), marker)| id > marker)
        };
        items.retain(|(key, upload)| key.as_str() > after || key == after && later_id(upload));
        let mut output =
            ListMultipartUploadsOutput { is_truncated: Some(items.len() > query.limit), ..Default::default() };
        for (key, upload) in items.into_iter().take(query.limit) {
            let key = Some(encode(&key, encoding));
            (output.next_key_marker, output.next_upload_id_marker) =
                (key.clone(), upload.as_ref().map(|(id, _)| id.clone()));
            match upload {
                None => output.common_prefixes.get_or_insert_default().push(CommonPrefix { prefix: key }),
                Some((id, began)) => {
                    let (upload_id, initiated) = (Some(id), Some(metadata::time(began)));
                    output.uploads.get_or_insert_default().push(MultipartUpload {
                        key,
                        upload_id,
                        initiated,
                        ..Default::default()
                    });
                }
            }
        }
        reply(ListMultipartUploadsOutput {
            max_uploads: Some(query.limit as i32),
            prefix: Some(encode(prefix, encoding)),
            bucket: Some(input.bucket),
            encoding_type: input.encoding_type,
            ..output
        })
    }
}
