"""Buckets in a cluster with three metadata shards."""

import json
from collections.abc import Callable

from harness import MIB, Bucket, Gateway, Key, contents, quarry, refused, wait_until
from test_lifecycle import PAST, set_rules
from test_multipart import FIRST, LAST, Upload


def shard_of(path: str) -> int:
    return int(quarry("stat", "-c", "%i", path)) >> 48


def chunks(path: str) -> set[str]:
    return {str(extent["chunk"]) for extent in json.loads(quarry("locate", path, "--json"))["extents"]}


def add_directories(bucket: Bucket) -> None:
    for shard, name in enumerate(["zero", "one", "two"]):
        quarry("mkdir", "-m", "777", "--shard", str(shard), bucket.path(name))


def test_objects_are_stored_in_the_shard_of_their_directory(
    bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]
) -> None:
    add_directories(bucket)
    # A new gateway has not met a second shard, so it writes its first object for the wrong one.
    fresh = Bucket(start_gateway().client(key), bucket.name)
    sizes = {"one/first": 70_000, "one/a/b": 1000, "one/inline": 10, "two/large": 2 * MIB, "zero/a": 1000}
    for name, size in sizes.items():
        fresh.put(name, contents(size))
    for name, size in sizes.items():
        assert bucket.get(name) == contents(size)
    assert [shard_of(bucket.path(name)) for name in sizes] == [1, 1, 1, 2, 0]
    assert bucket.keys() == sorted(sizes)

    bucket.delete_object(Key="one/a/b")
    assert b"a" not in quarry("ls", bucket.path("one")).split()
    with refused("PreconditionFailed"):
        bucket.put("one/first", contents(1000), IfNoneMatch="*")


def test_a_file_that_was_moved_from_another_shard_is_an_object(bucket: Bucket) -> None:
    add_directories(bucket)
    bucket.put("one/object", contents(1000))
    quarry("mv", bucket.path("one/object"), bucket.path("two/object"))
    assert bucket.get("two/object") == contents(1000)
    bucket.put("two/object", contents(2000))
    assert bucket.get("two/object") == contents(2000)
    assert shard_of(bucket.path("two/object")) == 2


def test_a_copy_shares_chunks_only_within_a_shard(bucket: Bucket) -> None:
    add_directories(bucket)
    bucket.put("one/source", contents(100_000))
    for name in ("one/copy", "two/copy"):
        bucket.copy_object(Key=name, CopySource=f"{bucket.name}/one/source")
        assert bucket.get(name) == contents(100_000)
    assert chunks(bucket.path("one/copy")) == chunks(bucket.path("one/source"))
    assert not chunks(bucket.path("two/copy")) & chunks(bucket.path("one/source"))


def test_a_spread_bucket_takes_puts_and_multipart_uploads(bucket: Bucket) -> None:
    quarry("policy", "set", bucket.path(), "placement=spread")
    names = [f"{prefix}/{name}" for prefix in "abc" for name in ("first", "second")]
    for name in names:
        bucket.put(name, contents(1000))
    assert len({shard_of(bucket.path(prefix)) for prefix in "abc"}) > 1
    upload = Upload.create(bucket, "b/joined")
    upload.add(1, FIRST)
    upload.add(2, LAST)
    upload.complete()
    assert bucket.get("b/joined") == FIRST + LAST
    assert bucket.keys() == sorted([*names, "b/joined"])
    for name in bucket.keys():  # noqa: SIM118
        bucket.delete_object(Key=name)
    bucket.delete_bucket()


def test_a_policy_keeps_a_directory_in_every_shard(bucket: Bucket) -> None:
    add_directories(bucket)
    for top in ("zero", "one"):
        bucket.put(f"{top}/kept/object")
        quarry("policy", "set", bucket.path(f"{top}/kept"), "redundancy=replicas")
        bucket.delete_object(Key=f"{top}/kept/object")
        assert quarry("ls", bucket.path(top)).split() == [b"kept"]
        bucket.put(f"{top}/plain/object")
        quarry("rm", bucket.path(f"{top}/plain/object"))
        bucket.put(f"{top}/plain", LAST)
    assert bucket.keys() == ["one/plain", "two/", "zero/plain"]


def test_acls_and_lifecycle_rules_reach_every_shard(
    bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]
) -> None:
    add_directories(bucket)
    gateway = start_gateway()
    fresh, anonymous = Bucket(gateway.client(key), bucket.name), Bucket(gateway.anonymous(), bucket.name)
    fresh.put("one/public", contents(70_000), ACL="public-read")
    fresh.copy_object(Key="two/public", CopySource=f"{bucket.name}/one/public", ACL="public-read")
    fresh.copy_object(Key="two/private", CopySource=f"{bucket.name}/one/public", ACL="private")
    assert anonymous.get("one/public") == anonymous.get("two/public") == contents(70_000)
    assert quarry("stat", "-c", "%a", bucket.path("two/private")).strip() == b"600"
    set_rules(bucket, {"Prefix": "two/", "Expiration": PAST})
    start_gateway()
    wait_until("the rule to be applied", lambda: not bucket.keys(Prefix="two/"))
    assert "one/public" in bucket.keys()  # noqa: SIM118
