"""A racer: a thread that chooses and checks calls, and a process that makes them on one mount."""

import contextlib
import pickle
import subprocess
import sys
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from contents import PAGE, length, show
from restores import Restored

# The calls of ../interfaces.py that are atomic and keep the file's inode.
OFFERS = {"CommandLine": ("read", "append", "truncate"), "Python": ("read", "append"), "S3": ("read",), "Hdfs": ("read",)}

# These announce a length before the data, so they can only fail if the file changes in between.
GATEWAYS = ("S3", "Hdfs")

# These pass cached pages to a pipe, and do not ask the mount for the size.
SPLICES = ("sendfile", "splice")


class CallFailed(Exception):
    """A call has returned an error. Wrong results raise AssertionError instead."""


@dataclass
class Call:
    text: str
    began: float
    # The file's mark at that time.
    mark: object
    ended: float = float("inf")
    result: str = "has not returned"

    def __str__(self):
        began = datetime.fromtimestamp(time.time() - time.monotonic() + self.began, UTC)
        return f"{began:%T.%f} {(self.ended - self.began) * 1000:7.1f} ms  {self.text}: {self.result}"


class Racer:
    def __init__(self, race, name, mount, interfaces, random):
        self.race = race
        self.name = name
        self.mount = mount
        self.interfaces = interfaces
        self.random = random
        # For each open file, the horizon of the last open or fstat.
        self.open_files = {}
        # The files that have been open since before a restore.
        self.stale_files = []
        # The last loss of the metadata before the current step.
        self.lost_at = race.lost_at
        # The file of the latest call.
        self.file = None
        command = [sys.executable, Path(__file__).with_name("process.py"), mount, *interfaces]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    @staticmethod
    def offers(via, call):
        return not via or call in OFFERS[via]

    def pick(self, call):
        """The name of an interface for this call, or None for the mount."""
        return self.random.choice([None, *(via for via in self.interfaces if self.offers(via, call))])

    def call(self, file, name, *arguments, via=None):
        self.file = file
        call = Call(" ".join([via or self.name, name, *map(show, arguments)]), time.monotonic(), file.mark())
        file.history.append(call)
        self.race.calls[via or name] += 1
        with self.race.unlocked():
            pickle.dump((via, file.path, name, *arguments), self.process.stdin)
            self.process.stdin.flush()
            error, result = pickle.load(self.process.stdout)
        call.ended, call.result = time.monotonic(), error or ("ok" if result is None else show(result))
        self.race.follow_restore()
        if self.lost_at != self.race.lost_at:
            if name == "open" and not error:
                # Either cluster may have opened it. The next step closes it.
                self.open_files[file] = None
            raise Restored
        if not via and file.may_interrupt(self, name, call.began):
            is_interrupted = "Interrupted" in (error or "")
            self.race.count_interruptible(is_interrupted)
            if is_interrupted:
                self.race.calls[f"EINTR from {name}"] += 1
                return self.call(file, name, *arguments)
        if error:
            raise CallFailed(f"{call.text}: {error}")
        return result

    def open(self, file):
        if file not in self.open_files:
            self.revalidate(file, "open")

    def revalidate(self, file, call="fstat"):
        horizon = self.race.horizon(self, file)
        result = self.call(file, call)
        self.open_files[file] = horizon
        return result

    def close(self, file):
        if file in self.open_files:
            del self.open_files[file]
            file.handle_closed(self)
            self.call(file, "close")

    def abandon(self, file):
        with contextlib.suppress(CallFailed):
            self.close(file)

    def close_stale_files(self):
        while self.stale_files:
            file = self.stale_files.pop()
            for name in ("fsync", "close"):
                with contextlib.suppress(CallFailed):
                    self.call(file, name)
                    raise AssertionError(f"{name} has succeeded on a descriptor from before the restore")

    def check(self, file):
        _, mark = self.race.horizon(self, file)
        self.observe(file)(mark)

    def check_whole(self, file):
        _, mark = self.race.horizon(self, file)
        self.read(file, "pread", 0, 1 << 20)(mark)

    def observe(self, file, locked=False, on_mount=False):
        """Reads the size or the contents in some way. Returns a function that judges the result, given a mark."""
        if not on_mount and (via := self.pick("read")):
            return self.read(file, "read", via=via)
        call = self.random.choice(["read", "read", "pread", "pread", "sendfile", "splice", "load", "fstat", "seek_end"])
        if call in ("fstat", "seek_end"):
            size = self.revalidate(file) if call == "fstat" else self.call(file, call)
            return lambda mark: file.check_size(mark, size)
        offset = self.random.choice([0, file.offset(self.random), file.offset(self.random)])
        if call == "load":
            return self.load(file, offset)
        step = self.random.choice([PAGE, 1 << 20, 3000 + length(self.random)])
        if call in SPLICES and not locked and self.mount in self.race.options.strict:
            # Nothing else invalidates the pages of a strict mount.
            began, mark = self.open_files[file]
            judge = self.read(file, call, offset, step, began=began)
            return lambda _: judge(mark)
        # Without a leader, or behind a stalled read, the kernel's size can lag. Only splices use it without asking.
        size_mark = self.open_files[file][1] if call in SPLICES and not locked and self.race.is_disturbed else None
        return self.read(file, call, offset, step, size_mark=size_mark)

    def read(self, file, call, *arguments, via=None, began=None, size_mark=None):
        began = began or self.race.horizon(self, file)[0]
        offset = 0 if via else arguments[0]
        try:
            data = self.call(file, call, *arguments, via=via)
        except CallFailed:
            if via in GATEWAYS and file.truncations_since(began):
                return lambda mark: None
            raise
        truncations = file.truncations_since(began)
        # On any file system, a truncation clears the rest of its page under a local reader, and in a pipe.
        padded = [one.size for one in truncations if call in SPLICES or (one.mount == self.mount and not via)]

        def judge(mark):
            file.check_data(mark, offset, data, padded)
            if call in SPLICES and any(one.mount == self.mount and one.ended >= began for one in file.appends):
                return
            # The end of the file may be before the reader's position.
            file.check_size(mark if size_mark is None else size_mark, offset + len(data), at_most=bool(truncations) or not data)

        return judge

    def load(self, file, offset):
        began, _ = self.race.horizon(self, file)
        size = self.revalidate(file)
        data = self.call(file, "load", offset, max(0, size - offset))
        # Beyond the end of a file, a mapping has zeros in the last page and then raises SIGBUS.
        shrunk = any(one.size < size for one in file.truncations_since(began))
        if offset + len(data) < size and not shrunk:
            raise CallFailed(f"{self.name} load: SIGBUS at offset {offset + len(data)} of {size}")

        def judge(mark):
            file.check_size(mark, size)
            file.check_data(mark, offset, data, file.sizes(mark) if shrunk else ())

        return judge
