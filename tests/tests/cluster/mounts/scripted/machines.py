"""The identities of client machines."""

import errno
import json
import os
import subprocess
from pathlib import Path

from rig import QUARRY, mountpoint, quarry, refused, run, until


def admin(*lines):
    for line in lines:
        quarry(*line.split(), input=b"text\n")


def enrol(name, rights):
    quarry("machine", "join", quarry("machine", "add", name, *rights.split()), "--out", f"{name}.toml")


def succeeds(name, line):
    done = subprocess.run([QUARRY, "--cluster", f"{name}.toml", *line.split()], input=b"x", capture_output=True, check=False)
    assert done.returncode in (0, 1), done
    return done.returncode == 0


def a_machine_reaches_only_its_directories():
    admin("mkdir -m 711 /site", "mkdir -m 777 --shard 1 /site/lab", "mkdir -m 777 --shard 2 /site/lab/far")
    admin("mkdir -m 777 /other", "put - /other/file", "put - /site/lab/far/public", "put - /site/lab/secret")
    admin("chmod 666 /other/file", "chmod 600 /site/lab/secret", "ln -s /other/file /site/lab/link")
    admin("snapshot create / whole")
    enrol("plain", "/site/lab")
    enrol("rooted", "/site/lab --root")
    enrol("reader", "/site/lab --root --read-only")
    for line in ["cat /site/lab/far/public", "cat /.snapshot/whole/site/lab/far/public", "ls -l /site/lab", "whoami"]:
        assert all(succeeds(name, line) for name in ("plain", "rooted", "reader")), line
    for line, expected in {
        "put - /site/lab/far/NAME": [True, True, False],
        "mkdir -p /site/lab/a/NAME": [True, True, False],
        "cp /.snapshot/whole/site/lab/far/public /site/lab/far/copy-NAME": [True, True, False],
        "cat /site/lab/secret": [False, True, True],
        "chown 7 /site/lab/secret": [False, True, False],
    }.items():
        assert [succeeds(name, line.replace("NAME", name)) for name in ("plain", "rooted", "reader")] == expected, line
    for line in [
        *["ls /", "ls /site", "stat /other", "stat /missing", "du /", "du --by-owner /", "watch / --list"],
        *["cat /other/file", "cat /site/lab/link", "cat /site/lab/../../other/file", "cat /.snapshot/whole/other/file"],
        *["put - /other/new", "mkdir /site/new", "chmod 777 /site", "rm /other/file", "mv /site/lab /site/moved"],
        *["mv /site/lab/secret /other", "ln /other/file /site/lab/taken", "snapshot create / more", "schedule list /"],
        *["user add eve", "user renew root", "machine add more /", "machine token rooted", "cluster join-token", "top"],
        *["metaserver add 127.0.0.1:9 --out new", "user key add root", "fsck", "quota list", "mirror status"],
    ]:
        assert not succeeds("rooted", line), line
    watch = ("--cluster", "plain.toml", "watch", "/site/lab/a/plain", "--cursor", "c", "--once")
    admin("put - /site/lab/a/plain/old")
    quarry(*watch)
    # The cursor's snapshot does not hold the directories above it.
    admin("rm /site/lab/a/plain/old", "mkdir /site/lab/a/later")
    assert quarry(*watch).endswith(b" old\n")
    assert "already exists" in refused("user", "add", "plain")
    admin("machine set rooted /other")
    assert succeeds("rooted", "cat /other/file") and not succeeds("rooted", "ls /site/lab")


def a_machines_token_and_key_can_end():
    replaced = quarry("machine", "add", "lab", "/home")
    token = quarry("machine", "token", "lab")
    assert "replaced" in refused("machine", "join", replaced, "--out", "lab.toml")
    assert "for a server" in refused("machine", "join", quarry("cluster", "join-token"), "--out", "lab.toml")
    assert "for a machine" in refused("dataserver", "run", "--join", token, "--disk", "disk", "--listen", "127.0.0.1:0")
    quarry("machine", "join", "-", "--out", "lab.toml", input=b"\xef\xbb\xbf" + token.replace(b"\n", b"\r\n"))
    assert "already used" in refused("machine", "join", token, "--out", "again.toml")
    assert succeeds("lab", "ls /home")
    admin("machine revoke lab")
    assert not succeeds("lab", "ls /home")
    quarry("machine", "join", quarry("machine", "token", "lab"), "--out", "again.toml")
    assert succeeds("again", "ls /home") and not succeeds("lab", "ls /home")
    assert [one["dirs"] for one in json.loads(quarry("machine", "list", "--json"))] == [["/home"]]
    admin("machine remove lab")
    assert not succeeds("again", "ls /home")


