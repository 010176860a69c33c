"""Races processes on several mounts of one directory for the same files, and checks every size and byte that they see.

Without --seconds, it answers the requests of ../worker.py until its input ends. It exits with the history of a file
when it finds a defect.
"""

import argparse
import collections
import contextlib
import itertools
import os
import re
import shutil
import sys
import threading
import time
from random import Random

from files import Fcntl, Flock, Log, Unlocked, Zeros
from racer import OFFERS, CallFailed, Racer
from restores import ARCHIVE_LAG, Restored, last_loss
from turns import Handoff, Names

KINDS = {kind.__name__.lower(): kind for kind in (Flock, Fcntl, Log, Unlocked, Zeros, Names, Handoff)}

DIRECTORY = "/race"

# A call that takes so many seconds after the end of a fault hangs.
TIMEOUT = 180

# EINTR is rare where the manual allows it. Calls may get it in a burst, but not at a higher rate in the long run.
INTERRUPT_BURST = 10
INTERRUPTS_PER_CALL = 0.02

# These are how a mapping and a partly accepted write report any error.
WITHOUT_CAUSE = "SIGBUS|Bad address|short write"
UNAVAILABLE = "^(?!.*(denied|not permitted|NotFound|no ?such))"
TOLERATED = {
    "FullDrives": f"space|full|{WITHOUT_CAUSE}",
    "FullQuota": f"quota|{WITHOUT_CAUSE}",
    "MountCrash": f"Input/output error|{WITHOUT_CAUSE}",
    "MountPause": None,
    "PowerCut": UNAVAILABLE,
    "Outage": UNAVAILABLE,
    "Restore": UNAVAILABLE,
    "Frontends": ".",
}


