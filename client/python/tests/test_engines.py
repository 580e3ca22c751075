import gc
import os

import dask.dataframe as dd
import datasets
import duckdb
import fsspec
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.dataset as ds
import pytest
from dask.distributed import Client, LocalCluster


@pytest.fixture
def frame():
    return pd.DataFrame({"n": range(1000), "part": [n % 4 for n in range(1000)]})


TOTAL = sum(range(1000))


def test_pandas(client, root, frame):
    frame.to_parquet(f"weft://{root}/out/data.parquet")
    frame.to_csv(f"weft://{root}/data.csv.gz", index=False)
    client.datasets.publish(f"weft://{root}/out", f"{root}/sales")
    pd.testing.assert_frame_equal(pd.read_parquet(f"weft://{root}/sales/@latest/data.parquet"), frame)
    pd.testing.assert_frame_equal(pd.read_csv(f"weft://{root}/data.csv.gz"), frame)


@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz", "a.csv.zip"])
def test_a_writer_of_pandas_that_fails_stores_nothing(client, root, name):
    with pytest.raises(UnicodeEncodeError):
        pd.DataFrame({"city": ["Bern", "Z\u00fcrich"]}).to_csv(f"weft://{root}/{name}", encoding="ascii", chunksize=1)
    assert client.fs.ls(root) == []


@pytest.mark.parametrize(("value", "compression"), [({}, "snappy"), (1, "zst")])
def test_a_parquet_writer_that_cannot_start_keeps_the_previous_file(client, root, value, compression):
    client.fs.pipe(f"{root}/a", b"old")
    with pytest.raises(pa.ArrowException):
        pd.DataFrame({"a": [value]}).to_parquet(f"weft://{root}/a", compression=compression)
    gc.collect()
    assert client.fs.cat(f"{root}/a") == b"old"

    pd.DataFrame().to_csv(f"weft://{root}/a", header=False)
    assert client.fs.cat(f"{root}/a") == b""


def test_pyarrow_datasets(client, root, frame):
    options = {"format": "parquet", "filesystem": client.fs}
    ds.write_dataset(pa.table(frame), root, partitioning=["part"], partitioning_flavor="hive", **options)
    found = ds.dataset(root, partitioning="hive", **options).to_table(filter=ds.field("part") == 1)
    assert found["n"].to_pylist() == list(range(1, 1000, 4))


def test_polars(root, frame):
    with fsspec.open(f"weft://{root}/data.parquet", "wb") as file:
        pl.from_pandas(frame).write_parquet(file)
    with fsspec.open(f"weft://{root}/data.parquet") as file:
        assert pl.read_parquet(file)["n"].sum() == TOTAL


def test_duckdb(client, root):
    db = duckdb.connect(config={"autoinstall_known_extensions": False})
    db.register_filesystem(client.fs)
    query = "SELECT range AS n, range % 4 AS part FROM range(1000)"
    db.execute(f"COPY ({query}) TO 'weft://{root}/parts' (FORMAT parquet, PARTITION_BY part)")
    for _ in range(2):
        db.execute(f"COPY ({query}) TO 'weft://{root}/all.csv'")
    for source in ["parts/*/*.parquet", "all.csv"]:
        assert db.sql(f"SELECT sum(n) FROM 'weft://{root}/{source}'").fetchall() == [(TOTAL,)]


def test_hugging_face_datasets(root, frame, monkeypatch):
    # Offline mode refuses every URL. Without it, `load_dataset` would count its use at a server.
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)
    dataset = datasets.Dataset.from_pandas(frame)
    dataset.save_to_disk(f"weft://{root}/saved")
    assert sum(datasets.load_from_disk(f"weft://{root}/saved")["n"]) == TOTAL
    dataset.to_parquet(f"weft://{root}/data.parquet")
    assert sum(datasets.load_dataset("parquet", data_files=f"weft://{root}/data.parquet")["train"]["n"]) == TOTAL


def test_dask_with_two_worker_processes(client, root, frame):
    options = {"n_workers": 2, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"}
    with LocalCluster(processes=True, **options) as cluster, Client(cluster):
        dd.from_pandas(frame, npartitions=3).to_parquet(f"weft://{root}/parts", partition_on=["part"])
        assert dd.read_parquet(f"weft://{root}/parts")["n"].sum().compute() == TOTAL
    assert len(client.fs.glob(f"{root}/parts/part=*/*.parquet")) == 12


@pytest.mark.parametrize("way", ["url", "mount", "copy"])
def test_a_published_directory_reads_as_it_did_before(client, root, frame, way):
    frame.to_parquet(f"weft://{root}/parts", partition_cols=["part"])
    client.fs.pipe({f"{root}/docs/{n}.json": b'{"n": %d}' % n for n in range(3)})

    def published(name):
        release = client.datasets.publish(f"weft://{root}/{name}", f"{root}/sets/{name}")
        if way == "copy":
            return str(client.datasets.get(release))
        return release.url if way == "url" else f"{os.environ['MOUNT']}{release.path}/@latest"

    parts, docs = published("parts"), published("docs")
    assert pd.read_parquet(parts)["n"].sum() == TOTAL
    db = duckdb.connect(config={"autoinstall_known_extensions": False})
    db.register_filesystem(client.fs)
    assert db.sql(f"SELECT count(*) FROM read_json('{docs}/*.json')").fetchall() == [(3,)]
    if way != "url":
        assert pl.read_parquet(parts)["n"].sum() == TOTAL
        assert sorted(datasets.load_dataset(docs)["train"]["n"]) == [0, 1, 2]


def test_no_engine_mixes_two_versions_of_an_alias(client, root):
    def publish(version, parts):
        for part in range(parts):
            pd.DataFrame({"version": [version] * 100}).to_parquet(f"weft://{root}/out/part.{part}.parquet")
        client.datasets.publish(f"weft://{root}/out", f"{root}/sales")

    url = f"weft://{root}/sales/@latest"
    publish(1, 2)
    with LocalCluster(n_workers=2, host="127.0.0.1", dashboard_address=None) as workers, Client(workers):
        arrow, dask = ds.dataset(f"{root}/sales/@latest", filesystem=fsspec.filesystem("weft")), dd.read_parquet(url)
        assert arrow.to_table().num_rows == len(dask.compute()) == 200

        publish(2, 4)
        assert len(pd.read_parquet(url)) == len(dd.read_parquet(url).compute()) == 400
        for read in (arrow.to_table, dask.compute):
            with pytest.raises(OSError, match="has moved"):
                read()
