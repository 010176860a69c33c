"""Holds a file open on every interface while a restore takes back its synced writes.

Afterwards every call on a handle must fail, the file must have none of its later writes, and a new handle must work.
"""

import contextlib
import errno
import fcntl
import os
import subprocess
import time

import hdfs_native
from interfaces import CommandLine, Hdfs, Mount, Nbd, Python, WritebackMount
from model import ADMIN, Contents
from script import command_line, log, quarry, serve

USER = "anna"

# More than a pipe holds, so a command has begun to read when a write to it returns.
SIZE = 70_000
OLD, SYNCED, LATE, NEW = (letter * SIZE for letter in (b"o", b"s", b"l", b"n"))
BUFFERED = b"b" * 100

# The seconds within which a client reaches the restored cluster, on a busy machine.
TIMEOUT = 90


class StrictMount(Mount):
    point = "strict"


class Handle:
    """A subclass has `open`, `write` for the time before the restore, and `calls`, which must fail after it."""

    error_number = None

    def __init__(self, interface, directory):
        self.interface = interface
        self.path = f"{directory}/{type(self).__name__}-{type(interface).__name__}"

    def overwrite(self, path):
        self.interface.call("put", path, NEW)


class Descriptor(Handle):
    error_number = errno.EIO
    lock = staticmethod(fcntl.flock)

    def open(self):
        self.fd = os.open(self.interface.point + self.path, os.O_RDWR)
        self.lock(self.fd, fcntl.LOCK_EX)

    def write(self):
        os.pwrite(self.fd, SYNCED, 0)
        os.fsync(self.fd)
        assert os.pread(self.fd, SIZE, 0) == SYNCED
        os.pwrite(self.fd, BUFFERED, 0)

    def calls(self):
        return {
            "write": lambda: os.pwrite(self.fd, LATE, 0),
            "fsync": lambda: os.fsync(self.fd),
            "a second fsync": lambda: os.fsync(self.fd),
            "read": lambda: os.pread(self.fd, SIZE, 0),
            "truncate": lambda: os.ftruncate(self.fd, 1),
            "lock": lambda: self.lock(self.fd, fcntl.LOCK_SH | fcntl.LOCK_NB),
            "close": lambda: os.close(self.fd),
        }

    def overwrite(self, path):
        with open(self.interface.point + path, "r+b", buffering=0) as file:
            self.lock(file, fcntl.LOCK_EX)
            file.write(NEW)
            os.fsync(file)


class RecordLocker(Descriptor):
    lock = staticmethod(fcntl.lockf)


class Reader(Handle):
    def open(self):
        self.file = self.interface.fs.open(self.path, "rb")

    def write(self):
        assert self.file.read(10) == OLD[:10]

    def calls(self):
        return {"a cached read": lambda: self.file.read(10), "read": self.file.read}


class Writer(Handle):
    mode = "wb"

    def open(self):
        self.file = self.interface.fs.open(self.path, self.mode)

    def write(self):
        self.file.write(SYNCED)
        self.file.flush()
        self.file.write(BUFFERED)

    def calls(self):
        return {"close": self.file.close}


class Appender(Writer):
    mode = "ab"


class Volume(Handle):
    def open(self):
        self.connection = contextlib.ExitStack()
        self.request = self.connection.enter_context(self.interface.attach(self.path))

    def write(self):
        self.request("pwrite", SYNCED, SIZE, 0, 0)
        self.request("flush", 0)
        self.request("pwrite", BUFFERED, len(BUFFERED), 0, 0)

    def flush_and_detach(self):
        with self.connection:
            self.request("flush", 0)

    def calls(self):
        return {"write": lambda: self.request("pwrite", LATE, SIZE, 0, 0), "flush": self.flush_and_detach}

    def overwrite(self, path):
        self.interface.write(path, 0, NEW)


class Stream(Handle):
    def open(self):
        os.environ["HADOOP_USER_NAME"] = USER
        self.client = hdfs_native.Client("hdfs://127.0.0.1:8020")
        self.writer = self.client.inner.append(self.path)

    def write(self):
        self.writer.write(SYNCED)

    def calls(self):
        return {"write and close": lambda: Hdfs.send(self.writer, LATE)}


class Put(Handle):
    words = ("put", "-")

    def open(self):
        self.process = subprocess.Popen(command_line(USER, *self.words, self.path), stdin=subprocess.PIPE)

    def write(self):
        self.process.stdin.write(SYNCED)
        self.process.stdin.flush()

    def finish(self):
        self.process.communicate(LATE)
        if self.process.returncode:
            raise OSError(f"exit code {self.process.returncode}")

    def calls(self):
        return {"the command": self.finish}


class Append(Put):
    words = ("append",)


def eventually(action, *arguments):
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            return action(*arguments)
        except Exception as error:
            if time.monotonic() > deadline:
                raise
            log(f"not yet: {error}")
            time.sleep(0.2)


class Holder:
    def __init__(self, seed, shards, _erasure):
        directory = f"/held/{time.time_ns()}"
        quarry(ADMIN, f"mkdir --shard {seed % shards} {directory}")
        CommandLine(ADMIN).chown(directory, USER)
        self.library = Python(USER)
        kinds = {
            **{mount(USER): [Descriptor, RecordLocker] for mount in (Mount, WritebackMount, StrictMount)},
            self.library: [Reader, Writer, Appender],
            Nbd(USER): [Volume],
            Hdfs(USER): [Stream],
            CommandLine(USER): [Put, Append],
        }
        self.handles = [kind(interface, directory) for interface in kinds for kind in kinds[interface]]
        # A client that has written this file has reached the restored cluster.
        self.probe = f"{directory}/probe"

    def defects(self, handle, is_taken_back):
        eventually(handle.overwrite, self.probe)
        restored = eventually(self.library.read, handle.path)
        if restored != OLD if is_taken_back else len(restored) < SIZE or set(restored) - set(b"osb"):
            yield f"the restored file is {Contents(restored)!r}, of the bytes {bytes(set(restored))}"
        for name, call in handle.calls().items():
            try:
                call()
            except (AttributeError, TypeError):
                raise
            except Exception as error:  # noqa: BLE001
                if handle.error_number and error.errno != handle.error_number:
                    yield f"{name} has failed with {error}"
            else:
                yield f"{name} has succeeded"
        if eventually(handle.interface.call, "read", handle.path) != restored:
            yield "the file has changed since the restore, or its client shows older contents"
        eventually(handle.overwrite, handle.path)
        if eventually(self.library.read, handle.path) != NEW:
            yield "the write of a new handle is lost"

    # Requests

    def open(self):
        self.library.put(self.probe, OLD)
        for handle in self.handles:
            self.library.put(handle.path, OLD)
        # The commands come first, because starting one closes copies of all descriptors.
        for handle in reversed(self.handles):
            handle.open()

    def write(self):
        for handle in self.handles:
            handle.write()

    def check(self, is_taken_back=False):
        defects = [f"{one.path}: {defect}" for one in self.handles for defect in self.defects(one, is_taken_back)]
        assert not defects, "\n".join(defects)


if __name__ == "__main__":
    serve(Holder)
