"""`weft-import-mlflow` copies a stock server."""

import http.server
import json
import math
import os
import subprocess
import sys
import threading
from pathlib import Path
from subprocess import PIPE

import mlflow
from conftest import governed_inputs, read, refused, unique
from mlflow.entities import Dataset, DatasetInput, InputTag, LoggedModelOutput, Metric
from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository

COMMAND = [sys.executable, Path(__file__).parents[1] / "examples/import_mlflow.py"]


def fill(client, name, directory):
    experiment = client.create_experiment(name, tags={"team": "risk"})
    parent = client.create_run(experiment, 1000, run_name="parent").info.run_id
    child = client.create_run(experiment, 2000, {"mlflow.parentRunId": parent}, "child").info.run_id
    client.create_run(experiment, 3000, run_name="empty")
    client.log_batch(child, [Metric("loss", 1 / (n + 1), 5000 + n, n) for n in range(1500)])
    client.log_metric(child, "nan", math.nan)
    client.log_param(child, "depth", 3)
    client.log_inputs(child, [DatasetInput(Dataset("iris", "d1", "local", "{}"), [InputTag("use", "train")])])
    client.log_text(parent, "of a run", "model/a b/é.txt")
    client.log_text(parent, "", "empty")
    client.set_terminated(child, "FAILED", 9000)

    model = client.create_logged_model(experiment, "tree", child, {"a": "1"}, {"seed": "7"})
    (directory / "weights").write_text("logged")
    client.log_model_artifacts(model.model_id, directory)
    client.log_metric(child, "auc", 0.5, model_id=model.model_id)
    client.log_outputs(child, [LoggedModelOutput(model.model_id, 2)])
    client.finalize_logged_model(model.model_id, "READY")

    deleted = client.create_run(experiment).info.run_id
    client.log_text(deleted, "of a deleted run", "model/weights")
    client.delete_run(deleted)

    client.create_registered_model(name, {"b": "2"}, "a model")
    sources = [(model.model_uri, child)] * 2 + [(f"runs:/{parent}/model", parent)] * 3
    for n, (source, run) in enumerate([*sources, (f"runs:/{deleted}/model", deleted)]):
        model_id = model.model_id if source == model.model_uri else None
        client.create_model_version(name, source, run, {"n": str(n)}, description=f"number {n}", model_id=model_id)
    for gap in "134":
        client.delete_model_version(name, gap)
    client.transition_model_version_stage(name, "2", "Production")
    client.set_registered_model_alias(name, "champion", "5")


def files(uri):
    if not mlflow.artifacts.list_artifacts(uri):
        return {}
    top = Path(mlflow.artifacts.download_artifacts(uri))
    return {str(each.relative_to(top)): each.read_text() for each in top.rglob("*") if each.is_file()}


def contents(client, name):
    """All that is to be copied, with names in place of ids."""
    experiment = client.get_experiment_by_name(name)
    runs = [client.get_run(each.info.run_id) for each in client.search_runs([experiment.experiment_id])]
    models = client.search_logged_models([experiment.experiment_id])
    names = {run.info.run_id: run.info.run_name for run in runs} | {model.model_id: model.name for model in models}

    def tags(values):
        return {key: names.get(value, value) for key, value in values.items() if not key.startswith("import.")}

    def of_run(run):
        info = run.info
        points = [point for key in run.data.metrics for point in client.get_metric_history(info.run_id, key)]
        return [
            (info.run_name, info.status, info.start_time, info.end_time),
            {"mlflow.user": info.user_id} | tags(run.data.tags),
            (run.data.params, run.inputs.dataset_inputs, files(info.artifact_uri)),
            sorted((point.key, point.step, point.timestamp, str(point.value)) for point in points),
            [(names[each.model_id], each.step) for each in run.outputs.model_outputs],
        ]

    def of_model(m):
        metrics = [(each.key, each.value, names[each.run_id]) for each in m.metrics]
        return m.name, m.status, names[m.source_run_id], m.params, tags(m.tags), metrics, files(m.artifact_location)

    def of_version(v):
        data = files(client.get_model_version_download_uri(name, v.version))
        run = names.get(v.run_id) if v.version != "6" else None
        return v.description, v.current_stage, tags(v.tags), run, data

    registered = client.get_registered_model(name)
    return {
        "experiment": tags(experiment.tags),
        "runs": [of_run(run) for run in runs],
        "models": [of_model(model) for model in models],
        "registered": (registered.description, tags(registered.tags), registered.aliases),
        "versions": {each.version: of_version(each) for each in client.search_model_versions(f"name = '{name}'")},
    }


