"""Numbered, immutable versions of models, datasets, environments and reports."""

import builtins
import errno
import json
import os
import pathlib
import warnings
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from datetime import datetime, timedelta
from typing import Any, SupportsFloat

from weft import _native
from weft._arguments import Tags, metric_numbers, one_or_many, param_texts, tag_list
from weft._progress import progress_bar
from weft._settings import Path, Settings
from weft.errors import InvalidError


@dataclass(frozen=True)
class Release:
    """One version, with the fields of its manifest. `str(release)` is `PATH@VERSION`.

    `metrics` and `tags` include those of its `annotations`. Only the result of a dry run has `files`.
    """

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
    annotations: list[dict[str, Any]] = field(default_factory=list, repr=False)
    external_inputs: list[str] = field(default_factory=list, repr=False)
    origin: dict[str, Any] | None = field(default=None, repr=False)
    python: str | None = field(default=None, repr=False)
    files: dict[str, int] | None = field(default=None, repr=False)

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
        source: Path | Release,
        path: Path,
        *,
        inputs: Iterable[Path | Release] | Path | Release = (),
        env: Path | Release | None = None,
        params: Mapping[str, object] | None = None,
        metrics: Mapping[str, SupportsFloat] | None = None,
        tags: Tags = (),
        alias: str | None = None,
        message: str = "",
        execute: bool = False,
        unlisted: bool = False,
        exclude: Iterable[Path] | Path = (),
        follow_symlinks: bool = False,
        python: str | None = None,
        dry_run: bool = False,
        progress: bool = True,
    ) -> Release:
        """Publishes a file or directory as the next version of `path`. It appears whole, or not at all.

        Args:
            source: A local path, `weft:///path` in the cluster, or a release, which passes on its description.
            path: Holds all versions. It is created if necessary.
            inputs: What it was made from: releases, files or directories in the cluster or on a mount, or URIs.
            env: The environment that it was made in.
            params: Stored as text.
            metrics: Finite numbers.
            tags: Labels. Each item of a mapping becomes `KEY=VALUE`.
            alias: An alias to point to the new version.
            message: A description.
            execute: Run `source` as a notebook, with `params` and in `env`, and publish it with its HTML.
            unlisted: Do not list it in the catalog.
            exclude: Patterns of entries to leave out, as in `.gitignore`. A `.weftignore` file has more.
            follow_symlinks: Publish what symlinks lead to, in their place.
            python: The Python version of an environment.
            dry_run: Only check. The result has the version 0, and its `files` are those that would be published.
            progress: Show a bar if it takes long.
        """
        if execute and dry_run:
            raise InvalidError(errno.EINVAL, "give execute or dry_run, not both")
        options = {
            "inputs": [self._reference(each) for each in one_or_many(inputs)],
            "env": None if env is None else self._reference(env),
            "params": param_texts(params),
            "metrics": metric_numbers(metrics),
            "tags": tag_list(tags),
            "alias": alias,
            "message": message,
            "execute": execute,
            "unlisted": unlisted,
            "exclude": [os.fspath(each) for each in one_or_many(exclude)],
            "follow_symlinks": follow_symlinks,
            "python": python,
            "dry_run": dry_run,
        }
        source = self._settings.path(source.url if isinstance(source, Release) else source)
        path = self._settings.path(path)

        with progress_bar(path, progress) as report:
            parts = json.loads(self._native.publish(source, path, options, report))
        published = {name: value for part in parts for name, value in part.items()}
        _warn(published["warnings"])
        return self._release(published)

    def get(
        self,
        release: Path | Release,
        directory: Path | None = None,
        *,
        manifest: bool | None = None,
        progress: bool = True,
    ) -> pathlib.Path:
        """A verified local copy: in a new or empty `directory`, or else in the cache (`WEFT_CACHE_DIR`).

        `manifest` says whether it holds `weft-release.json`. By default all but the copies of datasets do.
        """
        with progress_bar(str(release), progress) as report:
            return pathlib.Path(self._native.get(self._reference(release), directory, manifest, report))

    def verify(
        self, release: Path | Release, directory: Path | None = None, *, progress: bool = True
    ) -> dict[str, str]:
        """Checks a version or a local copy. Returns `missing`, `changed` or `unexpected` for each bad path."""
        with progress_bar(str(release), progress) as report:
            found = json.loads(self._native.verify(self._reference(release), directory, report))
        return {mismatch["path"]: mismatch["problem"] for mismatch in found}

    def show(self, release: Path | Release) -> Release:
        """The version that a reference names now."""
        return self._release(json.loads(self._native.show(self._reference(release))))

    def list(
        self,
        path: Path,
        *,
        where: Iterable[str] | Mapping[str, object] = (),
        tags: Tags = (),
        sort: str | None = None,
        ascending: bool = False,
    ) -> builtins.list[Release]:
        """The versions of a path that are not retired, oldest first.

        Args:
            path: Holds the versions.
            where: Comparisons of metrics or parameters that must all hold, such as `"auc>=0.9"` or `{"depth": 6}`.
            tags: A version must have all.
            sort: A metric or a parameter. The highest comes first, and versions without it last.
            ascending: Sort with the lowest first.
        """
        found = self._native.versions(self._settings.path(path), tag_list(where), tag_list(tags), sort, ascending)
        return [self._release(each) for each in json.loads(found)]

    def annotate(
        self,
        release: Path | Release,
        *,
        metrics: Mapping[str, SupportsFloat] | None = None,
        tags: Tags = (),
        message: str = "",
    ) -> Release:
        """Adds metrics, tags or a comment to a version, which itself stays sealed."""
        found = self._native.annotate(self._reference(release), metric_numbers(metrics), tag_list(tags), message)
        annotated, messages = json.loads(found)
        _warn(messages)
        return self._release(annotated)

    def comment(self, release: Path | Release, message: str) -> Release:
        """Comments on a version. Any reader may, and the servers verify the author."""
        return self.annotate(release, message=message)

    def prune(
        self, path: Path, keep: int, *, older_than: timedelta | None = None, dry_run: bool = False
    ) -> builtins.list[int]:
        """Retires the versions that nothing needs, except the `keep` newest. Returns their numbers.

        With `older_than`, younger versions stay too. With `dry_run`, nothing changes.
        """
        if keep < 0:
            raise InvalidError(errno.EINVAL, f"keep is {keep}, and cannot be negative")
        pruned = json.loads(self._native.prune(self._settings.path(path), keep, older_than, dry_run))
        _warn(pruned["warnings"])
        return list(pruned["retired"])

    def find(self, directory: Path = "/") -> builtins.list[str]:
        """The paths below a directory that hold releases of this kind."""
        return self._native.find(self._settings.path(directory))

    def history(self, path: Path) -> builtins.list[dict[str, Any]]:
        """Who published, promoted, rolled back and retired what, oldest first."""
        return list(json.loads(self._native.history(self._settings.path(path))))

    def diff(self, first: Path | Release, second: Path | Release) -> dict[str, Any]:
        """The `files`, `params`, `metrics` and `provenance` that differ."""
        return dict(json.loads(self._native.diff(self._reference(first), self._reference(second))))

    def alias(self, path: Path, name: str, version: int | None, *, expect: int | None = None) -> int | None:
        """Points an alias to a version, or removes it if that is `None`. Returns its previous version.

        Raises:
            ConflictError: The alias does not point to `expect`. 0 means that it must not exist.
        """
        return self._native.alias(self._settings.path(path), name, version, expect)

    def rollback(self, path: Path, name: str) -> int:
        """Undoes the last move of an alias, passing over retired versions, and returns its version."""
        return self._native.rollback(self._settings.path(path), name)

    def propose(self, path: Path, name: str, version: int, message: str) -> int:
        """Asks the approvers of a protected alias to point it to a version. Returns the id of the request."""
        return self._native.propose(self._settings.path(path), name, version, message)

    def retire(self, release: Path | Release, *, force: bool = False) -> None:
        """Removes `PATH@VERSION`, and frees its space.

        With `force`, dependents that are unresolved or at another site do not prevent it. That is audited.

        Raises:
            ConflictError: An alias or another release depends on it.
        """
        _warn(self._native.retire(self._reference(release), force))

    def delete(self, path: Path) -> None:
        """Removes a path whose versions are all retired, with its history."""
        _warn(self._native.delete(self._settings.path(path)))

    def _reference(self, given: Path | Release) -> str:
        if not isinstance(given, str | os.PathLike | Release):
            raise InvalidError(errno.EINVAL, f"expected a path, a URI or a release, not {type(given).__name__}")
        return str(given) if isinstance(given, Release) else self._settings.path(given)

    def _release(self, parsed: dict[str, Any]) -> Release:
        parsed |= {"time": datetime.fromisoformat(parsed["time"]), "context": self._settings.context}
        return Release(**{each.name: parsed[each.name] for each in fields(Release) if each.name in parsed})


def _warn(messages: list[str]) -> None:
    for message in messages:
        warnings.warn(message, stacklevel=3)
