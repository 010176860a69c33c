"""The kinds of file that racers share, each with its operations and its model.

A model's `mark()` records what has been acknowledged when a read begins. The `check_` methods compare a result with
everything that the file may have held since that mark.
"""

import contextlib
import string
import time
from dataclasses import dataclass

from contents import (
    CELL,
    HEAD,
    PAGE,
    RUN,
    check_bytes,
    generate,
    length,
    show,
    with_zeros,
)


@dataclass
class Change:
    mount: str | None
    # A call that has failed may still take effect.
    ended: float = float("inf")
    # The size after a truncation.
    size: int | None = None


class File:
    initial = b""

    def __init__(self, path, random):
        self.path = path
        self.history = []
        self.truncations = []
        self.appends = []
        # At zero, a new file takes its place.
        self.changes_left = random.randint(20, 100)

    def truncate(self, racer, size, via=None):
        truncation = Change(None if via else racer.mount, size=size)
        self.truncations.append(truncation)
        if size == 0 and not via and racer.random.random() < 0.3:
            racer.call(self, "open_truncating")
        else:
            racer.call(self, "truncate", size, via=via)
        truncation.ended = time.monotonic()

    @contextlib.contextmanager
    def appending(self, mount):
        """Spans appends without a lock and their fsync. Meanwhile, the mount's kernel only guesses where they end."""
        self.appends.append(append := Change(mount))
        yield
        append.ended = time.monotonic()

    def handle_closed(self, racer):
        pass

    def may_interrupt(self, racer, call, began):
        """Whether the manual allows EINTR from this call."""
        return False

    def truncations_since(self, began):
        return [one for one in self.truncations if one.ended >= began]


@dataclass(eq=False)
class Turn:
    """One racer's hold of a lock."""

    racer: str
    exclusive: bool
    releasing: bool = False
    succeeded: bool = False


class Locked(File):
    """Changed in every way, but only under a lock, so its versions have a known order. Read with and without the lock."""

    def __init__(self, path, random):
        super().__init__(path, random)
        self.versions = [self.initial]
        self.acknowledged = 0
        # The versions made by a write at an offset, which the kernel may split at any page.
        self.divisible = set()
        self.turns = []

    def mark(self):
        return self.acknowledged

    def offset(self, random):
        return random.randint(0, len(random.choice(self.versions[-3:])))

    def sizes(self, mark):
        sizes = {len(version) for version in self.versions[mark:]}
        for index in self.divisible.intersection(range(mark + 1, len(self.versions))):
            before, after = map(len, self.versions[index - 1 : index + 1])
            sizes.update(range(before + -before % PAGE, after, PAGE))
        return sizes

    def check_size(self, mark, size, at_most=False):
        sizes = self.sizes(mark)
        assert size in sizes or at_most and min(sizes) <= size, f"wrong size {size}: the file had {sorted(sizes)}"

    def check_data(self, mark, offset, data, padded):
        check_bytes(offset, data, self.versions[mark:], padded)

    def step(self, racer):
        if racer.random.random() < 0.5:
            return racer.check(self)
        turn = Turn(racer.name, exclusive=racer.random.random() < 0.75)
        racer.call(self, self.lock, "LOCK_EX" if turn.exclusive else "LOCK_SH")
        earlier = [other for other in self.turns if other.exclusive or turn.exclusive]
        self.turns.append(turn)
        try:
            self.check_handover(racer, earlier)
            # After a failed change, the contents are not known well enough to build on.
            changing = turn.exclusive and self.changes_left > 0
            if changing:
                self.change(racer)
            turn.releasing = True
            racer.call(self, self.lock, "LOCK_UN")
            # This fails if the lock or a write was lost.
            racer.call(self, "fsync")
            if changing:
                self.acknowledged = len(self.versions) - 1
            turn.succeeded = True
        finally:
            if turn.exclusive and not turn.succeeded:
                self.changes_left = 0
            self.turns.remove(turn)

    def check_handover(self, racer, earlier):
        """Reads at once, and judges the result when the outcomes of the earlier turns are known."""
        holding = [turn for turn in earlier if not turn.releasing]
        mark = self.mark()
        judge = racer.observe(self, locked=True)
        racer.race.wait(lambda: not any(turn in self.turns for turn in earlier))
        try:
            for turn in holding:
                assert not turn.succeeded or racer.race.leases_expire, f"{turn.racer} held the lock at the same time"
            judge(mark if holding else self.mark())
        except AssertionError as defect:
            # It may be this racer that has lost the lock.
            racer.call(self, "fsync")
            raise AssertionError(f"under the lock: {defect}") from None

    def change(self, racer):
        random, via = racer.random, racer.pick("append")
        calls = ["truncate", "append", "write", "write_only", "store"]
        for call in random.choices([call for call in calls if racer.offers(via, call)], k=random.randint(1, 3)):
            self.changes_left -= 1
            old, data = self.versions[-1], with_zeros(random, generate(random, length(random)))
            inside = random.randint(0, len(old))
            at = random.choice([0, inside, inside, max(0, len(old) - length(random)), len(old) + length(random, 9000)])
            if call == "truncate":
                self.versions.append(old[:at].ljust(at, b"\0"))
                self.truncate(racer, at, via)
            elif call == "append":
                self.versions.append(old + data)
                racer.call(self, call, data, via=via)
            else:
                if call == "store":
                    at, data = inside, data[: len(old) - inside]
                    # A strict mount updates its mappings only then.
                    racer.call(self, "fstat")
                self.divisible.add(len(self.versions))
                self.versions.append(old[:at].ljust(at, b"\0") + data + old[at + len(data) :])
                racer.call(self, call, at, data)
        if random.random() < 0.3:
            judge = racer.observe(self, locked=True, on_mount=True)
            racer.call(self, "fsync")
            judge(len(self.versions) - 1)
        elif random.random() < 0.5:
            racer.call(self, "fsync")


