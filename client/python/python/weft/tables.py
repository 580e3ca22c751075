"""Document tables: JSON values by key, with conditional writes and range scans."""

import errno
import json
import os
import time
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from weft import _native
from weft._progress import progress_bar
from weft._settings import Path, Settings
from weft.errors import InvalidError

_PAGE = 1000


@dataclass(frozen=True)
class Document:
    """A key and its value. `version` is for `if_version`, and `text` has the numbers exactly as they are stored."""

    key: str
    version: str
    text: str

    @cached_property
    def value(self) -> Any:
        """The parsed JSON."""
        return json.loads(self.text)


def _epoch() -> tuple[int, int]:
    """A table is opened again in a new process, and each second, since its volume may have been replaced."""
    return os.getpid(), int(time.monotonic())


class Table:
    """A directory with one JSON file for each key."""

    def __init__(self, settings: Settings, path: Path, create: bool = False) -> None:
        self._settings = settings
        self.path = settings.path(path)
        self._opened = _epoch(), _native.Table(settings.connection(), self.path, create)

    @property
    def _table(self) -> _native.Table:
        if self._opened[0] != _epoch():
            self._opened = _epoch(), _native.Table(self._settings.connection(), self.path, False)
        return self._opened[1]

    def get(self, key: str) -> Document | None:
        """The document with this key, if there is one."""
        found = self._table.get(key)
        return None if found is None else Document(*found)

    def put(self, key: str, value: Any, *, if_absent: bool = False, if_version: str | None = None) -> str:
        """Writes anything that `json.dumps` takes, atomically and durably. Returns the new version.

        Raises:
            FileExistsError: `if_absent` is set, and the key exists.
            ConflictError: The document does not have `if_version`.
        """
        if if_absent and if_version is not None:
            raise InvalidError(errno.EINVAL, "give if_absent or if_version, not both")
        try:
            text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
        except (ValueError, RecursionError) as error:
            raise InvalidError(errno.EINVAL, f"{key!r} cannot be stored: {error}") from None
        return self._table.put(key, text, if_absent, if_version)

    def delete(self, key: str, *, if_version: str | None = None) -> None:
        """Removes a document.

        Raises:
            FileNotFoundError: There is none.
            ConflictError: It does not have `if_version`.
        """
        self._table.delete(key, if_version)

    def scan(
        self, *, prefix: str = "", start: str = "", stop: str | None = None, limit: int | None = None
    ) -> Iterator[Document]:
        """Documents in key order: those that begin with `prefix`, from `start` up to but not including `stop`."""
        while page := self._table.scan(prefix, start, stop, _PAGE if limit is None else min(limit, _PAGE)):
            yield from (Document(*each) for each in page)
            start = page[-1][0] + "\0"
            limit = None if limit is None else limit - len(page)

    def import_file(
        self,
        file: Path,
        key: str,
        *,
        types: Mapping[str, type | str] | None = None,
        delimiter: str | None = None,
        decimal: str | None = None,
        encoding: str | None = None,
        progress: bool = True,
    ) -> int:
        """Loads a local file of JSON Lines, a JSON array, CSV or TSV. Returns the number of records.

        Args:
            file: Its ending, or else its first character, tells the format.
            key: The field or column that holds each record's key.
            types: For CSV, whose values are otherwise text: `int`, `float`, `bool` or `"json"`, by column.
            delimiter: For CSV. By default a comma, a semicolon, a tab or `|`, as the header shows.
            decimal: For CSV: the decimal mark. With it, numbers may have groups of digits.
            encoding: For CSV that is not Unicode. The default is Windows-1252.
            progress: Show a bar if it takes long.

        Raises:
            InvalidError: A record is bad. The message names its line, and nothing was imported.
        """
        names = [(column, getattr(kind, "__name__", kind)) for column, kind in (types or {}).items()]
        csv = {"types": names, "delimiter": delimiter, "decimal": decimal, "encoding": encoding}
        with progress_bar(self.path, progress) as report:
            records, messages = self._table.import_file(file, key, csv, report)

        for message in messages:
            warnings.warn(message, stacklevel=2)
        return records

    def __reduce__(self) -> tuple[Any, ...]:
        return Table, (self._settings, self.path)

    def __repr__(self) -> str:
        return f"<weft.Table {self.path}>"


class Tables:
    """Creates and opens document tables."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def create(self, path: Path) -> Table:
        """Creates a table and its parents, or opens it if it exists."""
        return Table(self._settings, path, create=True)

    def open(self, path: Path) -> Table:
        """Opens a table, which may be in a snapshot."""
        return Table(self._settings, path)
