"""Finds out whether a file is being closed, or was dropped, because of an exception.

`fsspec.open`, pandas and the standard library put their own files around ours. On leaving a `with` block, those call
`close` and drop the exception, so only the call stack shows it.
"""

import contextlib
import dis
import inspect
import io
import sys
from collections.abc import Iterator
from types import FrameType

from fsspec.core import OpenFile

# Their `close` says nothing about whether the content is complete. A program's own call of `close` does.
_WRAPPING_PACKAGES = frozenset(
    {"weft", "fsspec", "pandas", "pyarrow", "bz2", "codecs", "compression", "gzip", "lzma", "tarfile", "zipfile"}
)
# These close each file that they open, unless they fail while they set up their writer.
_CLOSING_MODULES = ("pandas.io.", "pyarrow.parquet.")
# These call a file's `__exit__` directly. Their callbacks have a frame in between, and are the program's own calls.
_STACK_EXITS = (contextlib.ExitStack.__exit__.__code__, contextlib.AsyncExitStack.__aexit__.__code__)
# The instruction with which a `with` statement passes an exception to `__exit__`.
_EXIT_WITH_EXCEPTION = dis.opmap.get("WITH_EXCEPT_START")


def is_failure(error: BaseException | None) -> bool:
    """Whether a block that an exception ends leaves its file incomplete. `None` is an unknown exception."""
    if error is None:
        return True
    # A signal handler may exit in the middle of a library's own block.
    if error.__traceback__ is not None and _package(error.__traceback__.tb_frame) in _WRAPPING_PACKAGES:
        return True
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    return not isinstance(error, GeneratorExit)


def is_unwinding() -> bool:
    """Whether the caller was reached, through wrappers alone, from a block that a failure is ending."""
    error = sys.exception()
    if error is None or error.__traceback__ is None or not is_failure(error):
        return False
    handler = error.__traceback__.tb_frame

    frame: FrameType | None = sys._getframe(1)
    while frame is not None and _package(frame) in _WRAPPING_PACKAGES:
        if frame.f_code.co_name == "__exit__":
            return _was_given_exception(frame)
        # pandas also closes files in `finally`.
        if frame is handler:
            return True
        frame = frame.f_back

    # An `__exit__` that is written in C has no frame.
    if frame is not None and frame.f_code in _STACK_EXITS:
        return _was_given_exception(frame)
    return frame is not None and frame.f_code.co_code[frame.f_lasti] == _EXIT_WITH_EXCEPTION


def is_opened_by_library() -> bool:
    """Whether the file that is being opened belongs to a library that closes it on success."""
    return any(str(frame.f_globals.get("__name__")).startswith(_CLOSING_MODULES) for frame in _wrapping_frames())


def check_text_options() -> None:
    """Raises the error that `fsspec.open` would raise after it has opened the file, which it would then drop."""
    for frame in _wrapping_frames():
        if frame.f_code is OpenFile.__enter__.__code__:
            opener = frame.f_locals["self"]
            if "b" not in opener.mode:
                io.TextIOWrapper(io.BytesIO(), opener.encoding, opener.errors, opener.newline).close()


def _wrapping_frames() -> Iterator[FrameType]:
    # A frame that held itself in a variable would keep its callers' files open until the next collection.
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and _package(frame) in _WRAPPING_PACKAGES:
        yield frame
        frame = frame.f_back


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _was_given_exception(frame: FrameType) -> bool:
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if rest is not None:
        arguments += values.get(rest, ())
    return any(isinstance(argument, BaseException) for argument in arguments)
