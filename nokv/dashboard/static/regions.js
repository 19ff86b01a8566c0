// All regions as tiles on one canvas, in the order of their keys, and a table with one page of them.
// The document has the same size for ten regions and for ten thousand.

import { h } from "./dom.js";
import { bytes, counted, duration, short, storeColour, whole } from "./format.js";
import { call, change } from "./state.js";

const PAGE = 6;
const RETRY_MS = 1000;
const BOUND_CHARACTERS = 18; // a longer bound is shortened, and its row can be opened
const MAP_HEIGHT_MAX = 220;
const HEALTH = { unknown: "not known", lost: "no majority", leaderless: "no leader", weak: "replica missing", unseen: "replica unreachable", single: "one replica", well: "healthy" };
const RANKS = { unknown: 0, lost: 0, leaderless: 1, weak: 2, unseen: 3, single: 4, well: 5 };
const ORDERS = {
  "worst first": (a, b) => RANKS[a.health] - RANKS[b.health],
  "by key": () => 0,
  "busiest first": (a, b) => b.load - a.load,
  "largest first": (a, b) => b.bytes - a.bytes,
};
// `key` is the raw key that `search` stands for, and `keyText` its text. It is null if reading it has failed with `error`.
const view = { typed: "", search: "", key: null, keyText: "", error: "", order: "worst first", page: 0, chosen: null };

/** Memoizes `work` for its latest arguments, compared by identity. */
function remembered(work) {
  let before = null;
  let result;
  return (...now) => {
    if (!before || now.some((value, index) => value !== before[index])) [before, result] = [now, work(...now)];
    return result;
  };
}

/** Returns true if the region holds the key. Hexadecimal keys sort as their bytes do. */
const holds = ({ startHex, endHex }, key) => key !== null && startHex <= key && (!endHex || key < endHex);
const begins = ({ startHex }, key) => key !== null && startHex.startsWith(key);

/** Returns the rows of the table: the region with this id, the one that holds this key, and those that begin with it. */
const listed = remembered((regions, search, isStore, key, order) => {
  const sorted = regions.toSorted(ORDERS[order]);
  if (!search) return sorted;
  if (isStore) return sorted.filter(({ leader }) => `store-${leader}` === search);
  const tests = [({ id }) => `${id}` === search, (region) => holds(region, key), (region) => begins(region, key)];
  return [...new Set(tests.flatMap((test) => sorted.filter(test)))];
});

/** Says how the search was read, and what it has found. */
function reading(regions, rows, isStore) {
  const { search, key, keyText } = view;
  const holder = regions.find((region) => holds(region, key));
  const held = holder ? `region ${holder.id} holds it` : "no known region holds it";
  if (isStore) {
    const led = rows.length ? counted(rows.length, "region") : "no region";
    return `Read as a store: ${search} leads ${led}.${key === null ? "" : ` As a key, ${held}.`}`;
  }
  const named = rows.some(({ id }) => `${id}` === search) ? `Read as the id of region ${search}. ` : "";
  if (key === null) return `${named}${view.error}`;
  const further = rows.filter((region) => region !== holder && begins(region, key)).length;
  const others = further ? `, and it is the beginning of the first key of ${counted(further, "other region")}` : "";
  return `${named}${named ? "Also read" : "Read"} as the key ${keyText}: ${held}${others}.`;
}

let retry = null;

/** Lets the server read the text as a key. The table keeps its rows until the answer is there. */
async function find(search) {
  view.typed = search;
  let found;
  let isFinal = true;
  try {
    const { hex, text } = await call(`key?text=${encodeURIComponent(search.toWellFormed())}`);
    found = { key: hex, keyText: text, error: "" };
  } catch (error) {
    isFinal = error.status >= 400 && error.status < 500 && error.status !== 401; // The text itself was refused.
    found = { key: null, error: isFinal ? error.message : `The search keeps trying: ${error.message}` };
  }
  if (view.typed !== search) return;
  change(view, { search, page: search === view.search ? view.page : 0, ...found });
  clearTimeout(retry);
  if (search && !isFinal) retry = setTimeout(() => view.typed === search && find(search), RETRY_MS);
}

