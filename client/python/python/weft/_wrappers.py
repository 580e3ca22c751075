"""Text and compression around a `Writer`. Unlike the standard files, these tell it when an exception ends a block."""

import contextlib
import io
from types import TracebackType
from typing import TYPE_CHECKING, Any

from fsspec.compression import compr

from weft._files import Writer
from weft._unwinding import is_failure

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


def wrap(writer: Writer, codec: str | None, text: dict[str, Any] | None) -> Any:
    """`text` has the options of a text file, and is `None` for a binary one."""
    try:
        file: Any = writer if codec is None else CompressedWriter(writer, codec)
        if text is None:
            return file
        # The compressor of an unclosed file may be finalised first, so no text may wait in front of it.
        return TextWriter(file, writer, write_through=codec is not None, **text)
    except BaseException:
        # A wrong encoding must not replace the previous file with an empty one.
        writer.discard()
        raise


class TextWriter(io.TextIOWrapper):
    def __init__(self, buffer: Any, writer: Writer, **options: Any) -> None:
        super().__init__(buffer, **options)
        self._writer = writer

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is not None and is_failure(error):
            self._writer._abandon()
        self.close()


class CompressedWriter(io.BufferedIOBase):
    """Also closes the `Writer`, which most compressors leave to a finaliser that cannot raise an error."""

    _compressor: Any = None

    def __init__(self, writer: Writer, codec: str) -> None:
        self._writer = writer
        self._compressor = compr[codec](writer, mode=writer.mode[0])

    def __getattr__(self, name: str) -> Any:
        return getattr(self._compressor, name)

    @property
    def closed(self) -> bool:
        return self._compressor is None or self._writer.closed

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return bool(self._compressor.seekable())

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return int(self._compressor.seek(offset, whence))

    def tell(self) -> int:
        return int(self._compressor.tell())

    def write(self, data: "ReadableBuffer", /) -> int:
        return int(self._compressor.write(data))

    def flush(self) -> None:
        if not self._compressor.closed:
            self._compressor.flush()

    def close(self) -> None:
        if self.closed:
            return
        try:
            self._compressor.close()
        except BaseException:
            self._writer.discard()
            raise
        self._writer.close()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is not None and is_failure(error):
            self._writer._abandon()
        self.close()

    def _dealloc_warn(self, wrapper: object) -> None:
        self._writer._dealloc_warn(wrapper)

    def __del__(self) -> None:
        self._dealloc_warn(self)
        with contextlib.suppress(OSError):
            self.close()
