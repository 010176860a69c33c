"""Files that are open for reading."""

# fsspec has no type annotations.
# mypy: allow-subclassing-any, disable-error-code="import-not-found,import-untyped"

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from fsspec.caching import BaseCache
from fsspec.spec import AbstractBufferedFile

from . import _native
from .paths import encode

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

    from .filesystem import QuarryFileSystem

# Smaller reads fetch this much. It can be small, because the native module reads ahead while reads are sequential.
BLOCK_SIZE = 256 << 10

_LINE_STEP = 256


class _SmallReadCache(BaseCache):
    """Keeps the block of the last small read. Large reads pass through, without a copy and without extra bytes."""

    name = "quarry"

    def __init__(self, blocksize: int, fetcher: Callable[[int, int], bytes], size: int) -> None:
        super().__init__(blocksize, fetcher, size)
        self._block = (0, b"")

    def _fetch(self, start: int | None, stop: int | None) -> bytes:
        start, stop = start or 0, self.size if stop is None else min(stop, self.size)
        if start >= stop:
            return b""
        offset, block = self._block
        head = block[start - offset : stop - offset] if start >= offset else b""
        missing = start + len(head)
        if missing == stop:
            return head
        # A sizeable read after a seek is a record or a column, whose neighbours may never be read.
        is_record = missing != offset + len(block) and stop - start >= self.blocksize // 16
        data: bytes = head + self.fetcher(missing, stop if is_record else max(stop, missing + self.blocksize))
        if stop - missing >= self.blocksize:
            return data
        self._block = (start, data)
        return data[: stop - start]


class ReadFile(AbstractBufferedFile):
    """A file that is open for reading.

    It keeps reading the same file if the path is replaced or deleted, also in a forked child and after pickling.
    """

    loc: int

    def __init__(
        self,
        fs: QuarryFileSystem,
        path: str,
        block_size: int | None = None,
        cache_type: str | None = None,
        cache_options: dict[str, Any] | None = None,
        inode: int | None = None,
    ) -> None:
        reader = fs._connection().open(encode(path), inode)
        self._opened: tuple[int, _native.FileReader] | None = (os.getpid(), reader)
        self.details = {"name": path, **reader.info()}
        self._is_cached_by_fsspec = cache_type is not None
        super().__init__(
            fs,
            path,
            "rb",
            # fsspec's caches do not read ahead by themselves, so they keep their own, larger default.
            block_size or (None if cache_type else BLOCK_SIZE),
            cache_type=cache_type or "none",
            cache_options=cache_options if cache_type else None,
            size=self.details["size"],
        )
        if cache_type is None:
            self.cache = _SmallReadCache(self.blocksize, self._fetch_range, self.size)

    def _reader(self) -> _native.FileReader:
        if self._opened is None:
            raise ValueError("I/O operation on closed file.")
        pid, reader = self._opened
        if pid != os.getpid():
            reader = self.fs._connection().open(encode(self.path), self.details["ino"])
            self._opened = (os.getpid(), reader)
        reader.check()
        return reader

    def read(self, length: int | None = -1) -> bytes:
        """Returns up to `length` bytes, or the rest of the file."""
        # Cached data must not outlive a restore of the metadata.
        self._reader()
        data: bytes = super().read(length)
        return data

    def _fetch_range(self, start: int, end: int) -> bytes:
        length = min(end, self.size) - start
        return self._reader().read(start, length) if length > 0 else b""

    def readinto(self, b: WriteableBuffer) -> int:
        """Fills a buffer. A large one receives the data directly, which is the fastest way to read."""
        view = memoryview(b).cast("B")[: max(0, self.size - self.loc)]
        if self._is_cached_by_fsspec or len(view) < self.blocksize:
            return int(super().readinto(b))
        length = self._reader().read_into(self.loc, view)
        self.loc += length
        return length

    def readline(self, size: int | None = -1) -> bytes:
        """Returns the next line, or at most `size` bytes of it."""
        end = self.size if size is None or size < 0 else min(self.size, self.loc + size)
        parts, step = [], _LINE_STEP
        while part := self.read(max(0, min(step, end - self.loc))):
            length = part.find(b"\n") + 1
            parts.append(part[:length] if length else part)
            if length:
                self.loc -= len(part) - length
                break
            step = min(2 * step, BLOCK_SIZE // 2)
        return b"".join(parts)

    def readlines(self, hint: int | None = -1) -> list[bytes]:
        """Returns the remaining lines, or as many as it takes to reach `hint` bytes."""
        lines, start = [], self.loc
        for line in self:
            lines.append(line)
            if hint is not None and 0 < hint <= self.loc - start:
                break
        return lines

    def close(self) -> None:
        super().close()
        if self.closed:
            self._opened = None

    def __reduce__(self) -> tuple[Any, ...]:
        if self.closed:
            raise ValueError("cannot pickle a closed file")
        return ReadFile, (self.fs, self.path, self.blocksize, None, None, self.details["ino"]), {"loc": self.loc}