export function regionPanel({ picture, regions }) {
  const isStore = picture.execution.members.some(({ name }) => name === view.search);
  const rows = listed(regions, view.search, isStore, view.key, view.order);
  const unknown = regions.filter(({ health }) => health === "unknown").length;
  const last = Math.max(0, Math.ceil(rows.length / PAGE) - 1);
  const page = Math.min(view.page, last);
  const { routes_ms: routesMs } = picture.execution;
  const pageButton = (label, to) => h("button", { key: label, disabled: to < 0 || to > last, onclick: () => change(view, { page: to }) }, label);
  return h("section.panel", { id: "regions", "aria-label": "Regions" },
    h("div.row.head", {},
      h("h2", {}, "Regions", h("small", {}, "in key order, coloured by leader")),
      regions.length > 0 && h("div.row", {},
        h("input", { id: "search", type: "search", placeholder: "Key, id or leader", "aria-label": "Find regions", value: view.typed,
          oninput: (event) => find(event.target.value.trim()) }),
        h("select", { "aria-label": "Order of regions", onchange: (event) => change(view, { order: event.target.value, page: 0 }) },
          Object.keys(ORDERS).map((name) => h("option", { selected: name === view.order }, name))))),
    regions.length === 0 ? h("p.empty", {}, routesMs
      ? "No region yet. Promote a directory with nokv migrate run."
      : "The regions are not known until a coordinator answers.") : [
      unknown > 0 && h("p.note.bad", { id: "last-known" },
        `${counted(unknown, "region")} ${unknown === 1 ? "is" : "are"} shown as last known, because no coordinator answers.`),
      h("canvas", { id: "map", role: "img", "aria-label": "A map of all regions. The table has the same facts.",
        onclick: (event) => choose(regions, event), onmousemove: (event) => describe(regions, event) }),
      view.search && h(rows.length ? "p.note" : "p.empty", { id: "reading", role: "status" }, reading(regions, rows, isStore)),
      rows.length > 0 && table(picture.execution, rows.slice(page * PAGE, (page + 1) * PAGE), view.search && !isStore ? view.key : null),
      h("div.row.pages", {},
        h("p.small", {}, routesMs > 0 && `Size and load are estimates. A coordinator gave the regions ${duration(picture.now_ms - routesMs)} ago.`),
        last > 0 && h("div.row", {}, h("span.small", {}, `Page ${whole(page + 1)} of ${whole(last + 1)}`), pageButton("Previous", page - 1), pageButton("Next", page + 1))),
    ]);
}

function table(execution, rows, key) {
  const titles = ["Region", "Keys", "Replicas", "State", "Lag", "Size", "Ops/s"];
  const lag = (region) => Math.max(0, ...region.lags.map(([, entries]) => entries));
  return h("div.scroll", { tabindex: 0, role: "group", "aria-label": "Table of regions" }, h("table", {},
    h("thead", {}, h("tr", {}, titles.map((title) => h("th", { scope: "col" }, title)))),
    h("tbody", {}, rows.map((region) => h("tr", { key: region.id, class: holds(region, key) ? "holder" : region.id === view.chosen && "chosen" },
      h("th", { scope: "row" }, region.id),
      h("td.keys", { title: range(region) }, holds(region, key) && h("span.badge", {}, "holds the key"), bounds(region)),
      h("td", {}, [...region.voters, ...region.learners].sort((a, b) => a - b).map((store) => replica(execution, region, store))),
      h("td", { class: region.health }, HEALTH[region.health]),
      [whole(region.leader ? lag(region) : null), bytes(region.bytes), short(region.load)].map((text) => h("td", {}, text)))))));
}

