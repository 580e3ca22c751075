"""Iceberg on Weft: `commits` and `tpch` beside MinIO, and the first load of a `clone` as its table grows.

Needs `weft` and `minio` on the path, and the packages of client/gateway/api/tests/requirements-iceberg.txt.
`tpch` also needs duckdb, and duckdb-extension-httpfs, -avro, -iceberg and -tpch. All servers run on loopback, in a
temporary directory.
"""

import contextlib
import importlib.util
import json
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.fs
import requests
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.manifest import DataFile, DataFileContent, FileFormat
from pyiceberg.typedef import Record

COMMITS = 100
FILES_PER_COMMIT = 2_000
TABLES = ("customer", "lineitem", "nation", "orders", "part", "partsupp", "region", "supplier")


def weft(*args: str, stdin: str = "") -> str:
    return subprocess.run(["weft", *args], input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def seconds(work: Callable[..., object], *args: object) -> float:
    started = time.perf_counter()
    work(*args)
    return time.perf_counter() - started


@contextlib.contextmanager
def server(command: list[str], is_ready: Callable[[], bool]) -> Iterator[int]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            while not is_ready():
                assert process.poll() is None, command
                time.sleep(0.2)
            yield process.pid
        finally:
            process.terminate()


def answers(url: str) -> bool:
    with contextlib.suppress(requests.ConnectionError):
        return bool(requests.get(url, timeout=10).ok)
    return False


class Weft:
    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        port = free_port()
        os.environ["WEFT_CONNECT"] = f"127.0.0.1:{port}"
        node = ["weft", "dev", "--nodes", "1", "--dir", str(directory / "weft"), "--port", str(port)]
        stack.enter_context(server(node, lambda: subprocess.run(["weft", "ls"], capture_output=True).returncode == 0))
        self.token = "{access_key}:{secret_key}".format_map(json.loads(weft("key", "create", "--json")))

        s3, api = free_port(), free_port()
        gateway = ["weft", "gateway", "--s3", f":{s3}", "--api", f":{api}"]
        self.pid = stack.enter_context(server(gateway, lambda: answers(f"http://127.0.0.1:{api}/.weft/health")))
        self.uri = f"http://127.0.0.1:{api}/iceberg"

    def catalog(self, warehouse: str) -> Any:
        weft("volume", "create", warehouse)
        catalog = RestCatalog("weft", uri=self.uri, token=self.token, warehouse=warehouse)
        catalog.create_namespace("bench")
        return catalog

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.pid}/stat").read_text().split()
        return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def minio_catalog(stack: contextlib.ExitStack, directory: Path) -> Any:
    address, key = f"127.0.0.1:{free_port()}", "benchmark"
    os.environ.update(MINIO_ROOT_USER=key, MINIO_ROOT_PASSWORD=key, MINIO_BROWSER="off", MINIO_UPDATE="off")
    command = ["minio", "server", "--address", address, "--certs-dir", str(directory), str(directory / "minio")]
    stack.enter_context(server(command, lambda: answers(f"http://{address}/minio/health/cluster")))

    login = {"access_key": key, "secret_key": key, "region": "us-east-1", "endpoint_override": f"http://{address}"}
    pyarrow.fs.S3FileSystem(**login, allow_bucket_creation=True).create_dir("lake")
    storage = {"s3.access-key-id": key, "s3.secret-access-key": key, "s3.region": "us-east-1"}
    storage["s3.endpoint"] = f"http://{address}"
    catalog = SqlCatalog("minio", uri=f"sqlite:///{directory}/catalog.db", warehouse="s3://lake", **storage)
    catalog.create_namespace("bench")
    return catalog


def commits(ours: Weft, theirs: Any) -> None:
    rows = pa.table({"n": range(100)})
    tables = [catalog.create_table("bench.commits", rows.schema) for catalog in (ours.catalog("commits"), theirs)]
    pairs = [[seconds(table.append, rows) for table in tables] for _ in range(COMMITS)]
    here, there = (statistics.median(times) * 1000 for times in zip(*pairs, strict=True))
    print(f"append: {here:.1f} ms; {there:.1f} ms with SQLite on MinIO: {there / here:.2f} times as fast")


