"""The sections of bench/peers.sh: which work runs on which system."""

import random
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar

from .meter import MIB, Sample, cpu_seconds
from .report import MTUS, Results
from .s3_systems import Minio, QuarryS3, S3Server, SeaweedS3
from .sandbox import Failed, Network, ethernet, run
from .systems import HadoopService, Hdfs, MooseFs, Quarry, QuarryHdfs, SeaweedFs, System, on_mount

THREADS = 32

# The sizes of S3 objects, and how many large ones are transferred at a time.
SMALL_OBJECT = 4096
LARGE_OBJECT = 64 * MIB
LARGE_TRANSFERS = 4

# Three of the dataservers' heartbeats, which carry the cluster's settings.
SETTING_DELAY = 3


@dataclass(frozen=True)
class Size:
    """How much work each measurement does."""

    tree_files: int
    archive_files: int
    meta_files: int
    # The duration of the measurements of 4 KiB files and of creates.
    seconds: float
    stream_mib: int
    link_mib: int
    # How often a stream is read.
    passes: int


SIZES = {
    "smoke": Size(100, 40, 256, 0.3, 8, 8, 1),
    "default": Size(10_000, 1_500, 20_000, 3, 512, 256, 4),
    "large": Size(100_000, 10_000, 200_000, 20, 2048, 1024, 4),
}

S = TypeVar("S", bound=System)


@dataclass(frozen=True)
class Step(Generic[S]):
    """Work on a running system that gives one sample for each of `rows`."""

    rows: Sequence[str]
    work: Callable[[S], Sequence[Sample]]
    # For a variant of the system.
    column: str | None = None


def step(row: str, work: Callable[[S], Sample], column: str | None = None) -> Step[S]:
    return Step([row], lambda system: [work(system)], column)


@dataclass(frozen=True)
class Bench:
    """One run. `programs` has the selected systems, with None for one that could not be installed."""

    programs: Mapping[str, Path | None]
    scratch: Path
    size: Size
    results: Results

    def on(
        self,
        name: str,
        kind: Callable[[Path, Path, Network], S],
        steps: Sequence[Step[S]],
        network: Network = Network(),
        column: str | None = None,
    ) -> None:
        """Starts a system, runs the steps, and deletes it. A failure costs only the results that depend on it."""
        if name not in self.programs:
            return
        column = column or name
        program, home = self.programs[name], self.scratch / "system"
        home.mkdir()
        system = kind(program, home, network) if program else None
        started = system is not None and attempt(f"{column}: start", lambda: start(system)) is not None
        for each in steps:
            shown = each.column or column
            samples = None
            if system and started:
                samples = attempt(f"{shown}: {', '.join(each.rows)}", partial(self.take, each, system))
                if samples is None:
                    print(system.latest_logs(), file=sys.stderr)
            for index, row in enumerate(each.rows):
                self.results.add(row, shown, samples[index] if samples else None)
                log(f"{shown}: {row}: {self.results.cell(row, shown)}")
        if system:
            system.stop()
        shutil.rmtree(home)

    def take(self, each: Step[S], system: S) -> Sequence[Sample]:
        # Earlier work must not be written back during this step.
        run(["sync", "--file-system", self.scratch])
        samples = each.work(system)
        if len(samples) != len(each.rows) or not all(sample.amount for sample in samples):
            raise Failed(f"unexpected samples: {samples}")
        return samples

    def stream(self, mib: int) -> Path:
        """A local file of random bytes."""
        path = self.scratch / f"stream-{mib}"
        if not path.exists():
            generator = random.Random(mib)
            with path.open("wb") as file:
                file.writelines(generator.randbytes(MIB) for _ in range(mib))
        return path

    def tree(self, files: int) -> Path:
        """A local tree with 50 files per directory, of 128 bytes to 16 KiB like source code."""
        root = self.scratch / f"tree-{files}"
        if not root.exists():
            generator = random.Random(files)
            for number in range(files):
                directory = root / f"d{number // 1000}" / f"d{number // 50}"
                directory.mkdir(parents=True, exist_ok=True)
                (directory / f"f{number}").write_bytes(generator.randbytes(int(2 ** generator.uniform(7, 14))))
        return root


STARTED = time.monotonic()

T = TypeVar("T")


def log(text: str) -> None:
    print(f"[{time.monotonic() - STARTED:4.0f} s] {text}", file=sys.stderr, flush=True)


def start(system: System) -> System:
    system.start()
    return system


