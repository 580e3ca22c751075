"""Four clients, with their default settings unless a test is about a setting."""

import asyncio
import subprocess

import aiokafka
import kafka
import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic
from conftest import error_of, read, send, stored, take, until, weft, weft_json

HEADERS = [("h", b"1"), ("h", b"2")]


def test_kafka_python(gateway, name):
    admin = kafka.KafkaAdminClient(bootstrap_servers=gateway.address)
    admin.create_topics([kafka.admin.NewTopic(name, -1, -1)])
    producer = kafka.KafkaProducer(bootstrap_servers=gateway.address)
    assert [producer.send(name, b"%d" % n, headers=HEADERS).get(30).offset for n in range(3)] == [0, 1, 2]
    consumer = kafka.KafkaConsumer(name, bootstrap_servers=gateway.address, group_id=name, auto_offset_reset="earliest")
    assert [(m.value, m.headers) for _, m in zip(range(3), consumer, strict=False)][2] == (b"2", HEADERS)
    consumer.commit()
    assert consumer.committed(kafka.TopicPartition(name, 0)) == 3
    admin.delete_topics([name])
    assert name not in admin.list_topics()
    for each in (consumer, producer, admin):
        each.close()


def test_aiokafka(gateway, name):
    async def run():
        for codec in (None, "gzip", "snappy", "lz4", "zstd"):
            options = {"compression_type": codec, "enable_idempotence": codec is not None}
            async with aiokafka.AIOKafkaProducer(bootstrap_servers=gateway.address, **options) as producer:
                await producer.send_and_wait(name, b"value" * 20_000)
        options = {"group_id": name, "auto_offset_reset": "earliest"}
        async with aiokafka.AIOKafkaConsumer(name, bootstrap_servers=gateway.address, **options) as consumer:
            return [(await consumer.getone()).value for _ in range(5)]

    assert asyncio.run(run()) == [record["value"].encode() for record in stored(name)] == [b"value" * 20_000] * 5
    assert [group["lag"] for group in weft_json("stream", "groups") if group["group"] == name] == [0]


def test_kcat(gateway, name):
    def kcat(*args, stdin=""):
        command = ["kcat", "-b", gateway.address, *args]
        return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout

    kcat("-P", "-t", name, stdin="a\nb\n")
    assert f'"{name}" with 1 partitions' in kcat("-L")
    assert kcat("-C", "-t", name, "-e") == kcat("-G", name, "-o", "beginning", "-e", name) == "a\nb\n"


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_codecs_headers_and_offsets_by_time(gateway, topic, codec):
    producer, times = Producer(gateway.config | {"compression.type": codec, "linger.ms": 100}), [10, 30, 20, 40, 50, 45]
    for time in times:
        producer.produce(topic, b"x" * 1000, b"\xff", headers=HEADERS, timestamp=time)
    assert producer.flush(30) == 0
    assert (weft_json("stream", "show", topic)["bytes"] < 2000) == (codec != "none")
    assert [(m.timestamp()[1], m.headers()) for m in read(gateway.config, topic, 6)] == [(t, HEADERS) for t in times]
    fields = {"partition": 0, "offset": 1, "timestamp_ms": 30, "key": {"base64": "/w=="}, "value": "x" * 1000}
    assert stored(topic)[1] == fields | {"headers": [["h", "1"], ["h", "2"]]}
    consumer = Consumer(gateway.config | {"group.id": topic})
    found = [consumer.offsets_for_times([TopicPartition(topic, 0, time)], 30)[0].offset for time in (0, 20, 41, 51)]
    assert found == [0, 1, 4, -1]
    consumer.close()


def test_topics_are_administered(gateway, name):
    admin = AdminClient(gateway.config)
    for wrong, error in [
        (NewTopic("a/b", 1), "TOPIC_EXCEPTION"),
        (NewTopic("..", 1), "TOPIC_EXCEPTION"),
        (NewTopic(name, 5000), "INVALID_PARTITIONS"),
        (NewTopic(name, 1, config={"cleanup.policy": "sometimes"}), "INVALID_CONFIG"),
    ]:
        assert error_of(admin.create_topics([wrong])) == error
    new = NewTopic(name, 3, 3, config={"retention.ms": "86400000"})
    assert error_of(admin.create_topics([new], validate_only=True)) is None
    assert [error_of(admin.create_topics([new])) for _ in range(2)] == [None, "TOPIC_ALREADY_EXISTS"]
    (settings,) = admin.describe_configs([ConfigResource("topic", name)]).values()
    assert [settings.result(30)[key].value for key in ("retention.ms", "retention.bytes")] == ["86400000", "-1"]
    assert len(admin.list_topics(timeout=30).topics[name].partitions) == 3
    assert send(gateway.config, name, ["old"], partition=0) == [0]
    consumer = Consumer(gateway.config | {"group.id": name})
    consumer.commit(offsets=[TopicPartition(name, 0, 1)], asynchronous=False)
    assert [error_of(admin.delete_topics([name])) for _ in range(2)] == [None, "UNKNOWN_TOPIC_OR_PART"]
    assert send(gateway.config, name, ["new"]) == [0]
    assert consumer.committed([TopicPartition(name, 0)], 30)[0].offset < 0
    consumer.close()


def test_transactions_are_refused(gateway):
    with pytest.raises(KafkaException, match="TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
        Producer(gateway.config | {"transactional.id": "t"}).init_transactions(30)


@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_a_group_shares_partitions(gateway, name, strategy):
    weft("stream", "create", name, "--partitions", 4)
    settings = {"group.id": name, "partition.assignment.strategy": strategy, "heartbeat.interval.ms": 100}
    consumers, admin = [], AdminClient(gateway.config)

    def shares():
        assert not any(consumer.poll(0.02) for consumer in consumers)
        return sorted(len(consumer.assignment()) for consumer in consumers)

    for expected in ([4], [2, 2], [1, 1, 2]):
        consumers.append(Consumer(gateway.config | settings))
        consumers[-1].subscribe([name])
        until(lambda: shares() == expected)  # noqa: B023
    described = admin.describe_consumer_groups([name])[name].result(30)
    assert sum(len(member.assignment.topic_partitions) for member in described.members) == 4
    listed = {group.group_id: group.state.name for group in admin.list_consumer_groups().result(30).valid}
    assert listed[name] == "STABLE" and error_of(admin.delete_consumer_groups([name])) == "NON_EMPTY_GROUP"
    consumers.pop().close()
    until(lambda: shares() == [2, 2])
    for consumer in consumers:
        consumer.close()
    assert [error_of(admin.delete_consumer_groups([name])) for _ in range(2)] == [None, "GROUP_ID_NOT_FOUND"]


def test_a_static_member_restarts_without_a_rebalance(gateway, topic):
    send(gateway.config, topic, "abc")
    settings = {"group.id": topic, "group.instance.id": "i", "auto.offset.reset": "earliest"}
    for expected in "ab":
        consumer = Consumer(gateway.config | settings | {"enable.auto.commit": False})
        consumer.subscribe([topic])
        (message,) = take(consumer, 1)
        assert message.value().decode() == expected
        consumer.commit(message, asynchronous=False)
        consumer.close()
    assert '"generation":1,' in weft("cat", f"/streams/.@kafka/groups/{topic}.json")
    assert [topic, "Stable", "1", "1", topic] in [line.split() for line in weft("stream", "groups").splitlines()]
