"""The entry point to a cluster."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from weft._settings import DEFAULT_TIMEOUT, Path, Settings
from weft.access import Access
from weft.catalog import Catalog
from weft.filesystem import WeftFileSystem
from weft.releases import Lineage, Release, Releases
from weft.snapshots import Snapshots
from weft.tables import Tables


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

    def __repr__(self) -> str:
        return f"<weft.Client of {self._settings.nodes or self._settings.context or 'the default cluster'}>"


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
