"""A published table reads as its source did, with the source gone, or `publish` says why not."""

import base64
import contextlib
import datetime
import json
import os
import pathlib
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from conftest import unique, wait_until, weft
from deltalake import DeltaTable, write_deltalake
from lake import Lake, create, delete_first_row, failure, numbers, rows
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.table import StaticTable

MOUNT = pathlib.Path(os.environ["MOUNT"])


@pytest.fixture(scope="module")
def lake():
    with Lake() as lake:
        yield lake


@pytest.fixture
def volume():
    name = unique()
    weft("volume", "create", name)
    wait_until((MOUNT / name).exists)
    return name


def publish(*args):
    return json.loads(weft("dataset", "publish", *args, "--json"))


def other_catalog(volume):
    catalog = SqlCatalog("other", uri=f"sqlite:///{MOUNT}/{volume}/catalog.db", warehouse=f"file://{MOUNT}/{volume}")
    catalog.create_namespace("old")
    return catalog


def test_a_table_of_another_catalog_is_published_by_its_metadata_file(volume):
    catalog = other_catalog(volume)
    table = create(catalog, 9, name="old.orders")
    table.overwrite(rows(1, 2, 3))
    delete_first_row(table)
    directory = pathlib.Path(table.location().removeprefix("file://"))
    (directory / "README.md").write_text("# Orders")

    current = table.metadata_location.removeprefix("file://")
    assert current in failure("dataset", "publish", directory, f"/{volume}/orders", "--dry-run")
    assert "excluded" in failure("dataset", "publish", current, f"/{volume}/orders", "--exclude", "*.parquet")
    publish(current, f"/{volume}/orders")
    publish(f"weft:/{volume}/orders@1", f"/{volume}/again")
    shutil.rmtree(directory)

    for name in ("orders", "again"):
        version = MOUNT / volume / name / "1"
        assert numbers(StaticTable.from_metadata(str(version))) == [2, 3] and (version / "README.md").exists()
        assert len(list(version.glob("data/*"))) == 2, "the overwritten row is left out"
        weft("dataset", "verify", f"/{volume}/{name}@1")


def test_a_clone_warns_of_other_catalogs_until_their_tables_are_registered(lake, volume):
    table = create(other_catalog(volume), 1, 2, name="old.orders")
    delete_first_row(table)

    def clone(name):
        weft("snapshot", "create", f"{volume}@{name}")
        command = ["weft", "volume", "clone", f"{volume}@{name}", f"{volume}-{name}"]
        return subprocess.run(command, check=True, capture_output=True, text=True).stderr

    assert "Iceberg" in clone("before")
    catalog = lake.catalog(volume)
    catalog.create_namespace("sales")
    catalog.register_table("sales.orders", table.metadata_location.replace(f"file://{MOUNT}", "s3:/"))
    assert "Iceberg" not in clone("after")

    lake.catalog(f"{volume}-after").purge_table("sales.orders")
    assert numbers(catalog.load_table("sales.orders")) == [2]

    weft("mkdir", "-p", f"/{volume}-after/delta/_delta_log")
    weft("mkdir", "-p", f"/{volume}-after/lance/_versions")
    weft("put", __file__, f"/{volume}-after/lance/_versions/1.manifest")
    promoted = subprocess.run(["weft", "volume", "promote", f"{volume}-after"], check=True, capture_output=True)
    assert b'Delta tables at "/delta"' in promoted.stderr
    assert b'Lance tables at "/lance"' in promoted.stderr


def test_publishers_of_a_table_each_get_a_version_that_names_itself(lake):
    name, catalog = lake.warehouse()
    create(catalog, 1)
    with ThreadPoolExecutor() as pool:
        made = list(pool.map(lambda _: publish(f"weft:/{name}/sales", f"/{name}/sets/all"), range(4)))

    assert sorted(each["version"] for each in made) == [1, 2, 3, 4]
    for version in range(1, 5):
        table = catalog.load_table((f"@{version}", "sets/all/orders"))
        assert table.metadata_location == f"s3://{name}/sets/all/{version}/orders/metadata/v1.metadata.json"
        assert numbers(table) == [1]
    assert weft("dataset", "path", f"/{name}/sets/all@latest", "--s3") == f"s3://{name}/sets/all/4\n"
    assert json.loads(weft("snapshot", "list", name, "--json")) == []


