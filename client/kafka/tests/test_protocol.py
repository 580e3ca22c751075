"""Requests that no client sends on purpose."""

import socket
import struct
import time

import pytest
from conftest import Gateway, stored
from kafka.record import MemoryRecords
from kafka.record.default_records import DefaultRecordBatchBuilder


def text(value):
    return struct.pack(">h", len(value)) + value.encode()


def batch(*values, producer=-1, epoch=-1, sequence=-1):
    builder = DefaultRecordBatchBuilder(2, 0, False, producer, epoch, sequence, 1 << 24)
    for offset, value in enumerate(values):
        builder.append(offset, 1, None, value, [])
    return bytes(builder.build())


class Client:
    def __init__(self, gateway, topic):
        host, port = gateway.address.split(":")
        self.socket, self.topic, self.sent = socket.create_connection((host, int(port)), 30), topic, 0
        self.input = self.socket.makefile("rb")

    def send(self, key, version, body):
        self.sent += 1
        frame = struct.pack(">hhih", key, version, self.sent, -1) + body
        self.socket.sendall(struct.pack(">i", len(frame)) + frame)
        return self.sent

    def receive(self, expected):
        length, correlation = struct.unpack(">ii", self.input.read(8))
        assert correlation == expected
        return self.input.read(length - 4)

    def partition(self):
        return struct.pack(">i", 1) + text(self.topic) + struct.pack(">ii", 1, 0)

    def send_produce(self, records, acks=-1):
        head = struct.pack(">hhi", -1, acks, 1000) + self.partition()
        return self.send(0, 3, head + struct.pack(">i", len(records)) + records)

    def produce(self, records):
        """The error code and the offset."""
        return struct.unpack_from(">hq", self.receive(self.send_produce(records)), len(self.partition()))

    def send_fetch(self, offset, wait_ms=0, limit=1 << 20):
        head = struct.pack(">iiiib", -1, wait_ms, 1, limit, 1) + self.partition()
        return self.send(1, 4, head + struct.pack(">qi", offset, limit))

    def fetched(self, request):
        """The error code, the last stable offset, and the values."""
        body = self.receive(request)[4 + len(self.partition()) :]
        error, end, stable, _, length = struct.unpack_from(">hqqii", body)
        assert end == stable and length == len(body) - 26
        return error, stable, [record.value for each in MemoryRecords(body[26:]) for record in each]


def test_sequences(gateway, topic):
    client = Client(gateway, topic)

    def produce(sequence, epoch=1):
        return client.produce(batch(b"v", producer=9, epoch=epoch, sequence=sequence))

    assert [produce(n) for n in range(6)] == [(0, n) for n in range(6)]
    assert [produce(1), produce(7), produce(6, epoch=0), produce(0, epoch=2)] == [(0, 1), (45, -1), (47, -1), (0, 6)]
    assert client.produce(batch(b"value")[:-2] + b"X\0") == (2, -1)
    assert client.produce(batch(bytes(9 << 20))) == (10, -1)
    assert len(stored(topic)) == 7


def test_a_fetch_waits_wakes_and_keeps_its_place(gateway, topic):
    consumer, producer = Client(gateway, topic), Client(gateway, topic)
    started = time.monotonic()
    assert consumer.fetched(consumer.send_fetch(0, wait_ms=200)) == (0, 0, []) and time.monotonic() - started >= 0.2
    waiting, behind = consumer.send_fetch(0, wait_ms=600_000, limit=1), consumer.send_fetch(9)
    producer.send_produce(batch(b"a", b"b"), acks=0)
    assert producer.produce(batch(b"c")) == (0, 2)
    assert consumer.fetched(waiting)[2] == [b"a", b"b"] and consumer.fetched(behind) == (1, -1, [])
    assert consumer.fetched(consumer.send_fetch(1)) == (0, 3, [b"a", b"b", b"c"])


def test_versions_and_unknown_groups(gateway, topic):
    client = Client(gateway, topic)
    body = client.receive(client.send(18, 99, b"anything"))
    assert struct.unpack_from(">h", body) == (35,) and {(0, 0, 8), (18, 0, 3)} < set(
        struct.iter_unpack(">hhh", body[6:])
    )
    body = client.receive(client.send(9, 2, text("unknown") + client.partition()))
    assert struct.unpack(">qhhh", body[len(client.partition()) :]) == (-1, 0, 0, 0)


@pytest.mark.parametrize(
    "data",
    [b"GET / HTTP/1.1\r\n\r\n", struct.pack(">ihhihi", 14, 3, 1, 1, -1, 2**31 - 1), struct.pack(">ihhi", 8, 999, 0, 1)],
)
def test_a_malformed_request_closes_only_its_connection(gateway, topic, data):
    client = Client(gateway, topic)
    client.socket.sendall(data)
    assert client.input.read() == b"" and Client(gateway, topic).produce(batch(b"v")) == (0, 0)


def test_metadata_lists_a_gateway_as_soon_as_it_has_started(name):
    def brokers(gateway):
        client = Client(gateway, name)
        return struct.unpack_from(">i", client.receive(client.send(3, 1, struct.pack(">i", 0))))[0]

    streams = ("--streams", f"/{name}")
    with Gateway(*streams) as first, Gateway(*streams) as second:
        assert brokers(first) == 2
        with Gateway(*streams):
            assert (brokers(first), brokers(second)) == (3, 3)
