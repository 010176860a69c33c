"""The parts shared by the scripts that work only when they are asked: SCRIPT SEED SHARDS [SCHEME]

It needs only the standard library, so that they start quickly.
"""

import os
import subprocess
import sys
from datetime import UTC, datetime


def log(text):
    print(f"{datetime.now(UTC):%T.%f}"[:-3], text, file=sys.stderr, flush=True)


def command_line(user, *words):
    return [os.environ["QUARRY_BINARY"], "--cluster", f"{user}.toml", *map(str, words)]


def quarry(user, line, stdin=b""):
    log(f"{user}: quarry {line}")
    done = subprocess.run(command_line(user, *line.split()), input=stdin, capture_output=True, check=False)
    if done.returncode:
        raise OSError((done.stdout + done.stderr).decode().strip())
    return done.stdout


def serve(kind):
    """Each line of the input names a method of that class and its arguments."""
    os.umask(0o022)
    seed, shards, *erasure = sys.argv[1:]
    script = kind(int(seed), int(shards), erasure[0] if erasure else None)
    for request, *arguments in map(str.split, sys.stdin):
        log(f"request: {request}")
        getattr(script, request)(*arguments)
        print(flush=True)
