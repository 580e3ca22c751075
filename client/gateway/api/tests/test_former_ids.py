"""The gateway's part of an import: former ids and times."""

import uuid

from conftest import new_key, read, unique, weft


def keep(server, former, stored):
    return server.request("POST", "imports/keep-id", json={"former_id": former, "id": stored}).json().get("error_code")


def test_former_ids_and_times_are_shown(ours, client, experiment, run, name, tmp_path):
    former = uuid.uuid4().hex
    model = f"m-{uuid.uuid4().hex}"
    assert keep(ours, former, run) is None
    created = ours.post("logged-models", experiment_id=experiment, name="tree", source_run_id=former, import_time=7)
    assert keep(ours, model, created["model"]["info"]["model_id"]) is None

    (tmp_path / "weights").write_text("w")
    client.log_model_artifacts(model, tmp_path)
    assert read(f"runs:/{former}/tree/weights") == "w"
    assert client.get_logged_model(model).creation_timestamp == 7
    assert [each.info.run_id for each in client.search_runs([experiment], f"run_id = '{former}'")] == [former]

    version = ours.post("model-versions/create", name=name, source=f"models:/{model}", import_time=8)["model_version"]
    assert (version["run_id"], version["model_id"], version["creation_timestamp"]) == (former, model, 8)


def test_an_id_is_neither_taken_over_nor_shadowed(gateway, ours, client, experiment, run, tmp_path):
    user = unique()
    weft("user", "add", user, "--out", tmp_path / "credential")
    stranger = gateway.mlflow(new_key("--credential", tmp_path / "credential"))
    former = uuid.uuid4().hex
    other = client.create_run(experiment).info.run_id

    assert keep(stranger, former, run) == "PERMISSION_DENIED"
    for _ in range(2):
        assert keep(ours, former, run) is None
    for wanted, stored in (former, other), (run, other), (uuid.uuid4().hex, run):
        assert keep(ours, wanted, stored) == "RESOURCE_ALREADY_EXISTS"


def test_a_free_experiment_id_and_the_order_of_ties_are_kept(ours, client):
    ids = [ours.post("experiments/create", name=unique(), import_id="7171")["experiment_id"] for _ in range(2)]
    assert ids[0] == "7171" != ids[1]

    for digit in "c1e5a":
        ours.post("runs/create", experiment_id="7171", run_name=digit, start_time=1, import_id=digit * 32)
    assert [each.info.run_name for each in client.search_runs(["7171"])] == list("15ace")