def test_a_path_means_the_table_with_that_name(lake, tmp_path):
    name, catalog = lake.warehouse()
    create(catalog, 1)
    create(catalog, 2, name="sales.rebuilt")
    catalog.rename_table("sales.orders", "sales.old")
    catalog.rename_table("sales.rebuilt", "sales.orders")
    wait_until((MOUNT / name / "sales/.iceberg").exists)
    shutil.copytree(MOUNT / name / "sales", tmp_path / "sales")

    for source in (f"weft:/{name}/sales/orders", MOUNT / name / "sales/orders", tmp_path / "sales/orders"):
        assert "sales/rebuilt" in publish(source, f"/{name}/one")["warnings"][0]
        assert numbers(catalog.load_table(("@latest", "one"))) == [2]

    (tmp_path / "f").write_text("f")
    made = publish(tmp_path / "f", f"/{name}/made", "--input", f"/{name}/sales/orders")
    assert made["inputs"][0]["path"] == f"/{name}/sales/rebuilt"


def test_a_namespace_is_published_with_the_tables_that_it_has(lake):
    name, catalog = lake.warehouse()
    catalog.create_namespace("attic")
    for number, table in enumerate(["rebuilt", "dropped", "moved", "_spark_metadata"]):
        create(catalog, number, name=f"sales.{table}")
    catalog.rename_table("sales.rebuilt", "sales.orders")
    catalog.rename_table("sales.moved", "attic.moved")
    catalog.drop_table("sales.dropped")

    catalog.create_table_transaction("sales.uncommitted", rows().schema).append(rows(9))

    assert len(publish(f"weft:/{name}/sales", f"/{name}/all")["warnings"]) == 3
    assert "/all/1/uncommitted" not in lake.files(name)
    assert not publish(f"weft:/{name}/all@1", f"/{name}/again")["warnings"]
    found = {table[1]: numbers(catalog.load_table(table)) for table in catalog.list_tables("@latest")}
    assert found == {f"{at}/{t}": [n] for at in ("all", "again") for t, n in (("orders", 0), ("_spark_metadata", 3))}
    assert "renamed from another namespace" in failure("dataset", "publish", f"weft:/{name}/attic", f"/{name}/attic2")


def test_a_namespace_is_never_published_with_one_table_in_the_place_of_another(lake):
    name, catalog = lake.warehouse()
    create(catalog, 1)
    create(catalog, 2, name="sales.rebuilt")
    create(catalog, 3, name="sales.eu")
    catalog.rename_table("sales.orders", "sales.old one")
    catalog.rename_table("sales.rebuilt", "sales.orders")
    catalog.drop_table("sales.eu")
    catalog.create_namespace("sales.eu")
    create(catalog, 4, name="sales.eu.kept")

    def published(excluded):
        publish(f"weft:/{name}/sales", f"/{name}/all", "--exclude", excluded)
        return {table[1]: numbers(catalog.load_table(table)) for table in catalog.list_tables("@latest")}

    assert "the wrong one" in failure("dataset", "publish", f"weft:/{name}/sales", f"/{name}/all")
    assert published("old one") == {"all/orders": [2], "all/eu/kept": [4]}
    assert published("orders") == published("orders/**") == {"all/eu/kept": [4]}
    publish(f"weft:/{name}/sales/old one", f"/{name}/old")
    assert numbers(catalog.load_table(("@latest", "old"))) == [1]
    assert "? or #" in failure("dataset", "publish", f"weft:/{name}/sales/orders", f"/{name}/a#b")


def test_a_renamed_table_is_left_out_without_its_name(lake, volume):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1)
    create(catalog, 2, name="staging.t")
    catalog.rename_table("staging.t", "sales.pii")
    catalog.drop_namespace("staging")

    def files(excluded):
        plan = publish(f"weft:/{name}", f"/{volume}/all", "--exclude", excluded, "--dry-run")
        return "\n".join(plan["files"])

    for excluded in ("sales/pii", "pii/", "sales/p*/**", ".iceberg"):
        assert "staging/t/" not in files(excluded) and "sales/orders/" in files(excluded)


def test_a_pattern_holds_for_the_files_of_a_table_by_its_name(lake, volume):
    name, catalog = lake.warehouse()
    catalog.create_namespace("my ns")
    create(catalog, 1, name="my ns.pii")
    catalog.drop_table("my ns.pii")
    table = create(catalog, 2, name="my ns.pii")
    with table.io.new_output(f"{table.location()}/notes.txt").create() as file:
        file.write(b"secret")

    for pattern in ("my ns/pii/data/*.parquet", "my~20ns/pii/data", "**/pii/data/0*"):
        assert "excluded" in failure("dataset", "publish", f"weft:/{name}", f"/{volume}/all", "--exclude", pattern)

    subprocess.run(["weft", "put", "-", f"/{name}/my~20ns/.weftignore"], input=b"/pii/*.txt", check=True)
    assert "notes.txt" not in str(publish(f"weft:/{name}", f"/{volume}/all", "--dry-run")["files"])


