#!/usr/bin/env python3
"""Restores a backup without quarry: all that it knows stands in docs/internals/formats.md, "A backup repository".

    pip install zstandard blake3 cryptography argon2-cffi
    scripts/restore-backup.py REPOSITORY DEST        # a local directory (copy it there first); its newest backup; a new directory
    scripts/restore-backup.py REPOSITORY:ID DEST     # another backup

QUARRY_BACKUP_PASSWORD has the password, if there is one. Files, directories, links, pipes, modes, ACLs, times and attributes of users
come back, and owners, devices and privileged attributes if root does it. The exit code is 1 if an entry cannot be restored, and otherwise 3 if
the backup is incomplete.
"""
import errno
import os
import re
import stat
import struct
import sys
import tomllib
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import blake3
import zstandard


class Reader:
    """Reads what bincode has written."""

    def __init__(self, data):
        self.data, self.at = data, 0

    def take(self, count):
        self.at += count
        assert self.at <= len(self.data), "it ends too early"
        return self.data[self.at - count : self.at]

    def number(self):
        first = self.take(1)[0]
        return first if first < 251 else int.from_bytes(self.take(2 << (first - 251)), "little")

    def signed(self):
        number = self.number()
        return number >> 1 if number % 2 == 0 else -(number + 1 >> 1)

    def bytes(self):
        return self.take(self.number())

    def list(self, read):
        return [read() for _ in range(self.number())]

    def version(self, newest=1):
        assert 1 <= self.take(1)[0] <= newest, "a newer format"

    def span(self):
        return (self.take(32), self.number()) if self.number() == 0 else (None, self.number())

    def contents(self):
        if self.number() == 0:
            return self.bytes()
        return self.take(1)[0], self.list(self.span)

    def entry(self):
        entry = {"name": self.bytes(), "inode": self.number(), "linked": self.take(1) == b"\x01"}
        entry["modified_at"], entry["mode"] = self.number(), self.number()
        entry["uid"], entry["gid"], entry["mtime"] = self.number(), self.number(), self.signed()
        entry["xattrs"] = self.list(lambda: (self.bytes(), self.bytes()))
        kind = entry["kind"] = self.number()
        if kind == 0:
            entry["len"], _, entry["contents"] = self.number(), self.number(), self.contents()
        elif kind == 1:
            entry["contents"] = self.contents()
            for _ in range(3):
                self.number()
            self.take(1)
        elif kind == 2:
            entry["target"] = self.bytes()
        elif kind >= 5:
            entry["device"] = self.number()
        return entry

    def manifest(self) -> tuple:
        """The cluster, path, snapshot, root and omissions of a manifest, which is read up to its last field."""
        cluster, path, snapshot = self.take(16), self.bytes(), self.number()
        self.bytes(), self.signed(), self.signed()
        root, _ = self.entry(), self.number()
        return cluster, path, snapshot, root, self.list(lambda: (self.bytes(), self.bytes()))


def opened(key, purpose, sealed):
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    key = blake3.blake3(sealed[:16], key=key).digest()
    return AESGCM(key).decrypt(bytes(12), sealed[16:], purpose.encode())


def spellings(password: bytes) -> list[bytes]:
    """A password as it is, without what editors add, and with its accents composed and decomposed."""
    clean = password.removeprefix(b"\xef\xbb\xbf").rstrip(b"\r")
    texts = [one.decode(errors="surrogateescape") for one in (password, clean, clean.strip())]
    texts += [unicodedata.normalize(form, text) for text in texts for form in ("NFC", "NFD")]
    return [text.encode(errors="surrogateescape") for text in dict.fromkeys(texts)]


ID = r"\d{8}-\d{6}-[0-9a-f]{8}"


def warn(text: str) -> None:
    print(f"warning: {text}", file=sys.stderr)


def objects(folder: Path, pattern: str) -> list[Path]:
    """The files of a folder that have the name of an object. Other programs may have added more."""
    return sorted(file for file in folder.glob("*") if re.fullmatch(pattern, file.name) and file.is_file())


def read_configuration(path: Path) -> dict:
    for file in (path / "repository.toml", path / "repository-copy.toml"):
        try:
            check, rest = file.read_bytes().split(b"\n", 1)
            if check == b'check = "%s"' % blake3.blake3(rest).hexdigest().encode():
                return tomllib.loads(rest.decode())
            warn(f"{file} is damaged")
        except (OSError, ValueError) as error:
            warn(f"cannot read {file}: {error}")
    sys.exit(f"{path} holds no readable repository")


