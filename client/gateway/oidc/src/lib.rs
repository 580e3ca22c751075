//! Signing in with an OpenID Connect provider. See `docs/operating/sso.md`.
//!
//! Only the gateway talks to the provider. It takes people's tokens from the provider's token endpoint and from nowhere
//! else, verifies them, and maps their claims to a [`weft_client::sign_in::SignIn`] for the cluster. It stores no token.
//! [`jobs`] bring their own tokens.

mod cached;
mod endpoints;
mod error;
mod http;
pub mod jobs;
pub mod login;
mod mapping;
mod provider;
mod token;

pub use endpoints::{Endpoints, Settings};
pub use error::{Error, Result};
pub use http::parse_url;
pub use mapping::{Mapping, Rule};
pub use openidconnect::url::Url;
pub use provider::{Attempt, Callback, Config, DevicePoll, Provider};
