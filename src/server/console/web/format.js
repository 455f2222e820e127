// Formats numbers, times and names for display. Times are shown in the browser's time zone.
import { h } from "./dom.js";

/** Parses a protobuf JSON duration, such as "1.5s", into seconds. @param {string | undefined} duration */
export const seconds = (duration) => (duration ? Number.parseFloat(duration) : 0);
/** @param {number | string | undefined} n */
export const number = (n) => Number(n ?? 0).toLocaleString("en").replaceAll(",", "\u2009");
/** @param {number | string} n @param {string} one @param {string} [many] */
export const plural = (n, one, many = `${one}s`) => `${number(n)} ${Number(n) === 1 ? one : many}`;

/** Formats seconds: 0.0043 → "4 ms", 75 → "1 min 15 s", 180000 → "2 d 2 h". @param {number} sec */
export function formatDuration(sec) {
  if (sec < 0.001) return "0 ms";
  if (sec < 1) return `${Math.round(sec * 1000)} ms`;
  if (sec < 10) return `${sec.toFixed(sec < 3 ? 2 : 1)} s`;
  if (sec < 60) return `${Math.floor(sec)} s`;
  const [min, hour, day] = [Math.floor(sec / 60), Math.floor(sec / 3600), Math.floor(sec / 86400)];
  if (min < 10 && sec % 60 >= 1) return `${min} min ${Math.floor(sec % 60)} s`;
  if (min < 60) return `${min} min`;
  if (hour < 48) return min % 60 && hour < 24 ? `${hour} h ${min % 60} min` : `${hour} h`;
  return hour % 24 && day < 10 ? `${day} d ${hour % 24} h` : `${day} d`;
}

/** Formats seconds with a single unit, for narrow columns. @param {number} sec */
export function formatBriefDuration(sec) {
  if (sec < 60) return sec < 1 ? formatDuration(sec) : `${Math.floor(sec)} s`;
  if (sec < 3600) return `${Math.floor(sec / 60)} min`;
  if (sec < 86400) return `${Math.floor(sec / 3600)} h`;
  return `${Math.floor(sec / 86400)} d`;
}

/** How far the replica's clock is ahead of the browser's, in milliseconds. */
let clockOffsetMs = 0;
/**
 * Updates the clock offset using a response's `Date` header. Ages use the replica's clock, because the browser's may be
 * wrong.
 * @param {string | null} date
 */
export function syncClock(date) {
  const offset = date ? Date.parse(date) - Date.now() : NaN;
  // Ignore small offsets, because the header has a resolution of one second and spent time in transit.
  if (Number.isFinite(offset)) clockOffsetMs = Math.abs(offset) > 3000 ? offset : 0;
}
export const now = () => Date.now() + clockOffsetMs;

const CLOCK = /** @type {const} */ ({ hour: "2-digit", minute: "2-digit", hour12: false });
const clock = new Intl.DateTimeFormat(undefined, { ...CLOCK, second: "2-digit" });
const short = new Intl.DateTimeFormat(undefined, CLOCK);
const fullFormat = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });
const day = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short" });

/** @typedef {string | number | undefined} Timestamp an RFC 3339 time, or Unix milliseconds */
/** @param {Timestamp} at */
export const time = (at) => (at === undefined ? "" : clock.format(new Date(at)));
/** @param {Timestamp} at */
export const minute = (at) => (at === undefined ? "" : short.format(new Date(at)));
/** Returns the seconds since `at`, or 0 if it is in the future. @param {Timestamp} at */
export const age = (at) => (at === undefined ? 0 : Math.max(0, (now() - new Date(at).getTime()) / 1000));
/** Returns the seconds until `at`, or 0 if it is in the past. @param {Timestamp} at */
export const secondsUntil = (at) => (at === undefined ? 0 : Math.max(0, (new Date(at).getTime() - now()) / 1000));

/** Formats a future time as "15:20:11", or as "18 Dec 15:20" if it is not today. @param {Timestamp} at */
export function formatDeadline(at) {
  if (at === undefined) return "its deadline";
  const date = day.format(new Date(at));
  return date === day.format(now()) ? time(at) : `${date} ${minute(at)}`;
}

/** One day in seconds. Older timestamps are shown with their date. */
export const DAY = 86400;

/**
 * Renders a time as "15:20:11", or as "18 Dec" if it is at least a day old. The tooltip has the full date and time.
 * @param {string | undefined} at
 */
export function timestamp(at) {
  if (!at) return "";
  const text = age(at) < DAY ? time(at) : day.format(new Date(at));
  return h("time", { datetime: at, title: fullFormat.format(new Date(at)) }, text);
}

/**
 * Like `timestamp`, but older times also include the time of day, as in "18 Dec 15:20".
 * @param {string | undefined} at
 */
export function timestampWithTime(at) {
  const then = timestamp(at);
  if (then && age(at) >= DAY) then.append(` ${minute(at)}`);
  return then;
}

