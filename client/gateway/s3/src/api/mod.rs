//! The S3 operations: from the types of `s3s` to a [`Bucket`] and back. All others answer `NotImplemented`.

mod convert;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::StatusCode;
use s3s::dto::{self, *};
use s3s::{S3, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};
use weft_client::fs::Fs;
use weft_client::{Attr, Caller, Digest, Kind, Resolved};

use self::convert::{
    Entries, Selection, checksum_type, copy_range, encode, entries, limit, named_source, owner, private, select,
};
use crate::body::Content;
use crate::bucket::{self, Bucket};
use crate::checksum::{Algorithm, Checksums, Declared, with_checksums};
use crate::error::OrS3;
use crate::key::Key;
use crate::list::{MAX_KEYS, Query};
use crate::metadata::{self, Metadata, digest, etag, etag_of, header_map};
use crate::multipart::check_part_number;
use crate::read::{Conditions, Object, check_version};
use crate::repair::overrides;
use crate::write::Precondition;
use crate::{cors, tags};

const DELETE_CONCURRENCY: usize = 16;

pub(crate) struct Api {
    pub(crate) buckets: String,
    /// The gateway's own identity.
    pub(crate) own: Fs,
    /// The relocated files of read-only Iceberg tables.
    pub(crate) views: weft_dataops::RevisionCache,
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

impl Api {
    async fn bucket(&self, caller: S3Result<Caller>, name: &str) -> S3Result<Bucket> {
        Bucket::open(caller?, &self.buckets, name).await
    }

    /// The entry of an object that the user may read.
    async fn entry(
        &self,
        caller: S3Result<Caller>,
        bucket: &str,
        key: &str,
        version: Option<&str>,
    ) -> S3Result<(Bucket, Resolved)> {
        check_version(version)?;
        let bucket = self.bucket(caller, bucket).await?;
        let key = Key::parse(key)?;
        bucket.open_object(&key).await?;

        let entry = bucket.fs.locate(&key.path).await.found()?.ok_or_else(|| s3_error!(NoSuchKey))?;
        Ok((bucket, entry))
    }

    /// Sets or removes an attribute of a bucket.
    async fn configure(
        &self,
        caller: S3Result<Caller>,
        bucket: &str,
        name: &'static str,
        value: Option<Bytes>,
    ) -> S3Result<()> {
        let bucket = self.bucket(caller, bucket).await?;
        bucket.store(&bucket.root().await?, name, value).await
    }

    async fn copy_source(
        &self,
        target: &Bucket,
        source: &CopySource,
        range: Option<&str>,
        conditions: Conditions,
    ) -> S3Result<Object> {
        let CopySource::Bucket { bucket, key, version_id } = source else { return Err(s3_error!(NotImplemented)) };
        check_version(version_id.as_deref())?;

        let bucket = self.bucket(Ok(target.caller.clone()), bucket).await?;
        let mut object = bucket.open_object(&Key::parse(key)?).await?;
        bucket.pin(&mut object, |size| copy_range(range, size).unwrap_or(0..0)).await?;
        object.check(conditions, true).map(|()| object)
    }
}

#[async_trait::async_trait]
impl S3 for Api {
    async fn list_buckets(&self, request: S3Request<ListBucketsInput>) -> Reply<ListBucketsOutput> {
        let caller = caller(&request)?;
        let input = request.input;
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
        reply(CreateBucketOutput { location: Some(format!("/{}", urlencoding::encode(&request.input.bucket))) })
    }

    async fn delete_bucket(&self, request: S3Request<DeleteBucketInput>) -> Reply<DeleteBucketOutput> {
        self.bucket(caller(&request), &request.input.bucket).await?.delete().await?;
        reply(DeleteBucketOutput::default())
    }

