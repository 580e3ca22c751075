"""Experiment tracking beside `mlflow server` with SQLite: logging, searching, and the gateway's memory.

Needs mlflow. It starts its own cluster, gateway and server on loopback, in a temporary directory.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import random
import re
import shutil
import signal
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

CLIENTS = 16
MIB = 1 << 20


@dataclass
class Server:
    url: str
    login: str = ""


class Client:
    """One keep-alive connection. MLflow's own client would take more time than the servers."""

    def __init__(self, server: Server) -> None:
        url = urlsplit(server.url)
        self.connection = http.client.HTTPConnection(url.netloc, timeout=300)
        self.prefix = f"{url.path}/api/2.0"
        self.headers = {"Authorization": f"Basic {base64.b64encode(server.login.encode()).decode()}"}

    def send(self, method: str, path: str, body: Any, headers: dict[str, str]) -> http.client.HTTPResponse:
        self.connection.request(method, f"{self.prefix}/{path}", body, self.headers | headers)
        reply = self.connection.getresponse()
        assert reply.status == 200, (path, reply.status, reply.read())
        return reply

    def post(self, call: str, **fields: Any) -> Any:
        body = json.dumps(fields).encode()
        return json.load(self.send("POST", f"mlflow/{call}", body, {"Content-Type": "application/json"}))

    def new_experiment(self) -> str:
        return str(self.post("experiments/create", name=uuid.uuid4().hex)["experiment_id"])

    def new_run(self, experiment: str, number: int = 0) -> Any:
        created = self.post("runs/create", experiment_id=experiment, run_name=f"r{number}", start_time=number)
        return created["run"]["info"]


def points(number: int) -> list[dict[str, Any]]:
    rng = random.Random(number)
    return [{"key": f"m{n}", "value": rng.random(), "timestamp": 1, "step": number} for n in range(10)]


def params(number: int) -> list[dict[str, Any]]:
    return [{"key": f"p{n}", "value": str(number % (n + 2))} for n in range(10)]


def log_for(server: Server, experiment: str, seconds: float) -> float:
    """Logs batches to a new run, and returns their rate."""
    client = Client(server)
    run = client.new_run(experiment)["run_id"]
    started = time.perf_counter()
    count = 0
    while time.perf_counter() < started + seconds:
        client.post("runs/log-batch", run_id=run, metrics=points(count))
        count += 1
    return count / (time.perf_counter() - started)


def log_rate(server: Server, seconds: float) -> float:
    experiment = Client(server).new_experiment()
    with ProcessPoolExecutor(CLIENTS) as pool:
        return sum(pool.map(log_for, [server] * CLIENTS, [experiment] * CLIENTS, [seconds] * CLIENTS))


def fill_weft(server: Server, runs: int) -> str:
    experiment = Client(server).new_experiment()

    def fill(first: int) -> None:
        client = Client(server)
        for number in range(first, runs, CLIENTS):
            run = client.new_run(experiment, number)["run_id"]
            client.post("runs/log-batch", run_id=run, metrics=points(number), params=params(number))
            client.post("runs/update", run_id=run, status="FINISHED", end_time=number)

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(fill, range(CLIENTS)))
    return experiment


def fill_sqlite(server: Server, database: Path, runs: int) -> str:
    """Inserts the same runs directly: through the server, that would take many minutes."""
    experiment = Client(server).new_experiment()
    with contextlib.closing(sqlite3.connect(database)) as db, db:

        def insert(table: str, rows: list[dict[str, Any]], **common: Any) -> None:
            columns = [*rows[0], *common]
            statement = f"INSERT INTO {table} ({', '.join(columns)}) VALUES ({', '.join('?' * len(columns))})"
            db.executemany(statement, [(*row.values(), *common.values()) for row in rows])

        for number in range(runs):
            run = uuid.uuid4().hex
            info = {"name": f"r{number}", "user_id": "", "start_time": number, "end_time": number, "status": "FINISHED"}
            place = {"experiment_id": experiment, "artifact_uri": f"mlflow-artifacts:/{experiment}/{run}/artifacts"}
            insert("runs", [info | place], run_uuid=run, lifecycle_stage="active")
            insert("tags", [{"key": "mlflow.runName", "value": f"r{number}"}], run_uuid=run)
            insert("params", params(number), run_uuid=run)
            for table in "metrics", "latest_metrics":
                insert(table, points(number), run_uuid=run, is_nan=False)
    return experiment


