"""Draws charts as inline SVG. Colours come from the style sheet, and sizes are attributes."""

import math
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from markupsafe import Markup

from pyesdb.server.console.formats import to_printable

LANE_PX = 22
STEPS_MIN = 8
"""The minimum number of steps in a curve, even if the server has just started."""
YOUNG_MINUTES = 15
"""For this long after a server starts, its curves default to the shortest period."""
_OUTLIERS_MAX, _OUTLIER_FACTOR = 2, 8


class Column(NamedTuple):
    """One column of a chart. `label` appears below the column, and a click opens `url`."""

    value: float
    title: str
    url: str = ""
    label: str = ""


class Dot(NamedTuple):
    """One event in a chart of lanes. `x` is from 0 to 1, and `colour` is a CSS class."""

    x: float
    lane: int
    colour: str
    title: str
    url: str
    is_opened: bool


def known_steps(values: Sequence[float | None]) -> int:
    """Return how many steps at the end of a curve cover the time since the server started."""
    gap = next((index for index, value in enumerate(values) if value is not None), len(values))
    return max(STEPS_MIN, len(values) - gap)


def sparkline(
    values: Sequence[float | None],
    classes: str = "",
    *,
    top: float | None = None,
    from_lowest: bool = False,
    titles: Sequence[str] = (),
) -> Markup:
    """Draw a curve without axes. None is a gap.

    Curves with the same `top` share a scale. The scale begins at 0, unless `from_lowest` is set.
    """
    samples = [value for value in values if value is not None]
    high = max(samples, default=0) if top is None else top
    low = min(samples, default=0) if from_lowest else 0
    step = 100 / max(1, len(values) - 1)
    shapes = ['<line class="unknown" x2="100" y1="29" y2="29"/>'] if None in values else []
    for is_gap, run in groupby(enumerate(values), lambda point: point[1] is None):
        if is_gap:
            continue
        points = [(i * step, 29 - 28 * ((v or 0) - low) / (high - low or 1)) for i, v in run]
        if len(points) == 1:
            points.insert(0, (max(0, points[0][0] - step), points[0][1]))
        line = " ".join([f"{x:.1f},{y:.1f}" for x, y in points])
        shapes.append(
            f'<polygon class="area" points="{points[0][0]:.1f},30 {line} {points[-1][0]:.1f},30"/>'
            f'<polyline class="line" points="{line}"/>'
        )
    shapes += [
        f'<rect x="{(i - 0.5) * step:.1f}" width="{step:.1f}" height="30">{_to_title(title)}</rect>'
        for i, title in enumerate(titles)
        if title
    ]
    return Markup(
        '<svg class="spark {}" viewBox="0 0 100 30" preserveAspectRatio="none" '
        'aria-hidden="true">{}</svg>'
    ).format(classes, Markup("".join(shapes)))


def columns(bars: Sequence[Column], description: str) -> Markup:
    """Draw columns with a scale. The last column is highlighted as the present.

    An import would flatten all other columns, so an outlier is cut off and labelled with its value.
    """
    values = sorted([bar.value for bar in bars if bar.value], reverse=True) or [0]
    typical = values[min(_OUTLIERS_MAX, len(values) - 1)]
    top = _round_up(max(value for value in values if value <= _OUTLIER_FACTOR * max(typical, 10)))
    width = 95 / max(1, len(bars))
    shapes = [
        f'<line class="rule" x1="5%" x2="100%" y1="{y}" y2="{y}"/>'
        f'<text x="4%" y="{y + 4}" text-anchor="end">{_abbreviate(value)}</text>'
        for y, value in ((6, top), (37, top / 2))
    ]
    label_count = 0
    for index, bar in enumerate(bars):
        x = 5 + index * width
        if bar.value:
            height = max(2.0, 62 * min(1, bar.value / top))
            now_class = " now" if index == len(bars) - 1 else ""
            shape = (
                f'<rect class="target" x="{x - width / 8:.2f}%" width="{width:.2f}%" height="68"/>'
                f'<rect class="column{now_class}" x="{x:.2f}%" y="{68 - height:.1f}" '
                f'width="{width * 0.75:.2f}%" height="{height:.1f}" rx="1.5"/>'
            )
            if bar.value > top:
                shape += (
                    f'<rect class="break" x="{x:.2f}%" y="14" width="{width:.2f}%" height="3"/>'
                )
            if bar.value > top and bar.value == values[0]:
                side, anchor = (x + width, "start") if x < 50 else (x - width / 4, "end")
                shape += f'<text x="{side:.2f}%" y="19" text-anchor="{anchor}">{bar.value:,}</text>'
            shapes.append(_wrap_in_link(shape, bar.title, bar.url))
        if bar.label and x < 97:
            label_count += 1
            shapes.append(
                _render_label(x + width * 0.375, 84, bar.label, is_minor=label_count % 2 == 1)
            )
    shapes.append('<line class="axis" x1="5%" x2="100%" y1="68.5" y2="68.5"/>')
    return _render_svg(shapes, 88, description)


