"""Access keys, signatures, presigned URLs, permissions, TLS and addressing."""

import hashlib
import json
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import SSLError
from harness import (
    MIB,
    REGION,
    Bucket,
    Client,
    Gateway,
    Key,
    contents,
    etag,
    quarry,
    refused,
    run,
    send,
    sign,
    wait_until,
)


def presign(client: Client, operation: str, bucket: Bucket, name: str, seconds: int = 3600) -> str:
    return client.generate_presigned_url(operation, {"Bucket": bucket.name, "Key": name}, seconds)


@pytest.mark.gate
def test_only_a_valid_signature_is_accepted(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    bucket.put("object")
    url = f"{gateway.url}/{bucket.name}/object"
    assert send("GET", url, sign(key, "GET", url)) == (200, b"data")
    for headers, code in (
        ({}, b"AccessDenied"),
        (sign(Key(key.access_key, "wrong"), "GET", url), b"SignatureDoesNotMatch"),
        (sign(Key("UNKNOWN", key.secret_key), "GET", url), b"InvalidAccessKeyId"),
        (sign(key, "GET", f"{url}-other"), b"SignatureDoesNotMatch"),
    ):
        status, body = send("GET", url, headers)
        assert (status, code in body) == (403, True), body


@pytest.mark.gate
def test_a_presigned_url_permits_one_request(bucket: Bucket, s3: Client) -> None:
    bucket.put("secret", b"secret")
    upload, download = (presign(s3, operation, bucket, "a b/ü+") for operation in ("put_object", "get_object"))
    assert send("PUT", upload, body=b"uploaded")[0] == 200
    assert send("DELETE", download)[0] == 403
    # If this header counted, the upload would become a copy of another object.
    assert send("PUT", upload, {"x-amz-copy-source": f"{bucket.name}/secret"})[0] == 403
    assert send("GET", download) == (200, b"uploaded")


@pytest.mark.gate
def test_a_presigned_url_can_carry_headers_as_parameters(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    bucket.put("source")
    request = AWSRequest("PUT", f"{gateway.url}/{bucket.name}/copy?x-amz-copy-source={bucket.name}%2Fsource")
    S3SigV4QueryAuth(Credentials(key.access_key, key.secret_key), "s3", REGION).add_auth(request)
    assert send("PUT", request.url)[0] == 200
    assert bucket.get("copy") == b"data"
    status, body = send("PUT", request.url[:-1])
    assert (status, b"<Code>InvalidRequest<" in body) == (400, True), body


@pytest.mark.gate
def test_a_presigned_url_can_outlive_a_week(bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]) -> None:
    bucket.put("object")
    client = start_gateway("--max-presigned-life", "30d").client(key)
    assert send("GET", presign(client, "get_object", bucket, "object", 30 * 86_400)) == (200, b"data")


@pytest.mark.gate
def test_signed_headers_can_be_listed_in_any_order(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    url = f"{gateway.url}/{bucket.name}/object"
    headers = sign(key, "PUT", url)
    headers["Authorization"] = headers["Authorization"].replace("=host;", "=").replace("-date,", "-date;host,")
    assert ";host," in headers["Authorization"]
    assert send("PUT", url, headers, b"data")[0] == 200


@pytest.mark.gate
def test_a_signed_body_needs_a_length(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    url = f"{gateway.url}/{bucket.name}/object"
    headers = sign(key, "PUT", url, {"X-Amz-Content-SHA256": hashlib.sha256().hexdigest()})
    assert send("PUT", url, {**headers, "Transfer-Encoding": "chunked"}, b"0\r\n\r\n")[0] == 411


@pytest.mark.gate
def test_unknown_parameters_do_not_select_the_operation(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    bucket.put("object")
    for query in ("x-id=GetObjectAcl", "x-id=Unknown", "annotation="):
        url = f"{gateway.url}/{bucket.name}/object?{query}"
        assert send("GET", url, sign(key, "GET", url)) == (200, b"data"), query


def test_an_unsigned_header_is_refused(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    url = f"{gateway.url}/{bucket.name}/object"
    assert send("PUT", url, {**sign(key, "PUT", url), "x-amz-meta-added": "later"}, b"data")[0] == 403
    assert bucket.keys() == []


def test_a_presigned_url_has_a_limited_life(bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]) -> None:
    bucket.put("object")
    client = start_gateway("--max-presigned-life", "1h").client(key)
    assert send("GET", presign(client, "get_object", bucket, "object", 3600)) == (200, b"data")
    assert send("GET", presign(client, "get_object", bucket, "object", 3601))[0] == 400
    brief = presign(client, "get_object", bucket, "object", 1)
    wait_until("the URL to expire", lambda: send("GET", brief)[0] == 403)


@pytest.mark.gate
def test_signature_v2_permits_one_request(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    old = gateway.client(key, signature_version="s3")
    Bucket(old, bucket.name).put("secret", Metadata={"a": "b"}, ContentType="text/plain")
    assert Bucket(old, bucket.name).keys() == ["secret"]
    upload, download = (presign(old, operation, bucket, "a b/ü+") for operation in ("put_object", "get_object"))
    assert send("PUT", upload, body=b"uploaded")[0] == 200
    for method, url, headers in (
        ("DELETE", download, {}),
        ("PUT", upload, {"x-amz-copy-source": f"{bucket.name}/secret"}),
        ("PUT", f"{upload}&x-amz-acl=public-read", {}),
        ("PUT", f"{upload}&tagging", {}),
        ("GET", f"{download}&response-content-type=text/html", {}),
        ("GET", download.replace("Expires=", "Expires=0"), {}),
        ("GET", presign(old, "get_object", bucket, "secret", -5), {}),
        ("GET", presign(old, "get_object", bucket, "secret", 8 * 86400), {}),
    ):
        assert send(method, url, headers)[0] == 403, url
    assert send("GET", download) == (200, b"uploaded")


@pytest.mark.gate
def test_requests_have_the_permissions_of_their_user(bucket: Bucket, gateway: Gateway) -> None:
    other = Bucket(gateway.client(Key.of_new_user("bert")), bucket.name)
    for name in ("public", "private"):
        bucket.put(name)
    quarry("chmod", "755", bucket.path(), bucket.path("public"))
    quarry("chmod", "600", bucket.path("private"))
    assert other.get("public") == b"data"
    own = Bucket(other.client, "bucket-of-bert")
    own.create_bucket()
    for call in (
        lambda: other.get("private"),
        lambda: other.put("public", b"replaced"),
        lambda: other.put("new/object"),
        lambda: other.delete_object(Key="public"),
        lambda: other.create_multipart_upload(Key="new"),
        lambda: own.copy_object(Key="copy", CopySource=f"{bucket.name}/private"),
    ):
        with refused("AccessDenied"):
            call()
    assert (bucket.keys(), bucket.get("public")) == (["private", "public"], b"data")


def test_a_private_bucket_cannot_be_listed(bucket: Bucket, gateway: Gateway) -> None:
    other = Bucket(gateway.client(Key.of_new_user("cleo")), bucket.name)
    quarry("chmod", "700", bucket.path())
    with refused("AccessDenied"):
        other.keys()


@pytest.mark.parametrize("command", ["key remove", "revoke", "remove"])
def test_a_withdrawn_key_stops_working(gateway: Gateway, command: str) -> None:
    user = command.replace(" ", "-")
    key = Key.of_new_user(user)
    url = f"{gateway.url}/"
    assert send("GET", url, sign(key, "GET", url))[0] == 200
    quarry("user", *command.split(), user, *([key.access_key] if command == "key remove" else []))
    wait_until("the key to be refused", lambda: send("GET", url, sign(key, "GET", url))[0] == 403)


def test_a_gateway_user_cannot_act_as_an_admin(bucket: Bucket, gateway: Gateway) -> None:
    key = Key.add(json.loads(quarry("whoami", "--json"))["name"])
    with refused("AccessDenied", "InvalidAccessKeyId"):
        Bucket(gateway.client(key), bucket.name).put("object")


def test_malformed_and_unknown_requests_change_nothing(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    bucket.put("object", b"old")
    url = f"{gateway.url}/{bucket.name}/object"
    for target, headers, status in (
        (url, sign(key, "PUT", url, {"x-amz-meta-a": "=?="}), 400),
        (url, {**sign(key, "PUT", url), "X-Amz-Date": "2026-1-2T030405Z"}, 403),
        (f"{url}?encryption", sign(key, "PUT", f"{url}?encryption"), 501),
    ):
        assert send("PUT", target, headers, b"new")[0] == status, headers
    assert bucket.get("object") == b"old"


def test_tls_carries_uploads_with_trailers(
    bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway], tmp_path: Path
) -> None:
    certificate, private = tmp_path / "cert.pem", tmp_path / "key.pem"
    request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=gateway -addext subjectAltName=IP:127.0.0.1"
    run("openssl", *request.split(), "-out", certificate, "-keyout", private)
    gateway = start_gateway("--tls-cert", certificate, "--tls-key", private)
    assert gateway.url.startswith("https://")
    with pytest.raises(SSLError):
        gateway.client(key).list_buckets()
    # Over TLS, boto3 sends the body in chunks and the checksum after it.
    secure = Bucket(gateway.client(key, verify=str(certificate)), bucket.name)
    for data in (b"", contents(3 * MIB + 1)):
        assert secure.put("object", data)["ETag"] == etag(data)
        assert etag(secure.get("object")) == etag(data)


def test_the_bucket_can_be_in_the_host_name(
    bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = set()
    resolve = socket.getaddrinfo

    def to_loopback(host: str, *arguments: Any) -> Any:
        hosts.add(host)
        return resolve("127.0.0.1", *arguments)

    monkeypatch.setattr(socket, "getaddrinfo", to_loopback)
    gateway = start_gateway("--domain", "s3.test")
    for domain in ("s3.test", "localhost"):
        client = gateway.client(key, gateway.url.replace("127.0.0.1", domain), s3={"addressing_style": "virtual"})
        hosted = Bucket(client, bucket.name)
        hosted.put("a/object", domain.encode())
        assert f"{bucket.name}.{domain}" in hosts
        assert (hosted.keys(), bucket.get("a/object")) == (["a/object"], domain.encode())
        assert bucket.name in [entry["Name"] for entry in client.list_buckets()["Buckets"]]
