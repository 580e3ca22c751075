//! Requests that S3 accepts and `s3s` would refuse or misread.
//!
//! `s3s` verifies a signature and parses the request in one call, and a signed request cannot be changed before that. So
//! such a request passes through it twice: a custom route takes it once it is verified, and it comes back repaired,
//! without its signature and with [`Verified`]. All other requests pass once.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, header};
use parking_lot::Mutex;
use s3s::dto::{Range, Timestamp, TimestampFormat};
use s3s::route::S3Route;
use s3s::{Body, S3Request, S3Response, S3Result, s3_error};
use time::format_description::well_known::Rfc2822;

use crate::checks::{MAX_XML_BYTES, header_value, parameters};
use crate::checksum::Algorithm;
use crate::metadata::{HEADERS, RAW_PREFIX, YEAR_10000, is_stored};
use crate::xml;

const COPY_SOURCE: &str = "x-amz-copy-source";
/// A name that Amazon's rules allow.
const STAND_IN: &str = "source";
const DATES: [&str; 4] = [
    "if-modified-since",
    "if-unmodified-since",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-unmodified-since",
];
/// The parameters of a query that belong to its signature, in lower case.
const SIGNATURE: [&str; 12] = [
    "awsaccesskeyid",
    "expires",
    "signature",
    "x-amz-algorithm",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-signedheaders",
    "x-amz-user-agent",
];

/// The access key whose signature the request had.
#[derive(Clone)]
pub(crate) struct Verified(pub(crate) String);

/// The bucket to copy from, if the header has a stand-in for it.
#[derive(Clone)]
pub(crate) struct SourceBucket(pub(crate) String);

/// In the first response: the request to make instead.
#[derive(Clone)]
pub(crate) struct Again(Arc<Mutex<Option<Request<Body>>>>);

impl Again {
    pub(crate) fn take(self) -> Option<Request<Body>> {
        self.0.lock().take()
    }
}

pub(crate) struct Repair;

#[async_trait::async_trait]
impl S3Route for Repair {
    fn is_match(&self, method: &Method, uri: &Uri, headers: &HeaderMap, extensions: &mut Extensions) -> bool {
        extensions.get::<Verified>().is_none()
            && (has_xml(method, uri) || query_headers(uri).next().is_some() || needs_repair(headers))
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let S3Request {
            input: mut body, method, uri, mut headers, mut extensions, credentials, trailing_headers, ..
        } = request;
        extensions.insert(Verified(credentials.ok_or_else(|| s3_error!(AccessDenied))?.access_key));
        trailing_headers.map(|trailers| extensions.insert(trailers));

        // A signature of version 2 does not cover the query.
        if !is_presigned_v2(&uri) {
            add_query_headers(&uri, &mut headers);
        }
        let mut headers = repaired(headers, &mut extensions);
        headers.remove(header::AUTHORIZATION);

        if has_xml(&method, &uri) {
            let plain = xml::without_cdata(&read_xml(&mut body).await?);
            headers.insert(header::CONTENT_LENGTH, plain.len().into());
            body = plain.into();
        }

        let mut again = Request::new(body);
        *again.method_mut() = method;
        *again.uri_mut() = without_signature(&uri)?;
        *again.headers_mut() = headers;
        *again.extensions_mut() = extensions;

        let mut response = S3Response::new(Body::empty());
        response.extensions.insert(Again(Arc::new(Mutex::new(Some(again)))));
        Ok(response)
    }
}

async fn read_xml(body: &mut Body) -> S3Result<bytes::Bytes> {
    use http_body_util::{BodyExt, LengthLimitError, Limited};
    match Limited::new(body, MAX_XML_BYTES).collect().await {
        Ok(all) => Ok(all.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(s3_error!(MaxMessageLengthExceeded, "an XML body is at most 4 MiB"))
        }
        Err(error) => Err(s3_error!(IncompleteBody, "the body is incomplete or does not match its signature: {error}")),
    }
}

fn has_xml(method: &Method, uri: &Uri) -> bool {
    let has = |names: [&str; 2]| parameters(uri).any(|(name, _)| names.contains(&name.as_str()));
    method == Method::POST && has(["delete", "uploadId"]) || method == Method::PUT && has(["tagging", "cors"])
}

