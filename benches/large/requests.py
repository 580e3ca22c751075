"""The rows that count what one mount's requests cost: log entries, context switches and CPU time."""

import os
import random
import re
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from statistics import median

from .cluster import Bench, Cluster, Figures, cpu_s, run
from .crowds import bytes_written

BLOCK = 4096
LARGE_BYTES = 256 << 20


def three_nodes(bench: Bench, name: str) -> Cluster:
    cluster = Cluster(bench, name, replication=3)
    for _ in range(2):
        cluster.join()
    cluster.settle(quiet_s=3)
    return cluster


def append(file: Path, count: int) -> None:
    with file.open("ab", buffering=0) as log:
        for _ in range(count):
            log.write(b"x" * 1024)
            os.fsync(log.fileno())
    assert file.stat().st_size == count * 1024, "the log has another size"


def quota(bench: Bench) -> Figures:
    cluster = three_nodes(bench, "quota")
    cluster.weft("volume create plain")
    cluster.weft("volume create governed")
    cluster.weft("volume quota governed --bytes 100G")
    cluster.weft("policy create admins --read r:admin --write r:admin")
    cluster.weft("policy attach admins /governed")

    files = bench.scaled(5000, least=10)
    source = bench.dir / "small"
    for number in range(files):
        (source / str(number % 10)).mkdir(parents=True, exist_ok=True)
        (source / str(number % 10) / str(number)).write_bytes(os.urandom(BLOCK))

    def create(top: Path) -> None:
        run("sh", "-c", 'ls -d "$1"/* | xargs -P 8 -I {} cp -r {} "$2"', "sh", source, top)
        cluster.weft("sync", top)

    appends = bench.scaled(1000, least=10)
    works: list[tuple[str, int, Callable[[Path], None]]] = [
        ("a durable append", appends, lambda top: append(top / "log", appends)),
        ("a file that one of eight processes creates", files, create),
    ]
    for nth, (what, count, work) in enumerate(works):
        seconds: dict[str, list[float]] = {"plain": [], "governed": []}
        entries = dict.fromkeys(seconds, 0)
        for turn, volume in enumerate([*seconds] * 5):
            with cluster.mounted() as (path, _):
                top = path / volume / f"{nth}-{turn}"
                top.mkdir()
                before = cluster.log_entries()
                began = time.monotonic()
                work(top)
                seconds[volume].append(time.monotonic() - began)
                entries[volume] += cluster.log_entries() - before

        each = " and ".join(f"{total / 5 / count:.3f}" for total in entries.values())
        speed = median(plain / governed for plain, governed in zip(*seconds.values(), strict=True))
        yield f"log entries for {what}, without and with a policy and a quota", f"{each}; {speed:.2f} of the speed"


def switches(pids: list[int]) -> Counter[str]:
    """The context switches so far, by the name of the thread."""
    counts: Counter[str] = Counter()
    for pid in pids:
        for task in Path(f"/proc/{pid}/task").iterdir():
            try:
                status = (task / "status").read_text()
            except OSError:
                continue
            name = re.findall(r"Name:\s*(.*?)[-\d]*\n", status)[0]
            counts[name] += sum(map(int, re.findall(r"ctxt_switches:\s*(\d+)", status)))
    return counts


def handoffs(bench: Bench) -> Figures:
    cluster = three_nodes(bench, "handoffs")
    count = bench.scaled(2000, least=10)
    rng = random.Random(1)
    content = rng.randbytes(LARGE_BYTES // 16) * 16
    cluster.weft("mkdir /data /names")
    cluster.weft("put -q - /data/large", stdin=content)

    def offsets() -> list[int]:
        return [block * BLOCK for block in rng.sample(range(LARGE_BYTES // BLOCK), count)]

    def read(top: Path) -> None:
        with (top / "data/large").open("rb", buffering=0) as file:
            for at in offsets():
                assert os.pread(file.fileno(), BLOCK, at) == content[at : at + BLOCK], "a block differs"

    def write(top: Path) -> None:
        with (top / "data/large").open("r+b", buffering=0) as file:
            for at in offsets():
                os.pwrite(file.fileno(), content[at : at + BLOCK], at)
                os.fsync(file.fileno())

    works: dict[str, Callable[[Path], None]] = {
        "a random read of 4 KiB": read,
        "a random write of 4 KiB with fsync": write,
        "an append of 1 KiB with fsync": lambda top: append(top / "data/log", count),
    }
    for what, work in works.items():
        with cluster.mounted_remotely() as (path, pid):
            pids = [pid, *(node.process.pid for node in cluster.nodes)]
            before = switches(pids)
            before_s = sum(map(cpu_s, pids))
            began = time.monotonic()
            work(path)
            took_us = (time.monotonic() - began) / count * 1e6
            spent_us = (sum(map(cpu_s, pids)) - before_s) / count * 1e6
            each = {name: total / count for name, total in (switches(pids) - before).most_common()}

        threads = ", ".join(f"{name} {number:.1f}" for name, number in each.items() if number >= 0.1)
        yield (
            f"context switches for {what}",
            f"{sum(each.values()):.1f} ({threads}); {spent_us:.0f} µs of CPU time in {took_us:.0f}",
        )


def listing(bench: Bench) -> Figures:
    cluster = three_nodes(bench, "listing")
    files = bench.scaled(5000, least=100)
    shapes = {
        "10 directories": [f"{number % 10}/{number}" for number in range(files)],
        "a tree with 10 files in each directory": ["/".join(f"{number:04}") for number in range(files)],
    }

    for nth, (what, names) in enumerate(shapes.items()):
        with cluster.mounted() as (path, _):
            for file in (path / f"tree{nth}" / name for name in names):
                file.parent.mkdir(parents=True, exist_ok=True)
                file.touch()

        spent_s = []
        for _ in range(9):
            with cluster.mounted() as (path, pid):
                before_s = cluster.cpu_s() + cpu_s(pid)
                found = run("find", path / f"tree{nth}", "-type", "f")
                spent_s.append(cluster.cpu_s() + cpu_s(pid) - before_s)
            assert len(found.splitlines()) == files, "files are missing"
        yield f"CPU time for each file that a new mount finds in {what}", f"{median(spent_s) / files * 1e6:.1f} µs"


def reread(bench: Bench) -> Figures:
    cluster = Cluster(bench, "reread")
    content = os.urandom(1 << 20) * bench.scaled(256)
    cluster.weft("volume create data")
    cluster.weft("policy create admins --read r:admin --write r:admin")
    cluster.weft("policy attach admins /data")
    cluster.weft("put -q - /data/large", stdin=content)

    with cluster.mounted_remotely() as (path, pid):
        for read in ("first", "second", "third"):
            before = bytes_written(pid)
            assert (path / "data/large").read_bytes() == content, "the file differs"
            share = (bytes_written(pid) - before) / len(content)
            yield f"the share of a governed file that its {read} read fetches", f"{share:.3f}"
