"""Works on one user's directory until its input ends: worker.py OWNER SEED SHARDS [SCHEME]

Between two operations it reads a request from standard input, which names a method of Worker and its arguments. It
answers with one line. It exits with a traceback when it finds a defect.
"""

import os
import random
import re
import select
import shutil
import sys
import time
from posixpath import basename

from driver import DENIED, CallFailed
from interfaces import S3, Mount, WritebackMount
from model import ADMIN, is_live
from operations import Operations
from race.restores import Restored
from script import log
from spanning import is_within

# So many operations in a row must succeed after a fault.
PROGRESS = 5

# The errors that each kind of round may cause. An outage must not look like a missing file or permission.
UNAVAILABLE = f"^(?!.*({DENIED}|NotFound|no ?such))"
TOLERATED = {
    # Deleted files are purged early, and the HDFS protocol cannot give the cause of a failed write.
    "FullDrives": "space|full|InsufficientStorage|nothing to restore|DataTransferError",
    "PowerCut": UNAVAILABLE,
    "Outage": UNAVAILABLE,
    "Restore": UNAVAILABLE,
    "MountCrash": "Input/output error",
    "Frontends": ".",
}


class Worker:
    # The mean pause between operations, in seconds.
    pace = 0.02

    def __init__(self, operations):
        self.operations = operations
        self.running = True
        self.errors = 0
        self.restore_report = None

    def attempt(self, action):
        """Returns whether the action has succeeded."""
        try:
            action()
        except CallFailed as error:
            tolerated = self.operations.tolerated
            if not (tolerated and re.search(tolerated, str(error), re.IGNORECASE)):
                raise
            log(f"tolerated: {error}")
            self.errors += 1
            time.sleep(0.5)
            return False
        return True

    def retry(self, action):
        results = []
        while not self.attempt(lambda: results.append(action())):
            pass
        return results[0]

    def step(self):
        """Returns whether an operation has succeeded."""
        ops = self.operations
        try:
            return self.operate()
        except Restored:
            log("the metadata was lost")
        # The last call may have run on the restored tree, and then failed to sync through its older descriptor.
        self.retry(lambda: ops.call(ops.interfaces[ADMIN][WritebackMount], "list", "/canaries"))
        self.follow_restore()
        return False

    def operate(self):
        if self.attempt(self.operations.run_one):
            return True
        if self.operations.pending:
            self.retry(self.learn_outcome)
        return False

    def learn_outcome(self):
        self.abort_uploads()
        self.operations.compare()

    def follow_restore(self):
        ops = self.operations
        self.retry(self.abort_uploads)
        age, targets = self.retry(ops.follow_restore)
        self.restore_report = f"the restore lost the changes of {age:.1f} s"
        ops.open_files.clear()
        # The check of a backup may have been interrupted.
        shutil.rmtree(f"restored-{ops.owner}", ignore_errors=True)
        if targets:
            self.retry(lambda: self.discard(targets))

    def discard(self, paths):
        """A call on an older tree can leave states that operations avoid, such as links in two directories."""
        ops = self.operations
        if ops.pending:
            ops.compare()
        for top in ops.tree.children(ops.root) + ops.snapshots():
            if any(is_within(path, [top]) for path in paths):
                call = ("remove_tree", top) if is_live(top) else ("delete_snapshot", ops.root, basename(top))
                ops.change(ops.tree.minus(top), ops.pick(ADMIN, "run"), *call)

    def abort_uploads(self):
        ops = self.operations
        ops.call(ops.interfaces[ops.owner][S3], "abort_uploads", ops.root)

    # Requests

    def tolerate(self, kind):
        """Calls may fail until the next `progress`."""
        self.operations.tolerated = TOLERATED[kind]
        self.operations.expects_restore = kind == "Restore"
        if kind != "Restore":
            self.operations.open_files.clear()

    def progress(self):
        """Waits until operations succeed. From then on, every call must."""
        while not all(self.step() for _ in range(PROGRESS)):
            pass
        self.operations.tolerated = None

    def pause(self):
        self.running = False

    def resume(self):
        """Continues with a tree that must not have changed since the pause."""
        self.operations.compare()
        self.running = True

    def restored(self):
        """Waits until the worker has checked the restored tree."""
        while self.operations.expects_restore:
            self.step()
        return self.restore_report

    def verify(self):
        """Stops, and reads the live tree through every interface, and each entry of a snapshot through one."""
        self.pause()
        ops = self.operations
        ops.open_files.clear()
        calls = dict(sorted(ops.calls.items()))
        ops.compare()
        for path, node in ops.tree.items():
            user = ops.owner if ops.tree.may_read(ops.owner, path) else ADMIN
            offering = ops.offering(user, "list" if node.is_dir else "read", path)
            for interface in offering if is_live(path) else [ops.random.choice(offering)]:
                ops.check_read(interface, path)
        for interface in ops.offering(ADMIN, "usage"):
            ops.check_usage(interface, ops.root)
        return f"{sum(calls.values())} calls, {self.errors} tolerated errors: {calls}"

    def clear(self):
        ops = self.operations
        for snapshot in ops.pick(ADMIN, "json").json("snapshot", "list", ops.root):
            for hold in snapshot["holds"]:
                ops.run(ADMIN, "snapshot", "hold", ops.root, snapshot["name"], hold, "--release")
        ops.run(ADMIN, "rm", "-r", "--snapshots", ops.root)


def main(owner, seed, shards, erasure=None):
    os.umask(0o022)
    os.setgroups([])
    worker = Worker(Operations(owner, random.Random(f"{owner} {seed}"), int(shards), erasure))
    try:
        serve(worker)
    except (AssertionError, CallFailed):
        # This tells a wrong state of the cluster from a wrong view of one interface.
        ops = worker.operations
        found = ops.observe()
        log(f"differences in the admin's view:{ops.tree.differences(found) or ' none'}")
        for mount in (Mount, WritebackMount):
            log_stale_names(mount.point, found)
        raise


def log_stale_names(point, tree):
    """Shows the paths that lead to other inodes on a mount than in the cluster, and then the end of the mount's log."""
    stale = []
    for path in filter(is_live, tree):
        try:
            inode = f"i{os.lstat(point + path).st_ino:x}"
        except OSError as error:
            inode = error.strerror
        if inode != tree[path].inode:
            stale.append(f"{path}: {inode} instead of {tree[path].inode}")
    log(f"stale names on '{point}': {'; '.join(stale) or 'none'}")
    if stale:
        with open(f"logs/{point}") as file:
            log("".join(file.readlines()[-12:]))


def serve(worker):
    while True:
        if not select.select([sys.stdin], [], [], random.uniform(0, 2 * worker.pace) if worker.running else None)[0]:
            worker.step()
        elif request := sys.stdin.readline().split():
            log(f"request: {request}")
            print(getattr(worker, request[0])(*request[1:]) or "", flush=True)
        else:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
