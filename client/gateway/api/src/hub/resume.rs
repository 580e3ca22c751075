//! Keeps a download on one version. `huggingface_hub` resumes without `If-Range`, and checks only the final size.

use http::{Method, Response, StatusCode, header};
use weft_dataops::release::{Content, Tree};
use weft_listener::{Body, text};

use super::Repo;
use super::dialect::client_version;
use super::read::follow;
use crate::call::Call;
use crate::error::{Cause, Result};

/// Earlier clients drop `Authorization` if their HEAD leads to any other URL.
const FIRST_TO_KEEP_TOKEN: (u32, u32) = (0, 21);

/// Redirects the client's HEAD to the commit's URL, from which it then downloads.
pub(super) fn redirect_to_commit(repo: &Repo<'_>, call: &Call, tree: &Tree, path: &str) -> Option<Response<Body>> {
    if call.head.method != Method::HEAD || client_version(call)? < FIRST_TO_KEEP_TOKEN {
        return None;
    }

    // A proxy may have changed the scheme and the host, so the location has neither.
    let parts: Vec<_> = path.split('/').map(urlencoding::encode).collect();
    let location = format!("{}/resolve/{}/{}", repo.url_path(), tree.commit_id, parts.join("/"));

    let mut response = text(StatusCode::TEMPORARY_REDIRECT, "");
    response.headers_mut().insert(header::LOCATION, location.try_into().expect("it is encoded"));
    Some(response)
}

/// Refuses to resume by `main` or an alias, unless no version can have given the client the start of another file.
pub(super) async fn check(repo: &Repo<'_>, call: &mut Call, tree: &Tree, path: &str, content: &Content) -> Result<()> {
    let resumes = call.header("range").is_some_and(|range| range.ends_with('-') && range != "bytes=0-");
    if !resumes || call.header("if-range").is_some() || client_version(call).is_none() {
        return Ok(());
    }

    let newest = repo.releases.summary(&repo.path).await?.and_then(|mut all| all.versions.pop());
    let newest = newest.unwrap_or(0).max(tree.version());
    for version in (1..=newest).rev() {
        let may_differ = match repo.readable_tree(&version.to_string()).await? {
            Some(other) => follow(repo, &other, path).await?.is_some_and(|entry| entry.content != *content),
            None => true,
        };
        if may_differ {
            return Err(Cause::Stale.with(format!(
                "cannot resume {path}, which may have changed meanwhile: download it again with revision=\"{}\"",
                tree.commit_id
            )));
        }
    }
    Ok(())
}
