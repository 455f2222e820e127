// Numbers, times and names as people read them. Times are in the reader's zone; each has its age beside it.
import { h } from "./dom.js";

/** A duration as messages have it, "1.5s". @param {string | undefined} duration */
export const seconds = (duration) => (duration ? Number.parseFloat(duration) : 0);
/** @param {number | string | undefined} n */
export const number = (n) => Number(n ?? 0).toLocaleString("en").replaceAll(",", "\u2009");
/** @param {number | string} n @param {string} one @param {string} [many] */
export const plural = (n, one, many = `${one}s`) => `${number(n)} ${Number(n) === 1 ? one : many}`;

/** 0.0043 → "4 ms", 75 → "1 min 15 s", 90000 → "1 d 1 h". @param {number} sec */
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

/** One unit only, for narrow columns. @param {number} sec */
export function formatBriefDuration(sec) {
  if (sec < 60) return sec < 1 ? formatDuration(sec) : `${Math.floor(sec)} s`;
  if (sec < 3600) return `${Math.floor(sec / 60)} min`;
  if (sec < 86400) return `${Math.floor(sec / 3600)} h`;
  return `${Math.floor(sec / 86400)} d`;
}

/** How far the replica's clock is ahead of this machine's, in milliseconds. */
let clockOffsetMs = 0;
/** Ages are by the replica's clock: that of a browser may be wrong. @param {string | null} date */
export function syncClock(date) {
  const offset = date ? Date.parse(date) - Date.now() : NaN;
  // The date has whole seconds, and was on its way.
  if (Number.isFinite(offset)) clockOffsetMs = Math.abs(offset) > 3000 ? offset : 0;
}
export const now = () => Date.now() + clockOffsetMs;

const CLOCK = /** @type {const} */ ({ hour: "2-digit", minute: "2-digit", hour12: false });
const clock = new Intl.DateTimeFormat(undefined, { ...CLOCK, second: "2-digit" });
const short = new Intl.DateTimeFormat(undefined, CLOCK);
const fullFormat = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });
const day = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short" });

/** @typedef {string | number | undefined} Timestamp a time as messages have it, or in milliseconds */
/** @param {Timestamp} at */
export const time = (at) => (at === undefined ? "" : clock.format(new Date(at)));
/** @param {Timestamp} at */
export const minute = (at) => (at === undefined ? "" : short.format(new Date(at)));
/** Seconds since then; never less than none. @param {Timestamp} at */
export const age = (at) => (at === undefined ? 0 : Math.max(0, (now() - new Date(at).getTime()) / 1000));
/** Seconds until then. @param {Timestamp} at */
export const secondsUntil = (at) => (at === undefined ? 0 : Math.max(0, (new Date(at).getTime() - now()) / 1000));

/** Seconds after which a time needs its day. */
export const DAY = 86400;

/** "15:20:11" of today, "18 Dec" of another day; the whole of it as a title. @param {string | undefined} at */
export function timestamp(at) {
  if (!at) return "";
  const text = age(at) < DAY ? time(at) : day.format(new Date(at));
  return h("time", { datetime: at, title: fullFormat.format(new Date(at)) }, text);
}

/** As `moment`, with the time of another day as well, "18 Dec 15:20". @param {string | undefined} at */
export function timestampWithTime(at) {
  const then = timestamp(at);
  if (then && age(at) >= DAY) then.append(` ${minute(at)}`);
  return then;
}

/** "3 min", kept up to date by `keepAges`. @param {string | undefined} at */
export function since(at, format = formatDuration) {
  if (!at) return "";
  const attributes = {
    datetime: at,
    title: fullFormat.format(new Date(at)),
    "data-age": format === formatBriefDuration ? "brief" : "span",
  };
  return h("time", attributes, format(age(at)));
}
/** @param {Element} root */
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

/** @param {string} name of a pool or of what is in it */
export const poolId = (name) => name.split("/")[1] ?? "";
/** @param {string} name of a worker or of what is in it */
export const workerId = (name) => name.split("/")[3] ?? "";
/** `pools/ci/workers/w` as `ci/w`, which every command takes. @param {string} name */
export const shortName = (name) => name.split("/").filter((_, i) => i % 2).slice(0, 2).join("/");
/** The address of the page about a pool, a worker or a return. @param {string} name */
export function resourceUrl(name) {
  const ids = name.split("/").filter((_, i) => i % 2).map(encodeURIComponent);
  return `#/${["", "pools", "workers", "returns"][ids.length]}/${ids.join("/")}`;
}

/**
 * The host in a worker's endpoint. Agents on loopback are told apart by their ports. Empty while the agent is silent.
 * @param {import("./types.d.ts").Worker} worker
 */
function endpointOf({ executionEndpoint }) {
  const [, host = "", port = ""] = executionEndpoint?.match(/^https?:\/\/(\[.*?\]|[^:/#]*)(:\d+)?/) ?? [];
  return isLoopback(host) ? `${host}${port}` : host;
}
/** A worker's host as people know it: by its label `host` or `hostname`, else by its address. @param {import("./types.d.ts").Worker} worker */
export const hostOf = (worker) => worker.labels?.host || worker.labels?.hostname || endpointOf(worker);
/** Whether a worker's host is found by this text, in small letters. @param {import("./types.d.ts").Worker} worker @param {string} text */
export const isOnHost = (worker, text) =>
  [hostOf(worker), endpointOf(worker)].some((host) => host.toLowerCase().includes(text));
/** The address of the page about the workers of a host. @param {string} pool or `-` @param {string} agent */
export const hostUrl = (pool, agent) => `#/pools/${pool}?${new URLSearchParams({ labels: agent, by: "host" })}`;
/** Whether this is the machine itself. @param {string} host */
export const isLoopback = (host) => /^(127(\.\d+){3}|\[::1\]|localhost)(:\d+)?$/.test(host);

/** Names that people know by other words. */
const DISPLAY_NAMES = new Map([
  ["declared broken", "reported broken"],
  ["drained", "job stopped at its deadline"],
  ["revoked", "job stopped by an operator"],
  ["unclean", "not clean"],
]);
/** @param {string} name in small letters, with spaces */
const displayName = (name) => DISPLAY_NAMES.get(name) ?? name;

/** `Failed(ProbeFailed(db))`, as the registry names a result, as "failed: probe failed: db". @param {string} name */
export const formatResult = (name) =>
  name.split(/[()]+/).filter(Boolean).map((part) =>
    /^[A-Z][a-zA-Z]+$/.test(part) ? displayName(part.replace(/(?<=[a-z])(?=[A-Z])/g, " ").toLowerCase()) : part
  ).join(": ");

/** DISK_LOW as "disk low". @param {string | undefined} constant */
export const formatEnum = (constant) => displayName((constant ?? "").toLowerCase().replaceAll("_", " "));
/** "Disk low". @param {string} text */
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
/** Labels as a text, in an order of its own: messages have them in any. @param {Record<string, string> | undefined} labels */
export const formatLabels = (labels, separator = " ") =>
  Object.entries(labels ?? {}).map(([key, value]) => (value ? `${key}=${value}` : key)).sort().join(separator);
