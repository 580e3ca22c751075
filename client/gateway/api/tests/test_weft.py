"""What Weft adds to MLflow: sealed versions, lineage, policies, and retries that count once."""

import contextlib
import fcntl
import http.client
import json
import math
import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import mlflow
import pytest
import requests
from conftest import Gateway, governed_inputs, needs_mlflow_3, new_key, read, refused, unique, wait_until, weft
from mlflow.entities import Dataset, DatasetInput
from mlflow.exceptions import MlflowException

INVALID = "INVALID_PARAMETER_VALUE"
DENIED = "PERMISSION_DENIED"
RETRYING_CLIENT = {"User-Agent": "mlflow-python-client/2.22.1"}


def show(reference):
    return json.loads(weft("model", "show", "--json", f"/models/{reference}"))


def versions(client, name):
    return [each.version for each in client.search_model_versions(f"name = '{name}'")]


def error(reply):
    return reply.status_code, reply.json()["error_code"]


def test_no_user_of_a_gateway_takes_the_path_of_its_deleted_volume(key):
    volume = unique()
    weft("volume", "create", volume)
    with Gateway("--experiments", f"/{volume}/e", "--models", f"/{volume}/m") as gateway:
        requests.get(gateway.url, timeout=60)
        weft("volume", "delete", volume, "--yes")

        server = gateway.mlflow(key)
        calls = "experiments/create", "registered-models/create"
        assert not any(server.request("POST", call, json={"name": "n"}).ok for call in calls)

        weft("volume", "undelete", volume)
        for call in calls:
            server.post(call, name="n")


def test_overwriting_a_logged_model_leaves_its_version(client, experiment, name, tmp_path):
    model = client.create_logged_model(experiment)
    for text in "first", "second":
        (tmp_path / "weights").write_text(text)
        client.log_model_artifacts(model.model_id, tmp_path)
        client.create_model_version(name, model.model_uri)

    sealed = client.get_model_version_download_uri(name, "1") + "/weights"
    url = f"{client.tracking_uri}/api/2.0/mlflow-artifacts/artifacts{urlsplit(sealed).path}"
    auth = os.environ["MLFLOW_TRACKING_USERNAME"], os.environ["MLFLOW_TRACKING_PASSWORD"]
    assert requests.get(url, auth=auth).text == "first"
    for method in "PUT", "DELETE":
        assert requests.request(method, url, data="third", auth=auth).status_code in (400, 403)

    client.delete_logged_model(model.model_id)
    assert read(sealed) == "first"
    assert weft("cat", f"/models/{name}/2/weights") == "second"
    weft("model", "verify", f"/models/{name}@1")


def test_a_version_is_a_release_in_both_directions(client, source, tmp_path):
    name = unique()
    (tmp_path / "weights").write_text("published")
    weft("model", "publish", tmp_path, f"/models/{name}", "--alias", "champion", "-m", "by hand")
    assert [each.name for each in client.search_registered_models(f"name = '{name}'")] == [name]
    assert client.get_model_version_by_alias(name, "champion").description == "by hand"
    assert read(client.get_model_version_download_uri(name, "1") + "/weights") == "published"

    client.create_model_version(name, source, description="registered")
    client.set_registered_model_alias(name, "champion", "2")
    release = show(f"{name}@champion")
    assert (release["version"], release["message"]) == (2, "registered")

    weft("model", "alias", f"/models/{name}", "challenger", 2)
    weft("model", "retire", f"/models/{name}@1")
    assert client.get_registered_model(name).aliases == {"champion": "2", "challenger": "2"}
    assert versions(client, name) == ["2"]


def test_a_run_becomes_lineage(client, name, run, source, tmp_path):
    data = f"/datasets/{unique()}"
    (tmp_path / "rows.csv").write_text("a\n1\n")
    weft("dataset", "publish", tmp_path, data)
    client.log_inputs(run, [DatasetInput(Dataset("rows", "d1", "local", json.dumps({"uri": f"{data}@1"})))])
    client.log_param(run, "depth", 3)
    client.log_metric(run, "auc", 0.5)
    client.log_metric(run, "loss", math.inf)
    client.create_model_version(name, source)

    release = show(f"{name}@1")
    assert (release["params"], release["metrics"]) == ({"depth": "3"}, {"auc": 0.5})
    assert client.get_run(run).data.metrics["loss"] == math.inf
    lineage = weft("lineage", f"/models/{name}@1")
    assert f"runs:/{run}" in lineage and f"{data}@1" in lineage
    assert f"/models/{name}@1" in weft("lineage", "--downstream", f"{data}@1")


