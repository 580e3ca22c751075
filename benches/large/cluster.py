"""Clusters of real processes, with TLS, on loopback."""

import contextlib
import itertools
import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

TIMEOUT_S = 1800
PORTS = itertools.count(10_000, 2)

Word = str | Path | int
# What was measured, and the result.
Figures = Iterator[tuple[str, str]]


class CommandError(Exception):
    pass


def run(*command: Word, stdin: bytes = b"", env: dict[str, str] | None = None) -> bytes:
    words = list(map(str, command))
    done = subprocess.run(words, input=stdin, env=env, capture_output=True, timeout=TIMEOUT_S)
    if done.returncode != 0:
        output = (done.stdout[-500:] + done.stderr[-500:]).decode(errors="replace")
        raise CommandError(f"`{' '.join(words)}` failed: {output}")
    return done.stdout


def cpu_s(pid: int) -> float:
    # The id that clock_getcpuclockid(3) returns. This clock is exact, and includes threads that have ended.
    return time.clock_gettime(~pid << 3 | 2)


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


class Bench(contextlib.ExitStack):
    """Owns the files, processes and mounts of one row."""

    def __init__(self, binary: Path, scale: float, parent: Path | None) -> None:
        super().__init__()
        self.binary = binary
        self.scale = scale
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="weft-large-", dir=parent))).resolve()

    def scaled(self, count: int, least: int = 1) -> int:
        return max(least, round(count * self.scale))

    def spawn(self, log: Path, env: dict[str, str], *command: Word) -> subprocess.Popen[bytes]:
        with log.open("wb") as output:
            process = subprocess.Popen(list(map(str, command)), env=env, stdout=output, stderr=output)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def log_tails(self) -> str:
        return "".join(f"\n{log}:\n{log.read_text()[-600:]}" for log in sorted(self.dir.glob("*/*.log")))


