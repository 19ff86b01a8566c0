// Figures over time. All charts share one time axis and one cursor.

import { h } from "./dom.js";
import { bytes, clock, latency, short } from "./format.js";
import { change } from "./state.js";

const WIDTH = 300;
const HEIGHT = 64;
const GAP_MS = 5000; // samples further apart are not joined
const SPANS = { "1 min": 60e3, "10 min": 600e3, "1 h": 3600e3 };
const logarithmic = (us) => Math.log1p(us / 200);
const CHARTS = [
  { id: "operations", title: "Operations a second", format: short, series: { reads: "reads", writes: "writes" } },
  { id: "latency", title: "Latency in stores, log scale", format: latency, scale: logarithmic, series: { p50_us: "p50", p99_us: "p99" } },
  { id: "compaction", title: "Compaction", format: bytes, series: { compacted_bytes: "written a second" } },
  { id: "disk", title: "Disk", format: bytes, series: { disk_bytes: "on all stores" } },
];
const view = { span: "1 min", pointer: null };

export function charts({ picture, samples, events }) {
  const span = SPANS[view.span];
  const newest = samples.at(-1)?.time_ms ?? picture.now_ms;
  const end = Math.min(newest, picture.now_ms + span / 2);
  const within = ({ time_ms: time }) => time >= end - span && time <= end;
  const shown = samples.filter(within);
  const at = view.pointer === null ? picture.now_ms : end - span * (1 - view.pointer);
  const sample = shown.findLast((one) => one.time_ms <= at);
  const x = (time) => (WIDTH * (1 - (end - time) / span)).toFixed(1);
  const rule = (time) => `M${x(time)} 0V${HEIGHT}`;
  const marks = [
    h("path.failure", { d: events.filter((event) => event.tone === "bad" && within(event)).map((event) => rule(event.time_ms)).join("") }),
    at < end && h("path.cursor", { d: rule(at) }),
  ];
  return h("section.panel", { id: "figures", "aria-label": "Figures" },
    h("div.row.head", {},
      h("h2", {}, "Figures", h("small", {}, `at ${clock(at)}`)),
      h("div.choices", { role: "group", "aria-label": "Time span" }, Object.keys(SPANS).map((name) =>
        h("button", { "aria-pressed": String(name === view.span), onclick: () => change(view, { span: name }) }, name)))),
    h("div.charts", {}, CHARTS.map((one) => chart(one, shown, sample, x, marks))));
}

function chart({ id, title, format, series, scale = Number }, samples, sample, x, marks) {
  const names = Object.keys(series);
  const peak = Math.max(0, ...samples.flatMap((one) => names.map((name) => one[name])));
  const y = (value) => (HEIGHT - 1 - ((HEIGHT - 6) * scale(value)) / scale(peak || 1)).toFixed(1);
  const lines = names.map((name, index) => runs(samples, name).map((run) => {
    const line = `M${run.map((one) => `${x(one.time_ms)} ${y(one[name])}`).join("L")}h0`;
    return [
      h("path.area", { class: `series-${index}`, d: `${line}V${HEIGHT}H${x(run[0].time_ms)}Z` }),
      h("path.line", { class: `series-${index}`, d: line }),
    ];
  }));
  const summary = peak ? `peak ${format(peak)}` : "none in this time";
  const point = ({ currentTarget, clientX }) => {
    const box = currentTarget.getBoundingClientRect();
    change(view, { pointer: (clientX - box.left) / box.width });
  };
  return h("div.chart", { id },
    h("h3", {}, title),
    h("p.values", {}, names.map((name, index) =>
      h("span", {}, h("b", { class: `series-${index}` }, format(sample?.[name])), " ", series[name]))),
    h("div.plot", {}, h("div.axis", { "aria-hidden": "true" }, h("span", {}, peak ? format(peak) : ""), h("span", {}, "0")),
    h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}: ${summary}`,
      onpointermove: point, onpointerleave: () => change(view, { pointer: null }) }, marks, lines)),
    h("p.row.small", {}, h("span", {}, `−${view.span}`), h("span", {}, summary)));
}

/** The stretches of samples that have this figure. */
function runs(samples, name) {
  const found = [];
  samples.forEach((sample, index) => {
    if (sample[name] === null) return;
    const before = samples[index - 1];
    if (before?.[name] == null || sample.time_ms - before.time_ms > GAP_MS) found.push([]);
    found.at(-1).push(sample);
  });
  return found;
}