    async fn head_bucket(&self, request: S3Request<HeadBucketInput>) -> Reply<HeadBucketOutput> {
        self.bucket(caller(&request), &request.input.bucket).await?.root().await?;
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

    async fn get_bucket_acl(&self, request: S3Request<GetBucketAclInput>) -> Reply<GetBucketAclOutput> {
        let root = self.bucket(caller(&request), &request.input.bucket).await?.root().await?;
        reply(GetBucketAclOutput { owner: owner(root.found.uid.to_string()), grants: private(&root.found) })
    }

    async fn get_object_acl(&self, request: S3Request<GetObjectAclInput>) -> Reply<GetObjectAclOutput> {
        let input = &request.input;
        let (_, entry) = self.entry(caller(&request), &input.bucket, &input.key, input.version_id.as_deref()).await?;
        reply(GetObjectAclOutput {
            owner: owner(entry.found.uid.to_string()),
            grants: private(&entry.found),
            ..Default::default()
        })
    }

    async fn get_bucket_cors(&self, request: S3Request<GetBucketCorsInput>) -> Reply<GetBucketCorsOutput> {
        match cors::read(&self.bucket(caller(&request), &request.input.bucket).await?.fs, "/").await? {
            rules if rules.is_empty() => Err(s3_error!(NoSuchCORSConfiguration)),
            rules => reply(GetBucketCorsOutput { cors_rules: Some(rules) }),
        }
    }

    async fn put_bucket_cors(&self, request: S3Request<PutBucketCorsInput>) -> Reply<PutBucketCorsOutput> {
        let stored = cors::encode(&request.input.cors_configuration)?;
        self.configure(caller(&request), &request.input.bucket, cors::XATTR, Some(stored)).await?;
        reply(PutBucketCorsOutput::default())
    }

    async fn delete_bucket_cors(&self, request: S3Request<DeleteBucketCorsInput>) -> Reply<DeleteBucketCorsOutput> {
        self.configure(caller(&request), &request.input.bucket, cors::XATTR, None).await?;
        reply(DeleteBucketCorsOutput::default())
    }

    async fn get_bucket_tagging(&self, request: S3Request<GetBucketTaggingInput>) -> Reply<GetBucketTaggingOutput> {
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let root = bucket.root().await?;
        match tags::read(&root.volume, bucket.fs.cred(), &root.found).await? {
            tags if tags.is_empty() => Err(s3_error!(NoSuchTagSet)),
            tags => reply(GetBucketTaggingOutput { tag_set: tags::to_set(tags) }),
        }
    }

    async fn put_bucket_tagging(&self, request: S3Request<PutBucketTaggingInput>) -> Reply<PutBucketTaggingOutput> {
        let tags = tags::of_set(request.input.tagging.tag_set.clone(), tags::MAX_OF_BUCKET)?;
        self.configure(caller(&request), &request.input.bucket, tags::XATTR, tags::encode(&tags)).await?;
        reply(PutBucketTaggingOutput::default())
    }

    async fn delete_bucket_tagging(
        &self,
        request: S3Request<DeleteBucketTaggingInput>,
    ) -> Reply<DeleteBucketTaggingOutput> {
        self.configure(caller(&request), &request.input.bucket, tags::XATTR, None).await?;
        reply(DeleteBucketTaggingOutput::default())
    }

    async fn get_object_tagging(&self, request: S3Request<GetObjectTaggingInput>) -> Reply<GetObjectTaggingOutput> {
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        check_version(request.input.version_id.as_deref())?;
        let object = bucket.open_object(&Key::parse(&request.input.key)?).await?;
        reply(GetObjectTaggingOutput { tag_set: tags::to_set(object.metadata.tags), version_id: None })
    }

    async fn put_object_tagging(&self, request: S3Request<PutObjectTaggingInput>) -> Reply<PutObjectTaggingOutput> {
        let input = &request.input;
        let tags = tags::of_set(input.tagging.tag_set.clone(), tags::MAX_OF_OBJECT)?;
        let (bucket, entry) =
            self.entry(caller(&request), &input.bucket, &input.key, input.version_id.as_deref()).await?;
        if entry.found.kind == Kind::Directory && !tags.is_empty() {
            return Err(s3_error!(InvalidArgument, "a key that ends in `/` is a directory, and has no tags"));
        }

        bucket.store(&entry, tags::XATTR, tags::encode(&tags)).await?;
        reply(PutObjectTaggingOutput::default())
    }

    async fn delete_object_tagging(
        &self,
        request: S3Request<DeleteObjectTaggingInput>,
    ) -> Reply<DeleteObjectTaggingOutput> {
        let input = &request.input;
        let (bucket, entry) =
            self.entry(caller(&request), &input.bucket, &input.key, input.version_id.as_deref()).await?;
        bucket.store(&entry, tags::XATTR, None).await?;
        reply(DeleteObjectTaggingOutput::default())
    }

    async fn put_object(&self, mut request: S3Request<PutObjectInput>) -> Reply<PutObjectOutput> {
        let body = request.input.body.take();
        let key = Key::parse(&request.input.key)?;
        let content = Content::of_request(&request, body)?;
        let headers = &request.headers;

        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let (attr, checksums) =
            bucket.put(&key, content, Metadata::of_request(headers)?, &Precondition::of(headers)?).await?;
        Ok(S3Response::with_headers(
            PutObjectOutput { e_tag: Some(etag_of(&attr)), ..Default::default() },
            header_map(&checksums),
        ))
    }

    async fn get_object(&self, request: S3Request<GetObjectInput>) -> Reply<GetObjectOutput> {
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
        check_version(input.version_id.as_deref())?;

        let mut object = bucket.open_for_reading(&input.key, &self.views).await?;
        bucket.pin(&mut object, |size| input.range.map_or(0..size, |range| range.check(size).unwrap_or(0..0))).await?;
        object.check(conditions!(input), false)?;
        let Selection { bytes, content_range, parts_count, mut headers } =
            select(&object, input.range, input.part_number, input.checksum_mode.is_some())?;
        headers.extend(overrides(&request.uri)?);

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
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
        check_version(input.version_id.as_deref())?;

        let object = bucket.open_for_reading(&input.key, &self.views).await?;
        object.check(conditions!(input), false)?;
        let Selection { bytes, content_range, parts_count, mut headers } =
            select(&object, input.range, input.part_number, input.checksum_mode.is_some())?;
        headers.extend(overrides(&request.uri)?);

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
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
        check_version(input.version_id.as_deref())?;
        let object = bucket.open_object(&Key::parse(&input.key)?).await?;

        let sizes = object.metadata.part_sizes();
        let after = input.part_number_marker.unwrap_or(0);
        let max = limit(input.max_parts)?;
        let listed = (1..).zip(&sizes).filter(|(number, _)| *number > after).take(max);
        let parts: Vec<_> = listed
            .map(|(number, size)| ObjectPart {
                part_number: Some(number),
                size: Some(*size as i64),
                ..Default::default()
            })
            .map(|part| {
                let checksums = object.metadata.checksums_of_part(part.part_number.unwrap_or_default());
                with_checksums!(part, checksums)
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

        let checksums = &object.metadata.checksums;
        reply(GetObjectAttributesOutput {
            checksum: checksum_type(checksums)
                .map(|kind| with_checksums!(Checksum { checksum_type: Some(kind), ..Default::default() }, checksums)),
            e_tag: Some(object.etag()),
            last_modified: Some(object.modified()),
            object_parts: (!sizes.is_empty()).then_some(parts),
            object_size: Some(object.attr.size as i64),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            ..Default::default()
        })
    }

    async fn copy_object(&self, request: S3Request<CopyObjectInput>) -> Reply<CopyObjectOutput> {
        let input = &request.input;
        let headers = &request.headers;
        let bucket = self.bucket(caller(&request), &input.bucket).await?;
        let key = Key::parse(&input.key)?;
        let named = named_source(&input.copy_source, &request.extensions);
        let source = self.copy_source(&bucket, &named, None, conditions!(source input)).await?;

        let mut metadata = source.metadata.clone();
        metadata.upload.clear();
        if input.tagging_directive.as_ref().is_some_and(|directive| directive.as_str() == TaggingDirective::REPLACE) {
            metadata.tags = tags::of_request(headers)?;
        }
        if let Some(algorithm) = Algorithm::asked(headers)? {
            metadata.checksums = source.checksum(0..source.attr.size, algorithm).await?;
            metadata.part_checksums.clear();
        }
        if input.metadata_directive.as_ref().is_some_and(|directive| directive.as_str() == MetadataDirective::REPLACE) {
            metadata.headers = Metadata::of_request(headers)?.headers;
        } else if matches!(&named, CopySource::Bucket { bucket, key, .. } if **bucket == input.bucket && **key == input.key)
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
            checksum_type: checksum_type(&metadata.checksums),
            ..Default::default()
        };
        let result = with_checksums!(result, metadata.checksums);
        reply(CopyObjectOutput { copy_object_result: Some(result), ..Default::default() })
    }

    async fn delete_object(&self, request: S3Request<DeleteObjectInput>) -> Reply<DeleteObjectOutput> {
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
        check_version(input.version_id.as_deref())?;

        let condition = Precondition {
            if_match: input.if_match,
            size: input.if_match_size,
            modified: input.if_match_last_modified_time,
            if_none_match: None,
        };
        let key = Key::parse(&input.key)?;
        bucket.check_unused(&key, &self.views).await?;
        bucket.remove(&key, &condition).await?;
        Ok(S3Response::with_status(DeleteObjectOutput::default(), StatusCode::NO_CONTENT))
    }

    async fn delete_objects(&self, request: S3Request<DeleteObjectsInput>) -> Reply<DeleteObjectsOutput> {
        let bucket = &self.bucket(caller(&request), &request.input.bucket).await?;
        let Delete { objects, quiet } = request.input.delete;
        if objects.len() > MAX_KEYS {
            return Err(s3_error!(MalformedXML, "one request deletes at most {MAX_KEYS} keys"));
        }

        let remove = |object: ObjectIdentifier| async move {
            let ObjectIdentifier { key, version_id, e_tag, size, last_modified_time: modified } = object;
            let if_match =
                e_tag.map(|etag| if etag.value() == "*" { ETagCondition::Any } else { ETagCondition::ETag(etag) });
            let removed = async {
                check_version(version_id.as_deref())?;
                let key = Key::parse(&key)?;
                bucket.check_unused(&key, &self.views).await?;
                bucket.remove(&key, &Precondition { if_match, size, modified, if_none_match: None }).await
            };
            (removed.await, Some(key), version_id)
        };

        let mut results = stream::iter(objects).map(remove).buffered(DELETE_CONCURRENCY);
        let mut deleted = Vec::new();
        let mut errors = Vec::new();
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
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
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
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;

        let decode = |token: &String| {
            let key = URL_SAFE_NO_PAD.decode(token).ok().and_then(|key| String::from_utf8(key).ok());
            key.ok_or_else(|| s3_error!(InvalidArgument, "the continuation token is not one of this server"))
        };
        let after = input.continuation_token.as_ref().map(decode).transpose()?.max(input.start_after.clone());

        let encoding = input.encoding_type.as_ref();
        let owners = input.fetch_owner == Some(true);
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
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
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
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;

        let declared = Declared::of(&request.headers)?;
        let metadata = Metadata::of_request(&request.headers)?;
        let id = bucket.begin_upload(&self.own, &Key::parse(&input.key)?, metadata, declared).await?;

        reply(CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(id),
            checksum_algorithm: declared.map(|declared| ChecksumAlgorithm::from_static(declared.algorithm.name())),
            checksum_type: declared.map(|declared| ChecksumType::from_static(declared.type_name())),
            ..Default::default()
        })
    }

    async fn upload_part(&self, mut request: S3Request<UploadPartInput>) -> Reply<UploadPartOutput> {
        let body = request.input.body.take();
        let mut content = Content::of_request(&request, body)?;
        let input = &request.input;
        check_part_number(input.part_number)?;

        let bucket = self.bucket(caller(&request), &input.bucket).await?;
        let upload = bucket.upload(&input.key, &input.upload_id).await?;
        if let Some(declared) = upload.declared {
            content.verifier.add(declared.algorithm);
        }

        let unnamed = bucket.receive(&upload.scratch_key(), &mut content).await?;
        let (sum, checksums) = content.finish()?;
        let attr = upload
            .put_part(input.part_number, &unnamed, Some(Digest::Md5 { sum, parts: 0 }), checksums.clone())
            .await?;

        Ok(S3Response::with_headers(
            UploadPartOutput { e_tag: Some(etag(&attr)), ..Default::default() },
            header_map(&checksums),
        ))
    }

    async fn upload_part_copy(&self, request: S3Request<UploadPartCopyInput>) -> Reply<UploadPartCopyOutput> {
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
        check_part_number(input.part_number)?;
        let upload = bucket.upload(&input.key, &input.upload_id).await?;

        let named = named_source(&input.copy_source, &request.extensions);
        let asked = input.copy_source_range.as_deref();
        let source = self.copy_source(&bucket, &named, asked, conditions!(source input)).await?;

        let range = copy_range(asked, source.attr.size)?;
        let whole = digest(&source.attr).filter(|_| range == (0..source.attr.size));
        let checksums = match upload.declared {
            Some(declared) => source.checksum(range.clone(), declared.algorithm).await?,
            None => Checksums::new(),
        };

        let copy = bucket.copy_of(&upload.scratch_key(), &source, range).await?;
        let attr = upload.put_part(input.part_number, &copy, whole, checksums.clone()).await?;

        let result = CopyPartResult {
            e_tag: Some(etag(&attr)),
            last_modified: Some(metadata::time(attr.mtime)),
            ..Default::default()
        };
        reply(UploadPartCopyOutput { copy_part_result: Some(with_checksums!(result, checksums)), ..Default::default() })
    }

    async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> Reply<CompleteMultipartUploadOutput> {
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
        let listed = input.multipart_upload.and_then(|upload| upload.parts).unwrap_or_default();

        let completed = async {
            bucket.upload(&input.key, &input.upload_id).await?.complete(&self.own, &listed, &request.headers).await
        };
        let (attr, checksums) = match completed.await {
            Ok(completed) => completed,
            // A client that lost the response asks again, possibly while its first request is being answered.
            Err(error) => match bucket.open_object(&Key::parse(&input.key)?).await {
                Ok(object) if object.metadata.upload == input.upload_id && !input.upload_id.is_empty() => {
                    // The first may have been killed before it had removed the upload.
                    if let Ok(upload) = bucket.upload(&input.key, &input.upload_id).await {
                        upload.clean_up(&self.own).await;
                    }
                    (object.attr, object.metadata.checksums)
                }
                Err(unknown) if *unknown.code() == S3ErrorCode::InternalError => return Err(unknown),
                _ => return Err(error),
            },
        };

        let output = CompleteMultipartUploadOutput {
            checksum_type: checksum_type(&checksums),
            location: Some(request.uri.path().into()),
            bucket: Some(input.bucket),
            key: Some(input.key),
            e_tag: Some(etag(&attr)),
            ..Default::default()
        };
        reply(with_checksums!(output, checksums))
    }

    async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> Reply<AbortMultipartUploadOutput> {
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
        bucket.upload(&input.key, &input.upload_id).await?.abort(&self.own).await?;
        reply(AbortMultipartUploadOutput::default())
    }

    async fn list_parts(&self, request: S3Request<ListPartsInput>) -> Reply<ListPartsOutput> {
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;
        let after = input.part_number_marker.unwrap_or(0);
        let max = limit(input.max_parts)?;

        let id = input.upload_id.clone();
        let upload = bucket.upload(&input.key, &id).await?;
        let mut stored = upload.parts().await?;
        stored.retain(|number, _| *number > after);

        let mut parts = Vec::new();
        for (number, part) in stored.iter().take(max) {
            let attr = &part.attr;
            // Clients send back what they are shown, and S3 shows checksums only for an upload that was begun with one.
            let checksums = if upload.declared.is_some() { upload.checksums_of(part).await? } else { Checksums::new() };
            let part = Part {
                part_number: Some(*number),
                size: Some(attr.size as i64),
                e_tag: Some(etag(attr)),
                last_modified: Some(metadata::time(attr.mtime)),
                ..Default::default()
            };
            parts.push(with_checksums!(part, checksums));
        }

        reply(ListPartsOutput {
            checksum_algorithm: upload
                .declared
                .map(|declared| ChecksumAlgorithm::from_static(declared.algorithm.name())),
            checksum_type: upload.declared.map(|declared| ChecksumType::from_static(declared.type_name())),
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
        let bucket = self.bucket(caller(&request), &request.input.bucket).await?;
        let input = request.input;

        let [prefix, delimiter, after] =
            [&input.prefix, &input.delimiter, &input.key_marker].map(|text| text.as_deref().unwrap_or_default());
        let query = Query { prefix, delimiter, after, limit: limit(input.max_uploads)? };
        let encoding = input.encoding_type.as_ref();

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
                    let upload_id = Some(id);
                    let initiated = Some(metadata::time(began));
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
