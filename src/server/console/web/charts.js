// Small charts, drawn without a library: worker counts, free workers and waiting jobs, latency percentiles, and a
// timeline of states.
import { h, s } from "./dom.js";
import { formatDuration, minute, number, seconds } from "./format.js";
import { glyph, ORDER, STATES } from "./states.js";

/**
 * @typedef {import("./types.d.ts").Minute} Minute
 * @typedef {import("./types.d.ts").Counts} Counts
 * @typedef {"acquireWaitP50" | "acquireWaitP99" | "returnP50" | "returnP99"} Measure
 */

/**
 * Draws a pool as a row of marks, sorted by state. A small pool has one mark per worker. In a large pool each mark
 * stands for several workers, but every state that occurs gets at least one.
 * @param {Counts} counts
 */
export function strip(counts, maxMarks = 40) {
  const total = ORDER.reduce((sum, state) => sum + counts[state], 0);
  const workersPerMark = total <= maxMarks ? 1 : total / maxMarks;
  const marks = ORDER.map((state) => ({
    state,
    n: counts[state] && Math.max(1, Math.round(counts[state] / workersPerMark)),
  }));
  const shown = () => marks.reduce((sum, { n }) => sum + n, 0);
  while (total > maxMarks && shown() !== maxMarks) {
    marks.reduce((a, b) => (b.n > a.n ? b : a)).n += shown() > maxMarks ? -1 : 1;
  }
  const glyphs = marks.map(({ state, n }) => Array.from({ length: n }, () => glyph(state)));
  return h("span", { class: "strip", "aria-hidden": "true" }, glyphs);
}

/** Returns the lowest number of free workers and the highest number of waiting jobs. @param {Minute[]} minutes */
export const extremes = (minutes) => ({
  fewest: Math.min(...minutes.map((m) => m.freeLeast ?? 0)),
  most: Math.max(...minutes.map((m) => m.waiting ?? 0)),
});

/** The number of minutes that a chart covers. A younger pool has fewer, which are aligned to the right. */
const MINUTES_PER_HOUR = 60;

/**
 * Draws a bar chart with one bar per minute: free workers above the axis and waiting jobs below it.
 * @param {Minute[]} minutes
 */
export function headroom(minutes, { width = 180, up = 24, down = 12 } = {}) {
  const [maxFree, maxWaiting] = ["free", "waiting"].map((key) =>
    Math.max(1, ...minutes.map((m) => m[/** @type {"free"} */ (key)] ?? 0))
  );
  const step = width / MINUTES_PER_HOUR;
  const bars = minutes.map(({ free = 0, waiting = 0 }, i) => {
    const [above, below] = [(free / (maxFree ?? 1)) * up, (waiting / (maxWaiting ?? 1)) * down];
    const x = (MINUTES_PER_HOUR - minutes.length + i) * step;
    const bar = (/** @type {string} */ name, /** @type {number} */ y, /** @type {number} */ height) =>
      s("rect", { class: name, x, width: Math.max(0.5, step - 0.8), y, height });
    return [
      free > 0 ? bar("free", up - above, above) : bar("none", up - 1, 1),
      waiting > 0 ? bar("wait", up + 1.5, below) : null,
    ];
  });
  const { free = 0, waiting = 0 } = minutes.at(-1) ?? {};
  const label = `Free workers in the last hour: now ${free}, fewest ${
    extremes(minutes).fewest
  }. Waiting jobs: now ${waiting}.`;
  return s(
    "svg",
    { class: "headroom", viewBox: `0 0 ${width} ${up + down + 2}`, role: "img", "aria-label": label },
    s("path", { class: "axis", d: `M0 ${up + 0.5}H${width}` }),
    bars,
  );
}

const TICKS = [0.001, 0.01, 0.1, 1, 10, 60, 600, 3600];
const [WIDTH, HEIGHT, LEFT] = [560, 150, 44];

/** @param {number} sec */
const tick = (sec) => (sec < 1 ? `${sec * 1000} ms` : sec < 60 ? `${sec} s` : sec < 3600 ? `${sec / 60} min` : "1 h");

/**
 * Draws the median and 99th percentile over an hour. The scale is logarithmic, because ratios matter more than absolute
 * differences. Minutes without samples are left out.
 * @param {Minute[]} minutes @param {Measure} median @param {Measure} tail @param {string} label
 */
