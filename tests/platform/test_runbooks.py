"""Follows the runbooks for a lost site and a stolen key."""

import base64
import os
import re
import shutil

import boto3
import pytest
from botocore.exceptions import ClientError
from harness import MIB, REPOSITORY, eventually, run
from sites import Dev, Servers


def follow(page, heading, cwd, **variables):
    """Runs a section's commands with these values. The test starts and stops the servers itself."""
    section = (REPOSITORY / f"docs/runbooks/{page}.md").read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    lines = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).splitlines()
    script = "\n".join(["systemctl() { :; }", *(line for line in lines if line.split("=")[0] not in variables)])
    return run("bash", "-euxc", script, cwd=cwd, env=os.environ | {name: str(value) for name, value in variables.items()})


def s3(port, key):
    credentials = {"aws_access_key_id": key["access_key"], "aws_secret_access_key": key["secret_key"]}
    return boto3.client("s3", endpoint_url=f"http://127.0.0.1:{port}", region_name="us-east-1", **credentials)


def works(port, key):
    try:
        return "Buckets" in s3(port, key).list_buckets()
    except ClientError:
        return False


def test_lost_site(tmp_path):
    primary, standby = Dev(tmp_path / "a", "--s3", 9001), Dev(tmp_path / "b", "--s3", 9002)

    def step(heading):
        return follow("lost-site", heading, tmp_path, PRIMARY=primary.file, STANDBY=standby.file, DIR="/data")

    with standby:
        with primary:
            primary("user", "add", "anna")
            key, reader = (primary.json("user", "key", "add", "anna", *flags) for flags in ([], ["--read-only"]))
            primary("mkdir", "/data")
            primary("chown", "anna", "/data")
            eventually(lambda: works(9001, key), 20)
            etag = s3(9001, key).put_object(Bucket="data", Key="a/old", Body=os.urandom(MIB), Metadata={"md5": "m"})["ETag"]
            step("Prepare")
            primary("put", "-", "/data/late", input="not mirrored")
            primary("rm", "-r", "/data/a")
        step("Fail over")
        eventually(lambda: works(9002, key) and works(9002, reader), 20)
        found = s3(9002, reader).head_object(Bucket="data", Key="a/old")
        assert (found["ETag"], found["Metadata"]) == (etag, {"md5": "m"})
        with pytest.raises(ClientError, match="AccessDenied"):
            s3(9002, reader).put_object(Bucket="data", Key="new")
        s3(9002, key).put_object(Bucket="data", Key="new", Body=b"12345")
        assert run("quarry", "--cluster", tmp_path / "anna-standby.toml", "cat", "/data/new") == "12345"
        standby("user", "key", "remove", "anna", reader["access_key"])
        with primary:
            output = step("Fail back")
            assert re.findall(r"copied \d+ files?, (\d+)B? in", output) == ["5", "0", "0"], output
            assert primary("ls", "/data").split() == ["a", "new"]
            assert s3(9001, key).head_object(Bucket="data", Key="a/old")["ETag"] == etag
            eventually(lambda: not works(9001, reader), 20)
            assert primary("cat", f"/data/.snapshot/{primary.snapshots('/data', 'diverged-')[0]}/late") == "not mirrored"
            primary("mkdir", "/data/again")
            assert "read-only" in standby("mkdir", "/data/again", fails=True)


def test_stolen_key(tmp_path):
    def step(heading, **variables):
        return follow("stolen-key", heading, tmp_path, QUARRY_CLUSTER=site.file, **variables)

    def web(query):
        return run("curl", "-sS", f"http://127.0.0.1:9870/webhdfs/v1/?{query}")

    hdfs = "gateway", "hdfs", "--listen=127.0.0.1:8020", "--http-listen=127.0.0.1:9870", "--simple=127.0.0.0/8"
    with Servers(tmp_path / "site", metaservers=3) as site:
        site("shard", "add", "--on", "1,2,3")
        site("mkdir", "--shard", 1, "/data")
        site("put", "/bin/bash", "/data/old")
        site("user", "add", "anna", "--out", tmp_path / "old.toml")
        key, join = site.json("user", "key", "add", "anna"), site.json("cluster", "join-token")["token"]
        with site.running(*hdfs) as gateway:
            assert gateway.stdout.readline()
            site("gateway", "hdfs", "token", "--user=anna", "--out", tmp_path / "token")
            # The first token follows a header of six bytes and its alias.
            stored = (tmp_path / "token").read_bytes()
            start = end = 7 + stored[6]
            for _ in range(4):
                end += 1 + stored[end]
            token = base64.urlsafe_b64encode(stored[start:end]).decode().rstrip("=")
            assert "DIRECTORY" in web(f"op=GETFILESTATUS&delegation={token}")
        signing = site.json("keys", "status")["accepted_keys"]
        site("metaserver", "checkpoint", tmp_path / "before")
        site.stop()
        stolen = shutil.copytree(site.folder, tmp_path / "stolen")

        step("Create the CA", META=site.folder / "metaserver-1")
        for name in "metaserver-1", "metaserver-2":
            step("Metaservers", META=site.folder / name)
        step("Dataservers", DATA=site.folder / "dataserver-1")
        site.start("metaserver-1", "metaserver-2", "dataserver-1")
        step("Your client file")
        assert site.json("user", "key", "list") == []
        step("Users")
        step("Verify", CHECKPOINTS=tmp_path / "after")

        site("put", "/bin/bash", "/data/new")
        for name in "old", "new":
            run("quarry", "--cluster", tmp_path / "anna.toml", "check", "/bin/bash", f"/data/{name}")
        assert not set(signing) & set(site.json("keys", "status")["accepted_keys"])
        shutil.copy(site.folder / "metaserver-1/authority.pem", tmp_path / "new-authority.pem")
        step("Metaservers", META=site.folder / "metaserver-3")
        site.start("metaserver-3")
        run("quarry", "cert", "issue", "--authority", stolen / "metaserver-3/authority.pem", "--out", stolen / "client.toml")
        for file in tmp_path / "old.toml", stolen / "client.toml":
            assert "not signed" in run("quarry", "--cluster", file, "ls", "/", fails=True)
        joining = "dataserver", "run", "--join", join, "--disk", tmp_path / "disk", "--listen=127.0.0.1:7421"
        assert "not signed" in run("quarry", *joining, fails=True, timeout=100)
        new_key = site.json("user", "key", "add", "anna")
        with site.running(*hdfs) as first, site.running("gateway", "s3", "--listen=127.0.0.1:9003") as second:
            assert first.stdout.readline() and second.stdout.readline()
            assert "RemoteException" in web(f"op=GETFILESTATUS&delegation={token}")
            assert works(9003, new_key) and not works(9003, key)

        site.stop()
        for name, cause in ("identity.pem", "another CA"), ("authority.pem", "CA was replaced"):
            shutil.copy(stolen / "metaserver-1" / name, site.folder / "metaserver-1")
            assert cause in run(*site.server("metaserver-1"), fails=True, timeout=60)
