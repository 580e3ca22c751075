"""Observes with inotify which files are read, so that no figure rests on a program's own account."""

import contextlib
import ctypes
import os
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

IN_OPEN = 0x20
IN_CREATE = 0x100
IN_Q_OVERFLOW = 0x4000
IN_ISDIR = 0x4000_0000
EVENT = struct.Struct("iIII")


class Opens:
    """Counts the existing files in some directories that any process opens from now on."""

    def __init__(self, directories: Iterable[Path]) -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        self.descriptor: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        for directory in directories:
            if libc.inotify_add_watch(self.descriptor, bytes(directory), IN_OPEN | IN_CREATE) < 0:
                raise OSError(ctypes.get_errno(), f"cannot watch {directory}")

    def finish(self) -> str:
        events = list(self.events())
        os.close(self.descriptor)

        opened = {file for mask, file in events if mask & IN_OPEN and not mask & IN_ISDIR}
        created = {file for mask, file in events if mask & IN_CREATE}
        has_overflowed = any(mask & IN_Q_OVERFLOW for mask, _ in events)
        return f"{'at least ' if has_overflowed else ''}{len(opened - created):,}"

    def events(self) -> Iterator[tuple[int, tuple[int, bytes]]]:
        with contextlib.suppress(BlockingIOError):
            while buffer := os.read(self.descriptor, 4096):
                while buffer:
                    watch, mask, _, length = EVENT.unpack_from(buffer)
                    yield mask, (watch, buffer[EVENT.size : EVENT.size + length])
                    buffer = buffer[EVENT.size + length :]
