"""A file that cannot be read gets an error status. The cluster deletes the chunks that have moved to a tier at once."""

import os

import requests
from conftest import Gateway, unique, wait_until, weft


def test_a_replaced_artifact_is_not_resumed(ours):
    run = ours.post("runs/create", experiment_id="0")["run"]["info"]["run_id"]
    url = f"{ours.uri}/api/2.0/mlflow-artifacts/artifacts/0/runs/{run}/artifacts/weights"
    assert requests.put(url, "old old", auth=ours.auth).ok
    resume = {"Range": "bytes=4-", "If-Range": requests.head(url, auth=ours.auth).headers["ETag"]}
    assert requests.get(url, headers=resume, auth=ours.auth).text == "old"

    assert requests.put(url, "new new", auth=ours.auth).ok
    assert requests.get(url, headers=resume, auth=ours.auth).text == "new new"


def test_a_moved_or_deleted_volume_is_not_listed_as_empty(key):
    weft("mkdir", "/org")
    weft("volume", "create", "team", "--at", "/org/team")
    with Gateway("--experiments", "/org/team/e", "--models", "/org/team/m") as gateway:
        server = gateway.mlflow(key)
        runs = [server.post("runs/create", experiment_id="0")["run"]["info"]["run_id"] for _ in range(2)]
        token = server.post("runs/search", experiment_ids=["0"], max_results=1)["next_page_token"]
        artifacts = f"mlflow/api/2.0/mlflow-artifacts/artifacts?path=0/runs/{runs[0]}/artifacts/model"
        search = "mlflow/api/2.0/mlflow/runs/search?experiment_ids=0"

        def get(path, **params):
            return requests.get(f"{gateway.url}/{path}", params, auth=server.auth, timeout=60)

        assert get(artifacts).json() == {"files": []}
        assert get(search, page_token=token).ok
        weft("mv", "/org", "/moved")
        assert get(artifacts).status_code == get(search, page_token=token).status_code == 404

        weft("mv", "/moved", "/org")
        weft("volume", "delete", "team", "--yes")
        for path in artifacts, search, "hub/api/models", "hub/api/models/a/b/tree/main":
            assert get(path).status_code == 404
            wait_until(lambda path=path: "its volume is deleted" in get(path).text, 10)


def test_a_file_in_a_tier_that_is_down_gets_503(gateway, ours, tmp_path):
    run = ours.post("runs/create", experiment_id="0")["run"]["info"]["run_id"]
    artifact = f"{ours.uri}/api/2.0/mlflow-artifacts/artifacts/0/runs/{run}/artifacts/weights"
    assert requests.put(artifact, os.urandom(300_000), auth=ours.auth).ok

    ours.post("registered-models/create", name=(name := unique()))
    ours.post("model-versions/create", name=name, source=f"runs:/{run}")
    # Only the chunks of large files move, so the manifest stays readable.
    weft("tier", "create", "cold", tmp_path / "store", "--key-file", tmp_path / "key", "--cache-size", 0)
    weft("volume", "tier", "root", "cold", "--after", 0, "--wait")
    (tmp_path / "store").rename(tmp_path / "away")

    def is_refused(url):
        with requests.get(url, auth=ours.auth, stream=True, timeout=60) as reply:
            return reply.status_code == 503 and "tier cold" in reply.text

    wait_until(lambda: is_refused(artifact))
    wait_until(lambda: is_refused(f"{gateway.url}/hub/_/{name}/resolve/main/weights"))
