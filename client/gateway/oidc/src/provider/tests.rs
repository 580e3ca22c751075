//! The flows, against a mock with the habits of real providers.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::url::form_urlencoded;
use ring::digest::{SHA256, digest};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

use super::{Callback, Config, DevicePoll, Provider};
use crate::error::Error;

/// A request's form, with its `path` and its headers.
type Request = HashMap<String, String>;
/// The status and the error with which the provider refuses a request for a code or a token.
type Habit = fn(&Request) -> Option<(u16, &'static str)>;

/// The mock requires PKCE and quotes its numbers, and its UserInfo is down. A code is `CHALLENGE NONCE`.
fn provider(habit: Habit) -> Provider {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let issuer = format!("http://{}", listener.local_addr().unwrap());
    let config = Config {
        issuer: issuer.clone(),
        client_id: "weft".into(),
        client_secret: Some("s".into()),
        ..Config::default()
    };

    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let (status, body) = answer(&issuer, &read(&stream), habit);
            write!(stream, "HTTP/1.0 {status} X\r\n\r\n{body}").unwrap();
        }
    });
    Provider::new(config).unwrap()
}

fn read(stream: &TcpStream) -> Request {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(reader.read_line(&mut head).unwrap(), 0);
    }

    let headers = head.lines().filter_map(|line| line.split_once(": "));
    let mut request: Request = headers.map(|(name, value)| (name.to_lowercase(), value.to_string())).collect();
    request.insert("path".into(), head.split(' ').nth(1).unwrap().into());

    let mut body = vec![0u8; request.get("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).unwrap();
    request.extend(form_urlencoded::parse(&body).into_owned());
    request
}

fn answer(issuer: &str, request: &Request, habit: Habit) -> (u16, Value) {
    let path = request["path"].as_str();
    if let ("/device" | "/token", Some((status, error))) = (path, habit(request)) {
        return (status, json!({ "error": error }));
    }

    let key = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap();
    let body = match path {
        "/user" => return (503, Value::Null),
        "/keys" => {
            json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(key.public_key()) }] })
        }
        "/device" => json!({
            "device_code": format!("{} none", request["code_challenge"]), "user_code": "u",
            "verification_uri": issuer, "expires_in": "60", "interval": "1",
        }),
        "/token" => {
            let code = request.get("code").or(request.get("device_code")).unwrap();
            let (challenge, nonce) = code.split_once(' ').unwrap();
            if challenge != URL_SAFE_NO_PAD.encode(digest(&SHA256, request["code_verifier"].as_bytes())) {
                return (400, json!({ "error": "invalid_grant" }));
            }

            let claims =
                json!({ "iss": issuer, "aud": "weft", "sub": "1", "iat": 1, "exp": 32_000_000_000u64, "nonce": nonce });
            let signed =
                [json!({ "alg": "EdDSA" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
            let signature = URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes()));
            json!({ "id_token": format!("{signed}.{signature}"), "access_token": "a" })
        }
        _ => json!({
            "issuer": issuer,
            "authorization_endpoint": format!("{issuer}/authorize"),
            "device_authorization_endpoint": format!("{issuer}/device"),
            "token_endpoint": format!("{issuer}/token"),
            "userinfo_endpoint": format!("{issuer}/user"),
            "jwks_uri": format!("{issuer}/keys"),
        }),
    };
    (200, body)
}

/// What the browser brings back from `url`.
fn approve(url: &crate::Url) -> Callback {
    let query: Request = url.query_pairs().into_owned().collect();
    let code = format!("{} {}", query["code_challenge"], query["nonce"]);
    Callback { state: query["state"].clone(), code, ..Callback::default() }
}

fn redirect() -> crate::Url {
    "http://localhost/callback".parse().unwrap()
}

async fn device_flow(provider: &Provider) -> crate::Result<DevicePoll> {
    let code = provider.begin_device().await?;
    provider.poll_device(&code.device_code).await
}

#[tokio::test]
async fn both_flows_find_the_clients_authentication_method() {
    let one_credential: Habit = |request| {
        (request.contains_key("client_id") || !request.contains_key("authorization"))
            .then_some((400, "invalid_request"))
    };
    let post_only: Habit = |request| (!request.contains_key("client_secret")).then_some((401, "invalid_client"));
    let public_device: Habit = |request| {
        let has_secret = request.contains_key("client_secret") || request.contains_key("authorization");
        (has_secret != request.contains_key("code")).then_some((401, "invalid_client"))
    };

    for habit in [one_credential, post_only, public_device] {
        let provider = provider(habit);
        let (url, attempt) = provider.begin(redirect()).await.unwrap();
        assert_eq!(provider.finish(&attempt, approve(&url)).await.unwrap().subject, "1");
        assert!(matches!(device_flow(&provider).await.unwrap(), DevicePoll::Done(_)));
    }
}

#[tokio::test]
async fn only_a_refusal_ends_the_polling() {
    let down = provider(|request| (request["path"] == "/token").then_some((503, "down")));
    let busy = provider(|request| (request["path"] == "/token").then_some((429, "rate_limited")));
    let refusing = provider(|request| (request["path"] == "/token").then_some((400, "access_denied")));

    assert!(matches!(device_flow(&down).await, Ok(DevicePoll::SlowDown)));
    assert!(matches!(device_flow(&busy).await, Ok(DevicePoll::SlowDown)));
    assert!(matches!(device_flow(&refusing).await, Err(Error::Denied(_))));
}

#[tokio::test]
async fn user_info_must_answer_if_it_decides_rights() {
    let mut provider = provider(|_| None);
    provider.config.mapping.groups = vec!["Risk=risk".parse().unwrap()];
    assert!(matches!(device_flow(&provider).await, Err(Error::Unavailable { .. })));
}

#[tokio::test]
async fn without_a_device_flow_only_the_command_redeems_the_consoles_code() {
    let provider = provider(|request| (request["path"] == "/device").then_some((401, "invalid_client")));
    assert!(matches!(device_flow(&provider).await, Err(Error::NoDeviceFlow(_))));
    assert!(provider.begin_for_command(redirect(), "cut").await.is_err());

    let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, b"mine"));
    let (url, attempt) = provider.begin_for_command(redirect(), &challenge).await.unwrap();
    let code = provider.code_for_command(&attempt, approve(&url)).await.unwrap();
    assert!(matches!(provider.finish_for_command(redirect(), &code, "other").await, Err(Error::Denied(_))));
    assert!(matches!(provider.finish_for_command(redirect(), &code, "mine").await, Ok(DevicePoll::Done(_))));

    let in_browser = super::Attempt { nonce: challenge.clone(), verifier: "mine".into(), ..attempt };
    assert!(matches!(provider.finish(&in_browser, approve(&url)).await, Err(Error::Denied(_))));

    let of_another_sign_in = format!("{challenge} nonce");
    assert!(matches!(provider.finish_for_command(redirect(), &of_another_sign_in, "mine").await, Err(Error::Token(_))));
}
