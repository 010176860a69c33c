"""The work that runs on every S3 server: python3 -m harness.s3_client ADDRESS:PORT OPERATION ARGUMENT...

It prints one sample as JSON. An SDK for Python spends more CPU time on a small request than the servers do, so this
client signs and sends its requests itself. Bodies are unsigned and have no checksum header.
"""

import dataclasses
import hashlib
import hmac
import json
import multiprocessing
import os
import random
import socket
import sys
import time
from multiprocessing.connection import Connection as Pipe

from .meter import Sample, measure

BUCKET = "bench"
SIGNED_HEADERS = "host;x-amz-content-sha256;x-amz-date"

# A larger body is sent separately from its headers, so that it is not copied.
SMALL_BODY = 64 << 10


class Connection:
    """One HTTP connection that signs with Signature V4 and the key in the environment."""

    def __init__(self, endpoint: str) -> None:
        address, port = endpoint.split(":")
        self.endpoint = endpoint
        self.socket = socket.create_connection((address, int(port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.responses = self.socket.makefile("rb")
        self.access_key = os.environ["AWS_ACCESS_KEY_ID"]
        self.scope = ""
        self.signing_key = b""

    def sign(self, method: str, path: str) -> str:
        """The header lines that authenticate a request."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        if not self.scope.startswith(now[:8]):
            self.scope = f"{now[:8]}/us-east-1/s3/aws4_request"
            self.signing_key = b"AWS4" + os.environ["AWS_SECRET_ACCESS_KEY"].encode()
            for part in self.scope.split("/"):
                self.signing_key = hmac.digest(self.signing_key, part.encode(), "sha256")
        headers = f"host:{self.endpoint}\nx-amz-content-sha256:UNSIGNED-PAYLOAD\nx-amz-date:{now}\n"
        request = f"{method}\n{path}\n\n{headers}\n{SIGNED_HEADERS}\nUNSIGNED-PAYLOAD"
        text = f"AWS4-HMAC-SHA256\n{now}\n{self.scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        signature = hmac.digest(self.signing_key, text.encode(), "sha256").hex()
        fields = f"Credential={self.access_key}/{self.scope}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}"
        return f"{headers}authorization:AWS4-HMAC-SHA256 {fields}\n".replace("\n", "\r\n")

    def request(self, method: str, path: str, body: bytes, reply: bytearray) -> None:
        """Sends a request. The response must have the status 200 and a body that fills `reply` exactly."""
        head = f"{method} {path} HTTP/1.1\r\n{self.sign(method, path)}content-length:{len(body)}\r\n\r\n".encode()
        for piece in (head + body,) if len(body) <= SMALL_BODY else (head, body):
            self.socket.sendall(piece)
        status, length = self.responses.readline(), 0
        while line := self.responses.readline().strip():
            if line.lower().startswith(b"content-length:"):
                length = int(line.partition(b":")[2])
        if not status.startswith(b"HTTP/1.1 200") or length != len(reply):
            sys.exit(f"{method} {path}: {status!r}, {length} bytes: {self.responses.read(min(length, 500))!r}")
        if self.responses.readinto(reply) != length:
            sys.exit(f"{method} {path}: the response ended early")


def worker(endpoint: str, operation: str, paths: list[str], contents: bytes, parent: Pipe) -> None:
    connection = Connection(endpoint)
    # Filled once, so that its page faults precede the measurement.
    reply = bytearray(contents if operation == "get" else b"")
    parent.send("ready")
    parent.recv()
    for path in paths:
        if operation == "put":
            connection.request("PUT", path, contents, reply)
            continue
        connection.request("GET", path, b"", reply)
        if reply != contents:
            sys.exit(f"{path} has the wrong contents")
    parent.send(len(paths))
    # The exit must not fall into the measurement.
    parent.recv()


def transfer(endpoint: str, operation: str, prefix: str, size: int, objects: int, workers: int, passes: int) -> Sample:
    """Puts or gets objects, and counts the requests. Each worker is a process with its own connection and prefix."""
    contents = random.Random(size).randbytes(size)
    fork = multiprocessing.get_context("fork")
    pipes = []
    for number in range(workers):
        paths = [f"/{BUCKET}/{prefix}/d{number}/f{index}" for index in range(number, objects, workers)]
        ours, theirs = fork.Pipe()
        fork.Process(target=worker, args=(endpoint, operation, paths * passes, contents, theirs), daemon=True).start()
        theirs.close()
        pipes.append(ours)
    for pipe in pipes:
        pipe.recv()

    def work() -> int:
        for pipe in pipes:
            pipe.send("start")
        return sum(pipe.recv() for pipe in pipes)

    return measure(work)


def main() -> None:
    endpoint, operation, *arguments = sys.argv[1:]
    if operation == "create-bucket":
        Connection(endpoint).request("PUT", f"/{BUCKET}", b"", bytearray())
        return
    sample = transfer(endpoint, operation, arguments[0], *map(int, arguments[1:]))
    print(json.dumps(dataclasses.asdict(sample)))


if __name__ == "__main__":
    main()
