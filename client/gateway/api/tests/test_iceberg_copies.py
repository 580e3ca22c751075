"""Each copy of a table reads as its origin did, with a deleted row, once the other side is destroyed.

With `TRINO`, that writes the table and deletes the row, and Spark and DuckDB read too.
"""

import json
import os

import pytest
from conftest import unique, weft
from engines import DuckDb, Spark, Trino
from lake import Lake, create, delete_first_row, numbers, rows
from pyiceberg.exceptions import BadRequestError, ForbiddenError, ValidationException

ORDERS = ("sales", "orders")
KEPT = [2, 3, 4]


@pytest.fixture(scope="module")
def lake():
    with Lake() as lake:
        yield lake


@pytest.fixture(scope="module")
def engines(tmp_path_factory):
    if "TRINO" not in os.environ:
        yield {}
        return

    trino = Trino(tmp_path_factory.mktemp("trino"))
    try:
        spark = Spark()
        yield {"trino": trino, "spark": spark, "duckdb": DuckDb()}
        spark.stop()
    finally:
        trino.stop()


@pytest.fixture
def fill(lake, engines):
    def fill(warehouse):
        if not engines:
            table = create(lake.catalog(warehouse), 1, 2, 3)
            table.append(rows(4))
            return delete_first_row(table)

        for sql in (
            "CREATE TABLE {} AS SELECT BIGINT '4' AS n",
            "INSERT INTO {} VALUES 1, 2, 3",
            "DELETE FROM {} WHERE n = 1",
        ):
            engines["trino"].run(lake, warehouse, ORDERS, sql)
        assert any(task.delete_files for task in lake.catalog(warehouse).load_table(ORDERS).scan().plan_files())

    return fill


@pytest.fixture
def origin(lake, fill):
    name, _ = lake.warehouse()
    fill(name)
    return name


@pytest.fixture
def check(engines):
    def check(lake, warehouse, table=ORDERS, expected=KEPT):
        loaded = lake.catalog(warehouse).load_table(table)
        assert numbers(loaded) == expected

        # Readers that trust the recorded sizes would fail, and one that purges would follow any URL.
        own = "s3://{}/".format(warehouse.replace("@", "/.snapshot/"))
        for listed in (each for snapshot in loaded.snapshots() for each in snapshot.manifests(loaded.io)):
            files = [entry.data_file for entry in listed.fetch_manifest_entry(loaded.io)]
            sizes = {file.file_path: file.file_size_in_bytes for file in files}
            for url, size in (sizes | {listed.manifest_path: listed.manifest_length}).items():
                assert url.startswith(own) and len(loaded.io.new_input(url)) == size
        assert all(entry.metadata_file.startswith(own) for entry in loaded.metadata.metadata_log)

        for name, engine in engines.items():
            assert [row[0] for row in engine.run(lake, warehouse, table, "SELECT n FROM {} ORDER BY n")] == expected, (
                name
            )

    return check


def destroy(lake, warehouse):
    lake.catalog(warehouse).purge_table(ORDERS)
    assert "parquet" not in lake.files(warehouse)


def clone(lake, origin):
    name = unique()
    lake.weft("snapshot", "create", f"{origin}@{name}")
    lake.weft("volume", "clone", f"{origin}@{name}", name)
    return name


def check_read_only(lake, warehouse, table=ORDERS):
    catalog = lake.catalog(warehouse)
    with pytest.raises(ForbiddenError):
        catalog.load_table(table).transaction().set_properties(a="b").commit_transaction()
    with pytest.raises(ForbiddenError):
        catalog.purge_table(table)
    with pytest.raises(ForbiddenError):
        catalog.create_namespace((table[0], "more"))


def test_a_release(lake, origin, check):
    sets = unique()
    lake.weft("volume", "create", sets)
    location = lake.catalog(origin).load_table(ORDERS).location().replace("s3:/", "weft:")
    lake.weft("dataset", "publish", location, f"/{sets}/orders", "--alias", "approved")
    destroy(lake, origin)

    check(lake, sets, ("@approved", "orders"))
    check_read_only(lake, sets, ("@1", "orders"))
    assert lake.catalog(sets).list_tables("@latest") == [("@latest", "orders")]
    lake.weft("dataset", "verify", f"/{sets}/orders@1")

    copy = clone(lake, sets)
    assert numbers(lake.catalog(copy).load_table(("@1", "orders"))) == KEPT


def test_a_snapshot(lake, origin, check):
    lake.weft("snapshot", "create", f"{origin}@then")
    destroy(lake, origin)
    check(lake, f"{origin}@then")
    check_read_only(lake, f"{origin}@then")


def test_the_input_of_a_model_in_a_bucket_that_is_no_volume(lake, fill, check, tmp_path):
    bucket = unique()
    lake.weft("mkdir", f"/{bucket}")
    lake.catalog(bucket).create_namespace("sales")
    fill(bucket)

    (tmp_path / "weights").write_text("1")
    path = lake.catalog(bucket).load_table(ORDERS).location().removeprefix("s3:/")
    [kept] = json.loads(lake.weft("model", "publish", tmp_path, f"/{unique()}", "--input", path, "--json"))["inputs"]
    destroy(lake, bucket)
    check(lake, f"{bucket}@{kept['snapshot']}")


