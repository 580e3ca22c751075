"""Changing topics, deleting records and offsets, and metrics."""

import subprocess
import time

import pytest
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Consumer, Producer, TopicCollection, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
    OffsetSpec,
)
from conftest import error_of, metrics, read, result_of, send, stored, until, weft, weft_json
from raw import Client, batch


@pytest.fixture(scope="module")
def admin(gateway):
    return AdminClient(gateway.config)


def change(admin, topic, operation, name, value):
    entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType[operation])
    return error_of(admin.incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=[entry])]))


def given(topic):
    return weft_json("stream", "show", topic)["settings"]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_settings_are_changed_or_refused(admin, topic):
    assert change(admin, topic, "SET", "retention.ms", "86400000") is None
    assert change(admin, topic, "APPEND", "cleanup.policy", "compact") is None
    assert change(admin, topic, "SET", "remote.storage.enable", "true") == "INVALID_CONFIG"
    assert given(topic) == {"cleanup.policy": "compact,delete", "retention.ms": "86400000"}

    described = result_of(admin.describe_configs([ConfigResource("topic", topic)]))
    assert (described["retention.ms"].is_default, described["segment.ms"].is_default) == (False, True)
    everything = {name: entry.value for name, entry in described.items()}
    assert error_of(admin.alter_configs([ConfigResource("topic", topic, set_config=everything)])) is None
    assert error_of(admin.alter_configs([ConfigResource("topic", topic, set_config={"segment.ms": "5000"})])) is None
    assert given(topic) == {"segment.ms": "5000"}

    weft("stream", "alter", topic, "--unset", "segment.ms", "--retention", "1h")
    assert given(topic) == {"retention.ms": "3600000"}


def test_settings_are_honoured(gateway, admin, name):
    config = {"max.message.bytes": "5000", "compression.type": "zstd", "message.timestamp.type": "LogAppendTime"}
    result_of(admin.create_topics([NewTopic(name, 1, config=config | {"unclean.leader.election.enable": "false"})]))
    assert send(gateway.config, name, [bytes(6000)]) == ["MSG_SIZE_TOO_LARGE"]
    assert send(gateway.config, name, [bytes(4000)], timestamp=1) == [0]

    (message,) = read(gateway.config, name, 1)
    kind, time_ms = message.timestamp()
    assert (
        message.value() == bytes(4000) and kind == TIMESTAMP_LOG_APPEND_TIME and time_ms > time.time() * 1000 - 600_000
    )
    assert weft_json("stream", "show", name)["bytes"] < 200


def test_partitions_only_grow(gateway, admin, topic):
    assert error_of(admin.create_partitions([NewPartitions(topic, 9)], validate_only=True)) is None
    errors = [error_of(admin.create_partitions([NewPartitions(topic, count)])) for count in (3, 3, 2)]
    assert errors == [None, "INVALID_PARTITIONS", "INVALID_PARTITIONS"]
    assert send(gateway.config, topic, [b"v"], partition=2) == [0]

    assert len(weft_json("stream", "alter", topic, "--partitions", 4)["partitions"]) == 4
    with pytest.raises(subprocess.CalledProcessError):
        weft("stream", "alter", topic, "--partitions", 1)


def test_records_are_deleted_up_to_an_offset(gateway, admin, name):
    weft("stream", "create", name, "--set", "segment.bytes=1024")
    for n in range(4):
        send(gateway.config, name, [b"%d" % n * 600] * 2, timestamp=[5, 9, 7, 6][n])

    def delete(offset):
        return admin.delete_records([TopicPartition(name, 0, offset)])

    def offset(spec):
        return result_of(admin.list_offsets({TopicPartition(name, 0): spec})).offset

    assert offset(OffsetSpec.max_timestamp()) == 2
    assert [result_of(delete(n)).low_watermark for n in (5, 1)] == [5, 5] and error_of(
        delete(9)
    ) == "OFFSET_OUT_OF_RANGE"
    assert [
        offset(spec) for spec in (OffsetSpec.earliest(), OffsetSpec.for_timestamp(1), OffsetSpec.max_timestamp())
    ] == [5] * 3
    assert [message.offset() for message in read(gateway.config, name, 3)] == [5, 6, 7]
    assert [record["offset"] for record in stored(name)] == [5, 6, 7]

    assert result_of(delete(-1)).low_watermark == 8 and weft_json("stream", "show", name)["bytes"] == 0
    assert send(gateway.config, name, [b"v"]) == [8]
    weft("stream", "alter", name, "--compact")
    assert error_of(delete(9)) == "POLICY_VIOLATION"


