"""The volume of the topics is rolled back, with or without a running gateway."""

import select
import subprocess
import time

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from conftest import Gateway, read, send, stored, take, until, weft, weft_json
from raw import Client, batch


def end(gateway):
    """The end of the log, or None while the gateway starts again."""
    consumer = Consumer(gateway.config | {"group.id": "other"})
    try:
        return consumer.get_watermark_offsets(TopicPartition("t", 0), 10)[1]
    except KafkaException:
        return None
    finally:
        consumer.close()


def committed(consumer: Consumer, offset: int) -> bool:
    try:
        consumer.commit(offsets=[TopicPartition("t", 0, offset)], asynchronous=False)
    except KafkaException:
        return False
    return True


def test_a_running_consumer_gets_every_new_record():
    weft("volume", "create", "streams")
    weft("stream", "create", "t", "--partitions", 1)
    with Gateway() as gateway:
        options = {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        consumer = Consumer(gateway.config | options | {"heartbeat.interval.ms": 200, "session.timeout.ms": 200_000})
        consumer.subscribe(["t"])
        for snapshot in ("kept", "lost"):
            send(gateway.config, "t", ["old"] * 10)
            take(consumer, 10)
            consumer.commit(asynchronous=False)
            weft("snapshot", "create", f"streams@{snapshot}")

        weft("snapshot", "rollback", "streams@kept", "--keep", "undone")
        until(lambda: end(gateway) == 20)
        missing = {f"new {number}".encode() for number in range(15)}
        send(gateway.config, "t", sorted(missing))

        deadline = time.monotonic() + 60
        while missing:
            assert time.monotonic() < deadline, missing
            missing -= {message.value() for message in consumer.consume(15, 0.1)}
        # The records may arrive before the consumer has joined its group again.
        until(lambda: consumer.poll(0.1) is None and committed(consumer, 35))

    # The former member would hold up the rebalance for its whole session.
    weft("volume", "promote", "undone", "--as", "streams")
    with Gateway(address=gateway.address):
        assert send(gateway.config, "t", ["last"]) == [35]
        until(lambda: consumer.poll(0.1) is None and committed(consumer, 36))
        consumer.close()


def test_a_running_idempotent_producer_goes_on():
    weft("volume", "create", "events")
    weft("stream", "create", "t", "--streams", "/events")
    with Gateway("--streams", "/events") as gateway:
        producer = Producer(gateway.config | {"enable.idempotence": True})
        errors = []

        def produce():
            producer.produce("t", "value", on_delivery=lambda error, _: errors.append(error))
            producer.flush(60)

        for snapshot in ("kept", "lost"):
            produce()
            weft("snapshot", "create", f"events@{snapshot}")
        weft("snapshot", "rollback", "events@kept")
        weft("snapshot", "create", "events@again")
        produce()
        weft("snapshot", "rollback", "events@again", "--keep", "second")
        assert send(gateway.config, "t", ["other"]) == [3]

    with Gateway("--streams", "/events", address=gateway.address):
        produce()
        assert errors == [None] * 4


def test_no_offset_is_given_out_twice(name: str) -> None:
    streams = ("--streams", f"/{name}")

    def produce(where: tuple[str, str] = streams) -> int:
        weft("stream", "produce", "t", *where, input="value\n")
        return stored("t", *where)[-1]["offset"]

    weft("mkdir", f"/{name}")
    weft("volume", "create", name, "--at", f"/{name}/t")
    weft("stream", "create", "t", *streams)
    produce()
    weft("snapshot", "create", f"{name}@one")
    assert [produce(), produce()] == [1, 2]

    weft("mkdir", "/kept")
    weft("snapshot", "rollback", f"{name}@one", "--keep", "first", "--at", "/kept/t")
    assert [produce(), produce(("--streams", "/kept")), produce()] == [3, 4, 4]
    weft("volume", "promote", "first", "--as", name)
    assert produce() == 5

    # The end of a deleted log is unknown.
    weft("volume", "promote", "first", "--as", name)
    assert produce() == 6
    weft("volume", "promote", "first", "--as", name)
    weft("volume", "delete", "first", "--yes")
    weft("volume", "quota", name, "--bytes", 1)
    with Gateway(*streams) as gateway:
        assert len(read(gateway.config, "t", 5)) == 5
        weft("volume", "quota", name, "--bytes", "1G")
        assert produce() == 6 + 4 * 2**31
        assert [message.offset() for message in read(gateway.config, "t", 6)] == [0, 1, 2, 4, 5, 6 + 4 * 2**31]

        consumer = Consumer(gateway.config | {"group.id": "g"})
        assert committed(consumer, 1)
        consumer.close()
    assert weft_json("stream", "show", "t", *streams)["records"] == 6
    assert weft("stream", "groups", *streams).split()[-2] == "5"


def test_deleted_logs_never_overlap(name: str) -> None:
    streams = ("--streams", f"/{name}")

    def produce(topic: str = "t") -> int:
        weft("stream", "produce", topic, *streams, input="value\n")
        return stored(topic, *streams)[-1]["offset"]

    weft("volume", "create", name)
    weft("stream", "create", "t", *streams)
    weft("snapshot", "create", f"{name}@unused")
    for clone in ("one", "two"):
        weft("volume", "clone", f"{name}@unused", clone)
    weft("stream", "create", "own", "--streams", "/two")
    offsets = [produce()]

    # The origin cannot be deleted while it has clones.
    weft("volume", "promote", "one", "--as", name)
    weft("stream", "delete", "t", "--streams", "/one", "--yes")
    offsets.append(produce())
    weft("volume", "promote", "two", "--as", name)
    weft("volume", "delete", "two", "--yes")
    assert [*offsets, produce()] == [0, 2**31, 2 * 2**31]

    weft("stream", "create", "new", *streams)
    assert produce("own") == 0
    # The deleted volume may have had a topic of this name.
    assert produce("new") >= 2**28


def test_a_gateway_misses_a_promotion_and_its_undo(name: str) -> None:
    # A gateway does not watch a topic that is a volume of its own.
    streams = ("--streams", f"/{name}")
    weft("mkdir", f"/{name}")
    weft("mkdir", "/missed")
    weft("volume", "create", name, "--at", f"/{name}/t")
    weft("stream", "create", "t", *streams)
    weft("snapshot", "create", f"{name}@empty")
    weft("volume", "clone", f"{name}@empty", "missed", "--at", "/missed/t")
    weft("stream", "produce", "t", "--streams", "/missed", input="a\nb\nc\n")

    with Gateway(*streams) as gateway:
        assert Client(gateway, "t").produce(batch(b"first")) == (0, 0)
        for _ in range(2):
            weft("volume", "promote", "missed", "--as", name)
        assert send(gateway.config, "t", ["last"]) == [3]


def test_the_command_follows_from_where_it_was(name: str) -> None:
    streams = ("--streams", f"/{name}")
    weft("volume", "create", name)
    weft("stream", "create", "t", *streams)
    weft("snapshot", "create", f"{name}@empty")
    command = ["timeout", "60", "weft", "stream", "consume", "t", "--follow", *streams]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as follower:
        while not select.select([follower.stdout], [], [], 0.2)[0]:
            weft("stream", "produce", "t", *streams, input="before\n")

        weft("snapshot", "rollback", f"{name}@empty")
        weft("stream", "produce", "t", *streams, input="after\n")
        assert "after\n" in follower.stdout
        follower.terminate()


def test_a_gateway_leaves_the_path_of_a_deleted_volume_free(tmp_path):
    weft("volume", "create", "plant")
    log = tmp_path / "log"
    with log.open("w") as errors, Gateway("--streams", "/plant/streams", stderr=errors) as gateway:
        weft("volume", "delete", "plant", "--yes")
        until(lambda: "is gone" in log.read_text() or "plant" in weft("ls", "/"))

        weft("volume", "create", "plant")
        weft("stream", "create", "t", "--streams", "/plant/streams")
        until(lambda: end(gateway) == 0)


def test_a_topic_that_a_restored_copy_may_lack_starts_above_its_former_offsets():
    weft("volume", "create", "whole")
    streams = ("--streams", "/whole/streams")
    with Gateway(*streams) as gateway:
        assert send(gateway.config, "before", ["v"]) == [0]
        weft("cluster", "skip-numbers")
        assert send(gateway.config, "after", ["v"])[0] >= 2**28
        weft("stream", "create", "new", *streams)
        assert send(gateway.config, "new", ["v"])[0] >= 2**28
        weft("stream", "create", "dense", "--set", "failover.skip.offsets=false", *streams)
        assert send(gateway.config, "dense", ["v"]) == [0]


def test_a_topic_that_is_lost_twice_starts_higher_each_time():
    weft("volume", "create", "twice")
    weft("snapshot", "create", "twice@empty")
    starts = []
    for _ in range(2):
        weft("snapshot", "rollback", "twice@empty")
        with Gateway("--streams", "/twice/streams") as gateway:
            starts += send(gateway.config, "t", ["v"])
        # A second stands for 64,000 records.
        time.sleep(1)
    assert starts[1] - starts[0] >= 64_000
