"""Starting, awaiting and measuring the processes of a system."""

import contextlib
import os
import re
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

# GlusterFS and MooseFS refuse 127.0.0.1, so the loopback device gets this address too.
PRIVATE_ADDRESS = "10.77.0.1"
TIMEOUT_S = 900

Word = str | Path | int


def run(*command: Word) -> str:
    """Returns the standard output of a command that must succeed."""
    words = list(map(str, command))
    done = subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_S)
    if done.returncode != 0:
        raise RuntimeError(f"`{' '.join(words)}` failed: {(done.stderr or done.stdout)[-500:].strip()}")
    return done.stdout


def start(log: Path, *command: Word) -> subprocess.Popen[bytes]:
    with log.open("ab") as output:
        return subprocess.Popen(list(map(str, command)), stdout=output, stderr=output, start_new_session=True)


def wait_for(what: str, is_ready: Callable[[], object], seconds: float = 60) -> None:
    """Waits until `is_ready` returns something true. It may fail before that."""
    deadline = time.monotonic() + seconds
    cause = ""
    while time.monotonic() < deadline:
        try:
            if is_ready():
                return
        except (OSError, RuntimeError) as error:
            cause = f": {error}"
        time.sleep(0.05)
    raise RuntimeError(f"waited {seconds} s for {what}{cause}")


def is_listening(port: int, host: str = "127.0.0.1") -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def drop_caches() -> None:
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3\n")
    time.sleep(1)


def peak_mib(pid: int) -> float:
    """The most memory that a process has had resident; 0 if it has ended."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0
    return sum(map(int, re.findall(r"VmHWM:\s*(\d+)", status))) / 1024


def largest_server_mib(client: int) -> float:
    """The highest peak of all processes of this namespace, apart from this one and the client."""
    pids = {int(name) for name in os.listdir("/proc") if name.isdecimal()}
    return max(map(peak_mib, pids - {os.getpid(), client}))


def servers_cpu_s() -> float:
    """The CPU time so far of all running processes of this namespace, apart from this one."""
    ticks = 0
    for name in os.listdir("/proc"):
        if name.isdecimal() and int(name) != os.getpid():
            with contextlib.suppress(OSError):
                ticks += sum(map(int, Path(f"/proc/{name}/stat").read_text().rpartition(")")[2].split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")
