"""Who may do what: the limits of keys, private buckets, canned ACLs and bucket policies."""

import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from botocore import xform_name
from botocore.exceptions import ClientError
from harness import Bucket, Gateway, Key, quarry, refused, send, wait_until

# The callers, each with a letter. All keys with limits belong to the bucket's owner.
CALLERS = {
    "o": "the owner",
    "r": "a read-only key",
    "b": "a key for the bucket",
    "p": "a key for the directory",
    "q": "a read-only key for the directory",
    "x": "a key for a directory whose name is a prefix of the right one",
    "y": "a key for another bucket",
    "e": "an expired key",
    "u": "another user",
    "a": "an anonymous caller",
    "U": "another user, if a policy allows downloads",
    "A": "an anonymous caller, if a policy allows downloads",
    "W": "an anonymous caller, if a policy allows uploads",
}

# Every operation, and the callers who may use it on a key in the directory `dir`.
ALLOWED = {
    "ListBuckets": "orbpqxyuU",
    "GetBucketLocation GetBucketVersioning": "orbpqxuUAW",
    "HeadBucket": "orbpqxUA",
    "CreateBucket": "obpx",
    "ListObjects ListObjectsV2 GetObject HeadObject GetObjectAttributes": "orbpqUA",
    "ListObjectVersions ListMultipartUploads GetObjectTagging GetObjectAcl": "orbpq",
    "ListParts": "orbpqW",
    "PutObject DeleteObject DeleteObjects": "obpW",
    "CreateMultipartUpload UploadPart CompleteMultipartUpload AbortMultipartUpload": "obpW",
    "CopyObject UploadPartCopy PutObjectAcl PutObjectTagging DeleteObjectTagging": "obp",
    "GetObjectLegalHold GetObjectRetention": "orbpq",
    """GetBucketAcl GetBucketPolicy GetBucketPolicyStatus GetBucketCors GetBucketLifecycleConfiguration GetBucketTagging
    GetBucketRequestPayment GetBucketAccelerateConfiguration GetBucketLogging GetBucketNotificationConfiguration
    GetBucketEncryption GetBucketOwnershipControls GetBucketReplication GetBucketWebsite GetObjectLockConfiguration
    GetPublicAccessBlock GetBucketAnalyticsConfiguration GetBucketIntelligentTieringConfiguration
    GetBucketInventoryConfiguration GetBucketMetricsConfiguration ListBucketAnalyticsConfigurations
    ListBucketIntelligentTieringConfigurations ListBucketInventoryConfigurations ListBucketMetricsConfigurations""": "orb",
    """PutBucketAcl PutBucketPolicy PutBucketCors PutBucketLifecycleConfiguration PutBucketTagging DeleteBucketPolicy
    DeleteBucketCors DeleteBucketLifecycle DeleteBucketTagging DeleteBucketEncryption DeleteBucketOwnershipControls
    DeleteBucketReplication DeleteBucketWebsite DeletePublicAccessBlock DeleteBucket""": "ob",
}
OPERATIONS = {name: callers for names, callers in ALLOWED.items() for name in names.split()}

