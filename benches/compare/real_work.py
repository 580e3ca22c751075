"""Three tasks of data scientists: real_work.py TASK write|read PATH.

Writing prints the result that reading must give. Reading prints its time, which leaves out the imports, and its result.
"""

import os
import random
import sys
import time
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import duckdb
import numpy
from safetensors import safe_open
from safetensors.numpy import save_file

TENSORS = 64
TENSOR_BYTES = 16 << 20
ROWS = 8_000_000
COLUMNS = 10
SAMPLES = 20_000
SAMPLE_BYTES = 100 << 10
WORKERS = 8
OFFLINE = {"autoinstall_known_extensions": False, "autoload_known_extensions": False}


def write_model(path: Path) -> int:
    generator = numpy.random.default_rng(1)
    tensors = {f"layer{n}": generator.integers(1 << 30, size=TENSOR_BYTES // 4, dtype="int32") for n in range(TENSORS)}
    save_file(tensors, path)
    return sum(int(tensor[::1024].sum()) for tensor in tensors.values())


def read_model(path: Path) -> int:
    with safe_open(path, framework="numpy") as model:
        return sum(int(model.get_tensor(name)[::1024].sum()) for name in model.keys())


def write_table(path: Path) -> int:
    columns = ", ".join(f"hash(i + {n * ROWS}) AS c{n}" for n in range(COLUMNS))
    rows = duckdb.connect(config=OFFLINE).sql(f"SELECT {columns} FROM range({ROWS}) numbers(i)")
    rows.write_parquet(str(path))
    return int(rows.aggregate("sum(c2) + sum(c7)").fetchall()[0][0])


def read_table(path: Path) -> int:
    rows = duckdb.connect(config=OFFLINE).read_parquet(str(path))
    return int(rows.aggregate("sum(c2) + sum(c7)").fetchall()[0][0])


def sample(directory: Path, number: int) -> Path:
    return directory / str(number // 1000) / f"{number}.bin"


def write_samples(path: Path) -> int:
    def write(number: int) -> int:
        content = os.urandom(SAMPLE_BYTES)
        sample(path, number).write_bytes(content)
        return zlib.crc32(content[:4096]) + len(content)

    for first in range(0, SAMPLES, 1000):
        sample(path, first).parent.mkdir(parents=True)
    with ThreadPoolExecutor(WORKERS) as pool:
        return sum(pool.map(write, range(SAMPLES)))


def read_samples(path: Path) -> int:
    def read(numbers: list[int]) -> int:
        contents = (sample(path, number).read_bytes() for number in numbers)
        return sum(zlib.crc32(content[:4096]) + len(content) for content in contents)

    order = random.Random(1).sample(range(SAMPLES), SAMPLES)
    with ThreadPoolExecutor(WORKERS) as pool:
        return sum(pool.map(read, [order[worker::WORKERS] for worker in range(WORKERS)]))


TASKS: dict[str, tuple[Callable[[Path], int], Callable[[Path], int]]] = {
    "model": (write_model, read_model),
    "table": (write_table, read_table),
    "samples": (write_samples, read_samples),
}


def main() -> None:
    task, action, path = sys.argv[1:]
    write, read = TASKS[task]
    if action == "write":
        print(write(Path(path)))
        return

    started = time.perf_counter()
    result = read(Path(path))
    print(time.perf_counter() - started, result)


if __name__ == "__main__":
    main()
