"""Works on a shared bucket, and is asked like worker.py: bucket_worker.py SEED SHARDS DAY_SECONDS"""

import math
import os
import random
import sys
import time

from bucket_operations import BucketOperations
from driver import CallFailed
from model import ADMIN
from script import log
from spanning import SpanningCall
from worker import Worker, serve

# The seconds within which a file that is due must expire after the last fault, on a busy machine.
EXPIRY_TIMEOUT = 120


class BucketWorker(Worker):
    # Files must grow older than the rule's age.
    pace = 0.1

    def operate(self):
        ops = self.operations
        has_succeeded = self.attempt(self.run_and_check)
        if ops.pending:
            self.recover([ops.pending.before, ops.pending.after])
        return has_succeeded

    def run_and_check(self):
        ops = self.operations
        before, ops.safe_until = ops.tree, math.inf
        try:
            ops.run_one()
        except CallFailed:
            if time.time() < ops.safe_until:
                raise
        if time.time() >= ops.safe_until:
            log("the operation has raced with expiry")
            return self.recover([before, ops.tree, ops.pending.after if ops.pending else ops.tree])
        unexpired = ops.tree
        for path in ops.check_keys():
            ops.sometimes_undelete(path, unexpired[path])
        changed = {path for path in before | ops.tree if before.get(path) != ops.tree.get(path)}
        for path in sorted(changed | {ops.one_of(ops.tree.keys() - {ops.root})}):
            ops.check_anonymous(path)

    def recover(self, trees, call=None):
        self.retry(lambda: self.operations.check_mix_of(trees, call))
        self.retry(self.operations.start_over)

    def follow_restore(self):
        ops = self.operations
        trees = [ops.tree, *(tree for change in ops.recent_changes() for tree in (change.before, change.after))]
        if not ops.pending:
            return self.recover(trees)
        call = SpanningCall(ops.root, ops.pending, ops.arguments)
        self.recover([*trees, ops.pending.after], None if all(map(call.is_predictable_on, trees)) else call)

    # Requests

    def verify(self):
        self.pause()
        ops, deadline = self.operations, time.monotonic() + EXPIRY_TIMEOUT
        ops.check_keys()
        while left := ops.paths(lambda entry: entry.due < math.inf):
            assert time.monotonic() < deadline, f"these do not expire: {left}"
            time.sleep(0.2)
            ops.check_keys()
        ops.compare()
        for path in ops.tree.keys() - {ops.root}:
            ops.check_anonymous(path)
        return (
            f"{ops.expired} expired, {ops.served} served in public, {self.errors} tolerated errors: {dict(ops.calls)}"
        )

    def clear(self):
        super().clear()
        self.operations.run(ADMIN, "undelete", "purge", self.operations.root)


def main(seed, shards, day):
    os.umask(0o022)
    os.setgroups([])
    serve(BucketWorker(BucketOperations(random.Random(f"bucket {seed}"), int(shards), int(day))))


if __name__ == "__main__":
    main(*sys.argv[1:])
