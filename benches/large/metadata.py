"""Rows about metadata groups with many files."""

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from . import data
from .cluster import Bench, Cluster, Figures, Node
from .figures import growth_of

WRITERS = 16
# The root volume's group.
APPLIED = r'weft_raft_applied\{group="1"\}'
TRANSFERS = r'weft_requests_total\{rpc="Raft/Snapshot".*'


@contextlib.contextmanager
def saturating_writer(cluster: Cluster) -> Iterator[None]:
    """Threads count in the modification times of directories, without a pause. Each count is a log entry."""
    done = threading.Event()

    def count_up(path: Path) -> int:
        path.mkdir()
        descriptor = os.open(path, os.O_RDONLY)
        count = 0
        try:
            while not done.is_set():
                count += 1
                os.utime(descriptor, (count, count))
        finally:
            os.close(descriptor)
        return count

    names = [f"writer{number}" for number in range(WRITERS)]
    with cluster.mount() as mount, ThreadPoolExecutor(WRITERS) as pool:
        counts = pool.map(count_up, [mount / name for name in names])
        try:
            yield
        finally:
            done.set()

    with cluster.mount() as mount:
        assert list(counts) == [(mount / name).stat().st_mtime for name in names], "an acknowledged change is lost"


def catch_up(cluster: Cluster, nodes: list[Node]) -> str:
    """Waits until the nodes are less than a second behind."""

    def newest() -> int:
        return max(node.metric(APPLIED) for node in cluster.nodes)

    def has_caught_up() -> bool:
        goal = newest()
        time.sleep(1)
        return all(node.metric(APPLIED) >= goal for node in nodes)

    began = time.monotonic()
    first = cluster.first.metric(APPLIED)
    cluster.wait_for("the replicas to catch up", has_caught_up)
    seconds = time.monotonic() - began
    rate = (newest() - first) / seconds
    assert rate > 0, "the writer has stalled"

    cluster.wait_until_healthy()
    transfers = max(node.metric(TRANSFERS + '"ok"}') for node in nodes)
    attempts = max(node.metric(TRANSFERS) for node in nodes)
    return f"transfers: {transfers} of {attempts} begun; caught up in {seconds:.0f} s, at {rate:,.0f} writes a second"


def replica(bench: Bench) -> Figures:
    log = f"raft.snapshot_every = {bench.scaled(50_000, 1000)}\nraft.keep_logs = {bench.scaled(10_000, 200)}"
    settings = log if bench.scale < 1 else ""
    cluster = Cluster(bench, "replica", settings)
    files = data.SmallFiles(cluster)
    files.grow_to(bench.scaled(5_000_000))

    with saturating_writer(cluster):
        # Otherwise a new replica would replay the log, which the import has kept short.
        cluster.wait_for("a purge of the log", lambda: cluster.first.metric(r'weft_raft_purged\{group="1"\}'), 1)
        new = [cluster.join(settings) for _ in range(2)]
        yield f"each of two new replicas of {files.count:,} files, under a saturating writer", catch_up(cluster, new)
        peak_mib = max(node.peak_mib() for node in cluster.nodes)

        stop_s = bench.scaled(120, least=5)
        new[1].stop()
        time.sleep(stop_s)
        new[1].start()
        yield f"one of them after a stop of {stop_s} s", catch_up(cluster, new[1:])

    # Only the new replicas are left to answer.
    cluster.first.stop()
    cluster.first = new[1]
    files.check_sample(cluster)
    yield "memory of those nodes", f"{max(peak_mib, *(node.peak_mib() for node in new))} MiB at most"


def start(bench: Bench) -> Figures:
    cluster = Cluster(bench, "start")
    files = data.SmallFiles(cluster)
    data.put(cluster, "/real")

    def restart_cpu_s() -> float:
        cluster.stop()
        cluster.first.start()
        data.wait_and_check(cluster, "/real")
        return cluster.cpu_s()

    cpu_s = {}
    for factor in 1, 10:
        files.grow_to(factor * bench.scaled(50_000))
        cpu_s[files.count] = median(restart_cpu_s() for _ in range(3))

    files.check_sample(cluster)
    yield growth_of("a start", "files", cpu_s)


def pause(bench: Bench) -> Figures:
    cluster = Cluster(bench, "pause", replication=3)
    cluster.join()
    cluster.join()
    files = data.SmallFiles(cluster)

    # The pause depends on how full the journals are, so each kill comes at another point.
    pauses = []
    for turn in range(1, 6):
        cluster.wait_until_healthy()
        files.grow_to(turn * bench.scaled(60_000))
        for node in cluster.nodes:
            node.kill()

        began = time.monotonic()
        for node in cluster.nodes:
            node.start()
        cluster.wait_for("a leader", lambda: cluster.weft("stat /"))
        data.put(cluster, f"/after{turn}")
        pauses.append(time.monotonic() - began)

    files.check_sample(cluster)
    for turn in range(1, 6):
        data.wait_and_check(cluster, f"/after{turn}")
    result = f"median {median(pauses):.1f} s, longest {max(pauses):.1f} s"
    yield f"pause after all three nodes are killed, with up to {files.count:,} files", result
