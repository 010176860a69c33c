"""Multipart uploads through boto3."""

import base64
import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from boto3.s3.transfer import TransferConfig
from harness import (
    MIB,
    PART,
    ROOT,
    Bucket,
    Gateway,
    Key,
    checksum,
    contents,
    etag,
    quarry,
    refused,
    wait_until,
)

FIRST, LAST = contents(PART), contents(1000)


@dataclass
class Upload:
    """An upload and the parts that were sent."""

    bucket: Bucket
    key: str
    id: str
    parts: dict[int, dict[str, Any]] = field(default_factory=dict)

    @staticmethod
    def create(bucket: Bucket, key: str = "a/object", **arguments: Any) -> Upload:
        return Upload(bucket, key, bucket.create_multipart_upload(Key=key, **arguments)["UploadId"])

    def call(self, operation: str, **arguments: Any) -> Any:
        return getattr(self.bucket, operation)(Key=self.key, UploadId=self.id, **arguments)

    def add(self, number: int, data: bytes, algorithm: str | None = None) -> None:
        given = {f"Checksum{algorithm}": checksum(algorithm, data)} if algorithm else {}
        assert self.call("upload_part", PartNumber=number, Body=data, **given)["ETag"] == etag(data)
        self.parts[number] = {"PartNumber": number, "ETag": etag(data), **given}

    def complete(self, *numbers: int, **arguments: Any) -> Any:
        parts = [self.parts[number] for number in numbers or sorted(self.parts)]
        return self.call("complete_multipart_upload", MultipartUpload={"Parts": parts}, **arguments)


def joined_etag(*parts: bytes) -> str:
    digests = b"".join(hashlib.md5(part).digest() for part in parts)
    return f'"{hashlib.md5(digests).hexdigest()}-{len(parts)}"'


def uploads(bucket: Bucket, **arguments: Any) -> list[tuple[str, str]]:
    pages = bucket.pages("list_multipart_uploads", **arguments)
    return [(entry["Key"], entry["UploadId"]) for page in pages for entry in page.get("Uploads", [])]


@pytest.mark.gate
def test_an_upload_survives_its_gateway(bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]) -> None:
    doomed = start_gateway()
    upload = Upload.create(Bucket(doomed.client(key), bucket.name), ContentType="text/csv", Metadata={"a": "b"})
    upload.add(1, FIRST)
    doomed.kill()

    upload.bucket = bucket
    assert uploads(bucket) == [(upload.key, upload.id)]
    assert bucket.list_objects_v2(Delimiter="/")["KeyCount"] == 0
    upload.add(2, LAST)
    assert upload.complete()["ETag"] == joined_etag(FIRST, LAST)
    response = bucket.get_object(Key=upload.key)
    assert etag(response["Body"].read()) == etag(FIRST + LAST)
    assert response["ETag"] == joined_etag(FIRST, LAST)
    assert (response["ContentType"], response["Metadata"]) == ("text/csv", {"a": "b"})
    assert (uploads(bucket), bucket.keys()) == ([], [upload.key])


@pytest.mark.gate
def test_an_upload_can_fill_a_quota_exactly(bucket: Bucket) -> None:
    quarry("quota", "set", f"{ROOT}/{bucket.name}", "--bytes", str(len(FIRST + LAST)))
    upload = Upload.create(bucket)
    upload.add(1, FIRST)
    upload.add(2, LAST)
    with refused("QuotaExceeded"):
        upload.add(3, b"x")
    upload.complete()
    assert bucket.get_object(Key=upload.key)["Body"].read() == FIRST + LAST
    with refused("QuotaExceeded"):
        bucket.put("more")
    bucket.delete_object(Key=upload.key)
    bucket.put("more")


def test_parts_can_be_replaced_reordered_and_left_out(bucket: Bucket) -> None:
    upload = Upload.create(bucket)
    for number, data in ((10_000, LAST), (3, b"replaced"), (7, b"left out"), (3, FIRST)):
        upload.add(number, data)
    pages = bucket.pages("list_parts", Key=upload.key, UploadId=upload.id, PaginationConfig={"PageSize": 2})
    parts = [(part["PartNumber"], part["Size"]) for page in pages for part in page["Parts"]]
    assert parts == [(3, PART), (7, 8), (10_000, len(LAST))]
    upload.complete(3, 10_000)
    assert etag(bucket.get(upload.key)) == etag(FIRST + LAST)
    assert bucket.get(upload.key, Range=f"bytes={PART - 2}-{PART + 1}") == FIRST[-2:] + LAST[:2]