def test_a_name_never_falls_back_to_the_directory_of_another_table(lake, volume, tmp_path):
    name, catalog = lake.warehouse()
    catalog.create_namespace("staging")
    create(catalog, 1)
    create(catalog, 2, name="staging.orders")
    catalog.rename_table("sales.orders", "sales.old")
    assert "of the table old" in publish(f"weft:/{name}/sales/orders", f"/{name}/one")["warnings"][0]

    catalog.rename_table("staging.orders", "sales.orders")
    weft("get", "-r", f"/{name}/sales", tmp_path / "sales")
    assert "staging/orders is missing" in failure("dataset", "publish", tmp_path / "sales/orders", f"/{name}/one")

    for source in (f"{tmp_path}/sales/orders/.", f"weft:/{name}/sales/orders/."):
        publish(source, f"/{name}/one")
        assert numbers(catalog.load_table(("@latest", "one"))) == [1]


def test_a_table_of_two_formats_keeps_the_files_of_both(lake):
    name, catalog = lake.warehouse()
    create(catalog, 1)
    wait_until((MOUNT / name / "sales/orders").exists)
    write_deltalake(MOUNT / name / "sales/orders", rows(2))
    publish(f"weft:/{name}/sales/orders", f"/{name}/both")

    assert numbers(catalog.load_table(("@1", "both"))) == [1]
    assert DeltaTable(MOUNT / name / "both/1").to_pyarrow_table() == rows(2)


def test_a_version_in_a_clone_says_that_its_directory_reads_the_origin(lake):
    name, catalog = lake.warehouse()
    create(catalog, 1)
    publish(f"weft:/{name}/sales/orders", f"/{name}/one")
    weft("snapshot", "create", f"{name}@then")
    weft("volume", "clone", f"{name}@then", f"{name}-clone")

    assert "points outside" in failure("dataset", "verify", f"/{name}-clone/one@1")
    assert "through the catalog" in failure("dataset", "path", f"/{name}-clone/one@1")
    publish(f"weft:/{name}-clone/one@1", f"/{name}-clone/one")
    weft("dataset", "verify", f"/{name}-clone/one@2")


def test_after_a_rollback_s3_keeps_even_the_young_files_that_a_table_needs(lake):
    name, catalog = lake.warehouse()
    table = create(catalog, 1)
    (task,) = table.scan().plan_files()
    weft("snapshot", "create", f"{name}@before")
    table.overwrite(rows(2))
    weft("snapshot", "rollback", f"{name}@before")

    with pytest.raises(OSError, match="needs this file"):
        table.io.delete(task.file.file_path)
    assert numbers(catalog.load_table("sales.orders")) == [1]


def test_s3_deletes_only_the_old_files_that_a_table_does_not_need(lake):
    name, catalog = lake.warehouse()
    table = create(catalog, 1)
    directory = MOUNT / name / "sales/orders"
    wait_until(directory.exists)
    (directory / "data/orphan.parquet").write_text("")
    files = [path for path in directory.parent.rglob("*") if path.is_file()]

    def sweep():
        for path in files:
            with contextlib.suppress(OSError):
                table.io.delete(f"s3:/{str(path).removeprefix(str(MOUNT))}")

    for path in files:
        os.utime(path, (0, 0))
    sweep()
    assert numbers(catalog.load_table("sales.orders")) == [1] and "orphan" not in lake.files(name)

    table.transaction().set_properties(uncached="true").commit_transaction()
    manifest = next(directory.glob("metadata/*-m0.avro"))
    manifest.rename(directory / "aside")
    sweep()
    (directory / "aside").rename(manifest)
    sweep()
    assert numbers(catalog.load_table("sales.orders")) == [1], "a missing manifest may name any file"

    files.append(MOUNT / table.metadata_location.removeprefix("s3://"))
    table.transaction().set_properties(uncached="again").commit_transaction()
    files.append(MOUNT / table.metadata_location.removeprefix("s3://"))
    with table.io.new_output(table.metadata_location).create(overwrite=True) as file:
        file.write(b"damaged")
    sweep()
    assert ".parquet" in lake.files(name), "a table that cannot be read may need any file"

    catalog.drop_table("sales.orders")
    sweep()
    assert ".parquet" not in lake.files(name)

    # As Spark's purge leaves it.
    catalog.create_namespace_if_not_exists("sales")
    (directory / "data/k=1").mkdir(parents=True, exist_ok=True)
    assert create(catalog).location() == table.location()


