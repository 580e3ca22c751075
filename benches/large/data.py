"""Files whose contents follow from their names, so that they can be checked."""

import json
import random
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .cluster import Cluster

# Too large to be stored inline, and large enough for a tier.
FILE_BYTES = 64 << 10
FILES_PER_TABLE = 50_000


def contents(path: str, size: int = FILE_BYTES) -> bytes:
    return random.Random(path).randbytes(size)


def put(cluster: Cluster, path: str) -> None:
    cluster.weft("put -q -", path, stdin=contents(path))


def wait_and_check(cluster: Cluster, path: str) -> None:
    """Waits until the file can be read. Its first contents must be right."""

    def read() -> bool:
        assert cluster.weft("cat", path) == contents(path), f"{path} has wrong contents"
        return True

    cluster.wait_for(path, read)


def put_tree(cluster: Cluster, path: str, count: int) -> None:
    with tempfile.TemporaryDirectory(dir=cluster.dir) as local:
        for number in range(count):
            Path(local, str(number)).write_bytes(contents(f"{path}/{number}"))
        cluster.weft("put -rq -j 32", local, path)


def check_tree(cluster: Cluster, path: str, count: int) -> None:
    with tempfile.TemporaryDirectory(dir=cluster.dir) as local:
        cluster.weft("get -rq", path, Path(local, "tree"))
        check_copy(Path(local, "tree"), path, count)


def check_copy(local: Path, path: str, count: int) -> None:
    for number in range(count):
        assert (local / str(number)).read_bytes() == contents(f"{path}/{number}"), f"{path}/{number} differs"


class SmallFiles:
    """Documents of tables in the root volume. Each is a file, and an import is the cheapest way to create many."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.count = 0
        self.tables: list[range] = []

    def grow_to(self, count: int) -> None:
        starts = range(self.count, count, FILES_PER_TABLE)
        tables = [range(start, min(start + FILES_PER_TABLE, count)) for start in starts]
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(self.import_table, tables))
        self.tables += tables
        self.count = count

    def import_table(self, keys: range) -> None:
        rows = "".join(f'{{"id":"{key:09}"}}\n' for key in keys)
        self.cluster.weft(f"table create /t{keys.start}")
        self.cluster.weft(f"table import /t{keys.start} - --key id", stdin=rows.encode())

    def check_sample(self, cluster: Cluster) -> None:
        for keys in self.tables:
            for key in keys[0], random.choice(keys), keys[-1]:
                assert json.loads(cluster.weft(f"table get /t{keys.start} {key:09}")) == {"id": f"{key:09}"}
