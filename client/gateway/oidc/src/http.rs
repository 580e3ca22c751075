//! An HTTPS client with limits of time and size. It follows no redirect, since requests carry secrets.

use std::path::Path;
use std::time::Duration;

use openidconnect::url::{Host, Url};
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{Certificate, Method, RequestBuilder, StatusCode, redirect};
use serde::de::DeserializeOwned;

use crate::error::{Error, Result, causes, quoted};

const MAX_REPLY_BYTES: usize = 1 << 20;

pub(crate) struct Http {
    client: reqwest::Client,
    timeout: Duration,
}

pub(crate) struct Reply {
    url: Url,
    pub(crate) status: StatusCode,
    pub(crate) body: Vec<u8>,
}

/// Parses the URL of a server that is trusted with secrets. Without a scheme it is `https`.
///
/// # Errors
/// It is malformed, or has neither TLS nor a loopback address.
pub fn parse_url(text: &str) -> Result<Url> {
    let text = text.trim();
    let full = if text.contains("://") { text.into() } else { format!("https://{text}") };
    let url = Url::parse(&full).map_err(|error| Error::Config(format!("{:?} is not a URL: {error}", quoted(text))))?;

    match url.scheme() {
        "https" => Ok(url),
        "http" if is_loopback(&url) => Ok(url),
        _ => Err(Error::Config(format!("{url} must begin with https://, unless it is on this machine"))),
    }
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

impl Http {
    /// A client for `server`, which trusts the system's CAs and those in the file `ca`.
    pub(crate) fn new(server: &Url, ca: Option<&Path>, timeout: Duration) -> Result<Http> {
        // This fails only if a provider has been installed already.
        let _ = rustls::crypto::CryptoProvider::clone(&weft_proto::trust::provider()).install_default();

        let mut builder = reqwest::Client::builder().redirect(redirect::Policy::none()).timeout(timeout);
        if is_loopback(server) {
            builder = builder.no_proxy();
        }

        let authorities = ca.map(read_authorities).transpose()?.unwrap_or_default();
        // A machine without any CAs can still reach a server that needs none.
        builder = match server.scheme() {
            "https" => builder.tls_certs_merge(authorities),
            _ => builder.tls_certs_only(authorities),
        };

        let client = builder.build().map_err(|error| Error::Config(format!("set up TLS: {}", causes(&error))))?;
        Ok(Http { client, timeout })
    }

    pub(crate) fn get(&self, url: &Url) -> RequestBuilder {
        self.client.request(Method::GET, url.clone())
    }

    pub(crate) fn post(&self, url: &Url, content_type: &str, body: String) -> RequestBuilder {
        self.client.request(Method::POST, url.clone()).header(CONTENT_TYPE, content_type).body(body)
    }

    pub(crate) async fn send(&self, request: RequestBuilder) -> Result<Reply> {
        let request = request.header(ACCEPT, "application/json, application/jwk-set+json").build();
        let request = request.map_err(|error| Error::Config(format!("prepare a request: {}", causes(&error))))?;

        let url = request.url().clone();
        let unavailable = |why| Error::Unavailable { url: url.to_string(), why };
        let failed = |error| unavailable(self.explain(&error));

        let mut response = self.client.execute(request).await.map_err(failed)?;
        let mut body = Vec::new();
        while let Some(part) = response.chunk().await.map_err(failed)? {
            body.extend_from_slice(&part);
            if body.len() > MAX_REPLY_BYTES {
                return Err(unavailable("its reply is larger than 1 MiB".into()));
            }
        }
        Ok(Reply { status: response.status(), url, body })
    }

    fn explain(&self, error: &reqwest::Error) -> String {
        if error.is_timeout() {
            return format!("no answer within {} s", self.timeout.as_secs());
        }

        let chain = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
        let root = chain.last().map(causes).unwrap_or_default();
        if is_untrusted(error) {
            format!(
                "{root}; if a private CA signed it, give its certificate with --ca-cert, or --oidc-ca-cert on a gateway \
                 (--job-ca-cert for a job's issuer)"
            )
        } else {
            root
        }
    }
}

/// The error of rustls lies in nested I/O errors, which `source` passes over.
fn is_untrusted(error: &(dyn std::error::Error + 'static)) -> bool {
    let inner = match error.downcast_ref::<std::io::Error>() {
        Some(io) => io.get_ref().map(|inner| inner as &(dyn std::error::Error + 'static)),
        None => error.source(),
    };
    let unknown = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
    error.downcast_ref() == Some(&unknown) || inner.is_some_and(is_untrusted)
}

impl Reply {
    /// Whether the server, or a proxy before it, is failing or busy.
    pub(crate) fn is_transient(&self) -> bool {
        self.status.is_server_error() || self.status == StatusCode::TOO_MANY_REQUESTS
    }

    /// The body of a successful reply.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T> {
        if !self.status.is_success() {
            return Err(self.unavailable(format!("it answered {}", self.status)));
        }
        serde_json::from_slice(&self.body).map_err(|error| {
            self.unavailable(format!("its reply is not the JSON that was expected ({})", quoted(&error.to_string())))
        })
    }

    fn unavailable(&self, why: String) -> Error {
        Error::Unavailable { url: self.url.to_string(), why }
    }
}

fn read_authorities(path: &Path) -> Result<Vec<Certificate>> {
    let failed = |why: String| Error::Config(format!("read the CA certificate {}: {why}", path.display()));
    let pem = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
    let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem);

    match Certificate::from_pem_bundle(pem) {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(failed("it holds no certificate in PEM".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::parse_url;

    #[test]
    fn secrets_travel_in_the_clear_only_on_this_machine() {
        for text in ["http://127.0.0.1:1", "http://[::1]/a", "http://localhost", "https://id.example", " id.example "] {
            parse_url(text).unwrap();
        }
        for text in ["http://id.example", "http://127.0.0.1.example", "ftp://localhost", "file:///etc", ""] {
            parse_url(text).unwrap_err();
        }
    }
}
