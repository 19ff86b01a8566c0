// The three planes, and the wires that show the control path: root leader, lease holder, stores.

import { h, patch } from "./dom.js";
import { bytes, clock, counted, duration, storeColour, whole } from "./format.js";

const HEARTBEAT_LATE_MS = 3500;
const UNDER_FAULT = { kill: "killed", pause: "paused", partition: "cut off" };

export function planes(picture) {
  return h("div.panel.planes", {},
    truth(picture), control(picture), execution(picture),
    h("svg", { id: "wires", "aria-hidden": "true", drawn: true }));
}

function plane(id, title, about, facts, cards, empty) {
  return h("section.plane", { id, class: id, "aria-label": title },
    h("div.about", {}, h("h2", {}, title, h("small", {}, about)), facts),
    cards.length ? h("ul.members", {}, cards) : h("p.empty", {}, empty));
}

function card(picture, member, { badge, chief, figures, foot, colour }) {
  const { drill, now_ms: now } = picture;
  const up = member.state === "up";
  const fault = drill?.state === "running" && drill.process === member.name && UNDER_FAULT[drill.fault];
  const silence = member.answered_ms ? `no answer for ${duration(now - member.answered_ms)}` : "has not answered yet";
  const props = { key: member.address, "data-name": member.name, title: member.error || null };
  return h("li.member", { ...props, "--accent": colour && `var(${colour})`, class: `${member.state} ${chief ? "chief" : ""}` },
    h("div.row", {},
      h("h3", {}, colour && h("i.swatch", {}), member.name),
      h("span.badge", {}, up ? badge : fault || (member.still_beats ? "unreachable" : member.state))),
    h("dl", {}, Object.entries(figures).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value)))),
    h("p.foot", {}, member.state === "silent" ? silence : [member.address, foot].filter(Boolean).join(" · ")));
}

function truth(picture) {
  const { members, leader, term, log } = picture.truth;
  const facts = [
    h("p.lead", { id: "root-leader", class: !leader && "bad" }, leader ? `${leader} leads, term ${term}` : "No leader is known"),
    h("ol.log", { "aria-label": "Newest entries of the rooted log" },
      log.map((entry) => h("li", { title: entry.text }, h("code", {}, `#${entry.revision}`), " ", entry.text))),
  ];
  const cards = members.map((root) => card(picture, root, {
    chief: root.name === leader,
    badge: root.name === leader ? "leader" : root.standing === "voter" ? "follower" : root.standing,
    figures: { term: whole(root.term), commit: whole(root.commit), revision: whole(root.revision) },
  }));
  return plane("truth", "Truth", "a replicated log", facts, cards, "No coordinator has named the meta-roots.");
}

function control(picture) {
  const { members, holder, lease } = picture.control;
  const left = lease ? lease.until_ms - picture.now_ms : 0;
  const facts = [
    h("p.lead", { id: "lease-holder", class: !holder && "bad" }, holder ? `${holder} has the lease` : "No lease holder answers"),
    lease && h("div.lease", { "--share": Math.min(1, Math.max(0, left / lease.ttl_ms)) }),
    lease && h("p.small", {}, `Era ${lease.era} `,
      left > 0 ? `until ${clock(lease.until_ms)}, ${duration(left)} left` : `ran out at ${clock(lease.until_ms)}`),
  ];
  const cards = members.map((member) => card(picture, member, {
    chief: member.name === holder,
    badge: member.name === holder ? "holder" : "standby",
    figures: {
      "view of": member.view_ms ? `#${member.revision}` : "–",
      behind: whole(member.behind),
      age: member.view_ms ? duration(picture.now_ms - member.view_ms) : "–",
    },
    foot: member.view !== "healthy" && member.view,
  }));
  return plane("control", "Control", "a view, can be rebuilt", facts, cards, "No coordinator is known.");
}

function execution(picture) {
  const { members, regions } = picture.execution;
  const heartbeats = members.map((store) => store.heartbeat_ms).filter(Boolean);
  const facts = [
    h("p.lead", {}, `${counted(regions, "region")} on ${counted(members.filter((store) => store.regions).length, "store")}`),
    h("div.shares", {}, members.map((store) => store.leads > 0 &&
      h("i", { key: store.id, "--share": store.leads / regions, "--colour": `var(${storeColour(store.id)})` }))),
    heartbeats.length > 0 && h("p.small", {}, `Oldest heartbeat in the view: ${duration(picture.now_ms - Math.min(...heartbeats))}`),
  ];
  const cards = members.map((store) => card(picture, store, {
    chief: store.leads > 0,
    colour: storeColour(store.id),
    badge: store.leads ? `leads ${whole(store.leads)}` : store.regions ? "follows" : "empty",
    figures: { regions: whole(store.regions), lag: store.state === "up" || store.lag ? whole(store.lag) : "–", disk: bytes(store.disk_bytes) },
    foot: [store.zone && `zone ${store.zone}`, store.drains && "drains"].filter(Boolean).join(" · "),
  }));
  const empty = picture.execution.routes_ms
    ? "No store has joined yet. Start one with nokv serve."
    : "The stores are not known until a coordinator answers.";
  return plane("execution", "Execution", "the data", facts, cards, empty);
}

/** Draws the wires between the cards. Call it after they have been laid out, because it measures them. */
export function drawWires({ truth, control, execution, now_ms: now }) {
  const svg = document.getElementById("wires");
  const frame = svg.getBoundingClientRect();
  const box = (name) => document.querySelector(`.member[data-name="${CSS.escape(name)}"]`)?.getBoundingClientRect();
  const wire = (plane, upper, lower) => {
    const [from, to] = [box(upper), box(lower)];
    if (!from || !to) return null; // a standby may name a holder that cannot be asked from here
    const [x1, y1] = [from.left + from.width / 2 - frame.left, from.bottom - frame.top];
    const [x2, y2] = [to.left + to.width / 2 - frame.left, to.top - frame.top];
    return h("path", { key: `${upper} ${lower}`, class: plane, d: `M${x1} ${y1}C${x1} ${y2} ${x2} ${y1} ${x2} ${y2}` });
  };
  const heard = execution.members.filter((store) => store.state === "up" && now - store.heartbeat_ms < HEARTBEAT_LATE_MS);
  patch(svg, [
    control.holder && truth.leader && wire("truth", truth.leader, control.holder),
    control.holder && heard.map((store) => wire("control", control.holder, store.name)),
  ]);
}

const MODES = ["standalone", "preparing", "seeded", "cluster"];
const STEP_CLASSES = { votes: "done", copying: "now", waiting: "" };

export function migration({ migration: progress }) {
  if (!progress) return null;
  const reached = progress.mode === "cluster" ? MODES.length : MODES.indexOf(progress.mode);
  return h("section.panel", { id: "migration", "aria-label": "Migration" },
    h("h2", {}, "Migration", h("small", {}, progress.running ? "under way" : "finished")),
    h("ol", {},
      progress.mode && MODES.map((mode, index) =>
        h("li", { class: index < reached ? "done" : index === reached && "now", "aria-current": index === reached && "step" }, mode)),
      progress.replicas.map(({ region, store, state }) =>
        h("li", { class: STEP_CLASSES[state] }, `region ${region} → store-${store}: ${state}`)),
      progress.more > 0 && h("li", {}, `and ${whole(progress.more)} more`)),
    progress.hint && h("p.small", {}, progress.hint));
}
