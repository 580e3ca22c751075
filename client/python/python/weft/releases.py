"""Numbered, immutable versions of models, datasets, environments and reports."""

import builtins
import errno
import json
import os
import pathlib
import warnings
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any, SupportsFloat

from weft import _native
from weft._progress import progress_bar
from weft._settings import Path, Settings
from weft.errors import InvalidError


@dataclass(frozen=True)
class Release:
    """One version, with the fields of its manifest. `str(release)` is `PATH@VERSION`."""

    path: str
    version: int
    kind: str
    aliases: list[str]
    metrics: dict[str, float]
    params: dict[str, str]
    tags: list[str]
    message: str
    digest: str = field(repr=False)
    size: int = field(repr=False)
    file_count: int = field(repr=False)
    time: datetime = field(repr=False)
    publisher: dict[str, Any] = field(repr=False)
    inputs: list[dict[str, Any]] = field(repr=False)
    environment: dict[str, Any] | None = field(repr=False)
    git: dict[str, Any] | None = field(repr=False)
    context: str | None = field(default=None, repr=False, compare=False)

    @property
    def url(self) -> str:
        """The version's directory, for pandas and other users of fsspec."""
        return f"weft://{self.context or ''}{self.path}/{self.version}"

    def __str__(self) -> str:
        return f"{self.path}@{self.version}"


@dataclass(frozen=True)
class Lineage:
    """A graph in each format of `weft lineage`. A node's `location` is the path of its bytes."""

    nodes: list[dict[str, Any]]
    edges: list[dict[str, Any]]
    tree: str = field(repr=False)
    dot: str = field(repr=False)
    openlineage: list[dict[str, Any]] = field(repr=False)

    def __str__(self) -> str:
        return self.tree


class Releases:
    """The releases of one kind. A `release` argument is a `Release`, or `PATH@REF` with a version or an alias."""

    def __init__(self, settings: Settings, kind: str) -> None:
        self._settings, self._kind = settings, kind

    @property
    def _native(self) -> _native.Releases:
        return _native.Releases(self._settings.connection(), self._kind)

    def publish(
        self,
        source: Path,
        path: str,
        *,
        inputs: Iterable[str | Release] = (),
        env: str | Release | None = None,
        params: Mapping[str, object] | None = None,
        metrics: Mapping[str, SupportsFloat] | None = None,
        tags: Iterable[str] = (),
        alias: str | None = None,
        message: str = "",
        execute: bool = False,
        unlisted: bool = False,
        progress: bool = True,
    ) -> Release:
        """Publishes a file or directory as the next version of `path`. It appears whole, or not at all.

        Args:
            source: A local path, or `weft:///path` in the cluster.
            path: Holds all versions. It is created if necessary.
            inputs: The releases, files or directories in the cluster that it was made from.
            env: The environment that it was made in.
            params: Stored as text.
            metrics: Finite numbers.
            tags: Labels.
            alias: An alias to point to the new version.
            message: A description.
            execute: Run `source` as a notebook, with `params` and in `env`, and publish it with its HTML.
            unlisted: Do not list it in the catalog.
            progress: Show a bar if it takes long.
        """
        options = {
            "inputs": _texts(inputs),
            "env": None if env is None else str(env),
            "params": {name: str(value) for name, value in (params or {}).items()},
            "metrics": {name: _number(name, value) for name, value in (metrics or {}).items()},
            "tags": _texts(tags),
            "alias": alias,
            "message": message,
            "execute": execute,
            "unlisted": unlisted,
        }
        source = self._settings.without_context(os.fspath(source))
        with progress_bar(path, progress) as report:
            published = json.loads(self._native.publish(source, path, options, report))
        _warn(published["warnings"])
        return self._release(published)

    def get(self, release: str | Release, directory: Path | None = None, *, progress: bool = True) -> pathlib.Path:
        """A verified local copy: in a new or empty `directory`, or else in the cache (`WEFT_CACHE_DIR`)."""
        with progress_bar(str(release), progress) as report:
            return pathlib.Path(self._native.get(str(release), directory, report))

    def verify(self, release: str | Release, directory: Path | None = None, *, progress: bool = True) -> dict[str, str]:
        """Checks a version or a local copy. Returns `missing`, `changed` or `unexpected` for each bad path."""
        with progress_bar(str(release), progress) as report:
            found = json.loads(self._native.verify(str(release), directory, report))
        return {mismatch["path"]: mismatch["problem"] for mismatch in found}

    def show(self, release: str | Release) -> Release:
        """The version that a reference names now."""
        return self._release(json.loads(self._native.show(str(release))))

    def list(self, path: str) -> builtins.list[Release]:
        """The versions of a path that are not retired, oldest first."""
        return [self._release(each) for each in json.loads(self._native.versions(path))]

    def find(self, directory: str = "/") -> builtins.list[str]:
        """The paths below a directory that hold releases of this kind."""
        return self._native.find(directory)

    def history(self, path: str) -> builtins.list[dict[str, Any]]:
        """Who published, promoted, rolled back and retired what, oldest first."""
        return list(json.loads(self._native.history(path)))

    def diff(self, first: str | Release, second: str | Release) -> dict[str, Any]:
        """The `files`, `params`, `metrics` and `provenance` that differ."""
        return dict(json.loads(self._native.diff(str(first), str(second))))

    def alias(self, path: str, name: str, version: int | None, *, expect: int | None = None) -> int | None:
        """Points an alias to a version, or removes it if that is `None`. Returns its previous version.

        Raises:
            ConflictError: The alias does not point to `expect`. 0 means that it must not exist.
        """
        return self._native.alias(path, name, version, expect)

    def rollback(self, path: str, name: str) -> int:
        """Undoes the last move of an alias, and returns its version. Repeat it to go further back."""
        return self._native.rollback(path, name)

    def propose(self, path: str, name: str, version: int, message: str) -> int:
        """Asks the approvers of a protected alias to point it to a version. Returns the id of the request."""
        return self._native.propose(path, name, version, message)

    def retire(self, release: str | Release) -> None:
        """Removes `PATH@VERSION`, and frees its space.

        Raises:
            ConflictError: An alias or another release depends on it.
        """
        _warn(self._native.retire(str(release)))

    def delete(self, path: str) -> None:
        """Removes a path whose versions are all retired, with its history."""
        _warn(self._native.delete(path))

    def _release(self, parsed: dict[str, Any]) -> Release:
        parsed |= {"time": datetime.fromisoformat(parsed["time"]), "context": self._settings.context}
        return Release(**{each.name: parsed[each.name] for each in fields(Release)})


def _texts(given: Iterable[object]) -> list[str]:
    """One value stands for a list of one, and not for its letters."""
    return [str(given)] if isinstance(given, str | Release) else [str(each) for each in given]


def _number(name: str, value: SupportsFloat) -> float:
    try:
        return float(value)
    except (TypeError, ValueError):
        raise InvalidError(errno.EINVAL, f"the metric {name} is not a number: {value!r}") from None


def _warn(messages: list[str]) -> None:
    for message in messages:
        warnings.warn(message, stacklevel=3)
