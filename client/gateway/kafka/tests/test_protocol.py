"""Requests that no client sends on purpose."""

import struct
import time

import pytest
from conftest import Gateway, stored, until, weft
from kafka.record.util import calc_crc32c
from raw import Client, batch, text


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
    [b"SSH-2.0-OpenSSH\r\n", struct.pack(">ihhihi", 14, 3, 1, 1, -1, 2**31 - 1), struct.pack(">ihhi", 8, 999, 0, 1)],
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


def test_a_new_producer_starts_anywhere_but_its_first_batches_stay_in_order(gateway, name):
    client = Client(gateway, name)

    def produce(sequence):
        return client.produce(batch(b"%d" % sequence, producer=9, epoch=0, sequence=sequence))[0]

    assert produce(7) == 3
    weft("stream", "create", name)
    assert [produce(8), produce(7), produce(8)] == [6, 0, 0]
    assert [record["value"] for record in stored(name)] == ["7", "8"]


def test_a_time_is_found_in_a_batch_that_does_not_state_its_highest(gateway, topic):
    records = bytearray(batch(b"v"))
    records[35:43] = struct.pack(">q", -1)
    records[17:21] = struct.pack(">I", calc_crc32c(bytes(records[21:])))
    client = Client(gateway, topic)
    assert client.produce(bytes(records)) == (0, 0)

    body = client.receive(client.send(2, 1, struct.pack(">i", -1) + client.partition() + struct.pack(">q", 1)))
    assert struct.unpack(">hqq", body[len(client.partition()) :]) == (0, 1, 0)


def test_versions_that_old_clients_send(gateway, name):
    client = Client(gateway, name)
    one = struct.pack(">i", 1)
    new = text(name) + struct.pack(">ihii", 1, 1, 0, 1) + text("retention.ms") + text("86400000")
    created = client.receive(client.send(19, 1, one + new + struct.pack(">ib", 1000, 0)))
    assert created == one + text(name) + struct.pack(">hh", 0, -1)

    keys = struct.pack(">i", 2) + text("cleanup.policy") + text("retention.ms")
    described = client.receive(client.send(32, 0, one + b"\2" + text(name) + keys))
    assert described.endswith(text("delete") + b"\0\1\0" + text("retention.ms") + text("86400000") + b"\0\0\0")

    commit = text(name) + struct.pack(">i", -1) + text("") + client.partition() + struct.pack(">qq", 5, -1) + text("n")
    assert client.receive(client.send(8, 1, commit)) == client.partition() + b"\0\0"
    committed = client.receive(client.send(9, 1, text(name) + client.partition()))
    assert committed == client.partition() + struct.pack(">q", 5) + text("n") + b"\0\0"


@pytest.mark.parametrize("least", [1_000_000, 1 << 20])
def test_a_backlog_is_answered_at_once(gateway, topic, least):
    client = Client(gateway, topic)
    for _ in range(5):
        client.produce(batch(bytes(300_000)))
    client.socket.settimeout(20)
    assert len(client.fetched(client.send_fetch(0, wait_ms=30_000, least=least))[2]) == 3


def test_a_large_request_is_refused_and_the_next_one_served(gateway, topic):
    client = Client(gateway, topic)
    assert [client.produce(batch(value)) for value in (bytes(20 << 20), b"v")] == [(10, -1), (0, 0)]


def test_consumers_that_do_not_read_delay_no_other(gateway, topic):
    values = [bytes([n]) * 1_000_000 for n in range(8)]
    producer = Client(gateway, topic)
    for value in values:
        producer.produce(batch(value))

    busy = [Client(gateway, topic) for _ in range(12)]
    requests = [client.send_fetch(0, limit=8 << 20) for client in busy]
    until(lambda: all(client.has_answer() for client in busy), 30)
    assert producer.fetched(producer.send_fetch(0, limit=8 << 20))[2] == values
    assert all(client.fetched(request)[2] == values for client, request in zip(busy, requests, strict=True))
