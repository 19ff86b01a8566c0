// The top of the page: the problems, the commands to run next, and each store's disk, memory and version.

import { h } from "./dom.js";
import { bytes, duration, storeColour, whole } from "./format.js";

const STORES_SHOWN_MAX = 12;
const LOW_DISK_SHARE = 0.1;

export function problems({ health }) {
  if (!health.problems.length) return null;
  return h("section.panel", { id: "problems", class: health.level, "aria-label": "Problems" },
    h("div", {}, h("h2", {}, "Problems"), h("ul", {}, health.problems.map((text) => h("li", {}, text)))),
    h("div", {}, h("h2", {}, "Run next"), h("ul.commands", {}, health.next.map((text) => h("li", {}, h("code", {}, text))))));
}

const freeShare = (store) => (store.disk_size_bytes ? store.disk_free_bytes / store.disk_size_bytes : 1);

/** Silent stores come first, then those that are low on disk, so that they are visible without scrolling. */
const urgency = (store) => (store.state === "silent" ? 0 : freeShare(store) < LOW_DISK_SHARE ? 1 : 2);

export function stores(picture) {
  const all = picture.execution.members.toSorted((a, b) => urgency(a) - urgency(b) || a.id - b.id);
  if (!all.length) return null;
  const members = [picture.truth, picture.control, picture.execution].flatMap((plane) => plane.members);
  const versions = [...new Set(members.filter((member) => member.state === "up").map(version))].sort();
  const hidden = all.length - STORES_SHOWN_MAX;
  return h("section.panel", { id: "stores", "aria-label": "Stores" },
    h("h2.head", {}, "Stores", versions.length > 0 &&
      h("small", {}, versions.length > 1 ? `mixed versions: ${versions.join(", ")}` : `all processes run ${versions[0]}`)),
    h("ul", {}, all.slice(0, STORES_SHOWN_MAX).map((store) => row(store, picture.now_ms))),
    hidden > 0 && h("p.small", {}, `${whole(hidden)} more are listed under Execution.`));
}

const version = (member) => member.version || "–";

function row(store, now) {
  const field = (name, value, ...extra) => h("div", { class: name.split(" ")[0] }, h("dt", {}, name), h("dd", {}, value, extra));
  const absence = store.still_beats ? "unreachable" : "down";
  const silence = store.answered_ms ? `${absence} for ${duration(now - store.answered_ms)}` : absence;
  const used = store.disk_size_bytes > 0 &&
    h("i.meter", { "--share": 1 - freeShare(store), class: freeShare(store) < LOW_DISK_SHARE && "low" });
  return h("li", { key: store.id, class: store.state, "--accent": `var(${storeColour(store.id)})` },
    h("div.row", {},
      h("h3", {}, h("i.swatch", {}), store.name),
      h("span.badge", {}, store.state === "silent" ? silence : store.drains ? "draining" : store.state)),
    h("dl", {},
      field("disk free", bytes(store.disk_free_bytes), used),
      field("data", bytes(store.disk_bytes)),
      field("memory", bytes(store.memory_bytes)),
      field("version", version(store))));
}
