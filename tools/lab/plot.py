"""SVG plots of curves over several seeds, without a plotting library."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from xml.sax.saxutils import escape

Curve = Mapping[float, float]
_WIDTH, _HEIGHT = 640.0, 360.0
_LEFT, _RIGHT, _TOP, _BOTTOM = 56.0, 16.0, 16.0, 40.0
_COLOURS = ("#1b6ca8", "#c8553d", "#3a7d44", "#8e5ea2", "#b8860b", "#5f6a72")
_TICKS = 5


def plot_lines(curves: Mapping[str, Sequence[Curve]], x_label: str, y_label: str) -> Iterator[str]:
    """Yield an SVG file's lines: per name, the mean curve and a min-max band.

    Without data points, the plot is empty.
    """
    frame = _Frame([curve for seeds in curves.values() for curve in seeds])
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH:g} {_HEIGHT:g}" '
    yield 'font-family="sans-serif" font-size="11">'
    yield f'<rect width="{_WIDTH:g}" height="{_HEIGHT:g}" fill="white"/>'
    yield from frame.axes(x_label, y_label)
    for number, (name, seeds) in enumerate(curves.items()):
        colour = _COLOURS[number % len(_COLOURS)]
        top, middle, bottom = (_fold(seeds, fold) for fold in (max, fmean, min))
        band = frame.points(top) + frame.points(bottom)[::-1]
        yield f'<polygon points="{" ".join(band)}" fill="{colour}" fill-opacity="0.15"/>'
        line = " ".join(frame.points(middle))
        yield f'<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="1.5"/>'
        x, y = _WIDTH - 190, _TOP + 16 * (number + 1)
        yield f'<path d="M{x:g} {y - 4:g}h20" stroke="{colour}" stroke-width="3"/>'
        yield f'<text x="{x + 26:g}" y="{y:g}">{escape(name)}</text>'
    yield "</svg>"


class _Frame:
    """The mapping from data coordinates to SVG coordinates."""

    def __init__(self, curves: Sequence[Curve]) -> None:
        values = [y for curve in curves for y in curve.values()]
        self._low, self._high = min(values, default=0.0), max(values, default=1.0)
        self._span = (self._high - self._low) or 1.0
        self._last = max((x for curve in curves for x in curve), default=1.0) or 1.0

    def points(self, curve: Curve) -> list[str]:
        return [f"{self._x(x):.1f},{self._y(y):.1f}" for x, y in curve.items()]

    def axes(self, x_label: str, y_label: str) -> Iterator[str]:
        """Yield both axes with ticks and labels."""
        bottom = _HEIGHT - _BOTTOM
        for tick in range(_TICKS + 1):
            value = self._low + self._span * tick / _TICKS
            y = self._y(value)
            yield f'<path d="M{_LEFT:g} {y:.1f}H{_WIDTH - _RIGHT:g}" stroke="#ddd"/>'
            yield f'<text x="{_LEFT - 6:g}" y="{y + 4:.1f}" text-anchor="end">{value:.2f}</text>'
            number = round(self._last * tick / _TICKS)
            x = self._x(number)
            yield f'<text x="{x:.1f}" y="{bottom + 16:g}" text-anchor="middle">{number}</text>'
        middle = (_LEFT + _WIDTH - _RIGHT) / 2
        yield f'<text x="{middle:g}" y="{_HEIGHT - 6:g}" text-anchor="middle">{x_label}</text>'
        y = (_TOP + bottom) / 2
        place = f'x="14" y="{y:g}" text-anchor="middle" transform="rotate(-90 14 {y:g})"'
        yield f"<text {place}>{y_label}</text>"

    def _x(self, x: float) -> float:
        return _LEFT + (_WIDTH - _LEFT - _RIGHT) * x / self._last

    def _y(self, y: float) -> float:
        share = (y - self._low) / self._span
        return _HEIGHT - _BOTTOM - (_HEIGHT - _TOP - _BOTTOM) * share


def _fold(curves: Sequence[Curve], fold: Callable[[list[float]], float]) -> dict[float, float]:
    """Reduce the curves over seeds, at every x that any of them has."""
    places = sorted(set[float]().union(*curves))
    return {x: fold([curve[x] for curve in curves if x in curve]) for x in places}