class Repository:
    def __init__(self, path):
        self.path, self.keys, self.places = Path(path), None, {}
        configuration = read_configuration(self.path)
        self.id, encryption = configuration["id"], configuration.get("encryption")
        if encryption:
            from argon2.low_level import Type, hash_secret_raw
            from cryptography.exceptions import InvalidTag

            if b"QUARRY_BACKUP_PASSWORD" not in os.environb:
                sys.exit("the repository is encrypted: set QUARRY_BACKUP_PASSWORD")
            password, salt = os.environb[b"QUARRY_BACKUP_PASSWORD"], bytes.fromhex(encryption["salt"])
            passes, memory = encryption["passes"], encryption["memory_kib"]
            for form in spellings(password):
                key = hash_secret_raw(form, salt, passes, memory, 1, 32, Type.ID, 0x13)
                try:
                    secret = opened(key, "repository", bytes.fromhex(encryption["secret"]))
                    break
                except InvalidTag:
                    continue
            else:
                sys.exit("the password is wrong")
            contexts = "quarry 2026 backup sealing", "quarry 2026 backup names of blobs"
            self.keys = [blake3.blake3(secret, derive_key_context=context).digest() for context in contexts]
        lists = dict(self.indexed())
        for pack in objects(self.path / "packs", "[0-9a-f]{64}"):
            try:
                slots = lists.get(pack.name) or self.pack_list(pack)
            except Exception as error:
                warn(f"ignoring {pack}: {error!r}")
                continue
            at = 24
            for blob, size, stored in slots:
                self.places.setdefault(blob, []).append((pack, at, stored, size))
                at += stored

    def indexed(self) -> Iterator[tuple[str, list]]:
        """The names and blobs of the packs in the index, which also knows those that have lost their end."""
        for file in objects(self.path / "index", ID + "-[0-9a-f]{8}"):
            try:
                reader = self.record(f"index/{file.name}", file.read_bytes())
                for _ in range(reader.number()):
                    name = reader.take(32).hex()
                    reader.number()
                    yield name, reader.list(self.slot)
            except Exception as error:
                warn(f"ignoring {file}: {error!r}")

    def pack_list(self, pack: Path) -> list:
        with pack.open("rb") as file:
            file.seek(-4, os.SEEK_END)
            (length,) = struct.unpack("<I", file.read())
            file.seek(-4 - length, os.SEEK_END)
            return self.record("pack", file.read(length)).list(self.slot)

    def was_committed(self, backup: str) -> bool:
        """Whether the manifest cache names a backup, so that its manifest cannot be a fence."""
        name = f"cache/{self.id}"
        if not (self.path / name).exists():
            return False
        try:
            reader = Reader((self.path / name).read_bytes())
            reader.version()
            for sealed in reader.list(reader.bytes):
                entries = self.record(name, sealed)
                for _ in range(entries.number()):
                    if entries.bytes() == backup.encode():
                        return True
                    if entries.number():
                        entries.number(), entries.signed(), entries.manifest(), entries.take(1)
        except Exception as error:
            warn(f"ignoring {name}: {error!r}")
        return False

    def slot(self):
        return self.reader.take(32), self.reader.number(), self.reader.number()

    def unsealed(self, purpose, data):
        return opened(self.keys[0], purpose, data) if self.keys else data

    def record(self, purpose, data, newest=1):
        self.reader = Reader(zstandard.decompress(self.unsealed(purpose, data)))
        self.reader.version(newest)
        return self.reader

    def blob(self, name: bytes) -> bytes:
        """Reads the first intact copy of a blob."""
        why = "no pack has it"
        for place in self.places.get(name, []):
            try:
                return self.copy(name, *place)
            except Exception as error:
                why = f"{place[0]}: {error!r}"
        raise OSError(f"blob {name.hex()} is lost or damaged: {why}")

    def copy(self, name, pack, at, stored, size):
        with pack.open("rb") as file:
            file.seek(at)
            data = self.unsealed("blob", file.read(stored))
        data = data if len(data) == size else zstandard.decompress(data, max_output_size=size)
        hashed = blake3.blake3(data, key=self.keys[1]) if self.keys else blake3.blake3(data)
        if hashed.digest() != name:
            raise ValueError("wrong hash")
        return data

    def pieces(self, contents):
        """The bytes of something: zeros as their number."""
        if isinstance(contents, bytes):
            return [contents]
        depth, spans = contents
        for _ in range(depth):
            reader = Reader(b"".join(self.blob(name) for name, _ in spans))
            spans = []
            while reader.at < len(reader.data):
                reader.version()
                spans.append(reader.span())
        return (self.blob(name) if name else length for name, length in spans)

    def entries(self, directory: dict) -> list[dict]:
        reader = Reader(b"".join(self.pieces(directory["contents"])))
        entries = []
        while reader.at < len(reader.data):
            reader.version()
            entries.append(reader.entry())
        return entries

    def write(self, entry: dict, path: bytes) -> None:
        """Creates a file with all its bytes, or leaves nothing."""
        with open(path, "xb") as file:
            try:
                for piece in self.pieces(entry["contents"]):
                    file.seek(piece, 1) if isinstance(piece, int) else file.write(piece)
                file.truncate(entry["len"])
            except BaseException:
                os.unlink(path)
                raise

    def create(self, entry: dict, path: bytes, links: dict[int, bytes]) -> None:
        """Creates anything but a directory. `links` has the first names of the entries that have several."""
        if entry["linked"] and entry["inode"] in links:
            os.link(links[entry["inode"]], path, follow_symlinks=False)
            return
        if entry["kind"] == FILE:
            self.write(entry, path)
        elif entry["kind"] == SYMLINK:
            os.symlink(entry["target"], path)
        else:
            os.mknod(path, NODE_TYPES[entry["kind"]] | 0o600, entry.get("device", 0))
        if entry["linked"]:
            links[entry["inode"]] = path
        finish(entry, path)

    def restore(self, root: dict, top: bytes) -> bool:
        """Restores all that is intact into a new directory, and returns whether that was everything."""
        failed = []

        def attempt(path, work, *arguments):
            try:
                return work(*arguments)
            except Exception as error:
                print(f"cannot restore {os.fsdecode(path)!r}: {error}", file=sys.stderr)
                failed.append(path)

        def create(entry, parent):
            name = entry["name"]
            if name in (b"", b".", b"..") or b"/" in name:
                raise ValueError("the name leads out of its directory")
            path = os.path.join(parent, name)
            if entry["kind"] == DIRECTORY:
                os.mkdir(path, 0o700)
                directories.append((entry, path))
            else:
                self.create(entry, path, links)

        os.mkdir(top, 0o700)
        directories, links = [(root, top)], {}
        for directory, path in directories:
            for entry in attempt(path, self.entries, directory) or []:
                attempt(path + b"/" + entry["name"], create, entry, path)
        # The top stays private until all below it have their permissions.
        for directory, path in reversed(directories):
            attempt(path, finish, directory, path)
        return not failed


