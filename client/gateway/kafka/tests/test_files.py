"""A topic as files: on a mount, in a snapshot, under retention and a quota, and through the command line."""

import itertools
import json
import os
import subprocess
import threading
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from conftest import Gateway, error_of, read, send, stored, until, weft, weft_json
from kafka.record import MemoryRecords

MOUNT = Path(os.environ["MOUNT"])


def fails(*args, **options):
    result = subprocess.run(["weft", "stream", *args], capture_output=True, text=True, **options)
    assert result.returncode != 0
    return result.stderr


def test_the_logs_hold_what_a_consumer_sees(gateway, name):
    admin = AdminClient(gateway.config)
    assert error_of(admin.create_topics([NewTopic(name, 1, config={"segment.bytes": "100000"})])) is None
    for codec in ("none", "gzip") * 3:
        config = gateway.config | {"compression.type": codec, "batch.num.messages": 7}
        send(config, name, [os.urandom(n * 10) for n in range(100)], key=codec)
    logs = sorted((MOUNT / "streams" / name / "0").glob("*.log"))
    batches = [batch for log in logs for batch in MemoryRecords(log.read_bytes())]
    assert len(logs) > 1 and all(batch.validate_crc() for batch in batches)
    consumed = [(m.offset(), m.key(), m.value(), m.timestamp()[1]) for m in read(gateway.config, name, 600)]
    assert [(r.offset, r.key, r.value, r.timestamp) for batch in batches for r in batch] == consumed


def test_retention_deletes_whole_segments(gateway, name):
    weft("stream", "create", name, "--retention-bytes", "8K")
    weft("stream", "create", f"{name}-t", "--retention", "1s")
    send(gateway.config, f"{name}-t", "ab")
    for _ in range(10):
        weft("stream", "produce", name, input="x" * 2048)

    def extent(topic):
        (partition,) = weft_json("stream", "show", topic)["partitions"]
        return partition["start_offset"], partition["end_offset"]

    until(lambda: extent(name) == (6, 10) and extent(f"{name}-t") == (2, 2))
    assert [message.offset() for message in read(gateway.config, name, 4)] == [6, 7, 8, 9]
    assert send(gateway.config, f"{name}-t", "c") == [2]


def test_a_producer_does_not_enforce_a_retention_that_was_lifted(name):
    # No gateway serves this directory, so the producer enforces retention itself.
    streams = ("--streams", f"/{name}")
    weft("stream", "create", "t", "--retention-bytes", "1K", *streams)
    with subprocess.Popen(["weft", "stream", "produce", "t", *streams], stdin=subprocess.PIPE, text=True) as producer:
        for count in range(1, 5):
            print("x" * 2048, file=producer.stdin, flush=True)
            until(lambda end=count: weft_json("stream", "show", "t", *streams)["partitions"][0]["end_offset"] == end)
            if count == 1:
                weft("stream", "alter", "t", "--set", "retention.bytes=1000000", *streams)
    assert (producer.returncode, len(stored("t", *streams))) == (0, 4)


def test_a_snapshot_holds_a_table_and_a_stream_from_one_moment(name):
    weft("volume", "create", name)
    weft("table", "create", f"/{name}/table")
    written, stop = [], threading.Event()

    def write(config):
        producer = Producer(config | {"linger.ms": 0})
        for n in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            producer.produce("events", str(n))
            assert producer.flush(60) == 0
            weft("table", "put", f"/{name}/table", "last", n)
            written.append(n)

    with Gateway("--streams", f"/{name}/streams") as source:
        (writer := threading.Thread(target=write, args=[source.config])).start()
        until(lambda: len(written) > 5)
        weft("snapshot", "create", f"{name}@now")
        until(lambda seen=len(written): len(written) > seen + 5)  # noqa: B008
        stop.set()
        writer.join()
        weft("volume", "clone", f"{name}@now", f"{name}-clone")
        last = int(weft("table", "get", f"/{name}-clone/table", "last"))
        count = len(stored("events", "--streams", f"/{name}/.snapshot/now/streams"))
        assert count - 2 <= last < count < len(written)
        with Gateway("--streams", f"/{name}-clone/streams") as clone:
            assert [int(message.value()) for message in read(clone.config, "events", count)] == list(range(count))
            assert send(clone.config, "events", ["fork"]) == [count]


def test_the_command_line_needs_no_gateway(name):
    streams = ["--streams", f"/{name}"]
    assert "weft stream create" in fails("produce", "t", *streams) and not weft("stream", "list", *streams)
    weft("stream", "create", "t", "--partitions", 2, "--retention", "7d", *streams)
    assert "already exists" in fails("create", "t", *streams) and "letters" in fails("create", "a b", *streams)
    assert "0 to 1" in fails("produce", "t", "--partition", "2", *streams)
    weft("stream", "produce", "t", *streams, input="a\r\nb\n")
    follow = ["weft", "stream", "consume", "t", "--from-beginning", "--follow", *streams]
    with subprocess.Popen(follow, stdout=subprocess.PIPE, text=True) as follower:
        assert [follower.stdout.readline() for _ in range(2)] == ["a\n", "b\n"]
        # A torn tail, as a gateway may leave it.
        with (MOUNT / name / "t/0/00000000000000000000.log").open("r+b") as log:
            log.write(log.read()[:-1])
        weft("stream", "produce", "t", *streams, input="c")
        assert follower.stdout.readline() == "c\n"
        follower.terminate()
    (MOUNT / name / "t/0/00000000000000000000.index").write_text("{")
    assert [(record["offset"], record["value"]) for record in stored("t", *streams)] == list(enumerate("abc"))
    assert weft("stream", "list", *streams).splitlines()[1].split()[:3] == ["t", "2", "3"]
    assert "--yes" in fails("delete", "t", *streams)
    weft("stream", "delete", "t", "--yes", *streams)
    assert json.loads(weft("ls", "--json", f"/{name}")) == []


def test_a_full_quota_stops_only_its_topic(gateway, topic, name):
    full = f"{name}-full"
    weft("volume", "create", full, "--at", f"/streams/{full}")
    weft("volume", "quota", full, "--bytes", "100K")
    weft("stream", "create", full)
    assert send(gateway.config, full, ["a"]) == [0]
    assert send(gateway.config | {"retries": 0}, full, [os.urandom(200_000)]) == ["KAFKA_STORAGE_ERROR"]
    assert send(gateway.config, full, ["b"]) == [1] and send(gateway.config, topic, ["c"]) == [0]
    assert [record["value"] for record in stored(full)] == ["a", "b"]


def test_partitions_can_be_added_in_the_file(gateway, topic):
    path = MOUNT / "streams" / topic / "topic.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"partitions": 3}))
    assert [len(each["partitions"]) for each in weft_json("stream", "list") if each["topic"] == topic] == [3]
    assert stored(topic) == []
    assert send(gateway.config, topic, [b"v"], partition=2) == [0]
