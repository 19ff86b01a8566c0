// The events of all planes, the newest first. Choosing one shows the cluster as it was then.

import { h } from "./dom.js";
import { counted, exactClock } from "./format.js";
import { change, goBackTo, hasMoment, state } from "./state.js";

const PAGE = 60;
const FILTERS = ["all", "truth", "control", "execution"];
const view = { plane: "all", from: null }; // `from` is the id of the first event on an older page

const filtered = (events) => events
  .filter((event) => ["all", event.plane].includes(view.plane))
  .sort((a, b) => b.time_ms - a.time_ms || b.id - a.id);

export function timeline({ events }) {
  const all = filtered(events);
  const first = view.from === null ? 0 : Math.max(0, all.findIndex((event) => event.id === view.from));
  const unseen = state.live.events.length - 1 - state.live.events.findLastIndex((event) => event.id === events.at(-1)?.id);
  const pageButton = (label, index) => h("button.more", { key: label, onclick: () => showFrom(all, index) }, label);
  return h("section.panel", { id: "timeline", "aria-label": "Timeline" },
    h("div.row.head", {},
      h("h2", {}, "Timeline", h("small", {}, unseen > 0 ? `${counted(unseen, "newer event")}` : "choose an event to go back")),
      h("button", { onclick: () => save(events), title: "Save all events as JSON lines" }, "Save")),
    h("div.choices", { role: "group", "aria-label": "Plane" }, FILTERS.map((plane) =>
      h("button", { "aria-pressed": String(plane === view.plane), onclick: () => change(view, { plane, from: null }) }, plane))),
    h("div", { id: "events", tabindex: 0, role: "group", "aria-label": "Events. The left and right arrow keys go through them." },
      first > 0 && pageButton("Newer events", first - PAGE),
      all.length ? h("ol", {}, all.slice(first, first + PAGE).map(entry)) : h("p.empty", {}, "Nothing has happened yet."),
      all.length > first + PAGE && pageButton("Older events", first + PAGE)));
}

function entry(event) {
  const content = [
    h("span.what", {}, event.text),
    h("span.small", {}, `${exactClock(event.time_ms)} · ${event.plane}`, event.revision > 0 && ` · log #${event.revision}`),
  ];
  return h("li", { key: event.id, class: event.plane, "data-tone": event.tone }, hasMoment(event)
    ? h("button.event", { tabindex: -1, "aria-current": event.id === state.event && "true", onclick: () => goBackTo(event) }, content)
    : h("div.event", {}, content));
}

function showFrom(all, index) {
  change(view, { from: index > 0 ? all[index].id : null });
  document.getElementById("events").scrollTop = 0;
}

/** Returns to the newest events. The browser would otherwise keep the older ones in view while new ones arrive. */
export function showNewest() {
  if (document.getElementById("events")) showFrom([], 0);
}

/** Goes to the next older event (1), or the next newer one (-1). */
export async function step(direction) {
  const all = filtered((state.paused ?? state.live).events);
  const index = all.findIndex((event) => event.id === state.event) + direction;
  if (!all[index] || !hasMoment(all[index])) return;
  view.from = index < PAGE ? null : all[index - (index % PAGE)].id;
  await goBackTo(all[index]);
  requestAnimationFrame(() => {
    const list = document.getElementById("events");
    list.scrollTop = (list.querySelector("[aria-current]")?.parentNode.offsetTop ?? 0) - list.clientHeight / 2;
  });
}

function save(events) {
  const href = URL.createObjectURL(new Blob(events.map((event) => `${JSON.stringify(event)}\n`)));
  Object.assign(document.createElement("a"), { href, download: "nokv-events.jsonl" }).click();
  URL.revokeObjectURL(href);
}
