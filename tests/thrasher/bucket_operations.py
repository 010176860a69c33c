"""The operations on the shared bucket. One user owns all files, and another one may move and link them."""

import itertools
import math
import time
from posixpath import basename, dirname, normpath

from bucket_driver import BucketDriver
from bucket_model import (
    AREAS,
    BUCKET,
    OWNER,
    STRANGER,
    VAULT,
    Entry,
    edited,
    moved,
    named_by,
)
from driver import DENIED, operation, require
from interfaces import CommandLine, Mount, Python, WritebackMount
from model import ADMIN

REPOSITORY = "backups-bucket"

# Operations leave a file alone for this many seconds before it may expire.
MARGIN = 1.5


class BucketOperations(BucketDriver):
    def __init__(self, random, shards, day):
        super().__init__(random, shards, day)
        # Removing one of several names leaves nothing to undelete.
        self.linked = set()
        self.snapshot_numbers = itertools.count()
        self.run(ADMIN, "backup", "init", REPOSITORY)

    # Choices

    def claim(self, path):
        names = (link for inside in self.tree.below(path) for link in self.tree.links(inside))
        due = min((self.tree[name].due for name in names), default=math.inf)
        require(due > time.time() + MARGIN)
        self.safe_until = min(self.safe_until, due)
        return path

    def paths(self, condition):
        return [path for path, entry in self.tree.items() if condition(entry) and path.startswith(tuple(AREAS))]

    def a_file(self):
        return self.claim(self.one_of(self.paths(lambda entry: entry.is_file)))

    def a_tree(self):
        return self.claim(
            self.one_of(path for path in self.paths(lambda entry: entry.is_dir) if dirname(path) in AREAS)
        )

    def a_target(self):
        return self.claim(f"{self.one_of(AREAS + self.paths(lambda entry: entry.is_dir))}/{self.one_of('abcd')}")

    def unused(self, path):
        require(path not in self.tree)
        return path

    def a_tree_name(self):
        """All trees are at one depth, so that their relative links survive a move."""
        return self.unused(f"{self.one_of(AREAS)}/{self.one_of('xy')}")

    def a_user(self, *paths):
        """A user who may change the directories of these paths."""
        is_shared = all(self.tree[dirname(path)].mode & 0o002 for path in paths)
        return self.weighted({OWNER: 3, ADMIN: 1, STRANGER: 4 * is_shared})

    # Contents and access

    @operation(5)
    def put(self):
        self.add_file(self.unused(self.a_target()), self.pick(OWNER, "put"))

    @operation(10)
    def put_with_acl(self):
        path, (acl, mode) = (self.a_target(), self.one_of([("private", 0o600), ("public-read", 0o644)]))
        entry = Entry(OWNER, mode, self.contents(), is_public=acl != "private")
        self.change(self.tree.plus({path: entry}), self.s3, "put_with_acl", path, entry.data, acl)

    @operation(4)
    def set_acl(self):
        path, is_public = self.a_file(), self.random.random() < 0.6
        mode = self.tree[path].mode | 0o044 if is_public else 0o600
        after = edited(self.tree, path, mode=mode, is_public=is_public)
        self.change(after, self.s3, "set_acl", path, "public-read" if is_public else "private")

    @operation(5)
    def chmod(self):
        path, mode = self.a_file(), self.one_of([0o600, 0o644, 0o666])
        is_public = None if self.tree[path].is_public and mode == 0o600 else self.tree[path].is_public
        after = edited(self.tree, path, mode=mode, is_public=is_public)
        self.change(after, self.pick(OWNER, "chmod"), "chmod", path, mode)

    @operation(4)
    def write(self):
        path, data = self.a_file(), self.contents()
        self.change(edited(self.tree, path, data=data), self.pick(OWNER, "write"), "write", path, 0, data)

    # Copies, none of which has the public ACL or the age of its source

    def copied(self, source, target):
        return self.tree.plus({target: Entry(OWNER, self.tree[source].mode, self.tree[source].data)})

    @operation(6)
    def copy_preserving(self):
        source, target = self.a_file(), self.unused(self.a_target())
        interface = self.pick(self.one_of([OWNER, ADMIN]), "copy_preserving")
        self.change(self.copied(source, target), interface, "copy_preserving", source, target)

    @operation(2)
    def copy_object(self):
        source, target = self.a_file(), self.unused(self.a_target())
        entry = Entry(OWNER, 0o644, self.tree[source].data)
        self.change(self.tree.plus({target: entry}), self.s3, "copy", source, target)

    @operation(2)
    def sync(self):
        source, target = self.a_file(), self.unused(self.a_target())
        user = self.one_of([OWNER, ADMIN])
        self.command(self.copied(source, target), user, "sync", "-a", f"quarry://{source}", f"quarry://{target}")

    @operation(1)
    def download_and_upload(self):
        source, target = self.a_file(), self.unused(self.a_target())
        self.run(ADMIN, "get", "-a", source, "downloaded")
        self.command(self.copied(source, target), ADMIN, "put", "-a", "downloaded", target)

    @operation(1)
    def restore_from_a_snapshot(self):
        source, directory, name = (self.a_file(), self.one_of(AREAS), f"s{next(self.snapshot_numbers)}")
        after = self.copied(source, self.unused(f"{directory}/{basename(source)}"))
        self.call(self.interfaces[OWNER][Python], "take_snapshot", BUCKET, name)
        self.command(after, OWNER, "snapshot", "restore", BUCKET, source, "--at", name, "--to", directory)
        self.call(self.interfaces[OWNER][Python], "delete_snapshot", BUCKET, name)

    @operation(1)
    def restore_from_a_backup(self):
        source, target = self.a_file(), self.unused(self.a_target())
        self.run(ADMIN, "backup", "create", BUCKET, REPOSITORY)
        words = ["backup", "restore", REPOSITORY, source.removeprefix(BUCKET), f"quarry://{target}"]
        self.command(self.copied(source, target), ADMIN, *words)

    # Names

    def move(self, source, target):
        user = self.a_user(source, target)
        self.change(moved(self.tree, source, target, user), self.pick(user, "rename"), "rename", source, target)

    @operation(14)
    def move_file(self):
        source, target = self.a_file(), self.a_target()
        require(target not in self.tree.links(source))
        self.move(source, target)

    @operation(6)
    def move_tree(self):
        self.move(self.a_tree(), self.a_tree_name())

    @operation(10)
    def link(self):
        source, target = self.a_file(), self.unused(self.a_target())
        entry, interface = (self.tree[source], self.pick(self.a_user(source, target), "link"))
        if not (entry.allows(interface.user, 4) and entry.allows(interface.user, 2)):
            return self.expect_refusal("not permitted|hard links are protected", interface, "link", source, target)
        self.linked.add(entry.inode)
        self.change(self.tree.plus({target: named_by(interface.user, entry)}), interface, "link", source, target)

    @operation(3)
    def symlink(self):
        target, path = self.a_file(), f"{self.one_of(AREAS)}/link"
        if path in self.tree:
            self.change(self.tree.minus(path), self.a_follower(OWNER), "remove", path)
        self.add_symlink(target, path, self.pick(self.a_user(path), "symlink"))

    @operation(4)
    def remove(self):
        path, before = self.a_file(), self.tree
        self.change(before.minus(path), self.pick(OWNER, "remove"), "remove", path)
        self.sometimes_undelete(path, before[path])

    def sometimes_undelete(self, path, entry):
        """Full disks purge deleted files early."""
        if entry.inode not in self.linked and not self.tolerated and self.random.random() < 0.4:
            self.command(self.tree.plus({path: named_by(OWNER, entry)}), OWNER, "undelete", path)

    # Trees, whose links lead to the vault

    @operation(3)
    def add_tree(self):
        require(len(self.paths(lambda entry: entry.is_dir)) < 9)
        path = self.a_tree_name()
        self.add_directory(path, 0o777)
        self.add_directory(f"{path}/closed", 0o700)
        self.add_symlink(f"{VAULT}/file", f"{path}/link", self.pick(STRANGER, "symlink"))
        self.add_file(f"{path}/closed/a", self.pick(OWNER, "put"))

    @operation(1.5)
    def remove_tree(self):
        path = self.a_tree()
        self.change(self.tree.minus(path), self.pick(OWNER, "remove_tree"), "remove_tree", path)
        self.compare()

    @operation(2)
    def chmod_tree(self):
        top, is_allowed, after = self.a_tree(), self.random.random() < 0.5, self.tree
        for path, entry in self.tree.below(top).items():
            after = edited(after, path, mode=entry.mode & ~0o020 | 0o020 * is_allowed)
        self.change(after, self.pick(OWNER, "set_group_write"), "set_group_write", top, is_allowed)
        self.compare()

    # Reads

    def a_follower(self, user):
        """An interface that treats symbolic links as Linux does."""
        return self.interfaces[user][self.random.choice([CommandLine, Python, Mount, WritebackMount])]

    @operation(3)
    def read_through_a_link(self):
        path = self.one_of(path for path in self.tree if basename(path) == "link")
        target = self.claim(normpath(f"{dirname(path)}/{self.tree[path].link_text}"))
        require(target in self.tree)
        if not self.tree.may_read(STRANGER, target):
            return self.expect_refusal(DENIED, self.a_follower(STRANGER), "read", path)
        assert self.call(self.a_follower(STRANGER), "read", path) == self.tree[target].data

    @operation(4)
    def read(self):
        self.check_read(self.pick(OWNER, "read"), self.a_file())
