"""The measurements and aims of bench/peers.sh, and their tables in Markdown."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field

from .meter import Sample

COLUMNS = {
    "quarry": "Quarry",
    "writeback": "Quarry, `-o writeback`",
    "plain": "Quarry, encryption off",
    "quic": "Quarry, QUIC only",
    "first-release": "Quarry 0.1.0",
    "tls": "Bare TLS",
    "hdfs": "HDFS",
    "hdfs-encrypted": "HDFS, encrypted",
    "moosefs": "MooseFS",
    "seaweedfs": "SeaweedFS",
    "minio": "MinIO",
}

OPERATIONS = {
    "put": "`put -r`",
    "get": "`get -r`",
    "cp": "`cp -r`",
    "small-write": "`bench small`, write",
    "small-read": "`bench small`, read",
    "meta-create": "`bench meta`, create",
    "meta-stat": "`bench meta`, stat",
    "meta-rename": "`bench meta`, rename",
    "meta-remove": "`bench meta`, remove",
    "files-write": "Write 4 KiB files, 32 threads",
    "files-read": "Read 4 KiB files, 32 threads",
    "create-1": "Create, 1 thread",
    "create-32": "Create, 32 threads",
    "untar": "`tar x`",
    "synced-1": "4 KiB and fsync, 1 thread",
    "synced-32": "4 KiB and fsync, 32 threads",
    "pgbench": "pgbench, 4 clients",
    "java-random": "Java, random 64 KiB reads, 8 threads",
    "java-hsync": "Java, 1,000 bytes and `hsync`",
    "java-hflush": "Java, 1,000 bytes and `hflush`",
    "java-create-1": "Java, create, 1 thread",
    "java-create-32": "Java, create, 32 threads",
    "java-stat": "Java, stat, 32 threads",
    "java-rename": "Java, rename, 32 threads",
    "java-delete": "Java, delete, 32 threads",
    "java-write-small": "Java, write 4 KiB files, 32 threads",
    "java-read-small": "Java, read 4 KiB files, 32 threads",
    "s3-small-put": "S3 put, 4 KiB",
    "s3-small-get": "S3 get, 4 KiB",
}

MTUS = (1500, 9000)

STREAMS = {
    "write": "Write, library",
    "mount-write": "Write, mount",
    "read": "Read, library",
    "mount-read": "Read, mount",
    **{
        f"{key}-{mtu}": f"{label}, MTU {mtu}"
        for mtu in MTUS
        for key, label in (("write", "Write"), ("read", "Read"), ("cat", "`quarry cat`"))
    },
    "java-write": "Java, write",
    "java-read": "Java, read",
    "private-write": "Java, encrypted write",
    "private-read": "Java, encrypted read",
    "s3-large-put": "S3 put, 64 MiB",
    "s3-large-get": "S3 get, 64 MiB",
}


@dataclass(frozen=True)
class Aim:
    """A ratio to the best of `baselines`: at least `target` for rates, at most `target` for CPU time."""

    row: str
    baselines: Sequence[str]
    target: float
    cpu: bool = False
    column: str = "quarry"
    # HDFS has no mount, so a mount may be compared with another row.
    baseline_row: str | None = None


FIRST = ["first-release"]
MOUNTS = ["moosefs", "seaweedfs"]
PEERS = ["hdfs", *MOUNTS]

AIMS = [
    *(Aim(row, FIRST, 4) for row in ("put", "get", "cp", "small-write", "small-read")),
    Aim("files-write", PEERS, 5),
    Aim("create-1", PEERS, 1),
    Aim("create-32", PEERS, 4),
    Aim("untar", MOUNTS, 2),
    Aim("untar", MOUNTS, 10, column="writeback"),
    *(Aim(f"meta-{operation}", FIRST, 0.5, cpu=True) for operation in ("create", "stat", "rename", "remove")),
    Aim("pgbench", ["moosefs"], 1.5),
    *(Aim(f"java-{row}", ["hdfs"], 1.5) for row in ("random", "hsync", "create-32")),
    *(Aim(f"java-{row}", ["hdfs"], 1.3) for row in ("stat", "rename", "delete")),
    Aim("java-hflush", ["hdfs"], 0.5),
    Aim("java-create-1", ["hdfs"], 1.2),
    Aim("java-write-small", ["hdfs"], 5),
    Aim("java-read-small", ["hdfs"], 1.7),
    Aim("private-read", ["hdfs"], 1),
    Aim("write", ["hdfs"], 0.6, cpu=True),
    Aim("mount-write", ["hdfs"], 0.75, cpu=True, baseline_row="write"),
    Aim("write-1500", FIRST, 0.85, cpu=True),
    Aim("write-9000", FIRST, 0.65, cpu=True),
    Aim("read-1500", ["tls"], 0.9),
    Aim("read-1500", ["hdfs-encrypted"], 1.5),
    Aim("read-1500", ["hdfs"], 1.2, column="plain"),
    Aim("mount-read", ["hdfs"], 1, baseline_row="read"),
    *(Aim(f"s3-{size}-{operation}", ["seaweedfs"], 1.5) for size in ("small", "large") for operation in ("put", "get")),
]


def table(head: Sequence[str], rows: Sequence[Sequence[str]], text_columns: int = 1) -> str:
    rule = ["---"] * text_columns + ["---:"] * (len(head) - text_columns)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, rule, *rows])


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


@dataclass
class Results:
    """The samples of each row and column, one per round. None is a failure."""

    cells: dict[tuple[str, str], list[Sample | None]] = field(default_factory=dict)

    def add(self, row: str, column: str, sample: Sample | None) -> None:
        self.cells.setdefault((row, column), []).append(sample)

    def has_failures(self) -> bool:
        return any(None in samples for samples in self.cells.values())

    def value(self, row: str, column: str, cpu: bool) -> float | None:
        """The median rate (MB/s or operations/s) or CPU time (s/GB or µs/operation), if no round failed."""
        rounds = self.cells.get((row, column), [])
        samples = [sample for sample in rounds if sample]
        if not samples or len(samples) < len(rounds):
            return None
        if cpu:
            return statistics.median(s.cpu_seconds / s.amount for s in samples) * (1e9 if row in STREAMS else 1e6)
        return statistics.median(s.amount / s.seconds for s in samples) / (1e6 if row in STREAMS else 1)

    def cell(self, row: str, column: str) -> str:
        rate, cpu = self.value(row, column, cpu=False), self.value(row, column, cpu=True)
        if rate is None or cpu is None:
            return "failed" if (row, column) in self.cells else ""
        return f"{number(rate)} ({number(cpu)})"

    def measurements(self, labels: dict[str, str], unit: str) -> str:
        columns = [column for column in COLUMNS if any((row, column) in self.cells for row in labels)]
        rows = [[label, *(self.cell(row, column) for column in columns)] for row, label in labels.items()]
        rows = [row for row in rows if any(row[1:])]
        return table([unit, *(COLUMNS[column] for column in columns)], rows) if rows else ""

    def judge(self, aim: Aim) -> list[str]:
        label = {**OPERATIONS, **STREAMS}[aim.row] + COLUMNS[aim.column].removeprefix("Quarry")
        label += ": CPU time" if aim.cpu else ": rate"
        target = f"{'≤' if aim.cpu else '≥'} {aim.target}"
        ours = self.value(aim.row, aim.column, aim.cpu)
        row = aim.baseline_row or aim.row
        theirs = {column: value for column in aim.baselines if (value := self.value(row, column, aim.cpu))}
        if ours is None or not theirs:
            verdict = "failed" if ours is None else "no baseline"
            return [label, ", ".join(COLUMNS[column] for column in aim.baselines), target, "", verdict]
        best = (min if aim.cpu else max)(theirs, key=lambda column: theirs[column])
        ratio = ours / theirs[best]
        verdict = "met" if (ratio <= aim.target if aim.cpu else ratio >= aim.target) else "missed"
        if absent := [COLUMNS[column] for column in aim.baselines if column not in theirs]:
            verdict += f" (without {', '.join(absent)})"
        return [label, COLUMNS[best], target, f"{ratio:.2f}", verdict]

    def text(self) -> str:
        aims = [self.judge(aim) for aim in AIMS if (aim.row, aim.column) in self.cells]
        tables = [
            self.measurements(OPERATIONS, "Operations/s (CPU µs/operation)"),
            self.measurements(STREAMS, "MB/s (CPU s/GB)"),
            table(["Measurement", "Compared with", "Aim", "Ratio", "Result"], aims, text_columns=2) if aims else "",
        ]
        return "\n\n".join(filter(None, tables))
