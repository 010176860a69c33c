"""Clients that pause in the middle of a transfer."""

import http.client
import resource
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from harness import DEADLINE, MIB, Bucket, Gateway, Key, contents, etag, sign

DATA = contents(12 * MIB + 5)


def start(method: str, url: str, key: Key, sent: int = 0) -> http.client.HTTPConnection:
    length = {"Content-Length": str(len(DATA))} if method == "PUT" else {}
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=DEADLINE)
    connection.connect()
    # Otherwise the clients' own buffers use up the TCP memory of the machine that they share with the gateway.
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    connection.request(method, urlsplit(url).path, DATA[:sent], {**sign(key, method, url), **length})
    return connection


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_2000_paused_transfers_fit_in_a_gigabyte_and_hold_up_nobody(
    method: str, bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]
) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    gateway = start_gateway()
    other = Bucket(gateway.client(key), bucket.name)
    other.put("object", DATA)

    def pause(number: int):
        done = 3 * MIB + 1 if number % 50 == 0 else 120_000 * (1 + number % 3)
        connection = start(method, f"{gateway.url}/{bucket.name}/object", key, done if method == "PUT" else 0)
        response = connection.getresponse() if method == "GET" else None
        assert not response or response.read(done) == DATA[:done]
        return connection, response, done

    paused = [pause(number) for number in range(2000)]
    assert other.put("other", DATA)["ETag"] == etag(other.get("other")) == etag(DATA)
    # The first ones would have timed out if the other requests had waited for them.
    for connection, response, done in paused[::199]:
        if response:
            assert etag(response.read()) == etag(DATA[done:])
        else:
            connection.send(DATA[done:])
            assert connection.getresponse().status == 200
            assert etag(other.get("object")) == etag(DATA)
    print(f"peak memory: {gateway.peak_memory() // 10**6} MB")
    assert gateway.peak_memory() < 10**9


@pytest.mark.gate
def test_transfers_that_lose_their_memory_stay_correct(
    bucket: Bucket, key: Key, start_gateway: Callable[..., Gateway]
) -> None:
    gateway = start_gateway("--transfer-memory", "8M", "--max-requests", "1")

    def transfer(number: int) -> str:
        url, step = f"{gateway.url}/{bucket.name}/{number}", 4 * MIB + number * 70_001
        connection, received = start("PUT", url, key), b""
        for offset in range(0, len(DATA), step):
            time.sleep(0.6)
            connection.send(DATA[offset : offset + step])
        assert connection.getresponse().status == 200
        response = start("GET", url, key).getresponse()
        while piece := response.read(step):
            received += piece
            time.sleep(0.6)
        return etag(received)

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(transfer, range(4))) == [etag(DATA)] * 4
