"""The plot of ``compare.py --rate``: the p99 and the CPU time against the rate, as SVG without a plotting library."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from html import escape
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from harness.compare_page import TRANSPORT_NAMES
from harness.launcher import ENCRYPTED
from harness.runner import OURS, Row

LIMIT_US = 10_000  # the target for the p99

# -- the results -------------------------------------------------------------------------------------------------------


class Spread(NamedTuple):
    minimum: float
    median: float
    maximum: float


class Point(NamedTuple):
    """The results of all runs of one system at one rate."""

    rate: int
    runs: int
    p99_us: Spread
    cpu_us: Spread
    is_behind: bool


class Curve(NamedTuple):
    """The points of one system, in the order of their rates."""

    system: str
    transport: str
    points: Sequence[Point]

    @property
    def highest_rate(self) -> int:
        """The highest rate at which every run kept up with a p99 within ``LIMIT_US``, or 0."""
        held = (point for point in self.points if point.p99_us.maximum <= LIMIT_US and not point.is_behind)
        return max((point.rate for point in held), default=0)


def curves_of(rows: Iterable[Row]) -> dict[str, list[Curve]]:
    """Return the curves of each kind of traffic. Rows of separate invocations are merged by their median."""
    grouped: dict[tuple[str, str, str], dict[int, list[Row]]] = {}
    for row in rows:
        if not row.metric.endswith("_ratio"):
            rate, traffic = row.case.split("/")
            transport, _, _ = row.variant.partition(",")
            grouped.setdefault((traffic, row.system, transport), {}).setdefault(int(rate), []).append(row)
    curves: dict[str, list[Curve]] = {}
    for (traffic, system, transport), by_rate in grouped.items():
        points = [_point(rate, by_rate[rate]) for rate in sorted(by_rate)]
        curves.setdefault(traffic, []).append(Curve(system, transport, points))
    return curves


def _point(rate: int, rows: Sequence[Row]) -> Point:
    def spread(metric: str) -> Spread:
        found = [row for row in rows if row.metric == metric]
        lowest = min(row.minimum for row in found)
        return Spread(lowest, median(row.value for row in found), max(row.maximum for row in found))

    # A pause delays a few messages, but only a backlog delays most of them.
    has_backlog = spread("p50_us").median > LIMIT_US
    # The latencies leave out the messages that never arrived, so one such run is enough.
    is_incomplete = spread("unsent_messages").maximum > 0 or spread("lost").maximum > 0
    runs = sum(row.runs for row in rows if row.metric == "p99_us")
    return Point(rate, runs, spread("p99_us"), spread("cpu_us_total"), has_backlog or is_incomplete)


# -- the plot ----------------------------------------------------------------------------------------------------------

WIDTH_PX = 880
HEIGHT_PX = 470
MARGIN_PX = 20
PANEL_LEFTS_PX = (76, 516)
PANEL_WIDTH_PX = 336
TOP_PX = 84
BOTTOM_PX = 384
INSET_PX = 14  # between a panel's edges and its first and last rate
LETTER_PX = 7  # an estimate, because the viewer chooses the font
GREY = "#57606a"
# The rivals' colours are from the palette of Okabe and Ito, which colour-blind readers can tell apart.
COLOURS = {OURS: "#2166ac", "nats-py": "#009e73", "eclipse-zenoh": "#e69f00", "pyzmq": "#cc79a7"}
NAMES = {"eclipse-zenoh": "Zenoh"}


class LogAxis(NamedTuple):
    """A logarithmic scale from ``10**first`` at ``start_px`` to ``10**last`` at ``end_px``."""

    first: int
    last: int
    start_px: float
    end_px: float

    @classmethod
    def covering(cls, values: Sequence[float], start_px: float, end_px: float) -> LogAxis:
        first = math.floor(math.log10(min(values)))
        return cls(first, max(first + 1, math.ceil(math.log10(max(values)))), start_px, end_px)

    def px(self, value: float) -> float:
        share = (math.log10(value) - self.first) / (self.last - self.first)
        return round(self.start_px + share * (self.end_px - self.start_px), 1)

    def ticks(self) -> list[float]:
        return [10.0**exponent for exponent in range(self.first, self.last + 1)]


def as_svg(curves: Sequence[Curve], traffic_title: str) -> str:
    points = [point for curve in curves for point in curve.points]
    elements = ['<rect width="100%" height="100%" fill="white"/>', *_legend(curves)]
    elements += _panel(curves, "p99_us", "Latency, 99th percentile", PANEL_LEFTS_PX[0])
    elements += _panel(curves, "cpu_us", "CPU time per message, in all processes", PANEL_LEFTS_PX[1])
    runs = " or ".join(map(str, sorted({point.runs for point in points})))
    summary = "One run." if runs == "1" else f"Median and range of {runs} runs."
    caption = f"Evenly paced messages of 64 B {traffic_title}. {summary} Lower is better."
    notes = [_text(MARGIN_PX, HEIGHT_PX - 16, caption, fill=GREY)]
    if any(point.is_behind for point in points):
        x = WIDTH_PX - 128
        notes += [
            _marker(x, HEIGHT_PX - 20, GREY, is_hollow=True),
            _text(x + 10, HEIGHT_PX - 16, "fell behind", fill=GREY),
        ]
    size = f'width="{WIDTH_PX}" height="{HEIGHT_PX}" viewBox="0 0 {WIDTH_PX} {HEIGHT_PX}"'
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    return "\n".join([opening, *elements, '<g font-size="12">', *notes, "</g>", "</svg>\n"])


def _legend(curves: Sequence[Curve]) -> Iterator[str]:
    x = PANEL_LEFTS_PX[0]
    for curve in curves:
        encryption = TRANSPORT_NAMES[curve.transport] if curve.transport in ENCRYPTED else "unencrypted"
        yield f'<path d="M{x} 25h28" {_stroke(curve)}/>'
        yield _marker(x + 14, 25, COLOURS[curve.system])
        label = f"{NAMES.get(curve.system, curve.system)} ({encryption})"
        yield _text(x + 36, 30, label)
        x += 72 + LETTER_PX * len(label)


def _panel(curves: Sequence[Curve], field: str, title: str, left_px: int) -> Iterator[str]:
    """Draw the ``Spread`` that each point has in ``field``."""
    points = [point for curve in curves for point in curve.points]
    right_px = left_px + PANEL_WIDTH_PX
    limits = [LIMIT_US] if field == "p99_us" else []
    x_axis = LogAxis.covering([point.rate for point in points], left_px + INSET_PX, right_px - INSET_PX)
    values = [value for point in points for value in getattr(point, field)]
    y_axis = LogAxis.covering([*values, *limits], BOTTOM_PX, TOP_PX)
    yield _text(left_px, TOP_PX - 16, title, font_weight="bold")
    for rate in x_axis.ticks():
        yield f'<path d="M{x_axis.px(rate)} {TOP_PX}V{BOTTOM_PX}" stroke="#e4e7eb"/>'
        yield _text(x_axis.px(rate), BOTTOM_PX + 19, f"{rate:,.0f}", text_anchor="middle", fill=GREY)
    yield _text((left_px + right_px) / 2, BOTTOM_PX + 40, "messages per second", text_anchor="middle", fill=GREY)
    for value in y_axis.ticks():
        y = y_axis.px(value)
        style = 'stroke="#cf222e" stroke-dasharray="6 4"' if value in limits else 'stroke="#e4e7eb"'
        yield f'<path d="M{left_px} {y}H{right_px}" {style}/>'
        yield _text(
            left_px - 8, y + 4, _duration(value), text_anchor="end", fill="#cf222e" if value in limits else GREY
        )
    # The first curve is zmesh's, and is drawn on top.
    for curve in reversed(curves):
        yield from _curve(curve, field, x_axis, y_axis)


def _curve(curve: Curve, field: str, x_axis: LogAxis, y_axis: LogAxis) -> Iterator[str]:
    colour = COLOURS[curve.system]
    xs = {point.rate: x_axis.px(point.rate) for point in curve.points}
    ys = {point.rate: Spread(*map(y_axis.px, getattr(point, field))) for point in curve.points}
    for before, point in pairwise(curve.points):
        dashes = ' stroke-dasharray="3 4"' if point.is_behind else ""
        line = f"M{xs[before.rate]} {ys[before.rate].median}L{xs[point.rate]} {ys[point.rate].median}"
        yield f'<path d="{line}" {_stroke(curve)}{dashes}/>'
    for point in curve.points:
        x = xs[point.rate]
        y = ys[point.rate]
        yield f'<path d="M{x} {y.minimum}m-4 0h8m-4 0V{y.maximum}m-4 0h8" stroke="{colour}" fill="none"/>'
        yield _marker(x, y.median, colour, is_hollow=point.is_behind)


def _stroke(curve: Curve) -> str:
    return f'stroke="{COLOURS[curve.system]}" stroke-width="{2.8 if curve.system == OURS else 1.6}"'


def _marker(x: float, y: float, colour: str, *, is_hollow: bool = False) -> str:
    radius = 4 if is_hollow else 2.8
    fill = "white" if is_hollow else colour
    return f'<circle cx="{x}" cy="{y}" r="{radius}" fill="{fill}" stroke="{colour}" stroke-width="1.6"/>'


def _text(x: float, y: float, text: str, **attributes: str) -> str:
    more = "".join(f' {name.replace("_", "-")}="{value}"' for name, value in attributes.items())
    return f'<text x="{x:g}" y="{y:g}"{more}>{escape(text)}</text>'


def _duration(microseconds: float) -> str:
    if microseconds >= 1e6:
        return f"{microseconds / 1e6:g} s"
    return f"{microseconds / 1e3:g} ms" if microseconds >= 1e3 else f"{microseconds:g} µs"
