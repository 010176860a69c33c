"""Mirrors directories from a cluster with three shards to one with two. QUARRY_SEEDS repeats the random test."""

import errno
import os
import random
import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest
from harness import MIB, eventually, run
from sites import Dev, assert_equal


@pytest.fixture(scope="module")
def primary(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("primary"), "--shards", 3) as site:
        yield site


@pytest.fixture(scope="module")
def standby(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("standby"), "--shards", 2) as site:
        yield site


def change(top, outside, rng, count):
    """Makes random changes. There are few names, so they collide, swap and form cycles."""
    for _ in range(count):
        tree = sorted(os.walk(top))
        folders = [Path(folder) for folder, _, _ in tree]
        others = sorted(Path(folder, name) for folder, _, names in tree for name in names)
        new = rng.choice(folders) / rng.choice("abcde")
        file = rng.choice([path for path in others if path.is_file()] or [top / "file"])
        one, other = rng.choices(folders[1:] + others or [new], k=2)
        with suppress(OSError):
            match rng.randrange(24):
                case 0 | 1 | 2:
                    new.mkdir()
                case 3 | 4 | 5:
                    (top / "new").write_bytes(rng.randbytes(rng.choice([0, 100, 5000, 200_000])))
                    (top / "new").rename(new)
                case 6 | 7:
                    with file.open("r+b") as opened:
                        opened.seek(rng.randrange(250_000))
                        opened.write(rng.randbytes(rng.choice([10, 4096, 70_000])))
                case 8:
                    os.truncate(file, rng.randrange(100_000))
                    os.truncate(file, rng.randrange(200_000))
                case 9 | 10:
                    one.rename(new)
                case 11:
                    one.rename(top / "swap")
                    other.rename(one)
                    (top / "swap").rename(other)
                case 12 | 13:
                    os.link(file, new)
                case 14:
                    shutil.rmtree(one) if one.is_dir() else one.unlink()
                case 15:
                    new.symlink_to(f"missing/{rng.random()}") if rng.random() < 0.7 else os.mkfifo(new)
                case 16:
                    os.lchown(one, rng.randrange(3), rng.randrange(3))
                    one.chmod(rng.randrange(0o10000))
                case 17:
                    os.setxattr(one, "user.note", rng.randbytes(5))
                    os.removexattr(other, "user.note")
                case 18:
                    subprocess.run(["setfacl", rng.choice(["-b", "-mu:7:r", "-md:g:8:rw"]), one], capture_output=True, check=False)
                case 19:
                    away = outside / rng.choice("xy")
                    away.rename(new) if os.path.lexists(away) else file.rename(away)
                case 20 | 21 | 22:
                    away = outside / rng.choice("uv")
                    away.rename(new) if away.exists() else rng.choice(folders[1:] or [away]).rename(away)
                case 23:
                    os.link(file, outside / rng.choice(["x", "u/a", "v/a"]))


def verify(target, source, path, *flags):
    """Returns the findings by their paths below the mirror."""
    found = target.json("mirror", "verify", path, "--from", source.file, *flags)
    assert found["equal"] == (not found["differences"])
    return {os.path.relpath(one["path"], path): one for one in found["differences"]}


def hide_changes(source, path):
    """Takes the mirror's snapshot again, so that no round learns of the changes since."""
    [name] = source.snapshots(path)
    source("snapshot", "hold", path, name, "mirror", "--release")
    source("snapshot", "delete", path, name)
    source("snapshot", "create", path, name)


def lose(site, data):
    """Damages all replicas of the chunk with this data."""
    chunks = [path for path in site.folder.glob("dataserver-*/*/chunks/**/*") if path.is_file()]
    damaged = 0
    for path in chunks:
        with suppress(FileNotFoundError), path.open("r+b") as replica:
            if (offset := replica.read().find(data[:64])) >= 0:
                damaged += os.pwrite(replica.fileno(), bytes(64), offset)
    assert damaged


