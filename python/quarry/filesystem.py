"""The fsspec file system."""

# fsspec has no type annotations.
# mypy: allow-subclassing-any, disable-error-code="import-not-found,import-untyped"

import errno
import glob
import hashlib
import io
import os
import posixpath
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, TypeVar

from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.spec import AbstractFileSystem

from . import _native, connections
from .links import Trees
from .paths import (
    SNAPSHOT_FOLDER,
    Path,
    check_removable,
    decode,
    encode,
    native,
    normalize,
    umask,
)
from .reading import ReadFile
from .transaction import Transaction
from .watching import Watcher
from .writing import Appender, CompressedFile, TextFile, WriteFile, as_bytes

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

T = TypeVar("T")

# Options that fsspec and its users pass to every file system.
_COMMON_OPTIONS = {"asynchronous", "listings_expiry_time", "loop", "max_paths", "use_listings_cache"}

# After these errors nothing was published, and the same upload can succeed.
_REPEATABLE = {"BadReceipt", "OldReceipt", "SessionLost"}
_UPLOAD_RETRIES = 3


@dataclass(frozen=True)
class Snapshot:
    """A snapshot of a directory."""

    name: str
    #: Where its files can be read, such as ``/data/.snapshot/monday``.
    path: str
    created: datetime
    #: The total size of its files in bytes.
    size: int
    files: int


def _snapshot(directory: Path, row: tuple[bytes, float, int, int]) -> Snapshot:
    name, created, size, files = row
    path = posixpath.join(normalize(directory), SNAPSHOT_FOLDER, decode(name))
    return Snapshot(decode(name), path, datetime.fromtimestamp(created, UTC), size, files)


def _replaces(mode: str) -> bool:
    if mode not in ("overwrite", "create"):
        raise ValueError(f"invalid mode {mode!r}: expected 'overwrite' or 'create'")
    return mode == "overwrite"


