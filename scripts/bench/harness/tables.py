"""The rows, columns and ratios that are reported for bench/peers.sh."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from .everyday import JOBS
from .meter import Sample

COLUMNS = {
    "quarry": "Quarry",
    "quarry-3": "Quarry×3",
    "quarry-writeback": "Quarry×3, write-back",
    "baseline": "Baseline",
    "moosefs": "MooseFS",
    "cephfs": "CephFS",
    "seaweedfs": "SeaweedFS",
    "hdfs": "HDFS",
    "minio": "MinIO",
}


@dataclass(frozen=True)
class Unit:
    of: Callable[[Sample], float]
    # Whether less is better.
    is_cost: bool = False


RATE = Unit(lambda sample: sample.amount / sample.seconds)
MEGABYTES = Unit(lambda sample: sample.amount / sample.seconds / 1e6)
MILLISECONDS = Unit(lambda sample: sample.seconds / sample.amount * 1e3, is_cost=True)
SECONDS = Unit(lambda sample: sample.seconds, is_cost=True)
TRIPS = Unit(lambda sample: sample.seconds / sample.amount, is_cost=True)
CPU_PER_CALL = Unit(lambda sample: sample.cpu_seconds / sample.amount * 1e6, is_cost=True)
CPU_PER_GB = Unit(lambda sample: sample.cpu_seconds / sample.amount * 1e9, is_cost=True)


@dataclass(frozen=True)
class Row:
    key: str
    label: str
    unit: Unit = RATE


@dataclass(frozen=True)
class Table:
    heading: str
    rows: Sequence[Row]
    # The title of its group in the chart, which has all of its ratios.
    title: str | None = None
    # The columns whose ratio is not that of Quarry with one metaserver, and the column that takes its place.
    opponents: Sequence[tuple[str, str]] = (("cephfs", "quarry-3"),)
    # The columns that it leaves out, because another table has the same rows.
    hidden: Sequence[str] = ()


SHARING = {
    "write-records": "Write 47 kB records",
    "read-records": "Read 47 kB records",
    "write-files": "Write small files",
    "read-files": "Read small files",
    "remove-files": "Remove files",
    "append": "Append under `flock`",
}

CALLS = {"create-32": "Create", "stat": "Stat", "rename": "Rename", "delete": "Delete"}

EVERYDAY = [Row(f"everyday-{key}", label, SECONDS) for key, label, _ in JOBS]

TABLES = {
    "mount": Table(
        "Per second",
        [
            Row("mount-write", "Write a large file, MB", MEGABYTES),
            Row("mount-read", "Read a large file, MB", MEGABYTES),
            Row("files-write", "Write 4 KiB files, 32 threads"),
            Row("files-read", "Read 4 KiB files, 32 threads"),
            Row("create-1", "Create, 1 thread"),
            Row("create-32", "Create, 32 threads"),
            Row("rename-32", "Rename, 32 threads"),
            Row("untar", "`tar x`"),
            Row("untar-writeback", "`tar x` with `-o writeback`"),
            Row("synced-1", "4 KiB and fsync, 1 thread"),
            Row("synced-32", "4 KiB and fsync, 32 threads"),
            Row("pgbench", "pgbench, 4 clients"),
        ],
        "One mount",
    ),
    "mount-cpu": Table(
        "CPU s/GB, client and servers",
        [Row(f"mount-{name}", f"{name.title()} a large file", CPU_PER_GB) for name in ("write", "read")],
    ),
    "everyday": Table("Default mount, seconds", EVERYDAY, hidden=["quarry-writeback"]),
    "writeback": Table(
        "Below a quota, seconds",
        EVERYDAY,
        opponents=[("moosefs", "quarry-writeback")],
        hidden=["quarry", "quarry-3", "baseline"],
    ),
    "apart": Table(
        "Apart, per second", [Row(f"apart-{key}", label) for key, label in SHARING.items()], "Four mounts, apart"
    ),
    "shared": Table(
        "Shared, per second",
        [
            *(Row(f"shared-{key}", label) for key, label in SHARING.items()),
            *(Row(f"shared-{key}-after", f"{SHARING[key]}, after the records") for key in ("write-files", "append")),
        ],
        "Four mounts, one file or directory",
    ),
    "neighbours": Table(
        "A synced 4 KiB file, ms",
        [
            Row("beside-nothing", "Alone", MILLISECONDS),
            Row("beside-upload", "Beside an upload", MILLISECONDS),
            Row("beside-creates", "Beside creates from one mount", MILLISECONDS),
            Row("beside-clients", "Beside creates from 128 clients", MILLISECONDS),
        ],
        "Latency of a synced 4 KiB file",
    ),
    "trips": Table(
        "Round trips per file",
        [Row(f"trips-{command.split()[0]}", f"`{command}`", TRIPS) for command in ("tar x", "cp -r", "rsync -a")],
        "Round trips per file",
        opponents=(),
    ),
    "meta": Table(
        "Per second",
        [
            *(
                Row(f"meta-{clients.split()[0]}-{name}", f"{name.title()}, {clients}")
                for clients in ("1 client", "128 clients")
                for name in ("create", "stat", "rename", "remove")
            ),
            *(Row(f"tree-{name}", f"`quarry {name} -r`, files") for name in ("put", "get", "cp")),
        ],
        opponents=[("quarry", "quarry-3")],
    ),
    "hadoop": Table(
        "Per second",
        [
            Row("java-write", "Write a large file, MB", MEGABYTES),
            Row("java-read", "Read a large file, MB", MEGABYTES),
            Row("private-write", "Write with encryption, MB", MEGABYTES),
            Row("private-read", "Read with encryption, MB", MEGABYTES),
            Row("java-random", "Random 64 KiB reads, 8 threads"),
            Row("java-hsync", "1,000 bytes and `hsync`"),
            Row("java-hflush", "1,000 bytes and `hflush`"),
            Row("java-write-small", "Write 4 KiB files, 32 threads"),
            Row("java-read-small", "Read 4 KiB files, 32 threads"),
            Row("java-create-1", "Create, 1 thread"),
            *(Row(f"java-{key}", f"{label}, 32 threads") for key, label in CALLS.items()),
        ],
        "Hadoop's client",
    ),
    "hadoop-cpu": Table(
        "Servers' CPU µs per call", [Row(f"java-{key}", label, CPU_PER_CALL) for key, label in CALLS.items()]
    ),
    "s3": Table(
        "Per second",
        [
            *(Row(f"s3-small-{name}", f"{name.title()} 4 KiB objects") for name in ("put", "get")),
            *(Row(f"s3-large-{name}", f"{name.title()} 32 MiB objects, MB", MEGABYTES) for name in ("put", "get")),
        ],
        "S3",
    ),
    "link": Table(
        "MB/s",
        [
            Row("library-write", "Write on one host", MEGABYTES),
            Row("library-read", "Read on one host", MEGABYTES),
            Row("link-write", "Write over a link", MEGABYTES),
            Row("link-read", "Read over a link", MEGABYTES),
            Row("link-plain", "Read over a link, encryption off", MEGABYTES),
            Row("link-quic", "Read over a link, QUIC only", MEGABYTES),
            Row("link-tls", "Bare TLS over that link", MEGABYTES),
        ],
        "Each system's own library",
    ),
    "scale-out": Table(
        "MB/s",
        [
            Row("wide-put", "`put`", MEGABYTES),
            Row("wide-get", "`get`", MEGABYTES),
            Row("wide-write", "Write one file on a mount", MEGABYTES),
            Row("wide-read", "Read it", MEGABYTES),
            Row("wide-mmap", "Read it through `mmap`", MEGABYTES),
            Row("wide-six-write", "Six clients write six files", MEGABYTES),
            Row("wide-six-read", "They read those files", MEGABYTES),
            Row("wide-six-same", "They all read the same part of a file", MEGABYTES),
        ],
        opponents=(),
    ),
}
