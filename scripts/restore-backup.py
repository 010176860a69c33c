#!/usr/bin/env python3
"""Restores a backup without quarry: all that it knows stands in docs/internals/formats.md, "A backup repository".

    pip install zstandard blake3 cryptography argon2-cffi
    scripts/restore-backup.py REPOSITORY DEST        # a local directory (copy it there first); its newest backup; a new directory

QUARRY_BACKUP_PASSWORD has the password, if there is one. Files, directories, links, modes, times and attributes of users come back, and owners
if root does it.
"""
import os
import struct
import sys
import tomllib
from pathlib import Path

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


class Repository:
    def __init__(self, path):
        self.path, self.keys, self.places = Path(path), None, {}
        text = (self.path / "repository.toml").read_text()
        check, rest = text.split("\n", 1)
        assert check == f'check = "{blake3.blake3(rest.encode()).hexdigest()}"', "repository.toml is damaged: take its copy"
        encryption = tomllib.loads(rest).get("encryption")
        if encryption:
            from argon2.low_level import Type, hash_secret_raw

            password, salt = os.environb[b"QUARRY_BACKUP_PASSWORD"], bytes.fromhex(encryption["salt"])
            passes, memory = encryption["passes"], encryption["memory_kib"]
            key = hash_secret_raw(password, salt, passes, memory, 1, 32, Type.ID, 0x13)
            secret = opened(key, "repository", bytes.fromhex(encryption["secret"]))
            contexts = "quarry 2026 backup sealing", "quarry 2026 backup names of blobs"
            self.keys = [blake3.blake3(secret, derive_key_context=context).digest() for context in contexts]
        for pack in sorted((self.path / "packs").iterdir()):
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
        os.mkdir(path)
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


def finish(entry, path):
    for name, value in entry["xattrs"]:
        if name.startswith(b"user."):
            os.setxattr(path, name, value)
    mode, owner = entry["mode"], (entry["uid"], entry["gid"])
    if os.geteuid() == 0:
        os.chown(path, *owner)
    elif (os.stat(path).st_uid, os.stat(path).st_gid) != owner:
        mode &= 0o1777  # it would run as somebody else
    os.chmod(path, mode)
    os.utime(path, ns=(entry["mtime"], entry["mtime"]))


def main():
    source, destination = sys.argv[1:]
    repository = Repository(source)
    # Backups that were forgotten just now are still there.
    newest = max(path for path in (repository.path / "backups").iterdir() if path.stat().st_size)
    manifest = repository.record(f"backups/{newest.name}", newest.read_bytes(), 2)
    manifest.take(16), manifest.bytes(), manifest.number(), manifest.bytes(), manifest.signed(), manifest.signed()
    repository.restore(manifest.entry(), os.fsencode(destination), {})


main()
