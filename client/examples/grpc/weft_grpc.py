"""Writes and reads files in the root directory of a Weft volume, with only grpcio and the .proto files.

    python -m grpc_tools.protoc -I proto/wire/schema --python_out=. --grpc_python_out=. proto/wire/schema/*.proto
    weft user add me --uids 0 --key-type p256
    PYTHONPATH=. python client/examples/grpc/weft_grpc.py --credential me.credential put model.bin model.bin

docs/reference/grpc.md explains each step.
"""

import argparse
import os
import random
import re
import struct
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

import cluster_pb2
import cluster_pb2_grpc
import grpc
import meta_pb2
import meta_pb2_grpc
import weft_pb2
import weft_pb2_grpc

PROTOCOL = 1
ROOT_INODE = 1
BLOCK = 4096
CHUNK = 4 << 20
SERVER_NAME = "weft.internal"
ATTEMPT_S = 10
DEADLINE_S = 60
RETRYABLE = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
}


def checksums(chunk: Any, offset: int, data: bytes) -> list[int]:
    """The checksum of each block of `data`, which starts at `offset` in the chunk."""
    return [
        zlib.crc32(struct.pack(">QQI", chunk.client, chunk.counter, (offset + at) // BLOCK) + data[at : at + BLOCK])
        for at in range(0, len(data), BLOCK)
    ]


def tls(credential: Path) -> Any:
    """A credential file holds the user's certificate, its key, and then the CA certificates."""
    own, key, *cas = re.findall(rb"-----BEGIN .*?-----END [A-Z ]+-----\n", credential.read_bytes(), re.DOTALL)
    return grpc.ssl_channel_credentials(b"".join(cas), key, own)


class Session:
    """A session with one volume."""

    def __init__(self, address: str, credential: Path | None, volume: str) -> None:
        self.tls = tls(credential) if credential else None
        self.channels: dict[str, Any] = {}
        self.client = self.space = self.seq = self.chunks = 0
        self.capability = b""
        self.map = self.fetch_map(address)
        found = [known for known in self.map.volumes if known.name == volume and not known.deleting]
        if not found:
            raise LookupError(f"no such volume: {volume}")
        self.volume = found[0]
        ids = weft_pb2.ClientIdsRequest(envelope=self.envelope(), count=1)
        reply = self.retry(lambda _: weft_pb2_grpc.SiteStub(self.channel(address)).ClientIds(ids, ATTEMPT_S))
        self.client, self.space = reply.site << 40 | reply.first, self.volume.space
        self.leader = self.group_nodes()[0]
        opened = self.meta("OpenSession", weft_pb2.OpenSessionRequest())
        self.capability = opened.capability
        self.closed = threading.Event()
        self.keeper = threading.Thread(target=self.keep_alive, args=[opened.keepalive_ms / 1000], daemon=True)
        self.keeper.start()

    def keep_alive(self, interval_s: float) -> None:
        while not self.closed.wait(interval_s):
            self.capability = self.meta("KeepAlive", weft_pb2.KeepAliveRequest()).capability

    def close(self) -> None:
        self.closed.set()
        self.keeper.join()
        self.meta("EndSession", weft_pb2.EndSessionRequest())

    def channel(self, address: str) -> Any:
        if address not in self.channels:
            options = [("grpc.ssl_target_name_override", SERVER_NAME), ("grpc.max_receive_message_length", 2 * CHUNK)]
            self.channels[address] = (
                grpc.secure_channel(address, self.tls, options) if self.tls else grpc.insecure_channel(address, options)
            )
        return self.channels[address]

    def node(self, node_id: int) -> Any:
        return self.channel(next(node.address for node in self.map.nodes if node.id == node_id))

    def group_nodes(self) -> list[int]:
        return next(list(group.nodes) for group in self.map.groups if group.id == self.volume.group)

    def fetch_map(self, address: str) -> Any:
        self.seed = address
        stub = cluster_pb2_grpc.ClusterStub(self.channel(address))
        return self.retry(lambda _: stub.GetMap(weft_pb2.MapRequest(envelope=self.envelope()), ATTEMPT_S))

    def envelope(self, seq: int = 0) -> Any:
        return weft_pb2.Envelope(
            protocol=PROTOCOL,
            client=self.client,
            space=self.space,
            seq=seq,
            acked_below=seq,
            deadline_ms=ATTEMPT_S * 1000,
            uid=os.geteuid(),
            gid=os.getegid(),
            capability=self.capability,
        )

    @staticmethod
    def retry(attempt: Callable[[dict[str, Any] | None], Any]) -> Any:
        """Repeats a call after transient errors. A retry gets the trailers of the last error."""
        deadline, trailers = time.monotonic() + DEADLINE_S, None
        while True:
            try:
                return attempt(trailers)
            except grpc.RpcError as error:
                trailers = dict(error.trailing_metadata() or ())
                transient = error.code() in RETRYABLE or "weft-retry-after-ms" in trailers
                if not transient or time.monotonic() > deadline:
                    raise
                time.sleep(int(trailers.get("weft-retry-after-ms", 100)) / 1000)

    def meta(self, method: str, request: Any, seq: int = 0) -> Any:
        """Calls the leader of the volume's group. A retry keeps its `seq`, so a mutation is applied once."""
        request.envelope.CopyFrom(self.envelope(seq))
        request.group = self.volume.group

        def attempt(trailers: dict[str, Any] | None) -> Any:
            if trailers is not None:
                self.leader = int(trailers.get("weft-leader", random.choice(self.group_nodes())))
            return getattr(meta_pb2_grpc.MetaStub(self.node(self.leader)), method)(request, ATTEMPT_S)

        return self.retry(attempt)

    def apply(self, **op: Any) -> Any:
        self.seq += 1
        return self.meta("Apply", meta_pb2.ApplyRequest(volume=self.volume.id, **op), self.seq)

    def query(self, **query: Any) -> Any:
        return self.meta("Query", meta_pb2.QueryRequest(volume=self.volume.id, **query))

    def put_chunk(self, data: bytes) -> Any:
        def attempt(trailers: dict[str, Any] | None) -> Any:
            if trailers is not None:
                self.map = self.fetch_map(self.seed)
            groups = [pg for pg in self.map.placement_groups if pg.replication == self.volume.replication]
            pg = random.choice([pg for pg in groups if serving(pg)])
            # Each attempt uses a new id: the outcome of the last one is unknown.
            self.chunks += 1
            chunk = weft_pb2.ChunkRef(client=self.client, counter=self.chunks)
            request = weft_pb2.PutRequest(
                envelope=self.envelope(),
                space=self.space,
                chunk=chunk,
                pg=pg.id,
                pg_epoch=pg.epoch,
                data=data,
                sums=checksums(chunk, 0, data),
                forward=True,
            )
            weft_pb2_grpc.ChunkStub(self.node(serving(pg)[0])).Put(request, ATTEMPT_S)
            return meta_pb2.ChunkPiece(chunk=chunk, pg=pg.id, chunk_len=len(data))

        return self.retry(attempt)

    def get_chunk(self, piece: Any, length: int) -> bytes:
        def attempt(_: dict[str, Any] | None) -> bytes:
            pg = next(pg for pg in self.map.placement_groups if pg.id == piece.pg)
            request = weft_pb2.GetRequest(
                envelope=self.envelope(), space=self.space, chunk=piece.chunk, pg=pg.id, offset=piece.at, len=length
            )
            parts = list(weft_pb2_grpc.ChunkStub(self.node(random.choice(serving(pg)))).Get(request, ATTEMPT_S))
            if any(checksums(piece.chunk, part.offset, part.data) != list(part.sums) for part in parts):
                raise OSError("checksum mismatch")
            start = piece.at - parts[0].offset
            return b"".join(part.data for part in parts)[start : start + length]

        data: bytes = self.retry(attempt)
        return data

    def write(self, name: bytes, source: BinaryIO) -> None:
        """Creates a file. Fails if the name exists."""
        created = self.apply(create=meta_pb2.Create(parent=ROOT_INODE, name=name, mode=0o644, exclusive=True))
        ino, offset = created.created.attr.ino, 0
        while data := source.read(CHUNK):
            extent = meta_pb2.Extent(offset=offset, len=len(data), chunk=self.put_chunk(data))
            offset += len(data)
            self.apply(commit=meta_pb2.Commit(ino=ino, extents=[extent], size_at_least=offset))

    def extents(self, ino: int, page: Any) -> Iterator[Any]:
        yield from page.extents
        while page.HasField("more_from"):
            page = self.query(map=meta_pb2.ReadMap(ino=ino, offset=page.more_from, limit=4096)).map
            yield from page.extents

    def read(self, name: bytes, target: BinaryIO) -> None:
        ino = self.query(lookup=meta_pb2.Lookup(parent=ROOT_INODE, name=name)).found.inode.ino
        opened = self.query(open=meta_pb2.Open(ino=ino, read=True)).map
        for extent in self.extents(ino, opened):
            target.seek(extent.offset)
            if extent.HasField("chunk"):
                target.write(self.get_chunk(extent.chunk, extent.len))
            elif extent.HasField("inline"):
                target.write(extent.inline)
        target.truncate(opened.attr.size)


def serving(pg: Any) -> list[int]:
    return [member.node for member in pg.members if member.state == cluster_pb2.MEMBER_STATE_SERVING]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--connect", default="127.0.0.1:7400", help="any node, as HOST:PORT")
    parser.add_argument("--credential", type=Path, help="a P-256 credential; none for `weft dev`")
    parser.add_argument("--volume", default="root")
    parser.add_argument("command", choices=["put", "get"])
    parser.add_argument("source")
    parser.add_argument("target")
    args = parser.parse_args()
    try:
        session = Session(args.connect, args.credential, args.volume)
        try:
            if args.command == "put":
                with open(args.source, "rb") as source:
                    session.write(os.fsencode(args.target), source)
            else:
                with open(args.target, "xb") as target:
                    session.read(os.fsencode(args.source), target)
        finally:
            session.close()
    except grpc.RpcError as error:
        sys.exit(f"error: {error.details()}")
    except (OSError, LookupError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
