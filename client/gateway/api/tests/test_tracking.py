"""Experiments, runs, artifacts and logged models. A stock server passes these tests too."""

import math
from pathlib import Path

import mlflow
import pytest
import requests
from conftest import needs_mlflow_3, pages, read, refused, unique
from mlflow.entities import Dataset, DatasetInput, InputTag, Metric, Param, RunTag
from mlflow.entities import ViewType as View

INVALID = "INVALID_PARAMETER_VALUE"
MISSING = "RESOURCE_DOES_NOT_EXIST"


def history(client, run, key):
    return sorted((each.step, each.timestamp, each.value) for each in client.get_metric_history(run, key))


def test_an_experiment_is_renamed_deleted_and_restored(server, client):
    assert client.get_experiment("0").name == "Default"
    name = f"/Users/é @{unique()}/../".ljust(500, "x")
    experiment = client.create_experiment(name, tags={"a/b": "1"})
    with refused("RESOURCE_ALREADY_EXISTS"):
        client.create_experiment(name)

    client.set_experiment_tag(experiment, "c", "2")
    assert client.get_experiment_by_name(name).tags == {"a/b": "1", "c": "2"}
    server.post("experiments/delete-experiment-tag", experiment_id=experiment, key="c")
    client.rename_experiment(experiment, renamed := unique())
    assert client.get_experiment_by_name(name) is None
    assert client.get_experiment_by_name(renamed).tags == {"a/b": "1"}

    run = client.create_run(experiment).info.run_id
    client.delete_experiment(experiment)
    assert client.get_experiment(experiment).lifecycle_stage == client.get_run(run).info.lifecycle_stage == "deleted"
    with refused(INVALID):
        client.create_run(experiment)
    client.restore_experiment(experiment)
    assert client.get_experiment(experiment).lifecycle_stage == client.get_run(run).info.lifecycle_stage == "active"


def test_missing_things_say_so(client):
    for get, what in (client.get_experiment, "999"), (client.get_run, "f" * 32):
        with refused(MISSING):
            get(what)

    needs_mlflow_3()
    with refused(MISSING):
        client.get_logged_model("m-1")


def test_experiments_are_searched(client):
    prefix = unique()
    ids = [client.create_experiment(f"{prefix}-{n}", tags={"odd": str(n % 2)}) for n in range(5)]
    client.delete_experiment(ids[4])

    def search(more="", order="name", **options):
        text = f"name LIKE '{prefix}%' {more}"
        found = pages(client.search_experiments, filter_string=text, order_by=[order], **options)
        return [ids.index(each.experiment_id) for each in found]

    assert search() == [0, 1, 2, 3]
    assert search(order="name DESC", view_type=View.ALL) == [4, 3, 2, 1, 0]
    assert search(view_type=View.DELETED_ONLY) == [4]
    assert search("AND tags.odd = '1' AND creation_time > 0") == [1, 3]


def test_nested_runs(client, experiment):
    with mlflow.start_run(experiment_id=experiment, run_name="parent", description="why") as parent:
        with pytest.raises(KeyError), mlflow.start_run(nested=True, experiment_id=experiment) as child:
            raise KeyError

    [found] = client.search_runs([experiment], f"tags.mlflow.parentRunId = '{parent.info.run_id}'")
    assert (found.info.run_id, found.info.status) == (child.info.run_id, "FAILED")
    assert found.info.run_name == found.data.tags["mlflow.runName"] != ""
    found = client.get_parent_run(child.info.run_id)
    assert (found.info.run_name, found.info.status) == ("parent", "FINISHED")
    assert found.data.tags["mlflow.note.content"] == "why" and found.info.end_time >= found.info.start_time


def test_the_name_of_a_run_is_its_tag(client, run):
    client.set_tag(run, "mlflow.runName", "one")
    assert client.get_run(run).info.run_name == "one"
    client.update_run(run, name="two")
    client.set_tag(run, "gone", "")
    client.delete_tag(run, "gone")
    assert client.get_run(run).data.tags == {"mlflow.runName": "two"}
    with refused(MISSING):
        client.delete_tag(run, "gone")