def test_aliases_hold_versions_and_numbers_are_not_reused(client, name, source):
    client.create_model_version(name, source)
    client.set_registered_model_alias(name, "champion", "1")
    with refused(INVALID, "INVALID_STATE"):
        client.delete_model_version(name, "1")
    with refused(INVALID, "INVALID_STATE"):
        client.delete_registered_model(name)
    with refused(INVALID):
        client.set_registered_model_alias(name, "1st", "1")

    client.delete_registered_model_alias(name, "champion")
    client.delete_model_version(name, "1")
    assert client.create_model_version(name, source).version == "2"


def test_a_refused_deletion_retires_nothing(gateway, client, source, tmp_path):
    name = unique()
    weft("mkdir", "-p", "-m", "777", f"/models/{name}", f"/models/{name}/.staging")
    client.create_registered_model(name)
    client.create_model_version(name, source)

    weft("user", "add", "bob", "--uids", 4321, "--gids", 4321, "--out", tmp_path / "bob")
    gateway.mlflow(new_key("--user", "bob")).use()
    with refused(DENIED):
        client.delete_registered_model(name)
    assert versions(client, name) == ["1"]


def test_a_source_is_in_the_cluster_and_has_files(ours, client, name, run, tmp_path):
    for source in str(tmp_path), tmp_path.as_uri(), ours.uri, f"runs:/{run}/absent", f"runs:/{run}/..":
        with refused(INVALID, "RESOURCE_DOES_NOT_EXIST"):
            client.create_model_version(name, source)
    assert versions(client, name) == []


def test_prune_keeps_the_stages_in_use(client, name, source):
    for stage in "Production", "Staging", "Archived", "None", "None":
        client.transition_model_version_stage(name, client.create_model_version(name, source).version, stage)

    for options in ["--dry-run"], []:
        pruned = json.loads(weft("model", "prune", f"/models/{name}", "--keep", 1, "--json", *options))
        assert pruned["retired"] == [3, 4]
    assert sorted(versions(client, name)) == ["1", "2", "5"]


def test_a_version_has_the_files_that_its_source_loads(client, name, experiment, run, tmp_path):
    needs_mlflow_3()
    for text, step in ("checkpoint", 9), ("final", 0):
        model = client.create_logged_model(experiment, "model", run)
        (tmp_path / "weights").write_text(text)
        client.log_model_artifacts(model.model_id, tmp_path)
        client.log_outputs(run, [mlflow.entities.LoggedModelOutput(model.model_id, step)])

    client.create_model_version(name, f"runs:/{run}/model")
    assert read(f"{client.get_model_version_download_uri(name, '1')}/weights") == "final"

    client.log_text(run, "labels", "model/labels.txt")
    with refused(INVALID):
        client.create_model_version(name, f"runs:/{run}/model")


def test_a_tag_is_the_same_in_both_tools(client, name, source):
    client.create_model_version(name, source, tags={"new": ""})
    release = f"/models/{name}@1"
    weft("model", "annotate", release, "--tag", "approved")
    client.delete_model_version_tag(name, "1", "approved")
    client.set_model_version_tag(name, "1", "tested", "")
    assert json.loads(weft("model", "show", release, "--json"))["tags"] == ["new", "tested"]

    weft("model", "annotate", release, "--tag", "approved")
    assert "approved" in client.get_model_version(name, "1").tags

    weft("model", "annotate", release, "--tag", "env=prod", "--tag", "team=risk")
    client.set_model_version_tag(name, "1", "approved", "true")
    client.set_model_version_tag(name, "1", "env", "dev")
    weft("model", "publish", f"weft:{release}", f"/models/{name}")
    for number in "12":
        tags = client.get_model_version(name, number).tags
        assert [tags[key] for key in ("approved", "env", "team", "team=risk")] == ["true", "dev", "risk", ""]
    for tag, count in ("approved", 2), ("env=dev", 2), ("env=prod", 0):
        assert len(json.loads(weft("model", "list", f"/models/{name}", "--tag", tag, "--json"))) == count
        assert (f"/models/{name}" in weft("catalog", "search", "--tag", tag)) == (count > 0)

    copy = client.copy_model_version(f"models:/{name}/1", f"{name}-copy")
    assert [copy.tags[key] for key in ("env", "team")] == ["dev", "risk"]


