"""Files that are open for writing or appending."""

import errno
import io
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import IO, TYPE_CHECKING, NoReturn, Protocol

from . import _native, connections
from .paths import umask

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from .filesystem import QuarryFileSystem

# Smaller writes are collected up to this size, which is that of a frame on the wire.
BUFFER_SIZE = 1 << 20


class Sink(Protocol):
    """Where the data of a file goes. A sink that is dropped before `finish` publishes nothing more."""

    def write(self, data: memoryview) -> None: ...

    def finish(self) -> None: ...


class Appender:
    """Appends each write atomically and durably."""

    def __init__(self, connection: _native.Connection, path: bytes) -> None:
        self._connection, self._path, self._umask = connection, path, umask()
        self.write(memoryview(b""))
        self._connection = connection.until_restore()

    def write(self, data: memoryview) -> None:
        self._connection.append(self._path, data, self._umask)

    def finish(self) -> None:
        pass


def as_bytes(data: ReadableBuffer) -> memoryview:
    """Returns a flat view of a contiguous buffer."""
    view = memoryview(data)
    return view.cast("B") if view.nbytes else memoryview(b"")


class WriteFile(io.BufferedIOBase):
    """A file that is open for writing. It cannot seek.

    In the modes ``wb`` and ``xb`` the file appears, complete and durable, when it is closed. Nothing appears if a
    write fails or is interrupted, or if the file's ``with`` block ends with an exception. In the mode ``ab``, `flush`
    and `close` append durably.
    """

    def __init__(self, fs: QuarryFileSystem, path: str, mode: str, sink: Sink, autocommit: bool = True) -> None:
        self.fs, self.path, self.mode, self.autocommit = fs, path, mode, autocommit
        # None once the file is published or abandoned.
        self._sink: Sink | None = sink
        self._buffer = bytearray()
        self._position = 0
        self._is_closed = False
        self._is_abandoned = False
        self._lock = threading.RLock()
        self._pid = os.getpid()
        connections.uploads.add(self)

    @contextmanager
    def _sink_or_abandon(self) -> Iterator[Sink]:
        """Locks the sink. After any exception it is unknown how much data it has, so the file is abandoned."""
        if self._pid != os.getpid():
            self._abandon()
            raise ValueError(f"{self.path}: the parent process is writing this file: open it again after fork")
        with self._lock:
            if self._sink is None:
                if not self._is_abandoned:
                    raise ValueError("I/O operation on closed file.")
                raise OSError(errno.EIO, f"{self.path}: not stored, because an earlier write failed or was discarded")
            try:
                yield self._sink
            except BaseException:
                self._abandon()
                raise

    def _abandon(self) -> None:
        self._is_abandoned = self._is_abandoned or self._sink is not None
        self._sink, self._buffer = None, bytearray()
        connections.uploads.discard(self)

    def _drain(self, sink: Sink) -> None:
        data, self._buffer = self._buffer, bytearray()
        if data:
            sink.write(memoryview(data))

    def _check_open(self) -> None:
        if self._is_closed:
            raise ValueError("I/O operation on closed file.")

    @property
    def closed(self) -> bool:
        return self._is_closed

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        """Returns the number of bytes that were written through this object."""
        return self._position

    def write(self, buffer: ReadableBuffer, /) -> int:
        self._check_open()
        data = as_bytes(buffer)
        with self._sink_or_abandon() as sink:
            if len(self._buffer) + len(data) > BUFFER_SIZE:
                self._drain(sink)
            if len(data) >= BUFFER_SIZE:
                sink.write(data)
            else:
                self._buffer += data
            self._position += len(data)
        return len(data)

    def flush(self) -> None:
        self._check_open()
        # A new file is not visible before it is closed, so small pieces would only slow its upload.
        if self.mode == "ab":
            with self._sink_or_abandon() as sink:
                self._drain(sink)

    def close(self) -> None:
        """Publishes the file, unless it was opened with ``autocommit=False``. Raises if it was not stored."""
        if self._is_closed:
            return
        self._is_closed = True
        if self.autocommit:
            self.commit()

    def commit(self) -> None:
        """Closes and publishes the file."""
        self._is_closed = True
        if self._sink is None and not self._is_abandoned:
            return
        with self._sink_or_abandon() as sink:
            self._drain(sink)
            sink.finish()
            self._sink = None
            connections.uploads.discard(self)

    def discard(self) -> None:
        """Closes the file without publishing it. In the mode ``ab``, flushed data stays."""
        self._is_closed = True
        self._abandon()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        # Complete records of a log are worth keeping, unlike half of a file.
        is_log = self.mode == "ab" and self._pid == os.getpid() and not self._is_abandoned
        if kind is None or is_log:
            self.close()
        elif not self._is_closed:
            self.discard()

    def __del__(self) -> None:
        # Unlike the inherited method, this lets Python print the error if the file cannot be stored.
        if self._pid == os.getpid() and not self._is_abandoned:
            self.close()

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError(f"{self.path}: cannot pickle a file that is open for writing: pass its path")

    def __repr__(self) -> str:
        return f"<quarry.WriteFile {self.path!r}, mode {self.mode!r}>"


class CompressedFile(io.BufferedIOBase):
    """Compresses into a `WriteFile`, and closes that too. Compressors leave it to the garbage collector."""

    def __init__(self, file: WriteFile, compressor: IO[bytes]) -> None:
        self._file, self._compressor = file, compressor

    @property
    def closed(self) -> bool:
        return self._file.closed

    def writable(self) -> bool:
        return True

    def write(self, buffer: ReadableBuffer, /) -> int:
        return self._compressor.write(buffer)

    def flush(self) -> None:
        if self._file.mode == "ab":
            self._compressor.flush()

    def close(self) -> None:
        with self._file:
            self._compressor.close()

    def discard(self) -> None:
        """Closes the file without publishing it."""
        self._file.discard()
        with suppress(ValueError):
            self._compressor.close()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None or self._file.mode == "ab":
            self.close()
        elif not self.closed:
            self.discard()


class TextFile(io.TextIOWrapper):
    """A new text file, which is discarded if its ``with`` block ends with an exception."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is not None:
            self.buffer.__exit__(kind, error, traceback)  # type: ignore[attr-defined, unused-ignore]
        self.close()