def search(server: Server, experiment: str) -> tuple[float, float, list[str]]:
    """The seconds of the first search, the median of later ones, and the names found."""
    query = {"filter": "metrics.m0 > 0.5 AND params.p0 = '1'", "order_by": ["metrics.m1 DESC"], "max_results": 100}
    client = Client(server)
    seconds = []
    for _ in range(8):
        started = time.perf_counter()
        found = client.post("runs/search", experiment_ids=[experiment], **query)["runs"]
        seconds.append(time.perf_counter() - started)
    return seconds[0], statistics.median(seconds[1:]), [run["info"]["run_name"] for run in found]


def move_artifact(server: Server, mib: int) -> str:
    client = Client(server)
    path = f"mlflow-artifacts/artifacts{urlsplit(client.new_run('0')['artifact_uri']).path}/large"
    block = os.urandom(MIB)

    started = time.perf_counter()
    client.send("PUT", path, (block for _ in range(mib)), {"Content-Length": str(mib * MIB)}).read()
    uploaded = time.perf_counter()
    reply = client.send("GET", path, None, {})
    assert all(reply.read(MIB) == block for _ in range(mib))
    return f"up at {mib / (uploaded - started):.0f} MiB/s, down at {mib / (time.perf_counter() - uploaded):.0f} MiB/s"


