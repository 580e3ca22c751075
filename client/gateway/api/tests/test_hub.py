"""huggingface_hub against the gateway: a repository is a path with releases, and a commit is a version."""

import hashlib
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx2
import pytest
from conftest import Gateway, new_key, unique, weft
from huggingface_hub import (
    CommitOperationAdd,
    CommitOperationCopy,
    CommitOperationDelete,
    HfApi,
    HfFileSystem,
    __version__,
    get_hf_file_metadata,
    hf_hub_url,
)
from huggingface_hub.errors import (
    EntryNotFoundError,
    HfHubHTTPError,
    RepositoryNotFoundError,
    RevisionNotFoundError,
)

MAJOR = int(__version__.split(".")[0])
LARGE = os.urandom(11 << 20)


def connect(gateway, key):
    return HfApi(f"{gateway.url}/hub", token=f"{key['access_key']}:{key['secret_key']}")


def put(api, repo, path, content, **options):
    return api.upload_file(repo_id=repo, path_in_repo=path, path_or_fileobj=content, **options)


def read(api, repo, path, **options):
    return Path(api.hf_hub_download(repo, path, **options)).read_bytes()


def tree(top):
    return {str(path.relative_to(top)): path.read_bytes() for path in Path(top).rglob("*") if path.is_file()}


def status(call, *args, **options):
    with pytest.raises(HfHubHTTPError) as caught:
        call(*args, **options)
    return caught.value.response.status_code


@pytest.fixture(scope="module")
def api(gateway, key):
    return connect(gateway, key)


@pytest.fixture(scope="module")
def http(api):
    with httpx2.Client(timeout=60) as client:
        yield client


@pytest.fixture
def repo(api):
    return api.create_repo(f"team/{unique()}").repo_id


