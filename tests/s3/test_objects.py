"""Single objects through boto3: reads, writes, copies, conditions and checksums."""

import hashlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from botocore.exceptions import ClientError
from harness import (
    MIB,
    Bucket,
    Gateway,
    Key,
    checksum,
    contents,
    etag,
    refused,
    send,
    sign,
    trailer_headers,
)


@pytest.mark.gate
def test_an_object_is_stored_replaced_and_deleted(bucket: Bucket) -> None:
    for data in (contents(300_000), b"", b"short"):
        assert bucket.put("a/b/object", data)["ETag"] == etag(data)
        assert bucket.get("a/b/object") == data
        head = bucket.head_object(Key="a/b/object")
        assert (head["ContentLength"], head["ETag"]) == (len(data), etag(data))
    for _ in range(2):
        bucket.delete_object(Key="a/b/object")
    with refused("NoSuchKey"):
        bucket.get("a/b/object")
    bucket.delete_bucket()
    with refused("NoSuchBucket"):
        bucket.put("object")


@pytest.mark.parametrize("size", [1, 4096, 65_537, MIB + 1, 64 * MIB + 1])
def test_objects_of_every_size_come_back(bucket: Bucket, size: int) -> None:
    data = contents(size)
    assert bucket.put("object", data)["ETag"] == etag(data)
    assert etag(bucket.get("object")) == etag(data)
    assert bucket.get("object", Range="bytes=-3") == data[-3:]


@pytest.mark.gate
def test_ranges_select_bytes(bucket: Bucket) -> None:
    data = contents(200_000)
    bucket.put("object", data)
    ranges = [("0-0", 0, 1), ("65530-65540", 65_530, 65_541), ("-10", 199_990, 200_000), ("150000-", 150_000, 200_000)]
    for text, start, end in [*ranges, ("199999-999999", 199_999, 200_000), ("-999999", 0, 200_000)]:
        response = bucket.get_object(Key="object", Range=f"bytes={text}")
        assert response["Body"].read() == data[start:end]
        assert response["ContentRange"] == f"bytes {start}-{end - 1}/200000"
        assert response["ResponseMetadata"]["HTTPStatusCode"] == 206
    with refused("InvalidRange"):
        bucket.get("object", Range="bytes=200000-")


@pytest.mark.parametrize(
    "name", ["with space", "a+b=c&d?e#f", "100%25", "größe/🙂", "<xml>'\"", "back\\slash", "x" * 255]
)
def test_unusual_keys_keep_their_spelling(bucket: Bucket, name: str) -> None:
    bucket.put(name, b"data")
    bucket.copy_object(Key=f"~/{name}", CopySource={"Bucket": bucket.name, "Key": name})
    assert bucket.keys() == [name, f"~/{name}"]
    assert bucket.get(f"~/{name}") == b"data"
    bucket.delete_objects(Delete={"Objects": [{"Key": name}, {"Key": f"~/{name}"}]})
    assert bucket.keys() == []


@pytest.mark.gate
def test_headers_metadata_and_tags_are_kept(bucket: Bucket) -> None:
    given = {
        "ContentType": "text/csv",
        "CacheControl": "max-age=60",
        "ContentDisposition": "attachment",
        "ContentEncoding": "gzip",
        "ContentLanguage": "de",
        "Metadata": {"colour": "deep blue"},
    }
    bucket.put("object", Tagging="team=a%20b", **given)
    head = bucket.head_object(Key="object")
    assert {name: head.get(name) for name in given} == given
    assert bucket.get_object_tagging(Key="object")["TagSet"] == [{"Key": "team", "Value": "a b"}]

    tags = [{"Key": "stage", "Value": "raw"}]
    bucket.put_object_tagging(Key="object", Tagging={"TagSet": tags})
    assert bucket.get_object_tagging(Key="object")["TagSet"] == tags
    tagged = bucket.head_object(Key="object")
    assert (tagged["ETag"], tagged["Metadata"]) == (head["ETag"], head["Metadata"])
    bucket.delete_object_tagging(Key="object")
    assert bucket.get_object_tagging(Key="object")["TagSet"] == []

    bucket.put("object")
    assert bucket.head_object(Key="object")["Metadata"] == {}