def test_a_rollback_passes_over_a_removal(client, name, source):
    for _ in range(2):
        client.create_model_version(name, source)
    client.set_registered_model_alias(name, "champion", "1")
    client.delete_registered_model_alias(name, "champion")
    client.set_registered_model_alias(name, "champion", "2")

    weft("model", "rollback", f"/models/{name}", "champion")
    assert client.get_model_version_by_alias(name, "champion").version == "1"


def test_a_protected_alias_is_refused(ada, client, name, source):
    for _ in range(2):
        client.create_model_version(name, source)
    client.set_registered_model_alias(name, "champion", "1")
    weft("model", "protect", f"/models/{name}", "champion", "--approvers", "u:admin")

    ada.use()
    client.set_registered_model_alias(name, "challenger", "2")
    with refused(DENIED):
        client.set_registered_model_alias(name, "champion", "2")
    with refused(DENIED):
        client.delete_registered_model_alias(name, "champion")
    assert show(f"{name}@champion")["version"] == 1


def test_an_alias_moves_a_served_model(client, name, run, source):
    client.create_model_version(name, source)
    client.log_text(run, "second", "model/weights")
    client.create_model_version(name, source)
    client.set_registered_model_alias(name, "champion", "1")

    files = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "--directory", "{dir}", "{port}"]
    command = ["weft", "model", "serve", f"/models/{name}", "--listen", ":0", "--", *files]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as serving:
        try:
            url = next(found[0] for line in serving.stdout if (found := re.search(r"http://[\d.:]+", line)))
            wait_until(lambda: requests.get(f"{url}/weights").text == "first")
            client.set_registered_model_alias(name, "champion", "2")
            wait_until(lambda: requests.get(f"{url}/weights").text == "second")
        finally:
            serving.terminate()


def test_a_policy_hides_runs_from_searches(ours, ada, client):
    experiments = [client.create_experiment(unique()) for _ in range(2)]
    in_hidden, hidden, shown = (client.create_run(experiments[n]).info.run_id for n in (0, 1, 1))
    client.log_text(hidden, "secret", "note.txt")

    def seen(user):
        return {each.info.run_id for each in user.use().search_runs(experiments)}

    assert seen(ada) == {in_hidden, hidden, shown}
    weft("policy", "create", policy := unique(), "--read", "u:admin", "--write", "u:admin")
    weft("policy", "attach", policy, f"/experiments/{experiments[0]}")
    weft("policy", "attach", policy, f"/experiments/{experiments[1]}/runs/{hidden}")
    wait_until(lambda: seen(ada) == {shown})

    # Another user's search fills the gateway's cache.
    assert seen(ours) == {in_hidden, hidden, shown}
    assert {each.experiment_id for each in client.search_experiments()} >= set(experiments)
    assert seen(ada) == {shown}
    assert {each.experiment_id for each in client.search_experiments()} & set(experiments) == {experiments[1]}

    for run in in_hidden, hidden:
        with refused(DENIED):
            client.get_run(run)
        with refused(DENIED):
            client.get_metric_history(run, "m")
        with refused(DENIED):
            client.log_metric(run, "m", 1)
    with refused(DENIED):
        client.create_model_version(client.create_registered_model(unique()).name, f"runs:/{hidden}/note.txt")


