"""Follows docs/runbooks/lost-site.md, and changes files at the standby in between.

It checks a directory of its own. The workers check theirs when they resume.
"""

import json
from pathlib import Path
from random import Random

from script import quarry, serve

PRIMARY, STANDBY = "root", "standby/client"
SITE = "/tree/site"


def query(user, line):
    return json.loads(quarry(user, f"--json {line}"))


def mirror(target, source, flags=""):
    quarry(target, f"mirror run /tree /tree --from {source}.toml {flags}")


def read_files(top):
    local = Path(f"mount{top}")
    return {str(path.relative_to(local)): path.read_bytes() for path in local.rglob("*") if path.is_file()}


def settings(path):
    policy = query(PRIMARY, f"policy get {path}")
    return {
        "policy": {key: value for key, value in policy.items() if path not in str(value)},
        "quotas": [(one["bytes_limit"], one["files_limit"]) for one in query(PRIMARY, f"quota get {path}")["quotas"]],
        "snapshots": [(one["name"], one["holds"]) for one in query(PRIMARY, f"snapshot list {path}")],
    }


class Failover:
    def __init__(self, seed, shards, erasure):
        self.random = Random(f"failover {seed}")
        self.shard = seed % shards
        self.erasure = erasure
        # Whether the primary has a change that never reaches the standby.
        self.diverges = seed % 2 == 1
        self.files = {}

    def append(self, user, name):
        data = self.random.randbytes(self.random.choice([100, 30_000, 300_000]))
        quarry(user, f"append {SITE}/{name}", data)
        self.files[name] = self.files.get(name, b"") + data

    def change_the_standby(self, user):
        self.append(user, "kept/appended")
        self.append(user, "kept/new")
        quarry(user, f"ln {SITE}/kept/new {SITE}/kept/link")
        self.files["kept/link"] = self.files["kept/new"]
        quarry(user, f"chmod 600 {SITE}/kept/private")
        quarry(user, f"rm {SITE}/kept/deleted")
        del self.files["kept/deleted"]
        quarry(user, f"mv {SITE}/old {SITE}/moved")
        self.files["moved/file"] = self.files.pop("old/file")
        # The failback must then visit the workers' directories too, whose policies the standby has no pool for.
        directories = [entry["path"] for entry in query(STANDBY, "find /tree") if entry["kind"] == "directory"]
        quarry(STANDBY, f"touch {' '.join(directories)}")

    # Requests

    def prepare(self):
        quarry(PRIMARY, f"mkdir --shard {self.shard} {SITE}")
        quarry(PRIMARY, f"chown 2001:2001 {SITE}")
        quarry("anna", f"mkdir {SITE}/kept {SITE}/old")
        for name in ("kept/appended", "kept/private", "kept/deleted", "old/file"):
            self.append("anna", name)
        redundancy = f"redundancy={self.erasure} after=0" if self.erasure else ""
        for path in (f"{SITE}/kept", f"{SITE}/old"):
            quarry(PRIMARY, f"policy set {path} undelete=3h {redundancy}")
            quarry(PRIMARY, f"quota set {path} --bytes 1G --files 1000")
            quarry("anna", f"snapshot create {path} before")
        self.before = {
            new: (settings(f"{SITE}/{old}"), read_files(f"{SITE}/{old}"))
            for old, new in [("kept", "kept"), ("old", "moved")]
        }
        quarry(STANDBY, f"user sync --from {PRIMARY}.toml --remove")

    def fail_over(self):
        if self.diverges:
            quarry("anna", f"put - {SITE}/kept/late", b"late")
        quarry(STANDBY, "mirror promote /tree")
        Path("anna-standby.toml").unlink(missing_ok=True)
        quarry(STANDBY, "user renew anna --out anna-standby.toml")
        self.change_the_standby("anna-standby")

    def fail_back(self):
        mirror(PRIMARY, STANDBY, "--resync")
        self.append("anna-standby", "moved/file")
        mirror(PRIMARY, STANDBY)
        quarry(PRIMARY, f"mirror verify /tree --from {STANDBY}.toml")
        quarry(PRIMARY, f"user sync --from {STANDBY}.toml --remove")
        quarry(PRIMARY, "mirror promote /tree --resume-schedules")
        mirror(STANDBY, PRIMARY, "--resync")

    def check(self):
        found = read_files(SITE)
        wrong = [name for name in found | self.files if found.get(name) != self.files.get(name)]
        assert not wrong, f"these files differ after the failback: {wrong}"
        kept = Path(f"mount{SITE}/kept")
        assert (kept / "link").samefile(kept / "new"), "the hard link is a copy"
        assert (kept / "new").stat().st_uid == 2001, "the new file has another owner"
        assert (kept / "private").stat().st_mode & 0o777 == 0o600, "the private file is readable"
        for name, (expected, files) in self.before.items():
            found = settings(f"{SITE}/{name}")
            assert found == expected, f"{name} had {expected}, and has {found}"
            assert read_files(f"{SITE}/{name}/.snapshot/before") == files, f"the snapshot of {name} has changed"

        diverged = [one["name"] for one in query(PRIMARY, "snapshot list /tree") if one["name"].startswith("diverged-")]
        if self.diverges:
            [name] = diverged
            assert quarry(PRIMARY, f"cat /tree/.snapshot/{name}/site/kept/late") == b"late"
        for name in diverged:
            quarry(PRIMARY, f"snapshot delete /tree {name}")
        quarry(PRIMARY, f"rm -r --snapshots {SITE}")


if __name__ == "__main__":
    serve(Failover)
