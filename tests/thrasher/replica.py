"""Keeps a replica of the tree's metadata from nothing but the output of `quarry watch`, and compares it with the tree."""

import json
import posixpath
import subprocess
import time
from pathlib import Path

from script import command_line, log, quarry, serve


def described(attr):
    """The times and the size of a directory follow from its entries, and are not reported."""
    keys = ["inode", "kind", "mode", "uid", "gid"] + ([] if attr["kind"] == "directory" else ["size", "data_version"])
    return [attr[key] for key in keys]


class Tree:
    """Applies changes as strictly as a file system would."""

    def __init__(self):
        self.entries = {}
        self.position = (0, 0)

    def below(self, top):
        return [path for path in self.entries if path == top or path.startswith(f"{top}/")]

    def apply(self, line):
        event = json.loads(line)
        if (event["batch"], event["index"]) <= self.position:
            return
        self.position = (event["batch"], event["index"])
        change, path, parent = event["change"], event["path"], posixpath.dirname(event["path"])
        assert not parent or self.entries[parent][1] == "directory", event
        assert not path or (path in self.entries) == (change in ("deleted", "modified")), event
        if change == "deleted":
            assert self.below(path) == [path], event
            del self.entries[path]
        elif change == "renamed":
            assert event["from"] in self.entries, event
            for old in self.below(event["from"]):
                self.entries[path + old.removeprefix(event["from"])] = self.entries.pop(old)
        elif path:
            self.entries[path] = described(event["new"])

    def check(self, found, top):
        """`found` is the output of `quarry find --json`."""
        tree = {one["path"].removeprefix(f"{top}/"): described(one) for one in json.loads(found) if one["path"] != top}
        wrong = {path for path in {*tree, *self.entries} if tree.get(path) != self.entries.get(path)}
        assert not wrong, [(path, tree.get(path), self.entries.get(path)) for path in sorted(wrong)[:10]]


MACHINE = "watcher"
WATCH = "watch /tree --cursor replica --existing --json"


class Replica:
    def __init__(self, *_):
        self.start_again()

    def start_again(self):
        self.tree, self.output = Tree(), Path("replica.jsonl").open("w+b", buffering=0)  # noqa: SIM115
        self.start()

    def start(self):
        # The test ends this script with SIGKILL.
        command = ["setpriv", "--pdeathsig", "KILL", *command_line(MACHINE, *WATCH.split())]
        self.process = subprocess.Popen(command, stdout=self.output)

    def stop(self):
        self.process.kill()
        self.process.wait()
        self.output.seek(0)
        for line in self.output.read().splitlines(keepends=True):
            if line.endswith(b"\n"):
                self.tree.apply(line)
        self.output.seek(0)
        self.output.truncate()

    # Requests

    def crash(self):
        self.stop()
        self.start()

    def restored(self):
        """The cursor must refuse to continue."""
        self.stop()
        done = subprocess.run(command_line(MACHINE, *WATCH.split(), "--once"), capture_output=True, check=False)
        assert b"--forget" in done.stderr, done
        quarry(MACHINE, "watch /tree --cursor replica --forget")
        self.start_again()

    def verify(self):
        self.stop()
        for attempts_left in reversed(range(20)):
            for line in quarry(MACHINE, f"{WATCH} --once").splitlines():
                self.tree.apply(line)
            try:
                self.tree.check(quarry("root", "find /tree --json"), "/tree")
                break
            except AssertionError:
                # A mount may still be committing.
                if not attempts_left:
                    raise
                time.sleep(0.5)
        log(f"{len(self.tree.entries)} entries are equal after {self.tree.position[0]} batches")
        quarry(MACHINE, "watch /tree --cursor replica --forget")


if __name__ == "__main__":
    serve(Replica)