def fill(table: Any, count: int) -> None:
    """Adds files with the statistics of ten columns. They are documents, since those are created in batches."""
    data = f"{table.location()}/data"
    weft("table", "create", data.removeprefix("s3:/"))
    documents = "".join(f'{{"id": "{nth:06}"}}\n' for nth in range(count))
    weft("table", "import", data.removeprefix("s3:/"), "-", "--key", "id", stdin=documents)

    for first in range(0, count, FILES_PER_COMMIT):
        with table.transaction() as transaction, transaction.update_snapshot().fast_append() as append:
            for nth in range(first, first + FILES_PER_COMMIT):
                counts, bounds = dict.fromkeys(range(1, 11), nth), dict.fromkeys(range(1, 11), nth.to_bytes(8))
                file = DataFile.from_args(
                    content=DataFileContent.DATA,
                    file_path=f"{data}/{nth:06}.json",
                    file_format=FileFormat.PARQUET,
                    partition=Record(),
                    record_count=1,
                    file_size_in_bytes=1,
                    **dict.fromkeys(("column_sizes", "value_counts", "null_value_counts"), counts),
                    **dict.fromkeys(("lower_bounds", "upper_bounds"), bounds),
                )
                append.append_data_file(file)


def clone(ours: Weft, _: Any) -> None:
    schema = pa.schema({f"c{nth}": pa.int64() for nth in range(10)})
    times: dict[int, list[tuple[float, float]]] = {10_000: [], 100_000: []}
    for count in times:
        fill(ours.catalog(f"files-{count}").create_table("bench.files", schema), count)
        weft("snapshot", "create", f"files-{count}@full")

    for turn in range(3):
        for count, taken in times.items():
            weft("volume", "clone", f"files-{count}@full", f"clone-{count}-{turn}")
            catalog = RestCatalog("weft", uri=ours.uri, token=ours.token, warehouse=f"clone-{count}-{turn}")
            before = ours.cpu_seconds()
            taken.append((seconds(catalog.load_table, "bench.files"), ours.cpu_seconds() - before))

    for nth, what in enumerate(("first load", "the gateway's CPU time")):
        few, many = (statistics.median(each[nth] for each in taken) for taken in times.values())
        print(f"{what}: {few:.2f} s at 10,000 files, {many:.2f} s at 100,000: {many / few:.1f} times")
    peak_kib = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{ours.pid}/status").read_text())[0]
    print(f"the gateway: at most {int(peak_kib) >> 10} MiB")


def connect_duckdb(*extensions: str) -> Any:
    import duckdb

    connection = duckdb.connect(config={"autoinstall_known_extensions": False, "enable_external_file_cache": False})
    for name in extensions:
        spec = importlib.util.find_spec(f"duckdb_extension_{name}")
        assert spec and spec.origin, f"install duckdb-extension-{name}"
        connection.load_extension(str(next(Path(spec.origin).parent.glob("extensions/*/*.duckdb_extension"))))
    return connection


def tpch(ours: Weft, theirs: Any) -> None:
    """Both read by the URL of the metadata, since DuckDB has no SQLite catalog."""
    source = connect_duckdb("tpch")
    source.execute("CALL dbgen(sf = 1)")
    queries = [query for (query,) in source.execute("SELECT query FROM tpch_queries()").fetchall()]

    readers = []
    for catalog in (ours.catalog("tpch"), theirs):
        reader = connect_duckdb("httpfs", "avro", "iceberg")
        for name in TABLES:
            rows = source.execute(f"FROM {name}").to_arrow_table()
            table = catalog.create_table(f"bench.{name}", rows.schema)
            table.append(rows)

            endpoint, key, secret = (
                table.io.properties[f"s3.{it}"] for it in ("endpoint", "access-key-id", "secret-access-key")
            )
            login = f"ENDPOINT '{endpoint.removeprefix('http://')}', KEY_ID '{key}', SECRET '{secret}'"
            reader.execute(
                f"CREATE OR REPLACE SECRET (TYPE s3, {login}, REGION 'us-east-1', URL_STYLE 'path', USE_SSL false)"
            )
            reader.execute(f"CREATE VIEW {name} AS FROM iceberg_scan('{table.metadata_location}')")
        readers.append(reader)

    def run() -> list[float]:
        pairs = [
            [seconds(lambda it, sql: it.execute(sql).fetchall(), reader, query) for reader in readers]
            for query in queries
        ]
        return [sum(times) for times in zip(*pairs, strict=True)]

    here, there = (statistics.median(times) for times in zip(*(run() for _ in range(3)), strict=True))
    print(f"TPC-H: {here:.1f} s; {there:.1f} s on MinIO: {there / here:.2f} times as fast")


def main() -> None:
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    benchmarks = {each.__name__: each for each in (commits, clone, tpch)}
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        ours, theirs = Weft(stack, Path(directory)), minio_catalog(stack, Path(directory))
        for name in sys.argv[1:] or benchmarks:
            benchmarks[name](ours, theirs)


if __name__ == "__main__":
    main()
