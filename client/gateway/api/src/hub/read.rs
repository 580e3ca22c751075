//! Describing repositories, listing their files, and downloading them.

use serde_json::{Value, json};
use weft_client::Caller;
use weft_dataops::release::{Content, Entry, Kind, Releases, Tree};

use super::dialect::Dialect;
use super::route::check_id;
use super::{Repo, card, last_commit, no_repository, resume, root};
use crate::call::{Call, MAX_JSON_BYTES, ok};
use crate::error::{Cause, Error, Result};
use crate::server::{SearchRoot, Server};
use crate::transfer;

/// The size of a pointer file of git-lfs.
const POINTER_BYTES: u64 = 134;

pub(super) fn find<'a>(tree: &'a Tree, path: &str) -> Option<&'a Entry> {
    let entries = tree.entries();
    entries.get(entries.binary_search_by(|entry| entry.path.as_str().cmp(path)).ok()?)
}

pub(super) fn below<'a>(tree: &'a Tree, dir: &str) -> &'a [Entry] {
    let entries = tree.entries();
    let start_of = |bound: String| entries.partition_point(|entry| entry.path < bound);
    // `0` follows `/`.
    if dir.is_empty() { entries } else { &entries[start_of(format!("{dir}/"))..start_of(format!("{dir}0"))] }
}

/// The file or directory that a path leads to. Clients know no symlinks.
pub(super) async fn follow<'a>(repo: &Repo<'_>, tree: &'a Tree, path: &str) -> Result<Option<&'a Entry>> {
    let is_link = |path: &str| find(tree, path).is_some_and(|entry| matches!(entry.content, Content::Symlink { .. }));
    if !is_link(path) && !path.match_indices('/').any(|(end, _)| is_link(&path[..end])) {
        return Ok(find(tree, path));
    }

    let target = repo.releases.follow(tree, path).await.map_err(Error::from);
    if !matches!(target, Ok(Some(_))) {
        // The symlink dangles only if its version is still there.
        repo.caller.fs.metadata(&tree.directory).await.map_err(no_repository)?;
    }
    Ok(target?.and_then(|target| find(tree, &target)))
}

/// The entries below a directory, with symlinks replaced. Those inside a linked directory are left out, which ends loops.
async fn entries(repo: &Repo<'_>, tree: &Tree, dir: &str) -> Result<Vec<Entry>> {
    let mut all = Vec::new();
    for entry in below(tree, dir) {
        let Some(target) = follow(repo, tree, &entry.path).await? else { continue };
        all.push(Entry { path: entry.path.clone(), content: target.content.clone() });

        let linked = if target.path == entry.path { &[] } else { below(tree, &target.path) };
        for each in linked.iter().filter(|each| !matches!(each.content, Content::Symlink { .. })) {
            let path = format!("{}{}", entry.path, &each.path[target.path.len()..]);
            all.push(Entry { path, content: each.content.clone() });
        }
    }
    Ok(all)
}

fn describe(tree: &Tree, path: &str, content: &Content) -> Value {
    let mut described = match content {
        Content::File { size, sha256, .. } => json!({ "type": "file", "path": path, "size": size, "oid": sha256 }),
        _ => json!({ "type": "directory", "path": path, "size": 0, "oid": tree.commit_id }),
    };
    // For any other file, a client would check git's hash, which a manifest does not have.
    if let Content::File { size, sha256, .. } = content {
        described["lfs"] = json!({ "oid": sha256, "sha256": sha256, "size": size, "pointerSize": POINTER_BYTES });
    }
    described
}

pub(super) async fn info(repo: &Repo<'_>, dialect: Dialect, revision: Option<&str>) -> Result {
    let tree = repo.tree(revision.unwrap_or("main")).await?;

    let mut siblings = Vec::new();
    for Entry { path, content } in
        entries(repo, &tree, "").await?.iter().filter(|each| each.content != Content::Directory)
    {
        let file = describe(&tree, path, content);
        siblings.push(json!({ "rfilename": path, "size": file["size"], "blobId": file["oid"], "lfs": file["lfs"] }));
    }

    let info = tree.manifest.as_ref().map(|manifest| &manifest.info);
    let mut described = json!({
        "id": repo.id,
        "sha": tree.commit_id,
        "author": repo.id.split_once('/').map(|(team, _)| team),
        "private": repo.releases.is_private(&repo.path).await?,
        "lastModified": info.map(|info| dialect.time(&info.time)),
        "tags": info.map_or(&[][..], |info| &info.tags),
        "downloads": 0,
        "likes": 0,
        "siblings": siblings,
    });

    // `pipeline` gives no revision. Downloads do, and must not depend on the card.
    if repo.kind == Kind::Model && revision.is_none() {
        Box::pin(card::add_task(repo, &tree, &mut described)).await?;
    }
    ok(&described)
}

pub(super) async fn tree(repo: &Repo<'_>, call: &mut Call, revision: &str, dir: &str) -> Result {
    let tree = repo.tree(revision).await?;
    let dir = dir.trim_matches('/');
    let real = match follow(repo, &tree, dir).await? {
        _ if dir.is_empty() => "",
        Some(Entry { path, content: Content::Directory }) => path,
        _ => return Err(missing(repo, dir)),
    };

    let is_recursive = call.flag("recursive");
    let mut listed = Vec::new();
    for entry in entries(repo, &tree, real).await? {
        let rest = &entry.path[real.len()..];
        if is_recursive || !rest.trim_start_matches('/').contains('/') {
            listed.push(describe(&tree, &format!("{dir}{rest}"), &entry.content));
        }
    }
    if call.flag("expand") {
        Box::pin(last_commit::add(repo, &tree, Dialect::of(call), &mut listed)).await?;
    }
    ok(&listed)
}

