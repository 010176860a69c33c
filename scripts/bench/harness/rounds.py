"""Runs sections in interleaved rounds. Each system has a network of its own."""

import shutil
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from . import meter
from .inputs import WARM_UP, Inputs, Size
from .meter import Sample
from .results import Results
from .sandbox import Failed, Network, attempt, log, loopback, run
from .systems import System


@dataclass(frozen=True)
class Setup:
    """One way to run a system. `create` takes the path of each of `programs`, a directory and a network."""

    column: str
    programs: Sequence[str]
    create: Callable[..., System]
    network: Callable[[str], AbstractContextManager[Network]] = loopback


@dataclass(frozen=True)
class Step:
    """Work on a running system that yields one sample for each of `rows`, and depends on no other step."""

    rows: Sequence[str]
    work: Callable[[Any, Inputs], Iterable[Sample]]
    # The setups that run it, if not all of the section.
    only: Sequence[Setup] = ()
    # Unrecorded runs on a system that has just started.
    warmups: int = 0


@dataclass(frozen=True)
class Section:
    setups: Sequence[Setup]
    steps: Sequence[Step]
    # By default a system that starts quickly is deleted after its turn, which frees the disk and ends its background
    # work. This keeps it, for steps whose preparation is slow.
    keeps_systems: bool = False


@dataclass
class Running:
    system: System
    cleanup: ExitStack
    warmed: list[Step] = field(default_factory=list)


class Bench:
    """One run. `programs` has the selected systems, with None for one that could not be installed."""

    def __init__(self, programs: Mapping[str, Path | None], scratch: Path, size: Size, results: Results) -> None:
        self.programs = programs
        self.scratch = scratch
        self.size = size
        self.results = results
        self.running: dict[Setup, Running] = {}
        self.unavailable: set[Setup] = set()
        self.serial = count()
        self.free_space = shutil.disk_usage(scratch).free
        self.peak_space = 0

    def run(self, section: Section, rounds: int) -> None:
        setups = [setup for setup in section.setups if all(name in self.programs for name in setup.programs)]
        self.keep_only([setup for setup in setups if setup in self.running and self.running[setup].system.slow_start])
        for number in range(rounds if setups else 0):
            first = number % len(setups)
            for setup in setups[first:] + setups[:first]:
                self.turn(section, setup)

    def turn(self, section: Section, setup: Setup) -> None:
        steps = [step for step in section.steps if not step.only or setup in step.only]
        for action in (self.warm, self.record):
            for step in steps:
                # A step that has failed is not repeated, because it may take a timeout to fail.
                if self.results.has_failed(step.rows[-1], setup.column):
                    continue
                pending = list(step.rows)
                if not attempt(f"{setup.column}: {step.rows[0]}", partial(action, setup, step, pending)):
                    # The check of the last row's work comes after its sample.
                    for row in pending or step.rows[-1:]:
                        self.results.add(row, setup.column, None)
                    if setup in self.running:
                        print(self.running[setup].system.latest_logs(), file=sys.stderr)
                        self.stop(setup)
        self.peak_space = max(self.peak_space, self.free_space - shutil.disk_usage(self.scratch).free)
        if setup in self.running and not (section.keeps_systems or self.running[setup].system.slow_start):
            self.stop(setup)

    def warm(self, setup: Setup, step: Step, rows: list[str]) -> None:
        running = self.start(setup)
        if self.size.warms_up and step not in running.warmed:
            for _ in range(step.warmups):
                samples = step.work(running.system, replace(self.inputs(), size=WARM_UP))
                rates = [round(sample.amount / sample.seconds) for sample in samples]
                log(f"{setup.column}: warm-up: {dict(zip(rows, rates))}")
            running.warmed.append(step)

    def record(self, setup: Setup, step: Step, pending: list[str]) -> None:
        """Removes each row from `pending` when its sample is saved."""
        self.warm(setup, step, pending)
        system = self.running[setup].system
        load = system.settle()
        idle = [running.system for running in self.running.values() if running.system is not system]
        with meter.excluding(server.process.pid for other in idle for server in other.servers):
            for sample in step.work(system, self.inputs()):
                if not sample.amount:
                    raise Failed("no work was done")
                row = pending.pop(0)
                self.results.add(row, setup.column, sample)
                log(f"{setup.column}: {row}: {sample.amount} in {sample.seconds:.3g} s, after {load:.2f} busy cores")

    def inputs(self) -> Inputs:
        return Inputs(f"run-{next(self.serial)}", self.size, self.scratch)

    def start(self, setup: Setup) -> Running:
        if setup not in self.running:
            programs = [self.programs[name] for name in setup.programs]
            if None in programs or setup in self.unavailable:
                raise Failed("the system could not be installed or started")
            self.unavailable.add(setup)
            cleanup, home = ExitStack(), self.scratch / f"s{next(self.serial)}"
            home.mkdir()
            cleanup.callback(run, ["rm", "-rf", "--one-file-system", home])
            system = setup.create(*programs, home, cleanup.enter_context(setup.network(home.name)))
            cleanup.callback(system.stop)
            self.running[setup] = Running(system, cleanup)
            system.start()
            self.unavailable.remove(setup)
            log(f"{setup.column}: started")
        return self.running[setup]

    def stop(self, setup: Setup) -> None:
        attempt(f"{setup.column}: stop", self.running.pop(setup).cleanup.close)

    def keep_only(self, setups: Sequence[Setup]) -> None:
        for setup in self.running.keys() - setups:
            self.stop(setup)
