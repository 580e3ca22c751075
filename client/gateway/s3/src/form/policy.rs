//! The signed policy of a browser's upload. Pure.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use s3s::dto::Timestamp;
use s3s::post_policy::{PostPolicy, PostPolicyCondition};
use s3s::{S3Result, s3_error};

/// The fields of a form before its file, by their names in lower case.
pub(super) type Fields = BTreeMap<String, String>;

/// The fields that a policy need not mention.
const FREE: [&str; 5] = ["awsaccesskeyid", "policy", "signature", "submit", "x-amz-signature"];

pub(super) fn required<'a>(fields: &'a Fields, name: &str) -> S3Result<&'a str> {
    let value = fields.get(name).map(String::as_str);
    value.ok_or_else(|| s3_error!(InvalidArgument, "the form needs the field {name} before its file"))
}

pub(super) fn access_key(fields: &Fields) -> S3Result<&str> {
    let of_v4 = fields.get("x-amz-credential").and_then(|credential| credential.split('/').next());
    match of_v4.or(fields.get("awsaccesskeyid").map(String::as_str)) {
        Some(key) => Ok(key),
        None if fields.contains_key("policy") => required(fields, "x-amz-credential"),
        None => Err(s3_error!(AccessDenied, "requests must be signed")),
    }
}

/// Of version 4, or else of version 2.
pub(super) fn verify_signature(fields: &Fields, secret: &str) -> S3Result<()> {
    let policy = required(fields, "policy")?;
    let (key, signature) = match fields.get("x-amz-credential") {
        Some(credential) => {
            let sign = |key: Vec<u8>, part: &str| {
                hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
            };
            let scope: Vec<&str> = credential.split('/').skip(1).collect();
            if !matches!(scope[..], [_, _, "s3", "aws4_request"]) {
                return Err(s3_error!(InvalidArgument, "x-amz-credential must be KEY/DATE/REGION/s3/aws4_request"));
            }

            let key = scope.into_iter().fold(format!("AWS4{secret}").into_bytes(), sign);
            (hmac::Key::new(hmac::HMAC_SHA256, &key), hex::decode(required(fields, "x-amz-signature")?).ok())
        }
        None => {
            let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
            (key, STANDARD.decode(required(fields, "signature")?).ok())
        }
    };

    hmac::verify(&key, policy.as_bytes(), &signature.unwrap_or_default()).map_err(|_| s3_error!(SignatureDoesNotMatch))
}

/// Checks the fields, which include `bucket`, against the policy. Returns the sizes that it allows.
pub(super) fn check(fields: &Fields, now: Timestamp) -> S3Result<RangeInclusive<u64>> {
    let policy = PostPolicy::from_base64(required(fields, "policy")?);
    let policy = policy.map_err(|error| s3_error!(InvalidPolicyDocument, "the policy is invalid: {error}"))?;
    if now >= policy.expiration {
        return Err(s3_error!(AccessDenied, "the policy has expired"));
    } else if policy.conditions.is_empty() {
        return Err(s3_error!(InvalidPolicyDocument, "the policy has no conditions"));
    }

    let value_of = |field: &str| fields.get(field).map_or("", String::as_str);
    let mut sizes = 0..=u64::MAX;
    let mut mentioned = FREE.to_vec();
    for condition in &policy.conditions {
        let (field, holds) = match condition {
            PostPolicyCondition::Eq { field, value } => (field, value_of(field) == value),
            // A browser would take the last of several types.
            PostPolicyCondition::StartsWith { field, prefix } if field == "content-type" => {
                (field, value_of(field).split(',').all(|each| each.trim().starts_with(prefix)))
            }
            PostPolicyCondition::StartsWith { field, prefix } => (field, value_of(field).starts_with(prefix)),
            PostPolicyCondition::ContentLengthRange { min, max } => {
                sizes = *min.max(sizes.start())..=*max.min(sizes.end());
                continue;
            }
        };
        if !holds {
            return Err(s3_error!(AccessDenied, "the field {field} does not meet the policy"));
        }
        mentioned.push(field);
    }

    let is_harmless = |name: &str| name.starts_with("x-ignore-") || name.starts_with("x-amz-checksum-");
    match fields.keys().find(|name| !mentioned.contains(&name.as_str()) && !is_harmless(name)) {
        Some(name) => Err(s3_error!(AccessDenied, "the policy does not mention the field {name}")),
        None => Ok(sizes),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn every_field_must_meet_the_policy() {
        let policy = r#"{"expiration": "1970-01-01T00:01:00Z", "conditions": [{"bucket": "b"}, ["starts-with", "$key", "in/"],
            ["starts-with", "$Content-Type", "image/"], ["content-length-range", 1, 9]]}"#;
        let check = |name: &str, value: &str, seconds| {
            let policy = STANDARD.encode(policy);
            let fields = [
                ("policy", policy.as_str()),
                ("bucket", "b"),
                ("key", "in/a"),
                ("content-type", "image/png"),
                (name, value),
            ];
            let fields = fields.map(|(name, value)| (name.to_string(), value.to_string())).into();
            check(&fields, (UNIX_EPOCH + Duration::from_secs(seconds)).into()).ok()
        };

        assert_eq!((check("x-ignore-a", "1", 59), check("x-ignore-a", "1", 60)), (Some(1..=9), None));
        for (name, value) in
            [("bucket", "c"), ("key", "out/a"), ("content-type", "image/png,text/html"), ("x-amz-meta-a", "")]
        {
            assert_eq!(check(name, value, 0), None, "{name}");
        }
    }
}