def test_a_governed_run_is_not_copied_into_an_open_version(ada, client, experiment, name, run, source):
    hidden = client.create_run(experiment).info.run_id
    client.log_param(hidden, "p", "secret")
    weft("policy", "create", policy := unique(), "--read", "u:admin", "--write", "u:admin")
    weft("policy", "attach", policy, f"/experiments/{experiment}/runs/{hidden}")

    client.create_model_version(name, source, run_id=hidden)
    assert show(f"{name}@1")["params"] == {"p": "secret"}
    with refused(DENIED):
        ada.use().get_model_version(name, "1")


def test_a_policy_that_is_not_strict_ends_at_the_logged_models(ada, ours, client, experiment, run):
    hidden = client.create_run(experiment).info.run_id
    weft("policy", "create", policy := unique(), "--read", "u:admin", "--write", "u:admin")
    weft("policy", "attach", policy, f"/experiments/{experiment}/runs/{hidden}")
    made = ours.post("logged-models", experiment_id=experiment, name="m", source_run_id=hidden)
    ours.post("runs/log-inputs", run_id=run, models=[{"model_id": made["model"]["info"]["model_id"]}])

    assert "--strict" in ada.use().get_run(run).data.tags["weft.warning"]


def test_a_run_inherits_from_an_input_that_may_be_a_mount_point(ada, ours, client, run):
    governed_inputs()
    ada.use().get_run(run)

    ours.use().log_inputs(run, [DatasetInput(Dataset("rows", "d1", "local", json.dumps({"uri": "/mnt/point"})))])
    assert "may be a mount point" in client.get_run(run).data.tags["weft.warning"]
    with pytest.raises(MlflowException, match="PERMISSION_DENIED"):
        ada.use().get_run(run)


def test_a_cloned_run_does_not_close_its_original(key):
    _, inputs = governed_inputs()
    weft("volume", "create", volume := unique())
    with Gateway("--experiments", f"/{volume}/e") as gateway:
        client = gateway.mlflow(key).use()
        experiment = client.create_experiment("e")
        run = client.create_run(experiment).info.run_id

    weft("snapshot", "create", f"{volume}@s")
    weft("volume", "clone", f"{volume}@s", clone := unique())
    with Gateway("--experiments", f"/{clone}/e") as gateway:
        client = gateway.mlflow(key).use()
        with refused(INVALID):
            client.log_inputs(run, inputs)
        client.log_inputs(client.create_run(experiment).info.run_id, inputs)


def test_an_input_of_a_finished_run_needs_no_search(ada, experiment):
    policy, inputs = governed_inputs()
    weft("policy", "set", policy, "--read", "u:admin | !u:admin")
    client = ada.use()
    run = client.create_run(experiment).info.run_id
    client.set_terminated(run)
    client.log_inputs(run, inputs)

    assert "weft.warning" not in client.get_run(run).data.tags
    weft("policy", "set", policy, "--read", "u:admin")


def test_a_version_has_the_warnings_of_its_registration(client, name, run, source):
    policy, inputs = governed_inputs()
    weft("policy", "set", policy, "--no-strict")
    client.log_inputs(run, inputs)
    client.create_model_version(name, source)

    assert policy in client.get_model_version(name, "1").tags["weft.warning"]


def test_a_late_input_closes_a_run_and_its_versions(ada, client, name, run, source):
    client.create_model_version(name, source, run_id=run)
    client.log_inputs(run, governed_inputs()[1])

    assert versions(client, name) == ["1"]
    assert versions(ada.use(), name) == []
    with refused(DENIED):
        ada.use().get_run(run)


def test_a_late_input_closes_consumers_and_reports_a_lost_one(ada, ours, client, experiment, name, run, source):
    for _ in range(2):
        client.create_model_version(name, source, run_id=run)
    client.delete_model_version(name, "2")
    scoring = client.create_run(experiment).info.run_id
    client.log_inputs(scoring, [DatasetInput(Dataset("m", "d1", "local", json.dumps({"uri": f"/models/{name}@1"})))])

    policy, inputs = governed_inputs()
    with pytest.raises(MlflowException, match=f"weft policy set {policy} --strict"):
        client.log_inputs(run, inputs)
    with refused(DENIED):
        ada.use().get_run(scoring)

    weft("policy", "set", policy, "--strict", "--orphans", "skip")
    ours.use().log_inputs(run, inputs)