pub(super) async fn paths(repo: &Repo<'_>, call: &mut Call, revision: &str) -> Result {
    let tree = repo.tree(revision).await?;
    let body = call.whole(MAX_JSON_BYTES).await?.bytes;
    let form: Vec<(String, String)> = form_urlencoded::parse(&body).into_owned().collect();
    let is_expanded = form.iter().any(|(key, value)| key == "expand" && value.eq_ignore_ascii_case("true"));

    let mut found = Vec::new();
    for (_, path) in form.iter().filter(|(key, _)| key == "paths") {
        let path = path.trim_matches('/');
        let Some(entry) = follow(repo, &tree, path).await? else { continue };
        found.push(describe(&tree, path, &entry.content));
    }
    if is_expanded {
        Box::pin(last_commit::add(repo, &tree, Dialect::of(call), &mut found)).await?;
    }
    ok(&found)
}

pub(super) async fn file(repo: &Repo<'_>, call: &mut Call, revision: &str, path: &str) -> Result {
    let tree = repo.tree(revision).await?;
    let mut response = match follow(repo, &tree, path).await? {
        Some(Entry { path: real, content: content @ Content::File { sha256, .. } }) => {
            let is_pinned = revision.eq_ignore_ascii_case(&tree.commit_id) || revision == tree.version().to_string();
            if !is_pinned {
                if let Some(redirect) = resume::redirect_to_commit(repo, call, &tree, path) {
                    return Ok(redirect);
                }
                resume::check(repo, call, &tree, path, content).await?;
            }

            match transfer::send(call, &repo.caller, &format!("{}/{real}", tree.directory), Some(sha256)).await {
                // Libraries would go on without an optional file.
                Err(error) if error.cause == Cause::Missing => return Err(no_repository(error)),
                sent => sent?,
            }
        }
        _ => missing(repo, path).for_hub(),
    };

    // With it, clients also remember that a file is missing.
    response.headers_mut().insert("x-repo-commit", tree.commit_id.try_into().expect("it is hexadecimal"));
    Ok(response)
}

fn missing(repo: &Repo<'_>, path: &str) -> Error {
    Cause::Missing.with(format!("{} has no {path} in this revision", repo.path))
}

pub(super) async fn refs(repo: &Repo<'_>) -> Result {
    let main = repo.readable_tree("main").await?;

    let mut tags = Vec::new();
    for (release, id) in repo.versions().await? {
        let tag = |name: &String| json!({ "name": name, "ref": format!("refs/tags/{name}"), "targetCommit": id });
        tags.extend(release.aliases.iter().filter(|alias| *alias != "latest" && *alias != "main").map(tag));
    }

    let branch = |tree: Tree| json!({ "name": "main", "ref": "refs/heads/main", "targetCommit": tree.commit_id });
    let branches = Vec::from_iter(main.map(branch));
    ok(&json!({ "branches": branches, "tags": tags, "converts": [], "pullRequests": [] }))
}

pub(super) async fn commits(repo: &Repo<'_>, dialect: Dialect, revision: &str) -> Result {
    let newest = repo.tree(revision).await?.version();

    let mut commits = Vec::new();
    for (release, id) in repo.versions().await?.iter().rev().filter(|(each, _)| each.info.version <= newest) {
        let info = &release.info;
        let (title, message) = info.message.split_once('\n').unwrap_or((&info.message, ""));
        let authors = [json!({ "user": info.publisher.name })];
        let date = dialect.time(&info.time);
        commits.push(json!({ "id": id, "authors": authors, "date": date, "title": title, "message": message.trim() }));
    }
    ok(&commits)
}

/// The repositories that this user may read, by `author` and `search`.
pub(super) async fn list(server: &Server, caller: Caller, call: &mut Call, kind: Kind) -> Result {
    let known = ["author", "search", "limit", "expand", "full", "config", "cardData"];
    if let Some((name, _)) = call.query().find(|(name, _)| !known.contains(&&**name)) {
        return Err(Cause::Invalid.with(format!("Weft lists repositories by `author` and `search`, not by `{name}`")));
    }

    let author = call.argument("author");
    let words: Vec<_> =
        call.query().filter(|(name, _)| name == "search").map(|(_, word)| word.to_lowercase()).collect();

    let root = root(server, kind);
    let searched = SearchRoot::find(&caller.fs, root).await?;
    let exists = caller.fs.try_exists(root).await?;
    let found = if exists { Releases::new(caller.fs.clone(), kind).find(root).await? } else { Vec::new() };
    searched.check_unmoved().await?;

    let ids = found.iter().filter_map(|each| each.path.strip_prefix(root.trim_end_matches('/'))?.strip_prefix('/'));
    let ids = ids.filter(|id| check_id(id).is_ok() && words.iter().all(|word| id.to_lowercase().contains(word)));
    let ids = ids.filter(|id| author.is_empty() || id.split_once('/').is_some_and(|(team, _)| team == author));

    // Early clients require these keys.
    let listed = |id: &str| json!({ "id": id, "private": null, "tags": null, "downloads": 0, "likes": 0 });
    ok(&ids.map(listed).collect::<Vec<_>>())
}
