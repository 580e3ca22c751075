"""A minimal S3 client. An SDK would use more CPU time than the server that it measures."""

import hashlib
import hmac
import socket
import time
from dataclasses import dataclass
from urllib.parse import quote

from figures import MIB

UNSIGNED = "UNSIGNED-PAYLOAD"


@dataclass(frozen=True)
class Account:
    port: int
    access_key: str
    secret: str

    def sign(self, method: str, path: str, length: int = 0, query: dict[str, str] | None = None) -> bytes:
        """The head of a request, with a signature of version 4 that leaves out the body."""
        stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{stamp[:8]}/us-east-1/s3/aws4_request"
        fields = {"host": f"127.0.0.1:{self.port}", "x-amz-content-sha256": UNSIGNED, "x-amz-date": stamp}
        names = ";".join(fields)
        search = "&".join(f"{name}={quote(value, safe='')}" for name, value in sorted((query or {}).items()))

        lines = "".join(f"{name}:{value}\n" for name, value in fields.items())
        canonical = "\n".join([method, quote(path), search, lines, names, UNSIGNED])
        text = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
        key = f"AWS4{self.secret}".encode()
        for part in [*scope.split("/"), text]:
            key = hmac.digest(key, part.encode(), "sha256")

        credential = f"Credential={self.access_key}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
        fields["authorization"] = f"AWS4-HMAC-SHA256 {credential}"
        if method == "PUT":
            fields["content-length"] = str(length)
        first = f"{method} {quote(path)}{'?' if search else ''}{search} HTTP/1.1\r\n"
        return (first + "".join(f"{name}: {value}\r\n" for name, value in fields.items()) + "\r\n").encode()


class Connection:
    """One HTTP/1.1 connection that is kept alive."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb", buffering=1 << 16)
        self.buffer = memoryview(bytearray(MIB))

    def ask(self, head: bytes, body: bytes = b"") -> bytes:
        return self.read_body(self.send(head, body))

    def expect(self, head: bytes, content: bytes) -> None:
        """Compares a small body whole, and a large one by its length and the start of each MiB."""
        length = self.send(head, b"")
        if length is None or length <= MIB:
            is_equal = self.read_body(length) == content
        else:
            starts = range(0, len(content), MIB)
            is_equal = length == len(content) and all(
                self.read_mib(len(content) - at) == content[at : at + 64] for at in starts
            )
        if not is_equal:
            raise RuntimeError("a GET returned other bytes")

    def send(self, head: bytes, body: bytes) -> int | None:
        """Returns the length of the response's body; None if that is chunked."""
        for piece in [head + body] if len(body) < 1 << 16 else [head, body]:
            self.socket.sendall(piece)

        status = self.reader.readline()
        length: int | None = 0
        while line := self.reader.readline().strip().lower():
            if line.startswith(b"content-length:"):
                length = int(line.partition(b":")[2])
            elif line.startswith(b"transfer-encoding:"):
                length = None

        if not status.startswith(b"HTTP/1.1 2"):
            raise RuntimeError(f"{head[:60]!r}: {status!r} {self.read_body(length)[:300]!r}")
        return length

    def read_mib(self, left: int) -> bytes:
        """Reads up to a MiB, and returns its start."""
        count = self.reader.readinto(self.buffer[:left]) or 0
        return bytes(self.buffer[: min(64, count)])

    def read_body(self, length: int | None) -> bytes:
        if length is not None:
            return self.reader.read(length)

        pieces = []
        while size := int(self.reader.readline().split(b";")[0], 16):
            pieces.append(self.reader.read(size + 2)[:-2])
        while self.reader.readline().strip():
            pass
        return b"".join(pieces)