FILE, DIRECTORY, SYMLINK = 0, 1, 2
NODE_TYPES = {3: stat.S_IFIFO, 4: stat.S_IFSOCK, 5: stat.S_IFCHR, 6: stat.S_IFBLK}
SETTINGS = b"trusted.quarry.settings"
ACCESS_ACL, DEFAULT_ACL = b"system.posix_acl_access", b"system.posix_acl_default"


def restore_acls(xattrs: dict[bytes, bytes], path: bytes) -> bool:
    """Replaces the ACLs that a new entry has inherited with those in `xattrs`. Returns whether that has worked."""
    for name in (ACCESS_ACL, DEFAULT_ACL):
        try:
            if name in xattrs:
                os.setxattr(path, name, xattrs[name])
            else:
                os.removexattr(path, name)
        except OSError as error:
            if name in xattrs or error.errno not in (errno.ENODATA, errno.ENOTSUP):
                return False
    return True


def restore_xattrs(entry: dict, path: bytes) -> None:
    """Sets the attributes other than ACLs that have a meaning on this machine."""
    prefixes = (b"user.", b"trusted.", b"security.") if os.geteuid() == 0 else (b"user.",)
    for name, value in entry["xattrs"]:
        if name.startswith(prefixes) and not name.startswith((b"user.s3.owner.", b"security.selinux", b"security.evm", SETTINGS)):
            try:
                os.setxattr(path, name, value, follow_symlinks=False)
            except OSError as error:
                warn(f"cannot set {os.fsdecode(name)!r} of {os.fsdecode(path)!r}: {error}")