/// As `s3s` decides it.
pub(crate) fn is_presigned_v2(uri: &Uri) -> bool {
    parameters(uri).any(|(name, _)| name == "Signature")
}

/// The headers that the `response-*` parameters of a download ask for.
pub(crate) fn overrides(uri: &Uri) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in parameters(uri) {
        if let Some(header) = HEADERS.into_iter().find(|header| name.strip_prefix("response-") == Some(header)) {
            headers.insert(header, header_value(&name, &value)?);
        }
    }
    Ok(headers)
}

/// The headers that a presigned URL has in its query.
fn query_headers(uri: &Uri) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
    parameters(uri).filter_map(|(name, value)| {
        let name = name.to_ascii_lowercase();
        let is_header = name.starts_with("x-amz-") || HEADERS.contains(&name.as_str());
        // The JavaScript SDK signs the checksum of the body that it does not have.
        let is_placeholder =
            Algorithm::of_header(&name).is_some_and(|known| known.is_ok_and(|known| known.of_nothing() == value));

        let is_wanted = is_header && !is_placeholder && !SIGNATURE.contains(&name.as_str());
        Some((name.parse().ok().filter(|_| is_wanted)?, HeaderValue::from_bytes(value.as_bytes()).ok()?))
    })
}

/// The query is signed in any case, so its `x-amz-*` values take precedence.
pub(crate) fn add_query_headers(uri: &Uri, headers: &mut HeaderMap) {
    for (name, value) in query_headers(uri) {
        if name.as_str().starts_with("x-amz-") || !headers.contains_key(&name) {
            headers.insert(name, value);
        }
    }
}

/// Version 2 of a presigned URL signs the token of a temporary key as a header.
pub(crate) fn add_session_token(uri: &Uri, headers: &mut HeaderMap) {
    const NAME: &str = "x-amz-security-token";
    let token = parameters(uri).find(|(name, _)| name.eq_ignore_ascii_case(NAME));
    if let Some(value) = token.and_then(|(_, value)| HeaderValue::from_bytes(value.as_bytes()).ok()) {
        headers.insert(NAME, value);
    }
}

fn without_signature(uri: &Uri) -> S3Result<Uri> {
    let is_kept = |pair: &&str| {
        let name = form_urlencoded::parse(pair.as_bytes()).next().unwrap_or_default().0;
        !SIGNATURE.contains(&name.to_ascii_lowercase().as_str())
    };
    let query: Vec<&str> = uri.query().unwrap_or_default().split('&').filter(is_kept).collect();
    format!("{}?{}", uri.path(), query.join("&")).parse().map_err(|_| s3_error!(InvalidURI))
}

/// What happens to a header.
#[derive(Debug, PartialEq, Eq)]
enum Fix {
    /// As HTTP asks for a date or a range that a server does not understand.
    Drop,
    Replace(String),
    /// It is only stored, so `s3s` need not understand it.
    Hide,
    /// With the bucket and the new value.
    Source(String, String),
}

fn needs_repair(headers: &HeaderMap) -> bool {
    headers.iter().any(|(name, value)| fix(name.as_str(), value).is_some())
}

fn fix(name: &str, value: &HeaderValue) -> Option<Fix> {
    let text = || String::from_utf8_lossy(value.as_bytes());
    let is_date = || Timestamp::parse(TimestampFormat::HttpDate, &text()).is_ok();
    match name {
        "range" => Range::parse(&text()).is_err().then_some(Fix::Drop),
        "expires" => (!is_date()).then_some(Fix::Hide),
        COPY_SOURCE => copy_source(&text()),
        _ if DATES.contains(&name) && !is_date() => {
            Some(parse_date(&text()).map_or(Fix::Drop, |date| Fix::Replace(httpdate::fmt_http_date(date))))
        }
        _ => (is_stored(name) && !value.as_bytes().is_ascii()).then_some(Fix::Hide),
    }
}

fn copy_source(value: &str) -> Option<Fix> {
    let (path, version) = value.split_once("?versionId=").unwrap_or((value, ""));
    let path = urlencoding::decode(path).ok()?;
    let (bucket, key) = path.strip_prefix('/').unwrap_or(&path).split_once('/')?;
    if bucket.starts_with("arn:")
        || s3s::path::check_bucket_name(bucket) && value.is_ascii() && !value.ends_with("?versionId=")
    {
        return None;
    }

    let version = if version.is_empty() { String::new() } else { format!("?versionId={version}") };
    Some(Fix::Source(bucket.into(), format!("{STAND_IN}/{}{version}", urlencoding::encode(key))))
}

