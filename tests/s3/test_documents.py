"""XML bodies are honoured in full, or refused."""

import hashlib
import re

import pytest
from harness import Bucket, Gateway, Key, etag, refused, send, sign

pytestmark = pytest.mark.gate


def lifecycle(conditions: str, expiration: str = "<Days>9</Days>") -> bytes:
    rule = f"<Status>Enabled</Status><Filter>{conditions}</Filter><Expiration>{expiration}</Expiration>"
    return f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>".encode()


def test_a_lifecycle_rule_loses_no_part(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    url = f"{gateway.url}/{bucket.name}?lifecycle"
    headers = sign(key, "PUT", url)
    for body, cause in (
        (lifecycle("tmp/"), b"unexpected text"),
        (lifecycle("<Prefix>/tmp/</Prefix>"), b"leading slash"),
        (lifecycle("<Tag/>"), b"needs a Key"),
        (lifecycle("<ObjectSizeGreaterThan>1GB</ObjectSizeGreaterThan>"), b"whole number"),
        (lifecycle("<ObjectSizeGreaterThan>-1</ObjectSizeGreaterThan>"), b"negative"),
        (lifecycle("<ObjectSizeLessThan>0</ObjectSizeLessThan>"), b"above 0"),
        (lifecycle("", "<Date>2200-01-01T00:00:00-08:00</Date>"), b"midnight UTC"),
        (lifecycle("", "<Days>1</Days><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker>"), b"combined"),
        (lifecycle("").replace(b"</Rule>", b"</Rule><Prefix>tmp/</Prefix>"), b"cannot contain"),
    ):
        status, answer = send("PUT", url, headers, body)
        assert status == 400 and cause in answer, answer
    of_another_body = sign(key, "PUT", url, {"X-Amz-Content-SHA256": hashlib.sha256(b"other").hexdigest()})
    assert send("PUT", url, of_another_body, lifecycle(""))[0] == 400
    with refused("NoSuchLifecycleConfiguration"):
        bucket.get_bucket_lifecycle_configuration()
    assert send("PUT", url, headers, lifecycle("<Prefix><![CDATA[a&b]]><!-- c -->&#47;</Prefix>"))[0] == 200
    assert bucket.get_bucket_lifecycle_configuration()["Rules"][0]["Filter"] == {"Prefix": "a&b/"}


def test_a_bulk_delete_reads_whole_keys(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    for name in ("a", "a.old"):
        bucket.put(name)
    url = f"{gateway.url}/{bucket.name}?delete"
    send("POST", url, sign(key, "POST", url), b"<Delete><Object><Key>a<![CDATA[.old]]></Key></Object></Delete>")
    assert bucket.keys() == ["a"]


def test_a_new_bucket_keeps_its_tags(bucket: Bucket) -> None:
    tagged, tags = Bucket(bucket.client, f"{bucket.name}-tagged"), [{"Key": "team", "Value": "R&D"}]
    tagged.create_bucket(CreateBucketConfiguration={"Tags": tags})
    assert tagged.get_bucket_tagging()["TagSet"] == tags


def test_a_response_can_name_a_key_with_a_control_character(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    def call(method: str, target: str, body: str = "") -> tuple[int, str]:
        url = f"{gateway.url}/{bucket.name}{target}"
        status, answer = send(method, url, sign(key, method, url), body.encode())
        return status, answer.decode()

    def names_the_key(method: str, target: str, body: str = "") -> str:
        status, answer = call(method, target, body)
        assert status == 200 and "<Key>d/a\x01</Key>" in answer, (target, answer)
        return answer

    upload = re.findall("<UploadId>(.*)</UploadId>", names_the_key("POST", "/d/a%01?uploads"))[0]
    part = bucket.upload_part(Key="d/a\x01", UploadId=upload, PartNumber=1, Body=b"data")["ETag"]
    names_the_key("GET", "?uploads")
    names_the_key("GET", f"/d/a%01?uploadId={upload}")
    parts = f"<Part><PartNumber>1</PartNumber><ETag>{part}</ETag></Part>"
    names_the_key("POST", f"/d/a%01?uploadId={upload}", f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")
    for query in ("", "?list-type=2", "?versions"):
        names_the_key("GET", query)
    assert call("PUT", "/d/a%01/below")[0] == 409
    assert call("GET", "?max-keys=%01")[0] == 400
    names_the_key("POST", "?delete", "<Delete><Object><Key>d/a\x01</Key></Object></Delete>")
    assert bucket.keys() == []


def test_the_etag_among_the_attributes_has_quotes(bucket: Bucket) -> None:
    bucket.put("object")
    assert bucket.get_object_attributes(Key="object", ObjectAttributes=["ETag"])["ETag"] == etag(b"data")