def test_a_late_input_closes_results_of_a_directory_above(ada, ours, experiment, name, run, source, tmp_path):
    _, inputs = governed_inputs()
    (tmp_path / "report").write_text("of all runs")
    weft("model", "publish", tmp_path / "report", f"/models/{name}", "--input", f"/experiments/{experiment}")
    weft("model", "publish", f"weft:/experiments/{experiment}/runs", f"/models/{name}")
    assert sorted(versions(ada.use(), name)) == ["1", "2"]

    ours.use().log_inputs(run, inputs)
    assert versions(ada.use(), name) == []


def test_a_further_input_under_the_same_policy_searches_nothing(client, name, run):
    _, inputs = governed_inputs()
    client.log_inputs(run, inputs)
    client.log_metric(run, "loss", 1)
    client.log_text(run, "first", "model/weights")
    client.create_model_version(name, f"runs:/{run}/model", run_id=run)
    client.delete_model_version(name, "1")
    client.set_terminated(run)

    client.log_inputs(run, inputs)
    assert "weft.warning" not in client.get_run(run).data.tags


def test_nested_runs_inherit_from_their_parent(ada, client, experiment, run):
    nested = {"mlflow.parentRunId": run}
    earlier = client.create_run(experiment, tags=nested).info.run_id
    client.log_inputs(run, governed_inputs()[1])
    later = client.create_run(experiment, tags=nested).info.run_id
    adopted = client.create_run(experiment).info.run_id
    client.set_tag(adopted, "mlflow.parentRunId", later)

    for child in earlier, later, adopted:
        with refused(DENIED):
            ada.use().get_run(child)


def test_a_late_input_closes_a_copy_of_nested_runs(ada, ours, client, experiment, name, run):
    child = client.create_run(experiment, tags={"mlflow.parentRunId": run}).info.run_id
    client.log_text(child, "rows", "rows.csv")
    weft("model", "publish", f"weft:/experiments/{experiment}/runs", f"/models/{name}")
    assert versions(ada.use(), name) == ["1"]

    ours.use().log_inputs(run, governed_inputs()[1])
    assert versions(ada.use(), name) == []


def test_a_version_of_a_nested_run_has_the_inputs_of_its_parent(client, experiment, name, run):
    client.log_inputs(run, governed_inputs()[1])
    child = client.create_run(experiment, tags={"mlflow.parentRunId": run}).info.run_id
    for each in run, child:
        client.log_text(each, "weights", "model/weights")
        client.create_model_version(name, f"runs:/{each}/model", run_id=each)

    of_parent, of_child = (weft("lineage", f"/models/{name}@{version}") for version in (1, 2))
    assert "*.csv" in of_parent and "*.csv" in of_child


def test_a_nested_run_of_a_removed_parent_is_an_orphan(client, experiment, run):
    child = client.create_run(experiment, tags={"mlflow.parentRunId": run}).info.run_id
    weft("rm", "-r", f"/experiments/{experiment}/runs/{run}")
    policy = governed_inputs()[0]
    assert child in weft("policy", "set", policy, "--strict", "--orphans", "restrict", "--dry-run")


def test_a_version_of_a_removed_run_is_an_orphan(client, experiment, name, run, source):
    runs = f"/experiments/{experiment}/runs"
    client.create_model_version(name, source)
    for path in runs, f"{runs}/{run}/artifacts/model":
        weft("model", "publish", f"weft:{path}", f"/models/{name}")
    search = "policy", "set", governed_inputs()[0], "--strict", "--orphans", "restrict", "--dry-run"
    assert name not in weft(*search)

    weft("rm", "-r", f"{runs}/{run}")
    orphans = weft(*search)
    assert all(f"{name}@{version}" in orphans for version in (1, 2, 3)), orphans


def test_a_refused_nested_run_is_not_created(ada, ours, client, experiment, run):
    client.log_inputs(run, governed_inputs()[1])
    with pytest.raises(MlflowException, match="parent run"):
        ada.use().create_run(experiment, tags={"mlflow.parentRunId": run})
    assert len(ours.use().search_runs([experiment])) == 1


