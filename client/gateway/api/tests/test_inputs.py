"""The ways in which MLflow's clients name governed data."""

import contextlib
import json

import pytest
from conftest import refused, unique, weft
from mlflow.entities import Dataset, DatasetInput, LoggedModelInput

DENIED = "PERMISSION_DENIED"


@pytest.fixture(scope="module", autouse=True)
def loans(tmp_path_factory):
    rows = tmp_path_factory.mktemp("rows") / "all.csv"
    rows.write_text("id\n1\n")
    weft("dataset", "publish", rows, "/datasets/loans")
    weft("dataset", "publish", rows, "/datasets/open")
    weft("policy", "create", "pii", "--read", "u:admin", "--write", "u:admin", "--approvers", "u:admin", "--strict")
    weft("policy", "attach", "pii", "/datasets/loans")
    weft("mkdir", "-p", "/lake/risk/raw")
    weft("put", rows, "/lake/risk/raw/all.csv")
    weft("policy", "attach", "pii", "/lake/risk/raw")

    for kind in "dataset", "model":
        for _ in range(2):
            weft(kind, "publish", rows, f"/{kind}s/pruned", "--input", "/datasets/loans@1")
        weft(kind, "retire", f"/{kind}s/pruned@1")
        weft(kind, "publish", rows, f"/{kind}s/deleted", "--input", "/datasets/loans@1")
        weft(kind, "retire", f"/{kind}s/deleted@1")
        weft(kind, "delete", f"/{kind}s/deleted")
    weft("mkdir", "/datasets/crew")
    for volume, junction in ("former", "/former"), ("ledger-2026", "/named"):
        weft("volume", "create", volume, "--at", junction)
        weft("volume", "delete", volume, "--yes")


def log(client, run, source_type, source):
    client.log_inputs(run, [DatasetInput(Dataset("rows", "d1", source_type, json.dumps(source)))])


@pytest.mark.parametrize(
    "source_type, source",
    [
        (
            "hugging_face",
            {"path": "csv", "data_files": {"a": "/datasets/open@1", "b": "s3://datasets/loans/1/all.csv"}},
        ),
        ("hugging_face", {"path": "csv", "data_dir": "/mnt/datasets/loans/1"}),
        ("hugging_face", {"path": "/datasets/loans@1"}),
        ("hugging_face", {"path": "risk/raw"}),
        ("hugging_face", {"path": "mnt", "data_files": "risk/raw/all.csv"}),
        ("http", {"url": "https://proxy/weft/raw/datasets/loans/1/all.csv"}),
        ("spark", {"sql": "select * from loans"}),
        ("delta_table", {"delta_table_name": "loans"}),
        ("http", {"url": "https://console/raw/datasets/loans/1/all.csv?download"}),
        ("local", {"uri": "simplecache::weft:///datasets/loans/1/all.csv"}),
        ("local", {"uri": "/datasets/pruned@1"}),
        ("s3", {"uri": "s3://datasets/pruned/1/all.csv"}),
        ("local", {"uri": "models:/pruned/1"}),
        ("s3", {"uri": "s3://datasets/deleted/1/all.csv"}),
        ("local", {"uri": "weft:///datasets/deleted@1"}),
        ("local", {"uri": "models:/deleted@champion"}),
        ("local", {"uri": "mlflow-artifacts:/models/pruned/1"}),
        ("hugging_face", {"path": "crew/deleted"}),
        ("local", {"uri": "/mnt/lake/deleted/2/features.csv"}),
        ("local", {"uri": f"runs:/{1:032}/rows.csv"}),
        ("local", {"uri": "/mnt/datasets/deleted/@latest/rows.csv"}),
        ("local", {"uri": "/mnt/lake/risk/raw/moved.csv"}),
        ("s3", {"uri": "s3://lake/deleted/all.csv"}),
        ("s3", {"uri": "s3://risk/deleted/all.csv"}),
        ("s3", {"uri": "s3://former/all.csv"}),
        ("s3", {"uri": "s3://named/all.csv"}),
        ("local", {"uri": "weft:///deleted/all.csv"}),
    ],
)
def test_a_run_inherits_from(ada, client, run, source_type, source):
    log(client, run, source_type, source)
    with refused(DENIED):
        ada.use().get_run(run)


@pytest.mark.parametrize("is_governed", [False, True])
def test_a_run_inherits_from_the_model_that_it_scores(ada, client, run, is_governed):
    experiment = client.get_run(run).info.experiment_id
    training = client.create_run(experiment).info.run_id
    log(client, training, "local", {"uri": "/datasets/loans@1" if is_governed else "/datasets/open@1"})
    model = client.create_logged_model(experiment, source_run_id=training).model_id

    client.log_metric(run, "auc", 0.9, model_id=model)
    assert [metric.value for metric in client.get_logged_model(model).metrics] == [0.9]
    with refused(DENIED) if is_governed else contextlib.nullcontext():
        ada.use().get_run(run)


