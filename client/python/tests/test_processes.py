import contextlib
import multiprocessing
import os
import signal
import threading
import time
from pathlib import Path

import pytest

import weft

LEADER = int(os.environ["LEADER_PID"])


def stop(pid):
    """Sends SIGSTOP and waits for its effect: until the main thread is scheduled, the others keep serving requests."""
    os.kill(pid, signal.SIGSTOP)
    while "(stopped)" not in Path(f"/proc/{pid}/status").read_text():
        time.sleep(0.01)


def in_eight_forks(work):
    context = multiprocessing.get_context("fork")
    start = context.Barrier(8)
    workers = [context.Process(target=lambda: (start.wait(), work())) for _ in range(8)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert [worker.exitcode for worker in workers] == [0] * 8


def test_forked_workers_read_after_their_parent_has(client, root):
    data = os.urandom(6_000_000)
    client.fs.pipe(f"{root}/a", data)
    with client.fs.open(f"{root}/a") as inherited, client.fs.open(f"{root}/b", "wb") as unfinished:
        assert inherited.read(10) == data[:10]

        def work():
            assert client.fs.cat(f"{root}/a") == data
            assert inherited.read() == data[10:]
            unfinished.close()
            client.datasets.publish(f"weft://{root}/a", f"{root}/d")

        in_eight_forks(work)
        assert not client.fs.exists(f"{root}/b")
        assert inherited.read() == data[10:]
    assert [release.version for release in client.datasets.list(f"{root}/d")] == list(range(1, 9))


def test_eight_processes_lose_no_increment(client, root):
    rounds = int(os.environ.get("WEFT_ROUNDS", 20))
    table = client.tables.create(root)
    table.put("counter", 0)

    def work():
        added = 0
        while added < rounds:
            document = table.get("counter")
            with contextlib.suppress(weft.ConflictError):
                table.put("counter", document.value + 1, if_version=document.version)
                added += 1

    in_eight_forks(work)
    assert table.get("counter").value == 8 * rounds


def test_ctrl_c_interrupts_a_call_that_waits(client, root):
    client.fs.pipe(f"{root}/a", b"1")
    nodes = [int(pid) for pid in os.environ["NODE_PIDS"].split()]
    for pid in nodes:
        stop(pid)
    try:
        # The timer's thread only runs if the call has released the GIL.
        threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            client.fs.pipe(f"{root}/a", b"2")
    finally:
        for pid in nodes:
            os.kill(pid, signal.SIGCONT)
    assert client.fs.cat(f"{root}/a") == b"1"


def test_a_node_killed_during_a_read_and_a_write_causes_no_error(client, root):
    data = os.urandom(96 << 20)
    client.fs.pipe(f"{root}/a", data)
    with client.fs.open(f"{root}/a") as source, client.fs.open(f"{root}/b", "wb") as target:
        while piece := source.read(8 << 20):
            target.write(piece)
            if target.tell() == 24 << 20:
                os.kill(LEADER, signal.SIGKILL)
    assert client.fs.cat(f"{root}/b") == data