def test_a_delta_table_is_refused_without_a_file_that_it_needs(volume, tmp_path):
    for mode, key in (("append", "gone"), ("overwrite", "a b"), ("append", "c")):
        write_deltalake(tmp_path, rows(1).append_column("k", [[key]]), mode=mode, partition_by=["k"])
        if mode == "overwrite":
            DeltaTable(tmp_path).create_checkpoint()

    publish(tmp_path, f"/{volume}/d", "--exclude", "k=gone")
    for needed in ("k=a*", "k=c", "*.json", "*.checkpoint.parquet"):
        assert "excluded" in failure("dataset", "publish", tmp_path, f"/{volume}/d", "--exclude", needed)


def test_a_delta_table_is_published_under_its_writer(volume):
    path = MOUNT / volume / "orders"
    write_deltalake(path, rows(*range(20_000)))
    stop = threading.Event()

    def write():
        while not stop.is_set():
            write_deltalake(path, rows(-1), mode="append")

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            made = [publish(source, f"/{volume}/sets") for source in (path, f"weft:/{volume}/orders")]
        finally:
            stop.set()
        writer.result()

    for release in made:
        table = DeltaTable(MOUNT / volume / "sets" / str(release["version"]))
        assert table.to_pyarrow_table().num_rows == 20_000 + table.version()
        assert release["inputs"] == [] and release["uploaded_bytes"] < release["size"] - 20_000
    assert json.loads(weft("snapshot", "list", volume, "--json")) == []


def test_delta_travels_to_the_same_version(volume, tmp_path):
    source = tmp_path / "orders"
    for day in range(3):
        write_deltalake(source, rows(day), mode="append")
        os.utime(source / f"_delta_log/{day:020}.json", (0, (1 + day) * 86_400))
    publish(source, f"/{volume}/orders")
    weft("dataset", "get", f"/{volume}/orders@1", tmp_path / "copy")

    for path in (source, MOUNT / volume / "orders/1", tmp_path / "copy"):
        table = DeltaTable(path)
        table.load_as_version(datetime.datetime.fromtimestamp(2.5 * 86_400, datetime.UTC))
        assert table.version() == 1

    (source / f"_delta_log/{3:020}.json").write_text(json.dumps({"add": {"path": "s3://lake/other/part.parquet"}}))
    assert "shallow clone" in failure("dataset", "publish", source, f"/{volume}/orders")


def test_the_output_of_a_stream_has_its_committed_files_and_no_log(volume):
    out = MOUNT / volume / "events"
    (out / "_spark_metadata").mkdir(parents=True)
    (out / "city=New York").mkdir()
    batches = {"0": [0], "1.compact": [0, 1], "2": [2]}
    for part in range(4):
        (out / f"city=New York/part-{part}.json").write_text("{}")
    for batch, parts in batches.items():
        lines = [json.dumps({"path": f"file://{out}/city=New%20York/part-{n}.json", "action": "add"}) for n in parts]
        (out / "_spark_metadata" / batch).write_text("\n".join(["v1", *lines]))

    assert "1 files" in publish(out, f"/{volume}/sets")["warnings"][0]
    version = MOUNT / volume / "sets/1"
    assert sorted(path.name for path in version.rglob("*")) == ["city=New York", *(f"part-{n}.json" for n in range(3))]

    (out / "city=New York/part-1.json").unlink()
    assert "part-1.json is missing" in failure("dataset", "publish", out, f"/{volume}/sets")


def test_verify_reports_a_table_that_points_outside_its_version(lake, volume):
    """A commit through the Hub takes files as they are, as `publish` of Weft 0.2 did."""
    table = create(other_catalog(volume), 1, name="old.orders")
    directory = pathlib.Path(table.location().removeprefix("file://"))
    lines = [{"key": "header", "value": {"summary": "as it is"}}]
    for path in filter(pathlib.Path.is_file, directory.rglob("*")):
        content = base64.b64encode(path.read_bytes()).decode()
        lines.append(
            {
                "key": "file",
                "value": {"path": str(path.relative_to(directory)), "content": content, "encoding": "base64"},
            }
        )

    hub = requests.Session()
    hub.headers["authorization"] = f"Bearer {lake.token()}"
    api = lake.uri.replace("/iceberg", "/hub/api")
    hub.post(f"{api}/repos/create", json={"name": volume, "organization": "t", "type": "dataset"}).raise_for_status()
    hub.post(f"{api}/datasets/t/{volume}/commit/main", data="\n".join(map(json.dumps, lines))).raise_for_status()

    said = failure("dataset", "verify", f"/datasets/t/{volume}@1")
    assert "points outside" in said and "publish it again" in said
    publish(
        f"weft:/datasets/t/{volume}/1/metadata/{pathlib.Path(table.metadata_location).name}", f"/datasets/t/{volume}"
    )
    weft("dataset", "verify", f"/datasets/t/{volume}@2")
