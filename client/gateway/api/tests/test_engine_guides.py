"""Runs the examples of the guides to Iceberg and to compute engines."""

import json
import os
import pathlib
import re
import subprocess
import sys
import textwrap

import pytest
from conftest import wait_until
from engines import Trino, spark_class_path
from lake import Lake

GUIDES = pathlib.Path(os.environ["GUIDES"])
RECORDS = 20_000
DUCKDB = 'import duckdb, engines\nengines.load_extensions(duckdb.default_connection(), "httpfs", "avro", "iceberg")\n'


@pytest.fixture
def lake():
    """Each guide creates the volume `lake`."""
    with Lake("--kafka", ":0") as lake:
        lake.env |= {
            "AWS_ENDPOINT_URL": lake.s3,
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": lake.key["access_key"],
            "AWS_SECRET_ACCESS_KEY": lake.key["secret_key"],
            "PYICEBERG_CATALOG__WEFT__URI": lake.uri,
            "PYICEBERG_CATALOG__WEFT__TOKEN": lake.token(),
            "PYTHONPATH": os.pathsep.join([os.environ["PYTHONPATH"], os.path.dirname(__file__)]),
        }
        yield lake


def blocks(lake, guide):
    """The language and the code of each example, with the addresses of this gateway."""
    text = (GUIDES / guide).read_text()
    for documented, actual in {
        "/mnt/weft": os.environ["MOUNT"],
        "http://127.0.0.1:7470/iceberg": lake.uri,
        "http://127.0.0.1:7480": lake.s3,
        "127.0.0.1:9092": lake.kafka,
        "=KEY:SECRET": f"={lake.token()}",
        "=KEY": f"={lake.key['access_key']}",
        "=SECRET": f"={lake.key['secret_key']}",
    }.items():
        text = text.replace(documented, actual)
    return re.findall(r"```(\w+)\n(.*?)```", text, re.DOTALL)


def command(path, examples, start=""):
    """One script of the shell and Python examples. Dask's workers import it."""
    as_python = {"python": str, "sh": lambda code: f"subprocess.run(['bash', '-ec', {code!r}], check=True)\n"}
    code = "".join(as_python[language](code) for language, code in examples if language in as_python)
    path.write_text(f"import subprocess\nif __name__ == '__main__':\n{textwrap.indent(start + code, '    ')}")
    return [sys.executable, path]


def test_engines(lake, tmp_path):
    *examples, loader = blocks(lake, "engines.md")
    workers = f"--master local-cluster[2,1,1024] --conf spark.executor.extraClassPath={spark_class_path()}"
    submit = f"{workers} --driver-class-path {spark_class_path()} --conf spark.ui.enabled=false pyspark-shell"
    env = lake.env | {"PYSPARK_SUBMIT_ARGS": submit, "SPARK_SCALA_VERSION": "2.12", "SPARK_WORKER_DIR": str(tmp_path)}
    subprocess.run(command(tmp_path / "guide.py", examples, DUCKDB), env=env, cwd=tmp_path, check=True)

    catalog = lake.catalog("lake")
    trino = Trino(tmp_path)
    try:
        properties = dict(line.split("=", 1) for line in dict(examples)["properties"].splitlines()[1:])
        trino.add_catalog("lake", properties)
        trino.cursor.execute(dict(examples)["sql"]).fetchall()
    finally:
        trino.stop()
    assert catalog.load_table("sales.orders").scan().to_arrow().num_rows == 990

    lake.weft("stream", "create", "sensors", "--partitions", 4)
    records = "".join(json.dumps({"sensor": str(n), "celsius": 1.5}) + "\n" for n in range(RECORDS))
    subprocess.run(["weft", "stream", "produce", "sensors"], input=records, text=True, check=True)

    def loaded():
        if not catalog.table_exists("sales.readings"):
            return []
        return catalog.load_table("sales.readings").scan().to_arrow()["sensor"].to_pylist()

    load = command(tmp_path / "load.py", [loader])
    with subprocess.Popen(load, env=env) as first:
        wait_until(lambda: loaded() or first.poll() is not None)
        first.kill()
    assert 0 < len(loaded()) < RECORDS
    subprocess.run(load, env=env, check=True)
    assert sorted(map(int, loaded())) == list(range(RECORDS))

    lake.weft("volume", "delete", "lake", "--yes", "--now", "--discard-releases")


def test_iceberg(lake, tmp_path):
    subprocess.run(command(tmp_path / "guide.py", blocks(lake, "iceberg.md")), env=lake.env, cwd=tmp_path, check=True)
