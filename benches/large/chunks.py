"""Rows about chunk servers whose disks are imitated."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from . import data
from .cluster import Bench, Cluster, Figures, run
from .figures import growth_of, ratio
from .opens import Opens
from .segments import Segments

NO_SCRUB = "chunks.scrub_mib_s = 0"
# Above the numbers of the node's own segments.
FIRST_SEGMENT = 1000
CHUNKS_PER_SEGMENT = 106
CHUNK_BYTES = 625_000
WRITE_BYTES = 32 << 10
WRITES = 200


@dataclass
class Start:
    seconds: float
    cpu_s: float
    opened: str

    def __str__(self) -> str:
        return f"serves after {self.seconds:.1f} s, and has opened {self.opened} of them"


def restart(cluster: Cluster, end: Callable[[], None]) -> Start:
    node = cluster.first
    end()
    opens = Opens([node.data / "chunks/segments"])
    began = time.monotonic()

    node.start()
    cluster.wait_for("the node", lambda: node.metric("weft_chunks"), 0.05)
    data.wait_and_check(cluster, "/real")
    return Start(time.monotonic() - began, node.cpu_s(), opens.finish())


def filled(bench: Bench, count: int) -> tuple[Cluster, Start]:
    """One node with `count` imitated segments and one real file, and the start that built its index."""
    cluster = Cluster(bench, f"disk{count}", NO_SCRUB)
    cluster.wait_until_healthy()
    data.put(cluster, "/real")
    pgs = [pg["id"] for pg in cluster.json("cluster status")["placement"]]

    def fill() -> None:
        cluster.stop()
        segments = Segments(pgs, CHUNKS_PER_SEGMENT, CHUNK_BYTES)
        for number in range(count):
            segments.write(cluster.first.data, FIRST_SEGMENT + number)
        run("sync", "--file-system", cluster.dir)

    start = restart(cluster, fill)
    cluster.wait_for("the compaction of the new index", lambda: "weft-index" not in cluster.first.threads(), 1)
    return cluster, start


def write_cpu_s(cluster: Cluster, file: Path) -> float:
    """The node's CPU time for one synchronous write of a chunk."""
    written = data.contents(file.name, WRITES * WRITE_BYTES)
    before = cluster.cpu_s()
    with file.open("wb", buffering=0) as output:
        for offset in range(0, len(written), WRITE_BYTES):
            output.write(written[offset : offset + WRITE_BYTES])
            os.fdatasync(output)
    return (cluster.cpu_s() - before) / WRITES


def disk(bench: Bench) -> Figures:
    count = 10 * bench.scaled(19_000)
    tenth, _ = filled(bench, count // 10)
    start_cpu_s = {count // 10: median(restart(tenth, tenth.stop).cpu_s for _ in range(3))}
    tenth.stop()

    full, first = filled(bench, count)
    node = full.first
    yield f"start with {count:,} segments and no index", f"{first.seconds:.1f} s, and {node.peak_mib()} MiB at most"
    starts = sorted((restart(full, full.stop) for _ in range(3)), key=lambda start: start.seconds)
    start_cpu_s[count] = median(start.cpu_s for start in starts)
    yield f"start with {count:,} segments and 1,024 descriptors", str(starts[1])

    # The two nodes take turns, so that other load on the machine affects both.
    empty, _ = filled(bench, 0)
    names = [f"written{turn}" for turn in range(bench.scaled(9, least=3))]
    with empty.mount() as at_empty, full.mount() as at_full:
        pairs = [(write_cpu_s(empty, at_empty / name), write_cpu_s(full, at_full / name)) for name in names]
    peak_mib = node.peak_mib()
    killed = restart(full, node.kill)

    chunks = node.metric("weft_chunks")
    assert chunks > count * CHUNKS_PER_SEGMENT + len(names) * WRITES, f"only {chunks} chunks are left"
    assert node.metric("weft_chunk_segments_quarantined") == 0
    for name in names:
        assert full.weft(f"cat /{name}") == data.contents(name, WRITES * WRITE_BYTES), f"{name} differs"

    pairs.sort(key=lambda pair: pair[1] / pair[0])
    index_mib = int(run("du", "-sm", "--exclude=segments", node.data / "chunks").split()[0])
    yield "the same after `kill -9`", str(killed)
    yield "CPU time of a write there, relative to an empty node", ratio(*pairs[len(pairs) // 2])
    yield f"memory with {chunks:,} chunks", f"{max(peak_mib, node.peak_mib())} MiB at most"
    yield "their index on disk", f"{index_mib:,} MiB"
    yield growth_of("a start", "segments", start_cpu_s)


def idle(bench: Bench) -> Figures:
    cluster = Cluster(bench, "idle", "chunk = false", replication=3)
    down, *others = [cluster.join(f"meta = false\n{NO_SCRUB}") for _ in range(4)]
    cluster.settle(3)
    data.put_tree(cluster, "/real", 20)
    status = cluster.json("cluster status")
    ids = {node["addr"]: node["id"] for node in status["nodes"]}
    down.kill()

    per_segment = bench.scaled(2000)
    cpu_s = {}
    for layers in range(1), range(1, 10):
        # A restart also makes the comparison of replicas due, which otherwise takes ten minutes.
        cluster.stop()
        for pg in status["placement"]:
            segments = Segments([pg["id"]], per_segment, 3000)
            members = {member["node"] for member in pg["members"]}
            for node in [node for node in others if ids[node.addr] in members]:
                for layer in layers:
                    segments.write(node.data, FIRST_SEGMENT * (1 + layer) + pg["id"])

        for node in cluster.first, *others:
            node.start()
        cluster.wait_for("the chunk servers", lambda: all(node.metric("weft_lease_left_ms") for node in others))
        cluster.wait_for("degraded groups", lambda: cluster.first.metric("weft_cluster_pgs_degraded"))
        time.sleep(10)

        before = cluster.cpu_s()
        time.sleep(10)
        cpu_s[layers.stop * per_segment * len(status["placement"])] = (cluster.cpu_s() - before) / 10

    data.check_tree(cluster, "/real", 20)
    yield growth_of("an idle second with a node down", "chunks", cpu_s)
