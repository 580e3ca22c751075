//! Which pages of other origins a browser lets use a bucket. The rules grant no right: requests must still be signed.

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use s3s::dto::{CORSConfiguration, CORSRule};
use s3s::{S3Result, s3_error};
use weft_client::fs::Fs;

use crate::body::text;
use crate::error::OrS3;
use crate::metadata::xattr;
use crate::xml;

/// Holds the configuration as S3's XML.
pub(crate) const XATTR: &str = "user.s3.cors";
const MAX_RULES: usize = 100;
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "HEAD"];

/// Checks a configuration, and returns it as it is stored.
pub(crate) fn encode(configuration: &CORSConfiguration) -> S3Result<Bytes> {
    if !(1..=MAX_RULES).contains(&configuration.cors_rules.len()) {
        return Err(s3_error!(MalformedXML, "a configuration has 1 to {MAX_RULES} rules"));
    }
    for rule in &configuration.cors_rules {
        if let Some(method) = rule.allowed_methods.iter().find(|method| !METHODS.contains(&method.as_str())) {
            return Err(s3_error!(InvalidRequest, "{method} is not one of {}", METHODS.join(", ")));
        }
        let mut patterns = rule.allowed_origins.iter().chain(rule.allowed_headers.iter().flatten());
        if let Some(pattern) = patterns.find(|pattern| pattern.matches('*').count() > 1) {
            return Err(s3_error!(InvalidRequest, "{pattern} has more than one wildcard"));
        }
    }

    let encoded = xml::encode(configuration)?;
    match encoded.len() <= weft_core::limits::MAX_XATTR_VALUE {
        true => Ok(encoded),
        false => Err(s3_error!(MaxMessageLengthExceeded, "a configuration is at most 64 KiB")),
    }
}

/// The rules of the bucket at a path. An attribute that a user of a mount has spoiled counts as none.
pub(crate) async fn read(fs: &Fs, path: &str) -> S3Result<Vec<CORSRule>> {
    let dir = fs.locate(path).await.s3()?;
    let stored = xattr(&dir.volume, fs.cred(), &dir.found, XATTR).await?;
    let configuration = stored.and_then(|stored| xml::decode::<CORSConfiguration>(&stored).ok());
    Ok(configuration.map(|configuration| configuration.cors_rules).unwrap_or_default())
}

/// What a page asks for.
pub(crate) struct Ask {
    origin: String,
    method: String,
    /// Only a preflight request names any.
    headers: Vec<String>,
}

impl Ask {
    /// `None` if the request does not come from a page.
    pub(crate) fn of(method: &http::Method, headers: &HeaderMap) -> Option<Ask> {
        let origin = text(headers, "origin")?;
        let asked_method = text(headers, "access-control-request-method");
        let names = text(headers, "access-control-request-headers").unwrap_or_default().to_lowercase();
        Some(Ask {
            origin,
            method: if method == http::Method::OPTIONS {
                asked_method?
            } else {
                asked_method.unwrap_or(method.to_string())
            },
            headers: names.split(',').map(|name| name.trim().to_string()).filter(|name| !name.is_empty()).collect(),
        })
    }

    /// The headers that the first matching rule gives.
    pub(crate) fn grant(&self, rules: &[CORSRule]) -> Option<HeaderMap> {
        let any = |patterns: &[String], text: &str| patterns.iter().any(|pattern| is_match(pattern, text));
        let rule = rules.iter().find(|rule| {
            any(&rule.allowed_origins, &self.origin)
                && rule.allowed_methods.contains(&self.method)
                && self.headers.iter().all(|name| any(rule.allowed_headers.as_deref().unwrap_or_default(), name))
        })?;

        let is_public = rule.allowed_origins.iter().any(|origin| origin == "*");
        let values = [
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, if is_public { "*".into() } else { self.origin.clone() }),
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, if is_public { String::new() } else { "true".into() }),
            (header::ACCESS_CONTROL_ALLOW_METHODS, rule.allowed_methods.join(", ")),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, self.headers.join(", ")),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, rule.expose_headers.as_deref().unwrap_or_default().join(", ")),
            (header::ACCESS_CONTROL_MAX_AGE, rule.max_age_seconds.map(|age| age.to_string()).unwrap_or_default()),
        ];
        let values = values.into_iter().filter(|(_, value)| !value.is_empty());
        Some(values.filter_map(|(name, value)| Some((name, HeaderValue::from_bytes(value.as_bytes()).ok()?))).collect())
    }
}

fn is_match(pattern: &str, text: &str) -> bool {
    let text = text.to_lowercase();
    match pattern.to_lowercase().split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern.to_lowercase() == text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_one_run_of_characters() {
        let matched = |pattern| {
            ["https://a.example", "https://example", "https://a.example.evil"].map(|text| is_match(pattern, text))
        };
        assert_eq!(matched("https://*.Example"), [true, false, false]);
        assert_eq!(matched("https://example"), [false, true, false]);
        assert!(!is_match("ab*bc", "abc"));
    }
}
