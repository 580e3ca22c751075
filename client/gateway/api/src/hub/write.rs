//! Commits and tags.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use weft_dataops::release::{Change, Commit, Content, Entry, Kind, MANIFEST, Tree};

use super::gitignore::Rules;
use super::{Repo, read};
use crate::call::{Call, json_response, ok, parse_json};
use crate::error::{Cause, Result};

/// A larger file is uploaded by itself. Smaller ones are part of the commit, which is held in memory.
const MAX_REGULAR_BYTES: u64 = 1 << 10;
const MAX_COMMIT_BYTES: usize = 32 << 20;
const MAX_IGNORE_BYTES: u64 = 1 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Preupload {
    files: Vec<Planned>,
    git_ignore: Option<String>,
}

#[derive(Deserialize)]
struct Planned {
    path: String,
    size: u64,
}

impl Planned {
    fn is_shard(&self) -> bool {
        self.size > 0
            && self.path.ends_with(".parquet")
            && (self.path.starts_with("data/") || self.path.contains("-of-"))
    }
}

/// One line of a commit.
#[derive(Deserialize)]
#[serde(tag = "key", content = "value", rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Line {
    Header { summary: String, description: Option<String>, parent_commit: Option<String> },
    File { path: String, content: String, encoding: Option<String> },
    LfsFile { path: String, oid: String },
    DeletedFile { path: String },
    DeletedFolder { path: String },
}

fn check_target(call: &Call, revision: &str) -> Result<()> {
    if revision == "main" && !call.flag("create_pr") {
        return Ok(());
    }
    Err(Cause::Invalid.with("Weft has no branches or pull requests: commit to main, and name the version with a tag"))
}

pub(super) async fn check(repo: &Repo<'_>) -> Result {
    repo.tree("main").await?;
    ok(&repo.releases.check_can_commit(&repo.path).await?)
}

/// Tells the client how to send each file, and which ones `.gitignore` leaves out.
pub(super) async fn preupload(repo: &Repo<'_>, call: &mut Call, revision: &str) -> Result {
    check_target(call, revision)?;
    let tree = repo.tree(revision).await?;

    let Preupload { files, git_ignore } = call.json().await?;
    let rules = match git_ignore {
        Some(text) => Rules::parse(&text)?,
        None => Rules::parse(&stored_gitignore(repo, &tree).await?)?,
    };

    // `datasets` announces each shard by itself, and deletes it before the commit, so it needs LFS at any size. Other
    // small files stay in the commit, which also works in a client that uses Xet in place of LFS.
    let is_lone_shard = repo.kind == Kind::Dataset && matches!(files.as_slice(), [file] if file.is_shard());

    let plan = |file: &Planned| {
        let path = &file.path;
        let is_new = read::find(&tree, path).is_none();
        let is_ignored = is_new && rules.exclude(path);
        let mode = if is_lone_shard || file.size > MAX_REGULAR_BYTES { "lfs" } else { "regular" };
        // A folder from `weft model get` has its manifest, and the new version gets its own.
        json!({ "path": path, "uploadMode": mode, "shouldIgnore": is_ignored || path == MANIFEST })
    };
    ok(&json!({ "files": files.iter().map(plan).collect::<Vec<_>>() }))
}

async fn stored_gitignore(repo: &Repo<'_>, tree: &Tree) -> Result<String> {
    let Some(Entry { path, content: Content::File { size, .. } }) = read::follow(repo, tree, ".gitignore").await?
    else {
        return Ok(String::new());
    };
    if *size > MAX_IGNORE_BYTES {
        let limit = MAX_IGNORE_BYTES >> 20;
        return Err(
            Cause::Invalid.with(format!("the repository's .gitignore is above {limit} MiB: delete or replace it"))
        );
    }
    Ok(String::from_utf8_lossy(&repo.caller.fs.read(format!("{}/{path}", tree.directory)).await?).into_owned())
}

