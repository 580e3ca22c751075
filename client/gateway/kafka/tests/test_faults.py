"""A producer and a group of three keep going while a consumer, both gateways and a node fail."""

import os
import signal
import subprocess
import sys
import threading
import time

from confluent_kafka import Producer
from conftest import Gateway, stored, until, weft, weft_json

RECORDS = 50_000
PAUSE_SECONDS = int(os.environ.get("WEFT_SECONDS", 8))
# Logs each record before it commits it.
CONSUMER = """
import os, sys
from confluent_kafka import Consumer, KafkaException
consumer = Consumer({"bootstrap.servers": sys.argv[1], "group.id": "g", "auto.offset.reset": "earliest",
    "enable.auto.commit": False, "session.timeout.ms": 6000, "heartbeat.interval.ms": 500, "log_level": 0})
consumer.subscribe(["t"])
while True:
    messages = [message for message in consumer.consume(500, 0.2) if not message.error()]
    os.write(1, b"".join(b"read %d %d %s\\n" % (m.partition(), m.offset(), m.value()) for m in messages))
    try:
        done = [each for each in consumer.commit(asynchronous=False) if not each.error and each.offset >= 0]
        os.write(1, b"".join(b"commit %d %d -\\n" % (each.partition, each.offset) for each in done))
    except KafkaException:
        pass
"""


def test_no_acknowledged_record_is_lost_repeated_or_reordered(tmp_path):
    weft("stream", "create", "t", "--partitions", 4)
    acknowledged, errors, allowed = {}, [], threading.Semaphore(0)

    def delivered(error, message):
        if error:
            errors.append(error)
        acknowledged[message.partition(), message.offset()] = message.value().decode()

    def produce(servers):
        producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, "log_level": 0})
        for n in range(RECORDS):
            while n % 100 == 0 and producer.poll(0.02) is not None and not allowed.acquire(blocking=False):
                pass
            producer.produce("t", str(n), partition=n % 4, on_delivery=delivered)
        assert producer.flush(120) == 0

    def fault(inject):
        """Injects a fault while a fifth of the records is produced."""
        before = len(acknowledged)
        allowed.release(RECORDS // 500)
        until(lambda: len(acknowledged) > before + 1000)
        inject()
        until(lambda: len(acknowledged) == before + RECORDS // 5)

    def pause():
        # A third gateway deposes the paused one, which then wakes up with requests in its buffers.
        second.process.send_signal(signal.SIGSTOP)
        started = time.monotonic()
        with Gateway():
            time.sleep(max(0, PAUSE_SECONDS - (time.monotonic() - started)))
            second.process.send_signal(signal.SIGCONT)

    def group():
        return next(iter(weft_json("stream", "groups")), {"members": 0})

    with Gateway() as first, Gateway() as second, (tmp_path / "log").open("ab") as log:
        servers = f"{first.address},{second.address}"
        consumers = [subprocess.Popen([sys.executable, "-c", CONSUMER, servers], stdout=log) for _ in range(3)]
        try:
            until(lambda: group()["members"] == 3)
            (producer := threading.Thread(target=produce, args=[servers], daemon=True)).start()
            for inject in (consumers[0].kill, first.process.kill, pause):
                fault(inject)
            fault(lambda: os.kill(int(os.environ["LEADER_PID"]), signal.SIGKILL))
            fault(lambda: None)
            producer.join()
            until(lambda: sum(each["committed"] for each in group()["offsets"]) == RECORDS)
        finally:
            for consumer in consumers:
                consumer.kill()

    expected = {(n % 4, n // 4): str(n) for n in range(RECORDS)}
    assert not errors and acknowledged == expected
    assert {(record["partition"], record["offset"]): record["value"] for record in stored("t")} == expected
    seen, committed = set(), [0] * 4
    for kind, partition, offset, value in map(str.split, (tmp_path / "log").read_text().splitlines()):
        if kind == "commit":
            committed[int(partition)] = max(committed[int(partition)], int(offset))
        else:
            assert int(offset) >= committed[int(partition)] and expected[int(partition), int(offset)] == value
            seen.add(value)
    assert len(seen) == RECORDS
