"""Every copier, as an admin and as a user, on first copies and updates, interrupted or not.

One tree has a file and a directory for each row of ROWS. A copy is judged by who can open its entries through a mount,
or get them from S3 without a key. The test needs root, and a cluster of processes with two shards and one dataserver.
"""

import ctypes
import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from harness import DEADLINE, ROOT, Bucket, Gateway, Key, run, send, wait_until

# The ordinary user who copies is in the first two groups.
USER, OWNER, GRANTEE, DENIED = 2001, 2002, 2003, 2004
USERS_GROUP, STAFF, FOREIGN = 3001, 3002, 3003
READERS = {
    "user": (USER, USERS_GROUP),
    "owner": (OWNER, OWNER),
    "grantee": (GRANTEE, GRANTEE),
    "denied": (DENIED, DENIED),
    "user's group": (2005, USERS_GROUP),
    "admin's group": (2006, 0),
    "staff": (2007, STAFF),
    "foreign group": (2008, FOREIGN),
    "other": (2009, 2009),
}
ANONYMOUS = "anonymous"


@dataclass(frozen=True)
class Access:
    # As for setfacl, without the owner's entry.
    acl: str
    group: int = STAFF
    owner: int = USER


OPEN, GROUP, PRIVATE = "g::rX,o::rX", "g::rX,o::-", "g::-,o::-"
GRANTED, BARRED = f"{PRIVATE},u:{GRANTEE}:rX", f"{OPEN},u:{DENIED}:-"

# The access at the first copy, and at the update. Only an admin can keep that of a row named foreign.
ROWS = {
    "closed": (Access(OPEN), Access(PRIVATE)),
    "regrouped": (Access(GROUP, USERS_GROUP), Access(GRANTED)),
    "revoked": (Access(f"{GRANTED},u:{DENIED}:rX"), Access(GRANTED)),
    "stripped": (Access(GRANTED), Access(GROUP)),
    "barred": (Access(GROUP), Access(BARRED)),
    "foreign-group": (Access(GROUP, FOREIGN), Access("g::-,o::rX", FOREIGN)),
    "foreign-owner": (Access(BARRED, FOREIGN, OWNER), Access(f"{GROUP},u:{USER}:rX", FOREIGN, OWNER)),
}

SOURCE = f"{ROOT}/source"
COPIERS = {
    "put": "put -a {local}/. {target}",
    "cp": "cp -aT {source} {target}",
    "sync": "sync quarry://{source} quarry://{target}",
    "sync-up": "sync -a {local} quarry://{target}",
    "snapshot": "snapshot restore {source} --at v{version} --to {target}",
    "in-place": "snapshot restore {target} --at v{version}",
    "backup": "backup restore {repository} quarry://{target}",
    "mirror": "mirror run {source} {target} --from {primary}",
    # These keep no owners or ACLs, so their copies may have fewer readers.
    "plain-put": "put -r {local}/. {target}",
    "plain-cp": "cp -rT {source} {target}",
}

# One refuses an existing directory, and the other leaves the access to existing entries as it is.
WITHOUT_UPDATES = ("snapshot", "plain-cp")

# One file grows by this size in each version. It needs a dataserver and exceeds the quota, unlike the others.
BALLAST = 100_000

LIBC = ctypes.CDLL(None)


@dataclass(frozen=True)
class Seen:
    # A file's first line, which has its path in the source and the version that wrote it, or a directory's path.
    label: str
    readers: frozenset[str]


View = dict[str, Seen]


def can_open(path: str, top: int, uid: int, gid: int) -> bool:
    LIBC.setfsgid(gid)
    LIBC.setfsuid(uid)
    try:
        os.close(os.open(path, os.O_RDONLY, dir_fd=top))
    except PermissionError:
        return False
    finally:
        LIBC.setfsuid(0)
        LIBC.setfsgid(0)
    return True