def _raise_unless_gone(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        raise error


class QuarryFileSystem(AbstractFileSystem):
    """The files of a Quarry cluster, under paths such as ``/data/a.csv`` or URLs such as ``quarry:///data/a.csv``.

    It connects on first use and again after ``fork``, pickles as its arguments, and caches no metadata.

    Args:
        cluster: The client file. The default is ``$QUARRY_CLUSTER``, or else ``~/.config/quarry/client.toml``.
        timeout: How long a metadata operation is retried, in seconds or as text such as ``"2m"``. The default is 60.
        transfer_timeout: How long a transfer may make no progress. The default is 300.
        auto_mkdir: Whether writing a file creates its missing directories.
        same_host_reads: Whether to read the chunk files of a dataserver on this machine directly.
        cache_dir: A local directory in which to cache file data.
        cache_size: The size of that cache, in bytes or as text such as ``"200G"``.
    """

    protocol = "quarry"
    root_marker = "/"
    transaction_type = Transaction

    _intrans: bool
    _transaction: Transaction | None

    def __init__(
        self,
        cluster: Path | None = None,
        *,
        timeout: float | str | None = None,
        transfer_timeout: float | str | None = None,
        auto_mkdir: bool = True,
        same_host_reads: bool = True,
        cache_dir: Path | None = None,
        cache_size: int | str | None = None,
        **options: Any,
    ) -> None:
        # A misspelt "cluster" would silently select another cluster.
        if unknown := sorted(options.keys() - _COMMON_OPTIONS):
            raise TypeError(
                f"unknown option '{unknown[0]}': expected cluster, timeout, transfer_timeout, auto_mkdir, "
                "same_host_reads, cache_dir or cache_size"
            )
        super().__init__(**options)
        self.auto_mkdir = connections.switch("auto_mkdir", auto_mkdir)
        self._settings = connections.Settings(
            connections.client_file(cluster),
            connections.duration("timeout", timeout),
            connections.duration("transfer_timeout", transfer_timeout),
            connections.switch("same_host_reads", same_host_reads),
            connections.disk_cache(cache_dir, cache_size),
        )

    def cache_stats(self) -> dict[str, int]:
        """Returns how many of the bytes that this process has read were in the disk cache, and how many were not."""
        hits, misses = self._connection().cache_stats()
        return {"hit_bytes": hits, "miss_bytes": misses}

    def _connection(self) -> _native.Connection:
        return connections.connect(self._settings)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        return [normalize(one) for one in path] if isinstance(path, list) else normalize(path)

    # Attributes and listings

    def info(self, path: Path, **kwargs: Any) -> dict[str, Any]:
        """Returns the attributes of an entry, following symbolic links."""
        name = normalize(path)
        directory, last = posixpath.split(name)
        if last == SNAPSHOT_FOLDER:
            return {**self.info(directory), "name": name}
        return {"name": name, **self._connection().stat(encode(name), True)}

    def _info_or_none(self, path: Path) -> dict[str, Any] | None:
        try:
            return self.info(path)
        except (FileNotFoundError, NotADirectoryError):
            return None

    # The inherited versions of the next four answer False after any error, so an outage would look like a missing file.

    def exists(self, path: Path, **kwargs: Any) -> bool:
        return self._info_or_none(path) is not None

    def lexists(self, path: Path, **kwargs: Any) -> bool:
        try:
            return bool(self._connection().stat(native(path), False))
        except IsADirectoryError:
            return self.exists(path)
        except (FileNotFoundError, NotADirectoryError):
            return False

    def isdir(self, path: Path) -> bool:
        return (self._info_or_none(path) or {}).get("type") == "directory"

    def isfile(self, path: Path) -> bool:
        return (self._info_or_none(path) or {}).get("type") == "file"

    def ls(self, path: Path, detail: bool = False, **kwargs: Any) -> list[Any]:
        """Lists a directory. A symbolic link to a file counts as a file, and any other has the type ``other``."""
        entries = self._entries(normalize(path))
        return [self._listed(entry) for entry in entries] if detail else [entry["name"] for entry in entries]

    def _entries(self, path: str) -> list[dict[str, Any]]:
        directory, last = posixpath.split(path)
        if last == SNAPSHOT_FOLDER:
            common = {"type": "directory", "size": 0, "islink": False}
            return [{"name": one.path, "mtime": one.created.timestamp(), **common} for one in self.snapshots(directory)]
        try:
            entries = self._connection().entries(encode(path))
        except NotADirectoryError:
            return [self.info(path)]
        return [{"name": posixpath.join(path, decode(name)), **info} for name, info in entries]

    def _listed(self, entry: dict[str, Any]) -> dict[str, Any]:
        if not entry["islink"]:
            return entry
        try:
            target = self.info(entry["name"])
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES):
                raise
            return entry
        return {**target, "islink": True} if target["type"] == "file" else entry

    def walk(
        self, path: Path, maxdepth: int | None = None, topdown: bool = True, on_error: Any = None, **kwargs: Any
    ) -> Iterator[tuple[str, Any, Any]]:
        """Walks a tree. A directory that exists but cannot be listed is an error, unless `on_error` is ``"omit"``."""
        # The inherited method passes only the other arguments on to subdirectories.
        handler = kwargs.setdefault("_on_error", on_error or _raise_unless_gone)
        yield from super().walk(path, maxdepth, topdown, on_error=handler, **kwargs)

    def modified(self, path: Path) -> datetime:
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def created(self, path: Path) -> datetime:
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    def ukey(self, path: Path) -> str:
        """Returns the file's version, which changes whenever the path gets other contents."""
        return str(self.info(path)["version"])

    def checksum(self, path: Path) -> int:
        """Returns a hash of the file's version. Copies of a file have different values."""
        return int.from_bytes(hashlib.sha256(self.ukey(path).encode()).digest()[:16])

    # Directories, removing and moving

    def mkdir(self, path: Path, create_parents: bool = True, **kwargs: Any) -> None:
        if self._intrans:
            self.transaction._add("makedirs" if create_parents else "mkdir", path)
        else:
            self._with_parents(path, lambda: self._connection().mkdir(native(path), umask(), False), create_parents)

    def makedirs(self, path: Path, exist_ok: bool = False) -> None:
        if self._intrans:
            self.transaction._add("makedirs", path if exist_ok else self._parent(path))
            if not exist_ok:
                self.transaction._add("mkdir", path)
        elif exist_ok:
            self._connection().mkdir(native(path), umask(), True)
        else:
            self.mkdir(path)

    def _with_parents(self, path: Path, action: Callable[[], T], create_parents: bool | None = None) -> T:
        try:
            return action()
        except FileNotFoundError:
            if not (self.auto_mkdir if create_parents is None else create_parents):
                raise
        self._connection().mkdir(encode(self._parent(path)), umask(), True)
        return action()

    def rmdir(self, path: Path) -> None:
        if self._intrans:
            self.transaction._add("rmdir", path)
        else:
            self._connection().rmdir(native(path))

    def rm_file(self, path: Path) -> None:
        if self._intrans:
            self.transaction._add("unlink", path)
        else:
            self._connection().unlink(native(path))

    def _matches(self, paths: Path | Sequence[Path]) -> list[str]:
        """Expands patterns. An existing name such as ``a[1].txt`` means itself, so that ``a1.txt`` is not affected."""
        found: list[str] = []
        for path in [paths] if isinstance(paths, str | os.PathLike) else paths:
            name = normalize(path)
            if not glob.has_magic(name) or self.lexists(name):
                found.append(name)
            elif matches := self.glob(os.fspath(path)):
                found += matches
            else:
                raise FileNotFoundError(errno.ENOENT, f"{name}: no such file or directory")
        return found

    def rm(self, path: Path | Sequence[Path], recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes files, and with `recursive` whole trees. Symbolic links are removed, not followed."""
        if maxdepth is not None:
            raise NotImplementedError("rm does not take maxdepth: use a pattern such as 'dir/*'")
        # In reverse order, the entries of a directory come before it.
        names = sorted(set(self._matches(path)), reverse=True)
        for name in names:
            check_removable(name)
        for name in names:
            if not recursive:
                self.rm_file(name)
            elif self._intrans:
                self.transaction._add("remove_tree", name)
            else:
                self._connection().remove_tree(encode(name))

    def mv(
        self,
        path1: Path | Sequence[Path],
        path2: Path | Sequence[Path],
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Renames files or directories, each atomically. As with mv(1), a directory at `path2` receives them."""
        if maxdepth is not None:
            raise NotImplementedError("mv does not take maxdepth: use a pattern such as 'dir/*'")
        sources = self._matches(path1)
        if not isinstance(path2, str | os.PathLike):
            for source, destination in list(zip(sources, path2, strict=True)):
                self._rename(source, normalize(destination))
            return
        target = normalize(path2)
        if os.fspath(path2).endswith("/") or not isinstance(path1, str | os.PathLike) or sources != [normalize(path1)]:
            destinations = [posixpath.join(target, posixpath.basename(source)) for source in sources]
            if len(set(destinations)) < len(destinations):
                raise ValueError(f"{target}: several sources have the same name, and would replace each other")
            for source, destination in zip(sources, destinations, strict=True):
                self._rename(source, destination)
        else:
            self._rename(sources[0], target, into_directory=True)

    def _rename(self, source: str, target: str, into_directory: bool = False) -> None:
        if source == target:
            return
        if self._intrans:
            if self.auto_mkdir:
                self.makedirs(self._parent(target), exist_ok=True)
            self.transaction._add("move" if into_directory else "rename", source, encode(target))
            return
        # A missing source must not leave new directories behind.
        self._connection().stat(encode(source), False)
        if into_directory and self.isdir(target):
            target = posixpath.join(target, posixpath.basename(source))
        self._with_parents(target, lambda: self._connection().rename(encode(source), encode(target)))

    # Contents

    def open(
        self,
        path: Path,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: dict[str, Any] | None = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """Opens a file in the mode ``r``, ``w``, ``x`` or ``a``. See `ReadFile` and `WriteFile` for the guarantees."""
        if "r" in mode:
            return super().open(path, mode, block_size, cache_options, compression, **kwargs)
        text = {key: kwargs.pop(key) for key in ("encoding", "errors", "newline") if key in kwargs}
        compression = get_compression(normalize(path), compression)
        # A wrapper that fails to start closes the file, so its options are checked first.
        io.TextIOWrapper(io.BytesIO(), **text)
        file = raw = super().open(path, mode.replace("t", "").replace("b", "") + "b", **kwargs)
        try:
            if compression is not None:
                file = CompressedFile(raw, compr[compression](raw, mode=mode[0]))
            if "b" in mode:
                return file
            return (io.TextIOWrapper if "a" in mode else TextFile)(file, **text)
        except BaseException:
            # Otherwise the garbage collector would replace the file with an empty one.
            raw.discard()
            raise

    def _open(
        self,
        path: Path,
        mode: str = "rb",
        block_size: int | str | None = None,
        autocommit: bool = True,
        cache_options: dict[str, Any] | None = None,
        cache_type: str | None = None,
        **kwargs: Any,
    ) -> ReadFile | WriteFile:
        name = normalize(path)
        if mode == "rb":
            return ReadFile(self, name, block_size if isinstance(block_size, int) else None, cache_type, cache_options)
        if mode == "ab":
            if not autocommit:
                raise NotImplementedError(f"{name}: cannot append in a transaction: write the whole file")
            appender = self._with_parents(name, lambda: Appender(self._connection(), encode(name)))
            return WriteFile(self, name, mode, appender)
        if mode not in ("wb", "xb"):
            raise NotImplementedError(f"{name}: mode {mode!r} is not supported: use r, w, x or a, or a mount")
        if self._intrans and not autocommit:
            transaction: Transaction = self.transaction
            return transaction._open(name, mode)
        return WriteFile(self, name, mode, self._create(name, mode == "wb"), autocommit)

    def _create(self, path: str, replace: bool) -> _native.FileWriter:
        return self._with_parents(path, lambda: self._connection().create(encode(path), umask(), replace))

    def cat_file(self, path: Path, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        reader = self._connection().open(native(path), None)
        first, last, _ = slice(start, end).indices(reader.info()["size"])
        return reader.read(first, last - first) if first < last else b""

    def pipe_file(self, path: Path, value: ReadableBuffer, mode: str = "overwrite", **kwargs: Any) -> None:
        """Stores a file atomically. With the mode ``create`` it must not exist."""
        name, data, replace = normalize(path), as_bytes(value), _replaces(mode)
        if self._intrans:
            self.transaction._pipe(name, data, replace)
            return
        for retries_left in range(_UPLOAD_RETRIES, -1, -1):
            try:
                writer = self._create(name, replace)
                writer.write(data)
                return writer.finish()
            except OSError as error:
                if not retries_left or getattr(error, "code", None) not in _REPEATABLE:
                    raise

    def touch(self, path: Path, truncate: bool = True, **kwargs: Any) -> None:
        """Creates an empty file. Without `truncate`, an existing one keeps its contents and gets the current time."""
        if truncate:
            self.pipe_file(path, b"")
        elif self._intrans:
            self.transaction._touch(normalize(path))
        else:
            try:
                self._connection().touch(native(path))
            except FileNotFoundError:
                # Another client may create it first, and its contents must stay.
                with suppress(FileExistsError):
                    self.pipe_file(path, b"", mode="create")

    # The inherited versions of the next three pass their keywords on to the method for one file.

    def put(self, lpath: Any, rpath: Any, recursive: bool = False, *args: Any, **kwargs: Any) -> None:
        if recursive:
            kwargs["_destinations"] = Trees(self._connection(), rpath)
        super().put(lpath, rpath, recursive, *args, **kwargs)

    def get(self, rpath: Any, lpath: Any, recursive: bool = False, *args: Any, **kwargs: Any) -> None:
        if recursive:
            kwargs["_sources"] = Trees(self._connection(), rpath)
        super().get(rpath, lpath, recursive, *args, **kwargs)

    def copy(self, path1: Any, path2: Any, recursive: bool = False, *args: Any, **kwargs: Any) -> None:
        if recursive:
            kwargs.update(_sources=Trees(self._connection(), path1), _destinations=Trees(self._connection(), path2))
        super().copy(path1, path2, recursive, *args, **kwargs)

    def put_file(
        self, lpath: Path, rpath: Path, callback: Any = DEFAULT_CALLBACK, mode: str = "overwrite", **kwargs: Any
    ) -> None:
        """Uploads a file atomically, with its permissions, modification time and holes."""
        if destinations := kwargs.get("_destinations"):
            destinations.check_destination(rpath)
        if os.path.isdir(lpath):
            self.makedirs(rpath, exist_ok=True)
            return
        name, size, replace = normalize(rpath), os.path.getsize(lpath), _replaces(mode)
        callback.set_size(size)
        if self._intrans:
            self.transaction._put("put_file", name, lambda local: shutil.copy2(lpath, local), replace)
        else:
            self._with_parents(name, lambda: self._connection().put_file(os.fsencode(lpath), encode(name), replace))
        callback.relative_update(size)

    def get_file(
        self, rpath: Path, lpath: Any = None, callback: Any = DEFAULT_CALLBACK, outfile: Any = None, **kwargs: Any
    ) -> None:
        """Downloads a file atomically, with its permissions, modification time and holes."""
        if sources := kwargs.get("_sources"):
            sources.check_source(rpath)
        if outfile is not None or not isinstance(lpath, str | os.PathLike):
            super().get_file(rpath, lpath, callback=callback, outfile=outfile, **kwargs)
            return
        info = self.info(rpath)
        if info["type"] == "directory":
            os.makedirs(lpath, exist_ok=True)
            return
        os.makedirs(os.path.dirname(os.path.abspath(lpath)), exist_ok=True)
        callback.set_size(info["size"])
        callback.relative_update(self._connection().get_file(native(rpath), os.fsencode(lpath)))

    def cp_file(self, path1: Path, path2: Path, **kwargs: Any) -> None:
        """Copies a file. Outside of a transaction no data is moved, because the copy shares it."""
        if sources := kwargs.get("_sources"):
            sources.check_source(path1)
        if destinations := kwargs.get("_destinations"):
            destinations.check_destination(path2)
        if self.info(path1)["type"] == "directory":
            self.makedirs(path2, exist_ok=True)
        elif self._intrans:
            self.transaction._put("put_spooled", normalize(path2), lambda local: self.get_file(path1, local), True)
        else:
            self._with_parents(path2, lambda: self._connection().copy_file(native(path1), native(path2), umask()))

    # Transactions and snapshots

    def start_transaction(self) -> Transaction:
        """Begins a transaction, which ``end_transaction`` commits. ``with fs.transaction`` does both."""
        transaction: Transaction = self.transaction
        transaction.start()
        return transaction

    def take_snapshot(self, path: Path, name: str) -> Snapshot:
        """Takes a snapshot of a directory. It takes effect at once, also inside a transaction."""
        return _snapshot(path, self._connection().take_snapshot(native(path), encode(name)))

    def snapshots(self, path: Path) -> list[Snapshot]:
        """Lists the snapshots of a directory, oldest first."""
        return [_snapshot(path, row) for row in self._connection().snapshots(native(path))]

    def watch(
        self, path: Path, cursor: str | None = None, *, existing: bool = False, expire: str | None = None
    ) -> Watcher:
        """Starts to follow the changes below a directory. With a named cursor, a later watcher misses none.

        With ``existing``, a new cursor first reports everything as created. An unused one is deleted after ``expire``.
        """
        return Watcher(self._connection().watch(native(path), cursor, existing, expire), normalize(path))

    def forget_cursor(self, path: Path, cursor: str) -> bool:
        """Deletes a cursor, also one that has expired, and returns whether it still existed."""
        return self._connection().forget_cursor(native(path), cursor)

    def delete_snapshot(self, path: Path, name: str) -> None:
        """Deletes a snapshot of a directory. This cannot be undone, so it is refused inside a transaction."""
        if self._intrans:
            raise NotImplementedError("a transaction cannot delete a snapshot: delete it after the commit")
        self._connection().delete_snapshot(native(path), encode(name))