def test_a_refused_completion_keeps_the_upload(bucket: Bucket) -> None:
    upload = Upload.create(bucket)
    for number, data in enumerate((FIRST, LAST, LAST), start=1):
        upload.add(number, data)
    with refused("EntityTooSmall"):
        upload.complete(1, 2, 3)
    with refused("InvalidPartOrder"):
        upload.complete(2, 1)
    for wrong in ({"PartNumber": 1, "ETag": etag(b"other")}, {"PartNumber": 4, "ETag": etag(LAST)}):
        with refused("InvalidPart"):
            upload.call("complete_multipart_upload", MultipartUpload={"Parts": [wrong]})
    assert bucket.keys() == []
    upload.complete(1, 2)
    assert etag(bucket.get(upload.key)) == etag(FIRST + LAST)


def test_completion_obeys_conditions(bucket: Bucket) -> None:
    upload = Upload.create(bucket)
    upload.add(1, LAST)
    bucket.put(upload.key, b"earlier")
    for condition in ({"IfNoneMatch": "*"}, {"IfMatch": etag(b"other")}):
        with refused("PreconditionFailed"):
            upload.complete(**condition)
    assert bucket.get(upload.key) == b"earlier"
    upload.complete(IfMatch=etag(b"earlier"))
    assert bucket.get(upload.key) == LAST


def test_an_aborted_upload_leaves_nothing(bucket: Bucket) -> None:
    upload = Upload.create(bucket)
    upload.add(1, LAST)
    upload.call("abort_multipart_upload")
    for call in (upload.complete, lambda: upload.add(2, LAST), lambda: upload.call("list_parts")):
        with refused("NoSuchUpload"):
            call()
    assert uploads(bucket) == []
    bucket.delete_bucket()


def test_a_repeated_completion_succeeds_until_the_object_is_replaced(bucket: Bucket) -> None:
    upload = Upload.create(bucket)
    upload.add(1, LAST)
    for _ in range(2):
        assert upload.complete(IfNoneMatch="*")["ETag"] == joined_etag(LAST)
    assert quarry("ls", "-A", bucket.path()).split() == [b"a"]
    bucket.put(upload.key, b"later")
    with refused("NoSuchUpload"):
        upload.complete()
    assert bucket.get(upload.key) == b"later"


def test_more_parts_than_one_command_clones_are_joined(bucket: Bucket) -> None:
    bucket.put("source", contents(PART + 70))
    upload = Upload.create(bucket)
    for number in range(1, 71):
        source = {"CopySource": f"{bucket.name}/source", "CopySourceRange": f"bytes={number}-{number + PART - 1}"}
        copied = upload.call("upload_part_copy", PartNumber=number, **source)
        upload.parts[number] = {"PartNumber": number, "ETag": copied["CopyPartResult"]["ETag"]}
    upload.complete()
    assert bucket.head_object(Key=upload.key)["ContentLength"] == 70 * PART
    data = bucket.get("source")
    for number in (1, 64, 65, 70):
        part = bucket.get(upload.key, Range=f"bytes={(number - 1) * PART}-{number * PART - 1}")
        assert etag(part) == etag(data[number : number + PART])


def test_a_user_who_may_write_one_directory_uploads_there(bucket: Bucket, gateway: Gateway) -> None:
    other = Bucket(gateway.client(Key.of_new_user("dora")), bucket.name)
    quarry("chmod", "755", bucket.path())
    quarry("mkdir", "-m", "777", bucket.path("shared"))
    upload = Upload.create(other, "shared/new/object")
    upload.add(1, LAST)
    assert uploads(other, Prefix="shared/") == [(upload.key, upload.id)]
    assert (uploads(bucket), bucket.keys()) == ([(upload.key, upload.id)], [])
    upload.complete()
    assert bucket.get(upload.key) == LAST


def test_an_abandoned_upload_expires(bucket: Bucket, start_gateway: Callable[..., Gateway]) -> None:
    bucket.put("object")
    upload = Upload.create(bucket)
    upload.add(1, LAST)
    start_gateway("--upload-expiry", "1s")
    wait_until("the parts to be removed", lambda: quarry("ls", "-A", bucket.path()).split() == [b"object"])
    with refused("NoSuchUpload"):
        upload.complete()
    assert bucket.get("object") == b"data"


