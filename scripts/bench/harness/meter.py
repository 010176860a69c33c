"""Measures elapsed time, and the CPU time of the processes in the sandbox."""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20

# The sessions whose CPU time does not count. Workloads that run as programs inherit it.
EXCLUDED_VARIABLE = "QUARRY_BENCH_EXCLUDED"


@dataclass(frozen=True)
class Sample:
    """An amount of work, in bytes or operations, and what it took."""

    amount: int
    seconds: float
    cpu_seconds: float

    def __add__(self, other: Sample) -> Sample:
        return Sample(self.amount + other.amount, self.seconds + other.seconds, self.cpu_seconds + other.cpu_seconds)


@contextmanager
def excluding(sessions: Iterable[int]) -> Iterator[None]:
    before = os.environ.get(EXCLUDED_VARIABLE, "")
    os.environ[EXCLUDED_VARIABLE] = " ".join([before, *map(str, sessions)])
    try:
        yield
    finally:
        os.environ[EXCLUDED_VARIABLE] = before


def cpu_seconds() -> float:
    """User and system time so far. The time of a process that has ended is in its parent's."""
    excluded = os.environ.get(EXCLUDED_VARIABLE, "").split()
    seconds = 0.0
    for name in filter(str.isdigit, os.listdir("/proc")):
        # The process may have ended.
        with suppress(OSError):
            fields = Path("/proc", name, "stat").read_text().rpartition(")")[2].split()
            if fields[3] not in excluded:
                # The clock of clock_getcpuclockid(3), which is finer than the ticks in /proc.
                seconds += time.clock_gettime(~int(name) << 3 | 2)
                seconds += sum(map(int, fields[13:15])) / os.sysconf("SC_CLK_TCK")
    return seconds


def busy_cores() -> float:
    """The load of the other processes during the next 0.1 s."""
    before = cpu_seconds() - time.process_time()
    time.sleep(0.1)
    return (cpu_seconds() - time.process_time() - before) / 0.1


def measure(work: Callable[[], int]) -> Sample:
    """Runs a function that returns its amount of work."""
    cpu = cpu_seconds()
    started = time.monotonic()
    amount = work()
    seconds = time.monotonic() - started
    return Sample(amount, seconds, cpu_seconds() - cpu)
