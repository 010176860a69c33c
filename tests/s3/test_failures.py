"""Clients and servers that die, and the gateway's memory. The cluster has three metaservers in separate processes."""

import base64
import functools
import hashlib
import http.client
import json
import os
import socket
import threading
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from harness import (
    MIB,
    Bucket,
    Gateway,
    Key,
    begin,
    contents,
    etag,
    quarry,
    sign,
    trailer_headers,
    wait_until,
)


def test_an_incomplete_body_replaces_nothing(bucket: Bucket, gateway: Gateway, key: Key) -> None:
    bucket.put("object", b"old")
    for name, size in (("object", 1000), ("object", 20 * MIB), ("new/object", 1000)):
        url = f"{gateway.url}/{bucket.name}/{name}"
        connection = begin("PUT", url, sign(key, "PUT", url, {"Content-Length": str(size + 1)}), contents(size))
        connection.sock.shutdown(socket.SHUT_WR)
        try:
            assert connection.getresponse().status == 400
        except http.client.RemoteDisconnected:
            pass
        connection.close()
    assert bucket.get("object") == b"old"
    assert quarry("ls", "-A", bucket.path()).split() == [b"object"]


def test_a_gateway_that_dies_during_a_put_replaces_nothing(
    bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]
) -> None:
    bucket.put("object", b"old")
    doomed = start_gateway()
    url = f"{doomed.url}/{bucket.name}/object"
    # Far more than the sockets buffer, so the gateway has stored some of it.
    connection = begin("PUT", url, sign(key, "PUT", url, {"Content-Length": str(200 * MIB)}), contents(MIB) * 150)
    doomed.kill()
    connection.close()
    assert (bucket.keys(), bucket.get("object")) == (["object"], b"old")


@pytest.mark.parametrize(("pieces", "as_one_chunk"), [(1024, False), (512, True)])
def test_memory_does_not_grow_with_the_object(
    bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway], pieces: int, as_one_chunk: bool
) -> None:
    gateway, piece, size = start_gateway(), contents(MIB), pieces * MIB
    headers, before, after = {}, "", ""
    if as_one_chunk:
        headers = trailer_headers(size)
        crc = functools.reduce(lambda crc, _: zlib.crc32(piece, crc), range(pieces), 0)
        before = f"{size:x}\r\n"
        after = f"\r\n0\r\nx-amz-checksum-crc32:{base64.b64encode(crc.to_bytes(4, 'big')).decode()}\r\n\r\n"
    headers["Content-Length"] = str(len(before) + size + len(after))
    url = f"{gateway.url}/{bucket.name}/object"
    connection = begin("PUT", url, sign(key, "PUT", url, headers), before.encode())
    sent = hashlib.md5()
    for _ in range(pieces):
        connection.send(piece)
        sent.update(piece)
    connection.send(after.encode())
    response = connection.getresponse()
    assert (response.status, response.headers["ETag"]) == (200, f'"{sent.hexdigest()}"')
    connection.close()

    received = hashlib.md5()
    for data in gateway.client(key).get_object(Bucket=bucket.name, Key="object")["Body"].iter_chunks(MIB):
        received.update(data)
    assert received.digest() == sent.digest()
    assert gateway.peak_memory() < 512 * MIB


def test_acknowledged_objects_survive_killed_servers(
    bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]
) -> None:
    doomed = start_gateway()
    writers = [bucket, Bucket(doomed.client(key), bucket.name)] * 2
    acknowledged: list[str] = []
    unknown: list[str] = []
    stop = threading.Event()

    def data(name: str) -> bytes:
        number = int(name.rpartition("/")[2])
        return name.encode() + contents((100, 5000, 300_000)[number % 3], number)

    def write(number: int) -> None:
        writer = writers[number]
        for index in range(100_000):
            if stop.wait(0.02):
                return
            name = f"{number}/{index // 10}/{index}"
            try:
                writer.put(name, data(name), IfNoneMatch="*")
                acknowledged.append(name)
            except (BotoCoreError, ClientError) as error:
                # A retry inside the gateway must not meet its own first attempt.
                assert "PreconditionFailed" not in str(error)
                unknown.append(name)
                writer = bucket

    def make_progress() -> None:
        goal = len(acknowledged) + 20
        wait_until("more acknowledged objects", lambda: len(acknowledged) >= goal)

    def leader() -> int:
        servers = json.loads(quarry("metaserver", "status", "--json"))
        return next(server["server"] for server in servers if server["leads"])

    def kill(server: str) -> None:
        quarry("dev", "kill", server, "--dir", Path(os.environ["QUARRY_CLUSTER"]).parent)

    first_leader = leader()
    with ThreadPoolExecutor(len(writers)) as pool:
        running = [pool.submit(write, number) for number in range(len(writers))]
        try:
            for fault in (doomed.kill, lambda: kill("data-1"), lambda: kill(f"meta-{first_leader}")):
                make_progress()
                fault()
            make_progress()
        finally:
            stop.set()
        for writer in running:
            writer.result()

    assert unknown, "the gateway's death interrupted nothing"
    assert leader() != first_leader
    stored = bucket.keys()
    assert set(acknowledged) <= set(stored) <= {*acknowledged, *unknown}
    for name in stored:
        assert etag(bucket.get(name)) == etag(data(name)), name
