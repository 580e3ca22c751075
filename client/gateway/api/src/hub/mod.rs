//! The Hugging Face Hub's API. A repository is a path with releases, and a commit is a version.

mod card;
mod dialect;
mod gitignore;
mod last_commit;
mod lfs;
mod read;
mod resume;
mod route;
mod settings;
mod write;

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use hyper::ext::ReasonPhrase;
use serde_json::{Value, json};
use weft_client::Caller;
use weft_dataops::release::{Kind, Release, Releases, Tree};
use weft_listener::Body;

use self::dialect::{Dialect, LEGACY_PREFIX};
pub(crate) use self::lfs::expire_forever;
use self::route::{Route, check_id};
use crate::call::{Call, json_response, ok};
use crate::error::{Cause, Error, Result};
use crate::server::{SearchRoot, Server, has_host_of};

/// The team of a repository that has none, since the client cannot parse a URL without one.
const NO_TEAM: &str = "_/";

/// A repository, as one user sees it. It need not exist.
struct Repo<'a> {
    server: &'a Server,
    caller: Caller,
    kind: Kind,
    id: String,
    path: String,
    releases: Releases,
}

impl<'a> Repo<'a> {
    fn new(server: &'a Server, caller: Caller, kind: Kind, id: String) -> Result<Repo<'a>> {
        check_id(&id)?;
        let path = format!("{}/{}", root(server, kind).trim_end_matches('/'), id.strip_prefix(NO_TEAM).unwrap_or(&id));
        Ok(Repo { server, releases: Releases::new(caller.fs.clone(), kind), caller, kind, id, path })
    }

    async fn tree(&self, revision: &str) -> Result<Tree> {
        let tree = self.releases.tree(&self.path, revision, &self.server.cache).await.map_err(no_repository)?;
        tree.ok_or_else(|| {
            let mut why = format!("{} has no alias, version or commit {revision}", self.path);
            if revision.starts_with('0') && revision.len() < Tree::MIN_ID_DIGITS {
                let least = Tree::MIN_ID_DIGITS;
                why += &format!(", or several: give {least} digits of a commit's id, or a number without padding");
            }
            Cause::NoRevision.with(why)
        })
    }

    /// `None` if there is no such version, or it is closed to this user.
    async fn readable_tree(&self, revision: &str) -> Result<Option<Tree>> {
        match self.tree(revision).await {
            Err(error) if matches!(error.cause, Cause::Gated | Cause::NoRevision) => Ok(None),
            tree => tree.map(Some),
        }
    }

    /// Each with its commit's id.
    async fn versions(&self) -> Result<Vec<(Release, String)>> {
        let root = SearchRoot::find(&self.caller.fs, &self.path).await.map_err(no_repository)?;
        let versions = self.releases.commits(&self.path).await.map_err(no_repository)?;
        root.check_unmoved().await.map_err(no_repository)?;
        Ok(versions)
    }

    fn url(&self, call: &Call) -> Result<String> {
        Ok(format!("{}{}", self.server.url(call)?, self.url_path()))
    }

    /// The URL from which the client parses the repository's kind and id. In an HTTP URL, 0.x takes `hub` for the
    /// kind, and no client accepts a host other than that of its `HF_ENDPOINT`.
    fn display_url(&self, call: &Call) -> Result<String> {
        let url = self.url(call)?;
        let is_parsable = Dialect::of(call) == Dialect::Current && has_host_of(call, &url);
        Ok(if is_parsable { url } else { format!("hf://{}s/{}", self.kind, self.id) })
    }

    fn url_path(&self) -> String {
        let kind = if self.kind == Kind::Dataset { "datasets/" } else { "" };
        let team = if self.id.contains('/') { "" } else { NO_TEAM };
        format!("/hub/{kind}{team}{}", self.id)
    }
}

fn root(server: &Server, kind: Kind) -> &str {
    if kind == Kind::Dataset { &server.roots.datasets } else { &server.roots.models }
}

fn no_repository(error: impl Into<Error>) -> Error {
    let error: Error = error.into();
    match error {
        error if error.cause == Cause::Missing => Error { cause: Cause::NoRepository, ..error },
        error if error.cause == Cause::Denied => Error { cause: Cause::Gated, ..error },
        error => error,
    }
}

/// Returns the client's id of the request, which its errors then show.
pub(crate) async fn respond(server: &Server, call: &mut Call, path: &[&str]) -> Response<Body> {
    let id = call.head.headers.get("x-request-id").or(call.head.headers.get("x-amzn-trace-id")).cloned();
    let mut response = answer(server, call, path).await.unwrap_or_else(Error::for_hub);
    if let Some(id) = id {
        response.headers_mut().insert("x-request-id", id);
    }
    response
}

fn answer<'a>(server: &'a Server, call: &'a mut Call, path: &'a [&str]) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        let method = call.head.method.clone();
        let path = if let [LEGACY_PREFIX, "models", rest @ ..] = path { rest } else { path };
        let route = Route::parse(path);
        if let Some(route) = route.as_ref().filter(|route| method == "PUT" && route.action == "upload") {
            return lfs::receive(server, call, route).await;
        }

        // The client checks a card without its token.
        if path == ["api", "validate-yaml"] {
            return ok(&json!({}));
        }

        let (caller, key) = server.authenticate(call, "set HF_TOKEN to KEY:SECRET").await?;
        match (method.as_str(), path) {
            ("GET", ["api", "whoami-v2"]) => {
                let auth = json!({ "type": "access_token", "accessToken": { "displayName": key, "role": "write" } });
                let name = &caller.name;
                return ok(&json!({ "type": "user", "name": name, "fullname": name, "orgs": [], "auth": auth }));
            }
            ("POST", ["api", "repos", "create"]) => return create_or_delete(server, caller, call, true).await,
            ("DELETE", ["api", "repos", "delete"]) => return create_or_delete(server, caller, call, false).await,
            ("POST", ["api", "repos", "move"]) => {
                return Err(Cause::Unsupported.with("releases cannot be moved: upload the files under the new name"));
            }
            ("GET", ["api", "models"]) => return read::list(server, caller, call, Kind::Model).await,
            ("GET", ["api", "datasets"]) => return read::list(server, caller, call, Kind::Dataset).await,
            _ => {}
        }

        let Route { kind, id, action, rest } = route.ok_or_else(|| unsupported(path))?;
        let repo = &Repo::new(server, caller, kind, id)?;
        let dialect = Dialect::of(call);
        match (method.as_str(), action, rest) {
            ("GET", "auth-check", ["write"]) => write::check(repo).await,
            ("GET", "", _) => read::info(repo, dialect, None).await,
            ("GET", "auth-check", _) => read::info(repo, dialect, Some("main")).await,
            ("GET", "revision", [revision]) => read::info(repo, dialect, Some(*revision)).await,
            ("GET", "tree", [revision, dir @ ..]) => read::tree(repo, call, revision, &dir.join("/")).await,
            ("POST", "paths-info", [revision]) => read::paths(repo, call, revision).await,
            ("GET" | "HEAD", "resolve", [revision, file @ ..]) => {
                read::file(repo, call, revision, &file.join("/")).await
            }
            ("GET", "refs", []) => read::refs(repo).await,
            ("GET", "commits", [revision]) => read::commits(repo, dialect, revision).await,
            ("POST", "preupload", [revision]) => write::preupload(repo, call, revision).await,
            ("POST", "info", ["lfs", "objects", "batch"]) => lfs::batch(repo, call, &key).await,
            ("POST", "commit", [revision]) => write::commit(repo, call, revision).await,
            ("PUT", "settings", []) => Box::pin(settings::update(repo, call)).await,
            ("POST", "branch", ["main"]) => write::create_main(repo).await,
            ("POST", "tag", [revision]) => write::tag(repo, call, revision).await,
            ("DELETE", "tag", [alias]) => write::untag(repo, alias).await,
            (_, "xet-write-token" | "xet-read-token", _) => Ok(refuse_xet()),
            // Given an empty list of `discussions`, transformers would send its token to a public converter.
            _ => Err(unsupported(path)),
        }
    })
}

