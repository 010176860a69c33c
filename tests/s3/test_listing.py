"""Buckets, and both listings compared with a model of S3's order."""

import itertools
from typing import Any

import pytest
from harness import Bucket, Client, etag, refused

# A directory sorts as its name with a slash, so "a/" lies between "a.b/" and "a0".
KEYS = ["a!", "a+", "a-1/x", "a.b/c", "a.b.c", "a/a b", "a/b+/x", "a/b/c", "a/b0", "a/é", "a0", "ab/c/d", "b", "é/x"]

OPERATIONS = ["list_objects", "list_objects_v2"]


def expected(prefix: str, delimiter: str, after: str) -> list[str]:
    """The keys and common prefixes that S3 lists."""
    found = set()
    for key in KEYS:
        if key.startswith(prefix) and key > after:
            end = key.find(delimiter, len(prefix)) if delimiter else -1
            found.add(key if end < 0 else key[: end + len(delimiter)])
    return sorted(found)


def listed(bucket: Bucket, operation: str, size: int, **arguments: Any) -> list[str]:
    names = []
    for page in bucket.pages(operation, PaginationConfig={"PageSize": size}, **arguments):
        keys = [entry["Key"] for entry in page.get("Contents", [])]
        prefixes = [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
        assert (keys, prefixes) == (sorted(keys), sorted(prefixes))
        assert len(keys + prefixes) <= size
        for entry in page.get("Contents", []):
            assert (entry["ETag"], entry["Size"]) == (etag(entry["Key"].encode()), len(entry["Key"].encode()))
        names += sorted(keys + prefixes)
    return names


@pytest.fixture
def filled(bucket: Bucket) -> Bucket:
    for key in reversed(KEYS):
        bucket.put(key, key.encode())
    return bucket


@pytest.mark.gate
def test_listings_have_the_order_of_s3(filled: Bucket) -> None:
    for operation, delimiter in itertools.product(OPERATIONS, ["", "/"]):
        assert listed(filled, operation, 4, Delimiter=delimiter) == expected("", delimiter, "")


@pytest.mark.parametrize("operation", OPERATIONS)
def test_every_prefix_delimiter_and_page_size_agrees_with_the_model(filled: Bucket, operation: str) -> None:
    prefixes = ["", "a", "a/", "a/b", "a/b/", "a/b/c", "a/b/c/", "b/", "missing/x", "é"]
    for prefix, delimiter, size in itertools.product(prefixes, ["", "/", ".", "b/"], [1, 3, 1000]):
        names = listed(filled, operation, size, Prefix=prefix, Delimiter=delimiter)
        assert names == expected(prefix, delimiter, ""), (prefix, delimiter, size)


@pytest.mark.parametrize(("operation", "field"), [("list_objects", "Marker"), ("list_objects_v2", "StartAfter")])
def test_a_listing_starts_after_any_text(filled: Bucket, operation: str, field: str) -> None:
    for prefix, after in itertools.product(["", "a/"], [*KEYS, "0", "a", "a.", "a/", "a/b", "a/b/", "a/b/c/d", "ü"]):
        names = listed(filled, operation, 1000, Prefix=prefix, **{field: after})
        assert names == expected(prefix, "", after), (prefix, after)


def test_paging_continues_while_its_keys_are_deleted(filled: Bucket) -> None:
    seen: list[str] = []
    for page in filled.client.get_paginator("list_objects_v2").paginate(Bucket=filled.name, MaxKeys=2):
        for entry in page.get("Contents", []):
            assert entry["Key"] not in seen
            seen.append(entry["Key"])
            filled.delete_object(Key=entry["Key"])
    assert seen == sorted(KEYS)


def test_a_prefix_disappears_with_its_last_key(bucket: Bucket) -> None:
    bucket.put("made/on/the/way")
    bucket.put("marker/", b"")
    bucket.put("marker/object")
    assert bucket.keys() == ["made/on/the/way", "marker/", "marker/object"]
    for name in ("made/on/the/way", "marker/object"):
        bucket.delete_object(Key=name)
    assert bucket.list_objects_v2(Delimiter="/")["CommonPrefixes"] == [{"Prefix": "marker/"}]
    bucket.delete_object(Key="marker/")
    assert bucket.list_objects_v2(Delimiter="/")["KeyCount"] == 0


def test_a_directory_is_not_an_object(bucket: Bucket) -> None:
    bucket.put("directory/object")
    with refused("404"):
        bucket.head_object(Key="directory")
    bucket.delete_object(Key="directory")
    bucket.delete_object(Key="directory/")
    assert bucket.get("directory/object") == b"data"


def test_only_an_empty_bucket_is_deleted(s3: Client, bucket: Bucket) -> None:
    def names() -> list[str]:
        return [entry["Name"] for entry in s3.list_buckets()["Buckets"]]

    bucket.put("a/object")
    with refused("BucketNotEmpty"):
        bucket.delete_bucket()
    assert bucket.name in names()
    bucket.delete_object(Key="a/object")
    bucket.delete_bucket()
    assert bucket.name not in names()
    with refused("404"):
        bucket.head_bucket()
    with refused("NoSuchBucket"):
        bucket.keys()
