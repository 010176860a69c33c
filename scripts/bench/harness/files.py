"""The work that runs on every mount: python3 -m harness.files OPERATION PATH ARGUMENT...

It prints one sample as JSON. It is a program of its own so that a mount that hangs costs only one measurement.
tests/hdfs/Workload.java does the same through the HDFS client.
"""

import dataclasses
import filecmp
import functools
import json
import mmap
import multiprocessing
import os
import random
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

from .meter import MIB, Sample, measure

SMALL_FILE = random.Random(1).randbytes(4096)

# Handles one file, and returns whether it existed.
Operation = Callable[[str], bool]


def create(path: str) -> bool:
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))
    return True


def write_small(path: str) -> bool:
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
    os.write(file, SMALL_FILE)
    os.fsync(file)
    os.close(file)
    return True


@functools.cache
def log_of(directory: str) -> int:
    return os.open(f"{directory}/log", os.O_WRONLY | os.O_CREAT, 0o644)


def write_synced(path: str) -> bool:
    """Extends the worker's only file."""
    file = log_of(os.path.dirname(path))
    os.write(file, SMALL_FILE)
    os.fsync(file)
    return True


def read_small(path: str) -> bool:
    try:
        file = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return False
    data = os.read(file, len(SMALL_FILE))
    os.close(file)
    if data != SMALL_FILE:
        sys.exit(f"{path} has the wrong contents")
    return True


def rename(path: str) -> bool:
    try:
        os.rename(path, f"{path}.renamed")
    except FileNotFoundError:
        return False
    return True


def worker(operation: Operation, directory: str, parent: Connection) -> None:
    if operation not in (read_small, rename):
        os.mkdir(directory)
    parent.send("ready")
    deadline = parent.recv()
    count = 0
    while time.monotonic() < deadline and operation(f"{directory}/f{count}"):
        count += 1
    parent.send(count)
    # The exit must not fall into the measurement.
    parent.recv()


def in_parallel(operation: Operation, directory: str, workers: int, seconds: float) -> Sample:
    """Each worker has a directory of its own. They are processes because Python's threads take turns."""
    os.makedirs(directory, exist_ok=True)
    fork = multiprocessing.get_context("fork")
    pipes = []
    for number in range(workers):
        ours, theirs = fork.Pipe()
        fork.Process(target=worker, args=(operation, f"{directory}/d{number}", theirs), daemon=True).start()
        theirs.close()
        pipes.append(ours)
    for pipe in pipes:
        pipe.recv()

    def work() -> int:
        deadline = time.monotonic() + seconds
        for pipe in pipes:
            pipe.send(deadline)
        return sum(pipe.recv() for pipe in pipes)

    return measure(work)


def write_stream(path: str, source: str) -> Sample:
    # Some processors copy at a fifth of their speed to a buffer that is not page-aligned.
    buffer = memoryview(mmap.mmap(-1, MIB))

    def work() -> int:
        total = 0
        with open(source, "rb", buffering=0) as reader, open(path, "xb", buffering=0) as writer:
            while length := reader.readinto(buffer):
                if writer.write(buffer[:length]) != length:
                    sys.exit(f"{path}: short write")
                total += length
            os.fsync(writer.fileno())
        return total

    return measure(work)


def read_stream(path: str, source: str) -> Sample:
    buffer = mmap.mmap(-1, MIB)

    def work() -> int:
        with open(path, "rb", buffering=0) as reader:
            return sum(iter(lambda: reader.readinto(buffer), 0))

    sample = measure(work)
    if not filecmp.cmp(path, source, shallow=False):
        sys.exit(f"{path} has the wrong contents")
    return sample


def warm(directory: str) -> int:
    """Makes a new mount open its sessions and connections."""
    os.mkdir(directory)
    with open(f"{directory}/large", "wb", buffering=0) as file:
        file.write(SMALL_FILE * 512)
        os.fsync(file)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    Path(file.name).read_bytes()
    return sum(write_small(f"{directory}/f{number}") for number in range(8))


def latency(directory: str, seconds: float) -> Sample:
    """The median time to create, write, sync and close a small file, for a client that pauses between files."""
    os.mkdir(directory)
    times: list[float] = []
    deadline = time.monotonic() + seconds
    while (started := time.monotonic()) < deadline or len(times) < 5:
        write_small(f"{directory}/f{len(times)}")
        times.append(time.monotonic() - started)
        time.sleep(0.005)
    return Sample(1, statistics.median(times), 0)


def untar(directory: str, archive: str) -> Sample:
    """Ends with an fsync of the last file and of the tree, so that a write-back mount has to flush its queue."""
    names = subprocess.check_output(["tar", "-tf", archive], text=True).splitlines()
    files = [name for name in names if not name.endswith("/")]
    os.mkdir(directory)

    def work() -> int:
        subprocess.run(["tar", "-C", directory, "-xf", archive], check=True)
        for name in (files[-1], names[0]):
            file = os.open(f"{directory}/{name}", os.O_RDONLY)
            os.fsync(file)
            os.close(file)
        return len(files)

    return measure(work)


def pgbench(directory: str, local: str, seconds: int) -> Sample:
    """Four clients at scale 4, with PostgreSQL's default settings.

    The log and the tables are in `directory`, and the idle catalogs in `local`. Later rounds reuse the database.
    """
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))

    def run(program: str, options: str, *more: str) -> str:
        command = ["runuser", "-u", "postgres", "--", str(programs / program), *options.split(), *more]
        return subprocess.check_output(command, cwd=local, text=True)

    def work() -> int:
        report = run("pgbench", f"-h 127.0.0.1 -n -c 4 -T {seconds}")
        return int(re.findall(r"actually processed: (\d+)", report)[0])

    if is_new := not os.path.exists(directory):
        subprocess.run(["install", "-d", "-o", "postgres", local, directory, f"{directory}/tables"], check=True)
        run("initdb", "--no-sync -A trust -D data --waldir", f"{directory}/wal")
    run("pg_ctl", "start -D data -l log -o --unix_socket_directories=")
    try:
        if is_new:
            run("psql", "-h 127.0.0.1 -c", f"CREATE TABLESPACE mount LOCATION '{directory}/tables'")
            run("pgbench", "-h 127.0.0.1 -i -q -s 4 --tablespace=mount --index-tablespace=mount")
        run("pgbench", "-h 127.0.0.1 -n -c 4 -T 1")
        return measure(work)
    finally:
        run("pg_ctl", "stop -D data -m fast")


def main(operation: str, path: str, *rest: str) -> Sample:
    match operation:
        case "write":
            return write_stream(path, rest[0])
        case "read":
            return read_stream(path, rest[0])
        case "warm":
            return measure(lambda: warm(path))
        case "latency":
            return latency(path, float(rest[0]))
        case "untar":
            return untar(path, rest[0])
        case "pgbench":
            return pgbench(path, rest[0], int(rest[1]))
    small = {"create": create, "write-synced": write_synced, "write-small": write_small, "read-small": read_small}
    return in_parallel({**small, "rename": rename}[operation], path, int(rest[0]), float(rest[1]))


if __name__ == "__main__":
    try:
        print(json.dumps(dataclasses.asdict(main(*sys.argv[1:]))))
    except EOFError:
        # A worker has failed, and has printed why.
        sys.exit(1)
