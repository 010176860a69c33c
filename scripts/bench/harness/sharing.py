"""Work of several mounts at once: python3 -m harness.sharing apart|shared SECONDS DIRECTORY...

The directories are the same one, each on another mount. The program prints a sample for each workload as JSON.
"""

import dataclasses
import fcntl
import json
import multiprocessing
import os
import random
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

from .meter import Sample, measure

# The sizes of IO500's ior-hard and mdtest-hard.
RECORD_BYTES = 47_008
FILE_BYTES = 3_901

# Limits a writer, whose cache would otherwise take more than the final fsync can write in a short time.
RECORDS_PER_SECOND = 800

# The small work after the shared write lasts as long as this many workloads, to overlap Quarry's delayed merging.
AFTERMATH = 9

NOISE = random.Random(0).randbytes(RECORD_BYTES)


@dataclass(frozen=True)
class Task:
    """Work on the data of one writer, which has every `stride`th record of the file, from record `first`."""

    directory: Path
    writer: int
    first: int
    stride: int
    numbers: range
    deadline: float

    def __iter__(self) -> Iterator[int]:
        return takewhile(lambda n: n == self.numbers.start or time.monotonic() < self.deadline, self.numbers)

    def contents(self, number: int, length: int) -> bytes:
        return f"{self.writer}/{number}".encode().ljust(16) + NOISE[16:length]

    def offset(self, number: int) -> int:
        return (self.first + number * self.stride) * RECORD_BYTES

    def file(self, number: int) -> Path:
        return self.directory / f"w{self.writer}-{number}"

    def verify(self, number: int, length: int, data: bytes) -> bytes:
        if data != self.contents(number, length):
            raise ValueError(f"{self.directory}: item {number} of writer {self.writer} has the wrong contents")
        return data


def count(operations: Iterable[object]) -> int:
    return sum(1 for _ in operations)


def write_records(task: Task) -> int:
    with open(os.open(task.directory / "records", os.O_WRONLY), "wb", buffering=0) as file:
        written = count(os.pwrite(file.fileno(), task.contents(n, RECORD_BYTES), task.offset(n)) for n in task)
        os.fsync(file)
    return written


def read_records(task: Task) -> int:
    with open(task.directory / "records", "rb", buffering=0) as file:
        return count(task.verify(n, RECORD_BYTES, os.pread(file.fileno(), RECORD_BYTES, task.offset(n))) for n in task)


def write_files(task: Task) -> int:
    return count(task.file(n).write_bytes(task.contents(n, FILE_BYTES)) for n in task)


def read_files(task: Task) -> int:
    return count(task.verify(n, FILE_BYTES, task.file(n).read_bytes()) for n in task)


def remove_files(task: Task) -> int:
    return count(map(os.unlink, map(task.file, task)))


def append(task: Task) -> int:
    def locked(number: int) -> None:
        with open(task.directory / "log", "ab", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(task.contents(number, 100))

    return count(map(locked, task))


class Clients:
    """One process for each mount."""

    def __init__(self, roots: Sequence[Path], shared: bool, seconds: float) -> None:
        self.roots = roots
        self.shared = shared
        self.seconds = seconds
        self.samples: dict[str, Sample] = {}
        # With any other start method, the pool starts its processes on demand, during a measurement.
        self.processes = ProcessPoolExecutor(len(roots), multiprocessing.get_context("fork"))
        for writer in range(1 if shared else len(roots)):
            self.directory(writer, 0).mkdir(parents=True)
            for name in ("records", "log"):
                (self.directory(writer, 0) / name).touch()
        # Starts the processes.
        list(self.processes.map(os.stat, roots))

    def directory(self, writer: int, shift: int) -> Path:
        return self.roots[(writer + shift) % len(self.roots)] / f"d{0 if self.shared else writer}"

    def run(self, name: str, workload: Callable[[Task], int], numbers: Sequence[range], shift: int = 0) -> list[range]:
        """Returns the numbers that each process handled. With `shift`, a writer's data is used on another mount."""
        counts: list[int] = []

        def work() -> int:
            deadline = time.monotonic() + self.seconds
            tasks = []
            for writer, own in enumerate(numbers):
                first, stride = (writer, len(numbers)) if self.shared else (0, 1)
                tasks.append(Task(self.directory(writer, shift), writer, first, stride, own, deadline))
            counts.extend(self.processes.map(workload, tasks))
            return sum(counts)

        self.samples[name] = self.samples.get(name, Sample(0, 0, 0)) + measure(work)
        return [own[:handled] for own, handled in zip(numbers, counts)]


def main(mode: str, seconds: float, roots: Sequence[Path]) -> dict[str, Sample]:
    clients = Clients(roots, mode == "shared", seconds)
    unlimited = [range(sys.maxsize)] * len(roots)
    files = clients.run("write-files", write_files, unlimited)
    clients.run("read-files", read_files, files, shift=1)
    clients.run("remove-files", remove_files, files, shift=2)
    clients.run("append", append, unlimited)
    records = clients.run("write-records", write_records, [range(int(RECORDS_PER_SECOND * seconds))] * len(roots))
    end = time.monotonic() + AFTERMATH * seconds
    clients.run("read-records", read_records, records, shift=1)
    clients.seconds /= 2
    while clients.shared:
        files = clients.run("write-files-after", write_files, [range(used.stop, sys.maxsize) for used in files])
        clients.run("append-after", append, unlimited)
        if time.monotonic() > end:
            break
    return clients.samples


if __name__ == "__main__":
    samples = main(sys.argv[1], float(sys.argv[2]), [Path(root) for root in sys.argv[3:]])
    print(json.dumps({name: dataclasses.asdict(sample) for name, sample in samples.items()}))
