"""Open files."""

import errno
import io
import os
from types import TracebackType
from typing import TYPE_CHECKING, Any

from weft import _native
from weft._settings import Settings

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

# The client library reads ahead and buffers writes. This only saves calls into it.
_BUFFER_BYTES = 256 << 10
_WRITE_STEP = 8 << 20


class RawReader(io.RawIOBase):
    """Reads the file that had the path when it was opened, up to the size that it had."""

    def __init__(self, settings: Settings, path: str) -> None:
        self.settings, self.path = settings, path
        self._reader, self.details = _native.Files(settings.connection()).open(path)
        self.size: int = self.details["size"]
        self._pid, self._position = os.getpid(), 0

    def check_same(self, details: dict[str, Any]) -> None:
        if any(details[key] != self.details[key] for key in ("ino", "created")):
            raise OSError(errno.ESTALE, "the file was replaced after another process had opened it", self.path)

    def _handle(self) -> _native.Reader:
        if self._pid != os.getpid():
            reader, details = _native.Files(self.settings.connection()).open(self.path)
            self.check_same(details)
            self._reader, self._pid = reader, os.getpid()
        return self._reader

    def read_range(self, start: int, end: int) -> bytes:
        return self._handle().read(start, max(0, min(end, self.size) - start))

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        position = offset + (0, self._position, self.size)[whence]
        if position < 0:
            raise OSError(errno.EINVAL, "seek before the start of the file", self.path)
        self._position = position
        return position

    def readinto(self, buffer: "WriteableBuffer", /) -> int:
        view = memoryview(buffer).cast("B")[: max(0, self.size - self._position)]
        count = self._handle().read_into(self._position, view)
        self._position += count
        return count

    def readall(self) -> bytes:
        data = self.read_range(self._position, self.size)
        self._position += len(data)
        return data

    def close(self) -> None:
        # A deleted file keeps its space for as long as it is open.
        self.__dict__.pop("_reader", None)
        super().close()


class Reader(io.BufferedReader):
    """A file that is open for reading. It can be pickled, and inherited by a forked child."""

    mode = "rb"

    def __init__(self, settings: Settings, path: str) -> None:
        self._source = RawReader(settings, path)
        super().__init__(self._source, _BUFFER_BYTES)
        self.path, self.size, self.details = path, self._source.size, self._source.details

    def read(self, size: int | None = -1, /) -> bytes:
        # The base class allocates whatever is asked for.
        return super().read(-1 if size is None or size < 0 else min(size, self.size))

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return _reopen, (self._source.settings, self.path, self.details, self.tell())


def _reopen(settings: Settings, path: str, details: dict[str, Any], position: int) -> Reader:
    reader = Reader(settings, path)
    reader._source.check_same(details)
    reader.seek(position)
    return reader


class Writer(io.BufferedIOBase):
    """A file that appears, whole and durable, when it is closed. An exception in its `with` block discards it."""

    def __init__(self, writer: _native.Writer, path: str, mode: str, position: int, autocommit: bool) -> None:
        self.path, self.mode, self._position, self._autocommit = path, mode, position, autocommit
        self._writer: _native.Writer | None = writer
        self._buffer, self._pid = bytearray(), os.getpid()

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: "ReadableBuffer", /) -> int:
        if self.closed:
            raise ValueError("write to a closed file")
        view = memoryview(data)
        view = view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())
        if len(self._buffer) + len(view) < _BUFFER_BYTES:
            self._buffer += view
        else:
            self._send(view)
        self._position += len(view)
        return len(view)

    def _send(self, view: memoryview) -> None:
        # If this fails or is interrupted, the file has a gap and must never appear.
        writer, self._writer = self._open_writer(), None
        writer.write(bytes(self._buffer))
        self._buffer.clear()
        for start in range(0, len(view), _WRITE_STEP):
            writer.write(view[start : start + _WRITE_STEP].tobytes())
        self._writer = writer

    def _open_writer(self) -> _native.Writer:
        if self._writer is None:
            raise OSError(errno.EIO, "the file was discarded, because an earlier write failed", self.path)
        return self._writer

    def flush(self) -> None:
        """Makes appended data durable. Any other file appears only when it is closed."""
        if self.mode == "ab" and self._writer is not None and self._pid == os.getpid():
            self._send(memoryview(b""))
            self._open_writer().flush()

    def commit(self) -> None:
        """Makes the file appear. `close` does so, except in a transaction."""
        self._send(memoryview(b""))
        writer, self._writer = self._open_writer(), None
        writer.commit()

    def discard(self) -> None:
        """Closes the file without making it appear."""
        self._writer = None
        super().close()

    def close(self) -> None:
        if not self.closed:
            super().close()
            # A forked child must not finish its parent's file.
            if self._autocommit and self._pid == os.getpid():
                self.commit()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None or self.mode == "ab":
            self.close()
        else:
            self.discard()