def test_metrics_count_once_and_the_highest_step_is_the_latest(client, run):
    points = [(0, 30, 0.1), (2, 10, 9.0), (2, 20, 1e-300), (-1, 40, 5.0)]
    batch = [Metric("val/loss", value, time, step) for step, time, value in points]
    for _ in range(2):
        client.log_batch(run, batch + batch[:1])
        client.log_metric(run, "val/loss", 0.1, timestamp=30, step=0)
    client.log_metric(run, "nan", math.nan)

    assert history(client, run, "val/loss") == sorted(points)
    assert history(client, run, "absent") == []
    latest = client.get_run(run).data.metrics
    assert latest["val/loss"] == 1e-300
    assert math.isnan(latest["nan"]) and math.isnan(history(client, run, "nan")[0][2])


def test_a_history_comes_in_pages(server, client, run):
    client.log_batch(run, [Metric("m", step, 1, step) for step in range(5)])
    query, steps = {"run_id": run, "metric_key": "m", "max_results": 3}, []
    for _ in range(2):
        page = server.request("GET", "metrics/get-history", params=query).json()
        steps.append([int(each["step"]) for each in page["metrics"]])
        query["page_token"] = page.get("next_page_token")
    assert steps == [[0, 1, 2], [3, 4]] and not query["page_token"]


def test_a_parameter_is_written_once(client, run):
    for _ in range(2):
        client.log_param(run, "a b/c", "é")
    with refused(INVALID):
        client.log_param(run, "a b/c", "other")
    with refused(INVALID):
        client.log_batch(run, params=[Param("new", "1"), Param("a b/c", "other")])
    assert client.get_run(run).data.params == {"a b/c": "é"}


def test_a_deleted_run_takes_no_writes(client, experiment, run):
    client.delete_run(run)
    for write in client.log_metric, client.log_param, client.set_tag:
        with refused(INVALID):
            write(run, "k", 1)
    assert not client.search_runs([experiment])
    assert len(client.search_runs([experiment], run_view_type=View.DELETED_ONLY)) == 1

    client.restore_run(run)
    client.log_metric(run, "k", 2)
    assert client.search_runs([experiment])[0].data.metrics == {"k": 2}


def test_runs_are_searched(client, experiment):
    experiments = [experiment, client.create_experiment(unique())]
    ids = [client.create_run(experiments[n % 2], 1000 + n, run_name=f"Run-{n}").info.run_id for n in range(5)]
    for n, run in enumerate(ids[:4]):
        client.log_batch(run, [Metric("a.b", n / 2, 1, 0)], [Param("max depth", str(n % 2))], [RunTag("t", f"V{n}")])
    client.set_terminated(ids[1])

    data = DatasetInput(Dataset("iris", "d1", "local", "{}"), [InputTag("mlflow.data.context", "train")])
    for _ in range(2):
        client.log_inputs(ids[2], [data])
    assert client.get_run(ids[2]).inputs.dataset_inputs == [data]

    def search(text="", *order):
        return [ids.index(each.info.run_id) for each in pages(client.search_runs, experiments, text, order_by=order)]

    for text, expected in {
        "": [4, 3, 2, 1, 0],
        "metrics.a.b >= 0.5 and params.`max depth` = '1'": [3, 1],
        "params.\"max depth\" != '1'": [2, 0],
        "tags.t ILIKE 'v_' AND attributes.start_time < 1002": [1, 0],
        "tags.t IS NULL": [4],
        "attributes.status = 'FINISHED'": [1],
        "run_name LIKE '%-3'": [3],
        f"run_id IN ('{ids[0]}', '{ids[4]}')": [4, 0],
        "datasets.name = 'iris' AND datasets.context = 'train'": [2],
    }.items():
        assert search(text) == expected, text
    assert search("", "metrics.a.b") == [0, 1, 2, 3, 4]
    assert search("", "metrics.a.b DESC") == [3, 2, 1, 0, 4]
    assert search("", "params.`max depth` DESC", "start_time ASC") == [1, 3, 0, 2, 4]

    for text in "metrics.a = 'x'", "params.a > '1'", "nothing.a = '1'", "tags.a = '1' OR tags.a = '2'", "tags.a =":
        with refused(INVALID):
            search(text)


def test_artifacts(client, run, tmp_path):
    files = {"empty": b"", "a b/é+&.bin": bytes(range(256)) * 9000, "a b/c/d": b"d"}
    for path, data in files.items():
        (tmp_path / "in" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "in" / path).write_bytes(data)
    client.log_artifacts(run, tmp_path / "in", "top")

    def listed(path):
        return [(each.path, each.is_dir, each.file_size or 0) for each in client.list_artifacts(run, path)]

    assert listed(None) == [("top", True, 0)]
    assert listed("top") == [("top/a b", True, 0), ("top/empty", False, 0)]
    assert listed("top/empty") == listed("absent") == []
    out = Path(client.download_artifacts(run, "top", tmp_path))
    assert {str(each.relative_to(out)): each.read_bytes() for each in out.rglob("*") if each.is_file()} == files

    for text in "a long text", "short":
        client.log_text(run, text, "note.txt")
        assert read(f"runs:/{run}/note.txt") == text


