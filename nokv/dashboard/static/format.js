// Numbers and times as the page writes them.

const WHOLE = new Intl.NumberFormat("en");
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const rounded = (value) => Number(value.toPrecision(3));

export const whole = (value) => (value == null ? "–" : WHOLE.format(value));
export const short = (value) => (value == null ? "–" : SHORT.format(value));
export const counted = (count, noun) => `${whole(count)} ${noun}${count === 1 ? "" : "s"}`;
export const clock = (ms) => CLOCK.format(ms);
export const exactClock = (ms) => `${clock(ms)}.${Math.floor((ms % 1000) / 100)}`;
export const latency = (us) => (us == null ? "–" : us < 1e6 ? `${rounded(us / 1e3)} ms` : `${rounded(us / 1e6)} s`);
export const storeColour = (id) => `--store-${(id - 1) % 6}`;

export function bytes(value) {
  if (value == null) return "–";
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${rounded(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(ms) {
  const seconds = Math.max(ms, 0) / 1000;
  if (seconds < 120) return `${seconds.toFixed(seconds < 10 ? 1 : 0)} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}
