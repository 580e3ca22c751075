//! An OpenID Connect provider whose device flow admits everyone at once.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

/// It serves until the test's process ends.
pub(crate) struct Provider {
    pub(crate) url: String,
}

impl Provider {
    /// Everyone is `ada`.
    pub(super) fn start() -> Provider {
        Provider::admitting(|| json!({ "sub": "1", "preferred_username": "ada" }))
    }

    /// `person` gives the claims for each token.
    pub(crate) fn admitting(person: impl Fn() -> Value + Send + 'static) -> Provider {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());

        let issuer = url.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The gateway reports a failed request.
                let _ = serve(&issuer, &person, &stream);
            }
        });
        Provider { url }
    }
}

fn serve(issuer: &str, person: &dyn Fn() -> Value, mut stream: &TcpStream) -> io::Result<()> {
    let mut request = BufReader::new(stream);
    let mut line = String::new();
    request.read_line(&mut line)?;

    let body = reply(issuer, person, line.split(' ').nth(1).unwrap_or_default());
    write!(stream, "HTTP/1.0 200 OK\r\ncontent-type: application/json\r\n\r\n{body}")?;

    // Closing with a part of the request unread would reset the connection.
    stream.shutdown(Shutdown::Write)?;
    io::copy(&mut request, &mut io::sink()).map(drop)
}

fn reply(issuer: &str, person: &dyn Fn() -> Value, path: &str) -> Value {
    let key = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap();
    match path {
        "/keys" => json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": base64url(key.public_key()) }] }),
        "/device" => json!({
            "device_code": "d", "user_code": "u", "verification_uri": issuer, "expires_in": 600, "interval": 1,
        }),
        "/token" => {
            let mut claims = json!({ "iss": issuer, "aud": "weft", "iat": 1, "exp": 32_000_000_000u64 });
            claims.as_object_mut().unwrap().append(person().as_object_mut().unwrap());
            let signed = [json!({ "alg": "EdDSA" }), claims].map(|part| base64url(part.to_string())).join(".");
            json!({ "id_token": format!("{signed}.{}", base64url(key.sign(signed.as_bytes()))) })
        }
        _ => json!({
            "issuer": issuer,
            "authorization_endpoint": format!("{issuer}/authorize"),
            "device_authorization_endpoint": format!("{issuer}/device"),
            "token_endpoint": format!("{issuer}/token"),
            "jwks_uri": format!("{issuer}/keys"),
        }),
    }
}

/// Without padding.
fn base64url(bytes: impl AsRef<[u8]>) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

    let mut text = String::new();
    for group in bytes.as_ref().chunks(3) {
        let bits: usize = group.iter().zip([16, 8, 0]).map(|(byte, shift)| usize::from(*byte) << shift).sum();
        text.extend([18, 12, 6, 0][..=group.len()].iter().map(|shift| char::from(DIGITS[(bits >> shift) & 63])));
    }
    text
}