class Flock(Locked):
    lock = "flock"


class Fcntl(Locked):
    lock = "fcntl"


class Log(File):
    """Appended to and followed without locks. The first reader of a record fixes its position."""

    def __init__(self, path, random):
        super().__init__(path, random)
        self.known = bytearray()
        # By the head of a record: its data and the mark at its start until it has been read, and then its end.
        self.unread = {}
        self.ends = {}
        self.acknowledged = []
        # Sizes beyond what has been read, which are checked later.
        self.early_sizes = []

    def mark(self):
        return len(self.acknowledged)

    def offset(self, random):
        return random.choice([0, *self.ends.values()][-4:])

    def check_size(self, mark, size, at_most=False):
        if size > len(self.known):
            limit = len(self.known) + sum(len(data) for data, _ in self.unread.values())
            assert size <= limit, f"wrong size {size}: only {limit} bytes were appended"
            return self.early_sizes.append((mark, size))
        assert size == 0 or size in self.ends.values(), f"wrong size {size}: no record ends there"
        for head in self.acknowledged[:mark]:
            assert self.ends.get(head, size + 1) <= size, f"the first {size} bytes lack the acknowledged record {head}"

    def check_data(self, mark, offset, data, padded):
        while (at := len(self.known) - offset) + HEAD <= len(data):
            head = data[at : at + HEAD]
            assert head not in self.ends, f"the record {head} is repeated at offset {offset + at}"
            assert head in self.unread, f"no racer appended the record at offset {offset + at}: {show(data[at:])}"
            record, began = self.unread.pop(head)
            self.check_size(began, len(self.known))
            self.known += record
            self.ends[head] = len(self.known)
        check_bytes(offset, data[:at], [self.known])
        rest = data[at:]
        assert not rest or any(head.startswith(rest) for head in self.unread), f"unknown final record: {show(rest)}"
        sizes, self.early_sizes = self.early_sizes, []
        for early in sizes:
            self.check_size(*early)

    def step(self, racer):
        random, via = racer.random, racer.pick("append")
        if random.random() < 0.7:
            return racer.check(self)
        records = [generate(random, HEAD + length(random, 100_000)) for _ in range(random.randint(1, 2))]
        with self.appending(None if via else racer.mount):
            for record in records:
                self.changes_left -= 1
                self.unread[record[:HEAD]] = record, self.mark()
                racer.call(self, "append", record, via=via)
            if random.random() < 0.3:
                racer.check(self)
            racer.call(self, "fsync")
        self.acknowledged += [record[:HEAD] for record in records]


