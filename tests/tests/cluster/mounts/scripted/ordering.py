"""`-o writeback` keeps the order of each user's changes, and keeps them through a crash of the mount's process."""

import ctypes
import fcntl
import json
import mmap
import os
import subprocess
from pathlib import Path

from rig import (
    cleanup,
    crash,
    gets_eio,
    kill,
    mount,
    mountpoint,
    opened,
    quarry,
    refused,
    run,
    status,
    sync,
    take_over,
    until,
    worker,
)

# The mount sends nothing by itself during a scenario.
SLOW = "writeback=60"


def settled(place):
    """The entries that were committed before this call, which makes the others due."""
    return int(os.getxattr(place, "system.quarry.mount.writeback").split()[1])


def every_change_that_is_not_queued_waits_for_the_queue():
    here = mount("here", SLOW)
    for name in ("file", "moved", "removed", "source"):
        (here / name).write_bytes(bytes(4096))
    os.setxattr(here / "file", "user.old", b"")
    file, source, locked = (opened(here / name) for name in ("file", "source", "lock"))
    mapping = mmap.mmap(file, 4096)

    def store():
        mapping[0] = 1
        mapping.flush()

    def close_locked():
        with open(here / "lock") as other:
            fcntl.flock(other, fcntl.LOCK_EX)

    def copy():
        # Portable builds of Python lack os.copy_file_range.
        start, target = (ctypes.byref(ctypes.c_int64(0)) for _ in range(2))
        assert ctypes.CDLL(None).copy_file_range(source, start, file, target, ctypes.c_size_t(100), 0) > 0

    calls = {
        "create": lambda: (here / "marker").touch(),
        "mkdir": lambda: (here / "directory").mkdir(),
        "symlink": lambda: (here / "symlink").symlink_to("file"),
        "mkfifo": lambda: os.mkfifo(here / "fifo"),
        "link": lambda: os.link(here / "file", here / "link"),
        "rename": lambda: (here / "moved").rename(here / "renamed"),
        "unlink": lambda: (here / "removed").unlink(),
        "rmdir": lambda: (here / "directory").rmdir(),
        "chmod": lambda: os.chmod(file, 0o600),
        "utime": lambda: os.utime(file, (1, 1)),
        "setxattr": lambda: os.setxattr(file, "user.new", b""),
        "removexattr": lambda: os.removexattr(file, "user.old"),
        "write": lambda: os.pwrite(file, b"x", 0),
        "store": store,
        "truncate": lambda: os.truncate(file, 8192),
        "fallocate": lambda: os.posix_fallocate(file, 0, 10_000),
        "copy": copy,
        "fsync": lambda: os.fsync(file),
        "unlock": lambda: (fcntl.lockf(locked, fcntl.LOCK_EX), fcntl.lockf(locked, fcntl.LOCK_UN)),
        "close": close_locked,
    }
    for name, call in calls.items():
        (here / f"tree-{name}").mkdir()
        before = settled(here)
        (here / f"tree-{name}/work").write_text("work")
        call()
        assert settled(here) == before + 1, name


def a_crash_of_the_process_loses_no_queued_change():
    quarry("user", "add", "anna", "--uid", "2001", "--out", "anna.toml")
    quarry("mkdir", "-m", "777", "/open")
    here = mountpoint("here")
    quarry("--cluster", "anna.toml", "mount", "--subdir", "/open", "-o", SLOW, here)
    there, expected = mount("there") / "open", {}
    for attempt in range(3):
        (tree := here / str(attempt)).mkdir()
        for number in range(300):
            expected[f"{attempt}/{number}"] = data = os.urandom(number * 100)
            (tree / "new").write_bytes(data)
            (tree / "new").rename(tree / str(number))
        writer = os.open(tree / "open", os.O_WRONLY | os.O_CREAT, 0o444)
        os.write(writer, b"before ")
        if attempt:
            # The crash hits the commit.
            settled(here)
        crash(here)
        if attempt < 1:
            os.write(writer, b"after")
        os.close(writer)
        expected[f"{attempt}/open"] = b"before " if attempt else b"before after"
        sync(here)
    for top in (here, there):
        assert {str(path.relative_to(top)): path.read_bytes() for path in top.glob("*/*")} == expected
    quarry("umount", here)
    quarry("fsck")


