"""Plays each cell of the manual's table of attachments, with the event at the directory itself and at its parent."""

import itertools
import json
import os
import subprocess
from pathlib import Path

from rig import QUARRY, cleanup, mountpoint, quarry, run

MANUAL = Path(__file__).parents[5] / "docs/use/directory-settings.md"
EVENTS = ["rename", "replacement", "removal", "undelete", "rollback", "restore"]
numbers = itertools.count()


def admin(*lines):
    for line in lines:
        quarry(*line.split(), input=b"text\n")


def attempt(line):
    """The output, or None if the command has failed."""
    done = subprocess.run([QUARRY, *line.split()], input="text\n", capture_output=True, text=True, check=False)
    assert done.returncode in (0, 1), done
    return None if done.returncode else done.stdout


# Each of these attaches itself to a directory. It returns a function that tells whether it applies at a path, or None
# for an error.


def quota(path, _):
    admin(f"quota set {path} --bytes 7M")
    return lambda path: f'"{path}"' in attempt("quota list --json")


def policy(path, _):
    admin(f"policy set {path} undelete=9d")
    return lambda path: "undelete=9d" in attempt(f"policy get {path}")


def schedule(path, _):
    quarry("schedule", "add", path, "--cron", "0 0 29 2 *")
    return lambda path: json.loads(attempt(f"schedule list {path} --json")) != []


def bucket_settings(path, _):
    admin(f"xattr set {path} user.s3.owner.cors <CORSConfiguration/>")
    return lambda path: attempt(f"xattr get {path} user.s3.owner.cors") is not None


def mirror(path, name):
    def applies(path):
        line = f"--cluster standby/client.toml mirror run --from own/client.toml {path} /{name}"
        done = subprocess.run([QUARRY, *line.split()], capture_output=True, check=False)
        return None if b"--resync" in done.stderr else done.returncode == 0

    assert applies(path)
    return applies


def machine_grant(path, name):
    quarry("machine", "join", quarry("machine", "add", name, path), "--out", f"{name}.toml")
    return lambda path: attempt(f"--cluster {name}.toml ls {path}") is not None


def superuser(path, name):
    admin(f"user add {name} --out {name}.toml", f"user superuser {name} {path}")
    return lambda path: attempt(f"--cluster {name}.toml mkdir {path}/{next(numbers)}") is not None


def cursor(path, name):
    def applies(path):
        admin(f"put - {path}/{(file := f'file-{next(numbers)}')}")
        changes = attempt(f"watch {path} --cursor {name} --once")
        return None if changes is None else file in changes

    admin(f"watch {path} --cursor {name} --once")
    return applies


def mount(path, name):
    def applies(path):
        file = f"file-{next(numbers)}"
        if subprocess.run(["dd", f"of={place}/{file}", "conv=fsync"], input=b"x", capture_output=True, check=False).returncode:
            return None
        return attempt(f"cat {path}/{file}") == "x"

    quarry("mount", "--subdir", path, "-o", f"log={name}.log", place := mountpoint(name))
    return applies


KINDS = [quota, policy, schedule, bucket_settings, mirror, machine_grant, superuser, cursor, mount]


def table():
    lines = itertools.dropwhile(lambda line: not line.startswith("| Attachment"), MANUAL.read_text().splitlines())
    rows = list(itertools.takewhile(lambda line: line.startswith("|"), lines))[2:]
    cells = [dict(zip(EVENTS, row.replace(" ", "").split("|")[2:-1], strict=True)) for row in rows]
    return dict(zip(KINDS, cells, strict=True))


def outcome(applies, path):
    return {True: "Stays", False: "Rests", None: "Fails"}[applies(path)]


def play(event, applies, path, target):
    """Lets an event happen to `target`, which is `path` or its parent."""
    moved = path.replace(target, f"{target}-moved")
    if event == "rename":
        admin(f"mv {target} {target}-moved")
        return outcome(applies, moved)
    if event == "replacement":
        admin(f"mv {target} {target}-moved", f"mkdir -p {path}")
        at_old_path = outcome(applies, path)
        return outcome(applies, moved) if at_old_path == "Rests" else at_old_path.replace("Stays", "Follows the path")
    if event == "rollback":
        admin(f"put - {path}/later", f"snapshot restore {target} --at s --yes")
        assert attempt(f"stat {path}/later") is None
    elif attempt(f"rm -r {target}") is None:
        return "Refuses" if applies(path) else "Half removed"
    else:
        admin(f"mkdir -p {path}" if event == "removal" else f"undelete {target}")
    return outcome(applies, path)


def restore_metadata():
    admin("metaserver checkpoint saved", "dev kill meta-1 --dir own", "metaserver restore saved --out restored")
    server = cleanup.enter_context(subprocess.Popen([QUARRY, "metaserver", "run", "--config", "restored/metaserver.toml"]))
    cleanup.callback(server.kill)
    admin("metaserver restore-status --wait")


def play_table(shards):
    for name, flags in [("standby", ""), ("own", f"--shards {shards} --processes")]:
        admin(f"dev --dir {name} --dataservers 1 --no-dashboard --detach {flags}")
        cleanup.callback(quarry, "dev", "stop", "--dir", name)
    os.environ["QUARRY_CLUSTER"] = str(Path("own/client.toml").absolute())
    found, restored, expected = {}, {}, table()
    for event, kind, is_above in itertools.product(EVENTS, KINDS, [False, True]):
        name = f"cell-{next(numbers)}"
        path = f"/{name}/parent/dir"
        admin(f"mkdir /{name}", f"mkdir --shard {1 % shards} /{name}/parent", f"mkdir --shard {2 % shards} {path}")
        admin(f"put - {path}/first")
        target = f"/{name}/parent" if is_above else path
        if event == "rollback":
            admin(f"snapshot create {target} s")
        applies = kind(path, name)
        assert applies(path), kind
        if event == "restore":
            restored[kind, event, is_above] = (applies, path)
        else:
            found[kind, event, is_above] = play(event, applies, path, target)
            if kind is mount:
                quarry("umount", name)
    restore_metadata()
    found |= {cell: outcome(*probe) for cell, probe in restored.items()}
    # The directory that is rolled back is never replaced.
    assert found.pop((mount, "rollback", False)) == "Stays"
    wrong = [(kind.__name__, *rest, one) for (kind, *rest), one in found.items() if one != expected[kind][rest[0]]]
    assert not wrong, wrong
    admin("fsck")


def every_attachment_follows_the_table():
    play_table(1)


def every_attachment_follows_the_table_across_shards():
    play_table(3)


run(globals())
