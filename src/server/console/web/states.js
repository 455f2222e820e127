// The label, icon and color of each of the seven worker states. The same definitions are used for SVG and for the
// canvas. A hollow square is free, a filled one is leased and a half-filled one is being cleaned. Only the states that
// need attention have a warm color and a distinctive shape.
import { s } from "./dom.js";

/**
 * @typedef {import("./types.d.ts").State} State
 * @typedef {import("./types.d.ts").Counts} Counts
 * @typedef {import("./types.d.ts").Worker} Worker
 * @typedef {"fill" | "soft" | "line" | "stroke"} Paint
 */

/**
 * The states in display order. `shape` consists of SVG paths in a 10 by 10 box.
 * @type {Record<State, {word: string, shape: [Paint, string][]}>}
 */
export const STATES = {
  BUSY: { word: "Busy", shape: [["fill", "M1 1h8v8H1z"]] },
  CLEANING: { word: "Cleaning", shape: [["line", "M1.5 1.5h7v7h-7z"], ["fill", "M1 9V1l8 8z"]] },
  READY: { word: "Ready", shape: [["line", "M1.5 1.5h7v7h-7z"], ["fill", "M3.75 3.75h2.5v2.5h-2.5z"]] },
  AVAILABLE: { word: "Available", shape: [["soft", "M1 1h8v8H1z"], ["line", "M1.5 1.5h7v7h-7z"]] },
  MAINTENANCE: { word: "Maintenance", shape: [["fill", "M5 .3 9.9 9.3H.1z"]] },
  LOST: { word: "Lost", shape: [["stroke", "M1.6 1.6l6.8 6.8M8.4 1.6L1.6 8.4"]] },
  RETIRED: { word: "Retired", shape: [["fill", "M1 4.2h8v1.6H1z"]] },
};
export const ORDER = /** @type {State[]} */ (Object.keys(STATES));

/** Converts the API's name for a state: `STATE_BUSY` → `BUSY`. @param {string | undefined} word */
export const stateOf = (word) => /** @type {State} */ ((word ?? "").replace("STATE_", ""));
/** @param {Worker} worker */
export const workerState = (worker) => stateOf(worker.state);

/**
 * Creates the icon of a state. Screen readers skip it unless `hasLabel` is true, since it usually accompanies a text.
 * @param {State} state
 */
export function glyph(state, hasLabel = false) {
  const parts = STATES[state].shape.map(([paint, d]) => s("path", { class: paint, d }));
  const attributes = hasLabel ? { role: "img", "aria-label": STATES[state].word } : { "aria-hidden": "true" };
  return s("svg", { class: `glyph ${state.toLowerCase()}`, viewBox: "0 0 10 10", ...attributes }, parts);
}

/**
 * Renders one sprite per state, so that a canvas with ten thousand workers can copy images instead of drawing paths.
 * @param {number} size @param {number} scale @returns {Record<State, HTMLCanvasElement>}
 */
export function sprites(size, scale) {
  const css = getComputedStyle(document.documentElement);
  /** @param {string} name */
  const colour = (name) => css.getPropertyValue(name).trim();
  /** @param {State} state */
  const draw = (state) => {
    const picture = document.createElement("canvas");
    picture.width = picture.height = Math.max(1, Math.round(size * scale));
    const context = /** @type {CanvasRenderingContext2D} */ (picture.getContext("2d"));
    context.scale(picture.width / 10, picture.height / 10);
    const ink = colour(`--${state.toLowerCase()}`);
    for (const [paint, d] of STATES[state].shape) {
      // Fade the outlines of small sprites, since thousands of them would look noisy.
      if (paint === "line" && size < 9 && state === "AVAILABLE") context.globalAlpha = 0.45;
      const path = new Path2D(d);
      context.strokeStyle = context.fillStyle = paint === "soft" ? colour("--available-soft") : ink;
      context.lineWidth = paint === "stroke" ? 2.4 : size < 9 ? 1.4 : 1;
      if (paint === "fill" || paint === "soft") context.fill(path);
      else context.stroke(path);
      context.globalAlpha = 1;
    }
    return picture;
  };
  return /** @type {any} */ (Object.fromEntries(ORDER.map((state) => [state, draw(state)])));
}

/** @returns {Counts} */
const zeroCounts = () => /** @type {any} */ (Object.fromEntries(ORDER.map((state) => [state, 0])));

/** @param {Iterable<Worker>} workers */
export function countByState(workers) {
  const counts = zeroCounts();
  for (const worker of workers) counts[workerState(worker)]++;
  return counts;
}

/**
 * Converts the API's worker counts to a record with an entry for every state.
 * @param {import("./types.d.ts").WorkerCounts | undefined} message
 */
export function parseCounts(message) {
  const counts = zeroCounts();
  for (const [state, n] of Object.entries(message ?? {})) {
    counts[/** @type {State} */ (state.toUpperCase())] = Number(n);
  }
  return counts;
}

/** Formats the nonzero counts, as in "3 busy, 1 lost". @param {Counts} counts @param {(n: number) => string} format */
export const formatCounts = (counts, format = String) =>
  ORDER.filter((state) => counts[state]).map((state) => `${format(counts[state])} ${STATES[state].word.toLowerCase()}`)
    .join(", ");