def test_a_topic_that_is_made_again_has_a_new_id_and_keeps_its_producer(gateway, admin, topic):
    producer = Producer(gateway.config | {"enable.idempotence": True})
    ids, errors = set(), []
    for _ in range(2):
        producer.produce(topic, b"v", on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(60) == 0 and len(stored(topic)) == 1
        ids.add(str(result_of(admin.describe_topics(TopicCollection([topic]))).topic_id))
        weft("stream", "delete", topic, "--yes")
        weft("stream", "create", topic)
    assert len(ids) == 2 and errors == [None, None]


def test_metrics_have_throughput_errors_and_lag(gateway, admin, topic):
    send(gateway.config, topic, [b"v"] * 5)
    read(gateway.config, topic, 5)
    error_of(admin.create_topics([NewTopic(topic, 1)]))
    consumer = Consumer(gateway.config | {"group.id": 'a "group"'})
    consumer.commit(offsets=[TopicPartition(topic, 0, 2)], asynchronous=False)
    consumer.close()

    until(lambda: metrics(gateway).get(f'weft_kafka_group_lag{{group="a \\"group\\"",topic="{topic}"}}') == 3)
    values = metrics(gateway)
    assert values[f'weft_kafka_produced_records_total{{topic="{topic}"}}'] == 5
    assert values[f'weft_kafka_fetched_bytes_total{{topic="{topic}"}}'] == weft_json("stream", "show", topic)["bytes"]
    assert values['weft_kafka_errors_total{error="TopicAlreadyExists"}'] >= 1


def test_a_running_consumer_skips_nothing_of_a_topic_that_is_made_again(gateway, topic):
    client = Client(gateway, topic)
    client.produce(batch(b"old"))
    assert client.fetched(client.send_fetch(0))[2] == [b"old"]

    weft("stream", "delete", topic, "--yes")
    weft("stream", "create", topic)
    weft("stream", "produce", topic, input="a\nb\n")
    assert client.fetched(client.send_fetch(1))[0] == 1 and client.fetched(client.send_fetch(0))[2] == [b"a", b"b"]


def test_the_command_gives_a_key_the_partition_that_other_clients_do(gateway, name):
    keys = [f"ké{n}" for n in range(12)]
    weft("stream", "create", name, "--partitions", 2)
    command = ["timeout", "120", "weft", "stream", "produce", name, "--key-separator", "="]
    with subprocess.Popen(command, stdin=subprocess.PIPE, encoding="utf-8") as running:
        print(*(f"{key}=early" for key in keys), sep="\n", file=running.stdin, flush=True)
        until(lambda: len(stored(name)) == len(keys))
        weft("stream", "alter", name, "--partitions", 3)
        print(*(f"{key}=command" for key in keys), sep="\n", file=running.stdin)
    assert running.returncode == 0

    producer = Producer(gateway.config | {"partitioner": "murmur2_random"})
    for key in keys:
        producer.produce(name, "client", key)
    assert producer.flush(60) == 0
    weft("stream", "produce", name, "--key-separator", "=", "--partition", 1, input=f"{keys[0]}=chosen\n")

    records = stored(name)
    placed = {value: {} for value in ("early", "command", "client", "chosen")}
    for record in records:
        placed[record["value"]][record["key"]] = record["partition"]
    assert placed["command"] == placed["client"] and set(placed["client"].values()) == {0, 1, 2}
    assert placed["chosen"] == {keys[0]: 1} and len(records) == 3 * len(keys) + 1


def test_the_command_follows_new_partitions_and_a_rollback(name):
    streams = ("--streams", f"/{name}")
    weft("volume", "create", name)
    weft("stream", "create", "t", *streams)
    weft("snapshot", "create", f"{name}@empty")
    command = ["timeout", "120", "weft", "stream", "consume", "t", "--from-beginning", "--follow", *streams]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as follower:
        for partition in range(2):
            weft("stream", "alter", "t", "--partitions", partition + 1, *streams)
            weft("stream", "produce", "t", "--partition", partition, *streams, input=f"{partition}\n")
            assert follower.stdout.readline() == f"{partition}\n"

        weft("snapshot", "rollback", f"{name}@empty")
        weft("stream", "produce", "t", *streams, input="again\n")
        assert follower.stdout.readline() == "again\n"
        follower.terminate()
