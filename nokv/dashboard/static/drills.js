// Drills: choose a fault and a process, review the expected effects, run it, and see the outcome.

import { h } from "./dom.js";
import { call, change, state } from "./state.js";

const FAULTS = ["kill", "pause", "partition"];
const HOLDS_S = [8, 30, 120];
const MARKS = { waiting: "○", seen: "✓", missed: "✕", skipped: "–" };
const view = { choice: null, plan: null, error: "", busy: false };

export function drills(picture) {
  if (state.session.drills === "off") return null;
  const allowed = state.session.drills === "allowed";
  const active = ["planned", "running", "recovering"].includes(picture.drill?.state);
  const plan = !active && !state.paused && view.plan;
  const shown = plan || picture.drill;
  return h("section.panel", { id: "drills", "aria-label": "Drills" },
    h("h2.head", {}, "Drills", h("small", {}, allowed ? "break a process and watch" : "need an admin's token")),
    allowed && form(picture, active || Boolean(state.paused)),
    view.error && h("p.bad", { role: "alert" }, view.error),
    h("div", { "aria-live": "polite" }, shown && report(shown)),
    plan && h("button.act.danger", { onclick: () => ask("start") }, `Run: ${plan.fault} ${plan.process}`),
    allowed && !state.paused && shown?.state === "running" && h("button.act", { onclick: () => ask("end") }, "Undo the fault now"));
}

function form({ truth, control, execution }, disabled) {
  const names = [truth, control, execution].flatMap((plane) => plane.members.map((member) => member.name));
  const select = (name, label, values, unit = "") =>
    h("select", { key: name, name, "aria-label": label, disabled }, values.map((value) => h("option", { key: value, value }, value, unit)));
  const onsubmit = (event) => {
    event.preventDefault();
    const choice = Object.fromEntries(new FormData(event.target));
    ask("plan", { ...choice, hold_s: Number(choice.hold_s) });
  };
  return h("form", { onsubmit, onchange: () => change(view, { plan: null, error: "" }) },
    select("fault", "Fault", FAULTS), select("process", "Process", names), select("hold_s", "Duration", HOLDS_S, " s"),
    h("button", { disabled }, "Plan"));
}

/** Sends the action "plan", "start" or "end" to the server. A plan is kept, so that the page can show it. */
async function ask(action, choice = view.choice) {
  if (view.busy) return;
  change(view, { busy: true, error: "" });
  try {
    const answer = await call(`drill/${action}`, choice ?? {});
    change(view, { busy: false, choice, plan: action === "plan" ? answer : null });
  } catch (error) {
    change(view, { busy: false, plan: null, error: error.message });
  }
}

function report(drill) {
  return [
    h("div.row.verdict", {},
      h("h3", {}, drill.state === "planned" ? "What should happen" : `${drill.fault} ${drill.process}, by ${drill.who}`),
      h("span.badge", { id: "verdict", class: drill.state }, drill.state)),
    h("ol.steps", {}, drill.steps.map((step) => h("li", { class: step.state },
      h("span.mark", { role: "img", "aria-label": step.state }, MARKS[step.state]),
      h("div", {}, step.expected, step.seen && h("p.small", {}, step.seen)),
      step.after_s !== null && h("b", {}, `${step.after_s.toFixed(2)} s`)))),
    drill.error && h("p.bad", {}, drill.error),
  ];
}
