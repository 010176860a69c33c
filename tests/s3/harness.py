"""Users, gateways and clients for the tests. `quarry` is on PATH, and QUARRY_CLUSTER names an admin's client file."""

import base64
import hashlib
import http.client
import json
import os
import random
import re
import select
import subprocess
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import boto3
import pytest
from botocore import UNSIGNED
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

MIB = 1 << 20

# The smallest part of a multipart upload, other than the last.
PART = 5 * MIB

# The directory of the buckets.
ROOT = "/buckets"

REGION = "us-east-1"

# In seconds: far longer than anything takes on a busy machine.
DEADLINE = 180

# boto3 generates the classes of its clients at run time.
Client = Any


def run(*command: str | Path, stdin: bytes = b"", env: Mapping[str, str] | None = None) -> bytes:
    """Runs a command that must succeed, and returns its standard output."""
    done = subprocess.run(
        command, input=stdin, capture_output=True, env={**os.environ, **(env or {})}, timeout=DEADLINE, check=False
    )
    assert done.returncode == 0, f"{command}: {done.stdout[-2000:]!r}\n{done.stderr.decode(errors='replace')}"
    return done.stdout


def quarry(*arguments: str | Path, stdin: bytes = b"") -> bytes:
    return run("quarry", *arguments, stdin=stdin)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < deadline, f"waited {DEADLINE} s for {what}"
        time.sleep(0.05)


@dataclass(frozen=True)
class Key:
    """An access key."""

    access_key: str
    secret_key: str

    @staticmethod
    def add(user: str, *limits: str) -> Key:
        added = json.loads(quarry("user", "key", "add", user, *limits, "--json"))
        return Key(added["access_key"], added["secret_key"])

    @staticmethod
    def of_new_user(user: str) -> Key:
        quarry("user", "add", user)
        return Key.add(user)


class Gateway:
    """A process of `quarry gateway s3` on a free loopback port."""

    def __init__(self, client_file: Path, *flags: str | Path) -> None:
        command = ["quarry", "--cluster", client_file, "gateway", "s3", "--listen", "127.0.0.1:0", "--root", ROOT]
        self.process = subprocess.Popen([*command, *flags], stdout=subprocess.PIPE, text=True)
        assert self.process.stdout
        line = self.process.stdout.readline() if select.select([self.process.stdout], [], [], DEADLINE)[0] else ""
        ready = re.search(r"https?://127\.0\.0\.1:\d+", line)
        if not ready:
            self.kill()
            pytest.fail(f"the gateway did not become ready: {line!r}")
        self.url = ready[0]

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def client(self, key: Key, url: str | None = None, verify: str | None = None, **config: Any) -> Client:
        """A boto3 client that does not retry, so that the tests see every error."""
        defaults = {"signature_version": "s3v4", "retries": {"total_max_attempts": 1}, "read_timeout": DEADLINE}
        return boto3.client(
            "s3",
            endpoint_url=url or self.url,
            region_name=REGION,
            aws_access_key_id=key.access_key,
            aws_secret_access_key=key.secret_key,
            verify=verify,
            config=Config(**{**defaults, **config}),
        )

    def anonymous(self) -> Client:
        return self.client(Key("unused", "unused"), signature_version=UNSIGNED)

    def environment(self, key: Key) -> dict[str, str]:
        """The variables that point other programs at this gateway."""
        return {
            "AWS_ENDPOINT_URL": self.url,
            "AWS_REGION": REGION,
            "AWS_ACCESS_KEY_ID": key.access_key,
            "AWS_SECRET_ACCESS_KEY": key.secret_key,
            "AWS_ALLOW_HTTP": "true",
        }

    def peak_memory(self) -> int:
        """The largest resident size so far, in bytes."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) << 10


class Signer(SigV4Auth):
    def _normalize_url_path(self, path: str) -> str:
        """Unlike other services, S3 signs the path as it is sent."""
        return path


def sign(key: Key, method: str, url: str, headers: Mapping[str, str] | None = None) -> dict[str, str]:
    """Adds a signature to the headers. The body is unsigned unless they have its SHA-256."""
    request = AWSRequest(method, url, {"X-Amz-Content-SHA256": "UNSIGNED-PAYLOAD", **(headers or {})})
    Signer(Credentials(key.access_key, key.secret_key), "s3", REGION).add_auth(request)
    return dict(request.headers)


def trailer_headers(size: int) -> dict[str, str]:
    """The headers of a body that has unsigned chunks, followed by a CRC32."""
    return {
        "Content-Encoding": "aws-chunked",
        "X-Amz-Content-SHA256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
        "X-Amz-Decoded-Content-Length": str(size),
        "X-Amz-Trailer": "x-amz-checksum-crc32",
    }


def begin(method: str, url: str, headers: Mapping[str, str], body: bytes) -> http.client.HTTPConnection:
    """Sends a request as it is. The body can be shorter than a Content-Length in the headers."""
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=DEADLINE)
    connection.request(method, url.removeprefix(f"http://{parts.netloc}"), body, dict(headers))
    return connection


def send(method: str, url: str, headers: Mapping[str, str] | None = None, body: bytes = b"") -> tuple[int, bytes]:
    """Sends a request as it is, and returns the response's status and body."""
    connection = begin(method, url, headers or {}, body)
    try:
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


