"""Horizontal bar charts, as text and as SVG. They need no library, so they work wherever zmesh is installed."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import NamedTuple

from harness.runner import format_number

BAR_COLUMNS = 50
WIDTH_PX = 840
LABEL_PX = 300
BAR_PX = 440
ROW_PX = 22


class Bar(NamedTuple):
    label: str
    value: float
    is_baseline: bool = False
    spread: tuple[float, ...] = ()  # the minimum and the maximum of the runs, which the SVG shows as a line


class Panel(NamedTuple):
    """Bars on one linear scale that starts at zero."""

    title: str
    bars: Sequence[Bar]

    def length(self, value: float, longest: int) -> int:
        return round(longest * value / (max(max((bar.value, *bar.spread)) for bar in self.bars) or 1))


def as_text(panels: Sequence[Panel], encoding: str) -> str:
    solid, shaded = ("█", "░") if encoding.lower().startswith("utf") else ("#", "-")
    label_columns = max(len(bar.label) for panel in panels for bar in panel.bars)
    lines = []
    for panel in panels:
        lines += ["", panel.title]
        for bar in panel.bars:
            drawn = (shaded if bar.is_baseline else solid) * panel.length(bar.value, BAR_COLUMNS)
            lines.append(f"  {bar.label:{label_columns}}  {drawn} {format_number(bar.value)}")
    return "\n".join(lines)


def as_svg(panels: Sequence[Panel]) -> str:
    elements = ['<rect width="100%" height="100%" fill="white"/>']
    y = 0
    for panel in panels:
        y += ROW_PX * 3 // 2
        elements.append(f'<text x="16" y="{y}" font-weight="bold">{escape(panel.title)}</text>')
        for bar in panel.bars:
            y += ROW_PX
            length = panel.length(bar.value, BAR_PX)
            ends = [LABEL_PX + panel.length(value, BAR_PX) for value in bar.spread or (bar.value,)]
            colour = "#a0a7b0" if bar.is_baseline else "#2166ac"
            elements += [
                f'<text x="{LABEL_PX - 8}" y="{y}" text-anchor="end">{escape(bar.label)}</text>',
                f'<rect x="{LABEL_PX}" y="{y - 13}" width="{length}" height="17" fill="{colour}"/>',
                f'<text x="{ends[-1] + 6}" y="{y}">{format_number(bar.value)}</text>',
            ]
            if bar.spread:
                elements.append(f'<path d="M{ends[0]} {y - 4}H{ends[-1]}" stroke="black"/>')
    size = f'width="{WIDTH_PX}" height="{y + ROW_PX}"'
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    return "\n".join([opening, *elements, "</svg>\n"])
