"""A client that sends exactly the bytes that a test wants."""

import select
import socket
import struct

from kafka.record import MemoryRecords
from kafka.record.default_records import DefaultRecordBatchBuilder


def text(value):
    return struct.pack(">h", len(value)) + value.encode()


def batch(*values, producer=-1, epoch=-1, sequence=-1):
    builder = DefaultRecordBatchBuilder(2, 0, False, producer, epoch, sequence, 1 << 25)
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

    def has_answer(self):
        return bool(select.select([self.socket], [], [], 0)[0])

    def partition(self):
        return struct.pack(">i", 1) + text(self.topic) + struct.pack(">ii", 1, 0)

    def send_produce(self, records, acks=-1):
        head = struct.pack(">hhi", -1, acks, 1000) + self.partition()
        return self.send(0, 3, head + struct.pack(">i", len(records)) + records)

    def produce(self, records):
        """The error code and the offset."""
        return struct.unpack_from(">hq", self.receive(self.send_produce(records)), len(self.partition()))

    def send_fetch(self, offset, wait_ms=0, limit=1 << 20, least=1):
        head = struct.pack(">iiiib", -1, wait_ms, least, limit, 1) + self.partition()
        return self.send(1, 4, head + struct.pack(">qi", offset, limit))

    def fetched(self, request):
        """The error code, the last stable offset, and the values."""
        body = self.receive(request)[4 + len(self.partition()) :]
        error, end, stable, _, length = struct.unpack_from(">hqqii", body)
        assert end == stable and length == len(body) - 26
        return error, stable, [record.value for each in MemoryRecords(body[26:]) for record in each]
