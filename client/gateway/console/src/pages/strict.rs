//! The form for a policy, and the policies that a version or run has inherited.

use axum::Extension;
use axum::extract::Form;
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_client::governance::{Expr, PolicyUpdate};
use weft_dataops::governance::{lifts, origins, strict};

use super::filled;
use crate::auth::User;
use crate::error::Result;
use crate::layout::{csrf, hidden, tag};

pub(super) fn policy_form(user: &User) -> Markup {
    html! {
        section.card {
            h2 { "New policy" }
            form.row method="post" action="/policies" {
                (csrf(&user.session))
                label { "Name" input name="name" required size="12"; }
                label { "Read" input name="read" required placeholder="g:risk"; }
                label { "Write" input name="write" placeholder="nobody"; }
                label { "Approvers" input name="approvers" placeholder="r:governance | r:admin"; }
                label.check {
                    input type="checkbox" name="strict" value="true" checked;
                    "Strict: derived data inherits it"
                }
                button.primary { "Create policy" }
            }
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NewPolicy {
    name: String,
    read: String,
    write: String,
    approvers: String,
    strict: bool,
}

pub(crate) async fn create_policy(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Form(form): Form<NewPolicy>,
) -> Redirect {
    user.after(create(&fs, &form).await, "/policies")
}

async fn create(fs: &Fs, form: &NewPolicy) -> weft_dataops::Result<String> {
    let name = form.name.trim();
    let update = PolicyUpdate {
        read: Some(expression(&form.read)?),
        write: Some(expression(&form.write)?),
        approvers: filled(&form.approvers).as_deref().map(expression).transpose()?,
        audit_only: Some(false),
    };

    let coverage = strict::set(fs, name, true, update, form.strict.then_some(true), strict::Orphans::Fail).await?;
    let mut notice = vec![format!("Policy {name} was created.")];
    notice.extend(coverage.warnings.iter().map(|warning| format!("Warning: {warning}.")));
    if let Err(error) = coverage.check() {
        notice.push(format!("Run `weft policy set {name} --strict`, since {error}"));
        return Err(weft_dataops::Error::Conflict(notice.join(" ")));
    }
    Ok(notice.join(" "))
}

fn expression(text: &str) -> weft_dataops::Result<Expr> {
    text.parse::<Expr>().map_err(|error| weft_dataops::Error::Invalid(format!("{text:?}: {error}")))
}

/// The inherited policies of a path. A `reader` of that directory gets a form to ask for each lift.
pub(super) async fn inherited(fs: &Fs, path: &str, reader: Option<&User>) -> Result<Markup> {
    let all = Box::pin(origins::of(fs, path)).await?;
    Ok(html! {
        @for origin in &all {
            section.card {
                p {
                    (if origin.lifted { tag("good", "lifted") } else { tag("warn", "restricted") })
                    " Policy " b { (origin.policy) } " is inherited from " code { (origin.input) } "."
                }
                @if let Some(user) = reader.filter(|_| !origin.lifted) {
                    form.row method="post" action="/lifts" {
                        (csrf(&user.session)) (hidden("policy", &origin.policy)) (hidden("path", path))
                        label.wide { "Reason for a lift" input name="reason" required maxlength="250"; }
                        button { "Ask for a lift" }
                    }
                }
            }
        }
    })
}

#[derive(Deserialize)]
pub(crate) struct WantedLift {
    policy: String,
    path: String,
    reason: String,
}

pub(crate) async fn request_lift(
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Form(form): Form<WantedLift>,
) -> Redirect {
    let made = lifts::request(&fs, &form.policy, &form.path, &form.reason).await;
    user.after(made.map(|made| format!("Request {} was sent to the approvers.", made.request.id)), "/requests")
}
