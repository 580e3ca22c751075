//! Registering a model that a run has logged.

use axum::Extension;
use axum::extract::{Form, Path, State};
use axum::response::Redirect;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use maud::{Markup, html};
use rustix::io::Errno;
use serde::Deserialize;
use weft_client::Kind;
use weft_client::fs::{DirEntry, Fs};
use weft_dataops::tracking::{NewVersion, Pairs, RunId, Tracking};

use crate::auth::User;
use crate::error::Result;
use crate::layout::csrf;
use crate::{App, rights};

/// The registered models that are examined for a user who may not create one.
const MAX_EXAMINED: usize = 200;

/// A model that can be registered.
pub(super) struct Candidate {
    pub(super) label: String,
    /// As in [`NewVersion::source`].
    pub(super) source: String,
}

#[derive(Deserialize)]
pub(crate) struct Wanted {
    source: String,
    name: String,
}

/// Nothing unless there is a model, and a name under which the user may publish it. A list that is incomplete
/// gives way to a text field.
pub(super) async fn form(
    tracking: &Tracking,
    user: &User,
    run: RunId,
    candidates: &[Candidate],
    are_all: bool,
) -> Result<Markup> {
    if candidates.is_empty() && are_all {
        return Ok(html! {});
    }

    let may_create = rights::may_write(tracking.fs(), tracking.roots().models.clone()).await?;
    let names = if may_create { None } else { writable_models(tracking).await? };
    let hint = if may_create { "a new or existing model" } else { "a model that you may change" };
    let sources = html! { @for each in candidates { option value=(each.source) { (each.label) } } };
    Ok(html! {
        @if names.as_ref().is_none_or(|names| !names.is_empty()) {
            form.row method="post" action={ "/runs/" (run) "/register" } {
                (csrf(&user.session))
                label {
                    "Model"
                    @if are_all { select name="source" { (sources) } }
                    @else { input name="source" required list="sources" placeholder="runs:/RUN/DIRECTORY"; }
                }
                label {
                    "Register as"
                    @if let Some(names) = &names {
                        select name="name" { @for name in names { option value=(name) { (name) } } }
                    } @else { input name="name" required placeholder=(hint); }
                }
                button.primary { "Register model" }
            }
            @if !are_all {
                datalist id="sources" { (sources) }
                p.muted {
                    "This run has too many artifacts to suggest all its models. Name another as "
                    code { "runs:/" (run) "/DIRECTORY" } "."
                }
            }
        }
    })
}

/// `None` if there are too many to examine.
async fn writable_models(tracking: &Tracking) -> Result<Option<Vec<String>>> {
    let entries: Vec<DirEntry> = match tracking.fs().read_dir(&tracking.roots().models).await {
        Err(error) if error.cause.reason().rejects_credential() => return Err(error.into()),
        Err(error) if [Errno::NOENT, Errno::ACCESS].contains(&Errno::from_raw_os_error(error.errno())) => Vec::new(),
        entries => entries?.take(MAX_EXAMINED + 1).try_collect().await?,
    };
    if entries.len() > MAX_EXAMINED {
        return Ok(None);
    }

    let mut names = Vec::new();
    let mut checks = Vec::new();
    for entry in entries {
        let path = entry.path().to_string_lossy().into_owned();
        if entry.kind() == Kind::Directory
            && let Some(name) = tracking.registered_name(&path)
        {
            names.push(name);
            checks.push(rights::may_write(tracking.fs(), path));
        }
    }

    let allowed = try_join_all(checks).await?;
    Ok(Some(names.into_iter().zip(allowed).filter_map(|(name, is_allowed)| is_allowed.then_some(name)).collect()))
}

pub(crate) async fn send(
    State(app): State<App>,
    Extension(user): Extension<User>,
    Extension(fs): Extension<Fs>,
    Path(id): Path<String>,
    Form(wanted): Form<Wanted>,
) -> Result<Redirect> {
    let id: RunId = id.parse()?;
    let title = format!("Registering a version of {}", wanted.name.trim());
    let work = Box::pin(register(app.tracking(fs), wanted));
    Ok(user.after_task(work, title, &format!("/runs/{id}")).await)
}

async fn register(tracking: Tracking, wanted: Wanted) -> weft_dataops::Result<String> {
    let name = wanted.name.trim();
    tracking.check_version_source(wanted.source.trim()).await?;

    // A name with a slash can only be that of an existing model in a subdirectory.
    if !name.contains('/') {
        match tracking.create_registered_model(name, "", &Pairs::new()).await {
            Ok(()) | Err(weft_dataops::Error::Exists(_)) => {}
            Err(error) => return Err(error),
        }
    }

    let mut new = NewVersion::default();
    new.source = wanted.source.trim().into();
    let version = tracking.register(name, new).await?;

    // Its only tag is that for the warnings of its publication.
    let mut notice = vec![format!("Registered as version {} of {name}.", version.number())];
    notice.extend(version.tags.values().map(|warning| format!("Warning: {warning}.")));
    Ok(notice.join(" "))
}
