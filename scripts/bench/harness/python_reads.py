"""Reads one file with the Rust library and from Python, in turns: python_reads.py QUARRY PATH ROUNDS

The baseline is `quarry bench scan`, which discards the data. Python also copies it into a buffer. Each measurement has
a new process, and excludes connecting.
"""

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

from quarry import QuarryFileSystem

STEP = 16 << 20


def read_into(fs: QuarryFileSystem, path: str) -> int:
    buffer = bytearray(STEP)
    with fs.open(path) as file:
        return sum(iter(lambda: int(file.readinto(buffer)), 0))


def read(fs: QuarryFileSystem, path: str) -> int:
    with fs.open(path) as file:
        return sum(iter(lambda: len(file.read(STEP)), 0))


def cat(fs: QuarryFileSystem, path: str) -> int:
    return len(fs.cat_file(path))


Way = Callable[[QuarryFileSystem, str], int]
WAYS: dict[str, Way] = {"readinto, 16 MiB": read_into, "read, 16 MiB": read, "cat_file": cat}


def python_rate(way: Way, path: str) -> float:
    fs = QuarryFileSystem()
    size: int = fs.size(path)
    begun = time.perf_counter()
    length = way(fs, path)
    seconds = time.perf_counter() - begun
    if length != size:
        raise RuntimeError(f"{path}: read {length} of {size} bytes")
    return size / seconds


def library_rate(quarry: str, path: str) -> float:
    report = json.loads(subprocess.check_output([quarry, "bench", "scan", "--json", path]))
    return float(report["figures"][0]["bytes_per_second"])


def main(quarry: str, path: str, rounds: int) -> None:
    # The first read fills the page cache.
    library_rate(quarry, path)
    rates: dict[str, list[float]] = {name: [] for name in ["Rust library", *WAYS]}
    for _ in range(rounds):
        rates["Rust library"].append(library_rate(quarry, path))
        for name, way in WAYS.items():
            with ProcessPoolExecutor(1) as process:
                rates[name].append(process.submit(python_rate, way, path).result())
    baseline = statistics.median(rates["Rust library"])
    print(f"{'same-host reads':<18} {'median MB/s':>11} {'least':>7} {'most':>7} {'ratio':>6} (aim: 0.8)")
    for name, measured in rates.items():
        median, least, most = statistics.median(measured), min(measured), max(measured)
        print(f"{name:<18} {median / 1e6:11.0f} {least / 1e6:7.0f} {most / 1e6:7.0f} {median / baseline:6.2f}")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
