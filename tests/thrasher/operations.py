"""What users do, and its effect on the model. To cover a new feature, add a method with `@operation`."""

import re
import shutil
from dataclasses import replace
from posixpath import basename, dirname
from unittest.mock import ANY

from driver import DENIED, OVER_QUOTA, CallFailed, Driver, operation, require
from interfaces import S3, CommandLine, Overwrite
from model import ADMIN, UIDS, Contents, Node, Settings, is_live

MIB = 1 << 20

# The largest sizes of inline files, records in segments, short chunks, and chunks that are erasure-coded.
SIZES = {200: 6, 60_000: 8, MIB: 5, 7 * MIB: 1}

# Beyond these, a tree only shrinks.
NODES_MAX = 30
BYTES_MAX = 20 * MIB
SNAPSHOTS_MAX = 2


class Operations(Driver):
    def __init__(self, owner, random, shards, erasure):
        super().__init__(owner, f"/tree/{owner}", random)
        self.shards = shards
        self.erasure = erasure
        # For each snapshot, the settings of its directories. Only a restore shows them.
        self.saved_settings = {}
        shard = UIDS[owner] % shards
        self.run(ADMIN, "mkdir", "--shard", shard, self.root)
        self.change(self.tree.plus({self.root: Node(owner, 0o755)}), self.pick(ADMIN, "run"), "chown", self.root, owner)
        self.run(ADMIN, "backup", "init", f"backups-{owner}")
        if erasure:
            self.set_policy(self.root, f"redundancy={erasure}", "after=0", redundancy=erasure)

    # Choices

    def a_file(self):
        return self.one_of(path for path, node in self.tree.below(self.root).items() if not node.is_dir)

    def a_directory(self):
        return self.one_of(path for path, node in self.tree.below(self.root).items() if node.is_dir)

    def an_entry(self):
        return self.one_of(self.tree.below(self.root).keys() - {self.root})

    def a_name(self, directory=None):
        """An unused path. There are few names, so that caches see them come back as other files."""
        path = f"{directory or self.a_directory()}/{self.random.choice('abcdefgh')}"
        require(path not in self.tree and len(self.tree.below(self.root)) < NODES_MAX)
        return path

    def a_target(self):
        return self.a_file() if self.random.random() < 0.35 else self.a_name()

    def a_stranger(self):
        return self.one_of(UIDS.keys() - {ADMIN, self.owner})

    def snapshots(self):
        return self.tree.children(f"{self.root}/.snapshot")

    def contents(self):
        limit = self.weighted(SIZES)
        require(limit < MIB or self.tree.usage(self.root)[0] < BYTES_MAX)
        return Contents(self.random.randbytes(self.random.randint(4 * MIB if limit > MIB else 1, limit)))

    def actor(self, *paths):
        """A user who may change these paths and everything below them."""
        nodes = [node for path in paths for node in [*self.tree.ancestors(path), *self.tree.below(path).values()]]
        is_owner = all(node.owner == self.owner for node in nodes)
        return self.owner if is_owner and self.random.random() < 0.9 else ADMIN

    def apply(self, after, call, path, *arguments):
        self.change(after, self.pick(self.actor(path), call), call, path, *arguments)

    # Contents

    def written(self, interface, path, data, mode=0o644):
        if path not in self.tree or interface.overwrite is Overwrite.NEW_FILE:
            return self.tree.plus({path: Node(interface.user, mode, data)})
        if interface.overwrite is Overwrite.IN_PLACE:
            return self.tree.changed(path, data=data)
        return self.tree.plus(self.tree.copy_of(path, path, data=data))

    @operation(20)
    def put(self):
        path, data = self.a_target(), self.contents()
        interface = self.pick(self.actor(path), "put")
        self.change(self.written(interface, path, data), interface, "put", path, data)

    @operation(2)
    def put_with_acl(self):
        path, data = self.a_target(), self.contents()
        require(self.actor(path) == self.owner)
        interface = self.pick(self.owner, "put_with_acl")
        acl, mode = self.one_of([("private", 0o600), ("public-read", 0o644)])
        self.change(self.written(interface, path, data, mode), interface, "put_with_acl", path, data, acl)

    @operation(3)
    def put_tree(self):
        path, files = self.a_name(), {name: self.contents() for name in "abc"}
        user = self.actor(path)
        nodes = {f"{path}/{name}": Node(user, 0o644, data) for name, data in files.items()}
        after = self.tree.plus(nodes | {path: Node(user, 0o755)})
        self.change(after, self.pick(user, "put_tree"), "put_tree", path, files)

    @operation(8)
    def append(self):
        path, data = self.a_file(), self.contents()
        self.apply(self.tree.changed(path, data=Contents(self.tree[path].data + data)), "append", path, data)

    @operation(10)
    def write(self):
        path = self.a_file()
        old = self.tree[path].data
        require(old)
        offset = self.random.randrange(len(old))
        data = Contents(self.contents()[: len(old) - offset])
        new = Contents(old[:offset] + data + old[offset + len(data) :])
        self.apply(self.tree.changed(path, data=new), "write", path, offset, data)

    @operation(4)
    def write_in_steps(self):
        """Many syncs in a row: short steps are staged in the metadata, and long ones share a chunk."""
        path = self.a_file()
        old = self.tree[path].data
        step = self.random.choice([700, 9_000, 70_001])
        require(len(old) > 2 * step)
        data = Contents(self.random.randbytes(min(len(old), 30 * step)))
        self.apply(self.tree.changed(path, data=Contents(data + old[len(data) :])), "write_in_steps", path, step, data)

    @operation(3)
    def truncate(self):
        path = self.a_file()
        old = self.tree[path].data
        size = self.random.randint(0, len(old) + 100_000)
        self.apply(self.tree.changed(path, data=Contents(old[:size].ljust(size, b"\0"))), "truncate", path, size)

    @operation(5)
    def copy(self):
        source, target = self.one_of(self.tree), self.a_target()
        node = self.tree[source]
        require(not node.is_dir and target not in self.tree.links(source))
        require(self.tree.usage(self.root)[0] < BYTES_MAX)
        interface = self.pick(self.actor(source, target), "copy", source)
        mode = 0o644 if isinstance(interface, S3) else node.mode_of_plain_copy(interface.user == node.owner)
        self.change(self.written(interface, target, node.data, mode), interface, "copy", source, target)

    # Names

    @operation(3)
    def mkdir(self):
        path = self.a_name()
        user = self.actor(path)
        self.change(self.tree.plus({path: Node(user, 0o755)}), self.pick(user, "mkdir"), "mkdir", path)

    @operation(3)
    def mkdir_in_a_shard(self):
        path, shard = self.a_name(), self.random.randrange(self.shards)
        self.command(self.tree.plus({path: Node(ADMIN, 0o755)}), ADMIN, "mkdir", "--shard", shard, path)
        self.give_to_owner(path)

    def unless_across_shards(self, after, interface, *call):
        """Makes a change that is documented to fail with EXDEV at some borders between shards."""
        try:
            self.change(after, interface, *call)
        except CallFailed as error:
            if self.shards == 1 or not re.search("cross-device|shard", str(error), re.IGNORECASE):
                raise
            self.compare()

    @operation(3)
    def link(self):
        """The links of a file stay in one directory, so that its usage does not depend on its primary name."""
        source = self.a_file()
        target = self.a_name(dirname(source))
        after = self.tree.plus({target: self.tree[source]})
        self.unless_across_shards(after, self.pick(self.actor(source), "link"), "link", source, target)

    @operation(12)
    def rename(self):
        source = self.an_entry()
        target = self.a_name() if self.tree[source].is_dir else self.a_target()
        require(not f"{target}/".startswith(f"{source}/") and len(self.tree.links(source)) == 1)
        after = self.tree.minus(source).plus(self.tree.copy_of(source, target))
        self.change(after, self.pick(self.actor(source, target), "rename"), "rename", source, target)

    def tries_undelete(self):
        """Full disks purge what expires first, so with different periods only an older version may be left."""
        has_periods = any(node.settings.undelete for node in self.tree.values())
        return self.random.random() < 0.3 and not (self.tolerated and has_periods)

    @operation(8)
    def remove(self):
        path = self.a_file()
        before, interface = self.tree, self.pick(self.actor(path), "remove")
        # S3 may remove a directory with its last key.
        require(not isinstance(interface, S3) or len(before.children(dirname(path))) > 1)
        self.change(before.minus(path), interface, "remove", path)
        if len(before.links(path)) == 1 and self.tries_undelete():
            self.command(before, interface.user, "undelete", path)

    @operation(2)
    def remove_tree(self):
        path, before = self.a_directory(), self.tree
        require(path != self.root)
        if not self.tries_undelete():
            return self.apply(before.minus(path), "remove_tree", path)
        self.change(before.minus(path), self.pick(ADMIN, "run"), "remove_tree", path)
        self.change(before, self.pick(ADMIN, "run"), "run", "undelete", path)

    @operation(1)
    def remove_prefix(self):
        """S3 hides the directories that it must keep. The model has no such state, so they are removed at once."""
        path = self.a_directory()
        require(not self.tolerated and self.actor(path) == self.owner and len(self.tree.children(dirname(path))) > 1)
        self.change(self.tree.minus(path), self.interfaces[self.owner][S3], "remove_prefix", path, atomic=False)
        self.run(self.owner, "rm", "-rf", path)

    # Access

    @operation(6)
    def chmod(self):
        path = self.an_entry()
        mode = self.one_of([0o700, 0o711, 0o755, 0o755] if self.tree[path].is_dir else [0o600, 0o640, 0o644])
        self.apply(self.tree.changed(path, mode=mode), "chmod", path, mode)

    @operation(4)
    def grant(self):
        path, reader = self.a_file(), self.a_stranger()
        node = self.tree[path]
        bars_group = node.bars_group if node.readers else not node.mode & 0o040
        after = self.tree.changed(path, readers=node.readers | {reader}, bars_group=bars_group, mode=node.mode | 0o040)
        self.apply(after, "grant", path, reader)

    @operation(6)
    def chown(self):
        self.give_to_owner(self.one_of(p for p, node in self.tree.items() if node.owner == ADMIN and is_live(p)))

    def give_to_owner(self, path):
        self.change(self.tree.changed(path, owner=self.owner), self.pick(ADMIN, "chown"), "chown", path, self.owner)

    @operation(3)
    def change_without_permission(self):
        call, *arguments = self.one_of([("put", b"x"), ("append", b"x"), ("remove",), ("chmod", 0o666)])
        self.expect_refusal(DENIED, self.pick(self.a_stranger(), call), call, self.a_file(), *arguments)

    # Settings

    def with_settings(self, path, **changes):
        return self.tree.changed(path, settings=replace(self.tree[path].settings, **changes))

    def set_policy(self, path, *words, **changes):
        self.command(self.with_settings(path, **changes), self.actor(path), "policy", "set", path, *words)

    @operation(2)
    def set_quota(self):
        path, limit = self.a_directory(), self.random.randint(1000, 2000) * MIB
        if self.tree[path].settings.quota:
            return self.command(self.with_settings(path, quota=None), ADMIN, "quota", "remove", path)
        self.command(self.with_settings(path, quota=limit), ADMIN, "quota", "set", path, "--bytes", limit)

    @operation(2)
    def exceed_a_quota(self):
        path = self.a_file()
        limit = self.one_of(node.settings.quota for node in self.tree.ancestors(path) if node.settings.quota)
        self.expect_refusal(OVER_QUOTA, self.pick(self.actor(path), "truncate"), "truncate", path, limit + 1)

    @operation(1)
    def set_undelete(self):
        hours = self.random.randint(1, 9)
        self.set_policy(self.a_directory(), f"undelete={hours}h", undelete=hours * 3600)

    @operation(2)
    def convert(self):
        require(self.erasure)
        self.set_policy(self.a_directory(), f"redundancy={self.erasure}", "after=0", redundancy=self.erasure)

    @operation(0.5)
    def convert_back(self):
        path = self.a_directory()
        require(self.erasure and not any(self.tree[child].is_dir for child in self.tree.children(path)))
        self.command(self.with_settings(path, redundancy="replicas"), ADMIN, "convert", path, "--to", "replicas")

    # Snapshots

    @operation(2)
    def take_snapshot(self):
        if len(self.snapshots()) == SNAPSHOTS_MAX:
            self.delete_snapshot(self.one_of(self.snapshots()))
        path = f"{self.root}/.snapshot/s{len(self.saved_settings)}"
        self.saved_settings[path] = {name: node.settings for name, node in self.tree.items()}
        after = self.tree.plus(self.tree.copy_of(self.root, path, settings=Settings()))
        self.change(after, self.pick(self.owner, "take_snapshot"), "take_snapshot", self.root, basename(path))

    def delete_snapshot(self, path):
        self.apply(self.tree.minus(path), "delete_snapshot", self.root, basename(path))

    def moved_since(self, snapshot):
        """The former paths of a snapshot's directories that are now elsewhere. A restore may give a directory a new inode."""
        entries = self.call(self.interfaces[ADMIN][CommandLine], "json", "find", self.root, snapshot)
        directories = {entry["path"]: entry["inode"] for entry in entries if entry["kind"] == "directory"}
        live = {inode: path for path, inode in directories.items() if is_live(path)}
        former = {inode: self.root + path[len(snapshot) :] for path, inode in directories.items() if not is_live(path)}
        return [path for inode, path in former.items() if live.get(inode, path) != path]

    @operation(0.5)
    def restore_a_replaced_directory(self):
        """Single operations rarely move a directory away and put another at its path while a snapshot has it."""
        path, away = self.a_directory(), self.a_name(self.root)
        require(path != self.root)
        self.take_snapshot()
        snapshot = list(self.saved_settings)[-1]
        after = self.tree.minus(path).plus(self.tree.copy_of(path, away))
        self.change(after, self.pick(ADMIN, "rename"), "rename", path, away)
        self.command(self.tree.plus({path: Node(ADMIN, 0o755)}), ADMIN, "mkdir", path)
        self.give_to_owner(path)
        if self.random.random() < 0.5:
            self.set_policy(path, "undelete=10h", undelete=36000)
        self.restore(snapshot)

    @operation(1)
    def restore_snapshot(self):
        self.restore(self.one_of(self.snapshots()))

    def restore(self, snapshot):
        """Directories that still exist keep their settings. Those deleted or moved away get the snapshot's."""
        moved = self.moved_since(snapshot)
        restored = self.tree.copy_of(snapshot, self.root)
        for path, node in restored.items():
            has_moved = any(f"{path}/".startswith(f"{top}/") for top in moved)
            if node.is_dir and path in self.tree and self.tree[path].is_dir and not has_moved:
                restored[path] = replace(node, settings=self.tree[path].settings)
            elif node.is_dir:
                # Snapshots do not record the redundancy policy.
                restored[path] = replace(node, settings=replace(self.saved_settings[snapshot][path], redundancy=ANY))
        after = self.tree.minus(self.root).plus(restored)
        self.command(after, ADMIN, "snapshot", "restore", self.root, "--at", basename(snapshot), "--reopen")
        self.compare()

    # Reads

    @operation(50)
    def read(self):
        path = self.an_entry() if self.random.random() < 0.6 else self.one_of(self.tree)
        self.check_read(self.pick(self.one_of(UIDS), "list" if self.tree[path].is_dir else "read", path), path)

    @operation(2)
    def keep_open(self):
        require(not self.tolerated)
        path, mount = self.a_file(), self.pick(ADMIN, "open")
        self.open_files.append((path, self.tree[path].inode, mount, self.call(mount, "open", path)))

    @operation(6)
    def read_an_open_file(self):
        require(self.open_files)
        path, inode, mount, file = self.random.choice(self.open_files)
        # A file that was moved or deleted must stay readable, but the model has lost track of it.
        found = Contents(self.call(mount, "read_again", file))
        if path in self.tree and self.tree[path].inode == inode:
            assert found == self.tree[path].data, f"expected {self.tree[path]}, found {found!r}"

    @operation(4)
    def count(self):
        path = self.a_directory()
        self.check_usage(self.pick(self.actor(path), "usage"), path)

    @operation(1.5)
    def sync(self):
        local = f"mirror-{self.owner}"
        self.run(self.actor(self.root), "sync", "--delete", f"quarry://{self.root}", local)
        self.check_copy(local, Node.mode_of_plain_copy)

    @operation(1)
    def back_up(self):
        repository, local = f"backups-{self.owner}", f"restored-{self.owner}"
        self.run(ADMIN, "backup", "create", self.root, repository)
        self.run(ADMIN, "backup", "restore", repository, local)
        self.check_copy(local, lambda node: node.mode)
        shutil.rmtree(local)

    @operation(0.5)
    def read_everything(self):
        self.compare()
