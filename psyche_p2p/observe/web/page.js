// Polls /status.json every two seconds and renders it. A report has the summary inside the page.
// Peer-supplied strings are only ever inserted as text, never as markup.

import { drawChart } from "./chart.js";

const PAUSE_MS = 2000;
const MOST_ROWS = 32;
const TIMES = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400, 172800, 604800];

const byId = (id) => document.getElementById(id);
let summary = null;
let axis = "work";
let isLog = false;
const report = byId("report");

function element(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

// Numbers on axes and in tooltips; all others arrive as text

const rounded = (value) => String(Number(value.toPrecision(4)));

function count(value) {
  const [size, unit] = [[1e12, "T"], [1e9, "B"], [1e6, "M"], [1e3, "k"]].find(([least]) => value >= least) ?? [1, ""];
  return `${Number((value / size).toPrecision(3))} ${unit}`;
}

function duration(seconds) {
  if (seconds < 1) return `${Math.round(seconds * 10) / 10} s`;
  const parts = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]];
  const first = parts.findIndex(([, size]) => seconds >= size);
  let rest = Math.round(seconds);
  return parts.slice(first, first + 2).map(([unit, size]) => {
    const whole = Math.floor(rest / size);
    rest -= whole * size;
    return whole ? `${whole} ${unit}` : "";
  }).filter(Boolean).join(" ");
}

// Dashboard sections

const peerName = (peer) => element("bdi", { title: peer, textContent: summary.names[peer] });
const none = (text) => element("p", { className: "none", textContent: text });

function terms(facts) {
  return facts.map(([label, value, note, tone]) => element("div", { className: note.length > 100 ? "long" : "" },
    element("dt", { textContent: label }),
    element("dd", { className: tone }, value, note ? element("small", { textContent: note }) : "")));
}

function showRun({ name, phase, progress, done, seen_ms, facts, figures, verified, checks, verify_command }) {
  byId("name").textContent = name;
  if (!report) document.title = `${progress}, ${name}`;
  byId("phase").textContent = `${phase || `as of ${new Date(seen_ms).toLocaleString()}`}, ${progress}`;
  byId("progress").value = done;
  byId("facts").parentElement.hidden = false;
  byId("facts").replaceChildren(...terms(facts));
  byId("figures").replaceChildren(...terms(figures));
  byId("verified").parentElement.hidden = !verified.length;
  byId("verified").replaceChildren(...terms(verified));
  byId("checks").replaceChildren(...terms(checks));
  byId("verify").parentElement.hidden = !report || !verify_command;
  byId("verify").textContent = verify_command;
}

function showOpening({ model, story, contributors, replies, is_chat }) {
  byId("model").textContent = model;
  byId("story").textContent = story;
  byId("contributors").replaceChildren(...contributors.map(([name, share]) =>
    element("li", {}, element("bdi", { textContent: name }), " ", element("span", { textContent: share }))));
  byId("replies").parentElement.hidden = !replies.length;
  byId("replies").replaceChildren(...replies.map((reply) => compareReplies(reply, is_chat)));
}

// A question stands above its two answers, and the beginning of a text before each continuation.
function compareReplies([prompt, before, after], isChat) {
  const quote = (moment, text) => element("figure", { className: moment },
    element("figcaption", { textContent: `${moment} training` }),
    element("blockquote", {}, isChat ? "" : element("b", { textContent: prompt }), text));
  return element("article", {},
    isChat ? element("h3", { textContent: prompt }) : "",
    before === null ? "" : quote("before", before),
    quote("after", after));
}

// Unchanged samples are not redrawn, so that their text can be selected.
function showSamples({ samples, can_sample }) {
  const holder = byId("samples");
  const rounds = samples.map(([moment]) => moment).join();
  holder.parentElement.hidden = !samples.length && !can_sample;
  byId("sample").hidden = !can_sample;
  if (holder.dataset.rounds === rounds) return;
  holder.dataset.rounds = rounds;
  holder.replaceChildren(...samples.map(([moment, prompt, text]) => element("figure", {},
    element("figcaption", { textContent: moment }),
    element("pre", {}, element("span", { textContent: prompt }), text))));
}

function showCurves() {
  const { training, heldout, extended_heldout, units: { measure, work } } = summary;
  byId("measure").textContent = measure[0].toUpperCase() + measure.slice(1);
  byId("axis").firstElementChild.textContent = work;
  const byTier = (tiers, style) => Object.entries(tiers).map(([tier, [name, points]]) =>
    ({ kind: `tier${tier % 4} ${style}`, name, points }));
  const curves = [{ kind: "training", name: training[0], points: training[1] },
    ...byTier(heldout, ""), ...byTier(extended_heldout, "extended")];
  const began = Math.min(...curves.flatMap(({ points }) => points.slice(0, 1).map(([time]) => time)));
  const toX = axis === "time" ? ([time]) => (time - began) / 1000 : ([, done]) => done;
  const series = curves.map((curve) => ({
    ...curve, points: curve.points.map((point) => [toX(point), point.at(-1)]),
  }));
  drawChart(byId("chart"), series, {
    formatX: axis === "time" ? duration : count,
    units: axis === "time" ? TIMES : [],
    formatY: rounded,
    isLog,
    label: `Curves of the ${measure}`,
  });
  byId("chart").append(series.some(({ points }) => points.length)
    ? key(curves.map(({ kind, name }) => [kind, name]))
    : none("The first round is not done yet."));
  showCharts(Object.entries(summary.charts));
}

