// Assembles the page, and redraws it whenever the state changes.

import { charts } from "./charts.js";
import { h, patch } from "./dom.js";
import { drills } from "./drills.js";
import { counted, duration, exactClock } from "./format.js";
import { problems, stores } from "./overview.js";
import { drawWires, migration, planes } from "./planes.js";
import { drawMap, regionPanel } from "./regions.js";
import { connect, isStale, state, togglePause, useToken } from "./state.js";
import { showNewest, step, timeline } from "./timeline.js";

const LEADING_STORES_MAX = 3; // more of them are only counted under the health
const VERDICTS = { well: "Healthy", weak: "Degraded", down: "Disrupted", unreachable: "No process answers" };
const KEYS = {
  p: togglePause,
  t: toggleTheme,
  "/": () => document.getElementById("search")?.focus(),
  ArrowLeft: () => step(1),
  ArrowRight: () => step(-1),
  Escape: () => state.paused && togglePause(),
};
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const theme = () => localStorage.getItem("theme") ?? (prefersDark.matches ? "dark" : "light");
let scheduled = false;
let wasPaused = false;

function redraw() {
  // A hidden tab draws nothing, but its title still shows the health.
  document.title = state.live.picture ? `${isStale() ? "Stale" : VERDICTS[state.live.picture.health.level]} · NoKV` : "NoKV";
  if (!scheduled) requestAnimationFrame(draw);
  scheduled = true;
}

function draw() {
  scheduled = false;
  const shown = state.paused ?? state.live;
  const mode = isStale() ? "stale" : state.paused ? "paused" : "live";
  document.documentElement.dataset.theme = theme();
  patch(document.getElementById("page"), [header(shown.picture, mode), shown.picture ? [cluster(shown, mode), footer()] : entrance()]);
  if (shown.picture) {
    drawWires(shown.picture);
    drawMap(shown.regions);
  }
  if (wasPaused && !state.paused) showNewest();
  wasPaused = Boolean(state.paused);
}

function header(picture, mode) {
  return h("header", {},
    h("h1", {}, h("img", { src: "icon.svg", alt: "", width: 28, height: 28 }), "NoKV"),
    picture && health(picture, mode),
    h("div.row.tools", {},
      picture && h("span.badge", { id: "link", class: mode }, mode),
      picture && h("button", { id: "pause", onclick: togglePause }, state.paused ? "Go live" : "Pause"),
      h("button", { id: "theme", onclick: toggleTheme }, theme() === "dark" ? "Light" : "Dark")));
}

function health({ health: { level, problems, up, processes }, truth, control, execution }, mode) {
  const regions = execution.regions ? `${counted(execution.regions, "region")} with a leader` : "no region yet";
  return h("div", { id: "health", class: mode === "stale" ? "muted" : level },
    h("strong", { role: "status" }, mode === "stale" ? "Not known" : VERDICTS[level]),
    mode !== "stale" && [
      h("p", {}, [`${up} of ${processes} processes answer`, problems.length ? counted(problems.length, "problem") : regions].join(" · ")),
      up > 0 && h("p", { id: "leaders" }, leaders(truth, control, execution).join(" · ")),
    ]);
}

function leaders(truth, control, { members }) {
  const leading = members.filter((store) => store.leads > 0);
  const stores = leading.length > LEADING_STORES_MAX
    ? [`${leading.length} stores lead the regions`]
    : leading.map((store) => `${store.name} leads ${counted(store.leads, "region")}`);
  const root = truth.members.length ? [`${truth.leader ?? "no meta-root"} leads`] : [];
  return [...root, `${control.holder ?? "no coordinator"} has the lease`, ...stores];
}

function cluster(shown, mode) {
  const { picture } = shown;
  const then = `This is the cluster at ${exactClock(picture.now_ms)}.`;
  const { level } = state.live.picture.health;
  const now = level === picture.health.level ? "" : `Now: ${VERDICTS[level]}.`;
  const age = duration(performance.now() - state.frameAt);
  return h("main.cluster", { "data-mode": mode },
    mode === "stale" && h("p.banner", {}, state.paused
      ? `Paused without news from the dashboard's server. ${then}`
      : `No news from the dashboard's server for ${age}. ${then} The page keeps trying.`),
    mode === "paused" && h("p.banner", {}, `Paused. ${then} ${now} `, state.notice),
    mode !== "stale" && problems(picture),
    backups(picture),
    h("div.column", {}, stores(picture), migration(picture), charts(shown), planes(picture), regionPanel(shown)),
    h("div.column.side", {}, drills(picture), timeline(shown)));
}

function backups({ backups, now_ms }) {
  if (!backups) return null;
  const ages = Object.entries(backups.newest_ms ?? {}).map(([source, ms]) => `${duration(now_ms - ms)} old, of ${source}`);
  const text = backups.error ? `unknown (${backups.error})` : ages.join(" · ") || "none";
  return h("p.panel", { id: "backups" }, h("strong", {}, "Last backup: "), text);
}

function entrance() {
  const panel = (title, ...content) => h("main.panel.entrance", {}, h("h2", { "aria-live": "polite" }, title), content);
  if (state.link === "loading") return panel("Asking the cluster…", h("p.muted", {}, "The first answers take a moment."));
  if (state.link === "lost") return panel("The dashboard's server does not answer", h("p.muted", {}, "The page keeps trying."));
  const onsubmit = (event) => {
    event.preventDefault();
    useToken(event.target.elements.token.value.split("#token=").at(-1));
  };
  return panel(state.link === "refused" ? "This token is not valid" : "This page needs a token",
    h("p.muted", {}, "Open the address that ", h("code", {}, "nokv dashboard"), " printed, or paste a token here."),
    h("form", { onsubmit },
      h("input", { name: "token", type: "password", "aria-label": "Token", autocomplete: "off", required: true }),
      h("button", {}, "Open")));
}

function footer() {
  const keys = { P: "pause", "← →": "go through events", Esc: "go live", "/": "find a region", T: "theme" };
  return h("footer.row.small", {},
    h("p.shortcuts", {}, Object.entries(keys).map(([key, text]) => h("span", {}, h("kbd", {}, key), " ", text))),
    h("p", {}, `You are ${state.session.name} (${state.session.role})`));
}

function toggleTheme() {
  localStorage.setItem("theme", theme() === "dark" ? "light" : "dark");
  redraw();
}

/** Removes the token from the URL, so that it does not appear in a screenshot or a bookmark. */
function enter() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  history.replaceState(null, "", location.pathname);
  if (token) useToken(token);
  else connect();
}

addEventListener("keydown", (event) => {
  const ownKeys = event.target.matches(event.key.startsWith("Arrow") ? "input, select, .scroll" : "input, select");
  const key = event.key.length === 1 ? event.key.toLowerCase() : event.key;
  if (ownKeys || event.ctrlKey || event.metaKey || event.altKey || !Object.hasOwn(KEYS, key)) return;
  event.preventDefault();
  KEYS[key]();
});
addEventListener("hashchange", enter);
addEventListener("resize", redraw);
prefersDark.addEventListener("change", redraw);
setInterval(() => isStale() && redraw(), 500);
state.onChange = redraw;
enter();
draw();
