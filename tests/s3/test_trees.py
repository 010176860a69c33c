"""One tree that several users change through S3 and through the file system."""

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from harness import ROOT, Bucket, Gateway, Key, etag, quarry, refused
from test_multipart import LAST, Upload, uploads

NUMBERS = itertools.count()


@dataclass(frozen=True)
class User:
    """An ordinary user's access key and client file."""

    key: Key
    file: Path

    def run(self, *arguments: str | Path, stdin: bytes = b"") -> bytes:
        return quarry("--cluster", self.file, *arguments, stdin=stdin)


def add_user(name: str, directories: pytest.TempPathFactory) -> User:
    file = directories.mktemp(name) / "client.toml"
    quarry("user", "add", name, "--out", file)
    return User(Key.add(name), file)


@pytest.fixture(scope="module")
def owner(tmp_path_factory: pytest.TempPathFactory) -> User:
    return add_user("olga", tmp_path_factory)


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> User:
    return add_user("rita", tmp_path_factory)


@pytest.fixture
def bucket(gateway: Gateway, owner: User) -> Bucket:
    """A bucket of `owner`, whose directories go to all shards."""
    created = Bucket(gateway.client(owner.key), f"tree-{next(NUMBERS)}")
    created.create_bucket()
    quarry("chmod", "755", created.path())
    quarry("policy", "set", created.path(), "placement=spread")
    return created


@pytest.fixture
def guest(bucket: Bucket, gateway: Gateway, key: Key) -> Bucket:
    """The same bucket, as the user anna."""
    return Bucket(gateway.client(key), bucket.name)


def test_user_metadata_survives_a_restore_but_not_an_edit(bucket: Bucket, owner: User) -> None:
    sent = {"md5chksum": "old", "color": "red"}
    bucket.put("put", Metadata=sent)
    owner.run("put", "-", bucket.path("file"), stdin=b"data")
    for name in ("copy", "file"):
        bucket.copy_object(Key=name, CopySource=f"{bucket.name}/file", MetadataDirective="REPLACE", Metadata=sent)
    owner.run("snapshot", "create", bucket.path(), "before")
    for name in bucket.keys():  # noqa: SIM118
        assert bucket.head_object(Key=name)["Metadata"] == sent, name
        owner.run("append", bucket.path(name), stdin=b"more")
        assert bucket.head_object(Key=name)["Metadata"] == {}, name
    owner.run("cp", "-a", bucket.path(".snapshot/before"), bucket.path("restored"))
    for name in ("copy", "file", "put"):
        assert bucket.head_object(Key=f"restored/{name}")["Metadata"] == sent, name


def test_deleting_all_keys_removes_a_tree_from_elsewhere(bucket: Bucket, owner: User) -> None:
    owner.run("mkdir", "-p", bucket.path("table/day=1"), bucket.path("table/empty/too"), bucket.path("void"))
    owner.run("put", "-", bucket.path("table/day=1/part"), stdin=b"row")
    keys = bucket.keys()
    assert keys == ["table/day=1/part", "table/empty/too/", "void/"]
    assert [bucket.get(name) for name in keys] == [b"row", b"", b""]
    assert bucket.list_objects_v2(Delimiter="/")["CommonPrefixes"] == [{"Prefix": "table/"}, {"Prefix": "void/"}]
    assert not bucket.delete_objects(Delete={"Objects": [{"Key": name} for name in keys]}).get("Errors")
    assert quarry("ls", "-A", bucket.path()) == b""


def test_a_closed_directory_outlives_its_keys_unseen(bucket: Bucket, guest: Bucket, owner: User) -> None:
    for top in ("a-1", "a-2"):
        owner.run("mkdir", "-p", "-m", "700", bucket.path(f"{top}/b/closed"))
        bucket.put(f"{top}/b/closed/old")
        bucket.delete_object(Key=f"{top}/b/closed/old")
    for prefix, delimiter in itertools.product(["", "a-1/", "a-1/b/closed/"], ["", "/", "-"]):
        assert bucket.list_objects_v2(Prefix=prefix, Delimiter=delimiter)["KeyCount"] == 0, (prefix, delimiter)
    bucket.put("a-1/b/closed/new")
    assert bucket.list_objects_v2(Delimiter="/")["CommonPrefixes"] == [{"Prefix": "a-1/"}]
    with refused("AccessDenied"):
        guest.get("a-1/b/closed/new")


def test_the_umask_of_the_gateway_decides_which_mode_is_kept(
    bucket: Bucket, owner: User, start_gateway: Callable[..., Gateway]
) -> None:
    generous = Bucket(start_gateway("--umask", "002").client(owner.key), bucket.name)
    owner.run("mkdir", "-m", "755", bucket.path("kept"))
    for name in ("kept/object", "plain/object", "too/object"):
        generous.put(name)
    for name in generous.keys():  # noqa: SIM118
        generous.delete_object(Key=name)
    assert quarry("ls", "-A", bucket.path()).split() == [b"kept"]


def test_a_copy_onto_itself_keeps_the_permissions(bucket: Bucket, guest: Bucket, owner: User) -> None:
    for name, data, mode in (("d/empty", b"", "600"), ("e/read-only", LAST, "400")):
        bucket.put(name, data, Tagging="a=b")
        owner.run("chmod", mode, bucket.path(name))
        owner.run("acl", "set", "user:anna:r", bucket.path(name))
        before = quarry("stat", "-c", "%a %u %i", bucket.path(name))
        bucket.copy_object(Key=name, CopySource=f"{bucket.name}/{name}", MetadataDirective="REPLACE", ContentType="a/b")
        assert quarry("stat", "-c", "%a %u %i", bucket.path(name)) == before
        response = guest.get_object(Key=name)
        assert (response["ContentType"], response["ETag"], response["TagCount"]) == ("a/b", etag(data), 1)