def attempt(what: str, action: Callable[[], T]) -> T | None:
    try:
        return action()
    except (Failed, OSError, ValueError, LookupError) as error:
        log(f"{what}: FAILED: {error if isinstance(error, Failed) else repr(error)}")
        return None


def figures(report: Any) -> list[Sample]:
    """The operations in a report of `quarry bench`."""
    if not all(figure["cpu_of_all_servers"] for figure in report["figures"]):
        raise Failed("'quarry bench' did not find all server processes")
    return [Sample(figure["operations"], figure["seconds"], figure["cpu_seconds"]) for figure in report["figures"]]


RELEASES = ("quarry", "first-release")
MOUNTABLE: Mapping[str, Callable[[Path, Path, Network], System]] = {
    "quarry": Quarry,
    "first-release": Quarry,
    "moosefs": MooseFs,
    "seaweedfs": SeaweedFs,
}


def trees(bench: Bench) -> None:
    files = bench.size.tree_files
    tree = bench.tree(files)

    def get(quarry: Quarry) -> Sample:
        sample = quarry.timed(files, "get", "-r", "/tree", quarry.home / "fetched")
        run(["diff", "-rq", tree, quarry.home / "fetched"])
        return sample

    steps: list[Step[Quarry]] = [
        step("put", lambda quarry: quarry.timed(files, "put", "-r", tree, "/tree")),
        step("get", get),
        step("cp", lambda quarry: quarry.timed(files, "cp", "-r", "/tree", "/copy")),
        Step(["small-write", "small-read"], lambda quarry: figures(quarry.json("bench", "small", "--files", files))),
    ]
    for name in RELEASES:
        bench.on(name, Quarry, steps)


def meta(bench: Bench) -> None:
    def work(quarry: Quarry) -> list[Sample]:
        return figures(quarry.json("bench", "meta", "--clients", 128, "--count", bench.size.meta_files))

    rows = ["meta-create", "meta-stat", "meta-rename", "meta-remove"]
    for name in RELEASES:
        bench.on(name, partial(Quarry, metaservers=3), [Step(rows, work)])


def mount(bench: Bench) -> None:
    seconds = bench.size.seconds
    tree = bench.tree(bench.size.archive_files)
    archive = tree.with_suffix(".tar")
    run(["tar", "-C", tree.parent, "--sort=name", "-cf", archive, tree.name])
    small = [
        ("files-write", "write-small", "small", THREADS),
        ("files-read", "read-small", "small", THREADS),
        ("create-1", "create", "create-1", 1),
        ("create-32", "create", "create-32", THREADS),
    ]

    def mounted(operation: str, directory: str, threads: int, system: System) -> Sample:
        with system.mounted() as root:
            on_mount(operation, root / f"warm-{directory}", threads, str(seconds / 6))
            return on_mount(operation, root / directory, threads, str(seconds))

    def in_java(operation: str, directory: str, threads: int, hdfs: Hdfs) -> Sample:
        hdfs.work(operation, f"/warm-{directory}", threads, 5 * seconds)
        return hdfs.work(operation, f"/{directory}", threads, seconds)

    def untar(options: Sequence[str], system: System) -> Sample:
        directory = f"untar-{len(options)}"
        with system.mounted(*options) as root:
            sample = on_mount("untar", root / directory, archive)
            # Through a second mount, which sees only what reached the servers.
            with system.mounted() as other:
                run(["diff", "-rq", tree, other / directory / tree.name])
        return sample

    steps: list[Step[System]] = [step(row, partial(mounted, op, path, threads)) for row, op, path, threads in small]
    steps.append(step("untar", partial(untar, [])))
    writeback: Step[System] = step("untar", partial(untar, ["-o", "writeback"]), "writeback")
    for name, kind in MOUNTABLE.items():
        bench.on(name, kind, [*steps, writeback] if name == "quarry" else steps)
    bench.on("hdfs", Hdfs, [step(row, partial(in_java, op, path, threads)) for row, op, path, threads in small])


def synced(bench: Bench) -> None:
    seconds = bench.size.seconds
    # PostgreSQL does not run as root.
    bench.scratch.chmod(0o711)

    def mounted(operation: str, arguments: Sequence[str], system: System) -> Sample:
        with system.mounted("-o", "allow_other") as root:
            return on_mount(operation, root / f"{operation}-{arguments[0]}", *arguments)

    steps: list[Step[System]] = [
        *(step(f"synced-{n}", partial(mounted, "write-synced", [str(n), str(seconds)])) for n in (1, THREADS)),
        step("pgbench", partial(mounted, "pgbench", [str(1 + int(2 * seconds))])),
    ]
    for name in SYSTEMS["synced"]:
        bench.on(name, MOUNTABLE[name], steps)


