"""The steps of bench/peers.sh. Each takes a running system, and yields its samples."""

import json
import math
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from .delay import distant_client
from .inputs import Inputs
from .meter import MIB, Sample, cpu_seconds
from .s3_systems import S3Server
from .sandbox import Command, Failed, run
from .systems import HadoopService, Quarry, System, on_mount

Samples = Iterator[Sample]

THREADS = 32
MOUNTS = 4
LARGE_OBJECT = 32 * MIB
ROUND_TRIP_SECONDS = 0.015

# The time that a load has to reach its full rate.
RAMP_SECONDS = 0.3

# Three of the dataservers' heartbeats, which carry the cluster's settings.
SETTING_DELAY = 3

# The workloads of sharing.py in each mode.
APART = ("write-files", "read-files", "remove-files", "append", "write-records", "read-records")
SHARING = {"apart": APART, "shared": (*APART, "write-files-after", "append-after")}


def figures(report: Any) -> list[Sample]:
    """The operations in a report of `quarry bench`."""
    if not all(figure["cpu_of_all_servers"] for figure in report["figures"]):
        raise Failed("'quarry bench' did not find all server processes")
    return [Sample(figure["operations"], figure["seconds"], figure["cpu_seconds"]) for figure in report["figures"]]


def trees(quarry: Quarry, inputs: Inputs) -> Samples:
    files, remote, fetched = inputs.size.tree_files, f"/{inputs.name}", quarry.home / inputs.name
    yield quarry.timed(files, "put", "-r", inputs.tree(files), remote)
    sample = quarry.timed(files, "get", "-r", remote, fetched)
    run(["diff", "-rq", inputs.tree(files), fetched])
    yield sample
    quarry.settle()
    yield quarry.timed(files, "cp", "-r", remote, f"{remote}-copy")


def meta(quarry: Quarry, inputs: Inputs) -> Samples:
    yield from figures(quarry.json("bench", "meta", "--clients", "1,128", "--count", inputs.size.tree_files))


def repeated(operation: str, threads: int, system: System, inputs: Inputs) -> Samples:
    yield on_mount(operation, system.mount(0) / inputs.name, threads, str(inputs.size.seconds))


def small_files(system: System, inputs: Inputs) -> Samples:
    yield from repeated("write-small", THREADS, system, inputs)
    yield on_mount("read-small", system.mount(1) / inputs.name, THREADS, str(inputs.size.seconds))


def create_and_rename(system: System, inputs: Inputs) -> Samples:
    yield from repeated("create", THREADS, system, inputs)
    yield on_mount("rename", system.mount(1) / inputs.name, THREADS, str(inputs.size.seconds))


def untar(writeback: bool, system: System, inputs: Inputs) -> Samples:
    tree = inputs.tree(3 * inputs.size.archive_files)
    root = system.mount(0, "-o", "writeback") if writeback else system.mount(0)
    sample = on_mount("untar", root / inputs.name, tree.with_suffix(".tar"))
    run(["diff", "-rq", tree, system.mount(1) / inputs.name / tree.name])
    yield sample


def pgbench(system: System, inputs: Inputs) -> Samples:
    # PostgreSQL does not run as root.
    inputs.scratch.chmod(0o711)
    directory = system.mount(0, "-o", "allow_other") / "postgres"
    yield on_mount("pgbench", directory, system.home / "postgres", math.ceil(3 * inputs.size.seconds))


def mounted_stream(system: System, inputs: Inputs) -> Samples:
    """Every pass uses another mount, because some clients have a cache besides the kernel's."""
    written, *others = [system.mount(number) / inputs.name for number in range(MOUNTS)]
    sample = on_mount("write", written, inputs.stream())
    system.require_copies(sample.amount)
    yield sample
    system.fill_page_cache()
    system.settle()
    sample = sum((on_mount("read", path, inputs.stream()) for path in others), Sample(0, 0, 0))
    run(["truncate", "--size=0", written])
    yield sample


def sharing(mode: str, system: System, inputs: Inputs) -> Samples:
    roots = [system.mount(number) / inputs.name for number in range(MOUNTS)]
    seconds = str(0.75 * inputs.size.seconds)
    command: Command = [sys.executable, "-m", "harness.sharing", mode, seconds, *roots]
    samples = json.loads(run(command, timeout=30 + 30 * inputs.size.seconds))
    run(["truncate", "--no-create", "--size=0", *(roots[0] / f"d{number}/records" for number in range(MOUNTS))])
    yield from (Sample(**samples[name]) for name in SHARING[mode])


def latency(system: System, inputs: Inputs) -> Samples:
    yield on_mount("latency", system.mount(0) / inputs.name, str(inputs.size.seconds))


def beside(load: Command, system: System, inputs: Inputs, has_started: Callable[[], bool] = lambda: True) -> Sample:
    """Measures the latency while a command runs."""
    system.mount(0)
    neighbour = system.spawn("load", system.network.client, load)
    try:
        neighbour.wait_until("the load", has_started)
        time.sleep(RAMP_SECONDS)
        sample = next(latency(system, inputs))
        neighbour.wait_until("a load that is still running", lambda: True)
        return sample
    finally:
        neighbour.stop(0)


def beside_upload(system: System, inputs: Inputs) -> Samples:
    """Stores one large file again and again: with `put` on Quarry, and through another mount on the others."""
    upload: Command
    if isinstance(system, Quarry):
        upload = [*system.prefix, "put", inputs.stream(), "/upload"]
    else:
        upload = ["dd", f"if={inputs.stream()}", f"of={system.mount(1)}/upload", "bs=1M", "conv=fsync"]
    yield beside(["sh", "-c", 'while "$@"; do :; done', "sh", *upload], system, inputs)


