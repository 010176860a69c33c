"""Writes the tables of docs/reference/benchmarks.md and the README's chart from the results of bench/peers.sh."""

import argparse
import re
import sys
from collections.abc import Mapping
from pathlib import Path

from . import chart, report
from .results import Results
from .tables import TABLES

CHART = "docs/images/benchmarks.svg"


def filled(page: Path, blocks: Mapping[str, str]) -> str:
    """The page, with each block between its markers."""
    text = page.read_text()
    for name, block in blocks.items():
        place = re.search(f"<!-- results: {name} -->\n(.*?)<!-- end -->", text, re.DOTALL)
        if not place and not block:
            continue
        if not place:
            raise ValueError(f"'{page}' has no markers for '{name}'")
        text = f"{text[: place.start(1)]}\n{block or 'Not measured.'}\n\n{text[place.end(1) :]}"
    return text


def publish(results: Results, root: Path) -> None:
    if results.conditions.get("size") == "smoke":
        raise ValueError("results of the size 'smoke' are not measurements")
    # The page describes one build.
    results.cells = {cell: samples for cell, samples in results.cells.items() if cell[1] != "baseline"}
    page, readme = root / "docs/reference/benchmarks.md", root / "README.md"
    files = {
        root / CHART: chart.draw(results),
        page: filled(page, report.blocks(results)),
        readme: filled(readme, {"chart": f"![Quarry's speed relative to other systems, for each workload]({CHART})"}),
    }
    for path, text in files.items():
        path.write_text(text)
        print(f"wrote {path}")
    missing = {row.key for layout in TABLES.values() for row in layout.rows} - {row for row, _ in results.cells}
    failed = {f"{row} on {column}" for (row, column), samples in results.cells.items() if None in samples}
    for problem, rows in (("not measured", missing), ("failed", failed)):
        if rows:
            print(f"warning: {problem}: {', '.join(sorted(rows))}", file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench/publish.sh", description=__doc__)
    parser.add_argument("results", metavar="FILE", type=Path, help="the file that peers.sh --json wrote")
    path = parser.parse_args().results
    if not path.is_file():
        parser.error(f"'{path}' is not a file")
    try:
        publish(Results(path), Path(__file__).parents[3])
    except (OSError, ValueError) as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
