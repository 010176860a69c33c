"""Measures elapsed time, and the CPU time of every process in the sandbox."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20


@dataclass(frozen=True)
class Sample:
    """An amount of work, in bytes or operations, and what it took."""

    amount: int
    seconds: float
    cpu_seconds: float

    def __add__(self, other: "Sample") -> "Sample":
        return Sample(self.amount + other.amount, self.seconds + other.seconds, self.cpu_seconds + other.cpu_seconds)


def cpu_seconds() -> float:
    """User and system time so far. The time of a process that has ended is in its parent's."""
    ticks = 0
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            fields = Path("/proc", name, "stat").read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(work: Callable[[], int]) -> Sample:
    """Runs a function that returns its amount of work."""
    cpu = cpu_seconds()
    started = time.monotonic()
    amount = work()
    seconds = time.monotonic() - started
    return Sample(amount, seconds, cpu_seconds() - cpu)