class Site:
    """A cluster with the user, a mount and a gateway."""

    def __init__(self, admin: Path, scratch: Path, cleanup: ExitStack) -> None:
        self.client_files = {"admin": admin, "user": scratch / "user.toml"}
        (mount := scratch / "mount").mkdir(parents=True)
        self.run(f"user add copier --uid {USER} --gid {USERS_GROUP} --gid {STAFF} --out {scratch}/user.toml")
        self.run(f"mkdir -p {ROOT}")
        self.run(f"mount --allow-other --subdir {ROOT} {mount}")
        cleanup.callback(self.run, f"umount --force {mount}")
        mount.chmod(0o777)
        self.mount, self.top = mount, os.open(mount, os.O_PATH)
        cleanup.callback(os.close, self.top)
        key = json.loads(self.run("user key add copier --json"))
        self.gateway = Gateway(admin)
        cleanup.callback(self.gateway.kill)
        self.s3 = self.gateway.client(Key(key["access_key"], key["secret_key"]))

    def run(self, words: str) -> bytes:
        return run("quarry", "--cluster", self.client_files["admin"], *words.split())

    def add_bucket(self, name: str, shard: int) -> None:
        """The bucket gets a lifecycle rule that is named after it."""
        self.run(f"mkdir --shard {shard} {ROOT}/{name}")
        os.chown(self.mount / name, USER, USERS_GROUP)
        rule = {"ID": name, "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 30}}
        self.s3.put_bucket_lifecycle_configuration(Bucket=name, LifecycleConfiguration={"Rules": [rule]})

    def settings(self, bucket: str) -> tuple[str, bool]:
        """The name of a bucket's lifecycle rule, and whether its ACL is public."""
        [rule] = self.s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"]
        return rule["ID"], len(self.s3.get_bucket_acl(Bucket=bucket)["Grants"]) > 1

    def readers(self, path: str) -> frozenset[str]:
        readers = {name for name, ids in READERS.items() if can_open(path, self.top, *ids)}
        if "/object-" in path:
            status, body = send("GET", f"{self.gateway.url}/{path}")
            assert status in (200, 403), body
            readers |= {ANONYMOUS} if status == 200 else set()
        return frozenset(readers)

    def view(self, bucket: str) -> View:
        """The entries of a bucket, including temporary ones."""
        view = {}
        for path in (self.mount / bucket).rglob("*"):
            key = str(path.relative_to(self.mount / bucket))
            # A snapshot is restored under its directory's name.
            original = key.removeprefix("source/")
            # The last request of a killed copier may still replace or rename the entry.
            with suppress(FileNotFoundError):
                inode = path.stat().st_ino
                label = path.read_text().partition("\n")[0] if path.is_file() else original
                readers = self.readers(f"{bucket}/{key}")
                if path.stat().st_ino == inode:
                    view[original] = Seen(label, readers)
        return view

    @contextmanager
    def nearly_full(self) -> Iterator[None]:
        [usage] = json.loads(self.run(f"du -s --json {ROOT}"))
        self.run(f"quota set {ROOT} --bytes {usage['bytes'] + BALLAST // 2}")
        yield
        self.run(f"quota remove {ROOT}")


def write_source(site: Site, version: int) -> None:
    """The update changes all access, adds a file to each directory, and rewrites some files."""
    top, bucket = site.mount / "source", Bucket(site.s3, "source")

    def write(key: str, padding: int = 0) -> None:
        (top / key).write_text(f"{key} {version}\n{'x' * padding}")
        os.chown(top / key, USER, STAFF)

    for row, versions in ROWS.items():
        (top / f"{row}-dir").mkdir(exist_ok=True)
        write(f"{row}-dir/{version}")
        if version == 0 or row in ("regrouped", "foreign-owner"):
            write(f"{row}-file")
        access, paths = versions[version], [top / f"{row}-dir", top / f"{row}-file"]
        for path in paths:
            os.chown(path, access.owner, access.group)
        run("setfacl", "--set", f"u::rwX,{access.acl}", *paths)
    write("stripped-dir/ballast", BALLAST * (version + 1))
    bucket.put(f"object-{version}", f"object-{version} {version}\n".encode(), ACL="public-read")
    if version == 0:
        bucket.put_bucket_acl(ACL="public-read")
    else:
        bucket.put_object_acl(Key="object-0", ACL="authenticated-read")


@dataclass
class Copy:
    """One copier's bucket."""

    site: Site
    copier: str
    role: str
    bucket: str

    def prepare_snapshot(self, version: int) -> None:
        """Gives the bucket a snapshot that equals the source, and leaves its contents as they are."""
        target = f"{ROOT}/{self.bucket}"
        self.site.run(f"snapshot create {target} before-{version}")
        self.site.run(f"sync -a quarry://{SOURCE} quarry://{target}")
        self.site.run(f"snapshot create {target} v{version}")
        self.site.run(f"snapshot restore {target} --at before-{version} --reopen")

    def start(self, places: dict[str, object]) -> subprocess.Popen[str]:
        words = COPIERS[self.copier].format(target=f"{ROOT}/{self.bucket}", **places).split()
        command = ["quarry", "--cluster", self.site.client_files[self.role], *words]
        return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)

    def leaks(self, view: View, sources: list[View]) -> Iterator[str]:
        """Contents may have only the readers that their file has had since they were written, in one of these sources."""
        for key, seen in view.items():
            path = seen.label.partition(" ")[0]
            originals = [one[path].readers for one in sources if path in one and one[path].label >= seen.label]
            allowed = set().union(*originals) - (set() if self.copier == "mirror" else {ANONYMOUS})
            # Temporary directories and empty files have no original.
            if originals and seen.readers - allowed:
                yield f"{key} is open to {sorted(seen.readers - allowed)}"

    def faults_when_complete(self, sources: list[View], code: int, said: str) -> Iterator[str]:
        view, source, is_mirror = self.site.view(self.bucket), sources[-1], self.copier == "mirror"
        stale = {key for key in view.keys() & source.keys() if view[key].label != source[key].label}
        # A backup's restore replaces no file, and fails because of those that differ.
        if code != bool(stale) or (stale and self.copier != "backup") or source.keys() - view.keys():
            yield f"exit code {code}, stale {stale}, missing {source.keys() - view.keys()}: {said}"
        yield from self.leaks({key: seen for key, seen in view.items() if key in source.keys() - stale}, [source])
        yield from self.leaks({key: seen for key, seen in view.items() if key not in source.keys() - stale}, sources)
        for key in sorted(view.keys() & source.keys() - stale):
            lost = source[key].readers - view[key].readers - (set() if is_mirror else {ANONYMOUS})
            # Only the first few warnings of a kind name their files.
            needs_admin = self.role == "user" and ("foreign" in key or self.copier == "sync-up")
            subject = "group|owner" if needs_admin else key.split("/")[0]
            if lost and "plain" not in self.copier and not re.search(subject, said):
                yield f"{key} is closed to {sorted(lost)} without a warning"
        if (found := self.site.settings(self.bucket)) != ("source" if is_mirror else self.bucket, is_mirror):
            yield f"the bucket's lifecycle rule and public ACL are {found}"
        # The others do not read the source's bucket, or keep its settings.
        if self.copier in ("cp", "sync", "snapshot", "backup") and not ("lifecycle" in said and "public" in said):
            yield "no warning says that the S3 settings were left behind"


