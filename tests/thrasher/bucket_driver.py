"""Keeps the bucket's model in step with calls and with expiry, and checks it as an anonymous caller."""

import json
import math
import time
from posixpath import dirname, relpath

from bucket_model import (
    AREAS,
    BUCKET,
    OWNER,
    PUBLIC,
    VAULT,
    Entry,
    is_served,
    outline,
    with_deadlines,
)
from driver import CallFailed, Driver
from interfaces import S3, Anonymous, CommandLine, Mount, Python
from model import ADMIN, Change, Contents, Tree
from script import log


class BucketDriver(Driver):
    def __init__(self, random, shards, day):
        super().__init__(OWNER, BUCKET, random)
        self.day = day
        # The time from which expiry may interfere with the current operation.
        self.safe_until = math.inf
        self.s3 = self.interfaces[OWNER][S3]
        self.anonymous = Anonymous("nobody")
        self.expired = self.served = 0
        self.run(ADMIN, "mkdir", "--shard", shards - 1, BUCKET)
        self.call(self.interfaces[ADMIN][CommandLine], "chown", BUCKET, OWNER)
        name = BUCKET[1:]
        grant = {
            "Effect": "Allow",
            "Principal": "*",
            "Action": "s3:GetObject",
            "Resource": f"arn:aws:s3:::{PUBLIC[1:]}*",
        }
        self.s3.client.put_bucket_policy(
            Bucket=name, Policy=json.dumps({"Version": "2012-10-17", "Statement": [grant]})
        )
        rule = {"Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 1}}
        self.s3.client.put_bucket_lifecycle_configuration(Bucket=name, LifecycleConfiguration={"Rules": [rule]})
        self.start_over()

    def start_over(self):
        """Empties the bucket. No interface shows all of an entry, so the model cannot learn an unknown outcome."""
        self.pending = Change(self.tree, Tree({BUCKET: Entry(OWNER, 0o755)}), atomic=False)
        self.run(ADMIN, "rm", "-rf", VAULT, *AREAS)
        self.settle(self.pending.after)
        for path in [VAULT, *AREAS]:
            self.add_directory(path, 0o777)
        self.add_file(f"{VAULT}/file", self.interfaces[OWNER][Python])

    def contents(self):
        return Contents(self.random.randbytes(32))

    def add_file(self, path, interface):
        entry = Entry(OWNER, 0o644, self.contents())
        self.change(self.tree.plus({path: entry}), interface, "put", path, entry.data)

    def add_directory(self, path, mode):
        """The link also keeps S3 from removing the directory with its last key."""
        mount = self.interfaces[OWNER][Mount]
        self.change(self.tree.plus({path: Entry(OWNER, 0o755)}), mount, "mkdir", path)
        self.change(self.tree.changed(path, mode=mode), mount, "chmod", path, mode)
        if path != VAULT:
            self.add_symlink(VAULT, f"{path}/vault", mount)

    def add_symlink(self, target, path, interface):
        entry = Entry(interface.user, 0o777, Contents(), link_text=relpath(target, dirname(path)))
        self.change(self.tree.plus({path: entry}), interface, "symlink", entry.link_text, path)

    def change(self, after, *call):
        due = time.time() + self.day
        after = with_deadlines(self.tree, after, due)
        # A new file can expire while the call that creates it is stalled.
        if any(entry.due == due for entry in after.values()):
            self.safe_until = min(self.safe_until, due)
        super().change(after, *call)

    def follow_expiry(self, present):
        """Forgets the files that are gone, which must have been due. Returns their paths."""
        gone = [path for path, entry in self.tree.items() if entry.is_file and path not in present]
        for path in gone:
            early = self.tree[path].due - time.time()
            assert early <= 0, f"{path} is gone {early:.1f} s before it may expire"
            log(f"{path} has expired")
            self.expired += 1
            self.pending = Change(self.tree, self.tree.minus(path), atomic=True)
            self.settle(self.pending.after)
        return gone

    def check_keys(self):
        """Returns the paths that have expired."""
        present = self.call(self.s3, "objects", BUCKET)
        unknown = present - {path for path, entry in self.tree.items() if entry.is_file}
        assert not unknown, f"S3 lists {unknown}"
        return self.follow_expiry(present)

    def check_anonymous(self, path):
        entry, expected = self.tree.get(path), is_served(self.tree, path)
        found = self.call(self.anonymous, "fetch", path)
        if found is None:
            assert not expected or entry.due <= time.time(), f"{path} is not served: {entry}"
        else:
            assert expected is not False, f"{path} is public: {entry}"
            assert found == entry.data, f"expected {entry}, found {Contents(found)!r}"
            self.served += 1
        if entry and entry.link_text:
            self.check_anonymous(f"{path}/file")

    def observe(self):
        library, tree = self.interfaces[ADMIN][Python], Tree()
        for found in self.call(self.interfaces[ADMIN][CommandLine], "json", "find", BUCKET):
            path, kind = found["path"], found["kind"]
            try:
                data = Contents(self.call(library, "read", path)) if kind == "file" else None
            except CallFailed as error:
                # It has just expired.
                if str(error).startswith("FileNotFoundError"):
                    continue
                raise
            link_text = "unknown" if kind == "symlink" else None
            tree[path] = Entry(found["user"], int(found["mode"], 8), data, inode=found["inode"], link_text=link_text)
        return tree

    def compare(self):
        found = self.observe()
        self.follow_expiry(found)
        differences = outline(self.tree).differences(outline(found))
        assert not differences, f"the bucket differs from the model:{differences}"

    def check_mix_of(self, trees, call=None):
        """Checks that nothing is lost that all these trees keep, and nothing is public that none of them publishes.

        `call` has spanned a restore, and may have published other files than its paths had when it began.
        """
        found = self.observe()
        reach = call.reach([*trees, found]) if call else ()
        for path in trees[0].keys() - found.keys():
            assert any(path not in tree or tree[path].due <= time.time() for tree in trees), f"{path} is lost"
        for path, entry in found.items():
            is_private = path not in reach and all(is_served(tree, path) is False for tree in trees)
            # A copier's temporary name is in no tree.
            is_temporary = "/.quarry-" in path and path.startswith(PUBLIC)
            if entry.is_file and is_private and not is_temporary:
                assert self.call(self.anonymous, "fetch", path) is None, f"{path} is public"
