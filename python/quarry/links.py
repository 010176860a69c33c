"""Keeps fsspec's recursive copies, which go file by file and by path, from acting through symbolic links."""

import errno
import glob
import os
import posixpath
from collections.abc import Iterator, Sequence
from typing import Any

from . import _native
from .paths import Path, encode, normalize


class Trees:
    """The cluster paths or patterns on one side of a recursive copy. Links that they name are followed."""

    def __init__(self, connection: _native.Connection, paths: Path | Sequence[Path]) -> None:
        self._connection = connection
        self._checked = {"/"}
        for path in [paths] if isinstance(paths, str | os.PathLike) else paths:
            top = normalize(path)
            while glob.has_magic(top):
                top = posixpath.dirname(top)
            self._checked.add(top)

    def check_source(self, path: Path) -> None:
        """Refuses a link from one user to the file of another, which the copy could disclose."""
        for name, link in self._links(path):
            target = self._connection.stat(encode(name), True)
            # A link to a directory is copied as an empty directory.
            is_read = target["type"] == "file" or name != normalize(path)
            if is_read and link["uid"] not in (0, target["uid"]):
                raise OSError(errno.ELOOP, f"{name}: a symbolic link to another user's data: copy it by its own name")

    def check_destination(self, path: Path) -> None:
        """Refuses any link."""
        for name, _ in self._links(path):
            raise OSError(errno.ELOOP, f"{name}: a recursive copy does not write through a symbolic link: remove it")

    def _links(self, path: Path) -> Iterator[tuple[str, dict[str, Any]]]:
        name, directories = normalize(path), []
        while name not in self._checked:
            try:
                info = self._connection.stat(encode(name), False)
            except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
                # The last is the answer for a `.snapshot` folder.
                info = None
            if info and info["islink"]:
                yield name, info
            elif info and info["type"] == "directory":
                directories.append(name)
            name = posixpath.dirname(name)
        self._checked.update(directories)