def test_an_older_version_does_not_stand_in_for_a_closed_one(ada, ours, client, experiment, name, source):
    hidden = client.create_run(experiment).info.run_id
    client.log_inputs(hidden, governed_inputs()[1])
    assert "weft.warning" not in client.get_run(hidden).data.tags
    client.create_model_version(name, source)
    client.transition_model_version_stage(name, "1", "Production")
    client.create_model_version(name, source, run_id=hidden)

    assert not ada.use().get_registered_model(name).latest_versions
    for stages in None, ["Production"]:
        with refused(DENIED):
            ada.use().get_latest_versions(name, stages)

    ours.use().create_model_version(name, source, description="open again")
    assert [each.version for each in ada.use().get_latest_versions(name)] == ["3"]


def test_a_key_is_needed(ours):
    for auth in None, (ours.auth[0], "wrong"):
        reply = requests.get(f"{ours.uri}/api/2.0/mlflow/experiments/get?experiment_id=0", auth=auth)
        assert error(reply) == (401, "UNAUTHENTICATED")


@contextlib.contextmanager
def publishing_delayed(name, mount_point):
    """A stopped mount has the delegation for the model's lock, so a publication waits until that expires."""
    with subprocess.Popen(["weft", "mount", mount_point]) as mount:
        try:
            wait_until(lambda: os.path.ismount(mount_point))
            with (mount_point / "models" / name / ".history/0000000001").open() as file:
                fcntl.flock(file, fcntl.LOCK_SH)
            mount.send_signal(signal.SIGSTOP)
            yield
        finally:
            mount.send_signal(signal.SIGCONT)
            mount.send_signal(signal.SIGINT)


def is_claimed(name):
    return "request-" in weft("ls", f"/models/{name}/.staging")


def start_registration(server, name, source):
    url = urlsplit(f"{server.uri}/api/2.0/mlflow/model-versions/create")
    request = requests.Request("POST", url.geturl(), json={"name": name, "source": source}, auth=server.auth).prepare()
    connection = http.client.HTTPConnection(url.netloc)
    connection.request("POST", url.path, request.body, request.headers)
    return connection


def test_concurrent_equal_registrations_make_one_version(ours, client, name, source, tmp_path):
    with publishing_delayed(name, tmp_path):
        connections = [start_registration(ours, name, source) for _ in range(4)]
        wait_until(lambda: is_claimed(name) or versions(client, name))

    assert {json.load(each.getresponse())["model_version"]["version"] for each in connections} == {"1"}
    assert versions(client, name) == ["1"]


def test_a_retry_after_a_hang_up_makes_one_version(ours, client, name, source, tmp_path):
    with publishing_delayed(name, tmp_path), contextlib.closing(start_registration(ours, name, source)):
        wait_until(lambda: is_claimed(name))
        time.sleep(0.5)

    # The retry comes late: the first request has made its version, but could not say so.
    wait_until(lambda: versions(client, name))
    assert ours.post("model-versions/create", name=name, source=source)["model_version"]["version"] == "1"
    assert versions(client, name) == ["1"]


@pytest.fixture(scope="module")
def redirecting(key):
    with Gateway("--mlflow-redirect") as gateway:
        yield gateway.mlflow(key)


def test_only_a_retrying_client_is_redirected_and_only_on_request(ours, redirecting, experiment):
    def status(server, version):
        headers = {"User-Agent": f"mlflow-python-client/{version}"}
        body = {"experiment_id": experiment}
        return server.request("POST", "runs/create", json=body, headers=headers, allow_redirects=False).status_code

    assert status(ours, "3.17.2") == 200
    assert status(redirecting, "3.17.2") == 307
    assert status(redirecting, "3.18.0") == 200


