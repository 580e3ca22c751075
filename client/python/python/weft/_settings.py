"""Connection settings, and this process's connections.

Public objects hold only `Settings`. They can therefore be pickled, and connect again in another process.
"""

import atexit
import contextlib
import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass

from weft import _native

Path = str | os.PathLike[str]


@dataclass(frozen=True)
class Settings:
    nodes: str | None
    credential: str | None
    timeout: float

    @classmethod
    def of(cls, nodes: str | Sequence[str] | None, credential: Path | None, timeout: float) -> "Settings":
        """What is not given is left to the environment of the process that connects."""
        if nodes is not None and not isinstance(nodes, str):
            nodes = ",".join(nodes)
        return cls(nodes, None if credential is None else os.path.abspath(os.path.expanduser(credential)), timeout)

    def connection(self) -> _native.Connection:
        """This process's connection for these settings."""
        key = self._key()
        # Connecting may take seconds, so the lock is only held if there is no connection.
        if (found := _connections.get(key)) is None:
            with _lock:
                if (found := _connections.get(key)) is None:
                    found = _connections[key] = _native.Connection(self.nodes, self.credential, self.timeout)
        return found

    def _key(self) -> tuple[object, ...]:
        return self, os.environ.get("WEFT_CONNECT"), os.environ.get("WEFT_CREDENTIAL")


_connections: dict[tuple[object, ...], _native.Connection] = {}
_lock = threading.Lock()


def _forget_connections() -> None:
    global _lock
    _lock = threading.Lock()
    _connections.clear()


@atexit.register
def _close_connections() -> None:
    # Otherwise the cluster keeps deleted files for another minute.
    for connection in list(_connections.values()):
        with contextlib.suppress(OSError):
            connection.close()


os.register_at_fork(after_in_child=_forget_connections)