def test_a_clone(lake, origin, check, engines):
    first, second = clone(lake, origin), clone(lake, origin)
    table = lake.catalog(first).load_table(ORDERS)
    table.append(rows(5))
    if engines:
        engines["spark"].run(lake, first, ORDERS, "DROP TABLE {} PURGE")
    else:
        destroy(lake, first)
    check(lake, origin)

    destroy(lake, origin)
    check(lake, second)
    table = lake.catalog(second).load_table(ORDERS)
    assert numbers(table, snapshot_id=table.current_snapshot().parent_snapshot_id) == [1, *KEPT]
    check(lake, clone(lake, second))


def test_a_promotion(lake, origin, check):
    trial = clone(lake, origin)
    lake.catalog(trial).load_table(ORDERS).append(rows(5))
    stale = lake.catalog(origin).load_table(ORDERS).transaction()
    stale.append(rows(6))

    lake.weft("volume", "promote", trial)
    with pytest.raises((BadRequestError, ValidationException, FileNotFoundError)):
        stale.commit_transaction()
    check(lake, trial)

    destroy(lake, trial)
    check(lake, origin, expected=[*KEPT, 5])


def test_a_rollback(lake, origin, check):
    kept = unique()
    lake.weft("snapshot", "create", f"{origin}@then")
    # Its files are written, and its requirements hold after the rollback.
    stale = lake.catalog(origin).load_table(ORDERS).transaction()
    stale.append(rows(6))
    lake.weft("snapshot", "rollback", f"{origin}@then", "--keep", kept)

    with pytest.raises(BadRequestError, match="rolled back"):
        stale.commit_transaction()
    check(lake, kept)
    destroy(lake, kept)
    check(lake, origin)


def test_a_mirror(lake, origin, check, tmp_path):
    with Lake(site="AWAY") as away:
        for here, there, name in ((lake, away, "away"), (away, lake, "home")):
            (tmp_path / name).write_text(there.weft("site", "trust", "export"))
            here.weft("site", "trust", "import", tmp_path / name, "--as", name)

        for name in (origin, "renamed"):
            away.weft("mirror", "create", "--from", f"home:{origin}", "--to", name, "--wait")
            away.weft("mirror", "pause", name)
        destroy(lake, origin)

        for name in (origin, "renamed"):
            check(away, name)
            check_read_only(away, name)

        away.weft("mirror", "promote", "renamed")
        away.catalog("renamed").load_table(ORDERS).append(rows(5))
        check(away, "renamed", expected=[*KEPT, 5])


def test_a_restore(lake, origin, check, tmp_path, monkeypatch):
    monkeypatch.setitem(lake.env, "WEFT_BACKUP_KEY_FILE", str(tmp_path / "key"))
    lake.weft("backup", "init", tmp_path / "repository")
    lake.weft("backup", "create", tmp_path / "repository")
    destroy(lake, origin)

    env = lake.env | {f"WEFT_{name}": os.environ[f"EMPTY_{name}"] for name in ("CONNECT", "CREDENTIAL")}
    weft("backup", "restore", tmp_path / "repository", env=env)
    with Lake(site="EMPTY") as restored:
        check(restored, origin)


@pytest.mark.skipif("TRINO" not in os.environ, reason="needs the engines")
def test_deletes_of_spark_and_duckdb_hold_in_copies(lake, engines):
    name, _ = lake.warehouse()
    writers = {"duckdb": "CREATE TABLE {} (n BIGINT)"}
    for version, kind in ((2, "parquet"), (2, "avro"), (3, "parquet")):
        properties = (
            f"'format-version'='{version}', 'write.delete.mode'='merge-on-read', 'write.format.default'='{kind}'"
        )
        writers[f"spark_{version}_{kind}"] = f"CREATE TABLE {{}} (n BIGINT) TBLPROPERTIES ({properties})"

    for writer, sql in writers.items():
        # All rows go into one file.
        values = "VALUES (1), (2), (3), (4)" if writer == "duckdb" else "SELECT id FROM range(1, 5, 1, 1)"
        for each in (sql, "INSERT INTO {} " + values, "DELETE FROM {} WHERE n = 1"):
            engines[writer.split("_")[0]].run(lake, name, ("sales", writer), each)

    copy = clone(lake, name)
    for writer in writers:
        lake.catalog(name).purge_table(("sales", writer))
        for warehouse in (copy, f"{name}@{copy}"):
            for reader in ["spark"] if writer.endswith("avro") else ["spark", "duckdb"]:
                found = engines[reader].run(lake, warehouse, ("sales", writer), "SELECT n FROM {} ORDER BY n")
                assert [row[0] for row in found] == KEPT, (writer, warehouse, reader)
            if not writer.endswith("avro"):
                assert numbers(lake.catalog(warehouse).load_table(("sales", writer))) == KEPT
