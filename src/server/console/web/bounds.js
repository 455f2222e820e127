// The table that compares health measurements with the pool's thresholds. Each gauge has its threshold at the same
// position, with healthy values to the right and unhealthy ones to the left.
import { h } from "./dom.js";
import { bytes } from "./format.js";

/** @param {number} n */
const permille = (n) => `${(n / 10).toFixed(1)} %`;
/** @param {number} n */
const centi = (n) => `${(n / 100).toFixed(1)} %`;
/** @param {number} n */
const ms = (n) => `${n} ms`;
/** @param {number} n */
const thousandth = (n) => (n / 1000).toFixed(2);

/**
 * For each measurement: its field in `Measures` and `HealthSettings`, its label, whether the threshold is a minimum or
 * a maximum, and its formatter.
 */
const MEASURES = /** @type {[string, string, "least" | "most", (n: number) => string][]} */ ([
  ["diskFreeBytes", "Disk free", "least", bytes],
  ["diskFreePermille", "Disk free, share", "least", permille],
  ["inodesFreePermille", "Inodes free", "least", permille],
  ["memoryAvailableBytes", "Memory available", "least", bytes],
  ["runnablePerCpuPermille", "Runnable tasks per CPU", "most", thousandth],
  ["swapUsedPermille", "Swap used", "most", permille],
  ["cpuPressureCentipercent", "CPU pressure", "most", centi],
  ["memoryPressureCentipercent", "Memory pressure", "most", centi],
  ["ioPressureCentipercent", "I/O pressure", "most", centi],
  ["oomKillsWorker", "OOM kills, its jobs", "most", String],
  ["oomKillsHost", "OOM kills, host", "most", String],
  ["clockSkewMs", "Clock skew", "most", ms],
  ["roundTripMs", "Round trip", "most", ms],
]);
/** The measurements that the JSON encoding omits when they are zero. Any other missing field was not measured. */
const ZERO_IF_ABSENT = new Set([
  "diskFreeBytes",
  "diskFreePermille",
  "inodesFreePermille",
  "memoryAvailableBytes",
  "runnablePerCpuPermille",
]);
/** Converts a field name to the snake case that `Worker.recovering` uses. @param {string} name */
const snakeCase = (name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);

/**
 * Renders the measurements that have thresholds as a table, and lists the others below it.
 * @param {Record<string, any> | undefined} measured the measurements in a receipt
 * @param {Record<string, any>} bounds the pool's health settings
 * @param {string[]} recovering the measurements that must pass their threshold by the recovery margin
 */
export function healthTable(measured, bounds, recovering = []) {
  if (!measured) return h("p", { class: "dim" }, "Not measured yet.");
  const value = (/** @type {string} */ field) => measured[field] ?? (ZERO_IF_ABSENT.has(field) ? 0 : undefined);
  const rows = MEASURES.filter(([field]) => bounds[field] !== undefined).map(([field, label, side, format]) => {
    const [found, limit] = [value(field), Number(bounds[field])];
    const ratio = side === "least" ? Number(found) / Math.max(limit, 1e-9) : limit / Math.max(Number(found), 1e-9);
    const position = Math.min(98, Math.max(3, 25 + (Math.log2(Math.max(ratio, 1e-3)) / 9) * 73));
    const missed = found === undefined || (side === "least" ? Number(found) < limit : Number(found) > limit);
    const isRecovering = recovering.includes(snakeCase(field));
    const status = missed ? "missed" : isRecovering ? "recovering" : "well";
    const more = isRecovering ? `, ${(bounds.recoveryMarginPermille ?? 0) / 10} % margin to recover` : "";
    return h(
      "tr",
      { class: status },
      h("th", { scope: "row" }, label),
      h("td", { class: "num" }, found === undefined ? "not measured" : format(Number(found))),
      h("td", { class: "gauge" }, h("span", { class: "dot", css: { left: `${position}%` } })),
      h(
        "td",
        { class: "bound" },
        `${side === "least" ? "at least" : "at most"} ${format(limit)}`,
        h("small", {}, more),
      ),
      h("td", { class: "word" }, status),
    );
  });
  const unbounded = MEASURES.filter(([field]) => bounds[field] === undefined);
  const others = unbounded.filter(([field]) => value(field) !== undefined)
    .map(([field, label, , format]) => `${label}: ${format(Number(value(field)))}`);
  const missing = unbounded.filter(([field]) => value(field) === undefined).map(([, label]) => label);
  return h(
    "div",
    {},
    h("table", { class: "measures" }, h("tbody", {}, rows)),
    h(
      "p",
      { class: "dim" },
      others.length ? `Measured, but no limit set: ${others.join("; ")}. ` : "",
      missing.length ? `Not measured: ${missing.join("; ")}.` : "",
    ),
  );
}
