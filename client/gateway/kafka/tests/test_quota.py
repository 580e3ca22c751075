"""At a full quota, reading, deleting and starting still work."""

import pytest
from confluent_kafka import Consumer
from conftest import Gateway, read, send, stored, take, until, weft, weft_json


def fill(name, *limit):
    """A volume with the topic `t`, and then a quota."""
    streams = ("--streams", f"/{name}")
    weft("volume", "create", name)
    weft("stream", "create", "t", "--set", "segment.bytes=4096", *streams)
    with Gateway(*streams) as gateway:
        for n in range(3):
            send(gateway.config | {"linger.ms": 1000}, "t", [b"%d" % n * 100] * 100, key=b"key")
    weft("volume", "quota", name, *limit)
    return streams


def test_a_gateway_starts_and_a_new_group_commits(name):
    streams = fill(name, "--bytes", "1K")
    with Gateway(*streams) as gateway:
        assert send(gateway.config | {"retries": 0}, "t", [b"v"]) == ["KAFKA_STORAGE_ERROR"]
        consumer = Consumer(gateway.config | {"group.id": "new", "auto.offset.reset": "earliest"})
        consumer.subscribe(["t"])
        take(consumer, 300)
        consumer.commit(asynchronous=False)
        consumer.close()
    assert [group["offsets"][0]["committed"] for group in weft_json("stream", "groups", *streams)] == [300]


@pytest.mark.parametrize("limit", ["--bytes=1K", "--files=5"])
def test_retention_drains_it(name, limit):
    streams = fill(name, limit)
    weft("stream", "alter", "t", "--retention", "1s", *streams)
    with Gateway(*streams):
        until(lambda: weft_json("stream", "show", "t", *streams)["bytes"] == 0)
    assert weft_json("stream", "show", "t", *streams)["partitions"][0]["end_offset"] == 300


@pytest.mark.parametrize("limit", ["--bytes=1K", "--files=5"])
def test_compaction_drains_it(name, limit):
    streams = fill(name, limit)
    weft("stream", "alter", "t", "--compact", *streams)
    with Gateway(*streams) as gateway:
        until(lambda: weft_json("stream", "show", "t", *streams)["records"] == 101)
        assert [message.offset() for message in read(gateway.config, "t", 101)] == list(range(199, 300))

        weft("volume", "quota", name, "--bytes=none", "--files=none")
        weft("stream", "alter", "t", "--set", "segment.ms=1", *streams)
        until(lambda: [record["offset"] for record in stored("t", *streams)] == [299])
