//! Renaming, describing, deleting and restoring runs.

use axum::Extension;
use axum::extract::{Form, Path, Query, State};
use axum::http::Uri;
use axum::response::Redirect;
use maud::{Markup, html};
use serde::Deserialize;
use weft_client::fs::Fs;
use weft_dataops::tracking::{Batch, NAME_TAG, NOTE_TAG, Run, RunId};

use super::DELETED;
use crate::App;
use crate::auth::User;
use crate::error::Result;
use crate::layout::{csrf, hidden};
use crate::params::Params;

#[derive(Deserialize)]
pub(crate) struct Text {
    name: String,
    description: String,
}

pub(super) fn forms(user: &User, run: &Run) -> Markup {
    let description = run.tags.get(NOTE_TAG).map_or("", String::as_str);
    html! {
        div.row.actions {
            @if !run.is_deleted { details.chooser {
                summary.button { "Edit" }
                form.card.stack method="post" action={ "/runs/" (run.id) "/text" } {
                    (csrf(&user.session))
                    label { "Name" input name="name" value=(run.name()) required; }
                    label { "Description, in Markdown" textarea name="description" rows="5" { (description) } }
                    div { button.primary { "Save" } }
                }
            } }
            form method="post" action={ "/runs/" (run.id) } {
                (csrf(&user.session)) (hidden("run", run.id.to_string()))
                @if run.is_deleted { (hidden("state", DELETED)) }
                button { @if run.is_deleted { "Restore this run" } @else { "Delete this run" } }
            }
        }
    }
}

pub(crate) async fn set_text(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Path(id): Path<String>,
    Form(text): Form<Text>,
) -> Result<Redirect> {
    let tracking = app.tracking(fs);
    let id: RunId = tracking.stored_id(id.parse()?).await?;
    let mut batch = Batch::default();
    batch.tags.insert(NAME_TAG.into(), text.name);
    batch.tags.insert(NOTE_TAG.into(), text.description.replace("\r\n", "\n"));

    let done = tracking.log(id, batch).await;
    Ok(user.after(done.map(|()| "The run was saved.".into()), &format!("/runs/{id}")))
}

/// Deletes the runs that the form names, or restores them if the page showed them as deleted. Returns to that page.
pub(crate) async fn set_deleted(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Query(query): Query<Params>,
    uri: Uri,
    Form(form): Form<Params>,
) -> Redirect {
    let tracking = app.tracking(fs);
    let ids = form.all("run");
    let is_deleted = ![query.get("state"), form.get("state")].contains(&DELETED);

    let change = async {
        for id in &ids {
            tracking.set_run_deleted(tracking.stored_id(id.parse()?).await?, is_deleted).await?;
        }

        let runs = if ids.len() == 1 { "The run was".into() } else { format!("{} runs were", ids.len()) };
        let done = if is_deleted { "deleted. The files stay, so this can be undone" } else { "restored" };
        Ok::<_, weft_dataops::Error>(format!("{runs} {done}."))
    };
    user.after(change.await, uri.path_and_query().map_or("/", |page| page.as_str()))
}
