"""Rows about where data goes."""

import os
import re
from concurrent.futures import ThreadPoolExecutor

from . import data
from .cluster import Bench, Cluster, Figures, run

# The short scan soon deletes the chunks that have moved away.
CHUNK_SERVER = "meta = false\nchunks = { segment_mib = 8, reserve_mib = 16, orphan_scan_s = 5, gc_grace_s = 1 }"
DISKS_MIB = {"equal disks": [1024] * 4, "disks of sizes 2, 2, 3 and 4": [1024, 1024, 1536, 2048]}


def shares_after_doubling(bench: Bench, disks_mib: list[int]) -> list[float]:
    """The bytes on each node, relative to its disk's share."""
    count = bench.scaled(4000, least=400)
    total = 3 * count * data.FILE_BYTES
    cluster = Cluster(bench, f"growth{sum(disks_mib)}", "chunk = false", replication=3)
    nodes = [cluster.join(CHUNK_SERVER, mib) for mib in disks_mib]
    cluster.settle(3)
    data.put_tree(cluster, "/files", count)

    def held() -> list[int]:
        return [node.metric("weft_chunk_bytes") for node in nodes]

    nodes += [cluster.join(CHUNK_SERVER, mib) for mib in disks_mib]
    cluster.settle(20)
    cluster.wait_for("exactly three replicas of each file", lambda: sum(held()) == total, 1)
    data.check_tree(cluster, "/files", count)
    cluster.weft("fsck --deep")

    per_mib = total / sum(2 * disks_mib)
    return [size / (mib * per_mib) for size, mib in zip(held(), 2 * disks_mib, strict=True)]


def growth(bench: Bench) -> Figures:
    # Both clusters mostly wait.
    with ThreadPoolExecutor() as pool:
        results = pool.map(lambda disks_mib: shares_after_doubling(bench, disks_mib), DISKS_MIB.values())

    for what, shares in zip(DISKS_MIB, results, strict=True):
        result = f"{min(shares):.2f} to {max(shares):.2f} of its share"
        yield f"bytes on each node after doubling from four, with {what}", result


def repair(_: Bench) -> Figures:
    """144 nodes do not fit a small machine, so this runs the planner alone, in its test."""
    built = os.environ.get("WEFT_CORE_TESTS")
    tests = [built] if built else "cargo test --offline --locked -p weft-core --test core --".split()
    output = run(*tests, "most_disks_share_the_repair", "--nocapture").decode()

    found = re.search(r"share the repair: (\d+ of \d+)", output)
    assert found, f"the planner's test printed no figure: {output}"
    yield "disks that share the repair of a lost server (planner)", found[1]
