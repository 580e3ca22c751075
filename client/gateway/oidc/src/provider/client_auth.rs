//! Client authentication at the provider's endpoints.
//!
//! Discovery lists the methods of the provider, and not the one that this client is registered for. So a request that is
//! refused for its method is repeated with the next.

use openidconnect::url::{Url, form_urlencoded};
use reqwest::RequestBuilder;
use serde::de::DeserializeOwned;

use super::discovery::Discovered;
use super::{Config, Objection, Provider};
use crate::error::{Error, Result};

/// What a request asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    RedeemCode,
    BeginDevice,
    PollDevice,
}

#[derive(Clone, Copy)]
enum Method<'a> {
    /// `client_secret_basic`. Okta refuses a `client_id` in the body beside it.
    Basic(&'a str),
    /// Some device authorization endpoints read the id only from the body.
    BasicWithId(&'a str),
    /// `client_secret_post`.
    Post(&'a str),
    /// Without a secret, as Entra's device flow requires of every client.
    Public,
}

impl Provider {
    /// Posts a form as this client. If every method is refused, it returns the objection to the first.
    pub(super) async fn post<T: DeserializeOwned>(
        &self,
        known: &Discovered,
        step: Step,
        url: &Url,
        fields: &[(&str, &str)],
    ) -> Result<Result<T, Objection>> {
        let Ok(_permit) = self.requests.try_acquire() else {
            return Err(Error::Unavailable {
                url: url.to_string(),
                why: "too many sign-ins are waiting for it".into(),
            });
        };

        let mut first = None;
        for method in methods(&self.config, known, step) {
            let reply = self.http.send(self.request(method, url, fields)).await?;
            let objection = match serde_json::from_slice::<Objection>(&reply.body) {
                Ok(objection) if !reply.is_transient() => objection,
                _ => return reply.json().map(Ok),
            };

            if !matches!(objection.error.as_str(), "invalid_client" | "unauthorized_client" | "invalid_request") {
                return Ok(Err(objection));
            }
            first = first.or(Some(objection));
        }
        Ok(Err(first.expect("there is at least one method")))
    }

    fn request(&self, method: Method<'_>, url: &Url, fields: &[(&str, &str)]) -> RequestBuilder {
        let id = self.config.client_id.as_str();
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.extend_pairs(fields);
        if !matches!(method, Method::Basic(_)) {
            form.append_pair("client_id", id);
        }
        if let Method::Post(secret) = method {
            form.append_pair("client_secret", secret);
        }

        let request = self.http.post(url, "application/x-www-form-urlencoded", form.finish());
        let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        match method {
            Method::Basic(secret) | Method::BasicWithId(secret) => {
                request.basic_auth(encoded(id), Some(encoded(secret)))
            }
            Method::Post(_) | Method::Public => request,
        }
    }
}

/// In the order in which they are tried.
fn methods<'a>(config: &'a Config, known: &Discovered, step: Step) -> Vec<Method<'a>> {
    let Some(secret) = config.client_secret.as_deref() else { return vec![Method::Public] };

    let mut methods = if config.has_secret_in_body || !known.takes_basic_auth {
        vec![Method::Post(secret)]
    } else if step == Step::BeginDevice {
        vec![Method::BasicWithId(secret), Method::Basic(secret), Method::Post(secret)]
    } else {
        vec![Method::Basic(secret), Method::Post(secret), Method::BasicWithId(secret)]
    };
    if step != Step::RedeemCode {
        methods.push(Method::Public);
    }
    methods
}
