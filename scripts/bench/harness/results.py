"""The samples of bench/peers.sh, and their file."""

import dataclasses
import json
from pathlib import Path

from .meter import Sample


class Results:
    """The samples of each row and column, one per round. None is a failure.

    The file is rewritten after every sample. A cell that is measured again loses the samples of earlier runs.
    """

    def __init__(self, path: Path | None) -> None:
        self.path = path
        # The machine, build and size, which all samples share.
        self.conditions: dict[str, str] = {}
        self.cells: dict[tuple[str, str], list[Sample | None]] = {}
        self.measured: set[tuple[str, str]] = set()
        if path and path.exists():
            try:
                saved = json.loads(path.read_text())
                self.conditions = saved["conditions"]
                for cell in saved["cells"]:
                    self.cells[cell["row"], cell["column"]] = [each and Sample(**each) for each in cell["samples"]]
            except (ValueError, LookupError, TypeError) as error:
                raise ValueError(f"'{path}' is not a results file: {error!r}") from None

    def require(self, conditions: dict[str, str]) -> None:
        for key, value in self.conditions.items():
            if conditions.get(key) != value:
                raise ValueError(f"'{self.path}' has results of another {key} ({value}): choose a new file")
        self.conditions = conditions

    def add(self, row: str, column: str, sample: Sample | None) -> None:
        if (row, column) not in self.measured:
            self.measured.add((row, column))
            self.cells[row, column] = []
        self.cells[row, column].append(sample)
        if self.path:
            self.save(self.path)

    def save(self, path: Path) -> None:
        cells = [{"row": row, "column": column, "samples": samples} for (row, column), samples in self.cells.items()]
        draft = path.with_name(f"{path.name}.new")
        draft.write_text(json.dumps({"conditions": self.conditions, "cells": cells}, default=dataclasses.asdict) + "\n")
        draft.replace(path)

    def has_failed(self, row: str, column: str) -> bool:
        """Whether the cell has failed in this run."""
        return (row, column) in self.measured and None in self.cells[row, column]

    def samples(self, row: str, column: str) -> list[Sample]:
        """Empty if any round failed."""
        rounds = self.cells.get((row, column), [])
        return [] if None in rounds else [sample for sample in rounds if sample]
