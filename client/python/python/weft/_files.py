"""Open files."""

import atexit
import contextlib
import errno
import functools
import gc
import io
import multiprocessing.util
import os
import sys
import weakref
from types import TracebackType
from typing import TYPE_CHECKING, Any

from fsspec.spec import AbstractBufferedFile

from weft import _native
from weft._settings import Settings
from weft._transactions import DeferredAppend
from weft._unwinding import is_failure, is_opened_by_library, is_unwinding

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

# The client library reads ahead and buffers writes. This only saves calls into it.
_BUFFER_BYTES = 256 << 10

_Sink = _native.Writer | DeferredAppend


class RawReader(io.RawIOBase):
    """Reads the file that had the path when it was opened, up to the size that it had."""

    def __init__(self, settings: Settings, path: str) -> None:
        self.settings, self.path = settings, path
        # A URL, since some libraries open the local file of this name.
        self.name = settings.url(path)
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
    blocksize = _BUFFER_BYTES

    def __init__(self, settings: Settings, path: str, fs: Any = None) -> None:
        self._source = RawReader(settings, path)
        super().__init__(self._source, _BUFFER_BYTES)
        self.path, self.size, self.details = path, self._source.size, self._source.details
        self.fs = fs
        self.full_name = self._source.name

    def read(self, size: int | None = -1, /) -> bytes:
        # The base class allocates whatever is asked for.
        return super().read(-1 if size is None or size < 0 else min(size, self.size))

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return _reopen, (self._source.settings, self.path, self.details, self.tell(), self.fs)


def _reopen(settings: Settings, path: str, details: dict[str, Any], position: int, fs: Any = None) -> Reader:
    reader = Reader(settings, path, fs)
    reader._source.check_same(details)
    reader.seek(position)
    return reader


class CachingReader(AbstractBufferedFile):  # type: ignore[misc]
    """A file that reads through a cache of fsspec."""

    def __init__(self, fs: Any, source: RawReader, block_size: int | None) -> None:
        self._source = source
        self.name = source.name
        super().__init__(fs, source.path, "rb", block_size, cache_type="none", size=source.size)

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self._source.read_range(start, end)

    def close(self) -> None:
        super().close()
        self._source.close()