def test_an_interrupted_import_is_completed_without_duplicates(stock, ours, tmp_path):
    name = unique()
    fill(stock.use(), name, tmp_path)
    expected = contents(stock.use(), name)
    assert set(expected["versions"]) == {"2", "5", "6"}

    client = ours.use()
    for step in "run ", "version ":
        with subprocess.Popen([*COMMAND, stock.uri], stdout=subprocess.PIPE, text=True) as importing:
            assert any(line.startswith(step) for line in importing.stdout)
            importing.kill()

    subprocess.run([*COMMAND, stock.uri], check=True)
    assert subprocess.check_output([*COMMAND, stock.uri]) == b""
    assert contents(client, name) == expected
    assert identities(ours.use(), name) == identities(stock.use(), name)


def test_a_source_may_name_both_artifacts_and_a_logged_model(stock, ours, tmp_path):
    old = stock.use()
    experiment = old.create_experiment(name := unique())
    run = old.create_run(experiment).info.run_id
    (tmp_path / "weights").write_text("logged")
    old.log_model_artifacts(old.create_logged_model(experiment, "model", run).model_id, tmp_path)
    old.log_text(run, "a b", "model/labels")
    old.create_registered_model(name)
    old.create_model_version(name, f"runs:/{run}/model", run)

    new = ours.use()
    subprocess.run([*COMMAND, stock.uri], check=True)
    assert files(new.get_model_version_download_uri(name, "1")) == {"weights": "logged", "labels": "a b"}


def identities(client, name):
    experiment = client.get_experiment_by_name(name)
    [model] = client.search_logged_models([experiment.experiment_id])
    return [
        [run.info.run_id for run in client.search_runs([experiment.experiment_id])],
        (model.model_id, files(model.model_uri), read(f"runs:/{model.source_run_id}/tree/weights")),
        (experiment.creation_time, model.creation_timestamp, client.get_registered_model(name).creation_timestamp),
    ]


def test_later_changes_are_copied_and_differences_are_reported(stock, ours):
    def imported(*options):
        done = subprocess.run([*COMMAND, stock.uri, "--json", *options], env=os.environ | ours.env, stdout=PIPE)
        result = json.loads(done.stdout)
        assert done.returncode == (0 if result["equal"] else 1)
        return {each["object"] for each in result["failed"] + result["different"]}

    name = unique()
    old = stock.use()
    experiment = old.create_experiment(name, tags={"gone": "1"})
    run = old.create_run(experiment, tags={"gone": "1", "f(x)": "x" * 9000}).info.run_id
    old.log_metric(run, "loss", math.inf)
    old.log_outputs(run, [LoggedModelOutput(gone := old.create_logged_model(experiment).model_id, 0)])
    old.delete_logged_model(gone)
    old.create_registered_model(name)
    for path in "note", "model/a/weights":
        old.log_text(run, "one", path)
    for path in "lost", "model", "model/a/weights":
        old.create_model_version(name, f"runs:/{run}/{path}", run)
    assert imported() == {f"version {name}/1"}

    old.log_text(run, "two", "note")
    old.log_metric(run, "loss", 0.1 + 0.2, step=1)
    old.delete_tag(run, "gone")
    old.rename_experiment(experiment, unique())
    old.set_registered_model_alias(name, "champion", "2")
    old.delete_experiment_tag(experiment, "gone")
    assert not imported("--skip-version", f"{name}/1", "--skip-version", f"{name}/4")
    assert "gone" not in ours.use().get_experiment(experiment).tags
    assert ours.use().create_model_version(name, f"runs:/{run}/model").version == "5"
    ours.use().delete_model_version(name, "5")

    ours.use().set_registered_model_alias(name, "champion", "3")
    assert imported("--skip-version", f"{name}/1") == {f"model {name}"}
    assert ours.use().get_registered_model(name).aliases == {"champion": "3"}


def test_work_in_weft_survives_another_import(stock, ours, tmp_path):
    def imported():
        done = subprocess.run([*COMMAND, stock.uri, "--json"], env=os.environ | ours.env, stdout=PIPE)
        return [each["object"] for each in json.loads(done.stdout)["failed"] if name in each["object"]]

    name = unique()
    old = stock.use()
    experiment = old.create_experiment(name)
    run = old.create_run(experiment).info.run_id
    old.log_text(run, "old", "note")
    (tmp_path / "weights").write_text("logged")
    model = old.create_logged_model(experiment, "model", run).model_id
    old.log_model_artifacts(model, tmp_path)
    old.create_registered_model(name)
    for alias in "champion", "2024-q1":
        old.set_registered_model_alias(name, alias, old.create_model_version(name, f"runs:/{run}/model", run).version)
    assert imported() == [f"alias {name}@2024-q1"]

    old.log_text(run, "late", "log")
    new = ours.use()
    found = new.search_runs([new.get_run(run).info.experiment_id], f"attributes.run_id LIKE '{run[:8]}%'")
    assert [each.info.run_id for each in found] == [run]
    assert len(new.search_model_versions(f"name = '{name}' AND source_path LIKE '%:/{model[:10]}%'")) == 2
    new.set_registered_model_alias(name, "champion", "2")
    # `log_text` remembers the old location of this run's files.
    uri = new.get_run(run).info.artifact_uri
    (tmp_path / "note").write_text("new")
    get_artifact_repository(uri).log_artifact(tmp_path / "note")
    # An import that was killed before it replaced a file leaves this.
    new.set_tag(run, "import.files", "copying")

    assert imported() == [f"alias {name}@2024-q1"]
    assert new.get_registered_model(name).aliases == {"champion": "2"}
    assert files(uri) == {"note": "new", "log": "late"}
    assert files(new.get_model_version_download_uri(name, "1")) == {"weights": "logged"}


