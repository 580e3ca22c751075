import json
import os
import pathlib
import pickle
import subprocess

import numpy
import pandas
import pyarrow.parquet
import pytest

import weft


@pytest.fixture
def out(tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out/weights").write_text("1")
    return tmp_path / "out"


@pytest.mark.parametrize("kind", ["models", "datasets", "envs", "reports"])
def test_a_release_lives_from_publish_to_delete(client, root, out, kind):
    releases, path = getattr(client, kind), f"{root}/r"
    first = releases.publish(out, path, params={"depth": 6}, metrics={"auc": 0.91}, tags="one", alias="champion")
    assert (first.version, first.params, first.metrics, first.tags) == (1, {"depth": "6"}, {"auc": 0.91}, ["one"])
    (out / "weights").write_text("2")
    second = releases.publish(out, path)
    assert releases.alias(path, "champion", 2, expect=1) == 1
    assert client.fs.cat(f"{path}/@champion/weights") == client.fs.cat(f"{second.url}/weights") == b"2"
    with pytest.raises(weft.ConflictError):
        releases.alias(path, "champion", 1, expect=1)
    with pytest.raises(weft.ConflictError, match="champion"):
        releases.retire(second)
    with pytest.raises(PermissionError):
        client.fs.pipe(f"{path}/1/weights", b"x")
    assert releases.diff(first, second)["files"] == [{"path": "weights", "change": "changed"}]
    assert releases.rollback(path, "champion") == 1
    assert [event["action"] for event in releases.history(path)][-2:] == ["alias", "rollback"]
    assert releases.find(root) == [path]
    releases.alias(path, "champion", None)
    releases.retire(first)
    releases.retire(second, force=True)
    assert b"force by" in client.fs.cat(f"{path}/.history/{releases.history(path)[-1]['number']:010}")
    releases.delete(path)
    with pytest.raises(FileNotFoundError):
        releases.show(path)


def test_a_cached_copy_is_verified_before_it_is_used(client, root, out):
    release = client.models.publish(out, f"{root}/m")
    copy = client.models.get(f"{root}/m@latest")
    ino = (copy / "weights").stat().st_ino
    assert (client.models.get(release) / "weights").stat().st_ino == ino
    (copy / "weights").write_text("0")
    assert client.models.verify(release, copy) == {"weights": "changed"}
    assert (client.models.get(release) / "weights").read_text() == "1"


def test_lineage_leads_to_the_bytes_of_an_input(client, root, out):
    client.fs.pipe(f"{root}/raw", b"then")
    dataset = client.datasets.publish(out, f"{root}/d", inputs=f"weft://{root}/raw")
    model = client.models.publish(out, f"{root}/m", inputs=[dataset])
    client.fs.rm(f"{root}/raw")
    assert client.fs.cat(client.lineage(model).nodes[-1]["location"]) == b"then"
    assert str(model) in str(client.lineage(dataset, downstream=True))


def test_bad_input_publishes_nothing(client, root, out):
    for value in ["high", float("nan"), None]:
        with pytest.raises(ValueError, match="auc"):
            client.models.publish(out, f"{root}/m", metrics={"auc": value})
    with pytest.raises(FileNotFoundError, match="missing"):
        client.models.publish(out / "missing", f"{root}/m")
    assert client.fs.ls(root) == []


def test_snapshots_keep_files_and_tables(client):
    subprocess.run(["weft", "volume", "create", "data"], check=True)
    table = client.tables.create("/data/t")
    table.put("a", 1)
    taken = client.snapshots.create("data", "then", protect=True)
    table.put("a", 2)
    assert client.snapshots.list("data") == [taken]
    assert client.tables.open("/data/.snapshot/then/t").get("a").value == 1
    with pytest.raises(weft.ConflictError):
        client.snapshots.delete("data", "then")
    client.snapshots.protect("data", "then", False)
    client.snapshots.delete("data", "then")
    assert client.snapshots.list("data") == []


def test_tables_import_scan_and_write_conditionally(client, root, tmp_path):
    table, keys = client.tables.create(f"{root}/t"), sorted(f"k/{n}" for n in range(2500))
    (tmp_path / "docs").write_text("".join(f'{{"id": "{key}", "x": 1.10}}\n' for key in keys), encoding="utf-16")
    assert table.import_file(tmp_path / "docs", "id") == 2500
    assert [document.key for document in table.scan()] == keys
    assert [document.key for document in table.scan(prefix="k/1", start="k/10", limit=1001)] == keys[2:1003]
    old = table.get("k/7")
    assert old.text == '{"id":"k/7","x":1.10}'
    version = table.put("k/7", {"é": [None]}, if_version=old.version)
    with pytest.raises(weft.ConflictError):
        table.delete("k/7", if_version=old.version)
    with pytest.raises(FileExistsError):
        table.put("k/7", 0, if_absent=True)
    with pytest.raises(weft.InvalidError):
        table.put("k/7", float("inf"))
    assert pickle.loads(pickle.dumps(table)).get("k/7") == weft.Document("k/7", version, '{"é":[null]}')
    table.delete("k/7")
    assert table.get("k/7") is None


def test_a_tree_is_shared_and_closed_again(client, root):
    client.access.share(root, "g:ops", write=True)
    assert client.access.sharing(root).shares == {"g:ops": "write"}
    client.access.share(root, "g:audit")
    with pytest.warns(UserWarning) as caught:
        client.access.unshare(root, "g:ops")
    assert any("still shared with g:audit" in str(each.message) for each in caught)
    assert client.access.sharing(root).shares == {"g:audit": "read"}


def test_the_catalog_leads_to_data_under_a_policy(client, root, tmp_path):
    def command(*args):
        subprocess.run(["weft", *map(str, args)], check=True, stdout=subprocess.DEVNULL)

    for user in ("anna", "intern"):
        command("user", "add", user, "--group", "risk", "--uids", "*", "--out", tmp_path / user)
    anna, intern = (weft.connect(credential=tmp_path / user) for user in ("anna", "intern"))
    command("volume", "create", "risk")
    command("policy", "create", "risk", "--read", "g:risk & !u:intern", "--write", "u:anna")
    command("policy", "attach", "risk", "/risk")
    pyarrow.parquet.write_table(pyarrow.table({"debtor": ["Zed"], "amount": [2.5]}), tmp_path / "a.parquet")
    anna.datasets.publish(tmp_path / "a.parquet", "/risk/loans")
    data = anna.fs.cat("/risk/loans/1/a.parquet")
    with pytest.raises(PermissionError):
        intern.fs.cat("/risk/loans/1/a.parquet")
    (entry,) = intern.catalog.search("DEBTOR")
    assert (entry.columns, entry.access) == ({"debtor": "string", "amount": "double"}, False)
    assert not (why := intern.access.explain(entry.path)) and "policy risk" in why.reason
    with pytest.raises(PermissionError, match="other users"):
        intern.access.explain("/", user="anna")
    with pytest.raises(weft.ConflictError, match="under policy risk"):
        anna.datasets.publish("weft:///risk/loans/1", f"{root}/open")
    request = intern.access.request(entry.path, "a study")
    assert client.access.approve(request.id).decided_by == "admin"
    assert intern.catalog.show(entry.path).access and intern.fs.cat("/risk/loans/1/a.parquet") == data
    assert intern.access.revoke(request.id).state == "revoked" and not intern.access.explain(entry.path)
    command("dataset", "publish", tmp_path / "a.parquet", f"{root}/d")
    command("dataset", "protect", f"{root}/d", "gold", "--approvers", "u:anna")
    with pytest.raises(PermissionError, match="was published, but gold"):
        client.datasets.publish(tmp_path / "a.parquet", f"{root}/d", alias="gold")
    assert client.catalog.add(root).kind == "directory"
    client.catalog.remove(root)
    with pytest.raises(FileNotFoundError):
        client.catalog.show(root)


def test_a_context_is_named_in_connect_and_in_urls(root, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    subprocess.run("weft context add far --connect $WEFT_CONNECT --credential $WEFT_CREDENTIAL", shell=True, check=True)
    monkeypatch.setenv("WEFT_CONNECT", "127.0.0.1:1")
    monkeypatch.setenv("WEFT_CREDENTIAL", "/missing")
    far = pickle.loads(pickle.dumps(weft.connect("far")))
    frame = pandas.DataFrame({"n": [1, 2]})
    frame.to_parquet(f"weft://far{root}/in/a.parquet")
    release = far.datasets.publish(f"weft://far{root}/in", f"{root}/d")
    assert release.url == far.fs.unstrip_protocol(f"{root}/d/1") == f"weft://far{root}/d/1"
    assert pandas.read_parquet(f"{release.url}/a.parquet").equals(frame)
    with pytest.raises(weft.InvalidError, match="context 'near'"):
        far.fs.rm(f"weft://near{root}/in/a.parquet")
    with pytest.raises(ConnectionError, match="there are: far"):
        pandas.read_csv(f"weft://near{root}/a.csv")


def test_nodes_may_be_urls():
    urls = [f"HTTP://{node}/" for node in os.environ["WEFT_CONNECT"].split(",")]
    assert weft.connect(urls).fs.isdir("/")
    assert weft.connect(" , ".join(urls)).fs.isdir("/")
    with pytest.raises(ConnectionError, match="remove `/data`"):
        weft.connect(f"{urls[0]}data")


def test_arguments_are_recorded_as_they_were_given(client, root, out):
    path = pathlib.Path(root, "m")
    client.fs.pipe(f"{root}/raw", b"1")
    given = {"tags": {"team": "risk"}, "params": {"w": numpy.arange(2000)}, "inputs": pathlib.Path(root, "raw")}
    release = client.models.publish(out, path, **given)
    assert (release.tags, release.params["w"]) == (["team=risk"], str(list(range(2000))))
    assert release.inputs[0]["path"] == f"{root}/raw"
    with pytest.raises(weft.InvalidError, match="not dict"):
        client.models.publish(out, path, inputs={f"{root}/raw": "train"})

    (out / "train.log").touch()
    assert "train.log" not in client.models.publish(out, path, exclude="*.log", dry_run=True).files
    copy = client.models.publish(release, path, inputs=["hf://datasets/iris"])
    assert (copy.tags, copy.origin["version"], copy.external_inputs) == (["team=risk"], 1, ["hf://datasets/iris"])

    assert client.models.annotate(copy, metrics={"auc": 0.9}, message="Seen").annotations[0]["comment"] == "Seen"
    assert client.models.comment(copy, "Agreed").annotations[1]["comment"] == "Agreed"
    assert [each.version for each in client.models.list(path, where="auc>0.5", tags={"team": "risk"})] == [2]
    assert client.models.prune(path, 0) == [1, 2]


def test_csv_is_imported_with_types(client, root, tmp_path):
    (tmp_path / "a.csv").write_text("id;n\n007;1,5\n")
    table = client.tables.create(pathlib.Path(root, "t"))
    assert table.import_file(tmp_path / "a.csv", "id", types={"n": float}, decimal=",") == 1
    assert table.get("007").value == {"id": "007", "n": 1.5}


def test_the_catalog_lists_the_schema_of_a_delta_checkpoint_and_partition_columns(client, root, tmp_path):
    def write(path, columns):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        pyarrow.parquet.write_table(pyarrow.table(columns), tmp_path / path, row_group_size=5000)

    schema = json.dumps({"fields": [{"name": "id", "type": "long"}, {"name": "day", "type": "date"}]})
    write(
        "delta/_delta_log/00000000000000000100.checkpoint.parquet",
        {"metaData": [None] * 9999 + [{"schemaString": schema}]},
    )
    (tmp_path / "delta/_delta_log/00000000000000000101.json").write_text('{"add": {}}')
    write("delta/day=1/removed.parquet", {"ssn": ["x"]})
    write("hive/country=no/0.parquet", {"n": pyarrow.array([1], pyarrow.uint32())})

    client.datasets.publish(tmp_path, f"{root}/d")
    assert client.catalog.show(f"{root}/d").columns == {"id": "long", "day": "date", "n": "uint32", "country": None}


def test_an_event_comes_again_until_the_next_is_asked_for(client, root, out, tmp_path_factory):
    cursor = tmp_path_factory.mktemp("watch") / "cursor"
    events = client.watch(f"{root}/m", cursor=cursor)
    client.models.publish(out, f"{root}/m", alias="champion")
    assert [next(events)["action"] for _ in range(2)] == ["publish", "alias"]
    events.close()

    for expected in (["champion"], []):
        assert [event["alias"] for event in client.watch(f"{root}/m", cursor=cursor, wait=False)] == expected
