"""Line and bar charts as SVG, without a plotting library. Equal data gives equal bytes."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from xml.sax.saxutils import escape

Curve = Mapping[float, float]
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#5f6a72")
"""Okabe and Ito's palette, which colour-blind readers can tell apart, and a grey."""
GREY = COLOURS[-1]
_WIDTH = 720
_HEIGHT = 420
# The edges of the area that holds the data.
_RIGHT = 696
_TOP = 60
_BOTTOM = 372
_LEGEND_LEFT = 490
_BAR_HEIGHT = 13
_TICKS = 8
_CHARACTER_WIDTH = 7


@dataclass(frozen=True, slots=True)
class Axis:
    """An axis that reaches from its first tick to its last."""

    label: str
    ticks: Sequence[float]
    is_logarithmic: bool = False

    def locate(self, value: float) -> float:
        """Return a value's position as a fraction of the axis."""
        first = self.ticks[0]
        last = self.ticks[-1]
        if not first <= value <= last:
            raise ValueError(f"{value:g} is outside the axis '{self.label}'; extend its ticks")
        if self.is_logarithmic:
            return math.log(value / first) / math.log(last / first)
        return (value - first) / (last - first)


class _Chart:
    """The title, x axis and legend that all charts have."""

    def __init__(self, title: str, subtitle: str, x_axis: Axis, left: int) -> None:
        self._x_axis = x_axis
        self._left = left
        self._elements: list[str] = []
        self._legend_rows = 0
        self._write(16, 24, title, style='font-size="16" font-weight="bold"')
        self._write(16, 43, subtitle, style=f'fill="{GREY}"')
        self._write((left + _RIGHT) / 2, _HEIGHT - 10, x_axis.label, "middle")
        self._draw_path(f"M{left} {_BOTTOM}H{_RIGHT}", GREY)
        for tick in x_axis.ticks:
            self._draw_path(f"M{self._x(tick):.1f} {_BOTTOM}v4", GREY)
            self._write(self._x(tick), _BOTTOM + 18, f"{tick:g}", "middle")

    def add_legend(self, name: str, colour: str, top: int = _TOP, left: int = _LEGEND_LEFT) -> None:
        self._legend_rows += 1
        y = top + 18 * self._legend_rows
        self._draw_path(f"M{left} {y - 4}h18", colour, width=5)
        self._write(left + 24, y, name)

    def render(self) -> Iterator[str]:
        """Yield the lines of the SVG file."""
        yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {_HEIGHT}"'
        yield f'width="{_WIDTH}" font-family="Helvetica, Arial, sans-serif" font-size="12">'
        # An opaque background keeps the text readable in a dark theme.
        yield f'<rect width="{_WIDTH}" height="{_HEIGHT}" fill="white"/>'
        yield from self._elements
        yield "</svg>"

    def _x(self, value: float) -> float:
        return self._left + (_RIGHT - self._left) * self._x_axis.locate(value)

    def _write(self, x: float, y: float, text: str, anchor: str = "start", style: str = "") -> None:
        attributes = f'x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" {style}'.rstrip()
        self._elements.append(f"<text {attributes}>{escape(text)}</text>")

    def _draw_path(self, path: str, colour: str, width: int = 1) -> None:
        self._elements.append(f'<path d="{path}" stroke="{colour}" stroke-width="{width}"/>')


class LineChart(_Chart):
    """Curves and points over two numeric axes."""

    def __init__(self, title: str, subtitle: str, x_axis: Axis, y_axis: Axis) -> None:
        super().__init__(title, subtitle, x_axis, left=64)
        self._y_axis = y_axis
        for tick in y_axis.ticks:
            self._write(self._left - 8, self._y(tick) + 4, f"{tick:g}", "end")
        for tick in y_axis.ticks[1:]:
            self._draw_path(f"M{self._left} {self._y(tick):.1f}H{_RIGHT}", "#eee")
        middle = (_TOP + _BOTTOM) / 2
        self._write(24, middle, y_axis.label, "middle", f'transform="rotate(-90 24 {middle:g})"')

    def add_line(self, curve: Curve, colour: str, *, is_dashed: bool = False) -> None:
        points = " ".join(self._list_points(curve))
        dashes = "5 4" if is_dashed else "none"
        stroke = f'stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"'
        self._elements.append(f'<polyline points="{points}" fill="none" {stroke}/>')

    def add_band(self, upper: Curve, lower: Curve, colour: str) -> None:
        points = " ".join(self._list_points(upper) + self._list_points(lower)[::-1])
        self._elements.append(f'<polygon points="{points}" fill="{colour}" fill-opacity="0.15"/>')

    def add_dots(self, curve: Curve, colour: str) -> None:
        for x, y in curve.items():
            centre = f'cx="{self._x(x):.1f}" cy="{self._y(y):.1f}"'
            self._elements.append(f'<circle {centre} r="3" fill="{colour}"/>')

    def add_cross(self, x: float, y: float) -> None:
        self._draw_path(
            f"M{self._x(x) - 5:.1f} {self._y(y) - 5:.1f}l10 10m0 -10l-10 10", "black", 2
        )

    def add_label(self, x: float, y: float, text: str, colour: str) -> None:
        self._write(self._x(x), self._y(y) + 4, text, "middle", f'fill="{colour}"')

    def _list_points(self, curve: Curve) -> list[str]:
        return [f"{self._x(x):.1f},{self._y(y):.1f}" for x, y in curve.items()]

    def _y(self, value: float) -> float:
        return _BOTTOM - (_BOTTOM - _TOP) * self._y_axis.locate(value)


