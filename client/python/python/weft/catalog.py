"""The catalog: descriptions of data, including data that you may not read."""

import json
import warnings
from dataclasses import dataclass
from typing import Any

from weft import _native
from weft._arguments import Tags, tag_list
from weft._settings import Path, Settings


@dataclass(frozen=True)
class CatalogEntry:
    """A release, table, topic or directory, as it was last listed.

    Attributes:
        columns: The type of each column, by name; `None` for CSV.
        access: Whether you may read the data.
        policies: The policies that govern it.
    """

    path: str
    kind: str
    title: str
    description: str
    tags: list[str]
    owner: str
    size: int
    versions: list[int]
    columns: dict[str, str | None]
    access: bool
    policies: list[str]


class Catalog:
    """The entries of your tenant, and those that all tenants share."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    @property
    def _native(self) -> _native.Governance:
        return _native.Governance(self._settings.connection())

    def search(
        self, words: str = "", *, kind: str | None = None, tags: Tags = (), limit: int | None = 50
    ) -> list[CatalogEntry]:
        """The entries that have all words and tags, best first. Case and accents are ignored."""
        return [_entry(each) for each in json.loads(self._native.search(words, kind, tag_list(tags), limit))]

    def show(self, path: Path) -> CatalogEntry:
        """The entry of a path.

        Raises:
            FileNotFoundError: It is not listed.
        """
        return _entry(json.loads(self._native.show(self._settings.path(path))))

    def add(self, path: Path) -> CatalogEntry:
        """Lists a directory, or brings its entry up to date. Publishing does so by itself."""
        for warning in self._native.add(self._settings.path(path)):
            warnings.warn(warning, stacklevel=2)
        return self.show(path)

    def remove(self, path: Path) -> None:
        """Removes an entry. The data stays."""
        self._native.remove(self._settings.path(path))


def _entry(fields: dict[str, Any]) -> CatalogEntry:
    fields["columns"] = {column["name"]: column["type"] for column in fields["columns"]}
    return CatalogEntry(**fields)