@contextlib.contextmanager
def started(*command: Any, **options: Any) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(list(map(str, command)), text=True, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


class Weft:
    def __init__(self, stack: contextlib.ExitStack, binary: Path, directory: Path) -> None:
        self.stack = stack
        self.binary = binary
        self.directory = directory

        command = ("dev", "--tls", "--port", "0", "--dir", directory)
        cluster = stack.enter_context(started(binary, *command, stdout=subprocess.PIPE))
        assert cluster.stdout
        address = next(line for line in cluster.stdout if "WEFT_CONNECT=" in line).split("=")[1].strip()
        self.env = os.environ | {"WEFT_CONNECT": address, "WEFT_CREDENTIAL": str(directory / "credential")}
        self.admin = self.new_login()

    def run(self, *args: Any) -> bytes:
        return subprocess.check_output([self.binary, *map(str, args)], env=self.env)

    def new_login(self, *args: str) -> str:
        return "{access_key}:{secret_key}".format(**json.loads(self.run("key", "create", "--json", *args)))

    def new_user(self, number: int) -> str:
        name = f"user{number}"
        self.run("user", "add", name, "--uids", os.getuid(), "--gids", os.getgid(), "--out", self.directory / name)
        return self.new_login("--user", name)

    def new_gateway(self) -> tuple[Server, Callable[[str], None]]:
        """A gateway with empty caches, and a function that prints its peak memory."""
        command = (self.binary, "gateway", "--api", ":0")
        process = self.stack.enter_context(started(*command, env=self.env, stdout=subprocess.PIPE))
        assert process.stdout

        def report(what: str) -> None:
            peak_kib = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[0]
            print(f"gateway, {what}: at most {int(peak_kib) >> 10} MiB")

        return Server(f"{process.stdout.readline().split()[-1]}/mlflow", self.admin), report


def start_stock(stack: contextlib.ExitStack, database: Path) -> Server:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    env = os.environ | {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_MODEL_CATALOG_URI": ""}
    env["MLFLOW_SERVER_ENABLE_JOB_EXECUTION"] = "false"
    command = (sys.executable, "-m", "mlflow", "server", f"--port={port}", f"--backend-store-uri=sqlite:///{database}")
    log = stack.enter_context(database.with_suffix(".log").open("w+"))
    process = stack.enter_context(started(*command, env=env, cwd=database.parent, stdout=log, stderr=log))

    # The port is open long before all four workers are.
    while (said := database.with_suffix(".log").read_text()).count("Application startup complete") < 4:
        assert process.poll() is None, said
        time.sleep(0.2)
    return Server(f"http://127.0.0.1:{port}")


def compare(weft: Weft, database: Path, seconds: float, runs: int) -> None:
    ours, report = weft.new_gateway()
    with contextlib.ExitStack() as stack:
        stock = start_stock(stack, database)
        # Each worker opens the database on its first request.
        log_rate(stock, 1)
        stock_rate = log_rate(stock, seconds)
        expected = search(stock, fill_sqlite(stock, database, runs))

    rate = log_rate(ours, seconds)
    figures = f"{rate:.0f}/s, stock {stock_rate:.0f}/s: {rate / stock_rate:.1f} times"
    print(f"log-batch of 10 points from {CLIENTS} clients: {figures}")
    experiment = fill_weft(ours, runs)
    report("logging")

    ours, report = weft.new_gateway()
    found = search(ours, experiment)
    assert found[2] == expected[2]
    for what, own, other in ("first", found[0], expected[0]), ("repeated", found[1], expected[1]):
        figures = f"{own * 1000:.0f} ms, stock {other * 1000:.0f} ms: {other / own:.1f} times"
        print(f"{what} search in {runs} runs: {figures}")
    report("searching")


def search_copies(weft: Weft, runs: int) -> None:
    """Searches copies of one run's files, which are quicker to make than runs. Every one matches."""
    ours, report = weft.new_gateway()
    experiment = fill_weft(ours, 1)
    remote = f"/experiments/{experiment}"
    local = weft.directory.with_name("runs")
    weft.run("get", "-rq", f"{remote}/runs", local)

    [original] = local.iterdir()
    for _ in range(runs - 1):
        copy = local / (original.name[:8] + uuid.uuid4().hex[8:])
        shutil.copytree(original, copy, ignore=shutil.ignore_patterns("artifacts"))
    weft.run("put", "-rq", local, remote)

    for what in "first", "repeated":
        began = time.perf_counter()
        found = Client(ours).post("runs/search", experiment_ids=[experiment], max_results=100)["runs"]
        assert len(found) == min(runs, 100)
        report(f"{what} search in {runs} copies, {time.perf_counter() - began:.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weft", type=Path, required=True, metavar="BINARY")
    parser.add_argument("--seconds", type=float, default=10, help="how long clients log")
    parser.add_argument("--runs", type=int, default=10_000)
    parser.add_argument("--copies", type=int, metavar="RUNS", help="measure only a search in this many runs")
    parser.add_argument("--artifact-mib", type=int, default=2048)
    parser.add_argument("--users", type=int, default=200)
    args = parser.parse_args()

    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        weft = Weft(stack, args.weft.resolve(), directory / "weft")
        if args.copies:
            search_copies(weft, args.copies)
            return

        compare(weft, directory / "mlflow.db", args.seconds, args.runs)

        ours, report = weft.new_gateway()
        report(f"an artifact of {args.artifact_mib} MiB, {move_artifact(ours, args.artifact_mib)}")

        ours, report = weft.new_gateway()
        users = [Server(ours.url, weft.new_user(number)) for number in range(args.users)]
        with ThreadPoolExecutor(args.users) as pool:
            rate = sum(pool.map(lambda user: log_for(user, "0", args.seconds), users))
        report(f"{args.users} active users, {rate:.0f} batches/s")


if __name__ == "__main__":
    main()
