"""The ways in which MLflow's clients name governed data."""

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

    for kind in "dataset", "model":
        for _ in range(2):
            weft(kind, "publish", rows, f"/{kind}s/pruned", "--input", "/datasets/loans@1")
        weft(kind, "retire", f"/{kind}s/pruned@1")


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
        ("spark", {"sql": "select * from loans"}),
        ("delta_table", {"delta_table_name": "loans"}),
        ("http", {"url": "https://console/raw/datasets/loans/1/all.csv?download"}),
        ("local", {"uri": "simplecache::weft:///datasets/loans/1/all.csv"}),
        ("local", {"uri": "/datasets/pruned@1"}),
        ("s3", {"uri": "s3://datasets/pruned/1/all.csv"}),
        ("local", {"uri": "models:/pruned/1"}),
    ],
)
def test_a_run_inherits_from(ada, client, run, source_type, source):
    log(client, run, source_type, source)
    with refused(DENIED):
        ada.use().get_run(run)


def test_open_and_outside_data_leave_a_run_open(ada, client, run):
    log(client, run, "hugging_face", {"path": "stanfordnlp/imdb", "data_files": "all.csv"})
    log(client, run, "hugging_face", {"path": "/datasets/open@1"})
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
