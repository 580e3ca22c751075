"""The row about downloads through a gateway that is 10 ms from its node."""

import json
import os
import sys
import time
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit

from .cluster import PORTS, Bench, Cluster, Figures
from .s3 import Account, Connection

ROUND_TRIP_S = 0.01
PAIRS = 5


def download(bench: Bench) -> Figures:
    relay = next(PORTS)
    # The node takes the next port.
    command = [sys.executable, Path(__file__).with_name("relay.py"), relay, relay + 2, str(ROUND_TRIP_S / 2)]
    bench.spawn(bench.dir / "relay.log", {}, *map(str, command))
    cluster = Cluster(bench, "download", f'advertise = "127.0.0.1:{relay}"')

    s3_port = next(PORTS)
    api_port = next(PORTS)
    key = cluster.json("key create")
    cluster.spawn_client("gateway", "gateway", "--s3", f"127.0.0.1:{s3_port}", "--api", f"127.0.0.1:{api_port}")
    cluster.wait_for("the gateway", lambda: Connection(api_port))

    content = os.urandom(1 << 20) * bench.scaled(256, least=2)
    token = f"Bearer {key['access_key']}:{key['secret_key']}"

    def ask(method: str, path: str, body: bytes) -> bytes:
        api = HTTPConnection("127.0.0.1", api_port)
        api.request(method, path, body, {"Authorization": token, "Content-Type": "application/json"})
        reply = api.getresponse()
        assert reply.status == 200, f"{path}: {reply.read()!r}"
        return reply.read()

    run = json.loads(ask("POST", "/mlflow/api/2.0/mlflow/runs/create", b'{"experiment_id": "0"}'))["run"]["info"]
    artifact = f"/mlflow/api/2.0/mlflow-artifacts/artifacts{urlsplit(run['artifact_uri']).path}/large"
    ask("PUT", artifact, content)
    cluster.weft("mkdir /data")
    cluster.weft("put -q - /data/large", stdin=content)

    def seconds(port: int, head: bytes) -> float:
        began = time.monotonic()
        Connection(port).expect(head, content)
        return time.monotonic() - began

    by_s3 = Account(s3_port, key["access_key"], key["secret_key"]).sign("GET", "/data/large")
    by_api = f"GET {artifact} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: {token}\r\n\r\n".encode()
    pairs = [(seconds(s3_port, by_s3), seconds(api_port, by_api)) for _ in range(PAIRS)]

    speed = (len(content) >> 20) / median(api for _, api in pairs)
    relative = median(s3 / api for s3, api in pairs)
    yield "a download through MLflow's API, 10 ms from the node", f"{speed:.0f} MiB/s, {relative:.2f} of that over S3"
