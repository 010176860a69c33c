"""`-o writeback` in directories that exist, and below quotas."""

import errno
import json
import os
import random
import shutil
import subprocess
from pathlib import Path

from rig import crash, mount, mountpoint, quarry, run, sync

# The mount sends nothing by itself during a scenario.
SLOW = "writeback=60"


def uncommitted(place):
    """Asking makes the entries due."""
    queued, settled, losses = map(int, os.getxattr(place, "system.quarry.mount.writeback").split())
    assert losses == 0
    return queued - settled


def contents(top):
    return {str(path.relative_to(top)): path.is_dir() or path.read_bytes() for path in top.rglob("*")}


def populate(top, directories=2, files=12):
    for directory in range(directories):
        (top / f"d{directory}").mkdir(parents=True)
        for number in range(files):
            (top / f"d{directory}/f{number}").write_text(f"old {directory} {number}")


def changes_in_old_directories_are_queued_and_visible_at_once():
    quarry("mkdir", "--shard", "1", "/team")
    quarry("quota", "set", "/team", "--bytes", "10M")
    there, model = mount("there") / "team", Path("model")
    for top in (there, model):
        populate(top)
        (top / "d0/mounted").mkdir()
    subprocess.check_call(["mount", "-t", "tmpfs", "none", there / "d0/mounted"])
    for _ in range(8):
        # The other kernel caches this name as missing, and the others as present.
        assert not (there / "d0/new").exists() and contents(there) == contents(model)
    here = mount("here", SLOW)
    assert contents(here / "team") == contents(model)
    for top in (here / "team", model):
        for number in range(10):
            (top / f"d0/f{number}").unlink()
        (top / "d0/new").write_text("new")
        (top / "d0/f10").rename(top / "d0/renamed")
        (top / "d1/f0").rename(top / "d0/f11")
        shutil.rmtree(top / "d1")
    assert uncommitted(here) > 10
    for top in (here / "team", model):
        (top / "d0/last").write_text("last")
    assert (there / "d0/last").exists() and (there / "d0/new").exists() and not (there / "d0/f10").exists()
    subprocess.check_call(["umount", there / "d0/mounted"])
    assert contents(there) == contents(here / "team") == contents(model)
    # The holder's kernel had a long timeout for this file under its old name.
    (there / "d0/renamed").unlink()
    assert not (here / "team/d0/renamed").exists()
    quarry("fsck")


def a_tree_walk_adopts_the_next_directories():
    here, there, model = mount("here", SLOW) / "top", mount("there") / "top", Path("model")
    populate(model, directories=9)
    quarry("put", "-r", model, "/top")
    for top in (here, model):
        for directory in range(6):
            for number in range(12):
                (top / f"d{directory}/f{number}").unlink()
        (top / "d0/last").write_text("last")
    # The holder has not used d8, but a change there recalls its queue.
    for top in (there, model):
        (top / "d8/f0").rename(top / "d8/renamed")
    assert uncommitted(here.parent) == 0
    assert contents(here) == contents(there) == contents(model)


def a_crash_keeps_the_changes_in_old_directories():
    there = mount("there")
    for seed in range(3):
        draw, model = random.Random(seed), Path(f"model{seed}")
        for top in (there / f"t{seed}", model):
            populate(top)
        here = mount(f"here{seed}", SLOW)
        for step in range(60):
            old = draw.choice(sorted(path.relative_to(model) for path in model.glob("*/*")))
            new, action = f"d{draw.randrange(2)}/f{draw.randrange(20)}", draw.randrange(6)
            for top in (here / f"t{seed}", model):
                if action > 2:
                    (top / "d0/tmp").write_text(f"new {step}")
                    (top / "d0/tmp").rename(top / new)
                elif action:
                    (top / old).rename(top / new)
                else:
                    (top / old).unlink()
            if step == 20:
                sync(here)
            elif step == 40:
                uncommitted(here)
        crash(here)
        assert contents(there / f"t{seed}") == contents(here / f"t{seed}") == contents(model)
        sync(here)


def the_call_that_exceeds_a_quota_fails():
    here, there = mount("here", "writeback"), mount("there")
    for name, limit, fitting in [("bytes", "1000000", 100), ("files", "151", 150)]:
        quarry("mkdir", f"/{name}")
        quarry("quota", "set", f"/{name}", f"--{name}", limit)
        (here / name / "new").mkdir()
        for number in range(fitting + 1):
            call = "open"
            try:
                file = os.open(here / name / f"new/{number}", os.O_WRONLY | os.O_CREAT)
                call = "write"
                os.write(file, bytes(10_000))
            except OSError as error:
                assert (error.errno, number) == (errno.EDQUOT, fitting), (error, number)
                assert call == {"bytes": "write", "files": "open"}[name]
                break
            os.close(file)
        else:
            raise AssertionError(f"the quota of {name} was exceeded")
        sync(here)
        assert [(there / name / f"new/{number}").stat().st_size for number in range(fitting)] == [10_000] * fitting
        status = json.loads(quarry("quota", "get", f"/{name}", "--json"))["quotas"][0]
        assert status[f"{name}_used"] == int(limit)
        # Space that the queue has freed can be used at once.
        shutil.rmtree(here / name / "new")
        (here / name / "again").write_bytes(bytes(1_000_000))
        sync(here)


def a_machines_users_write_back_in_their_homes():
    quarry("user", "add", "anna", "--uid", "2001", "--quota", "10M")
    quarry("user", "add", "boss", "--uid", "2002", "--admin")
    quarry("machine", "join", quarry("machine", "add", "lab", "/home"), "--out", "lab.toml")
    home = mountpoint("home")
    quarry("mount", "--source", f"{Path('lab.toml').absolute()}:/home", "-o", f"allow_other,{SLOW}", home)

    def shell(uid, script):
        return subprocess.run(["sh", "-ec", script], cwd=home, user=uid, group=uid, extra_groups=[], check=False).returncode

    assert shell(2001, "cd -P anna; chmod 711 .; mkdir -m 777 d; for n in $(seq 20); do echo $n >d/$n; done") == 0
    assert uncommitted(home) >= 20
    # The cluster squashes these two, which the holder could not predict.
    assert shell(0, "cat anna/d/20; echo >anna/d/root") == shell(2002, "echo >anna/d/boss") == 0
    sync(home)
    owners = json.loads(quarry("stat", "--json", *(f"/home/anna/d/{name}" for name in ("20", "root", "boss"))))
    assert [one["uid"] for one in owners] == [2001, 65534, 65534]


run(globals())
