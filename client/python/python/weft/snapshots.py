"""Point-in-time snapshots of volumes."""

import builtins
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from weft._settings import Settings


@dataclass(frozen=True)
class Snapshot:
    """A snapshot. Its files are at `.snapshot/NAME` in the volume's root."""

    volume: str
    name: str
    time: datetime
    protected: bool
    size: int


class Snapshots:
    """The snapshots of volumes. Changing them needs ownership of the volume's root directory."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def create(self, volume: str, name: str, *, protect: bool = False) -> Snapshot:
        """Takes a snapshot of every file that has been closed. It copies no data."""
        snapshot = _snapshot(volume, *self._settings.connection().take_snapshot(volume, name))
        if protect:
            self.protect(volume, name)
        return replace(snapshot, protected=protect)

    def list(self, volume: str) -> builtins.list[Snapshot]:
        """A volume's snapshots, oldest first."""
        return [_snapshot(volume, *each) for each in self._settings.connection().snapshots(volume)]

    def protect(self, volume: str, name: str, on: bool = True) -> None:
        """Sets or clears the protection against deletion."""
        self._settings.connection().protect_snapshot(volume, name, on)

    def delete(self, volume: str, name: str) -> None:
        """Deletes a snapshot.

        Raises:
            ConflictError: It is protected, or a clone depends on it.
        """
        self._settings.connection().delete_snapshot(volume, name)


def _snapshot(volume: str, name: str, seconds: int, protected: bool, size: int) -> Snapshot:
    return Snapshot(volume, name, datetime.fromtimestamp(seconds, UTC), protected, size)
