"""`kafka.rs` starts a cluster, and for most tests the mount `$MOUNT`. The tests start their gateways."""

import json
import subprocess
import time
import urllib.request
import uuid

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition


def weft(*args, **options):
    return subprocess.run(["weft", *map(str, args)], check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def weft_json(*args, **options):
    return json.loads(weft(*args, "--json", **options))


def stored(topic, *args, **options):
    """The records of a topic, read from its files."""
    lines = weft("stream", "consume", topic, "--from-beginning", "--json", *args, **options).splitlines()
    return [json.loads(line) for line in lines]


def until(condition, seconds=90):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


class Gateway:
    def __init__(self, *args, address=":0", **options):
        command = ["weft", "gateway", "--kafka", address, *map(str, args)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options)
        self.address = self.process.stdout.readline().split()[-1]
        self.config = {"bootstrap.servers": self.address}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            self.process.terminate()
            assert self.process.wait(60) == 0


def send(config, topic, values, **fields):
    """The offset or the error's name for each value."""
    results, producer = [], Producer(config)

    def delivered(error, message):
        results.append(error.name() if error else message.offset())

    for value in values:
        producer.produce(topic, value, on_delivery=delivered, **fields)
    assert producer.flush(60) == 0
    return results


def take(consumer, count):
    messages, deadline = [], time.monotonic() + 60
    while len(messages) < count:
        assert time.monotonic() < deadline, f"{len(messages)} of {count}"
        messages += consumer.consume(count - len(messages), 0.05)
        assert not [message.error() for message in messages if message.error()]
    return messages


def read(config, topic, count, partitions=1):
    """The first records of a topic, outside any group."""
    consumer = Consumer(config | {"group.id": "reader", "enable.auto.commit": False, "fetch.wait.max.ms": 50})
    consumer.assign([TopicPartition(topic, partition, -2) for partition in range(partitions)])
    messages = take(consumer, count)
    consumer.close()
    return messages


def metrics(gateway):
    """The values by name and labels."""
    with urllib.request.urlopen(f"http://{gateway.address}/.weft/metrics", timeout=60) as page:
        lines = page.read().decode().splitlines()
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if line[0] != "#")}


def result_of(futures):
    """The result of one call of confluent-kafka's admin client."""
    (future,) = futures.values()
    return future.result(30)


def error_of(futures):
    """The name of the error of one call of confluent-kafka's admin client."""
    try:
        result_of(futures)
    except KafkaException as error:
        return error.args[0].name()


@pytest.fixture(scope="session")
def gateway():
    with Gateway() as started:
        yield started


@pytest.fixture
def name():
    return uuid.uuid4().hex


@pytest.fixture
def topic(name):
    weft("stream", "create", name)
    return name
