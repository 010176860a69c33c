"""`quarry watch`."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path
from random import Random

from rig import QUARRY, mount, quarry, refused, run, until

sys.path.append(str(Path(__file__).parents[4] / "thrasher"))
from replica import Tree


def admin(*lines):
    for line in lines:
        quarry(*line.split(), input=b"text\n")


def catch_up(tree, top, *user):
    for line in quarry(*user, "watch", top, "--cursor", "c", "--existing", "--once", "--json").splitlines():
        tree.apply(line)


def a_replica_follows_random_changes_across_shards():
    admin("mkdir /top /out", "mkdir --shard 1 /top/a", "mkdir --shard 2 /top/b", "put - /top/a/c")
    root, random, tree = mount("mount"), Random(1), Tree()

    def somewhere():
        dirs = [root / "out", root / "top", *(path for path in root.glob("[to]*/**/*") if path.is_dir())]
        return random.choice(dirs) / random.choice("abc")

    changes = [
        *[lambda: somewhere().mkdir(), lambda: somewhere().rename(somewhere())] * 3,
        *[lambda: somewhere().write_bytes(random.randbytes(random.randrange(99)))] * 2,
        lambda: somewhere().chmod(random.choice([0o700, 0o755])),
        lambda: somewhere().hardlink_to(somewhere()),
        lambda: somewhere().unlink(),
        lambda: somewhere().rmdir(),
    ]
    for _ in range(12):
        catch_up(tree, "/top")
        tree.check(quarry("find", "/top", "--json"), "/top")
        for change in random.choices(changes, k=20):
            with contextlib.suppress(OSError):
                change()
    # A batch that its reader has not taken is repeated.
    admin("put - /top/last")
    reader, writer = os.pipe()
    os.close(reader)
    subprocess.run([QUARRY, "watch", "/top", "--cursor", "c", "--once"], stdout=writer, check=True)
    admin("put - /top/later")
    catch_up(tree, "/top")
    tree.check(quarry("find", "/top", "--json"), "/top")
    assert len(tree.entries) > 10 and json.loads(quarry("snapshot", "list", "/top", "--json")) == []
    with subprocess.Popen([QUARRY, "watch", "/top"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as live:
        live.stderr.readline()
        admin("mv /top/last /top/moved")
        assert live.stdout.readline().endswith(b"last -> moved\n")
        live.terminate()
    assert [one["name"] for one in json.loads(quarry("watch", "/", "--list", "--json"))] == ["c"]


def a_watcher_sees_only_what_it_may_list():
    admin("user add anna --uid 2001 --out anna.toml", "mkdir /top", "mkdir -m 711 --shard 1 /top/closed")
    admin("mkdir /top/closed/sub", "put - /top/closed/sub/old", "mkdir -m 700 /private")
    anna, tree = ("--cluster", "anna.toml"), Tree()
    assert "may not" in refused(*anna, "watch", "/private")
    for change, expected in [
        ("put - /top/file", "closed file"),
        ("put - /top/closed/sub/new", "closed file"),
        ("mv /top/file /top/closed/sub/file", "closed"),
        ("chmod 755 /top/closed", "closed closed/sub closed/sub/file closed/sub/new closed/sub/old"),
        ("chmod 744 /top/closed/sub", "closed closed/sub"),
    ]:
        admin(change)
        catch_up(tree, "/top", *anna)
        assert sorted(tree.entries) == expected.split(), change


def a_lost_cursor_never_continues_in_silence():
    admin("user add anna --uid 2001 --out anna.toml", "mkdir /top", "mkdir --shard 1 /top/far")
    watch = ("--cluster", "anna.toml", "watch", "/top", "--cursor", "c")

    def expire():
        quarry(*watch, "--once", "--expire", "1s")
        until(lambda: json.loads(quarry("watch", "/", "--list", "--json")) == [])

    for lose in [
        expire,
        lambda: admin("watch /top --cursor c --forget --user anna"),
        lambda: admin("rmdir /top/far /top", "mkdir -p /top/sub"),
        lambda: admin("rm -r /top", "mkdir /top"),
        lambda: admin("mv /top /old", "mkdir /top"),
    ]:
        quarry(*watch, "--once")
        lose()
        assert "--forget" in refused(*watch, "--once")
        quarry(*watch, "--forget")
    admin("watch /top --cursor own --once")
    assert "owner" in refused(*watch[:-1], "own", "--forget", "--user", "0")
    admin("fsck")


def a_cursor_belongs_to_one_reader_and_one_directory():
    admin("mkdir /a /b", "mkdir -m 777 --shard 1 /a/inbox", "mkdir -m 777 --shard 2 /b/inbox", "mkdir --shard 2 /a/inbox/far")
    readers = [()]
    for name in ("one", "two"):
        quarry("machine", "join", quarry("machine", "add", name, "/a", "/b", "--root"), "--out", f"{name}.toml")
        readers.append(("--cluster", f"{name}.toml"))
    trees = {(reader, top): Tree() for reader in readers for top in ("/a/inbox", "/b/inbox")}

    def check_all():
        for (reader, top), tree in trees.items():
            catch_up(tree, top, *reader)
            tree.check(quarry("find", top, "--json"), top)

    for change in ["put - /a/inbox/1", "put - /b/inbox/2", "mv /a/inbox/1 /a/inbox/far/1", "mv /a/inbox/far /b/inbox"]:
        admin(change)
        check_all()
    admin("rm /b/inbox/2")
    assert "has a cursor" in quarry("undelete", "purge", "/b/inbox", stderr=subprocess.STDOUT, text=True)
    admin("watch /b/inbox --cursor c --forget --user two", "rm -r /a/inbox")
    assert "--forget" in refused(*readers[2], "watch", "/b/inbox", "--cursor", "c", "--once")
    trees = {(reader, "/b/inbox"): trees[reader, "/b/inbox"] for reader in readers[:2]}
    check_all()


def the_snapshot_of_a_batch_lasts_until_the_next_batch():
    watch = ("watch", "/top", "--cursor", "c", "--once", "--json")
    admin("mkdir /top /other", " ".join(watch), "put - /top/file")
    snapshot = json.loads(quarry(*watch))["snapshot"]
    for number in range(4):
        # These leave no difference.
        admin(f"put - /other/{number}", "put - /top/passing", "rm /top/passing")
        assert quarry(*watch) == b"" and quarry("cat", f"{snapshot}/file") == b"text\n"
    admin("put - /top/next")
    assert json.loads(quarry(*watch))["path"] == "next"
    refused("cat", f"{snapshot}/file")


run(globals())