def finish(entry, path):
    mode, owner = entry["mode"], (entry["uid"], entry["gid"])
    try:
        # This clears capabilities, so it goes first. A user can give her files to her own groups.
        os.chown(path, owner[0] if os.geteuid() == 0 else -1, owner[1], follow_symlinks=False)
    except OSError as error:
        if os.geteuid() == 0:
            warn(f"cannot set the owner of {os.fsdecode(path)!r}: {error}")
    restore_xattrs(entry, path)
    if entry["kind"] == SYMLINK:
        os.utime(path, ns=(entry["mtime"], entry["mtime"]), follow_symlinks=False)
        return
    if (os.stat(path).st_uid, os.stat(path).st_gid) != owner:
        mode &= 0o1777  # it would run as somebody else
    xattrs = dict(entry["xattrs"])
    has_group = os.stat(path).st_gid == entry["gid"]
    if not restore_acls(xattrs if has_group else {}, path) or (ACCESS_ACL in xattrs and not has_group):
        print(f"warning: only the owner has access, because the ACL cannot be restored: {path!r}", file=sys.stderr)
        mode &= 0o7700
    elif not has_group:
        # Either group may have members who are not in the other.
        shared = mode >> 3 & mode & 0o7
        mode = mode & 0o7700 | shared << 3 | shared
    os.chmod(path, mode)
    os.utime(path, ns=(entry["mtime"], entry["mtime"]))


class Backup(NamedTuple):
    """A manifest. Backups sort from the oldest to the newest."""

    snapshot: int
    id: str
    cluster: bytes
    path: bytes
    root: dict
    unread: list[tuple[bytes, bytes]]


def read_backups(repository: Repository, prefix: str) -> list[Backup]:
    """The backups whose ids start with a prefix and that were not forgotten, oldest first."""
    forgotten, backups = set(), []
    for file in objects(repository.path / "garbage", ID):
        try:
            reader = repository.record(f"garbage/{file.name}", file.read_bytes())
            forgotten.update(reader.list(reader.bytes))
        except Exception as error:
            warn(f"ignoring {file}: {error!r}")
    for file in objects(repository.path / "backups", ID):
        if not file.name.startswith(prefix) or file.name.encode() in forgotten:
            continue
        if file.stat().st_size or repository.was_committed(file.name):
            try:
                cluster, path, snapshot, root, unread = repository.record(f"backups/{file.name}", file.read_bytes(), 2).manifest()
            except Exception as error:
                # It may be the one that is meant.
                sys.exit(f"cannot read backup {file.name} (select another with REPOSITORY:ID): {error!r}")
            backups.append(Backup(snapshot, file.name, cluster, path, root, unread))
    return sorted(backups)


def is_one_series(backups: list[Backup]) -> bool:
    """Whether all backups are of one directory, which may have been replaced, renamed or restored into a new cluster."""
    paths: dict[tuple[bytes, bytes], list[Backup]] = {}
    for backup in reversed(backups):
        paths.setdefault((backup.cluster, backup.path), []).append(backup)
    series, *others = paths.values()
    for earlier in others:
        first, last = min(series), earlier[0]
        directories = {(backup.cluster, backup.root["inode"]) for backup in series}
        is_same = len(directories | {(backup.cluster, backup.root["inode"]) for backup in earlier}) == 1
        is_related = (last.cluster, last.root["inode"]) in directories or last.path == first.path
        if not (is_same or is_related and last < first):
            return False
        series += earlier
    return True


def report(backup: Backup) -> bool:
    """Prints what a backup lacks, and returns whether it is whole."""
    lines = [b"%s: %s" % item for item in backup.unread]
    is_whole = all(why == b"filter rule" for _, why in backup.unread)
    for value in [value for name, value in backup.root["xattrs"] if name == SETTINGS][1:2]:
        notes = Reader(value)
        notes.version()
        if notes.number():
            notes.number(), notes.list(notes.bytes), notes.number()
        is_whole &= not notes.number()
        lines += notes.list(notes.bytes)
    for line in lines:
        print(f"warning: the backup lacks something: {os.fsdecode(line)!r}", file=sys.stderr)
    return is_whole


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    source, destination = sys.argv[1:]
    source, prefix = re.fullmatch(r"(.*?)(?::(\d{4,8}|\d{8}-[-0-9a-f]*))?", source, re.DOTALL).groups("")
    repository = Repository(source)
    backups = read_backups(repository, prefix)
    if not backups:
        sys.exit("no such backup")
    if len(backups) > 1 and (prefix or not is_one_series(backups)):
        listed = "".join(f"\n{backup.id}  {os.fsdecode(backup.path)!r}" for backup in backups)
        sys.exit(f"select one of these backups with REPOSITORY:ID{listed}")
    if os.path.lexists(destination):
        sys.exit(f"{destination} exists: name a new directory")
    is_restored = repository.restore(backups[-1].root, os.fsencode(destination))
    is_whole = report(backups[-1])
    sys.exit(1 if not is_restored else 0 if is_whole else 3)


main()