def put(bench: Bench, mib: int, quarry: Quarry) -> Sample:
    quarry.cli("put", bench.stream(mib // 8), "/warm")
    sample = quarry.timed(mib * MIB, "put", bench.stream(mib), "/stream")
    quarry.require_copies(sample.amount)
    return sample


def reported_stream(quarry: Quarry, *arguments: str | int, env: Mapping[str, str] | None = None) -> Sample:
    """Takes the time from `quarry bench`, and the CPU time from here, where all namespaces are visible."""
    before = cpu_seconds()
    figure = quarry.json("bench", *arguments, env=env)["figures"][0]
    return Sample(figure["bytes"], figure["seconds"], cpu_seconds() - before)


def scan(bench: Bench, transport: str, quarry: Quarry) -> Sample:
    quarry.fill_page_cache()
    env = {"QUARRY_READ_TRANSPORT": transport}
    reported_stream(quarry, "scan", "/stream", env=env)
    return reported_stream(quarry, "scan", *["/stream"] * bench.size.passes, env=env)


def hdfs_write(mib: int, hdfs: HadoopService) -> Sample:
    hdfs.work("write", "/warm", mib)
    run(["sync", "--file-system", hdfs.home])
    sample = hdfs.work("write", "/stream", mib)
    hdfs.require_copies(2 * sample.amount)
    return sample


def hdfs_read(bench: Bench, hdfs: HadoopService) -> Sample:
    hdfs.fill_page_cache()
    hdfs.work("read", "/stream", bench.size.passes)
    return hdfs.work("read", "/stream", bench.size.passes)


def stream(bench: Bench) -> None:
    mib = bench.size.stream_mib
    source = bench.stream(mib)

    def write(system: System) -> Sample:
        with system.mounted() as root:
            on_mount("write", root / "warm-mounted", bench.stream(mib // 8))
            sample = on_mount("write", root / "mounted", source)
        system.require_copies(sample.amount)
        return sample

    def read(system: System) -> Sample:
        system.fill_page_cache()
        with system.mounted() as root:
            return on_mount("read", root / "mounted", source, bench.size.passes)

    on_quarry: list[Step[Quarry]] = [
        step("mount-write", write),
        step("mount-read", read),
        step("write", partial(put, bench, mib)),
    ]
    bench.on("quarry", Quarry, [*on_quarry, step("read", partial(scan, bench, "auto"))])
    bench.on("first-release", Quarry, on_quarry)
    bench.on("hdfs", Hdfs, [step("write", partial(hdfs_write, mib)), step("read", partial(hdfs_read, bench))])
    for name in ("moosefs", "seaweedfs"):
        bench.on(name, MOUNTABLE[name], [step("mount-write", write), step("mount-read", read)])


def link(bench: Bench) -> None:
    mib, passes = bench.size.link_mib, bench.size.passes

    def cat(quarry: Quarry) -> Sample:
        quarry.fill_page_cache()
        return quarry.timed(passes * mib * MIB, "cat", *["/stream"] * passes)

    def bare_tls(quarry: Quarry) -> Sample:
        host = quarry.network.data[0]
        address = f"{host.address}:7490"
        quarry.spawn("link", host, [*quarry.prefix, "bench", "link", "--listen", address]).wait_for_line("listening")
        reported_stream(quarry, "link", address, "--size", mib * MIB)
        return reported_stream(quarry, "link", address, "--size", passes * mib * MIB)

    def unencrypted(quarry: Quarry) -> Sample:
        quarry.cli("cluster", "read-encryption", "off")
        time.sleep(SETTING_DELAY)
        return scan(bench, "tcp", quarry)

    def write_and_read(hdfs: Hdfs) -> Sample:
        hdfs.work("write", "/stream", mib)
        return hdfs_read(bench, hdfs)

    for mtu in MTUS:
        read = f"read-{mtu}"
        both: list[Step[Quarry]] = [step(f"write-{mtu}", partial(put, bench, mib)), step(f"cat-{mtu}", cat)]
        reads: list[Step[Quarry]] = [
            step(read, partial(scan, bench, "auto")),
            step(read, bare_tls, "tls"),
            step(read, partial(scan, bench, "quic"), "quic"),
            step(read, unencrypted, "plain"),
        ]
        with ethernet(mtu) as network:
            bench.on("quarry", Quarry, both + reads, network)
            bench.on("first-release", Quarry, both, network)
            if mtu == 1500:
                bench.on("hdfs", Hdfs, [step(read, write_and_read)], network)
                bench.on("hdfs", partial(Hdfs, encrypted=True), [step(read, write_and_read)], network, "hdfs-encrypted")


def hadoop(bench: Bench) -> None:
    """Runs the same Java client against HDFS and the gateway. Each operation first runs on other files, to warm up."""
    seconds = bench.size.seconds

    def warmed(operation: str, paths: tuple[str, str], threads: int, system: HadoopService) -> Sample:
        system.work(operation, paths[0], threads, 5 * seconds)
        return system.work(operation, paths[1], threads, seconds)

    operations = [
        ("hsync", "hsync", "synced", 1),
        ("hflush", "hflush", "flushed", 1),
        ("create-32", "create", "empty", THREADS),
        *((name, name, "empty", THREADS) for name in ("stat", "rename", "delete")),
        ("create-1", "create", "alone", 1),
        *((name, name, "small", THREADS) for name in ("write-small", "read-small")),
    ]
    steps: list[Step[HadoopService]] = [
        step("java-write", partial(hdfs_write, bench.size.stream_mib)),
        step("java-read", partial(hdfs_read, bench)),
        step("java-random", partial(warmed, "read-random", ("/stream", "/stream"), 8)),
        *(
            step(f"java-{row}", partial(warmed, operation, (f"/warm-{name}", f"/{name}"), threads))
            for row, operation, name, threads in operations
        ),
    ]
    if client := bench.programs.get("hdfs"):
        bench.on("quarry", partial(QuarryHdfs, client), steps)
    else:
        log("the section 'hadoop' needs the system 'hdfs', which provides the client")
    bench.on("hdfs", Hdfs, steps)


def privacy(bench: Bench) -> None:
    """Streams a file with Java's client, over encrypted data connections."""
    steps: list[Step[HadoopService]] = [
        step("private-write", partial(hdfs_write, bench.size.stream_mib)),
        step("private-read", partial(hdfs_read, bench)),
    ]
    if client := bench.programs.get("hdfs"):
        bench.on("quarry", partial(QuarryHdfs, client, encrypted=True), steps)
    bench.on("hdfs", partial(Hdfs, encrypted=True), steps)


S3_SERVERS: Mapping[str, Callable[[Path, Path, Network], S3Server]] = {
    "quarry": QuarryS3,
    "seaweedfs": SeaweedS3,
    "minio": Minio,
}


def s3(bench: Bench) -> None:
    small_objects = bench.size.tree_files
    large_objects = max(1, bench.size.stream_mib * MIB // LARGE_OBJECT)

    def put_and_get(size: int, objects: int, workers: int, passes: int, server: S3Server) -> list[Sample]:
        for operation in ("put", "get"):
            server.transfer(operation, f"warm-{size}", size, min(objects, max(workers, objects // 8)), workers)
        run(["sync", "--file-system", server.home])
        written = server.transfer("put", f"objects-{size}", size, objects, workers)
        server.require_copies(size * objects)
        run(["sync", "--file-system", server.home])
        server.fill_page_cache()
        return [written, server.transfer("get", f"objects-{size}", size, objects, workers, passes)]

    def large(server: S3Server) -> list[Sample]:
        samples = put_and_get(LARGE_OBJECT, large_objects, LARGE_TRANSFERS, bench.size.passes, server)
        return [replace(sample, amount=sample.amount * LARGE_OBJECT) for sample in samples]

    steps: list[Step[S3Server]] = [
        Step(["s3-small-put", "s3-small-get"], partial(put_and_get, SMALL_OBJECT, small_objects, THREADS, 1)),
        Step(["s3-large-put", "s3-large-get"], large),
    ]
    for name, kind in S3_SERVERS.items():
        bench.on(name, kind, steps)


SECTIONS = {section.__name__: section for section in (trees, meta, mount, synced, stream, link, hadoop, privacy, s3)}

# The systems that each section runs, so that no others are installed.
SYSTEMS = {
    "trees": RELEASES,
    "meta": RELEASES,
    "mount": (*MOUNTABLE, "hdfs"),
    "synced": (*RELEASES, "moosefs"),
    "stream": (*MOUNTABLE, "hdfs"),
    "link": (*RELEASES, "hdfs"),
    "hadoop": ("quarry", "hdfs"),
    "privacy": ("quarry", "hdfs"),
    "s3": tuple(S3_SERVERS),
}
