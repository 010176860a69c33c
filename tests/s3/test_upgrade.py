"""A cluster that began with release 0.2.0."""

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
            assert b"private-buckets on" in subprocess.run(["quarry", "doctor"], capture_output=True).stdout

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