function showCharts(charts) {
  // All holders are laid out first, since a chart is drawn for its holder's width.
  const holders = charts.map(() => element("div"));
  byId("charts").parentElement.hidden = !charts.length;
  byId("charts").replaceChildren(...holders);
  for (const [place, [label, curves]] of charts.entries()) {
    const series = Object.entries(curves).map(([name, points], color) => ({ kind: `tier${color}`, name, points }));
    drawChart(holders[place], series, { formatX: count, units: [1], formatY: rounded, label });
    holders[place].prepend(element("p", { className: "note", textContent: label }));
    holders[place].append(key(series.map(({ kind, name }) => [kind, name])));
  }
}

function key(entries) {
  return element("ul", { className: "key" }, ...entries.map(([kind, name]) =>
    element("li", { className: kind }, element("i"), element("span", { textContent: name }))));
}

function cell([text, tone, peer, bar]) {
  const content = element(peer ? "bdi" : "span", { className: tone, title: peer, textContent: text });
  return bar ? [content, element("progress", { value: bar })] : [content];
}

function showTable(id, rows, most = Infinity) {
  if (!rows.length) return byId(id).replaceChildren(none("None yet."));
  const line = (tag, fill) => element("tr", {}, ...Object.keys(rows[0]).map((column) =>
    element(tag, { className: column.startsWith(">") ? "number" : "" }, ...fill(column))));
  const head = line("th", (column) => [column.replace(">", "")]);
  const body = rows.slice(0, most).map((row) => line("td", (column) => cell(row[column])));
  byId(id).replaceChildren(element("table", {}, head, ...body), rows.length > most ? `and ${rows.length - most} more` : "");
}

function showPeers({ members, former, peers, metrics }) {
  showTable("members", members, MOST_ROWS);
  byId("tiers").hidden = !members.some(({ role: [text] }) => text.startsWith("tier"));
  byId("former").textContent = former;
  showTable("peers", peers);
  showTable("metrics", metrics);
}

function showRounds(id, rounds) {
  if (!rounds.length) {
    byId(id).replaceChildren(none("None yet."));
    return;
  }
  const peers = [...new Set(rounds.flatMap(({ work }) => work.map(({ peer }) => peer)))].sort((a, b) => summary.names[a].localeCompare(summary.names[b]));
  const longest = Math.max(...rounds.map(({ seconds }) => seconds ?? 0), 0.001);
  const bars = rounds.map(({ round, seconds }) => {
    const bar = element("i", { title: `round ${round}: ${seconds === null ? "time not known" : duration(seconds)}` });
    bar.style.height = `${100 * (seconds ?? 0) / longest}%`;
    return bar;
  });
  const line = (name, cells, kind = "") => element("div", { className: `row ${kind}` }, name, element("div", { className: "cells" }, ...cells));
  byId(id).replaceChildren(
    line(element("span", { textContent: `up to ${duration(longest)}` }), bars, "times"),
    ...peers.slice(0, MOST_ROWS).map((peer) => line(peerName(peer), rounds.map((round) => workCell(round, peer)))),
    key([["accepted", "accepted"], ["late", "late"], ["missed", "missing"], ["refused", "refused"], ["undone", "undone"]]),
  );
}

// An update is late if it arrived more than half a round after the first.
function workCell({ round, seconds, work }, peer) {
  const done = work.find((entry) => entry.peer === peer);
  if (!done) return element("i", { title: `round ${round}: no work` });
  const isLate = done.outcome === "accepted" && seconds !== null && done.late_s > seconds / 2;
  const when = done.late_s === null ? "" : `, ${duration(done.late_s)} after the first update`;
  return element("i", { className: isLate ? "late" : done.outcome, title: `round ${round}: ${done.outcome}${when}` });
}

function showNotices(notices) {
  if (!notices.length) return;
  byId("notices").replaceChildren(...notices.toReversed().map(({ time_ms, peer, what, reason }) =>
    element("li", {}, element("time", { textContent: new Date(time_ms).toLocaleString() }),
      peer === null ? "The run" : peerName(peer), ` ${what}: ${reason}`)));
}

function show() {
  if (summary.name) showRun(summary);
  showOpening(summary.opening);
  showCurves();
  showSamples(summary);
  showPeers(summary);
  showRounds("rounds", summary.rounds);
  showRounds("undone", summary.undone_rounds);
  byId("undone").parentElement.hidden = !summary.undone_rounds.length;
  showNotices(summary.notices);
}

async function poll() {
  if (!document.hidden) {
    try {
      const response = await fetch("/status.json");
      summary = await response.json();
      byId("silence").hidden = true;
      show();
    } catch (error) {
      if (!(error instanceof TypeError)) throw error;
      byId("silence").hidden = false;
    }
  }
  setTimeout(poll, PAUSE_MS);
}

byId("axis").addEventListener("click", ({ target }) => {
  if (!target.value) return;
  axis = target.value;
  for (const button of byId("axis").children) button.setAttribute("aria-pressed", button === target);
  if (summary) showCurves();
});
byId("sample").querySelector("button").addEventListener("click", async () => {
  const response = await fetch("/sample", { method: "POST", headers: { "X-Psyche-Request": "1" } });
  byId("sample").querySelector("span").textContent = response.ok
    ? "The sample will be generated after the current batch."
    : "Try again in a few seconds.";
});
byId("log").addEventListener("click", ({ target }) => {
  isLog = !isLog;
  target.setAttribute("aria-pressed", isLog);
  if (summary) showCurves();
});
addEventListener("resize", () => summary && showCurves());
if (report) {
  summary = JSON.parse(report.textContent);
  byId("local").hidden = true;
  show();
} else {
  poll();
}
