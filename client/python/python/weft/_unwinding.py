"""Finds out whether a file is being closed because of an exception.

`fsspec.open`, pandas and the standard library put their own files around ours. On leaving a `with` block, those call
`close` and drop the exception, so only the call stack shows it.
"""

import dis
import inspect
import sys
from types import FrameType

# Their `close` says nothing about whether the content is complete. A program's own call of `close` does.
_WRAPPING_PACKAGES = frozenset(
    {"weft", "fsspec", "pandas", "pyarrow", "bz2", "codecs", "compression", "gzip", "lzma", "tarfile", "zipfile"}
)
# The instruction with which a `with` statement passes an exception to `__exit__`.
_EXIT_WITH_EXCEPTION = dis.opmap.get("WITH_EXCEPT_START")


def is_unwinding() -> bool:
    """Whether the caller was reached, through wrappers alone, from a block that an exception is ending."""
    error = sys.exception()
    if error is None or error.__traceback__ is None:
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
    return frame is not None and frame.f_code.co_code[frame.f_lasti] == _EXIT_WITH_EXCEPTION


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _was_given_exception(frame: FrameType) -> bool:
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if rest is not None:
        arguments += values.get(rest, ())
    return any(isinstance(argument, BaseException) for argument in arguments)
