"""Objects are files: what `quarry` sees of them, and what S3 clients see of files."""

import json

import pytest
from botocore.exceptions import ClientError
from harness import PART, Bucket, contents, etag, quarry, refused
from test_multipart import FIRST, Upload


def chunks(path: str) -> set[str]:
    extents = json.loads(quarry("locate", path, "--json"))["extents"]
    return {str(extent["chunk"]) for extent in extents}


@pytest.mark.gate
def test_an_object_is_a_file_and_its_etag_follows_the_contents(bucket: Bucket) -> None:
    bucket.put("a/object", b"from S3")
    assert quarry("cat", bucket.path("a/object")) == b"from S3"
    assert json.loads(quarry("stat", bucket.path("a/object"), "--json"))[0]["user"] == "anna"

    quarry("append", bucket.path("a/object"), stdin=b", and more")
    response = bucket.get_object(Key="a/object")
    assert response["Body"].read() == b"from S3, and more"
    # Clients take an ETag without a hyphen for the MD5 of the contents.
    assert "-" in response["ETag"]
    assert bucket.list_objects_v2()["Contents"][0]["ETag"] == response["ETag"]
    with refused("PreconditionFailed"):
        bucket.put("a/object", IfMatch=etag(b"from S3"))
    bucket.put("a/object", IfMatch=response["ETag"])


def test_a_file_from_elsewhere_is_an_object(bucket: Bucket) -> None:
    quarry("mkdir", "-m", "777", bucket.path("directory"))
    etags = set()
    for data in (b"one", b"two"):
        quarry("put", "-", bucket.path("directory/file"), stdin=data)
        assert bucket.get("directory/file") == data
        etags |= {bucket.head_object(Key="directory/file")["ETag"], bucket.list_objects()["Contents"][0]["ETag"]}
    assert len(etags) == 2
    bucket.delete_object(Key="directory/file")
    assert quarry("ls", bucket.path()).split() == [b"directory"]


@pytest.mark.parametrize("name", ["a//b", "/", "a/./b", "a/../b", "a/.snapshot/b", ".quarry-uploads-1/a", "x" * 256])
def test_a_key_that_cannot_be_a_path_is_refused(bucket: Bucket, name: str) -> None:
    with pytest.raises(ClientError) as caught:
        bucket.put(name)
    assert caught.value.response["ResponseMetadata"]["HTTPStatusCode"] == 400
    assert "key" in caught.value.response["Error"]["Message"]
    assert quarry("ls", "-A", bucket.path()) == b""


def test_a_name_is_either_an_object_or_a_prefix(bucket: Bucket) -> None:
    bucket.put("a/b")
    for name in ("a", "a/b/c"):
        with pytest.raises(ClientError) as caught:
            bucket.put(name, b"other")
        assert caught.value.response["ResponseMetadata"]["HTTPStatusCode"] == 409
        with refused("NoSuchKey"):
            bucket.get(name)
    assert (bucket.keys(), bucket.get("a/b")) == (["a/b"], b"data")


def test_symbolic_links_lead_nowhere(bucket: Bucket) -> None:
    bucket.put("directory/object")
    quarry("ln", "-s", "directory", bucket.path("to-directory"))
    quarry("ln", "-s", "directory/object", bucket.path("to-object"))
    assert bucket.keys() == ["directory/object"]
    for name in ("to-directory/object", "to-object"):
        with refused("NoSuchKey"):
            bucket.get(name)


def test_snapshots_and_undelete_cover_objects(bucket: Bucket) -> None:
    bucket.put("a/object", b"first", Metadata={"a": "b"})
    quarry("snapshot", "create", bucket.path(), "before")
    bucket.put("a/object", b"second", Metadata={"a": "c"})
    assert quarry("cat", bucket.path(".snapshot/before/a/object")) == b"first"
    bucket.delete_object(Key="a/object")
    assert bucket.keys() == []
    quarry("undelete", "-R", bucket.path())
    response = bucket.get_object(Key="a/object")
    assert (response["Body"].read(), response["Metadata"]) == (b"second", {"a": "c"})


def test_copies_and_joined_parts_share_chunks(bucket: Bucket) -> None:
    bucket.put("source", contents(PART, seed=1))
    bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/source")
    assert chunks(bucket.path("copy")) == chunks(bucket.path("source"))

    upload = Upload.create(bucket)
    upload.add(1, FIRST)
    upload.add(2, FIRST)
    parts = quarry("find", bucket.path(), "-path", "*/.quarry-uploads*", "-type", "f", "-size", f"{PART}c").split()
    stored = set().union(*(chunks(part.decode()) for part in parts))
    upload.complete()
    assert chunks(bucket.path(upload.key)) == stored
