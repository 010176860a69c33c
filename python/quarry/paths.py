"""Paths and URLs, and the process's umask."""

import os

type Path = str | os.PathLike[str]

SNAPSHOT_FOLDER = ".snapshot"


def normalize(path: Path) -> str:
    """Returns the absolute path for a path or URL. ``..`` is left to the cluster, which knows the symbolic links."""
    text = os.fspath(path)
    if not isinstance(text, str):
        raise TypeError(f"expected a path as str, not {type(text).__name__}: convert it with os.fsdecode")
    if text[:9].lower() == "quarry://" or text.startswith("quarry:/"):
        text = text[len("quarry:") :]
    return "/" + "/".join(name for name in text.split("/") if name not in ("", "."))


def encode(text: str) -> bytes:
    """Encodes a name or a path of the cluster, whatever the locale."""
    return text.encode("utf-8", "surrogateescape")


def decode(name: bytes) -> str:
    """The reverse of `encode`. Names that are not UTF-8 survive a round trip."""
    return name.decode("utf-8", "surrogateescape")


def native(path: Path) -> bytes:
    """Returns a path or URL as the native module takes it."""
    return encode(normalize(path))


def check_removable(path: str) -> None:
    """Refuses the normalized paths that rm(1) refuses. An empty string would otherwise remove every file."""
    if path == "/" or path.endswith("/.."):
        raise ValueError(f"refusing to remove '{path}': name the entries to remove")


def umask() -> int:
    """Returns the umask. `os.umask` would change it for a moment, under other threads."""
    try:
        with open("/proc/self/status", "rb") as status:
            for line in status:
                if line.startswith(b"Umask:"):
                    return int(line.split()[1], 8)
    except OSError:
        pass
    return 0o022