def beside_creates(system: System, inputs: Inputs) -> Samples:
    directory = system.mount(1) / f"{inputs.name}-flood"
    load: Command = [sys.executable, "-m", "harness.files", "create", directory, THREADS, 3600]
    yield beside(load, system, inputs, (directory / "d0/f0").exists)


def beside_clients(quarry: Quarry, inputs: Inputs) -> Samples:
    root = quarry.mount(1)
    load: Command = [*quarry.prefix, "bench", "meta", "--clients", 128, "--count", 10_000_000]
    yield beside(load, quarry, inputs, lambda: any(root.glob("bench-*/r0/d0/f0")))


def round_trips(system: System, inputs: Inputs) -> Samples:
    """The time of each sample is the time that the delay adds, in units of the delay."""
    files = inputs.size.delayed_files
    tree = inputs.tree(files, per_directory=10)
    commands: list[Command] = [
        ["tar", "-xf", tree.with_suffix(".tar"), "-C"],
        ["cp", "-r", tree],
        ["rsync", "-a", tree],
    ]
    seconds = []
    with distant_client(system) as (host, set_delay):
        for delay in (0, ROUND_TRIP_SECONDS):
            # A connection remembers its shortest round trip, so each delay needs a new mount.
            set_delay(delay)
            with system.mounted(*["-odistant"] * isinstance(system, Quarry), host=host) as root:
                top = root / f"{inputs.name}-{delay}"
                run(["cp", "-r", tree, top])
                for command in commands:
                    target = top / str(command[0])
                    run(["mkdir", target])
                    started = time.monotonic()
                    run([*command, target])
                    seconds.append(time.monotonic() - started)
    for near, far in zip(seconds, seconds[len(commands) :], strict=False):
        yield Sample(files, (far - near) / ROUND_TRIP_SECONDS, 0)


def reported_stream(quarry: Quarry, *arguments: str | int, env: Mapping[str, str] | None = None) -> Sample:
    """Takes the time from `quarry bench`, and the CPU time from here, where all namespaces are visible."""
    before = cpu_seconds()
    figure = quarry.json("bench", *arguments, env=env)["figures"][0]
    return Sample(figure["bytes"], figure["seconds"], cpu_seconds() - before)


def scan(transport: str, quarry: Quarry, inputs: Inputs) -> Sample:
    paths = [f"/{inputs.name}"] * inputs.size.passes
    return reported_stream(quarry, "scan", *paths, env={"QUARRY_READ_TRANSPORT": transport})


def library_stream(quarry: Quarry, inputs: Inputs) -> Samples:
    sample = quarry.timed(inputs.size.stream_mib * MIB, "put", inputs.stream(), f"/{inputs.name}")
    quarry.require_copies(sample.amount)
    yield sample
    quarry.fill_page_cache()
    yield scan("auto", quarry, inputs)


def transports(quarry: Quarry, inputs: Inputs) -> Samples:
    """After the default transport: QUIC, TLS without a file system, and plain TCP. Leaves encryption off."""
    yield from library_stream(quarry, inputs)
    yield scan("quic", quarry, inputs)
    host = quarry.network.data[0]
    address = f"{host.address}:7490"
    quarry.spawn("link", host, [*quarry.prefix, "bench", "link", "--listen", address]).wait_for_line("listening")
    yield reported_stream(quarry, "link", address, "--size", inputs.size.passes * inputs.size.stream_mib * MIB)
    quarry.cli("cluster", "read-encryption", "off")
    time.sleep(SETTING_DELAY)
    yield scan("tcp", quarry, inputs)


def java_stream(system: HadoopService, inputs: Inputs) -> Samples:
    sample = system.work("write", f"/{inputs.name}", inputs.size.stream_mib)
    system.require_copies(sample.amount)
    yield sample
    system.fill_page_cache()
    yield system.work("read", f"/{inputs.name}", inputs.size.passes)


def java_large_file(system: HadoopService, inputs: Inputs) -> Samples:
    yield from java_stream(system, inputs)
    yield system.work("read-random", f"/{inputs.name}", 8, inputs.size.seconds)


def java_namespace(system: HadoopService, inputs: Inputs) -> Samples:
    """The later calls end with the last created file."""
    for operation in ("create", "stat", "rename", "delete"):
        yield system.work(operation, f"/{inputs.name}", THREADS, inputs.size.seconds + 1)


def java_small_work(system: HadoopService, inputs: Inputs) -> Samples:
    for operation in ("create", "hsync", "hflush"):
        yield system.work(operation, f"/{inputs.name}-{operation}", 1, inputs.size.seconds)
    for operation in ("write-small", "read-small"):
        yield system.work(operation, f"/{inputs.name}", THREADS, inputs.size.seconds)


def objects(server: S3Server, name: str, size: int, count: int, workers: int, passes: int) -> Samples:
    sample = server.transfer("put", name, size, count, workers)
    server.require_copies(size * count)
    yield sample
    server.fill_page_cache()
    server.settle()
    yield server.transfer("get", name, size, count, workers, passes)


def small_objects(server: S3Server, inputs: Inputs) -> Samples:
    return objects(server, inputs.name, 4096, inputs.size.objects, THREADS, 1)


def large_objects(server: S3Server, inputs: Inputs) -> Samples:
    count = max(1, inputs.size.stream_mib * MIB // LARGE_OBJECT)
    for sample in objects(server, inputs.name, LARGE_OBJECT, count, 4, inputs.size.passes):
        yield replace(sample, amount=sample.amount * LARGE_OBJECT)
