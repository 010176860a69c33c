"""Requests of programs that were written for MinIO, and of Terraform."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from harness import ROOT, Bucket, Gateway, Key, quarry, refused, send, wait_until
from test_multipart import Upload, uploads
from test_web import post

pytestmark = pytest.mark.gate


def test_a_leading_slash_names_the_same_object(bucket: Bucket) -> None:
    bucket.put("/d/a +%?ü")
    bucket.copy_object(Key="//d/copy", CopySource={"Bucket": bucket.name, "Key": "/d/a +%?ü"})
    assert post(bucket.generate_presigned_post(Key="/d/form"), b"data") == 204
    upload = Upload.create(bucket, "/d/parts")
    upload.add(1, b"data")
    assert uploads(bucket, Prefix="/d/") == [(upload.key, upload.id)]
    upload.complete()
    assert bucket.keys() == ["d/a +%?ü", "d/copy", "d/form", "d/parts"]
    aliases = bucket.keys(Prefix="/d/", MaxKeys=1)
    assert aliases == [f"/{name}" for name in bucket.keys()]  # noqa: SIM118
    assert {bucket.get(name) for name in aliases} == {b"data"}
    assert bucket.keys(Prefix="/") == []
    bucket.delete_objects(Delete={"Objects": [{"Key": name} for name in aliases]})
    assert bucket.keys() == []
    with refused("InvalidArgument"):
        bucket.delete_object(Key="/")


def test_a_leading_slash_changes_no_rights(bucket: Bucket, gateway: Gateway) -> None:
    for name in ("d/open/a", "open/a"):
        bucket.put(name)
    with refused("MalformedPolicy"):
        bucket.publish("s3:GetObject", keys="/*")
    bucket.publish("s3:GetObject", "s3:PutObject", "s3:DeleteObject", keys="*/open/*")
    for client in (gateway.anonymous(), gateway.client(Key.add("anna", "--prefix", f"{bucket.name}/d"))):
        limited = Bucket(client, bucket.name)
        assert limited.get("/d/open/a") == b"data"
        with refused("AccessDenied"):
            limited.get("/open/a")
        with refused("AccessDenied"):
            limited.keys(Prefix="/open/")
        with refused("AccessDenied"):
            limited.copy_object(Key="d/open/b", CopySource=f"{bucket.name}//open/a")
        assert limited.delete_objects(Delete={"Objects": [{"Key": "/open/a"}]})["Errors"]


def test_a_gateway_without_its_cluster_is_live_but_not_ready(tmp_path: Path) -> None:
    def probe() -> list[int]:
        return [send("GET", f"{gateway.url}/minio/health/{name}")[0] for name in ("live", "ready")]

    dev, file = ("--dir", tmp_path / "cluster"), tmp_path / "cluster/client.toml"
    quarry("dev", *dev, "--dataservers", "1", "--no-dashboard", "--detach")
    with ExitStack() as ending:
        try:
            quarry("--cluster", file, "mkdir", ROOT)
            ending.callback((gateway := Gateway(file)).kill)
            wait_until("the gateway to be ready", lambda: probe() == [200, 200])
        finally:
            quarry("dev", "stop", *dev)
        assert probe() == [200, 503]


def test_terraform_reads_back_the_lifecycle_that_it_put(bucket: Bucket) -> None:
    field = "TransitionDefaultMinimumObjectSize"
    rules = [{"ID": "a", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 9}}]
    for sent in ({field: "all_storage_classes_128K"}, {field: "varies_by_storage_class"}, {}):
        put = bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules}, **sent)
        got = bucket.get_bucket_lifecycle_configuration()
        assert put[field] == got[field] == sent.get(field, "all_storage_classes_128K")
        assert got["Rules"] == rules
