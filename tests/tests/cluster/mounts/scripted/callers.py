"""Compares the access of each kind of caller through each interface with one model."""

import itertools
import json
import subprocess

from rig import QUARRY, cleanup, mountpoint, quarry, run, until

NOBODY, TEAM = 65534, 3000
# `boss` is an admin in the team, `gone` a removed member, and `local` exists only on the machines.
USERS = {"root": 0, "anna": 2001, "boss": 2002, "gone": 2003, "carl": 2004, "local": 2005}
GROUPS = {uid: {uid} if name in ("root", "carl") else {uid, TEAM} for name, uid in USERS.items()}
FILES = {
    f"{uid}-{gid}-{mode:o}": (uid, gid, mode)
    for uid, gid, mode in itertools.product([0, 2001, 2002, 2003], [0, 2002, TEAM], [0o600, 0o060, 0o006, 0o644])
}
SIGNED = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
MACHINES = {"plain": "", "rooted": "--root", "reader": "--root --read-only"}


def allowed(name, machine, bit):
    """The model. `machine` is None for a user's own key."""
    uid, gids = USERS[name], GROUPS[USERS[name]]
    if machine is None and name == "gone" or machine == "reader" and bit == 2:
        return set()
    if name == "boss" and machine is None or name == "root" and machine != "plain":
        return set(FILES)
    if machine == "plain" and name in ("root", "boss", "gone"):
        uid, gids = NOBODY, {NOBODY}
    return permitted(uid, gids, bit)


def permitted(uid, gids, bit):
    return {
        file
        for file, (owner, group, mode) in FILES.items()
        if mode >> (6 if owner == uid else 3 if group in gids else 0) & bit
    }


def admin(*lines):
    for line in lines:
        quarry(*line.split())


def execute(uid, *words, **more):
    ids = {"user": uid, "group": uid, "extra_groups": list(GROUPS[uid])}
    return subprocess.run(words, capture_output=True, text=True, check=False, **ids, **more)


def through_command(key):
    paths, before = [f"/site/{name}" for name in FILES], sizes()
    read = execute(0, QUARRY, "--cluster", key, "cat", *paths).stdout.split()
    execute(0, QUARRY, "--cluster", key, "truncate", "-s", "+1", *paths)
    return {name.strip("\0") for name in read} - {""}, {name for name, size in sizes().items() if size != before[name]}


def sizes():
    listed = json.loads(quarry("stat", "--json", *(f"/site/{name}" for name in FILES)))
    return dict(zip(FILES, (one["size"] for one in listed), strict=True))


def through_mount(uid, place):
    read = execute(uid, "/bin/cat", *FILES, cwd=place).stdout.split()
    script = 'for file; do echo | /bin/dd of="$file" oflag=append conv=notrunc && echo "$file"; done'
    written = execute(uid, "/bin/sh", "-c", script, "sh", *FILES, cwd=place).stdout.split()
    return {name.strip("\0") for name in read} - {""}, set(written)


def through_s3(key):
    urls = [f"http://127.0.0.1:9411/site/{name}" for name in FILES]
    read = execute(0, "/usr/bin/curl", "-sf", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", key, *SIGNED, *urls).stdout
    return {name.strip("\0") for name in read.split()} - {""}


def every_caller_gets_the_access_of_the_model():
    gateway = cleanup.enter_context(subprocess.Popen([QUARRY, "gateway", "s3", "--listen", "127.0.0.1:9411"]))
    cleanup.callback(gateway.terminate)
    admin("mkdir --shard 1 /site", f"group add team --gid {TEAM}")
    known, keys = ["anna", "boss", "gone", "carl"], {}
    for name in known:
        admin(f"user add {name} --uid {USERS[name]} --out {name}.toml" + " --admin" * (name == "boss"))
        keys[name] = ":".join(line.partition("=")[2] for line in quarry("user", "key", "add", name, text=True).split())
    for name, (uid, gid, mode) in FILES.items():
        quarry("put", "-", f"/site/{name}", input=f" {name} ".encode())
        admin(f"chown {uid}:{gid} /site/{name}", f"chmod {mode:o} /site/{name}")
    for name, flags in MACHINES.items():
        quarry("machine", "join", quarry("machine", "add", name, "/site", *flags.split()), "--out", f"{name}.toml")
        quarry("--cluster", f"{name}.toml", "mount", "--allow-other", "--subdir", "/site", mountpoint(name))
    # The mounts have cached everything before the accounts change.
    for name in MACHINES:
        through_mount(USERS["gone"], name)
    admin("group add-member team anna boss gone", "user remove gone")
    until(lambda: "2003-0-600" not in through_mount(USERS["gone"], "plain")[0])

    def check(interface, name, machine, found):
        for bit, one in zip([4, 2], found, strict=False):
            expected = allowed(name, machine, bit)
            if interface == "command" and bit == 2 and name in ("anna", "carl"):
                # As on NFS, the cluster lets an owner write whatever the mode is.
                expected |= {file for file, (owner, *_) in FILES.items() if owner == USERS[name]}
            if interface == "mount" and name != "root":
                # The kernel checks the local ids first.
                expected &= permitted(USERS[name], GROUPS[USERS[name]], bit)
            assert one == expected, (interface, name, machine, bit, sorted(one ^ expected))

    for name in known:
        check("command", name, None, through_command(f"{name}.toml"))
        if name != "boss":
            check("S3", name, None, [through_s3(keys[name])])
    for (name, uid), machine in itertools.product(USERS.items(), MACHINES):
        check("mount", name, machine, through_mount(uid, machine))
    for machine in MACHINES:
        check("command", "root", machine, through_command(f"{machine}.toml"))


run(globals())