pub(super) async fn commit(repo: &Repo<'_>, call: &mut Call, revision: &str) -> Result {
    check_target(call, revision)?;
    let tree = repo.tree(revision).await?;
    let commit = parse_commit(&call.whole(MAX_COMMIT_BYTES).await?.bytes, &tree)?;

    let id = repo.releases.commit(&repo.path, commit, repo.server.cache.clone()).await?;
    let id = id.ok_or_else(|| Cause::Stale.with("A commit has happened since. Please refresh and try again."))?;
    ok(&json!({ "success": true, "commitOid": id, "commitUrl": format!("{}/commit/{id}", repo.display_url(call)?) }))
}

fn parse_commit(lines: &[u8], tree: &Tree) -> Result<Commit> {
    let mut commit = Commit::default();
    for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty()) {
        let change = match parse_json(line)? {
            Line::Header { summary, description, parent_commit } => {
                commit.message = format!("{summary}\n\n{}", description.unwrap_or_default()).trim().into();
                commit.parent = parent_commit;
                continue;
            }
            Line::File { path, content, encoding } if encoding.as_deref() == Some("base64") => {
                let bytes =
                    STANDARD.decode(content).map_err(|error| Cause::Invalid.with(format!("{path}: {error}")))?;
                (path, Change::Write(bytes.into()))
            }
            Line::File { path, content, .. } => (path, Change::Write(content.into())),
            Line::LfsFile { path, oid } => (path, Change::Link(oid)),
            Line::DeletedFile { path } => match read::find(tree, &path).map(|entry| &entry.content) {
                Some(Content::Directory) => (path, Change::DeleteDirectory),
                // The Hub creates this file in every repository, so deleting it must succeed.
                None if path == ".gitattributes" => {
                    commit.changes.push((path.clone(), Change::Write(Bytes::new())));
                    (path, Change::Delete)
                }
                _ => (path, Change::Delete),
            },
            Line::DeletedFolder { path } => (path, Change::DeleteDirectory),
        };
        if let (path, Change::Write(_) | Change::Link(_)) = &change {
            check_for_windows(path)?;
        }
        commit.changes.push(change);
    }
    Ok(commit)
}

fn check_for_windows(path: &str) -> Result<()> {
    let is_absolute = matches!(path.as_bytes(), [b'\\', ..] | [_, b':', b'/' | b'\\', ..]) || path.contains("/\\");
    if is_absolute || path.split(['/', '\\', ':']).any(|part| part == "..") {
        return Err(Cause::Invalid.with(format!("{path:?} would leave the download's directory on Windows: rename it")));
    }
    Ok(())
}

/// `push_to_hub(revision="main")` first creates that branch, and goes on if it exists.
pub(super) async fn create_main(repo: &Repo<'_>) -> Result {
    repo.tree("main").await?;
    Ok(json_response(StatusCode::CONFLICT, &json!({ "error": "the branch main already exists" })))
}

/// As on the Hub, a tag that exists does not move.
pub(super) async fn tag(repo: &Repo<'_>, call: &mut Call, revision: &str) -> Result {
    let version = repo.tree(revision).await?.version();
    let request: Value = call.json().await?;
    let alias = request["tag"].as_str().unwrap_or_default();
    if alias == "main" {
        return Err(Cause::Invalid.with("`main` is always the newest version: choose another name"));
    }

    match repo.releases.alias(&repo.path, alias, Some(version), Some(0)).await {
        Err(weft_dataops::Error::Conflict(why)) => Ok(json_response(StatusCode::CONFLICT, &json!({ "error": why }))),
        Err(weft_dataops::Error::NotFound(_)) if version == 0 => {
            Err(Cause::Missing.with("a tag names a version, and the empty commit is none: upload a file first"))
        }
        moved => ok(&moved?),
    }
}

pub(super) async fn untag(repo: &Repo<'_>, alias: &str) -> Result {
    repo.tree(alias).await?;
    ok(&repo.releases.alias(&repo.path, alias, None, None).await?)
}