def test_a_logged_model(client, experiment, run, tmp_path):
    needs_mlflow_3()
    model = client.create_logged_model(experiment, "tree", run, {"a": "1"}, {"depth": "3"}, "classifier")
    assert model.status == "PENDING"
    (tmp_path / "weights").write_text("w")
    client.log_model_artifacts(model.model_id, tmp_path)
    client.log_model_params(model.model_id, {"seed": "7"})
    client.set_logged_model_tags(model.model_id, {"b": "2"})
    client.delete_logged_model_tag(model.model_id, "a")
    client.log_metric(run, "auc", 0.5, model_id=model.model_id, dataset_name="iris", dataset_digest="d1")
    client.log_outputs(run, [mlflow.entities.LoggedModelOutput(model.model_id, 4)])
    client.log_inputs(run, models=[mlflow.entities.LoggedModelInput(model.model_id)])
    client.finalize_logged_model(model.model_id, "READY")

    model = client.get_logged_model(model.model_id)
    assert (model.name, model.status, model.source_run_id, model.model_type) == ("tree", "READY", run, "classifier")
    assert (model.params, model.tags) == ({"depth": "3", "seed": "7"}, {"b": "2"})
    assert [(m.key, m.value, m.run_id, m.dataset_name) for m in model.metrics] == [("auc", 0.5, run, "iris")]
    assert read(f"{model.artifact_location}/weights") == read(f"runs:/{run}/tree/weights") == "w"

    found = client.get_run(run)
    assert found.data.metrics == {"auc": 0.5}
    assert [(each.model_id, each.step) for each in found.outputs.model_outputs] == [(model.model_id, 4)]
    assert [each.model_id for each in found.inputs.model_inputs] == [model.model_id]

    client.delete_logged_model(model.model_id)
    with refused(MISSING):
        client.get_logged_model(model.model_id)
    assert not client.search_logged_models([experiment])


def test_logged_models_are_searched(client, experiment, run):
    needs_mlflow_3()
    for n in range(4):
        model = client.create_logged_model(experiment, f"m{n}", run, {"t": str(n)}, {"odd": str(n % 2)})
        client.log_metric(run, "auc", n / 4, model_id=model.model_id, dataset_name=f"d{n // 2}", dataset_digest="x")

    def search(text=None, field="name", ascending=True, **options):
        order = [{"field_name": field, "ascending": ascending}]
        return [each.name for each in pages(client.search_logged_models, [experiment], text, order_by=order, **options)]

    assert search(field="metrics.auc", ascending=False) == ["m3", "m2", "m1", "m0"]
    assert search("params.odd = '1' AND metrics.auc > 0.3") == search("tags.t = '3'") == ["m3"]
    assert search(f"name IN ('m0', 'm2') AND source_run_id = '{run}'") == ["m0", "m2"]
    assert search("metrics.auc >= 0", datasets=[{"dataset_name": "d0", "dataset_digest": "x"}]) == ["m0", "m1"]


def test_an_odd_name_leaves_the_artifacts_readable(client, run, tmp_path):
    needs_mlflow_3()  # MLflow 2 cuts a name at `#` before it sends it.
    client.log_text(run, "x", "a%20b.txt")
    with pytest.raises(requests.HTTPError):
        client.log_text(run, "x", "c#d.txt")

    client.download_artifacts(run, "", tmp_path)
    assert [each.name for each in tmp_path.iterdir()] == ["a b.txt"]
    assert read(f"runs:/{run}/a%20b.txt") == "x"


def test_long_values_do_not_end_a_job(client, experiment, run):
    long = "é" * 9000
    for _ in range(2):
        client.log_param(run, "features", long)
        client.set_tag(run, "features", long)
    data = client.get_run(run).data
    assert (data.params["features"], data.tags["features"]) == (long[:6000], long[:8000])

    pairs = {"f(x)": long}
    assert client.create_run(experiment, tags=pairs).data.tags["f(x)"] == long

    needs_mlflow_3()
    model = client.create_logged_model(experiment, tags=pairs, params=pairs)
    assert model.tags["f(x)"] == model.params["f(x)"] == long