/// The three forms of HTTP, that of mail, and that of ISO 8601.
pub(crate) fn parse_date(text: &str) -> Option<SystemTime> {
    let other = time::OffsetDateTime::parse(&text.replace(" UTC", " GMT"), &Rfc2822).ok();
    let other = other.or_else(|| Timestamp::parse(TimestampFormat::DateTime, text).ok().map(Into::into));
    let other = other
        .map(|time| UNIX_EPOCH + Duration::from_secs(time.unix_timestamp().clamp(0, YEAR_10000 - 1).unsigned_abs()));
    httpdate::parse_http_date(text).ok().or(other)
}

fn repaired(headers: HeaderMap, extensions: &mut Extensions) -> HeaderMap {
    let mut repaired = HeaderMap::new();
    for (name, value) in &headers {
        let new = match fix(name.as_str(), value) {
            None => Some((name.clone(), value.clone())),
            Some(Fix::Drop) => None,
            Some(Fix::Replace(text)) => text.try_into().ok().map(|value| (name.clone(), value)),
            Some(Fix::Hide) => format!("{RAW_PREFIX}{name}").parse().ok().map(|name| (name, value.clone())),
            Some(Fix::Source(bucket, text)) => {
                extensions.insert(SourceBucket(bucket));
                // Without the header, the copy would be a PUT of nothing.
                Some((name.clone(), text.try_into().unwrap_or_else(|_| value.clone())))
            }
        };
        repaired.extend(new);
    }
    repaired
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fix_of(name: &str, value: &str) -> Option<Fix> {
        fix(name, &HeaderValue::from_bytes(value.as_bytes()).unwrap())
    }

    #[test]
    fn a_date_counts_in_any_usual_form() {
        let usual = "Sun, 06 Nov 1994 08:49:37 GMT";
        let others = [
            "Sun, 6 Nov 1994 08:49:37 GMT",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
            "Sun, 06 Nov 1994 09:49:37 +0100",
            "Sun, 06 Nov 1994 08:49:37 UTC",
            "1994-11-06T08:49:37Z",
        ];
        for other in others {
            assert_eq!(fix_of("if-modified-since", other), Some(Fix::Replace(usual.into())), "{other}");
        }
        assert_eq!((fix_of("if-modified-since", usual), fix_of("if-modified-since", "soon")), (None, Some(Fix::Drop)));
    }

    #[test]
    fn any_bucket_can_be_copied_from() {
        assert_eq!(
            fix_of(COPY_SOURCE, "/raw_data/a%20b/c"),
            Some(Fix::Source("raw_data".into(), "source/a%20b%2Fc".into()))
        );
        assert_eq!(fix_of(COPY_SOURCE, "lake/a?versionId=null"), None);
    }

    #[test]
    fn the_query_gives_headers_but_not_the_checksum_of_nothing() {
        let uri =
            "/b/k?X-Amz-Date=1&x-amz-meta-a=b%20c&x-amz-checksum-crc32=AAAAAA%3D%3D&Cache-Control=no&x-id=PutObject";
        let uri: Uri = uri.parse().unwrap();
        let headers: Vec<_> =
            query_headers(&uri).map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();

        assert_eq!(headers, ["x-amz-meta-a: b c", "cache-control: no"]);
        assert!(without_signature(&uri).unwrap().query().unwrap().starts_with("x-amz-meta-a"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_repaired_header_needs_no_second_repair(
            name in prop::sample::select(vec!["range", "expires", "if-modified-since", COPY_SOURCE, "content-type"]),
            value in "([a/%é_]|%2F|bytes=0-1|,|\\?versionId=){1,6}|(0001|1969|9999)-12-31T23:59:59(Z|-23:00)",
        ) {
            let headers = HeaderMap::from_iter([(HeaderName::from_static(name), value.into_bytes().try_into().unwrap())]);
            let repaired = repaired(headers, &mut Extensions::new());
            prop_assert!(name == COPY_SOURCE && repaired.contains_key(name) || !needs_repair(&repaired));
        }
    }
}
