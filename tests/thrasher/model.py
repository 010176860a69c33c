"""The model of one user's directory: a map from paths to nodes. Snapshots are in it under `.snapshot`."""

import zlib
from dataclasses import dataclass, field, replace
from posixpath import dirname

import numpy

ADMIN = "root"
UIDS = {ADMIN: 0, "anna": 2001, "ben": 2002, "cleo": 2003}


class Contents(bytes):
    def __repr__(self):
        return f"<{len(self)} bytes, {zlib.crc32(self):08x}>"


@dataclass(frozen=True)
class Settings:
    """A directory's own settings. None means that it has none."""

    quota: int | None = None
    undelete: int | None = None
    redundancy: str | None = None


@dataclass(frozen=True)
class Node:
    owner: str
    mode: int
    # None for a directory.
    data: Contents | None = None
    # The users whom the ACL allows to read.
    readers: frozenset = frozenset()
    # Whether the ACL keeps the group from reading. The group's bits in the mode are then only the mask.
    bars_group: bool = False
    settings: Settings = field(default_factory=Settings)
    # The same for all hard links of a file.
    inode: object = field(default_factory=object, compare=False, repr=False)

    @property
    def is_dir(self):
        return self.data is None

    def allows(self, user, bit):
        """Checks one permission, given as its bit for others. No two users share a group."""
        if user in (ADMIN, self.owner):
            return True
        if user in self.readers:
            return bool(self.mode >> 3 & bit & 4)
        return bool(self.mode & bit)

    def mode_of_plain_copy(self, keeps_group=True):
        """A copy without the ACL has no further readers. Only files are copied into another group."""
        mode = self.mode & ~0o070 if self.bars_group else self.mode
        return mode if keeps_group or mode & 0o044 == 0o044 else mode & 0o700


def is_live(path):
    return "/.snapshot/" not in path


class Tree(dict):
    """Methods that change a tree return a new one."""

    def below(self, top):
        """The nodes at and below a path, without its snapshots."""
        inside = (path for path in self if f"{path}/".startswith(f"{top}/") and is_live(path[len(top) :]))
        return Tree({path: self[path] for path in inside})

    def children(self, directory):
        return sorted(path for path in self if dirname(path) == directory)

    def ancestors(self, path):
        return [node for other, node in self.items() if path.startswith(f"{other}/")]

    def links(self, path):
        return sorted(other for other, node in self.items() if node.inode == self[path].inode and is_live(other))

    def may_read(self, user, path):
        return all(node.allows(user, 1) for node in self.ancestors(path)) and self[path].allows(user, 4)

    def usage(self, top):
        """The bytes and the number of the files below a directory."""
        sizes = {node.inode: len(node.data) for node in self.below(top).values() if not node.is_dir}
        return sum(sizes.values()), len(sizes)

    def plus(self, nodes):
        return Tree(self | nodes)

    def minus(self, top):
        gone = self.below(top)
        return Tree({path: node for path, node in self.items() if path not in gone})

    def changed(self, path, **changes):
        """Changes a node under all its names."""
        return self.plus(dict.fromkeys(self.links(path), replace(self[path], **changes)))

    def copy_of(self, top, target, **changes):
        """A subtree under another path, with new inodes and the same hard links."""
        nodes = self.below(top)
        inodes = {node.inode: object() for node in nodes.values()}
        return {
            target + path[len(top) :]: replace(node, inode=inodes[node.inode], **changes)
            for path, node in nodes.items()
        }

    def differences(self, found):
        paths = (path for path in sorted(self | found) if self.get(path) != found.get(path))
        return "".join(f"\n{path}\n  expected {self.get(path)}\n  found    {found.get(path)}" for path in paths)


@dataclass
class Change:
    before: Tree
    after: Tree
    atomic: bool
    # When it was acknowledged or had failed.
    ended: float = 0
    # Whether it builds the new entries in a visible staging directory.
    is_staged: bool = False

    def explains(self, found):
        """Whether this change, if interrupted, can leave that tree."""
        if found in (self.before, self.after):
            return True
        paths = self.before | self.after | found
        return not self.atomic and all(
            is_between(self.before.get(path), self.after.get(path), found.get(path)) for path in paths
        )


def is_between(old, new, found):
    """Whether an interrupted write can leave that node: each byte is old or new, or zero where it was to change."""
    if found in (old, new):
        return True
    if old == new or None in (new, found) or replace(found, data=new.data) != new:
        return False
    versions = [found.data, old.data if old else b"", new.data]
    size = len(found.data)
    got, before, after = (numpy.frombuffer(data[:size].ljust(size, b"\0"), "u1") for data in versions)
    valid = (got == before) | (got == after) | ((got == 0) & (before != after))
    return size <= max(map(len, versions[1:])) and bool(valid.all())
