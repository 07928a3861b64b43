// Polls /status.json every two seconds and renders it. A report has the summary inside the page.
// Peer-supplied strings are only ever inserted as text, never as markup.

import { drawChart } from "./chart.js";

const PAUSE_MS = 2000;
const MOST_ROWS = 32;
const TIMES = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21600, 43200, 86400, 172800, 604800];

const STATES = { silent: "not responding", waiting: "waiting for the next epoch" };

const byId = (id) => document.getElementById(id);
let summary = null;
let axis = "tokens";
let isLog = false;
const report = byId("report");

function element(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

// Number formatting

const sum = (rows, key) => rows.reduce((total, row) => total + row[key], 0);
function count(value) {
  const [size, unit] = [[1e12, "T"], [1e9, "G"], [1e6, "M"], [1e3, "k"]].find(([least]) => value >= least) ?? [1, ""];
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

const isLive = () => !report && summary.peers.some(({ state }) => !["stopped", "silent"].includes(state));
const heldoutName = (tier) => Object.keys(summary.heldout).length > 1 ? `held-out, tier ${tier}` : "held-out loss";
const moment = (tokens, round) => tokens ? `after ${round} rounds` : "before training";
const peerName = (peer) => element("bdi", { title: peer, textContent: summary.names[peer] });

function terms(entries) {
  return entries.map(([name, value, note]) => element("div", {},
    element("dt", { textContent: name }), element("dd", {}, value, note ? element("small", { textContent: note }) : "")));
}

function showRun(run) {
  byId("name").textContent = run.name;
  const done = `${count(run.tokens)} of ${count(run.total_tokens)} tokens`;
  document.title = `${done}, ${run.name}`;
  const stale = `as of ${new Date(summary.seen_ms).toLocaleString()}`;
  const parts = [isLive() || run.phase === "FINISHED" ? run.doing : stale, `${run.rounds} rounds`, done];
  if (isLive() && run.seconds_left) parts.push(`about ${duration(run.seconds_left)} left`);
  byId("phase").textContent = parts.join(", ");
  byId("progress").value = run.tokens / run.total_tokens;
  const rate = (value) => Number(value.toPrecision(2));
  const newest = run.learning_rate ? `, ${rate(run.learning_rate)} in the last round` : "";
  const facts = [["model", run.model], ["data", run.data], ["checkpoint", run.checkpoint],
    ["learning rate", run.peak_learning_rate && `${rate(run.peak_learning_rate)} at its peak${newest}`]];
  byId("facts").replaceChildren(...terms(facts.filter(([, value]) => value)));
  byId("invitation").hidden = !run.invitation || !isLive();
  byId("invitation").querySelector("code").textContent = `psyche-peer join ${run.invitation}`;
}

function showFigures({ run, last_loss, heldout, first_heldout, general, peers }) {
  const change = (name, [, tokens, round, first], [, , lastRound, last]) =>
    [name, last.toFixed(3), (lastRound === round ? "" : `${first.toFixed(3)} `) + moment(tokens, round)];
  const figures = Object.entries(first_heldout).map(([tier, first]) => change(heldoutName(tier), first, heldout[tier].at(-1)));
  if (general.length) figures.push(change("on general text", general[0], general.at(-1)));
  figures.push(["training loss", last_loss?.toFixed(3) ?? "–"], ["tokens/s", count(run?.tokens_per_s ?? 0), "all peers together"]);
  if (isLive()) figures.push(["sent/s", `${count(sum(peers, "sent_per_s"))}B`, `${count(sum(peers, "received_per_s"))}B received`]);
  byId("figures").replaceChildren(...terms(figures));
}

// Unchanged samples are not redrawn, so that their text can be selected.
function showSamples(samples) {
  const holder = byId("samples");
  const rounds = samples.map(({ param_round }) => param_round).join();
  holder.parentElement.hidden = !samples.length;
  if (holder.dataset.rounds === rounds) return;
  holder.dataset.rounds = rounds;
  holder.replaceChildren(...samples.map(({ param_round, tokens, prompt, text }) => element("figure", {},
    element("figcaption", { textContent: moment(tokens, param_round) }),
    element("pre", {}, element("span", { textContent: prompt }), text))));
}

function showLoss() {
  const { loss, heldout } = summary;
  const curves = [{ kind: "training", name: "training", points: loss },
    ...Object.entries(heldout).map(([tier, points]) => ({ kind: `tier${tier % 4}`, name: heldoutName(tier), points }))];
  const began = Math.min(...curves.flatMap(({ points }) => points.slice(0, 1).map(([time]) => time)));
  const toX = axis === "time" ? ([time]) => (time - began) / 1000 : ([, tokens]) => tokens;
  const series = curves.map((curve) => ({
    ...curve, points: curve.points.map((point) => [toX(point), point.at(-1)]),
  }));
  drawChart(byId("chart"), series, {
    formatX: axis === "time" ? duration : count,
    units: axis === "time" ? TIMES : [],
    formatY: (value) => String(Number(value.toPrecision(4))),
    isLog,
  });
  byId("chart").append(series.some(({ points }) => points.length)
    ? key(curves.map(({ kind, name }) => [kind, name]))
    : element("p", { className: "none", textContent: "The first round is not done yet." }));
}

function key(entries) {
  return element("ul", { className: "key" }, ...entries.map(([kind, name]) =>
    element("li", { className: kind }, element("i"), element("span", { textContent: name }))));
}

function table(columns, rows) {
  const cell = (tag, value, column) => {
    const made = element(tag, { className: column.startsWith(">") ? "number" : "" });
    made.append(value);
    return made;
  };
  const line = (tag, values) => element("tr", {}, ...values.map((value, place) => cell(tag, value, columns[place])));
  return element("table", {}, line("th", columns.map((name) => name.replace(">", ""))), ...rows.map((row) => line("td", row)));
}

function showMembers({ members, former, peers }) {
  const hasTiers = members.some(({ tier }) => tier > 0);
  const points = sum([...members, ...former], "points");
  const percent = (share) => `${Math.round(share * 100)}%`;
  byId("tiers").hidden = !hasTiers;
  const rows = members.toSorted((a, b) => b.points - a.points).slice(0, MOST_ROWS).map((row) => [
    peerName(row.peer),
    row.tier < 0 ? "witness" : hasTiers ? `tier ${row.tier}` : "trainer",
    row.device,
    row.tokens_per_s ? count(row.tokens_per_s) : "",
    row.share ? percent(row.share) : "",
    row.points ? element("span", {}, percent(row.points / points), element("progress", { value: row.points / points })) : "",
  ]);
  const columns = ["peer", "role", "device", ">tokens/s", ">share of this round", ">of all work"];
  const rest = members.length - rows.length;
  byId("members").replaceChildren(rows.length ? table(columns, rows) : element("p", { className: "none", textContent: "None yet." }),
    rest > 0 ? `and ${rest} more` : "");
  const names = former.slice(0, MOST_ROWS).map((row) => `${summary.names[row.peer]} (${percent(row.points / points)} of all work)`);
  if (former.length > names.length) names.push(`${former.length - names.length} more`);
  byId("former").textContent = names.length ? `Former contributors: ${names.join(", ")}` : "";
  byId("peers").replaceChildren(table(["peer", "state", "paths", ">sent", ">received"], peers.map((row) => [
    row.peer ? peerName(row.peer) : "–",
    element("span", { className: row.state, textContent: STATES[row.state] ?? row.state }),
    `${row.direct_paths} direct${row.relayed_paths ? `, ${row.relayed_paths} relayed` : ""}`,
    `${count(row.sent_bytes)}B`,
    `${count(row.received_bytes)}B`,
  ])));
}

function showRounds(rounds) {
  if (!rounds.length) {
    byId("rounds").replaceChildren(element("p", { className: "none", textContent: "None yet." }));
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
  byId("rounds").replaceChildren(
    line(element("span", { textContent: `up to ${duration(longest)}` }), bars, "times"),
    ...peers.slice(0, MOST_ROWS).map((peer) => line(peerName(peer), rounds.map((round) => workCell(round, peer)))),
    key([["accepted", "accepted"], ["late", "late"], ["missed", "missing"], ["refused", "refused"]]),
  );
}

// An update is late if it arrived more than half a round after the first.
function workCell({ round, seconds, work }, peer) {
  const done = work.find((entry) => entry.peer === peer);
  if (!done) return element("i", { title: `round ${round}: no work` });
  const isLate = done.outcome === "accepted" && seconds !== null && done.late_s > seconds / 2;
  const when = done.late_s === null ? "" : `, ${duration(done.late_s)} after the first`;
  return element("i", { className: isLate ? "late" : done.outcome, title: `round ${round}: ${done.outcome}${when}` });
}

function showNotices(notices) {
  if (!notices.length) return;
  byId("notices").replaceChildren(...notices.toReversed().map(({ time_ms, peer, what, reason }) =>
    element("li", {}, element("time", { textContent: new Date(time_ms).toLocaleTimeString() }), peerName(peer), ` ${what}: ${reason}`)));
}

function show() {
  if (summary.run) showRun(summary.run);
  showFigures(summary);
  showLoss();
  showSamples(summary.samples);
  showMembers(summary);
  showRounds(summary.rounds);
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
  if (summary) showLoss();
});
byId("invitation").querySelector("button").addEventListener("click", async ({ target }) => {
  await navigator.clipboard.writeText(byId("invitation").querySelector("code").textContent);
  target.textContent = "copied";
});
byId("log").addEventListener("click", ({ target }) => {
  isLog = !isLog;
  target.setAttribute("aria-pressed", isLog);
  if (summary) showLoss();
});
addEventListener("resize", () => summary && showLoss());
if (report) {
  summary = JSON.parse(report.textContent);
  byId("local").hidden = true;
  show();
} else {
  poll();
}