class Race:
    """A thread holds `lock` except while it waits, so the models change only between calls."""

    def __init__(self, options):
        self.options = options
        self.lock = threading.Condition(threading.Lock())
        self.numbers = itertools.count()
        # All files whose contents are known, and the one of each kind that is being changed.
        self.files = []
        self.current = {}
        # The current fault, the mounts that it affects, and when it began.
        self.fault = None
        self.victims = ()
        self.fault_began = 0
        # Whether a server has a fault that must fail no call.
        self.has_hidden_fault = False
        self.lost_at = last_loss()
        self.running = True
        self.calls = collections.Counter()
        self.interrupts_left = INTERRUPT_BURST
        self.errors = 0
        self.defects = 0
        # The tasks that each racer must run before its next step.
        self.tasks = {}
        self.racers = []
        self.start = time.monotonic()
        os.makedirs(options.mounts[0] + DIRECTORY, exist_ok=True)
        os.chmod(options.mounts[0] + DIRECTORY, 0o777)
        for mount, number in itertools.product(options.mounts, range(options.processes)):
            self.add_racer(f"{os.path.basename(mount)}.{number}", mount, [])
        if options.interfaces:
            self.add_racer(f"{os.path.basename(options.mounts[0])}.mixed", options.mounts[0], options.interfaces)

    def add_racer(self, name, mount, interfaces):
        racer = Racer(self, name, mount, interfaces, Random(f"{len(self.racers)} {self.options.seed}"))
        self.racers.append(racer)
        threading.Thread(target=self.run, args=[racer], daemon=True).start()

    @property
    def leases_expire(self):
        return self.fault in ("Outage", "PowerCut", "Restore")

    @property
    def is_disturbed(self):
        """Whether a mount may be without a leader, or a read without its dataservers."""
        return bool(self.fault) or self.has_hidden_fault

    def is_unserved(self, racer):
        """Nothing invalidates the kernel's cache while the mount's process does not run."""
        return self.fault in ("MountPause", "MountCrash", "Frontends") and racer.mount in self.victims

    def tolerates(self, racer, error):
        if self.fault == "MountCrash" and re.search(" (open|close)_locked:", str(error)):
            # Nothing was written, so nothing can have been lost.
            return False
        pattern = racer.mount in self.victims and TOLERATED.get(self.fault)
        return isinstance(error, CallFailed) and pattern and re.search(pattern, str(error), re.IGNORECASE)

    def count_interruptible(self, is_interrupted):
        """Limits the rate of EINTR among the calls that may get it, with a token bucket."""
        self.calls["interruptible"] += 1
        self.interrupts_left = min(INTERRUPT_BURST, self.interrupts_left + INTERRUPTS_PER_CALL) - is_interrupted
        assert self.interrupts_left >= 0, f"more than {INTERRUPTS_PER_CALL:.0%} of the calls beside a truncation get EINTR"

    def horizon(self, racer, file):
        """The time and the mark of the oldest state that a read without a lock may show, if it begins now."""
        if not self.is_unserved(racer):
            return time.monotonic(), file.mark()
        since = self.fault_began
        return since, next((call for call in reversed(file.history) if call.began <= since), file.history[0]).mark

    @contextlib.contextmanager
    def unlocked(self):
        self.lock.release()
        try:
            yield
        finally:
            self.lock.acquire()

    def wait(self, condition):
        self.lock.wait_for(condition)

    def run(self, racer):
        with self.lock:
            while True:
                self.wait(lambda: self.running or racer in self.tasks)
                # All racers work at the start of each second, so that they meet even if they mostly rest.
                phase = (time.monotonic() - self.start) % 1
                if racer in self.tasks:
                    self.attempt(racer, self.tasks[racer])
                    del self.tasks[racer]
                elif phase < self.options.duty:
                    self.attempt(racer, self.step)
                else:
                    self.lock.wait(1 - phase)
                    continue
                self.lock.notify_all()

    def attempt(self, racer, action):
        racer.lost_at = self.lost_at
        with contextlib.suppress(Restored):
            self.run_and_judge(racer, action)

    def run_and_judge(self, racer, action):
        try:
            action(racer)
        except (AssertionError, CallFailed) as error:
            if self.tolerates(racer, error):
                print(f"tolerated: {racer.file.path}: {error}", file=sys.stderr)
                self.errors += 1
            else:
                self.report(racer, error)
            racer.abandon(racer.file)
            self.lock.notify_all()
            with self.unlocked():
                time.sleep(0.2)

    def report(self, racer, defect):
        file = racer.file
        earlier, latest = file.history[: -self.options.history], file.history[-self.options.history :]
        overlapping = [call for call in earlier if call.ended > latest[0].began]
        print(*overlapping, *latest, f"DEFECT: {file.path}: {racer.name}: {defect}\n", sep="\n", file=sys.stderr)
        if not self.options.keep_going:
            os._exit(1)
        self.defects += 1
        self.forget(file)

    def forget(self, file):
        file.changes_left = 0
        if file in self.files:
            self.files.remove(file)

    def follow_restore(self):
        """Continues without the files that a new restore may take back. Their descriptors and locks stay."""
        if self.fault != "Restore" or last_loss() == self.lost_at:
            return
        self.lost_at = last_loss()
        safe = self.lost_at - time.time() + time.monotonic() - ARCHIVE_LAG
        for racer in self.racers:
            racer.stale_files, racer.open_files = list(racer.open_files), {}
        stale = {file for racer in self.racers for file in racer.stale_files}
        for file in list(self.files):
            if file in stale or any(call.ended > safe for call in file.history):
                self.forget(file)

    def step(self, racer):
        self.close_old_files(racer)
        # Most racers choose the same kind at any time.
        favourite = self.options.files[int(time.monotonic() - self.start) % len(self.options.files)]
        kind = favourite if racer.random.random() < 0.7 else racer.random.choice(self.options.files)
        if not self.has_file(kind):
            file = KINDS[kind](f"{DIRECTORY}/{kind}-{os.getpid()}-{next(self.numbers)}", racer.random)
            racer.call(file, "create", file.initial)
            if not self.has_file(kind):
                self.files.append(file)
                self.current[kind] = file
        file = self.current[kind]
        racer.open(file)
        file.step(racer)

    def has_file(self, kind):
        return kind in self.current and self.current[kind].changes_left > 0

    def close_old_files(self, racer):
        for file in list(racer.open_files):
            if file not in self.files:
                racer.abandon(file)
            elif file.changes_left <= 0:
                racer.check_whole(file)
                racer.close(file)

    def on_all(self, task):
        """Runs a task on every racer. Returns whether no call has failed meanwhile."""
        errors = self.errors
        self.tasks = dict.fromkeys(self.racers, task)
        self.lock.notify_all()
        if not self.lock.wait_for(lambda: not self.tasks, TIMEOUT):
            self.report(next(iter(self.tasks)), f"calls hang: {[racer.name for racer in self.tasks]}")
        return self.errors == errors

    # Requests

    def tolerate(self, kind, *mounts):
        """Calls on these mounts, or on all, may fail until the next `progress`."""
        self.fault, self.fault_began = kind, time.monotonic()
        self.victims = list(map(os.path.abspath, mounts)) or self.options.mounts

    def disturb(self):
        """A server has a fault until the next `progress`, but every call must succeed."""
        self.has_hidden_fault = True

    def progress(self):
        """Waits until every descriptor works or has been replaced. From then on, every call must succeed."""

        def probe(racer):
            self.step(racer)
            for file in racer.open_files:
                racer.call(file, "fsync")
                racer.check_whole(file)

        while not self.on_all(probe):
            pass
        self.fault = None
        self.has_hidden_fault = False

    def pause(self):
        self.running = False
        self.on_all(lambda racer: None)

    def restored(self):
        """Every mount has reached the restored cluster."""
        self.follow_restore()
        self.on_all(Racer.close_stale_files)

    def resume(self):
        self.running = True
        self.lock.notify_all()

    def verify(self):
        """Stops, and reads every file once more. All racers must see the same in those that were still changing."""
        self.pause()
        unread, seen = list(self.files), {}

        def read(racer):
            self.close_old_files(racer)
            for file in list(racer.open_files):
                data = racer.call(file, "pread", 0, 1 << 20)
                assert data == seen.setdefault(file, data), "another racer sees other contents"
                racer.close(file)
            while unread:
                racer.open(file := unread.pop())
                racer.check_whole(file)
                racer.close(file)

        self.on_all(read)
        calls = dict(sorted(self.calls.items()))
        return f"{self.calls.total()} calls on {len(self.files)} files, {self.errors} tolerated errors: {calls}"

    def clear(self):
        for entry in list(os.scandir(self.options.mounts[0] + DIRECTORY)):
            (shutil.rmtree if entry.is_dir() else os.remove)(entry)


