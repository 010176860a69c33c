"""Runs the same work on Quarry, CephFS, HDFS, MooseFS, SeaweedFS and MinIO, and prints the results.

Progress goes to standard error, and the tables to standard output. The exit code is 1 if a measurement failed.
"""

import argparse
import hashlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Collection
from functools import partial
from pathlib import Path

from . import report, sandbox
from .inputs import SIZES
from .results import Results
from .rounds import Bench
from .sandbox import log
from .sections import sections

PROGRAMS_VARIABLE = "QUARRY_BENCH_PROGRAMS"
SYSTEMS = ["quarry", "cephfs", "hdfs", "moosefs", "seaweedfs", "minio"]


def choices(known: Collection[str], text: str) -> list[str]:
    names = list(dict.fromkeys(text.lower().replace(",", " ").split()))
    if not names or not all(name in known for name in names):
        raise argparse.ArgumentTypeError(f"invalid list '{text}': choose from {','.join(known)}")
    return names


def conditions(options: argparse.Namespace) -> dict[str, str]:
    version = sandbox.run([options.quarry, "--version"]).strip()
    digest = hashlib.sha256(options.quarry.read_bytes()).hexdigest()[:12]
    return {"machine": sandbox.describe_machine(), "build": f"{version}, SHA-256 {digest}", "size": options.size}


def parse() -> tuple[argparse.Namespace, Results]:
    parser = argparse.ArgumentParser(prog="scripts/bench/peers.sh", description=__doc__)
    sandbox.add_arguments(parser)
    for flag, known in (("--sections", list(sections(SIZES["default"]))), ("--systems", SYSTEMS)):
        parser.add_argument(
            flag, metavar="LIST", type=partial(choices, known), default=known, help=f"default: {','.join(known)}"
        )
    parser.add_argument("--size", choices=SIZES, default="default", help="'smoke' only shows that everything runs")
    parser.add_argument("--rounds", metavar="N", type=int, default=3, help="turns of each system (default: 3)")
    parser.add_argument(
        "--baseline",
        "--first-release",
        metavar="BINARY",
        type=sandbox.executable,
        help="another quarry to compare with",
    )
    parser.add_argument(
        "--json",
        metavar="FILE",
        type=Path,
        help="save each sample here, and keep the results that are not measured again",
    )
    options = parser.parse_args()
    sandbox.check(parser, options.dir)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.json and not ((options.json.is_file() or not options.json.exists()) and options.json.parent.is_dir()):
        parser.error(f"--json: cannot create '{options.json}'")
    if not needed(options):
        parser.error("none of these sections runs any of these systems; Hadoop's client needs 'hdfs'")
    try:
        results = Results(options.json)
        results.require(conditions(options))
    except (ValueError, sandbox.Failed) as error:
        parser.error(str(error))
    return options, results


def needed(options: argparse.Namespace) -> set[str]:
    """The selected systems that the selected sections run."""
    selected = {*options.systems, *(["baseline"] if options.baseline else [])}
    setups = [setup for name in options.sections for setup in sections(SIZES[options.size])[name].setups]
    return {name for setup in setups if selected.issuperset(setup.programs) for name in setup.programs}


def install(name: str) -> str | None:
    """Needs the network, so it runs outside the sandbox."""
    done = subprocess.run([Path(__file__).with_name("install.sh"), name], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        log(f"{name}: FAILED: cannot install it")
        return None
    return done.stdout.strip()


def main() -> int:
    options, results = parse()
    if not sandbox.is_inside():
        if "synced" in options.sections:
            install("postgresql")
        given = {"quarry": str(options.quarry), "baseline": str(options.baseline)}
        paths = {name: given.get(name) or install(name) for name in needed(options)}
        return sandbox.rerun_inside("harness.peers", options.dir, {PROGRAMS_VARIABLE: json.dumps(paths)})

    programs = {name: path and Path(path) for name, path in json.loads(os.environ[PROGRAMS_VARIABLE]).items()}
    bench = Bench(programs, sandbox.prepare(), SIZES[options.size], results)
    known = sections(bench.size)
    for name in options.sections:
        started = time.monotonic()
        bench.run(known[name], options.rounds)
        log(
            f"section {name} took {time.monotonic() - started:.0f} s; most disk space so far: {bench.peak_space / 1e9:.1f} GB"
        )
    bench.keep_only([])
    print("\n\n".join(filter(None, report.blocks(results).values())), flush=True)
    return int(any(results.has_failed(*cell) for cell in results.cells))


if __name__ == "__main__":
    sys.exit(main())
