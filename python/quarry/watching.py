"""Follows the changes below a directory."""

import posixpath
from collections.abc import Iterator
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

from . import _native
from .paths import SNAPSHOT_FOLDER, decode


@dataclass(frozen=True)
class Change:
    """One change. Its paths are relative to the directory, and refer to the tree after the changes before it."""

    #: ``created``, ``deleted``, ``modified`` or ``renamed``.
    change: str
    path: str
    #: The earlier path of a renamed entry.
    source: str | None
    #: The entry's attributes, as ``info`` returns them. For a deleted entry, its last ones.
    info: dict[str, Any]


@dataclass(frozen=True)
class Batch:
    """The changes between two states of a directory."""

    #: A batch that was not acknowledged is repeated with the same number and changes.
    number: int
    #: Where the newer state can be read, until the next batch is acknowledged.
    snapshot: str
    changes: list[Change]


class Watcher:
    """Iterates over batches of changes. Asking for a batch acknowledges the one before it."""

    def __init__(self, watcher: _native.Watcher, directory: str) -> None:
        self._watcher, self._directory = watcher, directory

    def _next(self, waits: bool) -> Batch | None:
        if (found := self._watcher.next(waits)) is None:
            return None
        number, snapshot, rows = found
        changes = [
            Change(change, decode(path), None if source is None else decode(source), info)
            for change, path, source, info in rows
        ]
        return Batch(number, posixpath.join(self._directory, SNAPSHOT_FOLDER, decode(snapshot)), changes)

    def __iter__(self) -> Iterator[Batch]:
        return iter(lambda: self._next(True), None)

    def poll(self) -> Batch | None:
        """Returns the next batch without waiting, or ``None`` if nothing has changed."""
        return self._next(False)

    def acknowledge(self) -> None:
        """Moves the cursor past the last batch, so that it is never repeated."""
        self._watcher.acknowledge()

    def close(self) -> None:
        """Deletes a temporary cursor. It does not acknowledge the last batch."""
        self._watcher.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
