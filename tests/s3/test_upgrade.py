"""Clusters that began with earlier releases."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from harness import ROOT, Bucket, Gateway, Key, quarry, refused, run, wait_until
from test_rights import readable

RELEASE = Path(sys.prefix).parent / "releases/0.2.0"


def test_an_upgraded_cluster_keeps_its_default(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dev, file = ("--dir", tmp_path / "cluster"), tmp_path / "cluster/client.toml"
    monkeypatch.setenv("QUARRY_CLUSTER", str(file))
    run(RELEASE / "quarry", "dev", *dev, "--no-dashboard", "--detach")
    quarry("dev", "stop", *dev)
    quarry("dev", *dev, "--no-dashboard", "--detach")
    with ExitStack() as ending:
        ending.callback(quarry, "dev", "stop", *dev)
        quarry("mkdir", "-m", "1777", ROOT)
        ending.callback((new := Gateway(file)).kill)
        with monkeypatch.context() as patched:
            patched.setenv("PATH", str(RELEASE))
            ending.callback((old := Gateway(file)).kill)
        owner, other = (new.client(Key.of_new_user(name)) for name in ("anna", "bert"))

        def check(bucket: Bucket) -> None:
            bucket.create_bucket()
            bucket.put("plain")
            bucket.put("private", ACL="private")
            assert readable(other, bucket) == {"plain"}
            assert b"private-buckets on" in subprocess.run(["quarry", "doctor"], capture_output=True, check=False).stdout

        check(before := Bucket(owner, "before"))
        with refused("NotImplemented"):
            before.publish("s3:GetObject")
        quarry("upgrade", "finalize")
        limited = Key.add("anna", "--read-only")
        assert Bucket(new.client(limited), "before").get("private") == b"data"
        with refused("InvalidAccessKeyId"):
            Bucket(old.client(limited), "before").put("object")
        check(Bucket(owner, "after"))
        before.put("public", ACL="public-read")
        wait_until("the object to be public", lambda: readable(new.anonymous(), before) == {"public"})


def test_links_from_before_an_upgrade_publish_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dev, file = ("--dir", tmp_path / "cluster"), tmp_path / "cluster/client.toml"
    monkeypatch.setenv("QUARRY_CLUSTER", str(file))
    run(RELEASE.with_name("0.3.0") / "quarry", "dev", *dev, "--no-dashboard", "--detach")
    with ExitStack() as ending:
        ending.callback(quarry, "dev", "stop", *dev)
        quarry("mkdir", "-m", "1777", ROOT)
        ending.callback((gateway := Gateway(file)).kill)
        bucket = Bucket(gateway.client(Key.of_new_user("anna")), "site")
        bucket.create_bucket()
        for name in ("linked", "moved", "public/put"):
            bucket.put(name, ACL="private")
        bucket.copy_object(Key="public/copied", CopySource="site/moved", ACL="private")
        bucket.publish("s3:GetObject", keys="public/*")
        assert readable(gateway.anonymous(), bucket) == {"public/put", "public/copied"}
        quarry("chmod", "777", bucket.path(), bucket.path("public"))
        quarry("user", "add", "bert", "--out", tmp_path / "bert.toml")
        for command, name in (("ln", "linked"), ("mv", "moved")):
            quarry("--cluster", tmp_path / "bert.toml", command, bucket.path(name), bucket.path("public"))

        quarry("dev", "stop", *dev)
        quarry("dev", *dev, "--no-dashboard", "--detach")
        assert readable(gateway.anonymous(), bucket) == {"public/put", "public/copied"}
        quarry("upgrade", "finalize")
        assert readable(gateway.anonymous(), bucket) == {"public/put", "public/copied"}
        assert b"protected-hardlinks on" in subprocess.run(["quarry", "doctor"], capture_output=True, check=False).stdout
