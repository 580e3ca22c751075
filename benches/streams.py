"""A Kafka gateway's memory with 1,000 partitions, and the time of a take-over as a partition grows.

Needs confluent-kafka, `weft` on the path, and a running cluster such as `weft dev`. It starts its own gateways.
"""

import contextlib
import os
import re
import statistics
import subprocess
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition

PARTITIONS = 1000
VALUE = os.urandom(1024)


def weft(*args: str) -> None:
    subprocess.run(["weft", *args], stdout=subprocess.DEVNULL, check=True)


@contextlib.contextmanager
def gateway() -> Iterator[tuple[str, int]]:
    """Yields its address and pid. It is killed, so that it leaves no final checkpoint."""
    with subprocess.Popen(["weft", "gateway", "--kafka", ":0"], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield process.stdout.readline().split()[-1], process.pid
        finally:
            process.kill()


def produce(address: str, topic: str, count: int, partitions: int = 1) -> None:
    producer = Producer({"bootstrap.servers": address, "enable.idempotence": True, "log_level": 0})
    for n in range(count):
        while len(producer) > 50_000:
            producer.poll(0.01)
        producer.produce(topic, VALUE, partition=n % partitions)
    assert producer.flush(600) == 0


def memory() -> None:
    weft("stream", "create", "wide", "--partitions", str(PARTITIONS))
    with gateway() as (address, pid):
        produce(address, "wide", left := 500 * PARTITIONS, PARTITIONS)
        consumer = Consumer({"bootstrap.servers": address, "group.id": "bench"})
        consumer.assign([TopicPartition("wide", partition, 0) for partition in range(PARTITIONS)])
        while left:
            left -= len(consumer.consume(min(left, 10_000), 0.1))
        consumer.close()
        peak_kib = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]
    print(f"{PARTITIONS} partitions, 500 MiB in and out: at most {int(peak_kib) >> 10} MiB")


def take_over() -> None:
    seconds: dict[int, list[float]] = {20: [], 2000: []}
    with gateway() as (address, _):
        for mib in seconds:
            weft("stream", "create", str(mib))
            produce(address, str(mib), mib << 10)
    for _ in range(5):
        time.sleep(6)  # The dead gateway's locks expire, which takes as long for any partition.
        with gateway() as (address, _):
            for mib, times in seconds.items():
                consumer = Consumer({"bootstrap.servers": address, "group.id": "bench"})
                consumer.list_topics(str(mib), 30)
                started = time.perf_counter()
                assert consumer.get_watermark_offsets(TopicPartition(str(mib), 0), 30) == (0, mib << 10)
                times.append(time.perf_counter() - started)
                consumer.close()
    short, long = (statistics.median(times) * 1000 for times in seconds.values())
    print(f"take-over: {short:.0f} ms at 20 MiB, {long:.0f} ms at 2,000 MiB")


def main() -> None:
    volume = f"bench-{uuid.uuid4().hex}"
    weft("volume", "create", volume)
    os.environ["WEFT_STREAMS"] = f"/{volume}"
    memory()
    take_over()
    weft("volume", "delete", volume, "--yes", "--now")


if __name__ == "__main__":
    main()