@pytest.mark.parametrize("seed", range(int(os.environ.get("QUARRY_SEEDS", "2"))))
def test_random_changes_through_kills_and_failovers(primary, standby, seed):
    rng, name, path = random.Random(seed), f"tree{seed}", f"/tree{seed}"
    source, target, links = primary, standby, "H"
    for site in source, target:
        site("mkdir", path, f"{path}-outside")
    if seed % 2:
        source("policy", "set", path, "placement=spread")
    for turn in range(1, 13):
        change(source.root / name, source.root / f"{name}-outside", rng, 40)
        for _ in range(3):
            with target.running("mirror", "run", path, path, "--from", source.file):
                time.sleep(rng.uniform(0.03, 0.2))
        if turn % 4:
            snapshot = target.mirror(source, path)["snapshot"]
        else:
            change(source.root / name, source.root / f"{name}-outside", rng, 40)
            (source.root / name / "slow").write_bytes(rng.randbytes(MIB))
            with target.running("mirror", "run", path, path, "--from", source.file, "--bwlimit=100K"):
                time.sleep(0.5)
                snapshot = target.json("mirror", "promote", path)["snapshot"]
            assert_equal(target.root / name / ".snapshot" / snapshot, target.root / name)
            # The former primary has its own division into shards, which can split new hard links.
            source, target, links = target, source, "" if seed % 2 else "H"
            failback = target.mirror(source, path, "--resync")
            snapshot = failback["snapshot"]
            assert (target.root / name / ".snapshot" / target.snapshots(path, "diverged-")[-1] / "slow").exists()
        assert_equal(source.root / name, target.root / name / ".snapshot" / snapshot, links)
        assert source.snapshots(path) == [snapshot]
    assert not verify(target, source, path, "--deep")


@pytest.mark.parametrize("seed", range(int(os.environ.get("QUARRY_SEEDS", "1"))))
def test_random_differences_are_repaired_through_kills(primary, standby, seed):
    rng, name, path = random.Random(seed), f"repair{seed}", f"/repair{seed}"
    top, outside = primary.root / name, primary.root / f"{name}-outside"
    primary("mkdir", path, f"{path}-outside")
    if seed % 2:
        primary("policy", "set", path, "placement=spread")
    standby.mirror(primary, path)
    for _ in range(3):
        change(top, outside, rng, 60)
        hide_changes(primary, path)
        assert verify(standby, primary, path)
        change(top, outside, rng, 20)
        with standby.running("mirror", "run", path, path, "--from", primary.file):
            time.sleep(rng.uniform(0.05, 0.3))
        assert_equal(top, standby.root / name / ".snapshot" / standby.mirror(primary, path)["snapshot"])
    assert not verify(standby, primary, path, "--deep")


def test_verify_names_each_difference_and_a_service_repairs_it(primary, standby):
    def shell(script):
        run("bash", "-ec", f"{script}; touch -hd @1 . *", cwd=primary.root / "verified")

    primary("mkdir", "/verified")
    shell("echo 1 | tee a b c contents kind mode only_target owner size xattrs; ln c d; ln -s 1 link_target")
    standby.mirror(primary, "/verified")
    shell(
        "ln -f a b; rm d kind; cp c d; mkdir kind; echo 2 > contents; echo 22 > size; chmod 400 mode; chown 7 owner;"
        "mv only_target only_source; ln -sf 2 link_target"
    )
    os.setxattr(primary.root / "verified/xattrs", "user.note", b"new")
    hide_changes(primary, "/verified")
    names = "kind", "mode", "only_source", "only_target", "owner", "size", "xattrs", "link_target"
    found = {name: one["difference"] for name, one in verify(standby, primary, "/verified").items()}
    assert found == {name: name for name in names} | {"b": "hard_links", "d": "hard_links"}
    assert standby.json("mirror", "status", "/verified")[0]["repair_pending"]
    with standby.running("mirror", "run", "/verified", "/verified", "--from", primary.file, "--every=1s") as service:
        assert service.stdout.readline()
        assert list(verify(standby, primary, "/verified", "--deep")) == ["contents"]
        eventually(lambda: not standby.json("mirror", "status", "/verified")[0]["repair_pending"], 60)
        standby("mirror", "verify", "/verified", "--from", primary.file, "--deep")
    assert_equal(primary.root / "verified", standby.root / "verified")
    assert "check --from" in standby("mirror", "verify", "/verified", "--from", standby.file, fails=True)
    assert "not the target" in primary("mirror", "verify", "/verified", "--from", standby.file, fails=True)