def fail(failure):
    threading.__excepthook__(failure)
    os._exit(1)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("mounts", nargs="+", type=os.path.abspath, help=f"the files are created in {DIRECTORY} below these")
    add("--strict", nargs="*", default=[], type=os.path.abspath, help="those of the mounts that have -o strict")
    add("--seconds", type=float, help="run for this long")
    add("--seed", default="1")
    add("--processes", type=int, default=2, help="racers on each mount")
    add("--files", nargs="+", choices=KINDS, default=list(KINDS), help="the kinds of file")
    add("--interfaces", nargs="+", choices=OFFERS, help="these need the environment of the whole-system test")
    add("--duty", type=float, default=1, help="the part of each second in which racers start operations")
    add("--tolerate", choices=TOLERATED, help="allow the errors of this fault")
    add("--history", type=int, default=50, help="the calls shown with a defect")
    add("--keep-going", action="store_true", help="continue with a new file after a defect")
    options = parser.parse_args()

    threading.excepthook = fail
    race = Race(options)
    with race.lock:
        race.tolerate(options.tolerate)
    time.sleep(options.seconds or 0)
    for request in map(str.split, ["progress", "verify"] if options.seconds else sys.stdin):
        with race.lock:
            print(f"request: {request}", file=sys.stderr)
            print(getattr(race, request[0])(*request[1:]) or "", flush=True)
    sys.exit(race.defects > 0)


if __name__ == "__main__":
    main()
