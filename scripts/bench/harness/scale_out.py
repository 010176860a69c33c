"""Measures how much of a cluster one file uses. Narrow links make the data servers the limit, and not the cores."""

import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from .inputs import Inputs
from .meter import MIB, Sample, measure
from .sandbox import Command, Host, Network, ethernet, run
from .systems import Quarry, System

SERVERS = 9
LINK_MBIT = 64
CLIENTS = 6

COMPARE_MAPPED = """
import mmap, sys, zlib
with open(sys.argv[1], "rb") as source, open(sys.argv[2], "rb") as copy:
    sys.exit(zlib.crc32(mmap.mmap(copy.fileno(), 0, prot=mmap.PROT_READ)) != zlib.crc32(source.read()))
"""


@contextmanager
def narrow_links(name: str) -> Iterator[Network]:
    """Limits each data server's link in both directions."""
    shape = f"root tbf rate {LINK_MBIT}mbit burst 128k latency 100ms"
    with ethernet(name, 3 + SERVERS) as network:
        for host in network.data:
            run(f"tc qdisc add dev eth0 {shape}".split(), host)
            run(f"tc qdisc add dev {host.namespace} {shape}".split(), Host("", f"{name}-0"))
        yield network


def source_file(inputs: Inputs) -> Path:
    return inputs.stream(inputs.size.narrow_mib)


def together(length: int, commands: Sequence[Command]) -> Sample:
    """Runs commands at the same time, each of which moves `length` bytes."""
    with ThreadPoolExecutor(len(commands)) as threads:
        return measure(lambda: length * len(list(threads.map(run, commands))))


def command_line(quarry: Quarry, inputs: Inputs) -> Iterator[Sample]:
    source, fetched = source_file(inputs), quarry.home / inputs.name
    yield quarry.timed(source.stat().st_size, "put", source, f"/{inputs.name}")
    sample = quarry.timed(source.stat().st_size, "get", f"/{inputs.name}", fetched)
    run(["cmp", source, fetched])
    yield sample


def mounts(system: System, inputs: Inputs) -> Iterator[Sample]:
    """No mount reads what it has written or read before."""
    source = source_file(inputs)
    whole = source.stat().st_size
    part = whole // 4
    written, read, mapped, *others = [system.mount(number) / inputs.name for number in range(3 + CLIENTS)]

    def write(path: Path | str, length: int) -> Command:
        return ["dd", f"if={source}", f"of={path}", "bs=1M", f"count={length // MIB}", "conv=fsync"]

    yield together(whole, [write(written, whole)])
    yield together(whole, [["cmp", source, read]])
    yield together(whole, [[sys.executable, "-c", COMPARE_MAPPED, source, mapped]])
    yield together(part, [write(f"{path}-{n}", part) for n, path in enumerate(others)])
    yield together(part, [["cmp", "-n", part, source, f"{path}-{(n + 1) % CLIENTS}"] for n, path in enumerate(others)])
    yield together(part, [["cmp", "-n", part, source, path] for path in others])
    run(["truncate", "--size=0", written, *(f"{written}-{n}" for n in range(CLIENTS))])