def test_an_upload_does_not_fail_the_commands_of_others(
    bucket: Bucket, guest: Bucket, owner: User, reader: User, tmp_path: Path
) -> None:
    bucket.put("object")
    owner.run("acl", "set", "user:anna:rwx", bucket.path())
    Upload.create(guest).add(1, LAST)
    for number, user in enumerate((owner, reader)):
        user.run("du", "-a", bucket.path())
        user.run("cp", "-r", bucket.path(), f"{ROOT}/{bucket.name}-copy-{number}")
        user.run("sync", f"quarry://{bucket.path()}", tmp_path / str(number))
        assert (tmp_path / str(number) / "object").read_bytes() == b"data"
    assert reader.run("ls", "-A", bucket.path()).split() == [b"object"]
    owner.run("backup", "init", tmp_path / "backups")
    owner.run("backup", "create", bucket.path(), tmp_path / "backups")


def test_the_owner_removes_a_tree_with_an_upload(bucket: Bucket, guest: Bucket, owner: User) -> None:
    owner.run("chmod", "1777", bucket.path())
    Upload.create(guest).add(1, LAST)
    owner.run("rm", "-r", bucket.path())
    with refused("404"):
        bucket.head_bucket()


def test_the_owner_of_a_bucket_lists_and_aborts_every_upload(
    bucket: Bucket, guest: Bucket, owner: User, reader: User, gateway: Gateway
) -> None:
    owner.run("mkdir", "-m", "1777", bucket.path("shared"))
    deep = Upload.create(guest, "shared/object")
    owner.run("chmod", "777", bucket.path())
    top = Upload.create(guest, "top")
    stranger = Bucket(gateway.client(reader.key), bucket.name)
    assert (uploads(bucket), uploads(stranger)) == ([(deep.key, deep.id), (top.key, top.id)], [])
    for upload in (deep, top):
        upload.add(1, LAST)
        upload.bucket = stranger
        with refused("NoSuchUpload"):
            upload.call("abort_multipart_upload")
        upload.bucket = bucket
        with refused("NoSuchUpload"):
            upload.complete()
        listed = upload.call("list_parts")
        assert (listed["Initiator"]["DisplayName"], listed["Parts"][0]["ETag"]) == ("anna", etag(LAST))
        upload.call("abort_multipart_upload")
    assert quarry("find", bucket.path(), "-name", ".quarry-*") == b""
    Upload.create(guest).add(1, LAST)
    bucket.delete_bucket()


def test_parts_for_a_private_directory_stay_private(bucket: Bucket, guest: Bucket, owner: User) -> None:
    owner.run("chmod", "777", bucket.path())
    guest.put("private/", b"")
    quarry("chmod", "700", bucket.path("private"))
    Upload.create(guest, "private/object").add(1, LAST)
    part = quarry("find", bucket.path(), "-type", "f").decode().strip()
    assert quarry("stat", "-c", "%a", part).strip() == b"600"
    public = Upload.create(guest, "public")
    public.add(1, LAST)
    public.complete()
    assert quarry("stat", "-c", "%a", bucket.path("public")).strip() == b"644"
    assert b"olga" not in quarry("acl", "get", bucket.path("public"))


@pytest.mark.parametrize("way", ["775", "2775", "u:anna:rwx", "u:anna:rwx,d:u:anna:rwx"])
def test_a_shared_bucket_is_shared_at_every_depth(
    way: str, bucket: Bucket, guest: Bucket, owner: User, reader: User, gateway: Gateway
) -> None:
    if way.isdigit():
        # The owner is not in this group.
        quarry("chgrp", "anna", bucket.path())
        quarry("chmod", way, bucket.path())
    else:
        owner.run("acl", "set", way, bucket.path())
    stranger = Bucket(gateway.client(reader.key), bucket.name)
    for top, (first, second) in enumerate([(bucket, guest), (guest, bucket)] * 2):
        first.put(f"{top}/a/first")
        upload = Upload.create(second, f"{top}/a/b/second")
        upload.add(1, b"data")
        upload.complete()
        with refused("AccessDenied"):
            stranger.put(f"{top}/a/b/third")
        assert first.get(upload.key) == second.get(f"{top}/a/first")
        first.delete_object(Key=upload.key)
        second.delete_object(Key=f"{top}/a/first")
    assert bucket.keys() == []
    # With a default ACL, a directory has its creator's group, and only that user prunes it.
    assert "d:" in way or quarry("ls", "-A", bucket.path()) == b""


def test_sharing_a_bucket_opens_no_existing_directory(bucket: Bucket, guest: Bucket, owner: User) -> None:
    bucket.put("old/a")
    owner.run("acl", "set", "user:anna:rwx", bucket.path())
    bucket.delete_object(Key="old/a")
    with refused("AccessDenied"):
        guest.put("old/b")
    owner.run("acl", "set", "-R", "user:anna:rwX", bucket.path())
    guest.put("old/new/b")
    owner.run("chmod", "700", bucket.path())
    with refused("AccessDenied"):
        guest.put("old/new/c")