def test_a_round_releases_the_hold_of_a_killed_verification(primary, standby):
    primary("mkdir", "/held")
    primary("snapshot", "hold", "/held", standby.mirror(primary, "/held")["snapshot"], "mirror-verify-1")
    assert [standby.mirror(primary, "/held")["snapshot"]] == primary.snapshots("/held")


def test_hard_links_leave_and_return_with_their_directories(primary, standby):
    top = primary.root / "border"
    script = "mkdir -p border/{a,b,c}; cd border; echo 1 | tee a/f b/g c/h; ln a/f b; ln a/f c; ln b/g c/h a"
    run("bash", "-ec", script, cwd=primary.root)
    standby.mirror(primary, "/border")
    primary("rm", "-r", "/border/b")
    primary("mv", "/border/c", "/border-c")
    standby.mirror(primary, "/border")
    for name in "fgh":
        assert "read-only" in standby("chmod", "777", f"/border/a/{name}", fails=True)
    primary("undelete", "/border/b")
    primary("mv", "/border-c", "/border/c")
    assert standby.mirror(primary, "/border")["bytes"] == 0
    run("bash", "-ec", "echo 2 | tee -a a/*; chmod 600 a/*", cwd=top)
    standby.mirror(primary, "/border")
    assert_equal(top, standby.root / "border")


def test_names_leave_a_public_directory_before_new_contents_arrive(primary, standby):
    top, copy = primary.root / "private", standby.root / "private"
    run("bash", "-ec", "mkdir -p private/{hr,d}; cd private; echo 1 | tee hr/f moved; ln hr/f d/f; ln hr/f f", cwd=primary.root)
    standby.mirror(primary, "/private")
    run("bash", "-ec", "chmod 700 hr; mv moved d hr; rm f; echo 2 | tee -a hr/f hr/moved hr/d/new", cwd=top)
    (top / "hr/moved").write_bytes(os.urandom(MIB))
    with standby.running("mirror", "run", "/private", "/private", "--from", primary.file, "--bwlimit=200K"):
        eventually(lambda: standby("cat", "/private/hr/f") == "1\n2\n", 60)
    assert os.listdir(copy) == ["hr"] and (copy / "hr").stat().st_mode & 0o777 == 0o700


def test_the_cost_follows_the_change(primary, standby):
    top = primary.root / "cost"
    (top / "a/b").mkdir(parents=True)
    (top / "a/b/file").write_bytes(os.urandom(3 * MIB))
    os.truncate(top / "a/b/file", 10 << 30)
    assert standby.mirror(primary, "/cost")["bytes"] == 3 * MIB
    (top / "a/b").rename(top / "b")
    (top / "a").rename(top / "b/a")
    os.link(top / "b/file", top / "link")
    assert standby.mirror(primary, "/cost")["bytes"] == 0
    run("dd", "if=/dev/urandom", f"of={top}/link", "bs=4K", "seek=9", "count=1", "conv=notrunc")
    run("fallocate", "-p", "-o", MIB, "-l", MIB, top / "link")
    assert standby.mirror(primary, "/cost", "--keep=2")["bytes"] == 4096
    copy = standby.root / "cost/b/file"
    run("cmp", "-n", 4 * MIB, top / "link", copy)
    assert (copy.stat().st_size, copy.stat().st_blocks * 512) == (10 << 30, 2 * MIB)
    assert len(standby.snapshots("/cost")) == 2


def test_links_out_of_the_tree_and_very_long_paths(primary, standby):
    def shell(script):
        run("bash", "-ec", script, cwd=primary.root)
        standby.mirror(primary, "/odd")

    shell("mkdir -p odd/a; echo 1 > outer; ln outer odd/one; ln outer odd/a/two")
    for script in "echo 2 >> outer", "ln outer odd/three; mv odd/one odd/a", "rm outer; chmod 600 odd/three":
        shell(script)
        assert_equal(primary.root / "odd", standby.root / "odd")
    descend = f"cd odd; for _ in {{1..20}}; do mkdir -p {'n' * 250}; cd -P n*; done; "
    shell(descend + "echo 1 > file")
    shell(descend + "echo 2 >> file")
    assert run("bash", "-ec", descend + "cat file", cwd=standby.root) == "1\n2\n"


