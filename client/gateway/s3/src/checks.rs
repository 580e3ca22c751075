//! The checks of a request that `s3s` leaves to its user. Pure.

use http::{HeaderMap, HeaderValue, Method, Uri, header};
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};

use crate::metadata::is_stored;

const MAX_PRESIGNED_S: u64 = 7 * 86_400;
pub(crate) const MAX_KEY_BYTES: usize = 1024;
/// Enough for 10,000 parts with their checksums.
pub(crate) const MAX_XML_BYTES: usize = 4 << 20;

/// Headers that ask for something that is not done. Ignoring them would break a promise.
const UNSUPPORTED: [&str; 7] = [
    "x-amz-bucket-object-lock-enabled",
    "x-amz-copy-source-server-side-encryption",
    "x-amz-grant-",
    "x-amz-object-lock-",
    "x-amz-server-side-encryption",
    "x-amz-website-redirect-location",
    "x-amz-write-offset-bytes",
];

/// The decoded parameters of a query.
pub(crate) fn parameters(uri: &Uri) -> impl Iterator<Item = (String, String)> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned()
}

/// The value of a parameter that stands for a header. It may have any letters.
pub(crate) fn header_value(name: &str, value: &str) -> S3Result<HeaderValue> {
    HeaderValue::from_bytes(value.as_bytes()).map_err(|_| s3_error!(InvalidArgument, "{name} is not a header value"))
}

/// Before the signature is verified, and before any of the body is read.
pub(crate) fn before_signature(method: &Method, uri: &Uri, headers: &HeaderMap) -> S3Result<()> {
    let text = |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes())).unwrap_or_default();
    // `s3s` would take it for a form.
    if method == Method::POST && text(header::CONTENT_TYPE).to_ascii_lowercase().contains("multipart/form-data") {
        return Err(s3_error!(MethodNotAllowed, "a form is posted to a bucket, and has the key as a field"));
    }

    let authorization = text(header::AUTHORIZATION);
    if authorization.starts_with("AWS ") {
        return Err(s3_error!(NotImplemented, "signature version 2 is accepted only in presigned URLs: use version 4"));
    }
    if let Some((_, signed)) = authorization.split_once("SignedHeaders=") {
        check_signed(signed.split(',').next().unwrap_or_default(), headers)?;
    }
    for (name, value) in parameters(uri) {
        match name.as_str() {
            "X-Amz-SignedHeaders" => check_signed(&value, headers)?,
            "X-Amz-Expires" if !value.parse().is_ok_and(|seconds: u64| seconds <= MAX_PRESIGNED_S) => {
                return Err(s3_error!(AccessDenied, "a presigned URL is valid for at most 7 days"));
            }
            _ if is_stored(&name.to_ascii_lowercase()) => drop(header_value(&name, &value)?),
            _ => {}
        }
    }
    Ok(())
}

/// An unsigned `x-amz-copy-source` would turn a presigned upload into a copy of any object.
fn check_signed(signed: &str, headers: &HeaderMap) -> S3Result<()> {
    let mut needed =
        headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-") || *name == "host");
    match needed.find(|name| *name != "x-amz-content-sha256" && !signed.split(';').any(|signed| signed.trim() == *name))
    {
        Some(name) => Err(s3_error!(AccessDenied, "the header {name} is not signed")),
        None => Ok(()),
    }
}

/// A signature's time may be in `Date`, but `s3s` reads only `x-amz-date`. Returns the value that it lacks.
pub(crate) fn amz_date(headers: &HeaderMap) -> Option<HeaderValue> {
    let date = headers.get(header::DATE).filter(|_| !headers.contains_key("x-amz-date"))?.to_str().ok()?;
    let mut iso = Vec::new();
    Timestamp::from(crate::repair::parse_date(date)?).format(TimestampFormat::DateTime, &mut iso).ok()?;
    let compact: Vec<u8> = iso.into_iter().take(19).filter(u8::is_ascii_alphanumeric).chain(*b"Z").collect();
    compact.try_into().ok()
}

/// Refuses headers that would be ignored.
pub(crate) fn supported(headers: &HeaderMap) -> S3Result<()> {
    for (name, value) in headers {
        let refused = UNSUPPORTED.iter().any(|prefix| name.as_str().starts_with(prefix));
        if refused && !value.is_empty() && !value.as_bytes().eq_ignore_ascii_case(b"false") {
            return Err(s3_error!(NotImplemented, "the header {name} is not supported"));
        }
    }
    Ok(())
}