class Table:
    def __init__(self, scratch: Path, cleanup: ExitStack) -> None:
        admin, standby = Path(os.environ["QUARRY_CLUSTER"]), scratch / "standby-cluster"
        run("quarry", "dev", "--dir", standby, "--dataservers", "1", "--no-dashboard", "--detach")
        cleanup.callback(run, "quarry", "dev", "stop", "--dir", standby)
        self.primary = Site(admin, scratch / "primary", cleanup)
        self.standby = Site(standby / "client.toml", scratch / "standby", cleanup)
        self.local, self.repository = scratch / "local", scratch / "repository"
        self.places = {"source": SOURCE, "primary": admin, "local": self.local, "repository": self.repository}
        self.primary.add_bucket("source", 0)
        self.primary.run(f"backup init {self.repository}")
        self.sources: list[View] = []
        self.faults: list[str] = []

    def copies(self, suffix: str, shard: int) -> list[Copy]:
        copies = [Copy(self.standby, "mirror", "admin", f"mirror-{suffix}")]
        for copier in sorted(COPIERS.keys() - {"mirror"}):
            for role in ("admin", "user"):
                copies.append(Copy(self.primary, copier, role, f"{copier}-{role}-{suffix}"))
                self.primary.add_bucket(copies[-1].bucket, shard)
        # No copy may keep what it inherits from its destination.
        run("setfacl", "-m", f"d:u:{DENIED}:rx", *(self.primary.mount / copy.bucket for copy in copies[1:]))
        return copies

    def next_version(self) -> None:
        version = self.places["version"] = len(self.sources)
        write_source(self.primary, version)
        self.sources.append(self.primary.view("source"))
        assert ANONYMOUS in self.sources[-1][f"object-{version}"].readers
        assert self.sources[-1]["revoked-file"].readers - {"denied"} == {"user", "grantee"}
        self.primary.run(f"snapshot create {SOURCE} v{version}")
        self.primary.run(f"backup create --at v{version} {SOURCE} {self.repository}")
        if version:
            shutil.rmtree(self.local)
        run("cp", "-a", self.primary.mount / "source", self.local)

    def note(self, copy: Copy, stage: str, faults: Iterator[str]) -> None:
        kind = "update" if len(self.sources) > 1 else "first copy"
        self.faults += [f"{copy.bucket}, {kind}, {stage}: {fault}" for fault in faults]

    def complete(self, copies: list[Copy]) -> None:
        for copy, process in [(copy, copy.start(self.places)) for copy in copies]:
            said = process.communicate(timeout=DEADLINE)[1]
            self.note(copy, "complete", copy.faults_when_complete(self.sources, process.returncode, said))

    def kill_midway(self, copies: list[Copy]) -> None:
        """No copier can finish while the dataserver is paused. They are killed once they make no more changes."""

        def entries() -> list[bytes]:
            return [site.run(f"find --json {ROOT}") for site in (self.primary, self.standby)]

        def have_stalled() -> bool:
            time.sleep(0.3)
            states.append(entries())
            return states[0] != states[-1] == states[-2]

        states, cluster = [entries()], self.primary.client_files["admin"].parent
        self.primary.run(f"dev pause --dir {cluster} data-1")
        processes = [copy.start(self.places) for copy in copies]
        try:
            wait_until("the copiers to stall", have_stalled)
        finally:
            for process in processes:
                process.kill()
            self.primary.run(f"dev resume --dir {cluster} data-1")
        self.judge_interrupted(copies, processes, "killed")

    def exceed_a_quota(self, copies: list[Copy]) -> None:
        with self.primary.nearly_full(), self.standby.nearly_full():
            self.judge_interrupted(copies, [copy.start(self.places) for copy in copies], "over quota")

    def judge_interrupted(self, copies: list[Copy], processes: list[subprocess.Popen[str]], stage: str) -> None:
        for copy, process in zip(copies, processes, strict=True):
            said = process.communicate(timeout=DEADLINE)[1]
            assert process.returncode, f"{copy.bucket} was not {stage}: {said}"
            self.note(copy, stage, copy.leaks(copy.site.view(copy.bucket), self.sources))


def test_no_copy_has_a_reader_that_its_source_lacks(tmp_path: Path) -> None:
    os.umask(0o022)
    os.setgroups([])
    with ExitStack() as cleanup:
        table = Table(tmp_path, cleanup)
        # Into another shard, all copiers move data, except that a snapshot is restored in its own shard.
        whole, interrupted = (table.copies("whole", shard=0), table.copies("interrupted", shard=1))
        for version in (0, 1):
            table.next_version()
            for copy in whole + interrupted:
                if copy.copier == "in-place":
                    copy.prepare_snapshot(version)
            table.kill_midway([copy for copy in interrupted if copy.copier not in ("snapshot", "in-place")])
            table.exceed_a_quota(interrupted)
            table.complete(whole + interrupted)
            for copies in (whole, interrupted):
                copies[:] = [copy for copy in copies if copy.copier not in WITHOUT_UPDATES]
        refused = Copy(table.standby, "mirror", "user", "mirror-user").start(table.places)
        assert "admin" in refused.communicate(timeout=DEADLINE)[1] and not table.standby.view("mirror-user")
    assert not table.faults, "\n".join(table.faults)