/** Renders the time since `at`, such as "3 min". `refreshAges` keeps it up to date. @param {string | undefined} at */
export function since(at, format = formatDuration) {
  if (!at) return "";
  const attributes = {
    datetime: at,
    title: fullFormat.format(new Date(at)),
    "data-age": format === formatBriefDuration ? "brief" : "span",
  };
  return h("time", attributes, format(age(at)));
}
/** Updates all elements under `root` that `since` created. @param {Element} root */
export function refreshAges(root) {
  for (const element of /** @type {NodeListOf<HTMLTimeElement>} */ (root.querySelectorAll("time[data-age]"))) {
    const text = (element.dataset.age === "brief" ? formatBriefDuration : formatDuration)(age(element.dateTime));
    if (element.textContent !== text) element.textContent = text;
  }
}

/** @param {number | string | undefined} n */
export function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let [amount, i] = [Number(n ?? 0), 0];
  for (; amount >= 1024 && i < 4; i++) amount /= 1024;
  return `${amount < 10 && i ? amount.toFixed(1) : Math.round(amount)} ${units[i]}`;
}

/**
 * Shortens the byte counts of a missed threshold, such as "disk free bytes 1024, wanted at least 2048". The registry
 * cannot do that itself, because the text is part of the replicated state.
 * @param {string} evidence
 */
export const formatEvidence = (evidence) =>
  evidence.replace(
    / bytes (\d+), wanted at least (\d+)/g,
    (_, measured, wanted) => ` ${bytes(measured)}, wanted at least ${bytes(wanted)}`,
  );

/** @param {string} name the resource name of a pool, or of a resource in it */
export const poolId = (name) => name.split("/")[1] ?? "";
/** @param {string} name the resource name of a worker, or of one of its returns */
export const workerId = (name) => name.split("/")[3] ?? "";
/** Shortens `pools/ci/workers/w` to `ci/w`, the form that commands accept. @param {string} name */
export const shortName = (name) => name.split("/").filter((_, i) => i % 2).slice(0, 2).join("/");
/** Returns the URL of the page for a pool, worker or return. @param {string} name */
export function resourceUrl(name) {
  const ids = name.split("/").filter((_, i) => i % 2).map(encodeURIComponent);
  return `#/${["", "pools", "workers", "returns"][ids.length]}/${ids.join("/")}`;
}

/**
 * Returns the host in a worker's endpoint, or an empty string while its agent is disconnected. Loopback hosts include
 * the port, to tell their agents apart.
 * @param {import("./types.d.ts").Worker} worker
 */
function endpointOf({ executionEndpoint }) {
  const [, host = "", port = ""] = executionEndpoint?.match(/^https?:\/\/(\[.*?\]|[^:/#]*)(:\d+)?/) ?? [];
  return isLoopback(host) ? `${host}${port}` : host;
}
/** Returns a worker's `host` label, or an empty string. @param {import("./types.d.ts").Worker} worker */
export const hostOf = (worker) => worker.labels?.host ?? "";
/**
 * Returns true if the name or address of a worker's host contains `text`, which must be lowercase.
 * @param {import("./types.d.ts").Worker} worker @param {string} text
 */
export const isOnHost = (worker, text) =>
  [hostOf(worker), endpointOf(worker)].some((host) => host.toLowerCase().includes(text));
/** Returns the URL of the page that lists a host's workers in all pools. @param {string} host the `host` label */
export const hostUrl = (host) => `#/pools/-?${new URLSearchParams({ labels: `host=${host}` })}`;
/** Returns true if `host` is a loopback address or `localhost`, with or without a port. @param {string} host */
export const isLoopback = (host) => /^(127(\.\d+){3}|\[::1\]|localhost)(:\d+)?$/.test(host);

/** Clearer replacements for some of the API's enum values. */
const DISPLAY_NAMES = new Map([
  ["declared broken", "reported broken"],
  ["drained", "job stopped at its deadline"],
  ["revoked", "job stopped by an operator"],
  ["unclean", "not clean"],
]);
/** @param {string} name an enum value in lowercase, with spaces */
const displayName = (name) => DISPLAY_NAMES.get(name) ?? name;

/** Formats a registry result: `Failed(ProbeFailed(db))` → "failed: probe failed: db". @param {string} name */
export const formatResult = (name) =>
  name.split(/[()]+/).filter(Boolean).map((part) =>
    /^[A-Z][a-zA-Z]+$/.test(part) ? displayName(part.replace(/(?<=[a-z])(?=[A-Z])/g, " ").toLowerCase()) : part
  ).join(": ");

/** Formats an enum value: `DISK_LOW` → "disk low". @param {string | undefined} constant */
export const formatEnum = (constant) => displayName((constant ?? "").toLowerCase().replaceAll("_", " "));
/** Converts the first character to uppercase. @param {string} text */
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
/**
 * Formats labels as `key=value` pairs. They are sorted, because the API returns them in any order.
 * @param {Record<string, string> | undefined} labels
 */
export const formatLabels = (labels, separator = " ") =>
  Object.entries(labels ?? {}).map(([key, value]) => (value ? `${key}=${value}` : key)).sort().join(separator);