def test_a_retry_after_a_lost_reply_creates_nothing(ours, redirecting, client, experiment, source):
    name = unique()
    calls = {
        "experiments/create": {"name": name},
        "runs/create": {"experiment_id": experiment, "start_time": 1},
        "logged-models": {"experiment_id": experiment},
        "registered-models/create": {"name": name},
        "model-versions/create": {"name": name, "source": source},
    }
    for call, body in calls.items():
        lost = redirecting.request("POST", call, json=body, headers=RETRYING_CLIENT)
        # The client repeats the last step of a redirect, and may reach another gateway.
        retry = ours.request("POST", f"{call}?{urlsplit(lost.url).query}", json=body, headers=RETRYING_CLIENT)
        assert (lost.status_code, retry.status_code, retry.json()) == (200, 200, lost.json()), call

    assert len(client.search_runs([experiment], "attributes.start_time = 1")) == 1
    assert len(client.search_logged_models([experiment])) == 1
    assert versions(client, name) == ["1"]
    for call in "experiments/create", "registered-models/create":
        reply = redirecting.request("POST", call, json=calls[call], headers=RETRYING_CLIENT)
        assert error(reply) == (400, "RESOURCE_ALREADY_EXISTS")


@pytest.mark.parametrize("headers", [RETRYING_CLIENT, {}])
def test_equal_workers_get_their_own_runs(redirecting, experiment, headers):
    def start(_):
        body = {"experiment_id": experiment, "start_time": 1, "run_name": "worker"}
        return redirecting.request("POST", "runs/create", json=body, headers=headers).json()["run"]["info"]["run_id"]

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(start, range(8)))) == 8


def test_only_a_whole_file_looks_like_one(ours, experiment, run, source):
    url = f"{ours.uri}/api/2.0/mlflow-artifacts/artifacts/{experiment}/runs/{run}/artifacts/model"
    assert error(requests.get(url, auth=ours.auth)) == (400, INVALID)
    assert requests.get(f"{url}/weights", auth=ours.auth).headers["Content-Length"] == "5"

    # This client may ignore the length.
    reply = requests.get(f"{url}/weights", auth=ours.auth, headers=RETRYING_CLIENT)
    assert (reply.headers["Transfer-Encoding"], reply.text) == ("chunked", "first")


def test_limits(ours, client, experiment, run):
    point = {"key": "m", "value": 1, "timestamp": 1}
    for call, body in [
        ("runs/log-batch", {"metrics": [point | {"step": step} for step in range(1001)]}),
        ("runs/log-metric", point | {"key": "k" * 251}),
        ("runs/log-metric", point | {"value": "many"}),
        ("experiments/create", {"name": "n" * 501}),
        ("runs/search", {"filter": " AND ".join(["metrics.m > 0"] * 101)}),
        ("runs/search", {"filter": f"tags.t = '{'v' * (64 << 10)}'"}),
        ("runs/search", {"max_results": 50_001}),
        ("runs/search", {"page_token": "?"}),
    ]:
        reply = ours.request("POST", call, json={"run_id": run, "experiment_ids": [experiment]} | body)
        assert not reply.ok and error(reply) == (400, INVALID), (call, str(body)[:80])
    assert error(ours.request("POST", "runs/log-batch", data="{")) == (400, INVALID)

    # The gateway may hang up before the body is sent.
    with contextlib.suppress(requests.ConnectionError):
        reply = ours.request("POST", "runs/log-batch", json={"run_id": run, "metrics": [point], "x": "x" * (32 << 20)})
        assert reply.status_code in (400, 413)
    assert client.get_run(run).data.metrics == {}


def test_unsupported_calls_say_so(ours, client, name):
    with refused("ENDPOINT_NOT_FOUND"):
        client.rename_registered_model(name, unique())
    for method, path in ("GET", "3.0/mlflow/server-info"), ("POST", "3.0/mlflow/traces"), ("GET", "2.0/mlflow/traces"):
        assert error(requests.request(method, f"{ours.uri}/api/{path}", auth=ours.auth)) == (404, "ENDPOINT_NOT_FOUND")


