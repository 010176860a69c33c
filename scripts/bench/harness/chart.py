"""Draws the ratios of the results as an SVG dot plot with a logarithmic axis."""

import math
from collections.abc import Iterator, Sequence
from html import escape

from .report import ratio
from .results import Results
from .tables import COLUMNS, TABLES

# A label, and the ratio to each peer. A line without ratios is a heading.
Line = tuple[str, dict[str, float]]

PANEL_WIDTH, LABEL_WIDTH, MARGIN, LINE_HEIGHT, TOP = 440, 212, 14, 18, 92

# Each peer's colour and shape.
MARKS = {
    "moosefs": ("#e69f00", "m-4.5 0a4.5 4.5 0 1 0 9 0a4.5 4.5 0 1 0 -9 0"),
    "cephfs": ("#2f8fd0", "m0 -5l5 5l-5 5l-5 -5z"),
    "hdfs": ("#009e73", "m-4 -4h8v8h-8z"),
    "seaweedfs": ("#cc79a7", "m0 -5l5 9h-10z"),
    "minio": ("#d55e00", "m0 5l5 -9h-10z"),
}

# The chart has a background of its own, because a page's theme may differ from the browser's.
STYLE = """<style>
svg { font: 11.5px Helvetica, Arial, sans-serif; color: #1f2328 }
text { fill: currentColor }
.paper { fill: #fff }
.bold { font-weight: bold }
.middle { text-anchor: middle }
.loss { fill: #e5484d; opacity: .11 }
.grid { stroke: currentColor; opacity: .13 }
.even { stroke: currentColor; opacity: .7 }
@media (prefers-color-scheme: dark) { svg { color: #e6edf3 } .paper { fill: #0d1117 } }
</style>"""


def lines(results: Results) -> Iterator[Line]:
    for layout in TABLES.values():
        group = []
        for row in layout.rows:
            if ratios := {peer: value for peer in MARKS if (value := ratio(results, layout, row, peer))}:
                group.append((row.label.replace("`", "").removesuffix(", MB"), ratios))
        if layout.title and group:
            yield layout.title, {}
            yield from group


def text(x: float, y: float, words: str, style: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y + 4:.0f}" class="{style}">{escape(words)}</text>'


def mark(x: float, y: float, peer: str) -> str:
    colour, shape = MARKS[peer]
    return f'<path d="M{x:.1f} {y:.0f}{shape}" fill="{colour}"/>'


def panel(left: int, shown: Sequence[Line], powers: range) -> Iterator[str]:
    """The axis spans the given powers of two."""
    start, end = left + MARGIN + LABEL_WIDTH, left + PANEL_WIDTH - MARGIN
    height = len(shown) * LINE_HEIGHT

    def x(power: float) -> float:
        return round(start + (end - start) * (power - powers[0]) / (len(powers) - 1), 1)

    yield f'<rect class="loss" x="{start}" y="{TOP}" width="{x(0) - start:.1f}" height="{height}"/>'
    for power in powers:
        yield f'<path class="{"grid" if power else "even"}" d="M{x(power)} {TOP}v{height}"/>'
        if power % math.ceil(len(powers) / 9) == 0:
            for edge in (TOP - 10, TOP + height + 10):
                yield text(x(power), edge, f"{'1/' if power < 0 else ''}{2 ** abs(power)}", "middle")
    for index, (label, ratios) in enumerate(shown):
        y = TOP + (index + 0.5) * LINE_HEIGHT
        yield text(left + MARGIN + (6 if ratios else 0), y, label, "" if ratios else "bold")
        if ratios:
            yield f'<path class="grid" d="M{start} {y}H{end}"/>'
        for position, (peer, value) in enumerate(ratios.items()):
            # Equal ratios must not hide each other.
            yield mark(x(math.log2(value)), y + 4 * position - 2 * (len(ratios) - 1), peer)


def draw(results: Results) -> str:
    shown = list(lines(results))
    if not shown:
        raise ValueError("the results have no comparison with another system")
    logarithms = [math.log2(value) for _, ratios in shown for value in ratios.values()]
    powers = range(math.floor(min(-1, *logarithms)), math.ceil(max(1, *logarithms)) + 1)
    breaks = [len(shown), *(index for index, (_, ratios) in enumerate(shown) if not ratios)]
    split = min(breaks, key=lambda index: abs(2 * index - len(shown)))
    width, height = 2 * PANEL_WIDTH, TOP + max(split, len(shown) - split) * LINE_HEIGHT + 2 * MARGIN
    title = "Quarry's speed divided by that of other systems"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">',
        f"<title>{title}</title>",
        STYLE,
        '<rect class="paper" width="100%" height="100%" rx="6"/>',
        text(MARGIN, 18, title, "bold"),
        text(MARGIN, 36, "The scale is logarithmic. In the shaded area, left of 1, Quarry is slower."),
    ]
    left = MARGIN
    for peer in MARKS:
        if any(peer in ratios for _, ratios in shown):
            parts += [mark(left + 5, 57, peer), text(left + 15, 57, COLUMNS[peer])]
            left += 44 + 6 * len(COLUMNS[peer])
    for index, half in enumerate(filter(None, (shown[:split], shown[split:]))):
        parts += panel(index * PANEL_WIDTH, half, powers)
    return "\n".join([*parts, "</svg>\n"])