class Node:
    process: subprocess.Popen[bytes]

    def __init__(self, cluster: "Cluster", settings: str, disk_mib: int | None) -> None:
        self.cluster = cluster
        self.port = next(PORTS)
        self.addr = f"127.0.0.1:{self.port}"
        self.data = cluster.dir / str(self.port)
        self.config = self.data.with_suffix(".toml")
        self.log = self.data.with_suffix(".log")
        self.is_running = False

        addresses = f'listen = "{self.addr}"\nhttp = "127.0.0.1:{self.port + 1}"\nlabels.host = "h{self.port}"'
        self.config.write_text(f'data = "{self.data}"\n{addresses}\nthreads = 1\n{settings}\n')
        if disk_mib:
            run("mount", "--mkdir", "-t", "tmpfs", "-o", f"size={disk_mib}M", "tmpfs", self.data)
            cluster.bench.callback(run, "umount", self.data)

    def start(self) -> None:
        bench = self.cluster.bench
        command: list[Word] = [
            "prlimit",
            f"--nofile={self.cluster.descriptors}",
            bench.binary,
            "node",
            "--config",
            self.config,
        ]
        self.process = bench.spawn(self.log, self.cluster.env(), *command)
        self.is_running = True

    def stop(self) -> None:
        self.is_running = False
        self.process.terminate()
        assert self.process.wait(TIMEOUT_S) == 0, f"{self.addr} did not stop cleanly"

    def kill(self) -> None:
        self.is_running = False
        self.process.kill()
        self.process.wait()

    def cpu_s(self) -> float:
        return cpu_s(self.process.pid)

    def threads(self) -> list[str]:
        return [name.read_text().strip() for name in Path(f"/proc/{self.process.pid}/task").glob("*/comm")]

    def peak_mib(self) -> int:
        return peak_mib(self.process.pid)

    def metric(self, pattern: str) -> int:
        """The sum of the series whose name and labels match."""
        with contextlib.closing(HTTPConnection("127.0.0.1", self.port + 1, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        return sum(map(int, re.findall(rf"^{pattern} (\d+)$", text, re.MULTILINE)))


class Cluster:
    """Starts with one node. Each node is a host of its own, and has one runtime thread."""

    def __init__(
        self, bench: Bench, name: str, settings: str = "", replication: int = 1, descriptors: int = 1024
    ) -> None:
        self.bench = bench
        self.descriptors = descriptors
        self.dir = bench.dir / name
        self.dir.mkdir()
        self.first = Node(self, settings, None)
        self.nodes = [self.first]

        self.weft(f"cluster init --name {name} --groups 1 --replication {replication} --config", self.first.config)
        self.first.start()
        self.wait_for("the first node", lambda: self.weft("stat /"))

    def env(self) -> dict[str, str]:
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self.dir),
            "WEFT_CONNECT": self.first.addr,
            "WEFT_CREDENTIAL": str(self.dir / "credential"),
            "WEFT_BACKUP_KEY_FILE": str(self.dir / "backup.key"),
        }

    def weft(self, words: str, *more: Word, stdin: bytes = b"") -> bytes:
        return run(self.bench.binary, *words.split(), *more, stdin=stdin, env=self.env())

    def json(self, words: str) -> Any:
        return json.loads(self.weft(words, "--json"))

    def join(self, settings: str = "", disk_mib: int | None = None) -> Node:
        node = Node(self, settings, disk_mib)
        token = re.findall(rb"weft-join-\S+", self.weft("cluster token"))[0]
        self.weft(f"cluster join --peer {self.first.addr} --token - --config", node.config, stdin=token)
        self.nodes.append(node)
        node.start()
        return node

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.is_running]

    def cpu_s(self) -> float:
        return sum(node.cpu_s() for node in self.running())

    def stop(self) -> None:
        for node in reversed(self.running()):
            node.stop()

    def wait_for(self, what: str, is_ready: Callable[[], object], pause_s: float = 0.1) -> None:
        """`is_ready` may fail before it returns something true, but no node may exit."""
        deadline = time.monotonic() + self.bench.scaled(TIMEOUT_S, least=120)
        cause = None
        while time.monotonic() < deadline:
            assert all(node.process.poll() is None for node in self.running()), f"a node exited before {what}"
            try:
                if is_ready():
                    return
            except (OSError, CommandError) as error:
                cause = error
            time.sleep(pause_s)
        raise TimeoutError(f"timed out waiting for {what}") from cause

    def wait_until_healthy(self) -> None:
        self.wait_for("a healthy cluster", lambda: self.weft("cluster wait --timeout 10"))

    def settle(self, quiet_s: float) -> None:
        """Waits until the cluster is healthy, and neither its map nor any node's chunks change for a while."""

        def state() -> list[int]:
            return [self.first.metric("weft_cluster_map_version"), *(node.metric("weft_chunks") for node in self.nodes)]

        def is_quiet() -> bool:
            self.wait_until_healthy()
            before = state()
            time.sleep(quiet_s)
            return state() == before

        self.wait_for("the last move", is_quiet)

    def log_entries(self) -> int:
        return self.first.metric(r"weft_raft_applied\S*")

    def spawn_client(self, name: str, *words: Word) -> subprocess.Popen[bytes]:
        """Runs a command that cannot open the nodes' files, like one on another machine."""
        hide = "".join(f"mount -t tmpfs none {node.data} && " for node in self.nodes)
        apart = ["unshare", "--mount", "sh", "-c", f'{hide}exec "$@"', "sh"]
        return self.bench.spawn(self.dir / f"{name}.log", self.env(), *apart, self.bench.binary, *words)

    @contextlib.contextmanager
    def mounted(self, *options: Word) -> Iterator[tuple[Path, int]]:
        """A mount, and the id of its process."""
        path = Path(tempfile.mkdtemp(prefix="mount", dir=self.dir))
        process = self.bench.spawn(path.with_suffix(".log"), self.env(), self.bench.binary, "mount", *options, path)
        self.wait_for("the mount", path.is_mount, pause_s=0.02)
        try:
            yield path, process.pid
        finally:
            run("umount", "--internal-only", "--lazy", path)
            process.wait(TIMEOUT_S)

    @contextlib.contextmanager
    def mounted_remotely(self) -> Iterator[tuple[Path, int]]:
        """As `mounted`, but all reads go through the nodes."""
        point = tempfile.mkdtemp(prefix="mount", dir=self.dir)
        process = self.spawn_client("remote-mount", "mount", point)
        path = Path(f"/proc/{process.pid}/root{point}")
        self.wait_for("the mount", path.is_mount, pause_s=0.02)
        try:
            yield path, process.pid
        finally:
            process.terminate()
            process.wait(TIMEOUT_S)

    @contextlib.contextmanager
    def mount(self) -> Iterator[Path]:
        """A mount that sends each change to the cluster."""
        with self.mounted("--durability", "strict") as (path, _):
            yield path