def a_loss_stops_its_user_until_it_is_acknowledged():
    for name, uid in [("anna", 2001), ("bert", 2002)]:
        quarry("user", "add", name, "--uid", str(uid))
    quarry("machine", "join", quarry("machine", "add", "lab", "/home"), "--out", "lab.toml")
    home, log = mountpoint("home"), Path("home.log").absolute()
    quarry("mount", "--source", f"{Path('lab.toml').absolute()}:/home", "-o", f"allow_other,log={log},{SLOW}", home)

    def fails(uid, script):
        return subprocess.run(["sh", "-ec", script], cwd=home, user=uid, group=uid, extra_groups=[], check=False).returncode != 0

    def acknowledge(uid):
        assert not fails(uid, "/usr/bin/python3 -c 'import os; os.removexattr(\".\", \"system.quarry.mount.losses\")'")

    assert not fails(2001, "cd -P anna; echo old >old; mkdir new; sync .; for n in $(seq 20); do echo $n >new/$n; done")
    (client,) = (one for one in json.loads(quarry("sessions", "--json")) if "lab" in one["user"])
    quarry("sessions", "evict", client["id"])
    until(lambda: "not committed: /home/anna/new/20" in log.read_text())
    for change in (None, crash, take_over):
        if change:
            change(home)
        acknowledge(2002)
        assert not fails(2002, "cd -P bert; echo new >file; sync file ..")
        for script in ("sync .", "sync anna/old", "rm anna/old", "echo >>anna/old", "mv anna/new anna/done", "mkdir anna/more"):
            assert fails(2001, script), script
        assert not fails(2001, "ls -lR anna; flock -s anna/old grep -qx old anna/old")
        assert gets_eio(sync, home)
        # The reader does not own the lock, so its close is no unlock.
        assert not fails(2001, "flock anna/old sh -c 'grep -qx old anna/old; echo $?' | grep -qx 0")
    acknowledge(2001)
    assert not fails(2001, "rm anna/old; sync .")
    quarry("umount", home)


def lost_buffered_data_stops_its_user():
    here = mount("here", SLOW)
    file = opened(here / "old")
    os.write(file, b"not queued")
    crash(here)
    assert gets_eio(os.close, file) and gets_eio(os.rename, here / "old", here / "published")
    assert "mount point" in refused("mount", "--acknowledge-loss", ".")
    assert b"unsynced writes" in quarry("mount", "--acknowledge-loss", here, stderr=subprocess.STDOUT)
    (here / "old").unlink()
    file = opened(here / "again")
    os.write(file, b"not queued")
    crash(here)
    assert gets_eio(os.close, file)
    assert "not committed" in refused("umount", here)


def the_queue_outlasts_repeated_crashes_and_an_unmount():
    quarry("dev", "--dir", "own", "--dataservers", "1", "--processes", "--no-dashboard", "--detach")
    cleanup.callback(quarry, "dev", "stop", "--dir", "own")
    os.environ["QUARRY_CLUSTER"] = os.path.abspath("own/client.toml")
    here, data = mount("here", SLOW), os.urandom(100_000)
    (here / "tree").mkdir()
    (here / "tree/file").write_bytes(data)
    supervisor = int(status(worker(here))[1])

    def workers():
        processes = (int(path.name) for path in Path("/proc").glob("[0-9]*"))
        return [pid for pid in processes if status(pid)[1] == str(supervisor) and status(pid)[0] != "Z"]

    quarry("dev", "pause", "data-1", "--dir", "own")
    for _ in range(6):
        until(workers)
        kill(workers()[0])
    assert b"not stored yet" in quarry("umount", here, stderr=subprocess.STDOUT)
    quarry("dev", "resume", "data-1", "--dir", "own")
    until(lambda: status(supervisor)[0] == "Z")
    assert quarry("cat", "/tree/file") == data


run(globals())
