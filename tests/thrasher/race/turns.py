"""Names and locks that racers use in turns, so that each call has exactly one right result."""

import contextlib

from contents import generate, length, show
from files import Locked


class InTurns(Locked):
    """The file itself stays empty. After a failed call, or once it is replaced, nothing more is checked."""

    def __init__(self, path, random):
        super().__init__(path, random)
        self.queue = []

    @contextlib.contextmanager
    def turn(self, racer):
        self.queue.append(racer)
        racer.race.wait(lambda: self.queue[0] is racer)
        try:
            yield
        except BaseException:
            self.changes_left = 0
            raise
        finally:
            self.queue.remove(racer)


class Names(InTurns):
    """A directory whose files are saved, renamed and removed by name, while other racers keep it locked."""

    NAMES = ("last", "kept", "next")

    def __init__(self, path, random):
        super().__init__(path, random)
        # A new directory is cached, and one that many mounts change is not.
        self.changes_left = random.randint(5, 30)
        self.contents = None

    def step(self, racer):
        if self.contents is not None and len(self.queue) > 1:
            return racer.call(self, "churn", racer.name)
        with self.turn(racer):
            if self.changes_left <= 0:
                return
            if self.contents is None:
                racer.call(self, "make_directory")
                self.contents = {}
            # A kernel whose mount does not run answers lookups by itself, but must not misdirect a write.
            if not racer.race.is_unserved(racer):
                self.check_names(racer)
            if racer.random.random() < 0.5:
                self.change_name(racer)

    def check_names(self, racer):
        call = racer.random.choice(["sizes_of", "contents_of", "listed"])
        view = {"sizes_of": len, "contents_of": bytes, "listed": bool}[call]
        for name, seen in zip(self.NAMES, racer.call(self, call, *self.NAMES), strict=True):
            right = view(self.contents[name]) if name in self.contents else None
            assert seen == right, f"{call} '{name}' is {show(seen)}, and not {show(right)}"

    def change_name(self, racer):
        random = racer.random
        name, other = random.sample(self.NAMES, 2)
        may_move = name in self.contents and not racer.race.is_unserved(racer)
        call = random.choice(["save", "publish", *["rename", "rename", "remove"] * may_move])
        self.changes_left -= 1
        if call == "rename":
            witness = racer.mount if racer.race.fault else random.choice(racer.race.options.mounts)
            seen = racer.call(self, "rename_and_look", name, other, f"{witness}{self.path}.d")
            self.contents[other] = self.contents.pop(name)
            assert seen == [None, len(self.contents[other])] or racer.race.fault, f"stale names on {witness}: {seen}"
        elif call == "remove":
            racer.call(self, call, name)
            del self.contents[name]
        else:
            self.contents[name] = generate(random, 13 + length(random, 10_000))
            racer.call(self, call, name, self.contents[name])


class Handoff(InTurns):
    """A lock that is taken without waiting, and released only by closing. Its holder keeps it through a crash."""

    holder = None

    def handle_closed(self, racer):
        if racer is self.holder:
            self.changes_left = 0

    def step(self, racer):
        race = racer.race
        with self.turn(racer):
            if self.changes_left <= 0:
                return
            if racer is self.holder:
                racer.call(self, "close_locked")
                self.holder = None
                self.changes_left -= 1
                return
            was_disturbed, is_granted = race.is_disturbed, racer.call(self, "open_locked")
            if race.leases_expire or race.fault == "Frontends" or self.changes_left <= 0:
                self.changes_left = 0
            elif is_granted:
                assert not self.holder, f"{self.holder.name} holds the lock too"
                self.holder = racer
            else:
                assert self.holder or was_disturbed or race.is_disturbed, "the lock of a closed file was refused"
