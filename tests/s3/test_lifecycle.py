"""Lifecycle rules. A gateway applies them when it starts, and 24 times in each of its days."""

from collections.abc import Callable

import pytest
from harness import Bucket, Gateway, quarry, refused, wait_until

PAST = {"Date": "2020-01-01"}


def set_rules(bucket: Bucket, *rules: dict) -> None:
    configuration = {"Rules": [{"Status": "Enabled", **rule} for rule in rules]}
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration=configuration)


@pytest.mark.gate
def test_rules_expire_only_their_objects_and_undelete_restores_them(
    bucket: Bucket, start_gateway: Callable[..., Gateway]
) -> None:
    kept = ["disabled/a", "future/a", "loa", "loh", "sized/small", "tagged/no", "tagged/other", "young/a"]
    expired = ["log+", "log/a/b", "logs/a", "sized/large", "tagged/yes", *(f"z/{number}" for number in range(300))]
    for name in kept + expired:
        tags = {"tagged/yes": "a=1&b=2", "tagged/other": "a=2"}.get(name, "")
        bucket.put(name, b"large" * 9 if "large" in name else b"data", Tagging=tags)
    upload = {"Key": "a", "UploadId": bucket.create_multipart_upload(Key="a")["UploadId"]}
    bucket.upload_part(PartNumber=1, Body=b"large" * 9, **upload)
    set_rules(
        bucket,
        {"Filter": {"Prefix": "disabled/"}, "Expiration": PAST, "Status": "Disabled"},
        {"Filter": {"Prefix": "future/"}, "Expiration": {"Date": "2200-01-01"}},
        {"Filter": {}, "Expiration": {"Days": 1}, "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}},
        {"Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}},
        {"Prefix": "log", "Expiration": PAST},
        {"Filter": {"ObjectSizeGreaterThan": 4}, "Expiration": PAST},
        {"Filter": {"And": {"Prefix": "tagged/", "Tags": [{"Key": "a", "Value": "1"}]}}, "Expiration": PAST},
        {"Filter": {"Prefix": "z/"}, "Expiration": PAST},
    )
    start_gateway()
    wait_until("the last rule to be applied", lambda: not bucket.keys(Prefix="z/"))
    assert (bucket.keys(), len(bucket.list_parts(**upload)["Parts"])) == (kept, 1)
    bucket.delete_bucket_lifecycle()
    quarry("undelete", "-R", bucket.path())
    assert (bucket.keys(), bucket.get("log/a/b")) == (sorted(kept + expired), b"data")


def test_objects_and_uploads_expire_by_age(
    bucket: Bucket, start_gateway: Callable[..., Gateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUARRY_TEST_DAY_SECONDS", "1")
    for prefix in ("long/", "short/"):
        bucket.put(f"{prefix}object")
        bucket.create_multipart_upload(Key=f"{prefix}upload")
        start_gateway()
    quarry("touch", "-d", "2001-01-01", bucket.path("long/object"))
    rules = [
        {
            "Prefix": prefix,
            "Expiration": {"Days": days},
            "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": days},
        }
        for prefix, days in (("long/", 1000), ("short/", 2))
    ]
    set_rules(bucket, *rules)

    def left() -> list[str]:
        return bucket.keys() + [upload["Key"] for upload in bucket.list_multipart_uploads().get("Uploads", [])]

    wait_until("the short rule to be applied", lambda: len(left()) <= 2)
    assert left() == ["long/object", "long/upload"]


def test_invalid_rules_are_refused(bucket: Bucket) -> None:
    for rule, code in (
        ({"Prefix": "", "Expiration": {"Days": 0}}, "InvalidArgument"),
        ({"Prefix": "", "Expiration": {"Days": 1, **PAST}}, "InvalidArgument"),
        ({"Prefix": "a", "Filter": {"Prefix": "b"}, "Expiration": PAST}, "MalformedXML"),
        ({"Prefix": "", "Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]}, "InvalidStorageClass"),
        ({"Prefix": ""}, "InvalidRequest"),
    ):
        with refused(code):
            set_rules(bucket, rule)
    with refused("NoSuchLifecycleConfiguration"):
        bucket.get_bucket_lifecycle_configuration()
