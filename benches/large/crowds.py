"""The rows about hundreds of mounts and users."""

import contextlib
import hashlib
import mmap
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .cluster import PORTS, Bench, Cluster, Figures, cpu_s, peak_mib, run
from .figures import growth_of, ratio
from .s3 import Account, Connection

DESCRIPTORS = 8192
MODEL_BYTES = 8 << 20
# Longer than a lease's term.
RECALL_S = 6
OBJECT = b"rows"


def bytes_written(pid: int) -> int:
    """By a mount: nearly all are replies to the kernel."""
    return int(re.findall(r"wchar: (\d+)", Path(f"/proc/{pid}/io").read_text())[0])


def mounts(bench: Bench) -> Figures:
    cluster = Cluster(bench, "mounts", descriptors=DESCRIPTORS)
    model = cluster.dir / "weights"
    model.write_bytes(os.urandom(MODEL_BYTES))
    digest = hashlib.sha256(model.read_bytes()).digest()

    cluster.weft("volume create models")
    cluster.weft("policy create models --read r:admin --write r:admin --approvers r:admin")
    cluster.weft("policy attach models /models")
    cluster.weft("model publish", model, "/models/m")
    cluster.weft("user add intern --out", cluster.dir / "intern")
    changes = [
        "policy create other --read r:admin --write r:admin",
        f"--credential {cluster.dir}/intern access request /models --reason review --for 1h",
        "access approve 1",
        "user set intern --group risk",
        "policy set models --read r:admin|g:risk",
    ]

    with contextlib.ExitStack() as stack:
        mapped = {}
        for _ in range(bench.scaled(200, least=2)):
            path, pid = stack.enter_context(cluster.mounted())
            with (path / "models/m/1/weights").open("rb") as file:
                mapped[pid] = stack.enter_context(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))

        for change in [None, *changes]:
            if change:
                cluster.weft(change)
                time.sleep(RECALL_S)
            assert all(hashlib.sha256(pages).digest() == digest for pages in mapped.values()), "the model differs"

        most = max(map(bytes_written, mapped)) / MODEL_BYTES
        yield (
            f"fetches of a governed model by each of {len(mapped)} mounts, across five changes of the rules",
            f"{most:.2f} at most",
        )


class Gateway:
    """An S3 gateway, with a key for each of its users."""

    def __init__(self, cluster: Cluster, users: int) -> None:
        port = next(PORTS)

        def account(number: int) -> Account:
            cluster.weft(f"user add u{number} --out", cluster.dir / f"u{number}")
            key = cluster.json(f"key create --user u{number}")
            return Account(port, key["access_key"], key["secret_key"])

        with ThreadPoolExecutor(4) as pool:
            self.accounts = list(pool.map(account, range(users)))

        cluster.weft("volume create data")
        cluster.weft("mkdir /data/kept")
        cluster.weft("put -q - /data/kept/object", stdin=OBJECT)

        self.pid = cluster.spawn_client("gateway", "gateway", "--s3", f"127.0.0.1:{port}").pid
        cluster.wait_for("the gateway", lambda: Connection(port))

    def get(self, users: int, count: int) -> None:
        """The users take turns."""
        heads = [account.sign("GET", "/data/kept/object") for account in self.accounts[:users]]
        connection = Connection(self.accounts[0].port)
        for turn in range(count):
            connection.expect(heads[turn % users], OBJECT)


def users(bench: Bench) -> Figures:
    many = bench.scaled(500, least=10)
    gets = 60 * many
    cluster = Cluster(bench, "users", descriptors=DESCRIPTORS)
    gateway = Gateway(cluster, many)

    spent_s = {}
    for count in many // 10, many:
        gateway.get(count, 4 * count)
        entries = cluster.log_entries()
        before_s = cluster.cpu_s() + cpu_s(gateway.pid)

        gateway.get(count, gets)
        spent_s[count] = cluster.cpu_s() + cpu_s(gateway.pid) - before_s
        yield f"log entries for {gets:,} GETs by {count} users", str(cluster.log_entries() - entries)

    yield growth_of("those GETs in the node and the gateway", "users", spent_s)
    yield "memory of that gateway; of the node", f"{peak_mib(gateway.pid)} MiB; {cluster.first.peak_mib()} MiB at most"


def deletion(bench: Bench) -> Figures:
    idle = bench.scaled(500, least=10)
    files = bench.scaled(50_000, least=100)
    cluster = Cluster(bench, "deletion", descriptors=DESCRIPTORS)
    gateway = Gateway(cluster, idle)
    rows = "".join(f'{{"id": "{number}"}}\n' for number in range(files)).encode()

    def inodes() -> int:
        return int(cluster.json("volume info data")["used"]["inodes"])

    def delete() -> float:
        """The node's CPU time until the inodes are reaped, less that of an idle period of the same length."""
        before = inodes()
        cluster.weft("table create /data/table")
        cluster.weft("table import /data/table - --key id", stdin=rows)
        time.sleep(RECALL_S)

        with cluster.mounted() as (path, _):
            began = time.monotonic()
            first_s = cluster.cpu_s()
            run("rm", "-r", path / "data/table")
            cluster.wait_for("the last inode", lambda: inodes() == before, pause_s=0.5)
            second_s = cluster.cpu_s()

        time.sleep(time.monotonic() - began)
        return (second_s - first_s) - (cluster.cpu_s() - second_s)

    alone_s = delete()
    gateway.get(idle, 4 * idle)
    yield (
        f"the node's CPU time to delete {files:,} files beside {idle} idle clients, relative to none",
        ratio(alone_s, delete()),
    )
