"""Everyday jobs of an administrator."""

import json
import os
import subprocess
import tomllib
import urllib.request
from pathlib import Path

from rig import QUARRY, background, cleanup, quarry, refused, run, until


def admin(*lines):
    for line in lines:
        quarry(*line.split(), input=b"text\n")


def space_and_time_are_attributed_to_users():
    admin("user add anna --uid 2001 --quota 1K --out anna.toml", "mkdir --shard 1 /home/anna/far")
    admin("put - /home/anna/far/a", "ln /home/anna/far/a /home/anna/far/b", "put - /home/anna/c", "put - /home/d")
    admin("chown -R anna /home/anna")
    owners = json.loads(quarry("du", "--by-owner", "--json", "/home"))[0]["owners"]
    assert [(one["uid"], one["bytes"], one["files"]) for one in owners] == [(2001, 10, 2), (0, 5, 1)]
    assert "1 directory that you may not list" in refused("--cluster", "anna.toml", "du", "--by-owner", "/home")

    top = background(quarry, "top", "--json", "--interval", "3s")
    while not top.done():
        admin("--cluster anna.toml put - /home/anna/far/busy")
    sample = json.loads(top.result())
    assert sample["users"][0]["name"] == "anna" and sample["users"][0]["written_bytes_per_second"] > 0
    assert sample["directories"][0]["name"] == "/home/anna/far" and sample["machines"]

    admin("status --wait 60s", "--cluster anna.toml schedule add /home/anna/far --every 1h")
    port = Path("cluster/dashboard-port")
    until(port.exists)
    with urllib.request.urlopen(f"http://127.0.0.1:{port.read_text().strip()}/api/users") as reply:
        first = json.load(reply)["users"][0]
    assert (first["name"], first["home"]["bytes"], first["home"]["bytes_limit"]) == ("anna", 15, 1024)
    assert b"began to watch" in Path("cluster/dashboard-events.json").read_bytes()


def an_interrupted_tree_is_completed_in_place():
    os.environ["XDG_STATE_HOME"] = str(Path("state").absolute())
    Path("set").mkdir()
    Path("set").chmod(0o550)
    Path("set/big").write_bytes(os.urandom(5_000))
    admin("mkdir /full", "quota set /full --bytes 1K")
    for line in ["put -r set /full/put", "cp -r /full/put /full/cp"]:
        assert "quota" in refused(*line.split())
        admin("quota remove /full", line, "quota set /full --bytes 6K")
    assert quarry("find", "/full", "-name", "big").split() == [b"/full/cp/big", b"/full/put/big"]
    assert quarry("stat", "-c", "%a", "/full/put", "/full/cp").split() == [b"550"] * 2
    # After a success, the destination is an existing directory, as for cp(1).
    admin("quota remove /full", "put -r set /full/put", "stat /full/put/set/big")


def a_host_is_added_in_one_command():
    admin("cluster init new --server 127.0.0.1 --disk one,two")
    Path("new/client.toml").write_bytes(Path(os.environ["QUARRY_CLUSTER"]).read_bytes())
    for role in ("metaserver", "dataserver"):
        Path(f"new/{role}-1/deployed").touch()
    Path("ssh").write_text("#!/bin/sh\ncat >>ssh.input\n")
    Path("ssh").chmod(0o755)
    os.environ["PATH"] = f"{Path.cwd()}:{os.environ['PATH']}"
    line = "cluster deploy new --dataserver 127.0.0.2"
    deploying = background(admin, line)
    until(lambda: deploying.done() or Path("new/dataserver-127.0.0.2/deployed").exists())
    [files] = json.loads(Path("ssh.input").read_text())
    assert [disk["path"] for disk in tomllib.loads(files["dataserver.toml"])["disks"]] == ["one", "two"]
    for name, text in files.items():
        Path(name).write_text(text)
        Path(name).chmod(0o600)
    for disk in ("one", "two"):
        Path(disk).mkdir()
    server = cleanup.enter_context(subprocess.Popen([QUARRY, "dataserver", "run", "--config", "dataserver.toml"]))
    cleanup.callback(server.terminate)
    deploying.result()
    admin(line)
    assert len(json.loads(quarry("status", "--json"))["servers"]) == 2


run(globals())