def lanes(dots: Sequence[Dot], ticks: Sequence[tuple[float, str]], description: str) -> Markup:
    """Draw events over time, in one lane for each type. `ticks` are (x, label) pairs."""
    count = max([dot.lane for dot in dots], default=0) + 1
    bottom = count * LANE_PX
    shapes = [
        f'<line class="rule" x2="100%" y1="{y}" y2="{y}"/>' for y in range(10, bottom, LANE_PX)
    ]
    for index, (fraction, label) in enumerate(ticks):
        x = 1 + 98 * fraction
        shapes.append(f'<line class="rule" x1="{x:.1f}%" x2="{x:.1f}%" y2="{bottom}"/>')
        shapes.append(_render_label(x, bottom + 14, label, is_minor=index % 2 == 1))
    for dot in sorted(dots, key=lambda dot: (dot.is_opened, dot.x)):
        centre = f'cx="{1 + 98 * dot.x:.1f}%" cy="{10 + dot.lane * LANE_PX}"'
        ring = f'<circle class="ring {dot.colour}" {centre} r="8"/>' if dot.is_opened else ""
        circle = f'{ring}<circle class="{dot.colour}" {centre} r="5"/>'
        shapes.append(_wrap_in_link(circle, dot.title, dot.url))
    return _render_svg(shapes, bottom + 20, description)


def share(part: float, whole: float) -> Markup:
    """Draw a bar for a part of a whole. A small part stays visible."""
    percent = min(100, max(1.5, 100 * part / whole)) if part and whole else 0
    return Markup(
        '<svg class="share" aria-hidden="true"><rect width="100%" height="4" rx="2"/>'
        f'<rect width="{percent:.1f}%" height="4" rx="2"/></svg>'
    )


def _render_svg(shapes: list[str], height: int, description: str) -> Markup:
    return Markup('<svg class="chart" height="{}" role="group" aria-label="{}">{}</svg>').format(
        height, description, Markup("".join(shapes))
    )


def _to_title(text: str) -> str:
    return str(Markup("<title>{}</title>").format(to_printable(text)))


def _wrap_in_link(shape: str, title: str, url: str) -> str:
    """Wrap a shape in a link. The Tab key skips it, as the list below has the same events."""
    if not url:
        return f"<g>{_to_title(title)}{shape}</g>"
    return f'<a href="{Markup.escape(url)}" tabindex="-1">{_to_title(title)}{shape}</a>'


def _render_label(x: float, y: int, text: str, *, is_minor: bool) -> str:
    minor = ' class="minor"' if is_minor else ""
    return f'<text{minor} x="{x:.1f}%" y="{y}" text-anchor="middle">{Markup.escape(text)}</text>'


def _round_up(value: float) -> float:
    """Return a round number that is at least `value`, and whose half is an integer."""
    magnitude = 10 ** math.floor(math.log10(max(value, 1)))
    return next(top for f in (1, 2, 4, 6, 8, 10) if (top := f * magnitude) >= max(value, 2))


def _abbreviate(value: float) -> str:
    for limit, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= limit:
            return f"{value / limit:g}{suffix}"
    return f"{value:g}"
