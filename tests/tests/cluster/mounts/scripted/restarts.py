"""A mount outlives its process."""

import contextlib
import fcntl
import mmap
import os
import re
import shutil
import signal
import struct
import subprocess
import threading
import time
from pathlib import Path

from rig import (
    QUARRY,
    background,
    cleanup,
    crash,
    gets_eio,
    is_locked,
    kill,
    mount,
    mountpoint,
    opened,
    quarry,
    refused,
    run,
    status,
    take_over,
    until,
    worker,
)


def long_listing(path):
    """A directory that takes several requests, the names in it, and a listing that has returned the first."""
    names = [f"{number:03}" + "x" * 240 for number in range(200)]
    path.mkdir()
    for name in names:
        (path / name).touch()
    listing = os.scandir(path)
    assert next(listing).name == names[0]
    return names, listing


def check_what_survives(here, there, restart):
    """What a crash keeps as well as a takeover."""
    (here / "dir/below").mkdir(parents=True)
    for name in ("dir/old", "read", "unlinked", "removed", "stat"):
        (here / name).write_bytes(b"first")
    quarry("snapshot", "create", "/dir", "s")
    subprocess.run(["mount", "-t", "tmpfs", "none", here / "dir/below"], check=True)
    os.chdir(here / "dir")
    read, unlinked, synced = (opened(here / name) for name in ("read", "unlinked", "synced"))
    in_snapshot, snapshot = os.open(".snapshot/s/old", os.O_RDONLY), os.open(".snapshot/s", os.O_RDONLY)
    (here / "unlinked").unlink()
    fcntl.flock(synced, fcntl.LOCK_EX)
    os.write(synced, b"12345")
    fcntl.flock(synced, fcntl.LOCK_UN)
    mapping = mmap.mmap(synced, 5)
    names, listing = long_listing(here / "unchanged")
    fcntl.flock(holder := opened(there / "awaited"), fcntl.LOCK_EX)
    waiter = background(fcntl.flock, opened(here / "awaited"), fcntl.LOCK_EX)
    for _ in range(3):
        assert os.pread(read, 9, 0) == b"first" and (here / "stat").stat().st_size == 5
        assert (here / "removed").exists() and not (here / "created").exists()

    restart(here)
    restart(here)

    (there / "read").write_bytes(b"2nd")
    (there / "stat").write_bytes(b"2nd")
    (there / "removed").rename(there / "created")
    assert os.pread(read, 9, 0) == b"2nd" and (here / "stat").stat().st_size == 3
    assert (here / "created").exists() and not (here / "removed").exists()
    assert Path.cwd() == here / "dir" and os.path.ismount("below")
    assert os.pread(unlinked, 9, 0) == os.pread(in_snapshot, 9, 0) == b"first"
    assert sorted(os.listdir(snapshot)) == ["below", "old"]
    assert [entry.name for entry in listing] == names[1:]
    mapping[:2] = b"ab"
    mapping.flush()
    assert (there / "synced").read_bytes() == b"ab345"
    assert not waiter.done()
    fcntl.flock(holder, fcntl.LOCK_UN)
    waiter.result(60)


def check_buffered_writes(here, there, other, other_name):
    """Another binary takes over while a new tree and the descriptor `other` have unsynced writes."""
    program = shutil.copy(QUARRY, here.parent / "new binary")
    (here / "tree").mkdir()
    queued = opened(here / "tree/queued")
    # A child would flush the descriptors that it inherits.
    later = subprocess.Popen(["sh", "-c", 'read _; exec "$0" mount --takeover "$1"', program, here], stdin=subprocess.PIPE)
    for file in (queued, other):
        os.write(file, b"x" * 100_000)
    later.communicate()
    assert later.returncode == 0
    for pid in (worker(here), status(worker(here))[1]):
        until(lambda pid=pid: os.path.samefile(f"/proc/{pid}/exe", program))
    for file, name in ((queued, "tree/queued"), (other, other_name)):
        os.write(file, b"y" * 100_000)
        os.fsync(file)
        assert (there / name).read_bytes() == b"x" * 100_000 + b"y" * 100_000


def a_takeover_keeps_buffered_writes():
    here = mount("here", "writeback=60", os.environ["QUARRY_BEFORE"])
    check_buffered_writes(here, mount("there"), opened(here / "file"), "file")


