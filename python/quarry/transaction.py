"""Transactions: changes that take effect together, if their preconditions hold."""

# fsspec has no type annotations.
# mypy: allow-subclassing-any, disable-error-code="import-not-found,import-untyped"

import errno
import os
import posixpath
import shutil
import tempfile
import threading
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Self

import fsspec.transaction

from .paths import Path, check_removable, encode, normalize, umask
from .writing import WriteFile, as_bytes

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from .filesystem import QuarryFileSystem

_REMOVALS = ("rmdir", "remove_tree", "unlink")


class _Spool:
    """Collects the data of a file on the local disk until the commit."""

    def __init__(self, local: str, mode: int, finished: Callable[[], None]) -> None:
        self._local, self._mode, self._finished = local, mode, finished

    def write(self, data: memoryview) -> None:
        # No descriptor stays open, so a forked child has no buffer that it could flush into the file.
        with open(self._local, "ab") as file:
            file.write(data)

    def finish(self) -> None:
        os.chmod(self._local, self._mode | 0o400)
        self._finished()


class Transaction(fsspec.transaction.Transaction):
    """The changes of a ``with fs.transaction`` block. They are applied atomically and durably when it ends.

    The methods of the file system that change something add to the transaction, and those that read do not see it.
    The methods here add preconditions, and the changes for which fsspec has no method. Preconditions refer to the state
    before the transaction. Changes are applied in order, and each sees the results of the earlier ones.
    """

    fs: QuarryFileSystem

    def __init__(self, fs: QuarryFileSystem) -> None:
        super().__init__(fs)
        #: After the commit, the new values of the counters, in the order of the calls of `counter_add`.
        self.counters: list[int] = []
        self._items: list[tuple[str, bytes, bytes, int]] = []
        self._directories: set[str] = set()
        self._unfinished: dict[str, str] = {}
        self._spool: str | None = None
        self._lock = threading.RLock()
        # The process in which the transaction is running.
        self._pid: int | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.complete(commit=kind is None)

    def start(self) -> None:
        """Begins the transaction, as entering its ``with`` block does."""
        if self.fs._intrans:
            raise ValueError(
                "this file system is already in a transaction: for a second one, create another with "
                "skip_instance_cache=True"
            )
        self.files.clear()
        self._pid = os.getpid()
        self.fs._transaction, self.fs._intrans = self, True

    def complete(self, commit: bool = True) -> None:
        """Commits or discards the transaction, as leaving its ``with`` block does."""
        try:
            if commit:
                self._check_running()
                if path := next(iter(self._unfinished.values()), None):
                    text = f"{path}: still open, or writing it failed (nothing was changed)"
                    raise OSError(errno.EBUSY, text)
                if self._items:
                    self.counters = self.fs._connection().commit(self._items, umask())
        finally:
            if self.fs._transaction is self:
                self.fs._transaction, self.fs._intrans = None, False
            while self.files:
                self.files.pop().discard()
            if self._spool is not None and self._pid == os.getpid():
                shutil.rmtree(self._spool, ignore_errors=True)
            self._items, self._directories, self._unfinished = [], set(), {}
            self._spool = self._pid = None

    def absent(self, path: Path) -> None:
        """Requires that nothing exists at `path`."""
        self._add("absent", path)

    def exists(self, path: Path) -> None:
        """Requires that something exists at `path`."""
        self._add("exists", path)

    def unchanged(self, path: Path, version: str) -> None:
        """Requires that `path` still has the version that ``fs.info(path)["version"]`` gave."""
        self._add("unchanged", path, encode(str(version)))

    def symlink(self, target: Path, path: Path, replace: bool = False) -> None:
        """Creates a symbolic link at `path`. A relative `target` is stored as it is."""
        text = os.fspath(target)
        self._add("symlink", path, encode(normalize(text) if text.startswith("quarry:") else text), replace)

    def counter_add(self, path: Path, amount: int = 1) -> None:
        """Adds to a counter, which is created if it is missing. The new value will be in `counters`."""
        self._add("counter_add", path, number=amount)

    def _check_running(self) -> None:
        if self._pid is None:
            raise ValueError("the transaction is not running: use it in a block 'with fs.transaction as transaction'")
        if self._pid != os.getpid():
            raise ValueError(
                "the transaction belongs to the parent process: after fork, create another QuarryFileSystem"
            )

    def _add(self, kind: str, path: Path, argument: bytes = b"", number: int = 0) -> None:
        self._check_running()
        name = normalize(path)
        if kind == "remove_tree":
            check_removable(name)
        with self._lock:
            # Tools create the directory of every file, and a transaction has room for only 1,000 changes.
            if kind == "makedirs" and (name == "/" or name in self._directories):
                return
            if kind == "makedirs":
                self._directories.add(name)
            elif kind in ("move", "rename", *_REMOVALS):
                self._directories = {kept for kept in self._directories if not f"{kept}/".startswith(f"{name}/")}
            self._items.append((kind, encode(name), argument, int(number)))

    def _add_file(self, kind: str, path: str, argument: bytes, number: int, replace: bool) -> None:
        if not replace:
            self.absent(path)
        if self.fs.auto_mkdir:
            self._add("makedirs", posixpath.dirname(path))
        self._add(kind, path, argument, number)

    def _mode_for(self, path: str) -> int:
        """The mode of a new file. From feature level 3 on, the cluster keeps the access to a replaced one itself."""
        info = self.fs._info_or_none(path)
        return int(info["mode"]) & 0o777 if info and info["type"] == "file" else 0o666 & ~umask()

    def _touch(self, path: str) -> None:
        """Creates a missing file. A transaction cannot set times, so an existing one is only required to exist."""
        name = encode(path)
        for kind, item_path, argument, _ in reversed(self._items):
            is_move = kind in ("move", "rename")
            if (argument if is_move else item_path) == name and kind not in ("absent", *_REMOVALS):
                return
            if (is_move or kind in _REMOVALS) and (name + b"/").startswith(item_path + b"/"):
                return self._pipe(path, b"", True)
            if is_move and name.startswith(argument + b"/"):
                raise NotImplementedError(f"{path}: this transaction moves entries there: touch it after the commit")
        if self.fs.exists(path):
            self.exists(path)
        else:
            self._pipe(path, b"", False)

    def _new_local(self) -> str:
        self._check_running()
        with self._lock:
            self._spool = self._spool or tempfile.mkdtemp(prefix="quarry-transaction-")
        descriptor, local = tempfile.mkstemp(dir=self._spool)
        os.close(descriptor)
        return local

    def _pipe(self, path: str, data: ReadableBuffer, replace: bool) -> None:
        self._add_file("put", path, bytes(as_bytes(data)), self._mode_for(path), replace)

    def _put(self, kind: str, path: str, fill: Callable[[str], object], replace: bool) -> None:
        """Adds a file whose contents `fill` writes to a local path now, because their source may change."""
        local = self._new_local()
        fill(local)
        self._add_file(kind, path, os.fsencode(local), 0, replace)

    def _open(self, path: str, mode: str) -> WriteFile:
        local = self._new_local()

        def finished() -> None:
            self._add_file("put_spooled", path, os.fsencode(local), 0, mode == "wb")
            del self._unfinished[local]

        spool = _Spool(local, self._mode_for(path), finished)
        self._unfinished[local] = path
        return WriteFile(self.fs, path, mode, spool)