class Unlocked(File):
    """Overwritten from the start, appended to and truncated to its initial size, all at once and in whole cells.

    The order of the changes is unknown, but none leaves a hole or a part of a cell, or brings truncated data back.
    """

    SHAPE = bytes.maketrans((string.digits + string.ascii_lowercase).encode(), b"9" * 10 + b"x" * 26)

    def __init__(self, path, random):
        super().__init__(path, random)
        self.initial = generate(random, CELL * random.choice([0, length(random, 2000), length(random, 2000)]))
        # The length of each write by its cell, except for those that were acknowledged and then truncated.
        self.live = {}
        self.writes = []
        self.acknowledged = set()

    def mark(self):
        return dict(self.live), len(self.writes)

    def may_interrupt(self, racer, call, began):
        """A write through the page cache cannot be ordered with another machine's truncation, nor a read beside both."""
        is_cached = call in ("write", "read", "pread", "sendfile", "splice")
        began = min([began, *(one.began for one in self.history if one.ended >= began and " write " in one.text)])
        return is_cached and any(one.mount != racer.mount for one in self.truncations_since(began))

    def visible(self, mark):
        return mark[0] | dict(self.writes[mark[1] :])

    def offset(self, random):
        return length(random, 30_000)

    def sizes(self, mark):
        """Any cell may have been the last."""
        return range(len(self.initial), len(self.initial) + sum(self.visible(mark).values()) + 1, CELL)

    def check_size(self, mark, size, at_most=False):
        sizes = self.sizes(mark)
        assert size in sizes or at_most and sizes[0] <= size, f"wrong size {size}: the file had one in {sizes}"

    def check_data(self, mark, offset, data, padded):
        cells = b"<999999xxxxx>" * (self.sizes(mark)[-1] // CELL)
        check_bytes(offset, data, [cells], padded, view=data.translate(self.SHAPE))
        visible = self.visible(mark)
        for run in RUN.finditer(data, max(0, len(self.initial) - offset)):
            assert run[1] in visible, f"truncated data is at offset {offset + run.start()}: {show(run[0])}"

    def step(self, racer):
        random = racer.random
        if random.random() < 0.6:
            return racer.check(self)
        self.changes_left -= 1
        call = random.choice(["truncate", "append", random.choice(["write", "write_only"])])
        via = racer.pick(call)
        if call == "truncate":
            gone = set(self.acknowledged)
            self.truncate(racer, len(self.initial), via)
            self.live = {cell: size for cell, size in self.live.items() if cell not in gone}
            return
        data = generate(random, CELL * length(random, 20_000))
        self.live[data[:CELL]] = len(data)
        self.writes.append((data[:CELL], len(data)))
        with self.appending(racer.mount if call == "append" and not via else None):
            racer.call(self, call, *([] if call == "append" else [0]), data, via=via)
            if random.random() < 0.3:
                racer.check(self)
            racer.call(self, "fsync")
        self.acknowledged.add(data[:CELL])


class Zeros(File):
    """Truncated within a page, while write-only descriptors fill that page with zeros. No call may fail."""

    def mark(self):
        return None

    def offset(self, random):
        return 0

    def check_size(self, mark, size, at_most=False):
        assert size in (0, 65, 500, 5000) or at_most and size < 5000, f"wrong size {size}"

    def check_data(self, mark, offset, data, padded):
        assert not any(data), f"no racer wrote {show(data)}"

    def step(self, racer):
        self.changes_left -= 1
        if racer.random.random() < 0.4:
            return self.truncate(racer, 65)
        racer.call(self, "write_only", 0, bytes(racer.random.choice([500, 5000])))
        racer.call(self, "fsync")