def test_a_full_quota_refuses_writes_until_there_is_room(key):
    weft("volume", "create", volume := unique())
    with Gateway("--experiments", f"/{volume}/experiments") as gateway:
        server = gateway.mlflow(key)
        client = server.use()
        run, other = (client.create_run("0").info.run_id for _ in range(2))
        client.log_metric(run, "m", 1, step=1)

        weft("volume", "quota", volume, "--bytes", 1)
        point = {"run_id": run, "key": "m", "value": 2, "timestamp": 2, "step": 2}
        reply = server.request("POST", "runs/log-metric", json=point)
        assert error(reply) == (507, "RESOURCE_EXHAUSTED") and "quota" in reply.text
        assert error(server.request("POST", "runs/create", json={"experiment_id": "0"}))[0] == 507
        assert sorted(weft("ls", f"/{volume}/experiments/0/runs").replace("/", "").split()) == sorted([run, other])
        client.delete_run(other)
        assert [each.data.metrics for each in client.search_runs(["0"])] == [{"m": 1}]

        weft("volume", "quota", volume, "--bytes", "1G")
        client.log_metric(run, "m", 3, step=3)
        assert [each.value for each in client.get_metric_history(run, "m")] == [1, 3]


def test_the_images_of_mlflow_2_are_stored(client, run, tmp_path):
    steps = ["10", "23", "5", "99"]
    for step in steps:
        client.log_text(run, step, f"images/im%step%{step}%timestamp%1798734609256%k20e.png")

    client.download_artifacts(run, "", tmp_path)
    assert sorted(each.read_text() for each in (tmp_path / "images").iterdir()) == steps


def test_a_multipart_upload_is_refused_in_the_words_that_clients_know(ours):
    reply = requests.post(f"{ours.uri}/api/2.0/mlflow-artifacts/mpu/create/0", json={}, auth=ours.auth)
    assert reply.json()["message"] == "Multipart upload is not supported for the current artifact repository"


def test_a_score_that_misses_its_model_is_reported(ada, ours, client, experiment):
    run = ada.post("runs/create", experiment_id=experiment)["run"]["info"]["run_id"]
    model = client.create_logged_model(experiment).model_id
    score = {"run_id": run, "key": "auc", "value": 0.9, "timestamp": 1, "model_id": model}
    ada.post("runs/log-metric", **score)

    weft("policy", "create", policy := unique(), "--read", "u:admin", "--write", "u:admin")
    weft("policy", "attach", policy, f"/experiments/{experiment}/models/{model}")
    reply = ada.request("POST", "runs/log-metric", json=score | {"key": "f1"})
    assert error(reply) == (403, DENIED) and "weft share" in reply.text
    assert [each.key for each in client.get_logged_model(model).metrics] == ["auc"]
    assert client.get_run(run).data.metrics == {"auc": 0.9, "f1": 0.9}

    client.delete_logged_model(model)
    ours.post("runs/log-metric", **score)
    assert model in client.get_run(run).data.tags["weft.warning"]


def test_concurrent_promotions_leave_one_version_in_production(client, name, source):
    for _ in range(2):
        client.create_model_version(name, source)

    for stage in "Production", "Staging", "Production":
        with ThreadPoolExecutor(2) as pool:
            moves = [pool.submit(client.transition_model_version_stage, name, each, stage, True) for each in "12"]
        assert [move.result().current_stage for move in moves] == [stage, stage]
        assert sorted(client.get_model_version(name, each).current_stage for each in "12") == ["Archived", stage]


def test_a_stage_moves_a_served_model_until_an_alias_is_protected(client, name, run, source):
    client.create_model_version(name, source)
    client.log_text(run, "second", "model/weights")
    client.create_model_version(name, source)
    client.transition_model_version_stage(name, "1", "Production")

    files = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "--directory", "{dir}", "{port}"]
    command = ["weft", "model", "serve", f"/models/{name}", "--listen=:0", "--route=stage:Production", "--", *files]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as serving:
        try:
            url = next(found[0] for line in serving.stdout if (found := re.search(r"http://[\d.:]+", line)))
            wait_until(lambda: requests.get(f"{url}/weights").text == "first")
            client.transition_model_version_stage(name, "2", "Production", True)
            wait_until(lambda: requests.get(f"{url}/weights").text == "second")

            weft("model", "protect", f"/models/{name}", "champion", "--approvers", "u:admin")
            client.transition_model_version_stage(name, "1", "Production", True)
            assert b"is protected" in subprocess.run(command, check=False, capture_output=True, timeout=60).stderr
            assert any("is protected" in line for line in serving.stdout)
            assert requests.get(f"{url}/weights").text == "second"
        finally:
            serving.terminate()