@pytest.mark.parametrize("kind", ["model", "dataset"])
def test_a_folder_comes_back_as_it_was_uploaded(api, kind, tmp_path):
    repo = f"team/{unique()}"
    assert api.create_repo(repo, repo_type=kind).repo_id == repo
    assert api.create_repo(repo, repo_type=kind, exist_ok=True).repo_id == repo
    assert status(api.create_repo, repo, repo_type=kind) == 409
    assert api.list_repo_files(repo, repo_type=kind) == []

    files = {".gitignore": b"*.log\n", "README.md": b"# A card\n", "a b/\u00fc+%.json": b"{}", "empty": b""}
    files["weights/large.bin"] = LARGE
    for name, content in {**files, "weights/train.log": b"ignored"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    commit = api.upload_folder(repo_id=repo, repo_type=kind, folder_path=tmp_path)

    assert tree(api.snapshot_download(repo, repo_type=kind)) == files
    assert api.repo_info(repo, repo_type=kind).sha == commit.oid
    assert weft("cat", f"/{kind}s/{repo}/1/README.md") == "# A card\n"
    weft(kind, "verify", f"/{kind}s/{repo}@1")

    assert api.upload_folder(repo_id=repo, repo_type=kind, folder_path=tmp_path).oid == commit.oid


def test_gitignore_leaves_out_what_git_does(api, repo, tmp_path):
    rules = b"secrets/\n*.json\n!config.json\n*.{bin,pt}\nbuild\\\n"
    for name in ".gitignore", "config.json", "other.json", "model.bin", "secrets/config.json":
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(rules)
    api.upload_folder(repo_id=repo, folder_path=tmp_path)
    put(api, repo, "secrets/more/config.json", b"{}")
    assert api.list_repo_files(repo) == [".gitignore", "config.json", "model.bin"]


def test_a_stored_gitignore_that_is_too_large_stops_uploads(api, repo, tmp_path):
    (tmp_path / ".gitignore").write_text("secret\n" * 200_000)
    weft("model", "publish", tmp_path, f"/models/{repo}")
    assert status(put, api, repo, "secret", b"x") == 400

    api.delete_file(".gitignore", repo)
    put(api, repo, "secret", b"x")


def test_an_entry_names_the_commit_that_last_changed_it(api, repo):
    changes = [("old", b"a"), ("dir/file", b"a"), ("back", b"a"), ("back", b"b"), ("back", b"a"), ("new", b"a")]
    ids = [put(api, repo, path, content).oid for path, content in changes]

    def last_commits(**options):
        listed = api.list_repo_tree(repo, expand=True, recursive=True, **options)
        return {entry.path: ids.index(entry.last_commit.oid) + 1 for entry in listed}

    assert last_commits() == {"old": 1, "dir": 2, "dir/file": 2, "back": 5, "new": 6}
    assert last_commits(revision=ids[2]) == {"old": 1, "dir": 2, "dir/file": 2, "back": 3}
    assert api.get_paths_info(repo, "old", expand=True)[0].last_commit.oid == ids[0]

    ids.append(put(api, repo, "dir/other", b"a").oid)
    weft("model", "retire", f"/models/{repo}@1")
    weft("model", "erase", f"/models/{repo}@3", "--reason", "a test")
    assert last_commits() == {"old": 2, "dir": 7, "dir/file": 2, "dir/other": 7, "back": 5, "new": 6}


def test_a_file_has_its_hash_and_ranges(api, http, repo):
    commit = put(api, repo, "large.bin", LARGE)
    url = hf_hub_url(repo, "large.bin", endpoint=api.endpoint)

    found = get_hf_file_metadata(url, token=api.token, endpoint=api.endpoint)
    assert (found.etag, found.size, found.commit_hash) == (hashlib.sha256(LARGE).hexdigest(), len(LARGE), commit.oid)

    def get(span):
        return http.get(url, headers={"Authorization": f"Bearer {api.token}", "Range": f"bytes={span}"})

    for span, expected in [("5-9", LARGE[5:10]), ("-3", LARGE[-3:]), (f"{len(LARGE) - 7}-", LARGE[-7:])]:
        reply = get(span)
        assert (reply.status_code, reply.content) == (206, expected)
    assert get(f"{len(LARGE)}-").status_code == 416

    with HfFileSystem(endpoint=api.endpoint, token=api.token).open(f"{repo}/large.bin") as file:
        file.seek(10 << 20)
        assert file.read(100) == LARGE[10 << 20 :][:100]


def test_a_resumed_download_never_joins_two_versions(api, http, repo):
    name = "a b/ü#?%41"
    put(api, repo, name, b"old old")
    url = hf_hub_url(repo, name, endpoint=api.endpoint)
    found = get_hf_file_metadata(url, token=api.token, endpoint=api.endpoint)
    plain = {"Authorization": f"Bearer {api.token}"}
    early = {**plain, "User-Agent": "unknown/None; hf_hub/0.20.3"}

    def resume(url, headers):
        return http.get(url, headers={**headers, "Range": "bytes=4-"})

    put(api, repo, "other", b"other")
    assert resume(url, early).text == "old"

    put(api, repo, name, b"new new")
    assert resume(found.location, early).text == "old"
    assert resume(url, early).status_code == 412
    assert resume(url, {**plain, "If-Range": f'"{found.etag}"'}).text == "new new"
    assert resume(url, {**plain, "If-Match": f'"{found.etag}"'}).status_code == 412

    for headers in plain, early:
        reply = http.head(url, headers=headers, follow_redirects=False)
        assert reply.status_code == 200 and "location" not in reply.headers


def test_an_erasure_ends_a_download_that_the_gateway_has_read_ahead(api, http, repo):
    put(api, repo, "file", LARGE)
    url = hf_hub_url(repo, "file", endpoint=api.endpoint)
    with http.stream("GET", url, headers={"Authorization": f"Bearer {api.token}"}, follow_redirects=True) as reply:
        pieces = reply.iter_bytes(1 << 16)
        next(pieces)
        weft("model", "erase", f"/models/{repo}@1", "--reason", "a test")
        time.sleep(5)
        with pytest.raises(httpx2.TransportError):
            list(pieces)


def test_a_revision_is_an_alias_a_number_or_a_commit(api, repo):
    first = put(api, repo, "file", b"one", commit_message="First")
    second = put(api, repo, "file", b"two", commit_message="Second")
    api.create_tag(repo, tag="stable", revision=first.oid)
    weft("model", "alias", f"/models/{repo}", "champion", 2)

    for revisions, content in [(["stable", "1", first.oid], b"one"), (["main", "champion", "2", second.oid], b"two")]:
        for revision in revisions:
            assert read(api, repo, "file", revision=revision) == content, revision
    assert weft("cat", f"/models/{repo}/@stable/file") == "one"

    tags = {tag.name: tag.target_commit for tag in api.list_repo_refs(repo).tags}
    assert (tags["stable"], tags["champion"]) == (first.oid, second.oid)
    commits = [(commit.commit_id, commit.title) for commit in api.list_repo_commits(repo)]
    assert commits[:2] == [(second.oid, "Second"), (first.oid, "First")]


def test_a_commit_copies_and_deletes(api, repo):
    files = {"keep": b"k", "gone": b"g", "dir/a": b"a", "dir/b": b"b", "large.bin": LARGE}
    api.create_commit(repo, [CommitOperationAdd(*file) for file in files.items()], commit_message="Add")

    changes = [CommitOperationCopy("keep", "copy/keep"), CommitOperationCopy("large.bin", "copy/large.bin")]
    changes += [CommitOperationDelete("gone"), CommitOperationDelete("dir/")]
    api.create_commit(repo, changes, commit_message="Change")

    assert tree(api.snapshot_download(repo)) == {
        "keep": b"k",
        "large.bin": LARGE,
        "copy/keep": b"k",
        "copy/large.bin": LARGE,
    }
    assert sorted(api.list_repo_files(repo, revision="1")) == sorted(files)


def test_a_stale_parent_is_refused(api, repo):
    empty = api.repo_info(repo).sha
    first = put(api, repo, "a", b"a", parent_commit=empty)

    assert status(put, api, repo, "b", b"b", parent_commit=empty) == 412
    assert api.repo_info(repo).sha == first.oid


def test_a_short_id_names_its_commit_or_is_refused(api, repo):
    ids = [api.repo_info(repo).sha]
    for version in range(1, 18):
        ids.append(put(api, repo, "file", b"%d" % version, parent_commit=ids[-1][:7]).oid)

    for revision in ids[16][:5], ids[16][:7].upper(), ids[16][:20], "00016":
        assert read(api, repo, "file", revision=revision) == b"16"
    for stale in ids[0][:7], ids[16][:7], "0000001":
        assert status(put, api, repo, "file", b"stale", parent_commit=stale) == 412
    for revision in "0000001", "00000010":
        with pytest.raises(RevisionNotFoundError, match="12 digits"):
            api.repo_info(repo, revision=revision)


def test_the_id_from_an_earlier_gateway_names_the_commit(api, repo):
    put(api, repo, "file", b"one")
    digest = json.loads(weft("cat", f"/models/{repo}/1/weft-release.json"))["digest"]
    numbered = "00000001" + digest.removeprefix("sha256:")[:32]
    put(api, repo, "file", b"two", parent_commit=numbered)

    assert api.repo_info(repo, revision=numbered).sha == numbered
    assert read(api, repo, "file", revision=numbered[:12]) == b"one"


def test_a_parent_from_a_deleted_repository_is_refused(api, repo):
    former = put(api, repo, "file", b"former").oid
    api.delete_repo(repo)
    api.create_repo(repo)
    put(api, repo, "file", b"new")

    assert status(put, api, repo, "file", b"stale", parent_commit=former[:7]) == 412
    assert status(put, api, repo, "file", b"stale", parent_commit=former[:12]) == 412


def test_a_name_that_escapes_on_windows_is_refused(api, repo):
    for name in r"..\up", r"a/b\..\..\..\up", r"C:\top":
        with pytest.raises(HfHubHTTPError, match="on Windows") as caught:
            put(api, repo, name, b"x")
        assert "x-request-id" in caught.value.response.headers


def test_deletions_that_the_hub_accepts(api, repo):
    put(api, repo, "dir/file", b"x")
    newest = put(api, repo, "dir.txt", b"x").oid

    assert api.delete_file(".gitattributes", repo).oid == newest
    api.delete_file("dir", repo)
    assert api.list_repo_files(repo) == ["dir.txt"]
    assert status(api.delete_file, "dir", repo) == 404


def test_the_endpoint_for_0x_takes_an_empty_commit(api):
    script = f"""
import huggingface_hub as hub
repo = hub.create_repo("team/{unique()}").repo_id
first = hub.upload_file(repo_id=repo, path_in_repo="file", path_or_fileobj=bytes(2000))
assert hub.create_commit(repo, [], commit_message="Nothing").oid == first.oid
assert open(hub.hf_hub_download(repo, "file"), "rb").read() == bytes(2000)
"""
    env = {**os.environ, "HF_ENDPOINT": f"{api.endpoint}/~0/models", "HF_TOKEN": api.token}
    subprocess.run([sys.executable, "-c", script], env=env, check=True)


def test_the_visibility_changes(api, tmp_path):
    repo = f"{unique()}/{unique()}"
    path = f"/models/{repo}"
    weft("mkdir", "-p", os.path.dirname(path))
    weft("mkdir", "-m", "775", path)
    mode = json.loads(weft("stat", path, "--json"))["mode"]
    (tmp_path / "file").write_text("x")
    weft("model", "publish", tmp_path, path)

    for private in True, True, False:
        api.update_repo_settings(repo, private=private)
        if private:
            weft("model", "publish", tmp_path, path)
        assert api.model_info(repo).private == private
        assert (repo in weft("catalog", "search", os.path.basename(path))) != private
    assert json.loads(weft("stat", path, "--json"))["mode"] == mode
    assert status(api.update_repo_settings, repo, gated="manual") == 400


def test_a_card_names_the_task(api, repo):
    put(api, repo, "README.md", b"---\npipeline_tag: fill-mask\nlibrary_name: transformers\n---\n")
    info = api.model_info(repo)
    assert (info.pipeline_tag, info.library_name) == ("fill-mask", "transformers")


def test_the_steps_of_push_to_hub_take_small_shards(api, tmp_path):
    repo = api.create_repo(f"team/{unique()}", repo_type="dataset").repo_id
    api.create_branch(repo, branch="main", exist_ok=True, repo_type="dataset")

    files = {"data/test.parquet": b"PAR1", "en/test-00000-of-00001.parquet": b"PAR1\0"}
    local = tmp_path / "shard"
    shards = []
    for name, content in files.items():
        local.write_bytes(content)
        shards.append(CommitOperationAdd(name, local))
        api.preupload_lfs_files(repo, shards[-1:], revision="main", repo_type="dataset")
        local.unlink()

    api.create_commit(repo, shards, commit_message="Push", revision="main", repo_type="dataset")
    assert tree(api.snapshot_download(repo, repo_type="dataset")) == files


def test_a_client_before_1_gets_replies_that_it_can_parse(api, http):
    headers = {"Authorization": f"Bearer {api.token}", "User-Agent": "unknown/None; hf_hub/0.23.5"}
    name = unique()
    repo = f"models/team/{name}"

    def call(method, path, body=None):
        return http.request(method, f"{api.endpoint}/api/{path}", json=body, headers=headers).json()

    assert call("POST", "repos/create", {"organization": "team", "name": name})["url"] == f"hf://{repo}"
    commit = call("POST", f"{repo}/commit/main", {"key": "file", "value": {"path": "file", "content": "x"}})
    assert commit["commitUrl"] == f"hf://{repo}/commit/{commit['commitOid']}"

    info = call("GET", repo)
    for described in info, call("GET", f"models?search={name}")[0]:
        assert {"private", "downloads", "likes", "tags"} <= described.keys()

    assert info["lastModified"].endswith(".000Z")
    assert call("GET", f"{repo}/commits/main")[0]["date"] == info["lastModified"]
    assert call("GET", f"{repo}/tree/main?expand=True")[0]["lastCommit"]["date"] == info["lastModified"]


def test_what_is_missing_has_its_own_error(api, repo):
    commit = put(api, repo, "file", b"x")

    with pytest.raises(RepositoryNotFoundError):
        read(api, "team/absent", "file")
    with pytest.raises(RepositoryNotFoundError):
        api.dataset_info(repo)
    for revision in ["absent", "7", commit.oid[:8] + "0" * 32]:
        with pytest.raises(RevisionNotFoundError):
            read(api, repo, "file", revision=revision)
    for path in ["absent", "file/below", "weft-release.json"]:
        with pytest.raises(EntryNotFoundError) as caught:
            read(api, repo, path)
        assert caught.value.response.status_code == 404


def test_a_published_version_is_a_commit(api, tmp_path):
    repo = unique()
    (tmp_path / "config.json").write_text("{}")
    weft("model", "publish", tmp_path, f"/models/{repo}", "--alias", "champion")
    put(api, repo, "more", b"x")

    assert tree(api.snapshot_download(repo, revision="champion")) == {"config.json": b"{}"}
    assert tree(api.snapshot_download(repo)) == {"config.json": b"{}", "more": b"x"}


def test_a_key_has_the_rights_of_its_user(api, gateway, repo):
    put(api, repo, "file", b"secret")
    weft("user", "add", "ben", "--uids", "*", "--out", "ben")
    ben = connect(gateway, new_key(env={**os.environ, "WEFT_CREDENTIAL": "ben"}))
    assert ben.whoami()["name"] == "ben"

    readable = api.create_repo(f"team/{unique()}").repo_id
    put(api, readable, "file", b"open")
    for name, path, readers in [("closed", repo, "u:admin"), ("open", readable, "p")]:
        weft("policy", "create", name, "--read", readers, "--write", "u:admin")
        weft("policy", "attach", name, f"/models/{path}")

    assert read(ben, readable, "file") == b"open"
    assert status(put, ben, readable, "file", b"changed") == 403
    assert status(ben.create_tag, readable, tag="mine") == 403
    if MAJOR > 0:
        assert status(ben.auth_check, readable, write=True) == 403
    assert status(ben.list_repo_files, repo) == 403
    assert ben.repo_exists(repo)
    url = hf_hub_url(repo, "file", endpoint=api.endpoint)
    assert status(get_hf_file_metadata, url, token=ben.token, endpoint=api.endpoint) == 403

    for token in [False, api.token + "x"]:
        assert status(api.repo_info, readable, token=token) == 401


@pytest.mark.skipif(MAJOR == 0, reason="it falls back to LFS")
def test_an_upload_with_xet_says_what_to_set(api, repo):
    env = {**os.environ, "HF_ENDPOINT": api.endpoint, "HF_TOKEN": api.token}
    del env["HF_HUB_DISABLE_XET"]
    Path("large.bin").write_bytes(LARGE)

    call = f"HfApi().upload_file(repo_id='{repo}', path_in_repo='large.bin', path_or_fileobj='large.bin')"
    tiny = f"HfApi().upload_file(repo_id='{repo}', path_in_repo='tiny.bin', path_or_fileobj=bytes(9))"
    command = [sys.executable, "-c", f"from huggingface_hub import HfApi; {tiny}; {call}"]
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode != 0
    assert "HF_HUB_DISABLE_XET" in result.stderr, result.stderr
    assert read(api, repo, "tiny.bin") == bytes(9)


def test_an_upload_needs_its_signature_and_its_hash(api, http, repo):
    content = b"weights"
    oid = hashlib.sha256(content).hexdigest()

    def upload_url():
        batch = {"operation": "upload", "transfers": ["basic"], "objects": [{"oid": oid, "size": len(content)}]}
        url = f"{api.endpoint}/{repo}.git/info/lfs/objects/batch"
        reply = http.post(url, json=batch, headers={"Authorization": f"Bearer {api.token}"})
        return reply.json()["objects"][0].get("actions", {}).get("upload", {}).get("href")

    url = upload_url()
    wrong = url[:-3] + ("1" if url[-3] == "0" else "0") + url[-2:]
    assert http.put(wrong, content=content).status_code in (401, 403)
    for other in [b"WEIGHTS", b"weight", b"weights!"]:
        assert http.put(url, content=other).status_code in (400, 413, 422), other
    assert upload_url()

    assert http.put(url, content=content).status_code == 200


def test_stored_content_is_uploaded_again_unless_it_is_read_back(api, http, repo, tmp_path):
    content = os.urandom(8192)
    oid = hashlib.sha256(content).hexdigest()
    (tmp_path / "damaged").write_bytes(bytes(len(content)))
    weft("put", tmp_path / "damaged", f"/models/{repo}/.staging/upload-{oid}")

    put(api, repo, "weights", content)
    weft("model", "verify", f"/models/{repo}@1")
    assert read(api, repo, "weights") == content

    batch = {"operation": "upload", "transfers": ["basic"], "objects": [{"oid": oid, "size": len(content)}]}
    url = f"{api.endpoint}/{repo}.git/info/lfs/objects/batch"
    reply = http.post(url, json=batch, headers={"Authorization": f"Bearer {api.token}"})
    assert "actions" not in reply.json()["objects"][0]


def test_concurrent_commits_lose_no_file(api, key, repo):
    names = [f"file-{number}" for number in range(8)]
    with Gateway() as second, ThreadPoolExecutor(len(names)) as pool:
        clients = [api, connect(second, key)] * (len(names) // 2)
        commits = list(pool.map(lambda client, name: put(client, repo, name, name.encode()), clients, names))

    assert len({commit.oid for commit in commits}) == len(names)
    assert tree(api.snapshot_download(repo)) == {name: name.encode() for name in names}


@pytest.mark.skipif(MAJOR < 2, reason="it would send the card to huggingface.co")
def test_a_card_is_pushed(api, repo):
    script = f"from huggingface_hub import ModelCard; ModelCard('---\\nlicense: mit\\n---').push_to_hub('{repo}')"
    env = {**os.environ, "HF_ENDPOINT": api.endpoint, "HF_TOKEN": api.token}
    subprocess.run([sys.executable, "-c", script], env=env, check=True)
    assert b"license: mit" in read(api, repo, "README.md")


def test_a_list_ignores_no_filter(api, repo):
    assert [each.id for each in api.list_models(author="team", search=repo[5:])] == [repo]
    assert status(lambda: list(api.list_models(filter="nonesuch"))) == 400


def test_a_fetched_version_is_uploaded_again(api, repo, tmp_path):
    put(api, repo, "file", b"x")
    weft("model", "get", f"/models/{repo}", tmp_path / "copy")
    other = api.create_repo(unique()).repo_id
    api.upload_folder(repo_id=other, folder_path=tmp_path / "copy")
    assert api.list_repo_files(other) == ["file"]


def test_a_private_repository_stays_so_after_a_rollback_and_a_share(api, tmp_path):
    weft("mkdir", "-p", "/models")
    weft("volume", "create", owner := unique(), "--at", f"/models/{owner}")
    weft("share", f"/models/{owner}", "--with", "g:ops", "--write")
    weft("user", "add", owner, "--out", tmp_path / "credential")
    api.create_repo(repo := f"{owner}/m")
    weft("snapshot", "create", f"{owner}@s")
    api.update_repo_settings(repo, private=True)
    weft("snapshot", "rollback", f"{owner}@s", "--discard-releases", "--no-junction")
    weft("share", f"/models/{owner}", "--with", "g:ops")
    assert api.model_info(repo).private
    assert "g:ops" not in weft("share", f"/models/{repo}")

    api.update_repo_settings(repo, private=False)
    assert json.loads(weft("share", f"/models/{repo}", "--json"))["shares"] == [{"with": "g:ops", "write": False}]


def test_a_private_repository_with_a_guest_stays_closed_after_a_rollback(api, tmp_path):
    weft("mkdir", "-p", "/models")
    weft("volume", "create", owner := unique(), "--at", f"/models/{owner}")
    weft("share", f"/models/{owner}", "--with", "g:ops")
    weft("share", f"/models/{owner}", "--with", "others", "--remove")
    weft("user", "add", owner, "--out", tmp_path / "credential")
    api.create_repo(repo := f"{owner}/m")
    weft("snapshot", "create", f"{owner}@s")
    api.update_repo_settings(repo, private=True)
    weft("share", f"/models/{repo}", "--with", f"u:{owner}")
    weft("snapshot", "rollback", f"{owner}@s", "--discard-releases", "--no-junction")
    assert "g:ops" not in weft("share", f"/models/{repo}")


def test_a_share_from_above_leaves_out_a_private_repository_that_has_colleagues(api, tmp_path):
    weft("mkdir", "-p", "/models")
    weft("volume", "create", top := unique(), "--at", f"/models/{top}")
    weft("share", f"/models/{top}", "--with", "g:ops", "--write")
    weft("user", "add", guest := unique(), "--out", tmp_path / "credential")
    api.create_repo(repo := f"{top}/m", private=True)

    weft("share", f"/models/{top}", "--with", f"u:{guest}", "--with", "g:audit")
    shares = weft("share", f"/models/{repo}")
    assert "g:audit" in shares and guest not in shares

    api.update_repo_settings(repo, private=False)
    assert guest in weft("share", f"/models/{repo}")


def test_a_share_of_one_version_opens_no_way_into_a_private_repository(api):
    weft("mkdir", "-p", "/models")
    weft("volume", "create", top := unique(), "--at", f"/models/{top}")
    weft("share", f"/models/{top}", "--with", "g:ops", "--write")
    weft("share", f"/models/{top}", "--with", "others", "--remove")
    api.create_repo(repo := f"{top}/m", private=True)
    api.upload_file(path_or_fileobj=b"1", path_in_repo="f", repo_id=repo)

    said = weft("share", f"/models/{repo}/1", "--with", "g:audit", stderr=subprocess.STDOUT)
    assert f"cannot reach it through /models/{repo}:" in said

    api.update_repo_settings(repo, private=False)
    weft("share", f"/models/{repo}/1", "--with", "g:audit")
    weft("snapshot", "create", f"{top}@s")
    api.update_repo_settings(repo, private=True)
    weft("snapshot", "rollback", f"{top}@s", "--discard-releases", "--no-junction")
    said = weft("share", f"/models/{repo}/1", "--with", "g:audit", stderr=subprocess.STDOUT)
    assert f"cannot reach it through /models/{repo}:" in said


def test_a_private_repository_is_private_in_an_empty_directory(api):
    repo = f"{unique()}/m"
    weft("mkdir", "-p", f"/models/{repo}")
    api.create_repo(repo, private=True)
    assert api.model_info(repo).private


@pytest.mark.skipif(MAJOR == 0, reason="it has no such call")
def test_the_client_verifies_what_it_has_downloaded(api, repo, tmp_path):
    put(api, repo, "small", b"x")
    put(api, repo, "large", LARGE)
    api.snapshot_download(repo, local_dir=tmp_path)
    verified = api.verify_repo_checksums(repo, local_dir=tmp_path)
    assert (verified.checked_count, verified.mismatches) == (2, [])


# Last, because it changes the numbers of all later versions in the cluster.
def test_the_last_commit_is_found_across_skipped_numbers(api, repo):
    first = put(api, repo, "old", b"a").oid
    weft("cluster", "skip-numbers")
    put(api, repo, "new", b"a")

    assert "2" not in weft("ls", f"/models/{repo}").split()
    assert api.get_paths_info(repo, "old", expand=True)[0].last_commit.oid == first