class Writer(io.BufferedIOBase):
    """A file that appears, whole and durable, when it is closed. An exception in its `with` block discards it."""

    fs: Any = None
    name = ""
    # These are no globals, since a file may be written to while Python clears its modules.
    _buffer_bytes = _BUFFER_BYTES
    _step_bytes = 8 << 20
    _getpid = staticmethod(os.getpid)
    _write_fd = staticmethod(os.write)
    _exception = staticmethod(sys.exception)
    _is_exiting = False

    def __init__(self, writer: _Sink, path: str, mode: str, position: int, autocommit: bool) -> None:
        self.path, self.mode, self._position, self._autocommit = path, mode, position, autocommit
        self._writer: _Sink | None = writer
        self._buffer, self._pid = bytearray(), os.getpid()
        # Whether a finaliser closes it, which would swallow an error.
        self._is_unattended = False
        self._is_abandoned = False
        self._is_of_library = is_opened_by_library()

        _writers.add(self)
        _watch_worker(self._pid)
        if self._is_exiting:
            self._outlive_python(after_exception=False)

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: "ReadableBuffer", /) -> int:
        if self.closed:
            raise ValueError("write to a closed file")
        view = memoryview(data)
        view = view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())
        if len(self._buffer) + len(view) < self._buffer_bytes and self._writer is not None:
            self._buffer += view
        else:
            self._send(view)
        self._position += len(view)
        return len(view)

    def _send(self, view: memoryview) -> None:
        # If this fails or is interrupted, the file has a gap and must never appear.
        writer, self._writer = self._open_writer(), None
        try:
            writer.write(bytes(self._buffer))
            self._buffer.clear()
            for start in range(0, len(view), self._step_bytes):
                writer.write(view[start : start + self._step_bytes].tobytes())
        except BaseException as error:
            writer.discard()
            self._report(error)
            raise
        self._writer = writer

    def _open_writer(self) -> _Sink:
        if self._writer is None:
            raise OSError(errno.EIO, "an earlier write has failed, or the file's transaction has ended", self.path)
        return self._writer

    def _finish(self, step: str) -> None:
        """Sends the buffer, and calls `flush` or `commit`."""
        self._send(memoryview(b""))
        writer = self._open_writer()
        if step == "commit":
            self._writer = None
        try:
            getattr(writer, step)()
        except OSError as error:
            self._report(error)
            raise

    def _report(self, why: object) -> None:
        if self._is_unattended:
            self._is_unattended = False
            self._write_fd(2, f"weft: {self.path} was left open, and was not stored: {why}\n".encode(errors="replace"))

    def flush(self) -> None:
        """Makes appended data durable. Any other file appears only when it is closed."""
        if self.mode == "ab" and self._writer is not None and self._pid == self._getpid():
            self._finish("flush")

    def commit(self) -> None:
        """Makes the file appear. `close` does so, except in a transaction."""
        self._finish("commit")

    def discard(self) -> None:
        """Closes the file without making it appear."""
        writer, self._writer = self._writer, None
        if writer is not None and self._pid == self._getpid():
            writer.discard()
        super().close()

    def _abandon(self) -> None:
        """Makes `close` discard the file. Appended data may have appeared already, so the rest follows it."""
        self._is_abandoned = self.mode != "ab"

    def close(self) -> None:
        if not self.closed and self._exception() is not None and is_unwinding():
            self._abandon()

        if self._is_abandoned:
            self._report("an exception ended its `with` block")
            self.discard()
        elif not self.closed:
            super().close()
            # A forked child must not finish its parent's file.
            if self._autocommit and self._pid == self._getpid():
                self.commit()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        # Half a binary file is of no use, and a signal handler may have called `sys.exit(0)`.
        if kind is not None:
            self._abandon()
            # No traceback or exit status will tell of it.
            self._is_unattended |= not is_failure(error)
        self.close()

    def _dealloc_warn(self, wrapper: object) -> None:
        """A text file calls this when it is finalised."""
        self._is_unattended = True

    def _was_never_started(self) -> bool:
        """For a file that was left open: whether its library failed before it wrote anything."""
        return self._is_of_library and self._position == 0

    def __del__(self) -> None:
        # At exit, the finalisers of the files around this one may run later.
        if self._is_exiting or self.closed:
            return
        if self._was_never_started():
            self.discard()
            return

        self._is_unattended = True
        # Only the cycle collector marks an object before it finalises it. It may finalise the files around this one
        # later, and they hold the last bytes.
        if gc.is_finalized(self):
            _close_after_collection(self)
        else:
            with contextlib.suppress(OSError):
                self.close()

    def _outlive_python(self, after_exception: bool) -> None:
        """From now on nothing is buffered here, and the file is stored after the last finaliser has run."""
        if not isinstance(self._writer, _native.Writer) or self._pid != self._getpid() or not self._autocommit:
            return

        self._is_unattended = True
        if after_exception and self.mode != "ab":
            self._report("the program ended with an exception")
            self.discard()
            return
        self._buffer_bytes = 0
        self._writer.commit_at_exit(self.path)
        with contextlib.suppress(OSError):
            self._send(memoryview(b""))


_writers: weakref.WeakSet[Writer] = weakref.WeakSet()
_collected: list[Writer] = []


def _close_after_collection(writer: Writer) -> None:
    _collected.append(writer)
    if _close_collected not in gc.callbacks:
        gc.callbacks.append(_close_collected)


def _close_collected(phase: str, info: dict[str, int]) -> None:
    while _collected:
        with contextlib.suppress(OSError):
            _collected.pop().close()


@functools.cache
def _watch_worker(pid: int) -> None:
    """A forked worker of `multiprocessing` finalises no files, so what they have written so far may be a fragment."""

    def name_open_files() -> None:
        for writer in list(_writers):
            if writer._pid == pid and writer._writer is not None and not writer._is_exiting:
                writer._is_unattended = True
                writer._report("a worker process must close its files")

    if multiprocessing.parent_process() is not None and multiprocessing.get_start_method() != "spawn":
        multiprocessing.util.Finalize(None, name_open_files, exitpriority=-1000)


@atexit.register
def _keep_open_files() -> None:
    Writer._is_exiting = True
    # An interactive session remembers any exception.
    after_exception = hasattr(sys, "last_value") and not hasattr(sys, "ps1")
    for writer in list(_writers):
        if writer._was_never_started():
            # An exit handler may still write and close it.
            continue
        writer._outlive_python(after_exception)
