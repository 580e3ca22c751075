"""Connection settings, and this process's connections.

Public objects hold only `Settings`. They can therefore be pickled, and connect again in another process.
"""

import errno
import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass

from weft import _native
from weft.errors import InvalidError

Path = str | os.PathLike[str]

DEFAULT_TIMEOUT = 60


@dataclass(frozen=True)
class Settings:
    nodes: str | None
    credential: str | None
    timeout: float
    context: str | None = None

    @classmethod
    def of(
        cls, nodes: str | Sequence[str] | None, credential: Path | None, timeout: float, context: str | None = None
    ) -> "Settings":
        """What is not given is left to the environment of the process that connects."""
        if isinstance(nodes, str) and context in (None, nodes) and _native.is_context(nodes):
            nodes, context = None, nodes
        elif nodes is not None and not isinstance(nodes, str):
            nodes = ",".join(nodes)
        path = None if credential is None else os.path.abspath(os.path.expanduser(credential))
        return cls(nodes, path, timeout, context)

    def url(self, path: str) -> str:
        """The URL of an absolute path in this cluster."""
        return f"weft://{self.context or ''}{path}"

    def without_context(self, url: str) -> str:
        """Turns `weft://CONTEXT/path` into `weft:///path`. The URL of another cluster must not be read in this one."""
        context, path = split_url(url)
        if context is None:
            return url
        if context != self.context:
            why = f"this URL is for the context {context!r}: use weft.connect({context!r}), or weft:///path"
            raise InvalidError(errno.EINVAL, why, url)
        return f"weft://{path}"

    def path(self, given: Path) -> str:
        """A path or a URL in this cluster, as text."""
        return self.without_context(os.fsdecode(given))

    def connection(self) -> _native.Connection:
        """This process's connection for these settings."""
        key = self._key()
        # Connecting may take seconds, so the lock is only held if there is no connection.
        if (found := _connections.get(key)) is None:
            with _lock:
                if (found := _connections.get(key)) is None:
                    found = _native.Connection(self.nodes, self.credential, self.timeout, self.context)
                    _connections[key] = found
        return found

    def _key(self) -> tuple[object, ...]:
        return self, *map(os.environ.get, ("WEFT_CONTEXT", "WEFT_CONNECT", "WEFT_CREDENTIAL"))


def split_url(url: str) -> tuple[str | None, str]:
    """The context of `weft://CONTEXT/path`, if there is one, and the path."""
    if not url.startswith("weft://"):
        return None, url.removeprefix("weft:")
    context, _, path = url.removeprefix("weft://").partition("/")
    return context or None, f"/{path}"


_connections: dict[tuple[object, ...], _native.Connection] = {}
_lock = threading.Lock()


def _forget_connections() -> None:
    global _lock
    _lock = threading.Lock()
    _connections.clear()


os.register_at_fork(after_in_child=_forget_connections)
