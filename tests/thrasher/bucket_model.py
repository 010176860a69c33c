"""The model of a bucket that has links, public objects and a lifecycle rule."""

import math
from dataclasses import dataclass, replace
from posixpath import dirname

from model import Node, Tree

BUCKET = "/site"
OWNER = "anna"

# The policy publishes the first of these directories, and the rule expires the second.
AREAS = [f"{BUCKET}/{name}" for name in ("public", "tmp", "tmp-kept")]
PUBLIC, EXPIRING = (f"{area}/" for area in AREAS[:2])

# Every directory has a symbolic link to this one, which no operation changes.
VAULT = f"{BUCKET}/vault"

# A user who owns no file, but may change most directories.
STRANGER = "ben"


@dataclass(frozen=True)
class Entry(Node):
    # The target of a symbolic link, whose data is empty.
    link_text: str | None = None
    # Whether the file has a public ACL. None if it was closed with chmod since, so that reopening may publish it.
    is_public: bool | None = False
    # Whether the stranger gave it this name, and whether the stranger was the last to move its tree since it got the name.
    is_named_by_stranger: bool = False
    is_brought_by_stranger: bool = False
    # The earliest time at which this path may expire.
    due: float = math.inf

    @property
    def is_file(self):
        return not self.is_dir and self.link_text is None


def edited(tree, path, **changes):
    """Changes a file under all its names, each of which keeps its other fields."""
    return tree.plus({link: replace(tree[link], **changes) for link in tree.links(path)})


def named_by(user, entry):
    return replace(entry, is_named_by_stranger=user == STRANGER, is_brought_by_stranger=False)


def moved(tree, source, target, user):
    brought = {
        target + path[len(source) :]: replace(entry, is_brought_by_stranger=user == STRANGER)
        for path, entry in tree.below(source).items()
    }
    return tree.minus(source).plus(brought | {target: named_by(user, tree[source])})


def with_deadlines(before, after, due):
    """Restarts the age of each path that has got other contents. A move starts no deletion that its user cannot make."""

    def deadline(path, entry):
        if not (entry.is_file and path.startswith(EXPIRING)):
            return math.inf
        if entry.is_brought_by_stranger and not after[dirname(path)].allows(STRANGER, 2):
            return math.inf
        old = before.get(path)
        return old.due if old and (old.inode, old.data) == (entry.inode, entry.data) else due

    return Tree({path: replace(entry, due=deadline(path, entry)) for path, entry in after.items()})


def is_served(tree, path):
    """Whether an anonymous caller gets this path. None if the rules allow both."""
    entry = tree.get(path)
    if not entry or not entry.is_file:
        return False
    if (entry.is_named_by_stranger or entry.is_brought_by_stranger) and not tree.may_read(STRANGER, path):
        return False
    return path.startswith(PUBLIC) or (entry.allows(STRANGER, 4) and entry.is_public)


def outline(tree):
    """The part of a tree that a listing shows."""
    return Tree(
        {
            path: (entry.owner, oct(entry.mode), entry.data, tree.links(path)) if entry.link_text is None else "symlink"
            for path, entry in tree.items()
        }
    )
