"""The Kafka gateway beside a mount of the same cluster, with idempotent, uncompressed records of 1 KiB."""

import os
import statistics
import struct
import threading
import time

from confluent_kafka import Consumer, Producer, TopicPartition

from figures import MIB, Setup
from files_workload import Workload
from systems import Weft

PORT = 9092
USUAL = {"bootstrap.servers": f"127.0.0.1:{PORT}", "log_level": 2}
PARTITIONS = 4
RECORDS = 500_000
RECORD_BYTES = 1024
LATENCY_RATE = 100
LATENCY_S = 10
WAIT_S = 60


def producer(**settings: object) -> Producer:
    return Producer(USUAL | {"enable.idempotence": True} | settings)


def consumer(topic: str, partitions: int) -> Consumer:
    # By default librdkafka pauses for a second whenever its queue is full, which would be all that is measured.
    made = Consumer(USUAL | {"group.id": topic, "enable.auto.commit": False, "fetch.queue.backoff.ms": 5})
    made.list_topics(topic, WAIT_S)
    made.assign([TopicPartition(topic, partition, 0) for partition in range(partitions)])
    return made


def take(source: Consumer, count: int) -> list[bytes]:
    messages = source.consume(count, WAIT_S)
    if len(messages) < count or any(message.error() for message in messages):
        raise RuntimeError("records are missing")
    return [message.value() for message in messages]


def produce(topic: str) -> None:
    errors: list[object] = []
    sender = producer(**{"delivery.report.only.error": True, "on_delivery": lambda error, _: errors.append(error)})
    values = [os.urandom(RECORD_BYTES) for _ in range(1024)]

    for number in range(RECORDS):
        while True:
            try:
                sender.produce(topic, values[number % len(values)], partition=number % PARTITIONS)
                break
            except BufferError:
                sender.poll(0.005)

    if sender.flush(WAIT_S) or errors:
        raise RuntimeError(f"records were not delivered: {errors[:1]}")


def consume(topic: str) -> None:
    source = consumer(topic, PARTITIONS)
    for _ in range(RECORDS // 5000):
        take(source, 5000)
    source.close()


def latencies_ms(topic: str) -> list[float]:
    """From producing a record to consuming it, at a fixed rate. The first second is left out."""
    sender = producer(**{"linger.ms": 0, "socket.nagle.disable": True})
    source = consumer(topic, 1)
    count = LATENCY_RATE * (LATENCY_S + 1)
    started = time.perf_counter()

    def send() -> None:
        for number in range(count):
            time.sleep(max(0.0, started + number / LATENCY_RATE - time.perf_counter()))
            sender.produce(topic, struct.pack("d", time.perf_counter()).ljust(RECORD_BYTES), partition=0)
            sender.poll(0)

    threading.Thread(target=send, daemon=True).start()
    delays = []
    for _ in range(count):
        (sent,) = struct.unpack_from("d", take(source, 1)[0])
        delays.append((time.perf_counter() - sent) * 1000)
    source.close()
    return delays[LATENCY_RATE:]


def measure(setup: Setup) -> None:
    weft = Weft(setup)

    if "gateway" in setup.parts:
        os.environ["WEFT_STREAMS"] = "/bench"
        for topic in ("bulk", "slow"):
            weft.cluster.run("stream", "create", topic, "--partitions", PARTITIONS)
        weft.cluster.start_gateway(setup.scratch / "gateway.log", "--kafka", PORT)

        setup.record("median latency from producer to consumer", statistics.median(latencies_ms("slow")), "ms")
        for work in (produce, consume):
            started = time.perf_counter()
            work("bulk")
            setup.record(work.__name__, RECORDS * RECORD_BYTES / MIB / (time.perf_counter() - started), "MiB/s")

    if "mount" in setup.parts:
        workload = Workload(setup, weft)
        workload.sequential()
        workload.append()
        weft.unmount()