class BarChart(_Chart):
    """Groups of horizontal bars, with a vertical line at the baseline's value."""

    def __init__(self, title: str, subtitle: str, x_axis: Axis, baseline: float) -> None:
        super().__init__(title, subtitle, x_axis, left=250)
        self._draw_path(f"M{self._x(baseline):.1f} {_TOP}V{_BOTTOM}", "#bbb")

    def add_groups(self, series: Sequence[str], groups: Mapping[str, Sequence[float]]) -> None:
        """Draw each group, which has one value for each of the series."""
        spacing = (_BOTTOM - _TOP) / len(groups)
        for row, (label, values) in enumerate(groups.items()):
            middle = _TOP + spacing * (row + 0.5)
            self._write(self._left - 8, middle + 4, label, "end")
            for number, value in enumerate(values):
                y = middle + (_BAR_HEIGHT + 1) * (number - (len(values) - 1) / 2)
                end = self._x(value)
                self._draw_path(f"M{self._left} {y:.1f}H{end:.1f}", COLOURS[number], _BAR_HEIGHT)
                self._write(end + 8, y + 4, f"{value:.2f}")
        for number, name in enumerate(series):
            self.add_legend(name, COLOURS[number], top=_BOTTOM - 60)


def plot_lines(curves: Mapping[str, Sequence[Curve]], x_label: str, y_label: str) -> Iterator[str]:
    """Yield an SVG file's lines: per name, the mean curve over its seeds and a min-max band.

    Without data points, the plot is empty.
    """
    every = [curve for seeds in curves.values() for curve in seeds]
    x_axis = _fit_axis(x_label, [x for curve in every for x in curve])
    y_axis = _fit_axis(y_label, [y for curve in every for y in curve.values()])
    subtitle = "Lines are means over the seeds, and bands show their range."
    chart = LineChart(y_label.capitalize(), subtitle, x_axis, y_axis)
    longest = max(map(len, curves), default=0)
    left = min(_LEGEND_LEFT, _RIGHT - 48 - _CHARACTER_WIDTH * longest)
    for number, (name, seeds) in enumerate(curves.items()):
        colour = COLOURS[number % len(COLOURS)]
        chart.add_band(_fold(seeds, max), _fold(seeds, min), colour)
        is_dashed = number >= len(COLOURS)
        chart.add_line(_fold(seeds, fmean), colour, is_dashed=is_dashed)
        chart.add_legend(f"{name} (dashed)" if is_dashed else name, colour, left=left)
    return chart.render()


def _fit_axis(label: str, values: Sequence[float]) -> Axis:
    """Return an axis with round ticks that holds all finite values."""
    finite = [value for value in values if math.isfinite(value)]
    low = min(finite, default=0)
    high = max(finite, default=0)
    least_step = (high - low or 1) / _TICKS
    power = 10.0 ** math.floor(math.log10(least_step))
    step = next(factor * power for factor in (1, 2, 5, 10, 20) if factor * power >= least_step)
    # The margin keeps a value on a tick inside the axis, however the products are rounded.
    first = math.floor(low / step - 1e-6) if low else 0
    last = math.ceil(high / step + 1e-6)
    return Axis(label, [step * number for number in range(first, last + 1)])


def _fold(curves: Sequence[Curve], fold: Callable[[list[float]], float]) -> dict[float, float]:
    """Reduce the curves over seeds, at every x that any of them has. Omit NaN and infinity."""
    places = sorted(set[float]().union(*curves))
    folded = {x: fold([curve[x] for curve in curves if x in curve]) for x in places}
    return {x: y for x, y in folded.items() if math.isfinite(y)}