def test_settings_follow_the_source_even_over_its_quota(primary, standby):
    primary("mkdir", "-p", "/settings/a")
    primary("quota", "set", "/settings/a", "--bytes", "1K")
    primary("policy", "set", "/settings/a", "undelete=7d", "redundancy=replicas")
    primary("schedule", "add", "/settings/a", "--every", "1d")
    standby.mirror(primary, "/settings")
    assert [one["paused"] for one in standby.json("schedule", "list", "/settings/a")] == [True]
    assert standby("policy", "get", "/settings/a") == primary("policy", "get", "/settings/a")
    primary("quota", "set", "/settings/a", "--bytes", "1M")
    primary("put", "-", "/settings/a/file", input="x" * 5000)
    primary("quota", "set", "/settings/a", "--bytes", "2K")
    primary("policy", "set", "/settings/a", "undelete=inherit", "redundancy=inherit")
    primary("schedule", "remove", "/settings/a")
    standby.mirror(primary, "/settings")
    for words in ("quota", "get"), ("policy", "get"), ("schedule", "list"):
        assert standby(*words, "/settings/a") == primary(*words, "/settings/a")


def test_only_the_mirror_changes_the_target(primary, standby):
    primary("mkdir", "/fenced")
    primary("mkdir", "--shard", 1, "/fenced/d")
    primary("put", "-", "/fenced/d/f", input="text")
    snapshot = standby.mirror(primary, "/fenced")["snapshot"]
    standby("mkdir", "--shard", 1, "/beside")
    standby("snapshot", "hold", "/fenced", snapshot, "mirror", "--release")
    for command in (
        "mkdir /fenced/x", "put - /fenced/d/f", "append /fenced/d/f", "rm -r /fenced/d", "chmod 777 /fenced/d/f",
        "mv /fenced/d/f /", "mv /beside /fenced", "mv /fenced /moved", "ln /fenced/d/f /beside/f",
        "quota set /fenced --bytes 1G", "snapshot create /fenced", f"snapshot delete /fenced {snapshot}",
        "schedule add /fenced --every 1d", "counter add /fenced/d/c 1", "rm -r --snapshots /fenced",
        "policy set /fenced redundancy=replicas", "policy set /fenced/d redundancy=replicas",
    ):  # fmt: skip
        assert "read-only" in standby(*command.split(), input="other", fails=True), command
    with pytest.raises(OSError) as refusal:
        (standby.root / "fenced/d/f").write_text("other")
    assert refusal.value.errno == errno.EROFS
    standby("cp", "-r", "/fenced/d", "/beside/copy")
    assert_equal(primary.root / "fenced", standby.root / "fenced")


def test_refusals_delete_nothing(primary, standby, tmp_path):
    def refusal(source, target, file=primary.file, *flags):
        return standby("mirror", "run", source, target, "--from", file, *flags, fails=True)

    primary("mkdir", "-p", "/one/kept", "/two")
    standby("mkdir", "-p", "/used/kept")
    primary("user", "add", "ben", "--out", tmp_path / "ben.toml")
    snapshot = standby.mirror(primary, "/one")["snapshot"]
    assert "is not empty" in refusal("/one", "/used", primary.file, "--resync")
    assert "is the mirror of /one" in refusal("/two", "/one", primary.file, "--every=1s")
    assert "is the mirror of /one" in refusal("/two", "/one/kept")
    assert "same cluster" in refusal("/used", "/one", standby.file)
    assert "not an admin" in refusal("/one", "/one", tmp_path / "ben.toml")
    with Dev(tmp_path) as third:
        third("mkdir", "/one")
        assert "check --from" in refusal("/one", "/one", third.file, "--resync")
    assert "promote that first" in primary("mirror", "run", "/one", "/one", "--from", standby.file, "--resync", fails=True)
    assert "promote it first" in standby("mirror", "forget", "/one", fails=True)
    primary("mirror", "forget", "/one")
    primary("mv", "/one/kept", "/one/new")
    assert "no longer has the snapshot" in refusal("/one", "/one")
    standby("stat", "/used/kept", "/one/kept")
    standby.mirror(primary, "/one", "--resync", "--keep=1")
    assert_equal(primary.root / "one", standby.root / "one")
    standby("stat", f"/one/.snapshot/{snapshot}/kept")


