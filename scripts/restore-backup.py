#!/usr/bin/env python3
"""Restores a backup without quarry: all that it knows stands in docs/internals/formats.md, "A backup repository".

    pip install zstandard blake3 cryptography argon2-cffi
    scripts/restore-backup.py REPOSITORY DEST        # a local directory (copy it there first); its newest backup; a new directory
    scripts/restore-backup.py REPOSITORY:ID DEST     # another backup

QUARRY_BACKUP_PASSWORD has the password, if there is one. Files, directories, links, modes, ACLs, times and attributes of users come back, and
owners if root does it. The exit code is 3 if the backup is incomplete.
"""
import errno
import os
import re
import struct
import sys
import tomllib
import unicodedata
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


class Repository:
    def __init__(self, path):
        self.path, self.keys, self.places = Path(path), None, {}
        text = (self.path / "repository.toml").read_text()
        check, rest = text.split("\n", 1)
        assert check == f'check = "{blake3.blake3(rest.encode()).hexdigest()}"', "repository.toml is damaged: take its copy"
        encryption = tomllib.loads(rest).get("encryption")
        if encryption:
            from argon2.low_level import Type, hash_secret_raw
            from cryptography.exceptions import InvalidTag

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
        for pack in sorted(self.path.glob("packs/*")):
            data = pack.read_bytes()
            assert blake3.blake3(data).hexdigest() == pack.name, f"{pack} is damaged"
            (length,) = struct.unpack("<I", data[-4:])
            at = 24
            for blob, size, stored in self.record("pack", data[-4 - length : -4]).list(self.slot):
                self.places[blob] = pack, at, stored, size
                at += stored

    def slot(self):
        return self.reader.take(32), self.reader.number(), self.reader.number()

    def unsealed(self, purpose, data):
        return opened(self.keys[0], purpose, data) if self.keys else data

    def record(self, purpose, data, newest=1):
        self.reader = Reader(zstandard.decompress(self.unsealed(purpose, data)))
        self.reader.version(newest)
        return self.reader

    def blob(self, name):
        pack, at, stored, size = self.places[name]
        with pack.open("rb") as file:
            file.seek(at)
            data = self.unsealed("blob", file.read(stored))
        data = data if len(data) == size else zstandard.decompress(data, max_output_size=size)
        hashed = blake3.blake3(data, key=self.keys[1]) if self.keys else blake3.blake3(data)
        assert hashed.digest() == name, "a blob is damaged"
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

    def restore(self, directory, path, files):
        os.mkdir(path, 0o700)
        reader = Reader(b"".join(self.pieces(directory["contents"])))
        while reader.at < len(reader.data):
            reader.version()
            entry = reader.entry()
            name = entry["name"]
            assert name not in (b"", b".", b"..") and b"/" not in name, f"{name!r} leads out of {path!r}"
            place = os.path.join(path, name)
            if entry["kind"] == 1:
                self.restore(entry, place, files)
            elif entry["kind"] == 2:
                os.symlink(entry["target"], place)
            elif entry["kind"] != 0:
                print(f"left out: {place!r}", file=sys.stderr)
            elif entry["inode"] in files:
                os.link(files[entry["inode"]], place)
            else:
                if entry["linked"]:
                    files[entry["inode"]] = place
                with open(place, "xb") as file:
                    for piece in self.pieces(entry["contents"]):
                        file.seek(piece, 1) if isinstance(piece, int) else file.write(piece)
                    file.truncate(entry["len"])
                finish(entry, place)
        finish(directory, path)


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


def finish(entry, path):
    for name, value in entry["xattrs"]:
        if name.startswith(b"user."):
            os.setxattr(path, name, value)
    mode, owner = entry["mode"], (entry["uid"], entry["gid"])
    if os.geteuid() == 0:
        os.chown(path, *owner)
    elif (os.stat(path).st_uid, os.stat(path).st_gid) != owner:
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
    for file in repository.path.glob("garbage/*"):
        try:
            reader = repository.record(f"garbage/{file.name}", file.read_bytes())
            forgotten.update(reader.list(reader.bytes))
        except Exception as error:
            print(f"ignoring {file}: {error!r}", file=sys.stderr)
    for file in repository.path.glob(f"backups/{prefix}*"):
        if re.fullmatch(r"\d{8}-\d{6}-[0-9a-f]{8}", file.name) and file.stat().st_size and file.name.encode() not in forgotten:
            reader = repository.record(f"backups/{file.name}", file.read_bytes(), 2)
            cluster, path, snapshot = reader.take(16), reader.bytes(), reader.number()
            reader.bytes(), reader.signed(), reader.signed()
            root, _ = reader.entry(), reader.number()
            unread = [(reader.bytes(), reader.bytes()) for _ in range(reader.number())]
            backups.append(Backup(snapshot, file.name, cluster, path, root, unread))
    return sorted(backups)


def is_one_series(backups: list[Backup]) -> bool:
    """Whether all backups are of one directory, which may have been replaced or renamed."""
    paths: dict[bytes, list[Backup]] = {}
    for backup in reversed(backups):
        paths.setdefault(backup.path, []).append(backup)
    series, *others = paths.values()
    for earlier in others:
        inodes = {backup.root["inode"] for backup in series}
        is_same = len(inodes | {backup.root["inode"] for backup in earlier}) == 1
        if not (is_same or earlier[0].root["inode"] in inodes and earlier[0] < min(series)):
            return False
        series += earlier
    return len({backup.cluster for backup in backups}) == 1


def report(backup: Backup) -> bool:
    """Prints what a backup lacks, and returns whether it is whole."""
    lines = [b"%s: %s" % item for item in backup.unread]
    is_whole = all(why == b"filter rule" for _, why in backup.unread)
    for value in [value for name, value in backup.root["xattrs"] if name == b"trusted.quarry.settings"][1:2]:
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
    repository.restore(backups[-1].root, os.fsencode(destination), {})
    sys.exit(0 if report(backups[-1]) else 3)


main()