/** Shows the bounds of a region. Long ones lose their middle, because neighbours tend to differ at the end. */
function bounds(region) {
  const [start, end] = [region.start || "−∞", region.end || "+∞"];
  const shortened = (text) => {
    const characters = [...text];
    return characters.length > BOUND_CHARACTERS ? [...characters.slice(0, 7), "⋯", ...characters.slice(8 - BOUND_CHARACTERS)].join("") : text;
  };
  const line = [h("bdi", {}, shortened(start)), h("span.muted", {}, " … "), h("bdi", {}, shortened(end))];
  if (shortened(start) === start && shortened(end) === end) return line;
  return h("details", {},
    h("summary", {}, line),
    h("dl", {}, h("dt", {}, "from"), h("dd", {}, h("bdi", {}, start)), h("dt", {}, "before"), h("dd", {}, h("bdi", {}, end))));
}

function replica({ members }, region, store) {
  const up = members.some((member) => member.id === store && member.state === "up");
  const kind = !up ? "silent" : store === region.leader ? "leader" : region.learners.includes(store) ? "learner" : "follower";
  const runs = members.some((member) => member.id === store && member.still_beats);
  const label = `store-${store}: ${runs ? "unreachable" : kind}`;
  return h("span.replica", { class: kind, role: "img", title: label, "aria-label": label, "--colour": `var(${storeColour(store)})` }, store);
}

const range = (region) => `${region.start || "−∞"} … ${region.end || "+∞"}`;

/** Returns the largest tile size at which all regions fit, in pixels. Large tiles are stretched to fill the width. */
function layout(count, width) {
  const side = Math.max(2, Math.min(36, Math.floor(Math.sqrt((width * MAP_HEIGHT_MAX) / count))));
  const columns = Math.max(1, Math.min(count, Math.floor(width / side)));
  return { columns, across: side < 12 ? side : width / columns, down: side, gap: side > 12 ? 3 : side > 2 ? 1 : 0 };
}

function regionAt(regions, { target, offsetX, offsetY }) {
  const { columns, across, down } = layout(regions.length, target.clientWidth);
  return regions[Math.floor(offsetY / down) * columns + Math.min(columns - 1, Math.floor(offsetX / across))];
}

function describe(regions, event) {
  const region = regionAt(regions, event);
  event.target.title = region ? `Region ${region.id}: ${range(region)}, ${HEALTH[region.health]}` : "";
}

function choose(regions, event) {
  const region = regionAt(regions, event);
  if (!region) return;
  document.getElementById("search").value = "";
  change(view, { typed: "", search: "", chosen: region.id, page: Math.floor(listed(regions, "", false, view.key, view.order).indexOf(region) / PAGE) });
}

const paint = remembered((canvas, regions, width, scale) => {
  const { columns, across, down, gap } = layout(regions.length, width);
  canvas.width = width * scale;
  canvas.height = Math.ceil(regions.length / columns) * down * scale;
  const style = getComputedStyle(canvas);
  const colours = {};
  const colour = (name) => (colours[name] ??= style.getPropertyValue(name));
  const pen = canvas.getContext("2d");
  pen.scale(scale, scale);
  Object.assign(pen, { font: `600 12px ${style.fontFamily}`, textAlign: "center", textBaseline: "middle" });
  regions.forEach((region, index) => {
    const tile = [(index % columns) * across, Math.floor(index / columns) * down, across - gap, down - gap];
    pen.fillStyle = colour(region.leader ? storeColour(region.leader) : "--bad");
    if (down < 30) return pen.fillRect(...tile); // too small for a label
    pen.beginPath();
    pen.roundRect(...tile, 5);
    pen.fill();
    pen.fillStyle = colour("--panel");
    pen.fillText(region.leader ? region.id : `${region.id} !`, tile[0] + tile[2] / 2, tile[1] + tile[3] / 2 + 1, tile[2] - 4);
  });
});

/** Paints the map if it has changed. The theme is passed only so that a new one counts as a change. */
export function drawMap(regions) {
  const canvas = document.getElementById("map");
  if (canvas) paint(canvas, regions, canvas.clientWidth, devicePixelRatio, document.documentElement.dataset.theme);
}