@contextmanager
def refused(*codes: str) -> Iterator[None]:
    """Expects one of these S3 error codes. Responses without a body have their HTTP status as the code."""
    with pytest.raises(ClientError) as caught:
        yield
    assert caught.value.response["Error"]["Code"] in codes, caught.value


def contents(size: int, seed: int = 0) -> bytes:
    return random.Random(f"{size} {seed}").randbytes(size)


def etag(data: bytes) -> str:
    return f'"{hashlib.md5(data).hexdigest()}"'


def checksum(algorithm: str, data: bytes) -> str:
    """A checksum as S3 shows it, for CRC32, MD5, SHA1 or SHA256."""
    raw = zlib.crc32(data).to_bytes(4, "big") if algorithm == "CRC32" else hashlib.new(algorithm, data).digest()
    return base64.b64encode(raw).decode()


@dataclass(frozen=True)
class Bucket:
    """A client and one bucket. Every operation of the client is a method, without its `Bucket` argument."""

    client: Client
    name: str

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        method = getattr(self.client, operation)
        return lambda **arguments: method(Bucket=self.name, **arguments)

    def put(self, key: str, data: bytes = b"data", **arguments: Any) -> Any:
        return self.put_object(Key=key, Body=data, **arguments)

    def get(self, key: str, **arguments: Any) -> bytes:
        return self.get_object(Key=key, **arguments)["Body"].read()

    def pages(self, operation: str, **arguments: Any) -> list[Any]:
        pages = []
        for page in self.client.get_paginator(operation).paginate(Bucket=self.name, **arguments):
            pages.append(page)
            assert len(pages) < 1000, "the listing does not end"
        return pages

    def keys(self, **arguments: Any) -> list[str]:
        pages = self.pages("list_objects_v2", **arguments)
        return [entry["Key"] for page in pages for entry in page.get("Contents", [])]

    def publish(self, *actions: str, keys: str = "*", **fields: Any) -> None:
        """Sets a policy that allows the actions to all users."""
        resources = [f"arn:aws:s3:::{self.name}", f"arn:aws:s3:::{self.name}/{keys}"]
        statement = {"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": resources, **fields}
        self.put_bucket_policy(Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))

    def path(self, key: str = "") -> str:
        """The key's path in the cluster."""
        return f"{ROOT}/{self.name}/{key}".rstrip("/")

    def uri(self, key: str = "") -> str:
        return f"s3://{self.name}/{key}"