/// Xet's client shows only the status line.
fn refuse_xet() -> Response<Body> {
    let remedy = "Weft does not support Xet: set HF_HUB_DISABLE_XET=1";
    let mut response = Cause::Invalid.with(remedy).for_hub();
    response.extensions_mut().insert(ReasonPhrase::from_static(remedy.as_bytes()));
    response
}

fn unsupported(path: &[&str]) -> Error {
    let scope = "it serves the files, commits and tags of models and datasets, without branches, pull requests or git";
    Cause::Unsupported.with(format!("Weft does not support /{}: {scope}", path.join("/")))
}

async fn create_or_delete(server: &Server, caller: Caller, call: &mut Call, creates: bool) -> Result {
    let request: Value = call.json().await?;
    let kind = match request["type"].as_str() {
        None | Some("model") => Kind::Model,
        Some("dataset") => Kind::Dataset,
        Some(other) => return Err(Cause::Invalid.with(format!("Weft holds models and datasets, and no {other}"))),
    };

    let owner = request["organization"].as_str().unwrap_or(&caller.name);
    let id = format!("{owner}/{}", request["name"].as_str().unwrap_or_default());
    let repo = Repo::new(server, caller, kind, id)?;

    if !creates {
        repo.tree("main").await?;
        repo.releases.retire_and_delete(&repo.path).await?;
        return ok(&json!({}));
    }

    let is_private = request["private"] == true || request["visibility"] == "private";
    let url = repo.display_url(call)?;
    if repo.releases.create(&repo.path, is_private).await? {
        return ok(&json!({ "url": url, "name": repo.id }));
    }
    Ok(json_response(StatusCode::CONFLICT, &json!({ "url": url, "error": format!("{} already exists", repo.path) })))
}
