//! What MLflow's Python client needs, so that a broken connection neither duplicates a run nor truncates a file.

use http::{HeaderValue, Method, Response, StatusCode, header};
use ring::rand::{SystemRandom, generate};
use serde_json::json;
use weft_listener::Body;

use crate::call::{Call, json_response};

/// The query argument that identifies a creating call and its retries.
pub(super) const IDEMPOTENCY_KEY: &str = "idempotency_key";
/// From this version on, the client does not repeat a creating call that may have been carried out.
const FIRST_WITHOUT_RETRIES: (u32, u32) = (3, 18);

/// Gives a creating call an idempotency key, by a redirect that creates nothing. The client retries only the last step
/// of a redirect, so its retries carry the key, and each parallel worker gets a key of its own.
///
/// A client that refuses redirects fails, and its request does not show that. The operator therefore has to opt in.
pub(super) fn redirect_to_key(call: &Call, route: &[&str]) -> Option<Response<Body>> {
    let creates = call.head.method == Method::POST && matches!(route, [_, "create"] | ["logged-models"]);
    let retries = version(call.header("user-agent")?)? < FIRST_WITHOUT_RETRIES;
    if !creates || !retries || !call.argument(IDEMPOTENCY_KEY).is_empty() {
        return None;
    }

    let random = generate::<[u8; 16]>(&SystemRandom::new()).expect("the kernel provides random numbers");
    // A relative reference is also right behind a proxy.
    let location = format!("?{IDEMPOTENCY_KEY}={:032x}", u128::from_le_bytes(random.expose()));

    let message = "Weft redirects this call so that a retry counts once: \
        unset MLFLOW_ALLOW_HTTP_REDIRECTS, or use MLflow 3.18 or later";
    let mut response =
        json_response(StatusCode::TEMPORARY_REDIRECT, &json!({ "error_code": "BAD_REQUEST", "message": message }));
    response.headers_mut().insert(header::LOCATION, HeaderValue::try_from(location).expect("it is printable"));
    Some(response)
}

/// Makes a download use chunked encoding. On urllib3 1.x the client ignores `Content-Length`, and a proxy may turn the
/// listener's reset into an orderly close. A missing last chunk is an error in any case.
pub(super) fn send_in_chunks(call: &Call, response: &mut Response<Body>) {
    if call.head.method == Method::GET && call.header("user-agent").and_then(version).is_some() {
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
}

/// The major and minor version; `None` for any other client.
fn version(user_agent: &str) -> Option<(u32, u32)> {
    let mut numbers = user_agent.strip_prefix("mlflow-python-client/")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::version;

    #[test]
    fn only_the_python_client_has_a_version() {
        assert_eq!(version("mlflow-python-client/2.9.2"), Some((2, 9)));
        assert_eq!(version("mlflow-python-client/3.19.0rc0 plugin/1.0"), Some((3, 19)));
        assert_eq!(version("mlflow-r-client/3.10.1"), None);
    }
}