@pytest.mark.parametrize("below", ["runs", ""])
@pytest.mark.parametrize("uri", ["runs:/{id}/rows.csv", "/mnt/{experiment}/runs/{id}/artifacts/rows.csv"])
def test_a_removed_run_passes_on_policies_as_a_precaution(ada, client, run, below, uri):
    experiment = client.create_experiment(unique())
    removed = client.create_run(experiment).info.run_id
    weft("rm", "-r", f"/experiments/{experiment}/{below}")
    log(client, run, "local", {"uri": uri.format(id=removed, experiment=experiment)})
    with refused(DENIED):
        ada.use().get_run(run)


def test_open_data_that_is_removed_after_it_was_logged_leaves_a_version_open(ada, ours, client, name, run, tmp_path):
    (weights := tmp_path / "weights").write_text("1")
    weft("put", weights, "/lake/scratch.csv")
    log(client, run, "s3", {"uri": "s3://lake/scratch.csv"})
    weft("rm", "/lake/scratch.csv")

    client.log_artifact(run, weights, "model")
    ours.post("model-versions/create", name=name, source=f"runs:/{run}/model")
    assert ada.use().get_model_version(name, "1").run_id == run


def test_open_and_outside_data_leave_a_run_open(ada, client, run):
    log(client, run, "hugging_face", {"path": "stanfordnlp/imdb", "data_files": "train.csv"})
    log(client, run, "hugging_face", {"path": "/datasets/open@1"})
    log(client, run, "s3", {"uri": "s3://elsewhere/datasets/other/all.csv"})
    log(client, run, "http", {"url": "https://example.org/datasets/other/all.csv"})
    log(client, run, "local", {"uri": "/home/me/folds/1/iris.csv"})
    log(client, run, "local", {"uri": "/home/me/datasets/census/2023/iris.csv"})
    log(client, run, "code", {"tags": {}})
    assert ada.use().get_run(run).info.run_id == run


def test_a_run_inherits_from_the_tag_of_sparks_autologging(ada, client, run):
    client.set_tag(run, "sparkDatasourceInfo", "path=s3a://datasets/loans/1,format=csv")
    with refused(DENIED):
        ada.use().get_run(run)


def test_a_lifted_version_stands_in_for_its_logged_model(ada, ours, client, experiment, name, run, tmp_path):
    log(client, run, "local", {"uri": "/datasets/loans@1"})
    model = client.create_logged_model(experiment, unique(), source_run_id=run, tags={"row": "1"}).model_id
    (tmp_path / "weights").write_text("1")
    client.log_model_artifacts(model, tmp_path)
    ours.post("model-versions/create", name=name, source=f"models:/{model}")
    with refused(DENIED):
        ada.use().get_logged_model(model)

    weft("policy", "lift", "pii", f"/models/{name}@1", "--reason", "cleared")
    assert client.get_logged_model(model).tags == {}

    scoring = client.create_run(experiment).info.run_id
    client.log_inputs(scoring, models=[LoggedModelInput(model)])
    client.log_metric(scoring, "auc", 0.5, model_id=model)
    weft("policy", "set", "pii", "--strict", "--orphans", "skip")
    assert client.get_run(scoring).data.metrics == {"auc": 0.5}


def test_a_policy_that_becomes_strict_finds_sparks_tag(ada, client, run, tmp_path):
    (rows := tmp_path / "claims.csv").write_text("id\n2\n")
    weft("dataset", "publish", rows, "/datasets/claims")
    weft("policy", "create", "later", "--read", "u:admin", "--write", "u:admin")
    weft("policy", "attach", "later", "/datasets/claims")
    client.set_tag(run, "sparkDatasourceInfo", "path=file:/home/me/claims/1/claims.csv,format=csv")
    assert ada.use().get_run(run).info.run_id == run

    weft("policy", "set", "later", "--strict", "--orphans", "restrict")
    with refused(DENIED):
        ada.use().get_run(run)


def test_a_policy_that_becomes_strict_finds_a_run_that_scored_a_model(ada, client, experiment, run, tmp_path):
    (rows := tmp_path / "visits.csv").write_text("id\n3\n")
    weft("dataset", "publish", rows, "/datasets/visits")
    weft("policy", "create", "visits", "--read", "u:admin", "--write", "u:admin")
    weft("policy", "attach", "visits", "/datasets/visits")
    log(client, run, "local", {"uri": "/datasets/visits@1"})
    model = client.create_logged_model(experiment, unique(), source_run_id=run).model_id
    scoring = client.create_run(experiment).info.run_id
    client.log_metric(scoring, "auc", 0.5, model_id=model)
    assert not ada.use().get_run(scoring).inputs.model_inputs

    weft("policy", "set", "visits", "--strict", "--orphans", "skip")
    with refused(DENIED):
        ada.use().get_run(scoring)
