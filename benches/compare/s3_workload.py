"""The S3 workload, with one copy of the data. Requests are signed before the clock starts."""

import html
import json
import os
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from figures import MIB, Setup
from processes import drop_caches, run, servers_cpu_s, start, wait_for
from s3_wire import Account, Connection
from systems import WeftCluster

PORT = 7720
BUCKET = "bench"
IN_FLIGHT = 8
LARGE_OBJECTS = 16
SMALL_OBJECTS = 10_000


def start_minio(setup: Setup) -> Account:
    account = Account(PORT, "bench", os.urandom(16).hex())
    minio = setup.dir / "minio/bin/minio"
    package = next(setup.dir.glob("minio/conda-meta/minio-server-*.json"), None)
    setup.version = "MinIO " + (json.loads(package.read_text())["version"] if package else run(minio, "-v").split()[2])

    os.environ |= {"MINIO_ROOT_USER": account.access_key, "MINIO_ROOT_PASSWORD": account.secret}
    os.environ |= dict.fromkeys(("MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"), "off")
    data = setup.scratch / "data"
    (data / BUCKET).mkdir(parents=True)
    options = ["--quiet", f"--certs-dir={setup.scratch / 'certs'}", f"--address=127.0.0.1:{PORT}"]
    start(setup.scratch / "minio.log", minio, "server", *options, data)
    return account


def start_weft(setup: Setup) -> Account:
    cluster = WeftCluster(setup, nodes=1, hidden=setup.system == "weft-remote")
    cluster.run("volume", "create", BUCKET)
    key = json.loads(cluster.run("key", "create", "--json"))
    cluster.start_gateway(setup.scratch / "gateway.log", "--s3", PORT)
    return Account(PORT, key["access_key"], key["secret_key"])


def per_second(requests: list[tuple[bytes, bytes]], make: Callable[[Connection, bytes, bytes], object]) -> float:
    queue = iter(requests)

    def work(connection: Connection) -> None:
        for head, body in queue:
            make(connection, head, body)

    connections = [Connection(PORT) for _ in range(IN_FLIGHT)]
    started = time.perf_counter()
    with ThreadPoolExecutor(IN_FLIGHT) as pool:
        list(pool.map(work, connections))
    return len(requests) / (time.perf_counter() - started)


def put_and_get(account: Account, prefix: str, bodies: list[bytes]) -> Iterator[tuple[str, float]]:
    """Objects per second of a PUT and a GET, and then of a GET that the page cache cannot serve."""
    objects = {f"/{BUCKET}/{prefix}{number:06}": body for number, body in enumerate(bodies)}
    puts = [(account.sign("PUT", path, len(body)), body) for path, body in objects.items()]
    gets = [(account.sign("GET", path), body) for path, body in objects.items()]

    yield "PUT", per_second(puts, Connection.ask)
    yield "GET", per_second(gets, Connection.expect)

    # Small objects would come from the server's own memory.
    if len(bodies[0]) > MIB:
        drop_caches()
        yield "cold GET", per_second(gets, Connection.expect)


def count_keys(account: Account, prefix: str) -> int:
    connection = Connection(PORT)
    query = {"list-type": "2", "prefix": prefix}
    keys = 0
    while True:
        page = connection.ask(account.sign("GET", f"/{BUCKET}", query=query))
        keys += page.count(b"<Key>")
        token = re.search(rb"<NextContinuationToken>([^<]+)<", page)
        if not token or b"<IsTruncated>true" not in page:
            return keys
        query["continuation-token"] = html.unescape(token[1].decode())


def measure(setup: Setup) -> None:
    account = start_minio(setup) if setup.system == "minio" else start_weft(setup)
    wait_for("the bucket", lambda: count_keys(account, "") == 0)

    if "large" in setup.parts:
        bodies = [os.urandom(64 * MIB)] * LARGE_OBJECTS
        before_s = servers_cpu_s()
        for method, rate in put_and_get(account, "large/", bodies):
            spent_s = servers_cpu_s() - before_s
            before_s += spent_s
            setup.record(f"{method} 64 MiB", rate * 64, "MiB/s", "other")
            setup.record(f"the servers' CPU time for {method}", spent_s * 1024 / (64 * LARGE_OBJECTS), "s/GiB", "cost")

    if "small" in setup.parts:
        for method, rate in put_and_get(account, "small/", [os.urandom(4096) for _ in range(SMALL_OBJECTS)]):
            setup.record(f"{method} 4 KiB", rate, "ops/s", "other")

        started = time.perf_counter()
        keys = count_keys(account, "small/")
        if keys != SMALL_OBJECTS:
            raise RuntimeError(f"{keys} of {SMALL_OBJECTS} keys were listed")
        setup.record("list", keys / (time.perf_counter() - started), "keys/s", "other")