/// Once the operation is known.
pub(crate) fn before_operation(operation: &str, uri: &Uri, headers: &HeaderMap) -> S3Result<()> {
    supported(headers)?;
    let length = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length > Some(MAX_XML_BYTES as u64) && !["PutObject", "UploadPart"].contains(&operation) {
        return Err(s3_error!(MaxMessageLengthExceeded, "an XML body is at most 4 MiB"));
    }

    // An unknown subresource is routed like none, and would replace or delete the object itself.
    if ["PutObject", "CopyObject", "DeleteObject", "CreateBucket", "DeleteBucket"].contains(&operation) {
        let is_subresource = |(name, value): &(String, String)| {
            let may_be_empty = name == "versionId" || name.contains('-');
            ["partNumber", "uploadId"].contains(&name.as_str()) || value.is_empty() && !may_be_empty
        };
        if let Some((name, _)) = parameters(uri).find(is_subresource) {
            return Err(s3_error!(NotImplemented, "the subresource {name} is not supported"));
        }
    }
    Ok(())
}

/// The bucket of a request, and whether it also names a key.
pub(crate) fn bucket_of(uri: &Uri, headers: &HeaderMap, domain: Option<&str>) -> Option<(String, bool)> {
    let path = urlencoding::decode(uri.path().trim_start_matches('/')).ok()?;
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let in_host = host.zip(domain).and_then(|(host, domain)| bucket_of_host(host, domain));

    let (bucket, key) = in_host.map_or(path.split_once('/').unwrap_or((&path, "")), |bucket| (bucket, &path));
    crate::bucket::is_name(bucket).then(|| (bucket.into(), !key.is_empty()))
}

/// The bucket in `BUCKET.DOMAIN`, with or without a port.
pub(crate) fn bucket_of_host<'a>(host: &'a str, domain: &str) -> Option<&'a str> {
    let without_port = |name: &str| name.rsplit_once(':').map_or(name.len(), |(name, _)| name.len());
    let host = &host[..without_port(host)];
    let domain = &domain[..without_port(domain)];
    let (bucket, rest) = host.split_at_checked(host.len().checked_sub(domain.len())?)?;
    bucket.strip_suffix('.').filter(|_| rest.eq_ignore_ascii_case(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(names: &[&'static str]) -> HeaderMap {
        names
            .iter()
            .map(|name| (header::HeaderName::from_static(name), header::HeaderValue::from_static("x")))
            .collect()
    }

    #[test]
    fn amz_headers_must_be_signed() {
        let check = |query: &str, names| {
            before_signature(&Method::PUT, &format!("/b/k?{query}").parse().unwrap(), &headers(names))
        };
        assert!(check("X-Amz-SignedHeaders=host%3Bx-amz-meta-a", &["host", "x-amz-meta-a", "content-type"]).is_ok());
        assert!(check("X-Amz-SignedHeaders=host", &["host", "x-amz-copy-source"]).is_err());
        assert!(check("X-Amz-%53ignedHeaders=host", &["x-amz-copy-source"]).is_err());
        assert!(check("X-Amz-Expires=604801", &[]).is_err());
    }

    #[test]
    fn metadata_in_a_query_must_fit_a_header() {
        let check = |uri: &str| before_signature(&Method::PUT, &uri.parse().unwrap(), &HeaderMap::new());
        assert!(check("/b/k?x-amz-meta-note=%C3%A9&prefix=a%0Ab").is_ok());
        assert!(check("/b/k?x-amz-meta-note=a%0Ab").is_err());
    }

    #[test]
    fn an_unknown_subresource_is_not_a_change_of_the_object() {
        let check =
            |query: &str| before_operation("PutObject", &format!("/b/k?{query}").parse().unwrap(), &HeaderMap::new());
        assert!(check("x-id=PutObject&X-Amz-Signature=1&x-user=ada&trace=1&Content-Type=&versionId=").is_ok());
        assert!(check("renameObject").is_err() && check("partNumber=1").is_err());
    }

    #[test]
    fn the_date_header_stands_in_for_amz_date() {
        let date = HeaderValue::from_static("Sun, 06 Dec 2026 07:36:01 -0000");
        assert_eq!(amz_date(&HeaderMap::from_iter([(header::DATE, date)])).unwrap(), "20261206T073601Z");
        assert_eq!(amz_date(&headers(&["date"])), None);
    }

    #[test]
    fn only_the_configured_domain_names_a_bucket() {
        assert_eq!(bucket_of_host("a.b.S3.example:9000", "s3.example"), Some("a.b"));
        for host in ["s3.example", "xs3.example", "a.other", "é", ""] {
            assert_eq!(bucket_of_host(host, "s3.example:9000"), None);
        }
    }
}
