"""A file that cannot be read gets an error status. The cluster deletes the chunks that have moved to a tier at once."""

import os

import requests
from conftest import unique, wait_until, weft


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