DOWNLOAD = ("s3:GetBucketLocation", "s3:ListBucket", "s3:GetObject")
UPLOAD = ("s3:GetBucketLocation", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload")


@pytest.fixture(scope="module")
def stranger(gateway: Gateway, tmp_path_factory: pytest.TempPathFactory):
    """The S3 client and the client file of another user."""
    file = tmp_path_factory.mktemp("stranger") / "client.toml"
    quarry("user", "add", "stranger", "--out", file)
    return gateway.client(Key.add("stranger")), file


def is_allowed(client, operation: str, bucket: Bucket) -> bool:
    shape = client.meta.service_model.operation_model(operation).input_shape
    bucket.put("dir/object")
    values = {
        "Bucket": bucket.name,
        "Key": "dir/object",
        "Prefix": "dir/",
        "CopySource": f"{bucket.name}/dir/source",
        "Delete": {"Objects": [{"Key": "dir/object"}]},
        "ObjectAttributes": ["ETag"],
        "Tagging": {"TagSet": [{"Key": "a", "Value": "b"}]},
        "ACL": "private",
        "Id": "id",
        "PartNumber": 1,
        "Policy": '{"Statement": []}',
        "CORSConfiguration": {"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}]},
        "LifecycleConfiguration": {"Rules": [{"Status": "Enabled", "Prefix": "", "Expiration": {"Days": 9}}]},
    }
    if "UploadId" in shape.members:
        values["UploadId"] = bucket.create_multipart_upload(Key="dir/object")["UploadId"]
        part = bucket.upload_part(Key="dir/object", UploadId=values["UploadId"], PartNumber=1, Body=b"part")
        values["MultipartUpload"] = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
    names = {*shape.required_members, "Prefix", "ACL", "LifecycleConfiguration", "MultipartUpload"} & {*shape.members}
    try:
        reply = getattr(client, xform_name(operation))(**{name: values[name] for name in names})
    except ClientError as error:
        status, code = error.response["ResponseMetadata"]["HTTPStatusCode"], error.response["Error"]["Code"]
        if status == 403 or code == "BucketAlreadyExists":
            return False
        assert code == "BucketNotEmpty" or "configuration is not set" in str(error), (operation, error)
        return True
    return not reply.get("Errors")


@pytest.mark.gate
def test_the_table_has_every_operation() -> None:
    source = (Path(__file__).parents[2] / "gateway/s3/src/dispatch.rs").read_text()
    assert set(re.findall(r"^    (\w+), \w+:", source, re.MULTILINE)) == OPERATIONS.keys()


@pytest.mark.gate
@pytest.mark.parametrize("caller", CALLERS, ids=CALLERS.values())
def test_each_caller_may_do_what_the_table_says(caller: str, bucket: Bucket, gateway: Gateway, stranger) -> None:
    limits = {
        "o": "",
        "r": "--read-only",
        "b": f"--prefix s3://{bucket.name}/ --valid 30d",
        "p": f"--prefix {bucket.name}/dir",
        "q": f"--prefix {bucket.name}/dir/* --read-only",
        "x": f"--prefix {bucket.name}/di",
        "y": f"--prefix {bucket.name[:-2]}",
        "e": "--valid 1s",
    }
    if caller in limits:
        client = gateway.client(Key.add("anna", *limits[caller].split()))
    else:
        client = stranger[0] if caller in "uU" else gateway.anonymous()
    if caller.isupper():
        bucket.publish(*((*UPLOAD, "s3:ListMultipartUploadParts") if caller == "W" else DOWNLOAD))
    if caller == "e":
        wait_until("the key to expire", lambda: not is_allowed(client, "ListBuckets", bucket))
    bucket.put("dir/source")
    allowed = {name for name in OPERATIONS if is_allowed(client, name, bucket)}
    assert allowed == {name for name, callers in OPERATIONS.items() if caller in callers}


@pytest.mark.gate
def test_a_key_for_a_directory_reaches_nothing_else(bucket: Bucket, gateway: Gateway) -> None:
    key = Key.add("anna", "--prefix", f"{bucket.name}/dir")
    limited = Bucket(gateway.client(key), bucket.name)
    for name in ("dir/own", "dir2/secret"):
        bucket.put(name)
    upload = {"Key": "dir/a", "UploadId": limited.create_multipart_upload(Key="dir/a")["UploadId"], "PartNumber": 1}
    for call in (
        lambda: limited.keys(),
        lambda: limited.keys(Prefix="dir"),
        lambda: limited.get("dir/../dir2/secret"),
        lambda: limited.copy_object(Key="dir/a", CopySource=f"{bucket.name}/dir2/secret"),
        lambda: limited.upload_part_copy(CopySource=f"{bucket.name}/dir2/secret", **upload),
    ):
        with refused("AccessDenied", "NoSuchKey"):
            call()
    assert limited.keys(Prefix="dir/../") == []
    limited.delete_objects(Delete={"Objects": [{"Key": "dir/own"}, {"Key": "dir2/secret"}]})
    assert bucket.keys() == ["dir2/secret"]
    assert [entry["Name"] for entry in limited.client.list_buckets()["Buckets"]] == [bucket.name]
    listed = {entry["access_key"]: entry for entry in json.loads(quarry("user", "key", "list", "anna", "--json"))}
    assert listed[key.access_key]["prefix"] == f"{bucket.name}/dir"


def store_in_every_way(bucket: Bucket, acl: str) -> list[str]:
    names = [f"{acl}/{way}" for way in ("put", "copy", "in-place", "changed", "parts")]
    put, copy, in_place, changed, parts = names
    bucket.put(put, ACL=acl)
    bucket.copy_object(Key=copy, CopySource=f"{bucket.name}/{put}", ACL=acl)
    for name in (in_place, changed):
        bucket.put(name, ACL="public-read" if acl == "private" else "private")
    bucket.copy_object(Key=in_place, CopySource=f"{bucket.name}/{in_place}", MetadataDirective="REPLACE", ACL=acl)
    bucket.put_object_acl(Key=changed, ACL=acl)
    upload = {"Key": parts, "UploadId": bucket.create_multipart_upload(Key=parts, ACL=acl)["UploadId"]}
    part = {"PartNumber": 1, "ETag": bucket.upload_part(PartNumber=1, Body=b"data", **upload)["ETag"]}
    bucket.complete_multipart_upload(MultipartUpload={"Parts": [part]}, **upload)
    return names


def readable(client, bucket: Bucket) -> set[str]:
    found = set()
    for name in bucket.keys():  # noqa: SIM118
        try:
            assert Bucket(client, bucket.name).get(name) == b"data"
            found.add(name)
        except ClientError as error:
            assert error.response["Error"]["Code"] == "AccessDenied"
    return found


@pytest.mark.gate
@pytest.mark.parametrize("is_shared", [False, True])
def test_the_acl_of_an_object_decides_who_reads_it(is_shared: bool, bucket: Bucket, gateway: Gateway, stranger) -> None:
    if is_shared:
        quarry("acl", "set", "u:stranger:rwx,d:u:stranger:rwx", bucket.path())
    _, users, public = (store_in_every_way(bucket, acl) for acl in ("private", "authenticated-read", "public-read"))
    bucket.put("plain")
    bucket.copy_object(Key="copied", CopySource=f"{bucket.name}/{public[0]}")
    assert readable(gateway.anonymous(), bucket) == {*public}
    assert readable(stranger[0], bucket) == {*public, *users, *(["plain", "copied"] if is_shared else [])}
    assert [grant["Permission"] for grant in bucket.get_object_acl(Key=public[0])["Grants"]] == ["READ", "FULL_CONTROL"]
    bucket.put(public[0])
    quarry("chmod", "o-r", bucket.path(public[1]))
    assert readable(gateway.anonymous(), bucket) == {*public[2:]}
    assert send("GET", f"{gateway.url}/{bucket.name}/missing") == send("GET", f"{gateway.url}/{bucket.name}/plain")


@pytest.mark.gate
def test_only_the_owner_can_publish(bucket: Bucket, gateway: Gateway, stranger) -> None:
    bucket.put("object")
    quarry("chmod", "777", bucket.path(), bucket.path("object"))
    other = Bucket(stranger[0], bucket.name)
    for call in (
        lambda: other.publish(*DOWNLOAD),
        lambda: other.put_bucket_acl(ACL="public-read"),
        lambda: other.put_object_acl(Key="object", ACL="public-read"),
    ):
        with refused("AccessDenied"):
            call()
    command = [
        "quarry",
        "--cluster",
        stranger[1],
        "xattr",
        "set",
        bucket.path("object"),
        "user.s3.owner.acl",
        "public-read",
    ]
    assert b"only the owner" in subprocess.run(command, capture_output=True, check=False).stderr
    assert readable(gateway.anonymous(), bucket) == set()


def test_a_policy_applies_at_every_gateway(bucket: Bucket, start_gateway: Callable[..., Gateway], stranger) -> None:
    anonymous = start_gateway().anonymous()
    for name in ("open/a.jpg", "open/a.txt", "closed/a.jpg"):
        bucket.put(name)
    bucket.publish("s3:GetObject", "s3:PutObject", keys="open/*.jpg")
    wait_until("the policy to apply", lambda: readable(anonymous, bucket) == {"open/a.jpg"})
    Bucket(stranger[0], bucket.name).put("open/b.jpg")
    with refused("AccessDenied"):
        Bucket(anonymous, bucket.name).copy_object(Key="open/c.jpg", CopySource=f"{bucket.name}/closed/a.jpg")
    with refused("AccessDenied"):
        Bucket(anonymous, bucket.name).put("open/c.jpg", ACL="public-read")
    bucket.delete_bucket_policy()
    wait_until("the policy to end", lambda: readable(anonymous, bucket) == set())


@pytest.mark.gate
def test_a_policy_that_cannot_be_enforced_is_refused(bucket: Bucket) -> None:
    bucket.publish("s3:ListBucket")
    before = bucket.get_bucket_policy()["Policy"]
    for fields in (
        {"Effect": "Deny"},
        {"Principal": {"AWS": "arn:aws:iam::1:user/bert"}},
        {"Action": "s3:*"},
        {"NotResource": f"arn:aws:s3:::{bucket.name}/secret"},
        {"Resource": f"arn:aws:s3:::{bucket.name}0/*"},
        {"Resource": f"arn:aws:s3:::{bucket.name}"},
        {"keys": "${aws:username}/*"},
        {"Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}},
        {"Condition": {"StringEquals": {"s3:prefix": "a"}}},
        {"Sid": "a" * 30_000},
    ):
        with refused("MalformedPolicy"):
            bucket.publish("s3:GetObject", **fields)
    assert bucket.get_bucket_policy()["Policy"] == before
    bucket.put_bucket_policy(Policy="\ufeff" + json.dumps(json.loads(before), indent=2).replace("\n", "\r\n"))


def test_the_cluster_decides_whether_new_buckets_are_private(bucket: Bucket, stranger) -> None:
    def doctor() -> bytes:
        return subprocess.run(["quarry", "doctor"], capture_output=True, check=False).stdout

    assert b"private-buckets" not in doctor()
    quarry("cluster", "private-buckets", "off")
    try:
        assert b"quarry cluster private-buckets on" in doctor()
        opened = Bucket(bucket.client, "open-by-default")
        opened.create_bucket()
    finally:
        quarry("cluster", "private-buckets", "on")
    for each in (bucket, opened):
        each.put("object")
    assert (readable(stranger[0], bucket), readable(stranger[0], opened)) == (set(), {"object"})
    assert {entry["Name"] for entry in stranger[0].list_buckets()["Buckets"]} & {bucket.name, opened.name} == {
        opened.name
    }