def test_a_bucket_is_deleted_with_its_uploads_and_empty_directories(bucket: Bucket) -> None:
    upload = Upload.create(bucket)
    upload.add(1, LAST)
    quarry("mkdir", "-m", "777", bucket.path("empty"), bucket.path("empty/too"))
    quarry("ln", "-s", "target", bucket.path("empty/link"))
    with refused("BucketNotEmpty"):
        bucket.delete_bucket()
    assert len(upload.call("list_parts")["Parts"]) == 1
    quarry("rm", bucket.path("empty/link"))
    bucket.delete_bucket()
    with refused("404"):
        bucket.head_bucket()


def test_uploads_are_listed_by_key(bucket: Bucket) -> None:
    created = [Upload.create(bucket, name) for name in ("b", "a/2", "a/1", "a/1")]
    listed = uploads(bucket, PaginationConfig={"PageSize": 1})
    assert [name for name, _ in listed] == ["a/1", "a/1", "a/2", "b"]
    assert set(listed) == {(upload.key, upload.id) for upload in created}
    assert uploads(bucket, Prefix="a/") == listed[:3]


def test_parts_are_copied_from_ranges_of_objects(bucket: Bucket) -> None:
    data = contents(PART + 100)
    bucket.put("source", data)
    bucket.put("small", LAST)
    upload = Upload.create(bucket)
    sources = [("source", {"CopySourceRange": f"bytes=7-{PART + 6}"}), ("small", {})]
    for number, (name, limits) in enumerate(sources, start=1):
        copied = upload.call("upload_part_copy", PartNumber=number, CopySource=f"{bucket.name}/{name}", **limits)
        upload.parts[number] = {"PartNumber": number, "ETag": copied["CopyPartResult"]["ETag"]}
        bucket.delete_object(Key=name)
    assert upload.complete()["ETag"] == joined_etag(data[7 : PART + 7], LAST)
    assert etag(bucket.get(upload.key)) == etag(data[7 : PART + 7] + LAST)


@pytest.mark.parametrize("algorithm", ["CRC32", "SHA256"])
def test_a_composite_checksum_covers_the_checksums_of_the_parts(bucket: Bucket, algorithm: str) -> None:
    upload = Upload.create(bucket, ChecksumAlgorithm=algorithm)
    upload.add(1, FIRST, algorithm)
    upload.add(2, LAST, algorithm)
    raw = b"".join(base64.b64decode(checksum(algorithm, part)) for part in (FIRST, LAST))
    composite, name = f"{checksum(algorithm, raw)}-2", f"Checksum{algorithm}"
    assert upload.complete()[name] == composite
    assert bucket.head_object(Key=upload.key, ChecksumMode="ENABLED")[name] == composite


def test_a_full_object_checksum_is_verified(bucket: Bucket) -> None:
    upload = Upload.create(bucket, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
    upload.add(1, FIRST, "CRC32")
    upload.add(2, LAST, "CRC32")
    with refused("BadDigest"):
        upload.complete(ChecksumCRC32=checksum("CRC32", FIRST), ChecksumType="FULL_OBJECT")
    whole = checksum("CRC32", FIRST + LAST)
    upload.complete(ChecksumCRC32=whole, ChecksumType="FULL_OBJECT")
    assert bucket.head_object(Key=upload.key, ChecksumMode="ENABLED")["ChecksumCRC32"] == whole


def test_managed_transfers_upload_copy_and_download(bucket: Bucket, tmp_path: Path) -> None:
    data = contents(20 * MIB + 1)
    (tmp_path / "up").write_bytes(data)
    # The default asks whether this machine is an EC2 instance.
    config = TransferConfig(preferred_transfer_client="classic")
    bucket.upload_file(Filename=str(tmp_path / "up"), Key="object", Config=config)
    bucket.copy(CopySource={"Bucket": bucket.name, "Key": "object"}, Key="copy", Config=config)
    assert bucket.head_object(Key="copy")["ETag"].endswith('-3"')
    bucket.download_file(Key="copy", Filename=str(tmp_path / "down"), Config=config)
    assert etag((tmp_path / "down").read_bytes()) == etag(data)
