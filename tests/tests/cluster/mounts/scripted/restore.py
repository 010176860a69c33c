"""A restore of the metadata under open files."""

import fcntl
import mmap
import os
import signal
import subprocess
from pathlib import Path

from rig import (
    cleanup,
    gets_eio,
    is_locked,
    kill,
    mount,
    opened,
    quarry,
    run,
    until,
    worker,
)


def a_restore_fails_all_that_was_open():
    quarry("dev", "--dir", "own", "--dataservers", "1", "--shards", "2", "--processes", "--no-dashboard", "--detach")
    cleanup.callback(quarry, "dev", "stop", "--dir", "own")
    os.environ["QUARRY_CLUSTER"] = str(Path("own/client.toml").absolute())
    quarry("mkdir", "--shard", "1", "/far")
    # A child that inherited the descriptors would wait for the mounts when it closes them.
    shell = subprocess.Popen(["sh"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, start_new_session=True)
    cleanup.callback(os.killpg, shell.pid, signal.SIGKILL)

    def operate(words):
        shell.stdin.write(f'"$QUARRY" >&2 </dev/null {words}; echo $?\n'.encode())
        assert shell.stdout.readline() == b"0\n"

    here, crashing = mount("here"), mount("crashing")
    paths = [here / name for name in ("written", "far/written", "mapped", "locked", "appended")] + [crashing / "crashed"]
    files = [opened(path, os.O_APPEND * (path.name == "appended")) for path in paths]
    for file in files:
        os.write(file, b"kept")
        os.fsync(file)
    mapping = mmap.mmap(files[2], 4)
    fcntl.flock(files[3], fcntl.LOCK_EX)
    quarry("metaserver", "checkpoint", "saved")
    for file in files[:2]:
        os.pwrite(file, b"lost", 0)
        os.fsync(file)
        assert os.pread(file, 4, 0) == b"lost"

    # This process never learns of the restore.
    os.kill(stopped := worker(crashing), signal.SIGSTOP)
    mapping[:] = b"late"
    operate("dev kill meta-1 --dir own")
    operate("metaserver restore saved --out restored")
    operate("metaserver run --config restored/metaserver.toml & true")
    operate("metaserver restore-status --wait")
    kill(stopped)

    for file in files:
        until(lambda file=file: gets_eio(os.pread, file, 4, 0))
        assert gets_eio(os.write, file, b"next") and gets_eio(os.fsync, file) and gets_eio(os.ftruncate, file, 0)
    for path, old in zip(paths, files, strict=True):
        assert not is_locked(path)
        new = opened(path)
        assert os.read(new, 9) == b"kept"
        assert gets_eio(os.pread, old, 4, 0), "the new descriptor shares its pages"
        os.write(new, b" new")
        os.close(new)
    assert quarry("cat", "/written", "/far/written", "/mapped", "/locked", "/appended", "/crashed") == b"kept new" * 6


run(globals())
