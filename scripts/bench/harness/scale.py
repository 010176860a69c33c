"""Measures cost per operation, memory and start time as a metaserver gains files and a disk gains small chunks.

Progress goes to standard error, and the tables to standard output. The exit code is 1 if a measurement failed.
"""

import argparse
import math
import re
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from . import sandbox
from .report import number, table
from .sandbox import LOOPBACK, Network, attempt, log
from .systems import Quarry, Server
from .workloads import figures

# The measurements at one size, by label.
Column = dict[str, float]

CHUNK_SIZE = "1K"


def counts(text: str) -> list[int]:
    """Parses a list such as 100k,1M."""
    if text.lower() == "none":
        return []
    found = [re.fullmatch(r"(\d+)([km]?)", word) for word in text.lower().replace(",", " ").split()]
    values = sorted({int(match[1]) * {"": 1, "k": 1000, "m": 1000_000}[match[2]] for match in found if match})
    if not values or None in found or values[0] < 2:
        raise argparse.ArgumentTypeError(f"invalid list '{text}': expected counts above 1, such as 100k,1M, or 'none'")
    return values


def resident_mb(server: Server, key: str) -> float:
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(status.partition(f"{key}:")[2].split()[0]) * 1024 / 1e6


def costs(quarry: Quarry, labels: Sequence[str], *arguments: str | int) -> Column:
    samples = figures(quarry.json("bench", *arguments, timeout=None))
    column = {}
    for label, sample in zip(labels, samples, strict=True):
        column[f"{label}, CPU µs"] = sample.cpu_seconds / sample.amount * 1e6
        column[f"{label}, elapsed µs"] = sample.seconds / sample.amount * 1e6
    return column


def memory_and_restarts(quarry: Quarry, role: str, *request: str) -> Column:
    """A start lasts until the server has answered `request`."""
    name = f"{role}-1"
    column = {
        "Memory, MB": resident_mb(quarry.by_name[name], "VmRSS"),
        "Peak memory, MB": resident_mb(quarry.by_name[name], "VmHWM"),
    }
    # The kill comes first, while the server still has a log to replay.
    for label, grace in (("Start after a kill, s", 0), ("Start after a clean stop, s", 120)):
        quarry.by_name[name].stop(grace)
        started = time.monotonic()
        quarry.start_server(role, 1).wait_for_line("ready")
        quarry.cli(*request)
        column[label] = time.monotonic() - started
    column["Memory after the start, MB"] = resident_mb(quarry.by_name[name], "VmRSS")
    sandbox.wait_until("a healthy cluster", lambda: bool(quarry.json("status")["healthy"]), pause=0.2)
    return column


def add_files(quarry: Quarry, directory: str, count: int, sample: int) -> Column:
    fill = ["Create in bulk", "Stat at random"]
    meta = ["Create", "Stat of a new file", "Rename", "Remove"]
    return {
        **costs(quarry, fill, "fill", directory, "--files", count, "--sample", sample),
        **costs(quarry, meta, "meta", "--clients", 1, "--callers", 128, "--count", sample),
        **memory_and_restarts(quarry, "metaserver", "stat", f"{directory}/d0/f0"),
    }


def add_chunks(quarry: Quarry, directory: str, count: int, sample: int) -> Column:
    labels = ["Write", "Read at random"]
    return {
        **costs(quarry, labels, "fill", directory, "--files", count, "--size", CHUNK_SIZE, "--sample", sample),
        **memory_and_restarts(quarry, "dataserver", "cat", f"{directory}/d0/f0"),
    }


def grow(
    quarry: Quarry, unit: str, sizes: Sequence[int], sample: int, add: Callable[[Quarry, str, int, int], Column]
) -> list[Column]:
    """Grows one cluster through `sizes`. Returns fewer columns after a failure."""
    columns: list[Column] = []

    def work() -> None:
        quarry.start()
        for before, size in zip([0, *sizes], sizes):
            log(f"growing to {size:,} {unit}")
            columns.append(add(quarry, f"/to-{size}", size - before, sample))
            log("; ".join(f"{label}: {number(value)}" for label, value in columns[-1].items()))

    quarry.home.mkdir()
    attempt(unit, work)
    quarry.stop()
    shutil.rmtree(quarry.home)
    return columns


def text(unit: str, sizes: Sequence[int], columns: Sequence[Column]) -> str:
    """The last column is the growth between the two largest sizes."""
    missing = ["failed"] * (len(sizes) - len(columns))
    head = [unit.capitalize(), *(f"{size:,}" for size in sizes)]
    if not columns:
        return table(head, [["", *missing]])
    rows = [[label, *(number(column[label]) for column in columns), *missing] for label in columns[0]]
    if len(columns) > 1 and not missing:
        head.append(f"Growth (logarithm: {math.log(sizes[-1]) / math.log(sizes[-2]):.2f})")
        for row, before, after in zip(rows, columns[-2].values(), columns[-1].values()):
            row.append(f"{after / before:.2f}" if before else "")
    return table(head, rows)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench/scale.sh", description=__doc__)
    sandbox.add_arguments(parser)
    for flag, default, what in (("--files", "1M,10M", "empty files"), ("--chunks", "100k,1M", "chunks of 1 KiB")):
        described = f"numbers of {what}, or 'none' (default: {default})"
        parser.add_argument(flag, metavar="LIST", type=counts, default=default, help=described)
    parser.add_argument("--sample", metavar="N", type=int, default=50_000, help="operations per measurement")
    options = parser.parse_args()
    sandbox.check(parser, options.dir)
    if options.sample < 1:
        parser.error("--sample must be at least 1")
    if not sandbox.is_inside():
        return sandbox.rerun_inside("harness.scale", options.dir, {})

    home = sandbox.prepare() / "system"
    print(sandbox.describe_machine(), flush=True)
    failed = False
    for unit, sizes, add in (("files", options.files, add_files), ("chunks", options.chunks, add_chunks)):
        if sizes:
            # With one dataserver, its disk has every chunk.
            quarry = Quarry(options.quarry, home, Network(data=[LOOPBACK]))
            columns = grow(quarry, unit, sizes, options.sample, add)
            print(f"\n{text(unit, sizes, columns)}", flush=True)
            failed |= len(columns) < len(sizes)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
