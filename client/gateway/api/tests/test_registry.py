"""Registered models, versions, aliases and stages. A stock server passes these tests too."""

from pathlib import Path

import mlflow
from conftest import needs_mlflow_3, pages, read, refused, unique

MISSING = "RESOURCE_DOES_NOT_EXIST"


def weights(uri):
    return Path(mlflow.artifacts.download_artifacts(uri), "weights").read_text()


def test_a_registered_model_is_described_and_deleted(client, run, source):
    name = f"é team@{unique()}"
    client.create_registered_model(name, {"a": "1"}, "old")
    with refused("RESOURCE_ALREADY_EXISTS"):
        client.create_registered_model(name)

    client.update_registered_model(name, "new")
    client.set_registered_model_tag(name, "b", "2")
    client.delete_registered_model_tag(name, "a")
    model = client.get_registered_model(name)
    assert (model.name, model.description, model.tags, model.latest_versions) == (name, "new", {"b": "2"}, [])

    client.create_model_version(name, source, run)
    client.delete_registered_model(name)
    with refused(MISSING):
        client.get_registered_model(name)
    with refused(MISSING):
        client.create_model_version(name, source, run)
    assert client.create_registered_model(name).tags == {}


def test_every_kind_of_source_is_registered(client, experiment, run, source, tmp_path):
    needs_mlflow_3()
    name = unique()
    model = client.create_logged_model(experiment, "tree", run)
    (tmp_path / "weights").write_text("logged")
    client.log_model_artifacts(model.model_id, tmp_path)
    client.finalize_logged_model(model.model_id, "READY")

    first = mlflow.register_model(model.model_uri, name, tags={"a": "1"})
    assert (first.version, first.status, first.run_id, first.tags) == ("1", "READY", run, {"a": "1"})
    client.create_model_version(name, source, run)
    client.create_model_version(name, f"{client.get_run(run).info.artifact_uri}/model", run)
    assert [weights(f"models:/{name}/{at}") for at in (1, 2, 3, "latest")] == ["logged", "first", "first", "first"]
    assert read(client.get_model_version_download_uri(name, "1") + "/weights") == "logged"

    copy = client.copy_model_version(f"models:/{name}/1", unique())
    assert (copy.version, copy.run_id, weights(f"models:/{copy.name}/1")) == ("1", run, "logged")


def test_a_version_is_described_and_deleted(client, name, run, source):
    client.create_model_version(name, source, run, {"a": "1"}, "http://127.0.0.1/run", "old")
    client.update_model_version(name, "1", "new")
    client.set_model_version_tag(name, "1", "b/c", "2")
    client.delete_model_version_tag(name, "1", "a")
    version = client.get_model_version(name, "1")
    assert (version.description, version.tags, version.current_stage) == ("new", {"b/c": "2"}, "None")
    assert (version.source, version.run_id, version.run_link) == (source, run, "http://127.0.0.1/run")

    assert client.create_model_version(name, source, run).version == "2"
    client.delete_model_version(name, "1")
    with refused(MISSING):
        client.get_model_version(name, "1")
    assert [each.version for each in client.search_model_versions(f"name = '{name}'")] == ["2"]


def test_aliases(client, name, run, source):
    for version in "12":
        client.log_text(run, version, "model/weights")
        client.create_model_version(name, source, run)
        client.set_registered_model_alias(name, "champion", version)
        assert client.get_model_version_by_alias(name, "champion").version == version
        assert weights(f"models:/{name}@champion") == version
    assert client.get_registered_model(name).aliases == {"champion": "2"}
    assert [list(client.get_model_version(name, each).aliases) for each in "12"] == [[], ["champion"]]

    with refused(MISSING):
        client.set_registered_model_alias(name, "champion", "3")
    client.delete_registered_model_alias(name, "champion")
    with refused("INVALID_PARAMETER_VALUE", MISSING):
        client.get_model_version_by_alias(name, "champion")


def test_stages(client, name, run, source):
    for _ in range(3):
        client.create_model_version(name, source, run)
    assert client.transition_model_version_stage(name, "1", "production").current_stage == "Production"
    client.transition_model_version_stage(name, "2", "Production", archive_existing_versions=True)
    with refused("INVALID_PARAMETER_VALUE"):
        client.transition_model_version_stage(name, "3", "Elsewhere")

    latest = {each.current_stage: each.version for each in client.get_latest_versions(name)}
    assert latest == {"Archived": "1", "Production": "2", "None": "3"}
    assert [each.version for each in client.get_latest_versions(name, ["Production", "Staging"])] == ["2"]
    assert weights(f"models:/{name}/Production") == "first"


def test_registered_models_are_searched(client):
    prefix = unique()
    names = [client.create_registered_model(f"{prefix}-{n}", {"odd": str(n % 2)}).name for n in range(4)]

    def search(text, *order):
        return [each.name for each in pages(client.search_registered_models, text, order_by=list(order))]

    assert search(f"name LIKE '{prefix}%'") == names
    assert search(f"name ILIKE '{prefix.upper()}%'", "name DESC") == names[::-1]
    assert search(f"name LIKE '{prefix}%' AND tags.odd = '1'") == names[1::2]


def test_versions_are_searched(client, name, run, source):
    for n in range(1, 4):
        client.create_model_version(name, source, run, {"odd": str(n % 2)})

    def search(text, *order):
        return "".join(each.version for each in pages(client.search_model_versions, text, order_by=list(order)))

    assert search(f"name = '{name}'") == "321"
    assert search(f"run_id IN ('{run}')", "version_number ASC") == "123"
    assert search(f"name = '{name}' AND tags.odd = '1'") == "31"
    assert search(f"source_path = '{source}' AND version_number > 2") == "3"
