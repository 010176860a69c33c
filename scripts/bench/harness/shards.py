"""Measures what metadata shards cost. scripts/bench/shards.sh runs this, and it prints Markdown tables."""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# In seconds: the longest wait for leaders.
DEADLINE = 60

OPERATIONS = ["create", "stat", "rename", "remove"]


@dataclass(frozen=True)
class Cluster:
    """A development cluster with one process per server."""

    binary: Path
    dir: Path
    metaservers: int

    def environment(self) -> dict[str, str]:
        return {**os.environ, "QUARRY_CLUSTER": str(self.dir / "client.toml"), "XDG_CONFIG_HOME": str(self.dir / "xdg")}

    def run(self, *arguments: str | Path) -> str:
        command = [self.binary, *arguments]
        done = subprocess.run(command, env=self.environment(), capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise SystemExit(f"quarry {' '.join(map(str, arguments))} failed: {done.stderr}")
        return done.stdout

    def bench(self, *arguments: str) -> list[dict[str, Any]]:
        figures: list[dict[str, Any]] = json.loads(self.run("bench", *arguments, "--json"))["figures"]
        return figures

    def bench_meta(self, count: int, *flags: str) -> list[dict[str, Any]]:
        return self.bench("meta", "--clients", "128", "--count", str(count), *flags)

    def config(self, metaserver: int) -> Path:
        return self.dir / f"meta-{metaserver}" / "metaserver.toml"

    def wait_for_leaders(self) -> list[int]:
        """Waits until the leaders are spread as far as possible, and returns the metaserver of each."""
        deadline = time.monotonic() + DEADLINE
        while True:
            command = [str(self.binary), "shard", "status", "--json"]
            done = subprocess.run(command, env=self.environment(), capture_output=True, text=True, check=False)
            leaders = [shard["leader"] for shard in json.loads(done.stdout or "[]")]
            is_late = time.monotonic() > deadline
            is_spread = len(set(leaders)) == min(len(leaders), self.metaservers)
            if leaders and None not in leaders and (is_spread or is_late):
                return leaders
            if is_late:
                raise SystemExit(f"a shard has no leader: {done.stdout}{done.stderr}")
            time.sleep(0.5)

    def cpu_seconds(self, metaserver: int) -> float:
        """The CPU time that a metaserver's process has used so far."""
        for process in Path("/proc").glob("[0-9]*"):
            try:
                if bytes(self.config(metaserver)) in (process / "cmdline").read_bytes().split(b"\0"):
                    user, system = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
                    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
            except OSError:
                continue
        raise SystemExit(f"metaserver {metaserver} is not running")


@contextmanager
def started(binary: Path, metaservers: int, shards: int) -> Iterator[Cluster]:
    parent = os.environ.get("QUARRY_BENCH_DIR", "/var/tmp")
    with tempfile.TemporaryDirectory(prefix="quarry-shards-", dir=parent) as scratch:
        cluster = Cluster(binary, Path(scratch).resolve() / "cluster", metaservers)
        flags = ["--metaservers", str(metaservers), *(["--shards", str(shards)] if shards > 1 else [])]
        cluster.run("dev", "--dir", cluster.dir, "--processes", "--detach", *flags)
        try:
            if shards > 1:
                cluster.wait_for_leaders()
            yield cluster
        finally:
            cluster.run("dev", "stop", "--dir", cluster.dir)


@contextmanager
def with_two_phase_commit(cluster: Cluster) -> Iterator[None]:
    """Replaces the metaservers of a cluster by processes that always use two-phase commit."""
    servers: list[subprocess.Popen[bytes]] = []
    try:
        for metaserver in range(1, cluster.metaservers + 1):
            cluster.run("dev", "kill", f"meta-{metaserver}", "--dir", cluster.dir)
            flags = ["--config", str(cluster.config(metaserver)), "--commit-protocol", "two-phase"]
            command = [str(cluster.binary), "metaserver", "run", *flags]
            servers.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        cluster.wait_for_leaders()
        yield
    finally:
        for server in servers:
            server.kill()
            server.wait()


def table(title: str, head: list[str], rows: list[list[str]]) -> None:
    print(f"\n{title}\n")
    for cells in [head, ["---"] * len(head), *rows]:
        print(f"| {' | '.join(cells)} |", flush=True)


def summary(values: list[float]) -> str:
    return f"{statistics.median(values):,.0f} ({min(values):,.0f} to {max(values):,.0f})"


def throughput(binary: Path, baseline: Path | None, rounds: int, count: int) -> None:
    """Compares the clusters in alternating rounds, so that they share any drift of the machine."""
    kinds = {"baseline": (baseline, 1)} if baseline else {}
    kinds |= {"one shard": (binary, 1), "four shards": (binary, 4)}
    runs: dict[str, list[list[dict[str, Any]]]] = {name: [] for name in kinds}
    with ExitStack() as stack:
        clusters = {name: stack.enter_context(started(build, 3, shards)) for name, (build, shards) in kinds.items()}
        for _ in range(rounds):
            for name, cluster in clusters.items():
                runs[name].append(cluster.bench_meta(count, *(["--spread"] if kinds[name][1] > 1 else [])))
    for title, key in [("Operations/s", "operations_per_second"), ("CPU us per operation", "cpu_us_per_operation")]:
        rows = []
        for at, operation in enumerate(OPERATIONS):
            values = {name: [figures[at][key] for figures in found] for name, found in runs.items()}
            one = statistics.median(values["one shard"])
            cells = [f"{summary(each)}, {statistics.median(each) / one:.2f}x" for each in values.values()]
            rows.append([operation, *cells])
        table(f"{title}: median (range) of {rounds} rounds, 128 clients, 3 metaservers", ["", *runs], rows)


def load_per_metaserver(binary: Path, count: int) -> None:
    rows = []
    metaservers = range(1, 5)
    for shards in (1, 4):
        with started(binary, len(metaservers), shards) as cluster:
            leaders = cluster.wait_for_leaders()
            before = {server: cluster.cpu_seconds(server) for server in metaservers}
            cluster.bench_meta(count, "--spread")
            used = {server: cluster.cpu_seconds(server) - before[server] for server in metaservers}
        cells = [
            f"{seconds:.1f} s, {seconds / sum(used.values()):.0%}, leads {leaders.count(server)}"
            for server, seconds in used.items()
        ]
        rows.append([str(shards), *cells])
    table("CPU time of each metaserver for the same work", ["shards", *(f"metaserver {n}" for n in metaservers)], rows)


def rename_latency(binary: Path) -> None:
    with started(binary, 3, 3) as cluster:
        runs = {"three-phase": cluster.bench("rename", "--count", "500")}
        with with_two_phase_commit(cluster):
            runs["two-phase"] = cluster.bench("rename", "--count", "500")
    rows = [
        [
            setting,
            figure["name"],
            f"{figure['p50_us'] / 1e3:.2f}",
            f"{figure['p99_us'] / 1e3:.2f}",
            f"{figure['p50_us'] / figures[0]['p50_us']:.1f}x",
        ]
        for setting, figures in runs.items()
        for figure in figures
    ]
    head = ["commit_protocol", "", "p50 ms", "p99 ms", "p50 against one shard"]
    table("Latency of a rename, 3 metaservers; two shards always use two-phase commit", head, rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench/shards.sh", description=__doc__)
    parser.add_argument("binary", type=Path, help="a release build of quarry")
    parser.add_argument("--baseline", type=Path, help="an earlier build")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--count", type=int, default=12_000, help="files per round")
    arguments = parser.parse_args()
    if arguments.rounds < 1 or arguments.count < 1:
        parser.error("--rounds and --count must be at least 1")
    binary = arguments.binary.resolve()
    baseline = arguments.baseline.resolve() if arguments.baseline else None
    rename_latency(binary)
    throughput(binary, baseline, arguments.rounds, arguments.count)
    load_per_metaserver(binary, arguments.count)


if __name__ == "__main__":
    main()