def test_a_request_can_override_response_headers(bucket: Bucket) -> None:
    bucket.put("object", ContentType="text/csv")
    response = bucket.get_object(Key="object", ResponseContentType="text/plain", ResponseContentDisposition="inline")
    assert (response["ContentType"], response["ContentDisposition"]) == ("text/plain", "inline")
    assert response["Body"].read() == b"data"


@pytest.mark.gate
def test_a_copy_is_independent_of_its_source(bucket: Bucket) -> None:
    data = contents(100_000)
    bucket.put("source", data, Metadata={"from": "source"})
    source = f"{bucket.name}/source"
    assert bucket.copy_object(Key="new/copy", CopySource=source)["CopyObjectResult"]["ETag"] == etag(data)
    bucket.copy_object(Key="source", CopySource=source, MetadataDirective="REPLACE", Metadata={"from": "copy"})
    assert bucket.head_object(Key="source")["Metadata"] == {"from": "copy"}
    assert bucket.get("source") == data
    with refused("PreconditionFailed"):
        bucket.copy_object(Key="other", CopySource=source, CopySourceIfMatch=etag(b"other"))
    bucket.put("source", b"replaced")
    assert bucket.get("new/copy") == data
    assert bucket.head_object(Key="new/copy")["Metadata"] == {"from": "source"}


def test_bulk_delete_removes_only_the_named_keys(bucket: Bucket) -> None:
    for name in ("a/1", "a/2", "b/1", "c"):
        bucket.put(name)
    names = ["a/1", "b/1", "c", "missing"]
    response = bucket.delete_objects(Delete={"Objects": [{"Key": name} for name in names]})
    assert sorted(entry["Key"] for entry in response["Deleted"]) == names
    assert "Errors" not in response
    assert bucket.keys() == ["a/2"]


def test_reads_obey_conditions(bucket: Bucket) -> None:
    bucket.put("object", b"data")
    modified = bucket.head_object(Key="object")["LastModified"]
    earlier = modified - timedelta(seconds=1)
    for holds in ({"IfMatch": etag(b"data")}, {"IfNoneMatch": etag(b"")}, {"IfModifiedSince": earlier}):
        assert bucket.get("object", **holds) == b"data"
    for unchanged in ({"IfNoneMatch": etag(b"data")}, {"IfModifiedSince": modified}):
        with refused("304"):
            bucket.get("object", **unchanged)
    for fails in ({"IfMatch": etag(b"")}, {"IfUnmodifiedSince": earlier}):
        with refused("PreconditionFailed"):
            bucket.get("object", **fails)


@pytest.mark.gate
def test_writes_obey_conditions(bucket: Bucket) -> None:
    with refused("NoSuchKey"):
        bucket.put("object", b"zero", IfMatch=etag(b"zero"))
    bucket.put("object", b"one", IfNoneMatch="*")
    with pytest.raises(ClientError, match="PreconditionFailed") as raised:
        bucket.put("object", b"two", IfNoneMatch="*")
    assert raised.value.response["Error"]["Condition"] == "If-None-Match"
    bucket.put("object", b"three", IfMatch=etag(b"one"))
    with refused("PreconditionFailed"):
        bucket.put("object", b"four", IfMatch=etag(b"one"))
    assert bucket.get("object") == b"three"


def test_a_large_put_that_is_refused_early_gets_its_status(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    bucket.put("object", b"old")
    url = f"{gateway.url}/{bucket.name}/object"
    # Without "Expect: 100-continue", the client reads the response only after it has sent everything.
    assert send("PUT", url, sign(key, "PUT", url, {"If-None-Match": "*"}), bytes(64 * MIB))[0] == 412
    assert bucket.get("object") == b"old"


def wins(bucket: Bucket, name: str, data: bytes, **condition: str) -> bool:
    try:
        bucket.put(name, data, **condition)
    except ClientError as error:
        assert error.response["Error"]["Code"] in ("PreconditionFailed", "ConditionalRequestConflict"), error
        return False
    return True


@pytest.fixture
def rivals(bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]) -> list[Bucket]:
    """Eight writers, half of them at a second gateway."""
    return [bucket, Bucket(start_gateway().client(key), bucket.name)] * 4


