"""The file system workload: a large file, small files, a source tree, and three tasks of data scientists."""

import hashlib
import json
import os
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

from figures import MIB, Setup
from processes import Word, largest_server_mib, run
from systems import System, start_system

RANDOM_S = 10
REAL_WORK = {
    "model": "R1 load a safetensors file of 1 GiB by mmap, cold",
    "table": "R2 scan two of ten columns of Parquet with DuckDB, cold",
    "samples": "R3 read 20,000 files of 100 KiB at random, 8 workers, cold",
}


def counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' if count > 1 else ''}"


class Workload:
    def __init__(self, setup: Setup, system: System) -> None:
        self.setup = setup
        self.system = system
        self.root = system.mount()
        self.root.mkdir()

    def fio(self, **options: Word) -> dict[str, Any]:
        usual: dict[str, Word] = {"ioengine": "psync", "thread": 1, "group_reporting": 1, "invalidate": 0}
        place: dict[str, Word] = {"name": "job", "directory": self.root, "filename": "big", "size": "1g"}
        words = [f"--{key}={value}" for key, value in (usual | place | options).items()]

        output = run("fio", "--output-format=json", "--percentile_list=99", *words)
        job: dict[str, Any] = json.loads(output[output.index("{") :])["jobs"][0]
        return job

    def metabench(self, directory: str, phase: str, count: int, threads: int = 1) -> dict[str, float]:
        output = run(self.setup.dir / "metabench", phase, self.root / directory, count, threads)
        return dict(json.loads(output))

    def timed(self, row: str, script: str, *words: Word) -> str:
        started = time.perf_counter()
        output = run("bash", "-o", "pipefail", "-c", script, "bash", *words)
        self.setup.record(row, time.perf_counter() - started, "s")
        return output

    def sequential(self) -> None:
        written = self.fio(rw="write", bs="1m", end_fsync=1)
        speed = written["write"]["io_bytes"] / MIB / (written["job_runtime"] / 1000)
        self.setup.record("W1 write 1 GiB and fsync", speed, "MiB/s")

        self.system.cool()
        for row in ("W2 read it, cold", "W3 read it again"):
            self.setup.record(row, self.fio(rw="read", bs="1m")["read"]["bw_bytes"] / MIB, "MiB/s")

    def large(self) -> None:
        self.sequential()

        shares = {jobs: f"{1024 // jobs}m" for jobs in (1, 8)}
        random: dict[int, dict[str, Word]] = {
            jobs: {"bs": "4k", "numjobs": jobs, "runtime": RANDOM_S, "size": share, "offset_increment": share}
            for jobs, share in shares.items()
        }
        for work, jobs in (("W4", 1), ("W5", 8)):
            self.system.cool()
            job = self.fio(rw="randread", randseed=jobs, **random[jobs])
            self.setup.record(f"{work} random 4 KiB reads, cold, {counted(jobs, 'job')}", job["read"]["iops"], "ops/s")
        for jobs in (1, 8):
            job = self.fio(rw="randwrite", fsync=1, time_based=1, norandommap=1, randseed=40 + jobs, **random[jobs])
            self.setup.record(f"W6 random 4 KiB write and fsync, {counted(jobs, 'job')}", job["write"]["iops"], "ops/s")
        (self.root / "big").unlink()

    def small(self) -> None:
        for threads in (1, 8):
            count = 5000
            for phase in ("create", "read", "stat", "list", "rename", "delete"):
                is_cold = phase in ("read", "stat", "list")
                if is_cold:
                    self.system.cool()

                result = self.metabench("small", phase, count, threads)
                row = f"W7 {phase} files of 4 KiB, {'cold, ' if is_cold else ''}{counted(threads, 'thread')}"
                self.setup.record(row, result["ops_per_s"], "ops/s")
                # A slow system is stopped early, and the next phases work on the files that it has reached.
                count = int(result["reached"]) if phase in ("create", "rename") else count
            run("rm", "-rf", self.root / "small")

        result = self.metabench("small", "create-fsync", 1000)
        self.setup.record("W7 create with an fsync each, 1 thread", result["ops_per_s"], "ops/s")
        run("rm", "-rf", self.root / "small")

    def tree(self) -> None:
        archive = self.setup.dir / "tree.tar"
        files, digest = summary_of(archive)
        top = self.root / "tree"
        top.mkdir()

        self.timed(f"W8 untar {files:,} files", 'tar -xf "$1" -C "$2"', archive, top)
        run("sync", "--file-system", top)

        self.system.cool()
        found = self.timed("W8 `find`, cold", 'find "$1" -type f | wc -l', top)
        self.system.cool()
        self.timed("W8 `du`, cold", 'du -sk "$1"', top)
        self.system.cool()
        read_all = 'cd "$1" && find . -type f -print0 | LC_ALL=C sort -z | xargs -0 cat | sha256sum'
        read = self.timed("W8 read the tree, cold", read_all, top)
        if (int(found), read.split()[0]) != (files, digest):
            raise RuntimeError("the tree differs from its archive")

        self.timed("W8 `rm -rf` the tree", 'rm -rf "$1"', top)

    def append(self) -> None:
        result = self.metabench("append", "append", 2000)
        self.setup.record("W9 append 1 KiB and fsync", result["ops_per_s"], "ops/s")
        self.setup.record("W9, 99th percentile", result["p99_ms"], "ms", "other")

    def chains(self) -> None:
        result = self.metabench("chains", "mkdirs", 100)
        self.setup.record("W10 mkdir 100 chains, 20 deep", result["ops_per_s"], "ops/s")
        self.timed("W10 `rm -rf` the chains", 'rm -rf "$1"', self.root / "chains")

    def real(self) -> None:
        program = [sys.executable, str(Path(__file__).with_name("real_work.py"))]
        for task, row in REAL_WORK.items():
            expected = run(*program, task, "write", self.root / task).strip()
            self.system.cool()

            seconds, answer = run(*program, task, "read", self.root / task).split()
            if answer != expected:
                raise RuntimeError(f"{row}: the result is {answer} instead of {expected}")
            self.setup.record(row, float(seconds), "s", "other")


def summary_of(archive: Path) -> tuple[int, str]:
    """The number of files, and the SHA-256 of their contents in the order of their paths."""
    digest = hashlib.sha256()
    with tarfile.open(archive) as tar:
        files = sorted((member for member in tar if member.isfile()), key=lambda member: os.fsencode(member.name))
        for member in files:
            content = tar.extractfile(member)
            assert content
            digest.update(content.read())
    return len(files), digest.hexdigest()


def measure(setup: Setup) -> None:
    system = start_system(setup)
    workload = Workload(setup, system)
    for part in setup.parts:
        getattr(workload, part)()

    assert system.client
    setup.record("peak memory of the largest server process", largest_server_mib(system.client.pid), "MiB", "cost")
    system.unmount()
    setup.record("peak memory of the mount", system.client_peak_mib, "MiB", "cost")
