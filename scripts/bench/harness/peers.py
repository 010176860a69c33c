"""Runs the same work on Quarry, its first release, HDFS, MooseFS, SeaweedFS and MinIO, and prints the results.

Progress goes to standard error, and the tables to standard output. The exit code is 1 if a measurement failed. A missed
aim is no failure.
"""

import argparse
import dataclasses
import json
import os
import subprocess
import sys
from collections.abc import Collection
from functools import partial
from pathlib import Path

from . import sandbox
from .report import Results
from .sections import SECTIONS, SIZES, SYSTEMS, Bench, log

PROGRAMS_VARIABLE = "QUARRY_BENCH_PROGRAMS"
ALL_SYSTEMS = list(dict.fromkeys(name for names in SYSTEMS.values() for name in names))


def choices(known: Collection[str], text: str) -> list[str]:
    names = list(dict.fromkeys(text.lower().replace(",", " ").split()))
    if not names or not all(name in known for name in names):
        raise argparse.ArgumentTypeError(f"invalid list '{text}': choose from {','.join(known)}")
    return names


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench/peers.sh", description=__doc__)
    sandbox.add_arguments(parser)
    for flag, known in (("--sections", list(SECTIONS)), ("--systems", ALL_SYSTEMS)):
        parser.add_argument(
            flag, metavar="LIST", type=partial(choices, known), default=known, help=f"default: {','.join(known)}"
        )
    parser.add_argument("--size", choices=SIZES, default="default", help="'smoke' only shows that everything runs")
    parser.add_argument("--rounds", metavar="N", type=int, default=1, help="repeat everything, and print medians")
    parser.add_argument(
        "--first-release", metavar="BINARY", type=sandbox.executable, help="the baseline (default: build release 0.1.0)"
    )
    parser.add_argument("--json", metavar="FILE", type=Path, help="also write every sample to this file")
    options = parser.parse_args()
    sandbox.check(parser, options.dir)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if options.json and (options.json.is_dir() or not options.json.parent.is_dir()):
        parser.error(f"--json: cannot create '{options.json}'")
    if not any(name in SYSTEMS[section] for section in options.sections for name in options.systems):
        parser.error("none of these sections runs any of these systems")
    return options


def install(options: argparse.Namespace) -> dict[str, str | None]:
    """Installs the selected systems. This needs the network, so it runs outside the sandbox."""
    given = {"quarry": options.quarry, "first-release": options.first_release}
    programs: dict[str, str | None] = {}
    if "synced" in options.sections:
        subprocess.run([Path(__file__).with_name("install.sh"), "postgresql"], check=True)
    for name in options.systems:
        if not any(name in SYSTEMS[section] for section in options.sections):
            continue
        if given.get(name):
            programs[name] = str(given[name])
            continue
        done = subprocess.run([Path(__file__).with_name("install.sh"), name], stdout=subprocess.PIPE, text=True)
        programs[name] = done.stdout.strip() if done.returncode == 0 else None
        if done.returncode != 0:
            log(f"{name}: FAILED: cannot install it")
    return programs


def main() -> int:
    options = parse()
    if not sandbox.is_inside():
        return sandbox.rerun_inside("harness.peers", options.dir, {PROGRAMS_VARIABLE: json.dumps(install(options))})

    programs = {name: path and Path(path) for name, path in json.loads(os.environ[PROGRAMS_VARIABLE]).items()}
    bench = Bench(programs, sandbox.prepare(), SIZES[options.size], Results())
    for _ in range(options.rounds):
        for section in options.sections:
            log(f"section {section}")
            SECTIONS[section](bench)

    print(f"{sandbox.describe_machine()}; size {options.size}; rounds: {options.rounds}")
    if options.first_release and "first-release" in programs:
        print(f"The column 'Quarry 0.1.0' is {options.first_release}.")
    print(f"\n{bench.results.text()}", flush=True)
    if options.json:
        cells = [
            {"row": row, "column": column, "samples": [sample and dataclasses.asdict(sample) for sample in samples]}
            for (row, column), samples in bench.results.cells.items()
        ]
        options.json.write_text(json.dumps(cells, indent=2) + "\n")
    return int(bench.results.has_failures())


if __name__ == "__main__":
    sys.exit(main())
