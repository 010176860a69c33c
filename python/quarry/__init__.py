"""Quarry for Python: an fsspec file system for ``quarry://`` URLs, with snapshots and transactions.

>>> fs = quarry.QuarryFileSystem()
>>> fs.pipe("/demo/hello.txt", b"hello")
>>> fs.cat("/demo/hello.txt")
b'hello'
"""

from ._native import __version__
from .errors import PreconditionFailedError, UnknownOutcomeError
from .filesystem import QuarryFileSystem, Snapshot
from .reading import ReadFile
from .transaction import Transaction
from .watching import Batch, Change, Watcher
from .writing import WriteFile

__all__ = [
    "Batch",
    "Change",
    "PreconditionFailedError",
    "QuarryFileSystem",
    "ReadFile",
    "Snapshot",
    "Transaction",
    "UnknownOutcomeError",
    "Watcher",
    "WriteFile",
    "__version__",
]
