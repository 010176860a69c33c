"""Runs programs, and calls a CSI driver through curl."""

import os
import subprocess
import time
from pathlib import Path
from urllib.parse import unquote

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]
MIB = 1 << 20
INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, OUT_OF_RANGE = 3, 5, 6, 11
FAILED_PRECONDITION, UNAVAILABLE = 9, 14


def run(*command, fails=False, **options):
    """Returns the output of a command, or its messages if it must fail."""
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False, **options)
    assert bool(done.returncode) == fails, f"{command}: {done.stdout[-8000:]}{done.stderr[-8000:]}"
    return done.stderr if fails else done.stdout


def eventually(check, seconds=180):
    deadline = time.monotonic() + seconds
    while True:
        try:
            result = check()
            assert result
            return result
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
        time.sleep(1)


def in_guest(script, folder):
    """Runs a script in User-Mode Linux. Its last line must be "passed"."""
    assert os.environ["ENCLOSED"], "the scripts change files in /etc"
    output = run(HERE / "guest.sh", HERE / script, cwd=folder, timeout=900)
    assert output.endswith("passed\n"), output[-4000:]


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message):
    """Encodes a Protobuf message, given as a dictionary by field number."""
    out = b""
    for field, values in message.items():
        for value in values if isinstance(values, list) else [values]:
            if isinstance(value, int):
                out += varint(field << 3) + varint(value)
            else:
                body = encode(value) if isinstance(value, dict) else str(value).encode()
                out += varint(field << 3 | 2) + varint(len(body)) + body
    return out


def read_write_many(*flags, group=""):
    return {2: {2: list(flags), 3: group}, 3: {1: 5}}


class Csi:
    def __init__(self, socket, service="Controller"):
        self.socket, self.service = socket, service

    def call(self, method, message, status=0):
        """Checks the status of a call, and returns the reply, or the message of an error."""
        body = encode(message)
        command = ["curl", "-sS", "--http2-prior-knowledge", "--unix-socket", self.socket.name, "-D", "/dev/stderr"]
        command += ["-H", "content-type: application/grpc", "--data-binary", "@-"]
        command.append(f"http://localhost/csi.v1.{self.service}/{method}")
        frame = len(body).to_bytes(5, "big") + body
        done = subprocess.run(command, input=frame, capture_output=True, cwd=self.socket.parent, check=False)
        headers = unquote(done.stderr.decode())
        assert f"grpc-status: {status}" in headers.splitlines(), headers
        return headers if status else done.stdout[5:]

    def create(self, name, size, *, source=(), flags=(), status=0, **parameters):
        pairs = [{1: key, 2: value} for key, value in parameters.items()]
        request = {1: name, 2: {1: size}, 3: read_write_many(*flags), 4: pairs, 6: source or []}
        return self.call("CreateVolume", request, status)
