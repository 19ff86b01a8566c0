// Charts of the samples. All charts share one time axis and one cursor.

import { h } from "./dom.js";
import { bytes, clock, latency, short } from "./format.js";
import { change } from "./state.js";

const WIDTH = 300;
const HEIGHT = 64;
const GAP_MS = 5000; // samples further apart are not joined
const SPANS = { "1 min": 60e3, "10 min": 600e3, "1 h": 3600e3 };
const LINEAR_US = 200; // the logarithmic scale is nearly linear below this latency, so that it can show 0
const logarithmic = (us) => Math.log1p(us / LINEAR_US);
const CHARTS = [
  { id: "operations", title: "Operations per second", format: short, series: { reads: "reads", writes: "writes" } },
  { id: "latency", title: "Latency in the stores, log scale", format: latency, scale: logarithmic, series: { p50_us: "p50", p99_us: "p99" } },
  { id: "compaction", title: "Compaction", format: bytes, series: { compacted_bytes: "written per second" } },
  { id: "disk", title: "Data on disk", format: bytes, series: { disk_bytes: "on all stores" } },
  { id: "free", title: "Free disk", format: bytes, series: { disk_free_bytes: "on the fullest store" } },
  { id: "memory", title: "Memory", format: bytes, series: { memory_bytes: "of the largest store" } },
];

const view = { span: "1 min", pointer: null }; // `pointer` is the position of the mouse over a chart, from 0 to 1

export function charts({ picture, samples, events }) {
  const span = SPANS[view.span];
  const newest = samples.at(-1)?.time_ms ?? picture.now_ms;
  const end = Math.min(newest, picture.now_ms + span / 2);
  const within = ({ time_ms: time }) => time >= end - span && time <= end;
  const shown = samples.filter(within);
  const at = view.pointer === null ? picture.now_ms : end - span * (1 - view.pointer);
  const sample = shown.findLast(({ time_ms: time }) => time <= at);
  const x = (time) => (WIDTH * (1 - (end - time) / span)).toFixed(1);
  const rule = (time) => `M${x(time)} 0V${HEIGHT}`;
  const marks = [
    h("path.failure", { d: events.filter((event) => event.tone === "bad" && within(event)).map((event) => rule(event.time_ms)).join("") }),
    at < end && h("path.cursor", { d: rule(at) }),
  ];
  return h("section.panel", { id: "figures", "aria-label": "Metrics" },
    h("div.row.head", {},
      h("h2", {}, "Metrics", h("small", {}, `at ${clock(at)}`)),
      h("div.choices", { role: "group", "aria-label": "Time span" }, Object.keys(SPANS).map((name) =>
        h("button", { "aria-pressed": String(name === view.span), onclick: () => change(view, { span: name }) }, name)))),
    h("div.charts", {}, CHARTS.map((spec) => chart(spec, shown, sample, x, marks, timeAxis(end, span)))));
}

function timeAxis(end, span) {
  return h("p.row.times", { "aria-hidden": "true" }, [1, 0.5, 0].map((share) => h("span", {}, clock(end - share * span))));
}

/** Returns the smallest round number that is at least `value`. Byte counts are round in their binary unit. */
function roundUp(value, format) {
  const unit = format === bytes ? 1024 ** Math.floor(Math.log2(value) / 10) : 1;
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const round = [1, 2, 4, 6, 10].find((step) => step * power * unit >= value) * power;
  return unit * (format === bytes && round >= 1000 ? 1024 : round);
}

/** Draws one entry of CHARTS. `sample` is the one at the cursor, and `x` turns a time into a position. */
function chart({ id, title, format, series, scale = Number }, samples, sample, x, marks, times) {
  const names = Object.keys(series);
  const peak = Math.max(0, ...samples.flatMap((values) => names.map((name) => values[name])));
  const top = roundUp(Math.max(peak, 2), format);
  const height = (value) => scale(value) / scale(top); // from 0 to 1
  const y = (value) => (HEIGHT * (1 - height(value))).toFixed(1);
  const middle = scale === Number ? top / 2 : roundUp(LINEAR_US * Math.expm1(scale(top) / 2), format);
  const ticks = peak ? [0, middle, top] : [0];
  const spaced = ticks.filter((value, index) => index !== 1 || height(value) < 0.78); // labels must not overlap
  const grid = h("path.grid", { d: spaced.map((value) => `M0 ${y(value)}H${WIDTH}`).join("") });
  const lines = names.map((name, index) => runs(samples, name).map((run) => {
    const line = `M${run.map((values) => `${x(values.time_ms)} ${y(values[name])}`).join("L")}h0`;
    return [
      h("path.area", { class: `series-${index}`, d: `${line}V${HEIGHT}H${x(run[0].time_ms)}Z` }),
      h("path.line", { class: `series-${index}`, d: line }),
    ];
  }));
  const summary = peak ? `peak ${format(peak)}` : "none";
  const point = ({ currentTarget, clientX }) => {
    const box = currentTarget.getBoundingClientRect();
    change(view, { pointer: (clientX - box.left) / box.width });
  };
  return h("div.chart", { id },
    h("div.row", {}, h("h3", {}, title), h("span.small", {}, summary)),
    h("p.values", {}, names.map((name, index) =>
      h("span", {}, h("b", { class: `series-${index}` }, format(sample?.[name])), " ", series[name]))),
    h("div.plot", {},
      h("div.axis", { "aria-hidden": "true" }, spaced.map((value) => h("span", { "--at": height(value) }, value ? format(value) : "0"))),
      h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}: ${summary}`,
        onpointermove: point, onpointerleave: () => change(view, { pointer: null }) }, grid, marks, lines),
      times));
}

/** Returns the runs of consecutive samples that have a value for `name`. */
function runs(samples, name) {
  const result = [];
  samples.forEach((sample, index) => {
    if (sample[name] === null) return;
    const before = samples[index - 1];
    if (before?.[name] == null || sample.time_ms - before.time_ms > GAP_MS) result.push([]);
    result.at(-1).push(sample);
  });
  return result;
}
