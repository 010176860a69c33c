"""Mounts and assertions for the scenarios. They run in an empty directory, with QUARRY and QUARRY_CLUSTER set."""

import concurrent.futures
import contextlib
import errno
import fcntl
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

QUARRY = os.environ["QUARRY"]
cleanup = contextlib.ExitStack()
background = concurrent.futures.ThreadPoolExecutor(16).submit


def quarry(*words, **more):
    return subprocess.check_output([QUARRY, *words], **more)


def refused(*words):
    done = subprocess.run([QUARRY, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 1, done
    return done.stderr


def mountpoint(name):
    place = Path(name).absolute()
    place.mkdir()
    cleanup.callback(subprocess.run, [QUARRY, "umount", "--force", place], capture_output=True)
    return place


def mount(name, options="", program=QUARRY):
    place = mountpoint(name)
    log = f"{os.environ.get('QUARRY_TEST_LOGS', '.')}/mount-{name}.log"
    subprocess.check_output([program, "mount", "-o", f"{options},log={log}", place])
    return place


def worker(place):
    return int(os.getxattr(place, "system.quarry.mount.process"))


def status(pid):
    """The state and the parent of a process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()[:2]
    except (FileNotFoundError, ProcessLookupError):
        return ["Z", None]


def until(is_so):
    deadline = time.monotonic() + 60
    while not is_so():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def kill(pid):
    os.kill(pid, signal.SIGKILL)
    until(lambda: status(pid)[0] == "Z")


def crash(place):
    kill(old := worker(place))
    assert worker(place) != old


def take_over(place):
    old = worker(place)
    quarry("mount", "--takeover", place)
    assert worker(place) != old
    until(lambda: status(old)[0] == "Z")


def opened(path, flags=0):
    return os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o644)


def sync(place):
    directory = os.open(place, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def gets_eio(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == errno.EIO, error
        return True
    return False


def is_locked(path, lock=fcntl.flock):
    with open(path, "r+") as file:
        try:
            lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        lock(file, fcntl.LOCK_UN)
    return False


def run(scenarios):
    with cleanup:
        scenarios[sys.argv[1]]()
