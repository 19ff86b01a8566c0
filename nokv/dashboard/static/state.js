// The page's state, and the stream that keeps it up to date.

const EVENTS_MAX = 10000;
const SAMPLES_MAX = 3600;
const RETRY_MS = 1000;
const SILENT_MS = 15000; // reconnect after this long without a frame
const STALE_MS = 2500;
const NOTHING = { picture: null, regions: [], events: [], samples: [] };

export const state = {
  link: "loading", // loading, open, lost, locked (no token), refused (a wrong token)
  session: null,
  live: NOTHING,
  paused: null, // while paused, the state that is shown instead of `live`
  event: null, // the id of the event whose snapshot is shown
  firstMoment: null, // the id of the oldest event whose snapshot the server still has
  frameAt: performance.now(),
  notice: "",
  onChange: () => {},
};

/** Updates `target` and schedules a redraw. */
export function change(target, values) {
  Object.assign(target, values);
  state.onChange();
}

export const isStale = () => state.link !== "open" || performance.now() - state.frameAt > STALE_MS;

/** Stores the token for this tab. A cookie would also be sent to other ports of the same host. */
export function useToken(token) {
  sessionStorage.setItem("token", encodeURIComponent(token.trim()));
  connect();
}

function request(path, options) {
  return fetch(`api/${path}`, { ...options, headers: { Authorization: `Bearer ${sessionStorage.getItem("token")}` } });
}

/** Returns the server's answer. The error of a refused request has its HTTP `status`. */
export async function call(path, body) {
  const response = await request(path, body && { method: "POST", body: JSON.stringify(body) }).catch((cause) => {
    throw new Error("the dashboard's server does not answer", { cause });
  });
  const answer = await response.json();
  const message = [answer.error, answer.hint].filter(Boolean).join("; ");
  if (!response.ok) throw Object.assign(new Error(message), { status: response.status });
  return answer;
}

let connection = null;
let latest = NOTHING; // like `state.live`, but kept while the token is refused, as it is after a restart with new tokens
let past = NOTHING; // the events and samples that earlier runs of the server have sent

/** Begins a stream, which repeats all that its server has. What a restarted server has forgotten stays on the page. */
function begin(session) {
  if (latest.picture && session.started_ms !== state.session.started_ms) {
    const restart = { time_ms: session.started_ms, revision: 0, plane: "dashboard", tone: "plain", text: "The dashboard was restarted" };
    // The new server numbers its events from 1, and has no snapshots of the earlier ones.
    const events = [...latest.events, restart].map((event, index, all) => ({ ...event, id: index - all.length }));
    latest = past = { ...NOTHING, events, samples: latest.samples };
    change(state, { paused: null, event: null });
  }
  change(state, { session });
  return past;
}

/** Follows the server's stream, and connects again when it ends. A newer call replaces an earlier one. */
export async function connect() {
  connection?.abort();
  if (!sessionStorage.getItem("token")) return change(state, { link: "locked" });
  const mine = (connection = new AbortController());
  let watchdog = setTimeout(() => mine.abort(), SILENT_MS);
  try {
    const response = await request("stream", { signal: mine.signal });
    if (response.status === 401) return change(state, { link: "refused", live: NOTHING, paused: null });
    let known = NOTHING;
    for await (const frame of response.ok ? frames(response.body) : []) {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => mine.abort(), SILENT_MS);
      if (frame.session) known = begin(frame.session);
      if (!frame.picture) continue;
      latest = known = merge(known, frame);
      change(state, { link: "open", live: known, firstMoment: frame.first_moment, frameAt: performance.now() });
    }
  } catch (error) {
    console.info("The stream has ended:", error);
  } finally {
    clearTimeout(watchdog);
  }
  if (connection !== mine) return;
  change(state, { link: "lost" });
  setTimeout(() => connection === mine && connect(), RETRY_MS);
}

/** Yields the objects of a stream of JSON Lines. */
async function* frames(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let unfinishedLine = "";
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
    const lines = (unfinishedLine + piece.value).split("\n");
    unfinishedLine = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

/** Merges a frame into the state. An unchanged list keeps its identity, so that drawing can skip it. */
function merge(known, frame) {
  const append = (list, news, max) => (news.length ? list.concat(news).slice(-max) : list);
  return {
    picture: frame.picture,
    regions: mergeRegions(known.regions, frame.regions),
    events: append(known.events, withoutPast(frame.events), EVENTS_MAX),
    samples: append(known.samples, frame.samples, SAMPLES_MAX),
  };
}

/** Leaves out the entries of the rooted log that an earlier run of the server has sent too. */
function withoutPast(events) {
  if (!events.length || !past.events.length) return events;
  const identity = ({ revision, time_ms: time }) => `${revision} ${time}`;
  const seen = new Set(past.events.filter((event) => event.revision).map(identity));
  return events.filter((event) => !seen.has(identity(event)));
}

function mergeRegions(known, { rows, order }) {
  if (!rows?.length && !order) return known;
  const byId = new Map(known.map((region) => [region.id, region]));
  for (const [[id, start, end, voters, learners, bytes, load, startHex, endHex], leader, health, lags] of rows) {
    byId.set(id, { id, start, end, voters, learners, bytes, load, startHex, endHex, leader, health, lags });
  }
  return order ? order.map((id) => byId.get(id)) : [...byId.values()];
}

export function togglePause() {
  change(state, { paused: state.paused || !state.live.picture ? null : state.live, event: null, notice: "" });
}

export const hasMoment = (event) => state.firstMoment !== null && event.id >= state.firstMoment;

/** Pauses, and shows the cluster as it was at this event. */
export async function goBackTo(event) {
  change(state, { paused: state.paused ?? state.live, event: event.id, notice: "" });
  try {
    const { picture, regions } = await call(`moment?event=${event.id}`);
    if (state.event !== event.id) return;
    change(state, { paused: { ...state.paused, picture, regions: mergeRegions([], regions) } });
  } catch (error) {
    change(state, { notice: error.message });
  }
}