def shell(uid, script, place):
    # The scratch directory is closed to other users.
    done = subprocess.run(["sh", "-ec", script], cwd=place, user=uid, group=uid, extra_groups=[], capture_output=True, check=False)
    return done.stdout.decode() if done.returncode == 0 else done.stderr.decode()


def a_machines_mount_serves_users_and_squashes_root():
    admin("user add anna --uid 2001 --quota 10M", "user add boss --uid 2002 --admin", "user add bert --uid 2003")
    admin("put - /home/boss/key", "chown boss /home/boss/key")
    enrol("lab", "/home")
    home, key = mountpoint("home"), Path("lab.toml").absolute()
    assert "outside the directories" in refused("--cluster", key, "mount", home)
    # As autofs passes them.
    quarry("mount", "--source", f"{key}//home", "-o", 'allow_other,context="system_u:object_r:nfs_t:s0:c1,c2"', home)
    work = "cd -P anna; mkdir d; echo 1 >d/f; echo 2 >>d/f; ln d/f g; chmod 400 g; mv g h; flock h cat h; rm -r d"
    assert shell(2001, work, home) == "1\n2\n"
    kept = "cd -P anna; mkdir t; exec 3>t/f 4<t/f; rm -r t; echo kept >&3; exec 3>&-; cat <&4; echo open >open"
    assert shell(2001, kept, home) == "kept\n"
    assert json.loads(quarry("stat", "--json", "/home/anna/h"))[0]["uid"] == 2001
    assert shell(2001, "stat -f -c %bx%S anna anna/h", home).split() == ["2560x4096"] * 2
    admin("snapshot create /home before")
    assert shell(2001, "cat .snapshot/before/anna/open", home) == "open\n"
    for uid in (0, 2002, 2003):
        for script in ["cat anna/open", "cat .snapshot/before/anna/open", "ls anna", "cat boss/key", "touch new"]:
            assert "Permission denied" in shell(uid, script, home), (uid, script)
    admin("machine set lab /home --read-only")
    assert "Read-only" in shell(2001, "echo more >>anna/open", home)
    admin("machine revoke lab")

    def is_refused():
        try:
            os.listdir(home)
        except OSError as error:
            return error.errno != errno.ENOENT
        return False

    until(is_refused)


def a_machine_does_what_its_flags_promise():
    admin("mkdir /site /site/hidden", "mkdir --shard 1 /site/a", "mkdir --shard 2 /site/b", "put - /site/a/file")
    admin("user add anna --uid 2001", "chown -R anna /site/a", "chmod 700 /site/a")
    enrol("rooted", "/site/a /site/b --root")
    enrol("reader", "/site/a --root --read-only")
    for line in [
        *["snapshot create /site/a s", "rm /site/a/file", "undelete purge /site/a", "snapshot restore /site/a --at s --yes"],
        *["policy set /site/a undelete=2d", "policy get /site/a", "schedule add /site/a --every 1d"],
    ]:
        quarry("--cluster", "rooted.toml", *line.split())
    for line in ["backup init repo", "backup create /site/a repo", "watch /site/a --cursor c --once --existing"]:
        quarry("--cluster", "reader.toml", *line.split())
    for line in ["snapshot create /site/a t", "snapshot delete /site/a s", "policy set /site/a undelete=0"]:
        assert not succeeds("reader", line), line
    quarry("--cluster", "rooted.toml", "mount", "--subdir", "/site", site := mountpoint("site"))
    assert sorted(os.listdir(site)) == ["a", "b"] and (site / "a/file").read_text() == "text\n"
    assert not os.path.exists(site / "hidden") and not succeeds("rooted", "mkdir /site/c")


def a_rollback_grants_no_other_directory():
    admin("mkdir -p /site/a /site/b", "put - /site/a/of-a", "put - /site/b/of-b", "snapshot create /site s")
    admin("mv /site/a /archive", "mv /site/b /site/a")
    enrol("lab", "/site/a --root")
    admin("snapshot restore /site --at s --yes", "cat /site/a/of-a /site/b/of-b")
    assert not succeeds("lab", "cat /site/a/of-a")


run(globals())
