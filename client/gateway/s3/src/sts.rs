//! `AssumeRoleWithWebIdentity` of AWS STS, on the S3 port: a job exchanges its token for a short key.

use std::collections::BTreeMap;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use s3s::{Body, HttpResponse};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use weft_client::Client;
use weft_oidc::Error;
use weft_oidc::jobs::{JobVerifier, MAX_TOKEN_BYTES, from_cluster};

pub(crate) const ACTION: &str = "AssumeRoleWithWebIdentity";
const NAMESPACE: &str = "https://sts.amazonaws.com/doc/2011-06-15/";
const MAX_BODY_BYTES: usize = 2 * MAX_TOKEN_BYTES;
/// As in AWS.
const MIN_DURATION_S: u64 = 900;
const MAX_SESSION_NAME: usize = 64;
/// Clients need one. The key and its secret suffice, so it is never checked.
const SESSION_TOKEN: &str = "weft";

/// An error, by the code that SDKs know.
struct Fault {
    status: StatusCode,
    code: &'static str,
    message: String,
}

/// Whether a request is for STS. SDKs send the parameters as a form or in the query.
pub(crate) fn is_request(parts: &Parts) -> bool {
    let is_form = || {
        let kind = parts.headers.get(header::CONTENT_TYPE);
        kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/x-www-form-urlencoded"))
    };
    parts.uri.path() == "/"
        && match parts.uri.query().filter(|query| !query.is_empty()) {
            Some(query) => form_urlencoded::parse(query.as_bytes()).any(|(name, _)| name == "Action"),
            None => parts.method == Method::POST && is_form(),
        }
}

pub(crate) async fn answer(jobs: &JobVerifier, gateway: &Client, parts: &Parts, body: Body) -> HttpResponse {
    let (status, xml) = match assume_role(jobs, gateway, parts, body).await {
        Ok(xml) => (StatusCode::OK, xml),
        Err(Fault { status, code, message }) => {
            tracing::warn!(why = message, "a request to STS failed");
            let side = if status.is_server_error() { "Receiver" } else { "Sender" };
            let error = elements([("Type", side), ("Code", code), ("Message", &message)]);
            (status, format!(r#"<ErrorResponse xmlns="{NAMESPACE}"><Error>{error}</Error></ErrorResponse>"#))
        }
    };

    let mut response = HttpResponse::new(xml.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/xml"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn assume_role(jobs: &JobVerifier, gateway: &Client, parts: &Parts, mut body: Body) -> Result<String, Fault> {
    let form =
        body.store_all_limited(MAX_BODY_BYTES).await.map_err(|_| invalid("the request is too long or cut off"))?;
    let query = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
    let parameters: BTreeMap<_, _> = query.chain(form_urlencoded::parse(&form)).collect();
    let given = |name: &str| parameters.get(name).map_or("", |value| value.as_ref());

    if given("Action") != ACTION {
        return Err(Fault { code: "InvalidAction", ..invalid(&format!("of STS, this gateway has only {ACTION}")) });
    }
    // Ignoring them would give more rights than the caller wants.
    if parameters.iter().any(|(name, value)| name.starts_with("Policy") && !value.is_empty()) {
        return Err(invalid("session policies are not supported: bind the job to a user with fewer rights"));
    }
    let lifetime = match given("DurationSeconds") {
        "" => jobs.lifetime(),
        text => {
            let seconds = text.parse::<u64>().map_err(|_| invalid("DurationSeconds is not a number"))?;
            Duration::from_secs(seconds.max(MIN_DURATION_S)).min(jobs.lifetime())
        }
    };

    let mut job = jobs.verify(gateway, given("WebIdentityToken")).await?;
    let role = given("RoleArn");
    if !role.is_empty() && role.rsplit('/').next() != Some(&job.user) {
        let user = &job.user;
        let why = format!("the token is bound to user {user}: give the role arn:aws:iam::000000000000:role/{user}");
        return Err(Error::Denied(why).into());
    }

    let session: String =
        given("RoleSessionName").chars().filter(char::is_ascii_graphic).take(MAX_SESSION_NAME).collect();
    job.claims.label = format!("{} {session}", job.claims.label).trim().into();
    let (details, secret) = gateway.job_key(&job.claims, lifetime).await.map_err(from_cluster)?;

    let expiry = OffsetDateTime::from_unix_timestamp(details.expires.unwrap_or_default()).ok();
    let expiry = expiry.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default();
    let credentials = elements([
        ("AccessKeyId", &details.key.id),
        ("SecretAccessKey", &secret),
        ("SessionToken", SESSION_TOKEN),
        ("Expiration", &expiry),
    ]);
    let user = elements([
        ("AssumedRoleId", &format!("{}:{session}", job.user)),
        ("Arn", &format!("arn:aws:sts::000000000000:assumed-role/{}/{session}", job.user)),
    ]);
    let token = elements([
        ("SubjectFromWebIdentityToken", &job.claims.subject),
        ("Provider", &job.claims.issuer),
        ("Audience", &job.claims.audiences[0]),
    ]);

    let result = format!("<Credentials>{credentials}</Credentials><AssumedRoleUser>{user}</AssumedRoleUser>{token}");
    Ok(format!(r#"<{ACTION}Response xmlns="{NAMESPACE}"><{ACTION}Result>{result}</{ACTION}Result></{ACTION}Response>"#))
}

fn elements<const N: usize>(all: [(&str, &str); N]) -> String {
    let escape = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    all.map(|(name, text)| format!("<{name}>{}</{name}>", escape(text))).concat()
}

fn invalid(message: &str) -> Fault {
    Fault { status: StatusCode::BAD_REQUEST, code: "ValidationError", message: message.into() }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        let (status, code) = match error {
            Error::Token(_) => (StatusCode::BAD_REQUEST, "InvalidIdentityToken"),
            Error::Unavailable { .. } => (StatusCode::SERVICE_UNAVAILABLE, "IDPCommunicationError"),
            _ => (StatusCode::FORBIDDEN, "AccessDenied"),
        };
        Fault { status, code, message: error.to_string() }
    }
}
