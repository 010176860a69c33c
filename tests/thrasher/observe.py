"""Reads a directory's whole state from the cluster, as the admin."""

from interfaces import CommandLine, Python
from model import ADMIN, Contents, Node, Settings, Tree, is_live

command = CommandLine(ADMIN)
library = Python(ADMIN)


def observe(root):
    # The snapshots of backups are not in the model.
    snapshots = [snapshot.path for snapshot in library.fs.snapshots(root) if snapshot.name.startswith("s")]
    entries = command.json("find", root, *snapshots)
    quotas = {quota["path"]: quota["bytes_limit"] for quota in command.json("quota", "list")["quotas"]}
    acls = acls_of([entry["path"] for entry in entries if entry["has_acl"]])
    tree = Tree()
    for entry in entries:
        path, is_dir = entry["path"], entry["kind"] == "directory"
        assert entry["gid"] == entry["uid"], entry
        acl = acls.get(path, [])
        tree[path] = Node(
            owner=entry["user"],
            mode=int(entry["mode"], 8),
            data=None if is_dir else Contents(library.read(path)),
            readers=frozenset(one["name"] for one in acl if one["name"]),
            bars_group=any(one["type"] == "group" and "r" not in one["permissions"] for one in acl),
            settings=settings_of(path, quotas.get(path)) if is_dir and is_live(path) else Settings(),
            inode=entry["inode"],
        )
    return tree


def acls_of(paths):
    lists = command.json("acl", "get", *paths) if paths else []
    return {acl["path"]: acl["access"] for acl in lists}


def settings_of(path, quota):
    policy = command.json("policy", "get", path)
    return Settings(
        quota=quota,
        undelete=None if policy["undelete_inherited"] else policy["undelete_seconds"],
        redundancy=None if policy.get("redundancy_inherited", True) else policy["redundancy"],
    )
