"""Compacted topics, with real clients."""

import asyncio
import os
import random
import subprocess
import time

import aiokafka
import kafka
import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from conftest import Gateway, send, stored, until, weft, weft_json

SOON = ["--compact", "--set", "segment.ms=100", "--set", "min.cleanable.dirty.ratio=0"]


def with_librdkafka(gateway, topic):
    consumer = Consumer(gateway.config | {"group.id": "reader", "enable.partition.eof": True, "check.crcs": True})
    consumer.assign([TopicPartition(topic, 0, 0)])
    found = []
    while not (message := consumer.poll(60)).error():
        found.append((message.offset(), message.key(), message.value(), message.timestamp()[1], message.headers()))
    assert message.error().code() == KafkaError._PARTITION_EOF
    consumer.close()
    return found


def fields(records):
    return [(each.offset, each.key, each.value, each.timestamp, list(each.headers)) for each in records]


def with_kafka_python(gateway, topic, end):
    consumer, partition = kafka.KafkaConsumer(bootstrap_servers=gateway.address), kafka.TopicPartition(topic, 0)
    consumer.assign([partition])
    consumer.seek(partition, 0)
    found = []
    until(lambda: found.extend(consumer.poll(100).get(partition, [])) or consumer.position(partition) == end)
    consumer.close()
    return fields(found)


async def with_aiokafka(gateway, topic, end):
    partition, found = aiokafka.TopicPartition(topic, 0), []
    async with asyncio.timeout(60), aiokafka.AIOKafkaConsumer(bootstrap_servers=gateway.address) as consumer:
        consumer.assign([partition])
        consumer.seek(partition, 0)
        while await consumer.position(partition) < end:
            found += (await consumer.getmany(timeout_ms=100)).get(partition, [])
    return fields(found)


def records(topic, *args):
    return weft_json("stream", "show", topic, *args)["records"]


@pytest.mark.parametrize("codecs", [["gzip"], ["snappy", "lz4", "zstd"]])
def test_every_client_reads_the_latest_value_of_each_key(gateway, name, codecs):
    weft("stream", "create", name, *SOON, "--set", "delete.retention.ms=0")
    sent = []
    for codec in ["none", "none", *codecs, "none"]:
        producer = Producer(gateway.config | {"compression.type": codec, "linger.ms": 100, "enable.idempotence": True})
        for key in (b"hot", codec.encode(), b"gone"):
            value = None if len(sent) == 3 * len(codecs) + 8 else b"%d" % len(sent) * 100
            sent.append((len(sent), key, value, 1000 + len(sent), [("h", b"1"), ("h", b"2")]))
            producer.produce(name, value, key, timestamp=sent[-1][3], headers=sent[-1][4])
        assert producer.flush(60) == 0
    assert send(gateway.config, name, [b"no key"]) == ["INVALID_RECORD"]

    expected = sorted(record for record in {record[1]: record for record in sent}.values() if record[2])
    until(lambda: records(name) == len(expected))
    assert with_librdkafka(gateway, name) == expected
    # kafka-python would need a package for each other codec.
    assert codecs != ["gzip"] or with_kafka_python(gateway, name, len(sent)) == expected
    assert asyncio.run(with_aiokafka(gateway, name, len(sent))) == expected
    assert [record["offset"] for record in stored(name)] == [record[0] for record in expected]


def test_tombstones_and_young_records_stay(gateway, name):
    for topic, setting in [(name, "delete.retention.ms=3600000"), (f"{name}-young", "min.compaction.lag.ms=3600000")]:
        weft("stream", "create", topic, *SOON, "--set", setting)
        weft("stream", "produce", topic, "--key-separator", "=", input="a=1\nb=x=y\na=\n")
    with pytest.raises(subprocess.CalledProcessError):
        weft("stream", "produce", name, input="no key\n")

    until(lambda: records(name) == 2)
    assert [record[:3] for record in with_librdkafka(gateway, name)] == [(1, b"b", b"x=y"), (2, b"a", None)]
    assert records(f"{name}-young") == 3


def test_a_snapshot_keeps_what_compaction_removes_and_a_rollback_brings_it_back(name):
    weft("volume", "create", name)
    streams = ("--streams", f"/{name}")
    weft("stream", "create", "t", *SOON, *streams)
    weft("stream", "produce", "t", "--key-separator", "=", *streams, input="a=1\na=2\n")
    weft("snapshot", "create", f"{name}@before")

    with Gateway(*streams) as gateway:
        send(gateway.config, "t", [b"3"], key=b"a")
        until(lambda: [record["value"] for record in stored("t", *streams)] == ["3"])
        assert records("t", "--streams", f"/{name}/.snapshot/before") == 2
        weft("snapshot", "rollback", f"{name}@before")
        until(lambda: [record["value"] for record in stored("t", *streams)] == ["2"])


def test_kills_lose_no_latest_value_and_repeat_no_record(name):
    streams = ("--streams", f"/{name}", "--compaction-memory", "64K")
    weft("stream", "create", "t", *SOON, "--set", "segment.bytes=100000", *streams[:2])
    rng, sent, errors = random.Random(1), [], []
    gateway = Gateway(*streams)
    producer = Producer(
        gateway.config | {"enable.idempotence": True, "batch.size": 20000, "reconnect.backoff.max.ms": 200}
    )

    for _ in range(int(os.environ.get("WEFT_ROUNDS", 2))):
        for _ in range(20):
            assert producer.flush(60) == 0
            for _ in range(200):
                sent.append(b"%d" % rng.randrange(1500))
                producer.produce("t", b"%0100d" % (len(sent) - 1), sent[-1], on_delivery=lambda e, _: errors.append(e))
        time.sleep(rng.random() / 50)
        gateway.process.kill()
        gateway.process.wait()
        gateway = Gateway(*streams, address=gateway.address)
    assert producer.flush(60) == 0 and not any(errors)

    latest = sorted({key: (offset, key, b"%0100d" % offset) for offset, key in enumerate(sent)}.values())
    with gateway:
        until(lambda: records("t", *streams[:2]) == len(latest))
        assert [record[:3] for record in with_librdkafka(gateway, "t")] == latest