def a_takeover_keeps_the_queue_of_an_existing_directory():
    quarry("mkdir", "/old")
    quarry("touch", *(f"/old/{number}" for number in range(21)))
    here = mount("here", "writeback=60", os.environ["QUARRY_BEFORE"])
    for number in range(20):
        (here / f"old/{number}").unlink()

    # Asking commits the queue, so the changes that the takeover must keep follow it.
    def counts():
        return [int(count) for count in os.getxattr(here, "system.quarry.mount.writeback").split()]

    assert counts()[0] > 0, "the mount queues nothing in this directory"
    until(lambda: counts()[0] == counts()[1])
    expected = {f"new-{number}": os.urandom(1000 * number) for number in range(20)}
    for name, data in expected.items():
        (here / "old/temporary").write_bytes(data)
        (here / "old/temporary").rename(here / "old" / name)
    (here / "old/20").unlink()
    take_over(here)
    os.fsync(os.open(here / "old", os.O_RDONLY))
    for place in (mount("there"), here):
        assert {path.name: path.read_bytes() for path in (place / "old").iterdir()} == expected


def a_takeover_keeps_everything():
    first = os.environ["QUARRY_BEFORE"]
    here, there = mount("here", "writeback=60", first), mount("there")
    assert os.path.samefile(f"/proc/{worker(here)}/exe", first)
    whole, ranges, described = (opened(here / name) for name in ("whole", "ranges", "described"))
    fcntl.flock(whole, fcntl.LOCK_EX)
    fcntl.lockf(ranges, fcntl.LOCK_EX)
    fcntl.fcntl(described, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
    unnamed = os.open(here, os.O_TMPFILE | os.O_RDWR)
    os.write(unnamed, b"unnamed")
    names, listing = long_listing(here / "changing")
    (here / "changing" / names[0]).unlink()
    check_what_survives(here, there, take_over)
    assert [entry.name for entry in listing] == names[1:]

    check_buffered_writes(here, there, whole, "whole")
    os.link(f"/proc/self/fd/{unnamed}", here / "named", src_dir_fd=0, follow_symlinks=True)
    assert (there / "named").read_bytes() == b"unnamed"
    for file, name, lock in ((whole, "whole", fcntl.flock), (ranges, "ranges", fcntl.lockf), (described, "described", fcntl.lockf)):
        assert is_locked(there / name, lock)
        os.close(file)
        assert not is_locked(there / name, lock)


def a_takeover_leaves_no_old_page_behind_a_dirty_one():
    os.environ["QUARRY_TEST_FAULT_POINTS"] = os.getcwd()
    here, there = mount("here"), mount("there")
    (there / "file").write_bytes(b"o" * 3 * mmap.PAGESIZE)
    mapping, writer = mmap.mmap(opened(here / "file"), 0), opened(there / "file")
    assert mapping[:1] == mapping[-1:] == b"o"

    def change():
        began = time.monotonic()
        os.pwrite(writer, b"n", len(mapping) - 1)
        os.fsync(writer)
        waited = time.monotonic() - began
        # Only a mount that has let its lease expire may be behind.
        assert mapping[-1:] == b"n" or waited > 0.8, waited

    Path("mount-paused").touch()
    takeover = background(take_over, here)
    until((held := Path("mount-paused.held")).exists)
    mapping[:1] = b"d"
    changing = background(change)
    time.sleep(0.2)
    held.unlink()
    changing.result(60), takeover.result(60)


def a_crash_fails_only_what_it_lost():
    here, there = mount("here", "containers"), mount("there")
    check_what_survives(here, there, crash)
    names, listing = long_listing(here / "changing")
    (there / "changing" / names[0]).unlink()
    locked, written, pid = opened(here / "locked"), opened(here / "written"), worker(here)
    reader, unnamed = os.open(here / "written", os.O_RDONLY), os.open(here, os.O_TMPFILE | os.O_RDWR)
    fcntl.flock(locked, fcntl.LOCK_EX)
    fcntl.fcntl(locked, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
    os.write(written, b"x" * 8192)
    kill(pid)
    # The losses survive further restarts.
    crash(here)
    # On a slow machine the write may have been committed in the background.
    if not (there / "written").read_bytes():
        again = opened(here / "written")
        assert gets_eio(os.fsync, again) and not gets_eio(os.fsync, again)
        assert gets_eio(os.write, written, b"y") and gets_eio(os.fsync, written) and gets_eio(os.close, written)
        assert os.pread(reader, 9, 0) == b""
    take_over(here)
    assert is_locked(there / "locked") and is_locked(here / "locked") and is_locked(there / "locked", fcntl.lockf)
    os.write(locked, b"y")
    os.close(locked)
    assert not is_locked(there / "locked") and not is_locked(there / "locked", fcntl.lockf)
    os.write(unnamed, b"y")
    os.link(f"/proc/self/fd/{unnamed}", here / "named", src_dir_fd=0, follow_symlinks=True)
    assert (there / "named").read_bytes() == b"y"
    assert gets_eio(list, listing)

    log, pid = opened(here / "log", os.O_APPEND), worker(here)
    os.write(log, b"first\n")
    kill(pid)
    is_reported = gets_eio(os.fsync, log)
    os.write(log, b"second\n")
    os.close(log)
    assert (there / "log").read_bytes() in [b"first\nsecond\n", *[b"second\n"] * is_reported]


def an_abort_during_a_probe_is_a_crash_like_any_other():
    """The kernel waits for all threads before it dumps core, and that of a probe waits for the mount."""
    here, there = mount("here"), mount("there")
    writer, reader = opened(there / "file"), opened(here / "file")
    cleanup.callback((stop := threading.Event()).set)
    progress = threading.Event()

    def shrink_and_read():
        while not stop.is_set():
            for size in (9000, 100):
                os.ftruncate(writer, size)
                assert not any(os.pread(reader, 9000, 0))
            progress.set()

    busy = background(shrink_and_read)
    for _ in range(4):
        # A request that was in progress in three crashes would fail.
        progress.clear()
        assert progress.wait(30), busy.result(0)
        old = worker(here)
        until(lambda old=old: is_probing(old))
        os.kill(old, signal.SIGABRT)
        until(lambda old=old: background(worker, here).result(30) != old)
    stop.set()
    busy.result(60)


def is_probing(pid):
    """Whether a thread of a worker waits for a reply from that worker."""
    for path in Path(f"/proc/{pid}/task").glob("*/wchan"):
        with contextlib.suppress(OSError):
            if re.search("request_wait_answer|fuse_", path.read_text().replace("fuse_dev_", "")):
                return True
    return False


def a_restart_lets_no_rollback_cut_off_other_records():
    """After a failed asynchronous write, the kernel sends the same request as for `ftruncate`."""
    quarry("dev", "--dir", "own", "--dataservers", "1", "--processes", "--no-dashboard", "--detach")
    cleanup.callback(quarry, "dev", "stop", "--dir", "own")
    os.environ["QUARRY_CLUSTER"] = os.path.abspath("own/client.toml")
    here, record = mount("here"), b"x" * 500_000

    def fail_before_takeover(log):
        quarry("quota", "set", "/", "--bytes", "100K")
        with contextlib.suppress(OSError):
            os.write(log, record)
        quarry("quota", "set", "/", "--bytes", "1G")
        take_over(here)

    def fail_with_crash(log):
        quarry("dev", "pause", "data-1", "--dir", "own")
        writing = background(gets_eio, os.write, log, record)
        time.sleep(1)
        # The mount reads requests in order, so it has the write once it has named its process.
        kill(worker(here))
        quarry("dev", "resume", "data-1", "--dir", "own")
        assert writing.result(60)

    for fail in (fail_before_takeover, fail_with_crash):
        name = fail.__name__
        fail(log := opened(here / name, os.O_APPEND | os.O_DSYNC))
        quarry("append", f"/{name}", input=b"other")
        assert gets_eio(os.ftruncate, log, 0) and quarry("cat", f"/{name}") == b"other", name
        # A program that means it can repeat the call.
        os.ftruncate(log, 0)
        assert quarry("cat", f"/{name}") == b""


def a_lock_outlasts_a_slow_restart():
    places = [mount(name) for name in ("crashed", "taken")]
    there = mount("there")
    for place in places:
        fcntl.flock(opened(place / place.name), fcntl.LOCK_EX)
    take_over(places[1])
    os.kill(new := worker(places[1]), signal.SIGSTOP)
    # The next process blocks while it reads its client file.
    (file := Path(os.environ["QUARRY_CLUSTER"])).rename("saved")
    os.mkfifo(file, 0o600)
    kill(worker(places[0]))
    # The leader ends the session of a dead client in less than this.
    time.sleep(6)
    are_locked = [is_locked(there / place.name) for place in places]
    os.kill(new, signal.SIGCONT)
    os.close(os.open(file, os.O_RDWR))
    Path("saved").rename(file)
    assert all(are_locked) and worker(places[0]) and is_locked(there / "crashed")


def recovery_depends_on_no_path():
    (home := Path("own").absolute()).mkdir()
    os.environ["XDG_STATE_HOME"] = str(home)
    file, here = shutil.copy(os.environ["QUARRY_CLUSTER"], home), mountpoint("here")
    quarry("--cluster", file, "mount", "-o", f"log={home}/log,cache_dir={home}/cache:1M", here)
    shutil.move(home, here)
    crash(here)
    shutil.rmtree(home, ignore_errors=True)
    home.symlink_to(here / "own")
    crash(here)
    assert "client.toml" in os.listdir(home)


def a_takeover_keeps_an_unreported_loss():
    here = mount("here", "writeback=60", os.environ["QUARRY_BEFORE"])
    (here / "tree").mkdir()
    (here / "tree/queued").write_bytes(b"lost")
    crash(here)
    take_over(here)
    assert gets_eio(os.rename, here / "tree", here / "published")
    quarry("mount", "--acknowledge-loss", here)
    (here / "tree").rmdir()


def no_call_hangs_or_is_applied_twice():
    here, there = mount("here"), mount("there")
    (here / "read").write_bytes(data := os.urandom(1 << 20))
    stop, done, failed = threading.Event(), {}, []
    cleanup.callback(stop.set)

    def append(number):
        with open(here / "log", "ab", buffering=0) as log:
            log.write(b"%d\n" % number)

    def read(_):
        # The mount is notified while it has reads in flight.
        os.pwrite(changer, data[:1], 0)
        os.fsync(changer)
        assert (here / "read").read_bytes() == data

    def mkdir(number):
        (here / str(number)).mkdir()

    def repeat(call):
        number = 0
        while not stop.is_set():
            (failed if gets_eio(call, number) else done[call]).append(number)
            number += 1

    changer = opened(there / "read")
    done.update({call: [] for call in (append, read, mkdir)})
    threads = [background(repeat, call) for call in done]
    for restart in [take_over] * 3 + [crash] * 5:
        restart(here)
        for numbers, thread in zip(done.values(), threads):
            count = len(numbers)
            until(lambda numbers=numbers, count=count, thread=thread: len(numbers) > count or thread.done())
        assert restart is crash or not failed
    stop.set()
    for thread in threads:
        thread.result(60)
    logged = [int(line) for line in (there / "log").read_text().split()]
    assert logged == sorted(set(logged)) and set(done[append]) <= set(logged)
    assert done[read] == list(range(len(done[read])))
    assert set(map(str, done[mkdir])) <= set(os.listdir(there))


def no_open_fails_during_a_restart():
    """After a restart, the kernel retries every open of a path in /proc, because that never looks the name up."""
    here = mount("here")
    path = f"/proc/self/fd/{opened(here / 'file')}"
    stop = threading.Event()

    def reopen():
        while not stop.is_set():
            os.close(os.open(path, os.O_RDONLY))

    threads = [background(reopen) for _ in range(4)]
    try:
        for restart in (crash, take_over) * 4:
            restart(here)
    finally:
        stop.set()
    for thread in threads:
        thread.result(60)


def a_failed_takeover_changes_nothing():
    os.environ["QUARRY_TEST_FAULT_POINTS"] = os.getcwd()
    here, there = mount("here"), mount("there")
    fcntl.flock(file := opened(here / "file"), fcntl.LOCK_EX)
    fcntl.flock(holder := opened(there / "awaited"), fcntl.LOCK_EX)
    waiter = background(fcntl.flock, opened(here / "awaited"), fcntl.LOCK_EX)
    os.write(file, b"x" * 100_000)
    old = worker(here)
    assert "no cluster is mounted" in refused("mount", "--takeover", ".")
    assert "'strict' or 'ttl' cannot change" in refused("mount", "--takeover", "-o", "strict", here)
    assert "no client file" in refused("mount", "--takeover", "--cluster", "missing", here)
    confined = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", QUARRY, "mount", "--takeover", here]
    assert b"in the same container" in subprocess.run(confined, capture_output=True, check=False).stderr
    held = Path("mount-restored.held")
    for flags in ([], ["--foreground"]):
        Path("mount-restored").touch()
        takeover = background(refused, "mount", "--takeover", *flags, here)
        until(lambda: held.exists() and held.read_text())
        kill(int(held.read_text()))
        held.unlink()
        assert "goes on as before" in takeover.result(60)
        assert worker(here) == old and is_locked(there / "file")
    os.write(file, b"y" * 100_000)
    fcntl.flock(holder, fcntl.LOCK_UN)
    waiter.result(60)
    take_over(here)
    assert (there / "file").read_bytes() == b"x" * 100_000 + b"y" * 100_000


def a_users_mount_moves_to_another_supervisor():
    Path("ann.toml").write_bytes(quarry("user", "add", "ann"))
    Path("ann.toml").chmod(0o600)
    quarry("mkdir", "-m", "777", "/dir")
    here = mountpoint("here")

    def start(*flags):
        process = subprocess.Popen([QUARRY, "mount", "--foreground", *flags, here], stdout=subprocess.PIPE)
        assert b"ready" in process.stdout.readline()
        return process

    first = start("--cluster", "ann.toml", "--subdir", "/dir")
    file = os.open(here / "file", os.O_WRONLY | os.O_CREAT, 0)
    quarry("mv", "/dir", "/renamed")
    take_over(here)
    assert first.poll() is None
    second = start("--takeover")
    assert first.wait(60) == 0
    crash(here)
    os.write(file, b"the descriptor keeps its access")
    os.close(file)
    assert quarry("cat", "/renamed/file") == b"the descriptor keeps its access"
    second.send_signal(signal.SIGTERM)
    assert second.wait(60) == 0 and not os.listdir(here)


run(globals())
