"""Data tools with their default settings, and tables with writers on both sides."""

import os
import subprocess
import sys
from pathlib import Path

import deltalake
import lance
import pyarrow
import pyarrow.dataset
import pytest
from conftest import keys


@pytest.fixture(autouse=True)
def environment(gateway, key, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", gateway.url)
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key["access_key"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key["secret_key"])
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")


def test_the_guide_runs(tmp_path):
    subprocess.run([sys.executable, "-c", os.environ["GUIDE"]], check=True, cwd=tmp_path)
    assert Path(os.environ["A"], "lake/notes/hello.txt").read_bytes() == b"hello"


def test_pyarrow_and_polars_share_a_dataset(bucket, mounted):
    import polars

    table = pyarrow.table({"day": [n % 3 for n in range(3_000_000)], "n": range(3_000_000)})
    pyarrow.dataset.write_dataset(
        table, f"s3://{bucket}/d", format="parquet", partitioning=["day"], partitioning_flavor="hive"
    )
    polars.scan_parquet(f"s3://{bucket}/d/", hive_partitioning=True).sort("n").sink_parquet(
        f"s3://{bucket}/all.parquet"
    )
    for source in (f"s3://{bucket}/all.parquet", mounted / "all.parquet"):
        assert pyarrow.dataset.dataset(source).to_table()["n"].equals(table["n"])


def test_mlflow_stores_artifacts(bucket, tmp_path, mounted):
    from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository

    (tmp_path / "model/data").mkdir(parents=True)
    (tmp_path / "model/data/weights").write_bytes(data := os.urandom(20 << 20))
    store = get_artifact_repository(f"s3://{bucket}/run")
    store.log_artifacts(str(tmp_path / "model"), "model")
    assert [(each.path, each.is_dir) for each in store.list_artifacts("model")] == [("model/data", True)]
    assert Path(store.download_artifacts("model"), "data/weights").read_bytes() == data
    store.delete_artifacts("model")
    assert not (mounted / "run").exists()


def test_rclone_syncs_and_checks(s3, bucket, tmp_path, mounted):
    def rclone(*args):
        options = ["--config", os.devnull, "--s3-provider", "Other", "--s3-env-auth", "--s3-upload-cutoff", "6M"]
        options += ["--s3-endpoint", os.environ["AWS_ENDPOINT_URL"], "--s3-region", "us-east-1"]
        environment = {name: value for name, value in os.environ.items() if name != "AWS_CA_BUNDLE"}
        subprocess.run(["rclone", *options, *args], check=True, env=environment)

    for n in range(60):
        (tmp_path / f"d{n % 7}").mkdir(exist_ok=True)
        (tmp_path / f"d{n % 7}/é {n}").write_bytes(os.urandom(n**4))
    rclone("sync", tmp_path, f":s3:{bucket}")
    (tmp_path / "d1/é 1").unlink()
    (tmp_path / "d2/é 2").write_bytes(b"changed")
    os.utime(tmp_path / "d3/é 3", (1, 1))
    rclone("sync", tmp_path, f":s3:{bucket}")
    (mounted / "d2/é 2").write_bytes(b"changed")
    rclone("check", tmp_path, f":s3:{bucket}")
    rclone("check", "--download", tmp_path, f":s3:{bucket}")
    assert len(keys(s3, bucket)) == 59


WRITER = """
import sys, pyarrow
kind, path, who, count = sys.argv[1:]
for n in range(int(count)):
    row = pyarrow.table({"row": [f"{who}-{n}"]})
    if kind == "delta":
        from deltalake import CommitProperties, write_deltalake
        write_deltalake(path, row, mode="append", commit_properties=CommitProperties(max_commit_retries=1000))
    else:
        import lance
        lance.write_dataset(row, path, mode="append")
"""


@pytest.mark.parametrize("kind", ["delta", "lance"])
def test_writers_on_mounts_and_gateways_share_a_table(kind, bucket, gateway, second_gateway):
    def writer(who, path, through, count):
        command = [sys.executable, "-c", WRITER, kind, path, str(who), str(count)]
        return subprocess.Popen(command, env=os.environ | {"AWS_ENDPOINT_URL": through.url})

    paths = [f"{os.environ['A']}/{bucket}/t", f"{os.environ['B']}/{bucket}/t", f"s3://{bucket}/t", f"s3://{bucket}/t"]
    assert writer("first", paths[2], gateway, 1).wait() == 0
    writers = [writer(who, path, (gateway, second_gateway)[who % 2], 25) for who, path in enumerate(paths)]
    assert [each.wait() for each in writers] == [0] * 4
    for path in paths[1:3]:
        if kind == "delta":
            table = deltalake.DeltaTable(path)
            commits, rows = table.version(), table.to_pyarrow_table()
        else:
            table = lance.dataset(path)
            commits, rows = table.version - 1, table.to_table()
        assert commits == 100
        assert sorted(rows["row"].to_pylist()) == sorted(
            ["first-0"] + [f"{w}-{n}" for w in range(4) for n in range(25)]
        )
