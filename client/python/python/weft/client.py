"""The entry point to a cluster."""

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any

from weft import _native
from weft._settings import DEFAULT_TIMEOUT, Path, Settings
from weft.access import Access
from weft.catalog import Catalog
from weft.filesystem import WeftFileSystem
from weft.releases import Lineage, Release, Releases
from weft.snapshots import Snapshots
from weft.tables import Tables

_POLL_SECONDS = 0.5


class Client:
    """A cluster, as one user sees it. It is safe for threads, can be pickled, and connects again after a fork.

    Attributes:
        models, datasets, envs, reports: The releases of each kind.
        tables: Document tables.
        snapshots: Snapshots of volumes.
        catalog: Descriptions of data, to search.
        access: Requests for access.
        fs: The files, as an fsspec file system.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.models = Releases(settings, "model")
        self.datasets = Releases(settings, "dataset")
        self.envs = Releases(settings, "env")
        self.reports = Releases(settings, "report")
        self.tables = Tables(settings)
        self.snapshots = Snapshots(settings)
        self.catalog = Catalog(settings)
        self.access = Access(settings)
        self.fs: WeftFileSystem = WeftFileSystem(**_storage_options(settings))

    def lineage(self, release: Path | Release, *, downstream: bool = False) -> Lineage:
        """What a release (`PATH@REF`) was made from or, with `downstream`, what was made from it."""
        graph, tree, dot, events = self._settings.connection().lineage(self._settings.path(str(release)), downstream)
        parsed = json.loads(graph)
        return Lineage(parsed["nodes"], parsed["edges"], tree, dot, json.loads(events))

    def watch(
        self, path: Path, *, cursor: Path | None = None, from_beginning: bool = False, wait: bool = True
    ) -> Iterator[dict[str, Any]]:
        """The publications and alias moves of a path, as `weft watch` prints them.

        An event counts as handled once the next is asked for, so a loop that fails or is killed gets it again.

        Args:
            path: That of a model, dataset, environment or report. It need not exist yet.
            cursor: A local file that keeps the position.
            from_beginning: Without a position, start with the path's first event instead of now.
            wait: Wait for further events, instead of ending, and for a new credential when yours has expired.
        """
        watcher = _native.Watcher(self._settings.connection(), self._settings.path(path), cursor, from_beginning)
        return _events(watcher, wait)

    def __repr__(self) -> str:
        return f"<weft.Client of {self._settings.nodes or self._settings.context or 'the default cluster'}>"


def _events(watcher: _native.Watcher, wait: bool) -> Iterator[dict[str, Any]]:
    while (text := watcher.peek(wait)) is not None or wait:
        if text is None:
            time.sleep(_POLL_SECONDS)
            continue

        event = json.loads(text)
        if event["action"] != "retire" and event["version"] is not None:
            yield event
        watcher.advance()


def _storage_options(settings: Settings) -> dict[str, Any]:
    """Only those that differ from the defaults, so that fsspec finds the same instance for a URL."""
    defaults = asdict(Settings.of(None, None, DEFAULT_TIMEOUT))
    return {name: value for name, value in asdict(settings).items() if value != defaults[name]}


def connect(
    nodes: str | Sequence[str] | None = None, credential: Path | None = None, *, timeout: float = DEFAULT_TIMEOUT
) -> Client:
    """Connects to a cluster. Clients with the same arguments share one connection, which is closed at exit.

    Args:
        nodes: A name from `weft context add`, or `HOST:PORT` or `http://HOST:PORT` of one or more nodes. The default
            is `WEFT_CONTEXT`, `WEFT_CONNECT`, the current context, or else `127.0.0.1:7400`.
        credential: Your credential file. The default is the context's, `WEFT_CREDENTIAL`, or else
            `~/.config/weft/credential`.
        timeout: How many seconds a request is retried before it fails with `EIO`.

    Raises:
        ConnectionError: No node answers, or the credential is not accepted.
    """
    settings = Settings.of(nodes, credential, timeout)
    settings.connection()
    return Client(settings)