def test_one_of_many_racing_creators_wins(bucket: Bucket, rivals: list[Bucket]) -> None:
    with ThreadPoolExecutor(len(rivals)) as pool:
        for name in (f"round-{number}/lock" for number in range(15)):
            tries = [pool.submit(wins, rival, name, b"%d" % n, IfNoneMatch="*") for n, rival in enumerate(rivals)]
            winners = [b"%d" % n for n, attempt in enumerate(tries) if attempt.result()]
            assert winners == [bucket.get(name)]


def test_racing_conditional_updates_lose_nothing(bucket: Bucket, rivals: list[Bucket]) -> None:
    def increment(rival: Bucket) -> bool:
        current = rival.get_object(Key="counter")
        return wins(rival, "counter", b"%d" % (int(current["Body"].read()) + 1), IfMatch=current["ETag"])

    bucket.put("counter", b"0")
    with ThreadPoolExecutor(len(rivals)) as pool:
        outcomes = list(pool.map(increment, rivals * 20))
    assert set(outcomes) == {True, False}, "the writers did not compete"
    assert int(bucket.get("counter")) == sum(outcomes)


def test_a_download_keeps_its_version_while_the_object_is_replaced(bucket: Bucket) -> None:
    data = contents(40 * MIB)
    bucket.put("object", data)
    body = bucket.get_object(Key="object")["Body"]
    first = body.read(1)
    bucket.put("object", contents(40 * MIB, seed=1))
    assert etag(first + body.read()) == etag(data)


@pytest.mark.parametrize("algorithm", ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"])
def test_checksums_are_stored_and_returned(bucket: Bucket, algorithm: str) -> None:
    field, data = f"Checksum{algorithm}", contents(100_000)
    stored = bucket.put("object", data, ChecksumAlgorithm=algorithm)[field]
    # boto3 verifies the body against the returned checksum.
    response = bucket.get_object(Key="object", ChecksumMode="ENABLED")
    assert (response[field], response["Body"].read()) == (stored, data)
    assert bucket.get("object", ChecksumMode="ENABLED", Range="bytes=1-2") == data[1:3]
    with refused("BadDigest", "XAmzContentChecksumMismatch"):
        bucket.put("object", b"other", **{field: stored})
    assert bucket.get("object") == data


@pytest.mark.gate
def test_a_damaged_body_replaces_nothing(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    bucket.put("object", b"old")
    for field, algorithm in (("ContentMD5", "MD5"), ("ChecksumCRC32", "CRC32")):
        with refused("BadDigest", "XAmzContentChecksumMismatch"):
            bucket.put("object", b"damaged", **{field: checksum(algorithm, b"new")})
    url = f"{gateway.url}/{bucket.name}/object"
    headers = sign(key, "PUT", url, {"X-Amz-Content-SHA256": hashlib.sha256(b"new").hexdigest()})
    assert send("PUT", url, headers, b"damaged")[0] == 400
    assert bucket.get("object") == b"old"


@pytest.mark.gate
def test_a_checksum_in_a_trailer_is_verified(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    url = f"{gateway.url}/{bucket.name}/object"

    def put(data: str) -> int:
        body = f"4\r\n{data}\r\n0\r\nx-amz-checksum-crc32:{checksum('CRC32', b'good')}\r\n\r\n"
        return send("PUT", url, sign(key, "PUT", url, trailer_headers(4)), body.encode())[0]

    assert (put("good"), put("evil")) == (200, 400)
    response = bucket.get_object(Key="object")
    assert response["Body"].read() == b"good"
    assert "ContentEncoding" not in response


def test_unsupported_features_are_refused(bucket: Bucket) -> None:
    calls = [
        lambda: bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"}),
        lambda: bucket.put_bucket_website(WebsiteConfiguration={}),
        lambda: bucket.put("object", ServerSideEncryption="AES256"),
        lambda: bucket.put("object", ObjectLockLegalHoldStatus="ON"),
        lambda: bucket.put("object", GrantRead="id=1"),
    ]
    for call in calls:
        with refused("NotImplemented"):
            call()
    assert bucket.keys() == []
