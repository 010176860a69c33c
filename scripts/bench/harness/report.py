"""Medians and ratios of the results, and their tables in Markdown."""

import statistics
from collections.abc import Sequence

from .results import Results
from .tables import COLUMNS, TABLES, Row, Table


def table(head: Sequence[str], rows: Sequence[Sequence[str]], text_columns: int = 1) -> str:
    rule = ["---"] * text_columns + ["---:"] * (len(head) - text_columns)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, rule, *rows])


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def factor(value: float) -> str:
    return f"{value:.0f}" if value >= 9.95 else f"{value:#.2g}"


def values(results: Results, row: Row, column: str) -> list[float]:
    return [row.unit.of(sample) for sample in results.samples(row.key, column)]


def ratio(results: Results, layout: Table, row: Row, column: str) -> float | None:
    """Quarry's advantage over a column, which is above 1 if Quarry is better."""
    opponent = dict(layout.opponents).get(column, "" if column.startswith("quarry") else "quarry")
    ours, theirs = (statistics.median(values(results, row, each) or [0]) for each in (opponent, column))
    if min(ours, theirs) <= 0:
        return None
    return theirs / ours if row.unit.is_cost else ours / theirs


def cell(results: Results, layout: Table, row: Row, column: str) -> str:
    if not (rounds := values(results, row, column)):
        return "failed" if (row.key, column) in results.cells else ""
    advantage = ratio(results, layout, row, column)
    return number(statistics.median(rounds)) + (f" (**{factor(advantage)}**)" if advantage else "")


def measurements(results: Results, layout: Table) -> str:
    columns = [column for column in COLUMNS if any((row.key, column) in results.cells for row in layout.rows)]
    columns = [column for column in columns if column not in layout.hidden]
    rows = [[row.label, *(cell(results, layout, row, column) for column in columns)] for row in layout.rows]
    rows = [row for row in rows if any(row[1:])]
    return table([layout.heading, *(COLUMNS[column] for column in columns)], rows) if rows else ""


def conditions(results: Results) -> str:
    lines = [f"- {key.title()}: {value}" for key, value in results.conditions.items()]
    cells = [values(results, row, column) for layout in TABLES.values() for row in layout.rows for column in COLUMNS]
    lines.append(f"- Rounds: {' or '.join(map(str, sorted({len(rounds) for rounds in cells if rounds})))}")
    if spreads := sorted(max(rounds) / min(rounds) for rounds in cells if len(rounds) > 1 and min(rounds) > 0):
        typical, high = (factor(spreads[int(len(spreads) * share)]) for share in (0.5, 0.9))
        lines.append(f"- A figure's highest round divided by its lowest: median {typical}, 90th percentile {high}")
    return "\n".join(lines)


def blocks(results: Results) -> dict[str, str]:
    """The generated parts of the benchmark page, by name. A table without results is empty."""
    return {"conditions": conditions(results), **{name: measurements(results, each) for name, each in TABLES.items()}}