def test_lag_is_a_problem_and_a_promotion_stops_the_service(primary, standby):
    def is_behind(site):
        return any("mirror of /lag" in problem for problem in site.json("status")["problems"])

    primary("mkdir", "/lag")
    standby.mirror(primary, "/lag", "--max-lag=1s")
    eventually(lambda: is_behind(primary) and is_behind(standby), 30)
    words = "mirror", "run", "/lag", "/lag", "--from", primary.file, "--every=1s"
    with standby.running(*words) as service:
        assert service.stdout.readline() and service.stdout.readline()
        assert not is_behind(primary) and not is_behind(standby)
        assert standby.json("mirror", "status", "/lag")[0]["state"] == "current"
        standby("mirror", "promote", "/lag")
        assert service.wait(60) == 1
    standby("mkdir", "/lag/own")
    assert "was promoted" in standby(*words, fails=True)


def test_sync_copies_between_clusters(primary, standby, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "quarry").mkdir()
    shutil.copy(standby.file, tmp_path / "quarry/far.toml")
    primary("mkdir", "/synced", "/unsynced")
    for seed in range(2):
        change(primary.root / "synced", primary.root / "unsynced", random.Random(seed), 80)
        primary("sync", "--delete", "quarry:///synced", "quarry://far/synced")
        assert_equal(primary.root / "synced", standby.root / "synced")
    primary("check", "quarry://far/synced", "quarry:///synced")
    assert "quarry:///typo/x" in primary("sync", "quarry:///synced", "quarry://typo/x", fails=True)


def test_lost_data_is_copied_only_from_the_end_that_has_it(primary, standby):
    def losses(*flags):
        found = verify(standby, primary, "/lost", *flags)
        return {name: (one["source_data"], one["target_data"]) for name, one in found.items()}

    data = {name: os.urandom(3 * MIB) for name in ("here", "there", "both", "removed")}
    primary("mkdir", "/lost")
    for name, contents in data.items():
        (primary.root / "lost" / name).write_bytes(contents)
    primary("ln", "/lost/here", "/lost/link")
    standby.mirror(primary, "/lost")
    for site, names in (standby, ["here", "both"]), (primary, ["there", "both", "removed"]):
        for name in names:
            lose(site, data[name])
    remaining = {"there": ("lost", None), "removed": ("lost", None), "both": ("lost", "lost")}
    assert losses("--deep") == remaining | {"here": (None, "lost"), "link": (None, "lost")}
    assert standby.mirror(primary, "/lost")["bytes"] == 3 * MIB
    for site in primary, standby:
        subprocess.run(site.command("scrub", "start", "--wait"), capture_output=True, check=False)
    assert losses() == remaining
    standby("mirror", "verify", "/lost", "--from", primary.file, fails=True)

    primary("rm", "/lost/removed")
    standby("mirror", "promote", "/lost")
    standby("rm", "/lost/both")
    standby("append", "/lost/there", input="more")
    primary.mirror(standby, "/lost", "--resync")
    assert not verify(primary, standby, "/lost", "--deep")
    assert (primary.root / "lost/there").read_bytes() == data["there"] + b"more"


def test_no_rollback_puts_lost_data_over_a_readable_file(primary, tmp_path):
    (top := primary.root / "repaired").mkdir()
    (top / "ledger").write_bytes(data := os.urandom(MIB))
    with Dev(tmp_path / "standby") as standby:
        standby.mirror(primary, "/repaired")
        ledger = standby.root / "repaired/ledger"
        damaged = ledger.stat().st_ino
        lose(standby, data)
        # A read makes the disk record the damage. A check changes nothing.
        standby("cat", "/repaired/ledger", fails=True)
        eventually(lambda: b"lost file" in subprocess.run(standby.command("fsck"), capture_output=True, check=False).stdout)
        standby("mirror", "verify", "/repaired", "--deep", "--from", primary.file, fails=True)
        (top / "video").write_bytes(os.urandom(20 * MIB))
        with standby.running("mirror", "run", "/repaired", "/repaired", "--from", primary.file, "--bwlimit=1M"):
            eventually(lambda: ledger.stat().st_ino != damaged)
        snapshot = standby.json("mirror", "promote", "/repaired")["snapshot"]
        assert ledger.read_bytes() == data

        assert "nothing was changed" in standby("snapshot", "restore", "/repaired", "--at", snapshot, fails=True)
        assert ledger.read_bytes() == data
