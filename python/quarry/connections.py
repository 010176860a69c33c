"""One connection for each process and set of options, which is opened on first use."""

import atexit
import math
import os
import weakref
from typing import NamedTuple

from . import _native
from .paths import Path


class Settings(NamedTuple):
    """The arguments of a connection."""

    cluster: bytes | None
    timeout: str | None
    transfer_timeout: str | None
    same_host_reads: bool
    cache: tuple[bytes, str] | None = None


# The key includes the process id, so a forked child connects again. No lock guards this, because a child could inherit
# it locked. Threads that race each connect, and all but one connection are dropped.
_connections: dict[tuple[int, Settings], _native.Connection] = {}

# The files whose data belongs to a session until they are closed.
uploads: weakref.WeakSet[object] = weakref.WeakSet()


def client_file(cluster: Path | None) -> bytes | None:
    """Returns the absolute path of the client file, or None for the default one."""
    if cluster is not None and not os.fspath(cluster):
        raise ValueError("cluster: the path of the client file is empty: pass None to use the default")
    named = cluster or os.environ.get("QUARRY_CLUSTER")
    return os.fsencode(os.path.abspath(os.path.expanduser(named))) if named else None


def duration(name: str, value: float | str | None) -> str | None:
    """Converts a number of seconds to a duration with a unit. The native module parses other text."""
    if value is None:
        return None
    try:
        seconds = float(value)
    except ValueError:
        return str(value)
    if not 0 < seconds < math.inf:
        raise ValueError(f"{name}: expected a number of seconds above zero, or text such as '2m', not {value!r}")
    return f"{math.ceil(seconds * 1000)}ms"


def switch(name: str, value: bool | str) -> bool:
    """Accepts text too, which is what fsspec's environment variables give."""
    text = str(value).strip().lower()
    if text not in ("true", "yes", "on", "1", "false", "no", "off", "0"):
        raise ValueError(f"{name}: expected true or false, not {value!r}")
    return text in ("true", "yes", "on", "1")


def disk_cache(directory: Path | None, size: int | str | None) -> tuple[bytes, str] | None:
    """Returns the absolute path of the cache and its size, which the native module parses."""
    if directory is None and size is None:
        return None
    if not directory or size is None:
        raise ValueError("a disk cache needs both cache_dir and cache_size")
    return os.fsencode(os.path.abspath(os.path.expanduser(directory))), str(size)


def connect(settings: Settings) -> _native.Connection:
    """Returns this process's connection for the settings."""
    key = (os.getpid(), settings)
    return _connections.get(key) or _connections.setdefault(key, _native.Connection(*settings))


@atexit.register
def _end_sessions() -> None:
    # A file that is still open may be closed later in the shutdown. Its session then ends with the lease.
    if not uploads:
        for (pid, _), connection in list(_connections.items()):
            if pid == os.getpid():
                connection.close()