export function latency(minutes, median, tail, label) {
  const known = minutes.some((m) => m[median] !== undefined);
  if (!known) {
    return h("figure", { class: "chart" }, h("h3", {}, label), h("p", { class: "dim" }, "Nothing in the last hour."));
  }
  const values = minutes.flatMap((m) => [seconds(m[median]), seconds(m[tail])]).filter((value) => value > 0);
  const low = (values.length && TICKS.findLast((t) => t <= Math.min(...values))) || 0.001;
  const high = TICKS.find((t) => t > low && t >= Math.max(...values)) ?? 3600;
  const y = (/** @type {number} */ value) =>
    HEIGHT - 18 - (Math.log(Math.max(value, low) / low) / Math.log(high / low)) * (HEIGHT - 30);
  const [first, end] = [MINUTES_PER_HOUR - minutes.length, MINUTES_PER_HOUR - 1];
  /** Returns the x coordinate of a minute. `i` is negative for minutes before the first known one. */
  const x = (/** @type {number} */ i) => LEFT + ((first + i) / end) * (WIDTH - LEFT - 6);
  /** Draws a line through the minutes that have samples. An isolated minute is drawn as a dot. */
  const series = (/** @type {string} */ name, /** @type {Measure} */ key) => {
    const has = (/** @type {number} */ i) => minutes[i]?.[key] !== undefined;
    let [line, dots] = ["", ""];
    minutes.forEach((m, i) => {
      if (!has(i)) return;
      const at = `${x(i).toFixed(1)} ${y(seconds(m[key])).toFixed(1)}`;
      if (has(i - 1) || has(i + 1)) line += `${has(i - 1) ? "L" : "M"}${at}`;
      else dots += `M${at}h.01`;
    });
    return [s("path", { class: name, d: line }), s("path", { class: `${name} dots`, d: dots })];
  };
  const readout = h("output", { class: "reading" });
  const cursor = s("path", { class: "cursor" });
  let cursorIndex = minutes.length - 1;
  const moveCursor = (/** @type {number} */ i) => {
    cursorIndex = Math.min(minutes.length - 1, Math.max(0, i));
    const m = minutes[cursorIndex];
    const formatValue = (
      /** @type {Measure} */ key,
    ) => (m?.[key] === undefined ? "none" : formatDuration(seconds(m[key])));
    const mark = (/** @type {string} */ name, /** @type {Measure} */ key) => h("b", { class: name }, formatValue(key));
    const at = h("span", { class: "dim" }, minute(m?.at));
    readout.replaceChildren(at, mark("key", median), " median", mark("key thin", tail), " 99 %");
    cursor.setAttribute("d", `M${x(cursorIndex)} 8V${HEIGHT - 18}`);
  };
  const rules = TICKS.filter((t) => t >= low && t <= high).map((t) => [
    s("path", { class: "rule", d: `M${LEFT} ${y(t)}H${WIDTH}` }),
    s("text", { x: LEFT - 8, y: y(t) + 3.5, "text-anchor": "end" }, tick(t)),
  ]);
  const last = Date.parse(minutes.at(-1)?.at ?? "");
  const times = [0, 15, 30, 45, end].map((i) => {
    const anchor = i === end ? "end" : i ? "middle" : "start";
    return s("text", { x: x(i - first), y: HEIGHT - 3, "text-anchor": anchor }, minute(last - (end - i) * 60_000));
  });
  const description = `${label}, last hour. Arrow keys read each minute.`;
  const svg = s(
    "svg",
    { class: "latency", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, tabindex: "0", role: "img", "aria-label": description },
    rules,
    times,
    cursor,
    series("tail", tail),
    series("median", median),
  );
  svg.addEventListener("pointermove", (event) => {
    const box = svg.getBoundingClientRect();
    const along = ((event.clientX - box.left) / box.width) * WIDTH - LEFT;
    moveCursor(Math.round((along / (WIDTH - LEFT - 6)) * end) - first);
  });
  svg.addEventListener("pointerleave", () => moveCursor(end));
  svg.addEventListener("keydown", (event) => {
    const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!by) return;
    event.preventDefault();
    moveCursor(cursorIndex + by);
  });
  moveCursor(cursorIndex);
  return h("figure", { class: "chart" }, h("figcaption", {}, h("h3", {}, label), readout), svg);
}

/**
 * @typedef {object} Part an interval in a timeline
 * @property {string} name a worker state or another CSS class
 * @property {number} at
 * @property {number} until
 * @property {string} label
 * @property {string} [long] additional text, shown if there is room
 * @property {string} title
 */

/**
 * Draws a timeline in which the width of each part is proportional to its duration.
 * @param {Part[]} parts @param {number} from @param {number} to
 */
export function band(parts, from, to) {
  const length = to - from;
  const spans = parts.map(({ name, at, until, label, long, title }) => {
    const begin = Math.max(at, from);
    const share = ((Math.min(until, to) - begin) / length) * 100;
    if (share <= 0) return null;
    // Keep very short parts visible, even at the right edge.
    const css = { left: `min(${((begin - from) / length) * 100}%, 100% - 3px)`, width: `${share}%` };
    const labels = share > 7 ? [h("span", {}, label), long ? h("span", {}, long) : null] : null;
    return h("span", { class: `part ${name.toLowerCase()}`, title, css }, labels);
  });
  const marks = Array.from({ length: 7 }, (_, i) => h("span", {}, minute(from + (length * i) / 6)));
  return h("div", { class: "bandbox" }, h("div", { class: "band" }, spans), h("div", { class: "times dim" }, marks));
}

/** Summarizes worker counts, as in "43: 30 busy, 13 available". @param {Counts} counts */
export function tally(counts) {
  const total = ORDER.reduce((sum, state) => sum + counts[state], 0);
  const parts = ORDER.filter((state) => counts[state]);
  const summary = parts.map((state) => `${number(counts[state])} ${STATES[state].word.toLowerCase()}`).join(", ");
  return total ? `${number(total)}: ${summary}` : "no workers";
}
