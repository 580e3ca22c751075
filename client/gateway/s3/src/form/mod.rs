//! Uploads from a browser's form. `s3s` would hold the file in memory, and refuse a policy that is older than 15 minutes.

mod policy;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use futures::{StreamExt, TryStreamExt};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use http_body_util::BodyExt;
use multer::{Field, Multipart};
use s3s::dto::{PostResponse, Tagging};
use s3s::{Body, HttpResponse, S3Error, S3Result, StdError, s3_error};
use weft_client::Identities;

use self::policy::{Fields, required};
use crate::body::{Content, text};
use crate::bucket::Bucket;
use crate::error::of_valid_key;
use crate::key::Key;
use crate::metadata::{Metadata, etag_of, header_map, is_stored};
use crate::write::Precondition;
use crate::{checks, tags, xml};

const MAX_FIELD_BYTES: usize = 64 << 10;
/// What is read before the signature is verified: the fields, and what arrives with them.
const MAX_UNVERIFIED_BYTES: usize = 4 << 20;

pub(crate) fn is_form(request: &Parts) -> bool {
    let kind = || text(&request.headers, "content-type").unwrap_or_default().to_ascii_lowercase();
    request.method == Method::POST && kind().starts_with("multipart/form-data")
}

/// Stores the form's file in the bucket `name` of the directory `buckets`.
pub(crate) async fn upload(
    identities: &Identities,
    buckets: &str,
    name: &str,
    request: &Parts,
    body: Body,
) -> S3Result<HttpResponse> {
    let is_verified = Arc::new(AtomicBool::new(false));
    let boundary =
        multer::parse_boundary(text(&request.headers, "content-type").unwrap_or_default()).map_err(malformed)?;
    let mut form = Multipart::new(limited(body, is_verified.clone()), boundary);
    let (mut fields, file) = read_fields(&mut form).await?;

    let key = required(&fields, "key")?.replace("${filename}", base_name(file.file_name().unwrap_or_default()));
    fields.insert("key".into(), key.clone());
    fields.insert("bucket".into(), name.into());

    let access_key = policy::access_key(&fields)?;
    policy::verify_signature(&fields, &of_valid_key(identities.secret(access_key).await)?)?;
    let sizes = policy::check(&fields, SystemTime::now().into())?;
    is_verified.store(true, Ordering::Relaxed);

    if key.len() > checks::MAX_KEY_BYTES {
        return Err(s3_error!(KeyTooLongError));
    }
    let headers = as_headers(&fields)?;
    checks::supported(&headers)?;
    let mut metadata = Metadata::of_request(&headers)?;
    if let Some(tagging) = fields.get("tagging") {
        metadata.tags = tags::of_set(xml::decode::<Tagging>(tagging.as_bytes())?.tag_set, tags::MAX_OF_OBJECT)?;
    }

    let address = request.extensions.get::<std::net::IpAddr>().copied();
    let bucket =
        Bucket::open(of_valid_key(identities.caller_via(access_key, "s3", address).await)?, buckets, name).await?;
    let content = Content::new(&headers, &request.extensions, file.err_into().boxed())?.within(sizes);
    let (attr, checksums) = bucket.put(&Key::parse(&key)?, content, metadata, &Precondition::default()).await?;

    let mut response = answer(&fields, name, &key, &format!("\"{}\"", etag_of(&attr).value()))?;
    response.headers_mut().extend(header_map(&checksums));
    Ok(response)
}

fn limited(
    body: Body,
    is_verified: Arc<AtomicBool>,
) -> impl futures::Stream<Item = Result<bytes::Bytes, StdError>> + Send {
    let mut read = 0;
    body.into_data_stream().map(move |piece| {
        read += piece.as_ref().map_or(0, |piece| piece.len());
        match read <= MAX_UNVERIFIED_BYTES || is_verified.load(Ordering::Relaxed) {
            true => piece,
            false => Err("there is too much before the file".into()),
        }
    })
}

/// As in S3, whatever follows the file is ignored.
async fn read_fields(form: &mut Multipart<'static>) -> S3Result<(Fields, Field<'static>)> {
    let mut fields = Fields::new();
    let mut bytes = 0;
    while let Some(field) = form.next_field().await.map_err(malformed)? {
        let name = field.name().unwrap_or_default().to_lowercase();
        if name == "file" {
            return Ok((fields, field));
        }

        let value = field.bytes().await.map_err(malformed)?;
        bytes += name.len() + value.len();
        if bytes > MAX_FIELD_BYTES {
            return Err(s3_error!(MaxPostPreDataLengthExceededError, "the fields before the file have at most 64 KiB"));
        }

        let value =
            String::from_utf8(value.into()).map_err(|_| s3_error!(InvalidArgument, "the field {name} is not UTF-8"))?;
        if fields.insert(name, value).is_some() {
            return Err(s3_error!(InvalidArgument, "a field of the form is given twice"));
        }
    }
    Err(s3_error!(InvalidArgument, "the form has no field named file"))
}

/// Some browsers send a whole path.
fn base_name(path: &str) -> &str {
    path.rsplit(['/', '\\']).next().unwrap_or(path)
}

fn as_headers(fields: &Fields) -> S3Result<HeaderMap> {
    let is_header = |name: &str| is_stored(name) || name == "content-md5" || name.starts_with("x-amz-");
    let convert = |(name, value): (&String, &String)| {
        let header = HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        header.ok_or_else(|| s3_error!(InvalidArgument, "the field {name} cannot be a header"))
    };
    fields.iter().filter(|(name, _)| is_header(name)).map(convert).collect()
}

/// What the form asks for: a redirection, or the status 200, 201 or 204.
fn answer(fields: &Fields, bucket: &str, key: &str, etag: &str) -> S3Result<HttpResponse> {
    let path = format!("/{}/{}", urlencoding::encode(bucket), urlencoding::encode(key).replace("%2F", "/"));
    let redirect = fields.get("success_action_redirect").or(fields.get("redirect"));
    let redirect = redirect.filter(|url| url.starts_with("http://") || url.starts_with("https://"));
    let redirect = redirect.and_then(|url| {
        let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("bucket", bucket), ("key", key), ("etag", etag)])
            .finish();
        let location = format!("{url}{}{query}{fragment}", if url.contains('?') { '&' } else { '?' });
        HeaderValue::from_bytes(location.as_bytes()).ok()
    });

    let mut response = HttpResponse::new(Body::empty());
    *response.status_mut() = match fields.get("success_action_status").map(String::as_str) {
        _ if redirect.is_some() => StatusCode::SEE_OTHER,
        Some("200") => StatusCode::OK,
        Some("201") => StatusCode::CREATED,
        _ => StatusCode::NO_CONTENT,
    };
    if response.status() == StatusCode::CREATED {
        *response.body_mut() = xml::encode(&PostResponse { location: &path, bucket, key, etag })?.into();
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    }

    response.headers_mut().extend(etag.parse().ok().map(|etag| (header::ETAG, etag)));
    response.headers_mut().extend(redirect.or(path.parse().ok()).map(|location| (header::LOCATION, location)));
    Ok(response)
}

fn malformed(error: multer::Error) -> S3Error {
    s3_error!(MalformedPOSTRequest, "the form is malformed: {error}")
}
