"""Rows about periodic work, whose cost should follow the change and not the total."""

from statistics import median

from . import data
from .cluster import Bench, Cluster, Figures
from .figures import growth_of
from .opens import Opens

TURNS = 5
INDEX_DIRECTORIES = ["index", "merged", "inventory"]


def standby(bench: Bench) -> Figures:
    source = Cluster(bench, "source")
    copy = Cluster(bench, "copy")
    for cluster, other, right in (source, copy, "--standby"), (copy, source, "--none"):
        bundle = other.dir / "bundle"
        bundle.write_bytes(other.weft("site trust export"))
        cluster.weft("site trust import", bundle, right)

    def round_cpu_s(path: str) -> float:
        before = source.cpu_s() + copy.cpu_s()
        data.put(source, path)
        copy.wait_for(path, lambda: copy.weft("cat", path) == data.contents(path), 0.5)
        return source.cpu_s() + copy.cpu_s() - before

    files = data.SmallFiles(source)
    cpu_s = {}
    for factor in 1, 10:
        files.grow_to(factor * bench.scaled(20_000))
        copy.weft("site standby --from source --wait")
        cpu_s[files.count] = median(round_cpu_s(f"/new{factor}-{turn}") for turn in range(TURNS))

    files.check_sample(copy)
    yield growth_of("a standby's round after one write", "files", cpu_s)


def tier(bench: Bench) -> Figures:
    cluster = Cluster(bench, "tier")
    (cluster.dir / "cold").mkdir()
    cluster.weft("tier create cold", cluster.dir / "cold", "--key-file", cluster.dir / "tier.key")
    cluster.weft("volume create v")
    cluster.weft("volume tier v cold --after 30d")
    stored = 0

    def is_counted() -> bool:
        storage = cluster.json("volume info v")["used"]["storage"]
        return bool(storage and storage["local_bytes"] == stored * data.FILE_BYTES)

    def pass_cpu_s() -> float:
        nonlocal stored
        stored += 1
        before = cluster.cpu_s()
        data.put(cluster, f"/v/new{stored}")
        cluster.wait_for("a pass", is_counted, 0.5)
        return cluster.cpu_s() - before

    count = bench.scaled(1000)
    cpu_s = {}
    for total, added in (count, count), (10 * count, 9 * count):
        data.put_tree(cluster, f"/v/{total}", added)
        stored += added
        cluster.wait_for("a pass", is_counted, 0.5)
        cpu_s[total] = median(pass_cpu_s() for _ in range(TURNS))

    data.check_tree(cluster, f"/v/{count}", count)
    yield growth_of("a tier's pass after one write", "chunks", cpu_s)


def backup(bench: Bench) -> Figures:
    cluster = Cluster(bench, "backup")
    repository = cluster.dir / "repository"
    cluster.weft("backup init", repository)
    cluster.weft("mkdir /files")

    # Each of these backups adds a pack and its index, as 16 MiB of data would.
    count = bench.scaled(200, least=10)
    for number in range(count):
        data.put(cluster, f"/files/{number}")
        cluster.weft("backup create -q", repository)

    packs = sum(path.is_file() for path in repository.glob("packs/**/*"))
    opens = Opens(directory for name in INDEX_DIRECTORIES for directory in repository.glob(f"{name}/**/"))
    cluster.weft("backup create -q", repository)
    opened = opens.finish()

    cluster.weft("backup get -q", repository, "latest", "/files", cluster.dir / "restored")
    data.check_copy(cluster.dir / "restored/files", "/files", count)
    yield f"index objects that an unchanged backup reads, with {packs:,} packs", opened
