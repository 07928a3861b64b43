// A line chart as SVG: axes with round numbers, and the values under the pointer.

const HEIGHT = 260;
const MARGIN = { top: 10, right: 12, bottom: 24, left: 46 };

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// Steps of 1, 2 or 5 times a power of ten, or of `units` (such as minutes and hours).
function ticks(low, high, wanted, units = []) {
  const rough = (high - low) / wanted || 1;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = units.find((unit) => unit >= rough)
    ?? [1, 2, 5, 10].map((digit) => digit * power).find((size) => size >= rough);
  // They are counted first, since adding 1 does not change a huge number, as a peer may claim one.
  const first = Math.ceil(low / step);
  const length = Math.floor(high / step + 1e-6) - first + 1;
  return Array.from({ length }, (_, place) => (first + place) * step);
}

// Ticks of a logarithmic axis, whose ends are exponents: 1, 2 and 5 times powers of ten, or only those.
function logTicks(low, high) {
  if (high - low < 1) return ticks(10 ** low, 10 ** high, 5);
  const powers = ticks(Math.floor(low), high, 6, [1]);
  return powers.flatMap((power) => (high - low > 3 ? [1] : [1, 2, 5]).map((digit) => digit * 10 ** power))
    .filter((value) => value >= 10 ** low && value <= 10 ** high);
}

// series: [{name, points: [[x, y], ...]}]; few points are shown as dots as well.
export function drawChart(holder, series, { formatX, units, formatY, isLog, label }) {
  const warp = isLog ? Math.log10 : (y) => y;
  const shown = series.map((curve) => ({ ...curve, points: curve.points.filter(([, y]) => Number.isFinite(warp(y))) }))
    .filter(({ points }) => points.length);
  const all = shown.flatMap(({ points }) => points);
  if (!all.length) return holder.replaceChildren();
  const width = Math.max(holder.clientWidth, 200);
  const [xs, ys] = [0, 1].map((place) => all.map((point) => point[place]));
  const [left, right] = [Math.min(...xs), Math.max(...xs)];
  const [low, high] = [Math.min(...ys), Math.max(...ys)].map(warp);
  const spare = (high - low || 1) * 0.05;
  const toX = scale(left, right, MARGIN.left, width - MARGIN.right);
  const fromWarped = scale(low - spare, high + spare, HEIGHT - MARGIN.bottom, MARGIN.top);
  const toY = (y) => fromWarped(warp(y));

  const picture = svg("svg", { height: HEIGHT, viewBox: `0 0 ${width} ${HEIGHT}`, role: "img", "aria-label": label });
  for (const y of isLog ? logTicks(low - spare, high + spare) : ticks(low - spare, high + spare, 5)) {
    picture.append(svg("line", { class: "grid", x1: MARGIN.left, x2: width - MARGIN.right, y1: toY(y), y2: toY(y) }));
    picture.append(svg("text", { x: MARGIN.left - 6, y: toY(y) + 4, "text-anchor": "end" }, formatY(y)));
  }
  for (const x of ticks(left, right, width / 80, units)) {
    const anchor = toX(x) > width - 40 ? "end" : "middle";
    picture.append(svg("text", { x: toX(x), y: HEIGHT - 6, "text-anchor": anchor }, formatX(x)));
  }
  // the first series is the background; of the others, the earlier lies on top
  for (const { kind, points } of [shown[0], ...shown.slice(1).reverse()]) {
    const group = svg("g", { class: kind });
    // a line between only a first and a last loss would suggest values that were never measured
    if (points.length > 2) group.append(svg("polyline", { class: points.length < 4 ? "sparse" : "", points: points.map(([x, y]) => `${toX(x).toFixed(1)},${toY(y).toFixed(1)}`).join(" ") }));
    if (points.length < 30) group.append(...points.map(([x, y]) => svg("circle", { cx: toX(x), cy: toY(y), r: 3 })));
    picture.append(group);
  }
  const cursor = svg("line", { class: "cursor", y1: MARGIN.top, y2: HEIGHT - MARGIN.bottom, visibility: "hidden" });
  const readout = svg("text", { y: MARGIN.top + 10 });
  picture.append(cursor, readout);
  picture.addEventListener("pointermove", (event) => {
    const place = event.clientX - picture.getBoundingClientRect().left;
    const near = shown.map(({ name, points }) => [name, points.reduce((best, point) =>
      Math.abs(toX(point[0]) - place) < Math.abs(toX(best[0]) - place) ? point : best)]);
    const x = toX(near[0][1][0]);
    for (const end of ["x1", "x2"]) cursor.setAttribute(end, x);
    cursor.setAttribute("visibility", "visible");
    const isRight = x > width / 2;
    readout.setAttribute("x", isRight ? x - 8 : x + 8);
    readout.setAttribute("text-anchor", isRight ? "end" : "start");
    readout.textContent = [formatX(near[0][1][0]), ...near.map(([name, [, y]]) => `${name} ${formatY(y)}`)].join("  ");
  });
  picture.addEventListener("pointerleave", () => {
    cursor.setAttribute("visibility", "hidden");
    readout.textContent = "";
  });
  holder.replaceChildren(picture);
}

function scale(low, high, from, to) {
  return (value) => from + (high === low ? 0.5 : (value - low) / (high - low)) * (to - from);
}