def test_a_failing_file_does_not_undo_changes_to_the_others(stock, ours, tmp_path):
    def fails():
        done = subprocess.run([*COMMAND, stock.uri, "--json"], env=os.environ | ours.env, stdout=PIPE)
        return any(run in each["object"] for each in json.loads(done.stdout)["failed"])

    def write(name):
        (tmp_path / name).write_text("new")
        get_artifact_repository(uri).log_artifact(tmp_path / name)

    old = stock.use()
    run = old.create_run(old.create_experiment(unique())).info.run_id
    assert not fails()
    for name in "note", "clash/below":
        old.log_text(run, "old", name)

    new = ours.use()
    uri = new.get_run(run).info.artifact_uri
    write("clash")
    new.delete_tag(run, "import.files")
    assert fails()

    write("note")
    assert fails()
    assert files(uri) == {"note": "new", "clash": "new"}
    old.delete_run(run)


def test_a_name_that_would_be_decoded_to_another_path_fails(ours, tmp_path):
    store = f"sqlite:///{tmp_path}/old.db"
    old = mlflow.MlflowClient(store)
    run = old.create_run(old.create_experiment(unique(), str(tmp_path / "artifacts"))).info
    for name in "a b", "a%20b", "k=a%2Fb", "k=c%20d":
        (directory := tmp_path / "artifacts" / run.run_id / "artifacts").mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(name)

    done = subprocess.run([*COMMAND, store, "--json", "--allow-new-ids"], env=os.environ | ours.env, stdout=PIPE)

    assert done.returncode == 1
    assert "a%20b" in (reasons := str(json.loads(done.stdout)["failed"])) and "k=a%2Fb" in reasons
    assert files(ours.use().get_run(run.run_id).info.artifact_uri) == {"a b": "a b", "k=c d": "k=c%20d"}


def test_results_of_deleted_runs_inherit_their_policies(stock, ours, ada):
    def nested(experiment, parent):
        run = old.create_run(experiment, tags={"mlflow.parentRunId": parent}).info.run_id
        old.log_text(run, "rows", "model/rows")
        return run

    def imported():
        return subprocess.run([*COMMAND, stock.uri], env=os.environ | ours.env, stdout=PIPE, text=True).stdout

    _, inputs = governed_inputs()
    old = stock.use()
    kept, deleted = (old.create_experiment(unique()) for _ in range(2))
    top = old.create_run(deleted).info.run_id
    old.log_inputs(top, inputs)
    middle, trainer, packer = (nested(kept, top) for _ in range(3))
    child = nested(kept, middle)
    model = old.create_logged_model(kept, "model", trainer).model_id
    old.create_registered_model(name := unique())
    old.create_model_version(name, f"runs:/{packer}/model", packer)
    for run in middle, trainer, packer:
        old.delete_run(run)
    old.delete_experiment(deleted)

    assert child in imported()
    assert imported() == ""
    new = ours.use()
    assert len(new.search_runs([new.get_run(child).info.experiment_id])) == 1
    for get, *names in (new.get_run, child), (new.get_logged_model, model), (new.get_model_version, name, "1"):
        ours.use()
        get(*names)
        ada.use()
        with refused("PERMISSION_DENIED"):
            get(*names)


def test_the_old_server_does_not_get_the_key(ours):
    logins = []

    class Empty(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            logins.append(self.headers["Authorization"])
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"{}")

        do_POST = do_GET

    with http.server.HTTPServer(("127.0.0.1", 0), Empty) as old:
        threading.Thread(target=old.serve_forever, daemon=True).start()
        for login, header in ("", None), ("a:b@", "Basic YTpi"):
            logins.clear()
            uri = f"http://{login}127.0.0.1:{old.server_port}"
            subprocess.run([*COMMAND, uri], env=os.environ | ours.env, check=True)
            assert set(logins) == {header}
        old.shutdown()
