// A canvas that shows all workers of a pool at once, whether there are 4 or 10,000. A worker keeps its position when
// its state changes, so that users can find it again. The canvas is a single focusable element: the arrow keys select a
// worker, which is announced to screen readers, and Enter opens it.
import { announce, h } from "./dom.js";
import { resourceUrl, workerId } from "./format.js";
import { ORDER, sprites, STATES, workerState } from "./states.js";

/** @typedef {import("./types.d.ts").Worker} Worker */

/** The possible cell sizes in pixels. The grid uses the largest one at which all workers fit. */
const CELL_SIZES = [26, 22, 18, 15, 13, 11, 9, 8, 7];
/** Cells smaller than this show only the state, without the cordon mark. */
const MIN_DETAIL_SIZE = 10;

/** @param {{describe: (worker?: Worker) => void, open: (worker: Worker) => void}} options */
export function grid({ describe, open }) {
  const attributes = { class: "grid", tabindex: "0", role: "application", "aria-label": "Workers as a map" };
  const canvas = h("canvas", attributes);
  const context = /** @type {CanvasRenderingContext2D} */ (canvas.getContext("2d", { willReadFrequently: true }));
  /** @type {Worker[]} */
  let shown = [];
  /** The x and y coordinates of each worker, in the order of `shown`. */
  let positions = new Float32Array();
  /** @type {Map<Worker, number>} */
  let indexes = new Map();
  /** The name and size of each group. Ungrouped workers form one unnamed group. @type {[string, number][]} */
  let groups = [];
  /** @type {ReturnType<typeof sprites> | undefined} */
  let marks;
  let [cell, scale, selected, frame] = [22, 1, -1, 0];
  /** The canvas width for which `positions` was computed. */
  let layoutWidth = 0;
  /** @type {Set<number>} */
  const dirty = new Set();
  const colours = { ink: "", dim: "" };

  /**
   * Shortens a name to fit `maxWidth`. It removes the middle, because host names usually differ at the end.
   * @param {string} name @param {number} maxWidth
   */
  function truncate(name, maxWidth) {
    let text = name;
    for (let kept = name.length - 1; kept > 1 && context.measureText(text).width > maxWidth; kept--) {
      text = `${name.slice(0, Math.ceil(kept / 2))}…${name.slice(-Math.floor(kept / 2))}`;
    }
    return text;
  }

  /**
   * Computes the position of each worker. Returns the y coordinate of each group's label, and the total height.
   * @param {number} width @param {number} gutter
   */
  function arrange(width, gutter) {
    const maxHeight = Math.min(520, innerHeight * 0.55);
    const gap = groups.length > 1 ? 0.35 : 0;
    const across = (/** @type {number} */ size) => Math.max(1, Math.floor((width - gutter) / size));
    const rows = (/** @type {number} */ size) =>
      groups.reduce((sum, [, length]) => sum + Math.ceil(length / across(size)) + gap, 0);
    cell = CELL_SIZES.find((size) => rows(size) * size <= maxHeight) ?? CELL_SIZES.at(-1) ?? 7;
    positions = new Float32Array(shown.length * 2);
    let [y, i] = [0, 0];
    const heads = groups.map(([name, length]) => {
      const top = y;
      for (let n = 0; n < length; n++, i++) {
        positions[i * 2] = gutter + (n % across(cell)) * cell;
        positions[i * 2 + 1] = y + Math.floor(n / across(cell)) * cell;
      }
      y += Math.ceil(length / across(cell)) * cell + gap * cell;
      return /** @type {const} */ ([name, top]);
    });
    return { heads, height: Math.max(cell, Math.ceil(y)) };
  }

  function layout() {
    const width = canvas.clientWidth;
    if (!width) return;
    layoutWidth = width;
    scale = devicePixelRatio || 1;
    const css = getComputedStyle(canvas);
    const font = `12px ${css.fontFamily}`;
    context.font = font;
    const widest = Math.max(0, ...groups.map(([name]) => (name ? context.measureText(name).width + 16 : 0)));
    const gutter = Math.min(width * 0.3, widest);
    const { heads, height } = arrange(width, gutter);
    canvas.style.height = `${height}px`;
    canvas.width = Math.round(width * scale);
    canvas.height = Math.round(height * scale);
    marks = sprites(cell - Math.max(2, cell * 0.22), scale);
    Object.assign(colours, { ink: css.getPropertyValue("--ink"), dim: css.getPropertyValue("--dim") });
    context.setTransform(scale, 0, 0, scale, 0, 0);
    Object.assign(context, { font, fillStyle: colours.dim, textBaseline: "top" });
    for (const [name, top] of heads) {
      if (name) context.fillText(truncate(name, gutter - 12), 0, top + Math.max(0, (cell - 14) / 2));
    }
    if (cell < MIN_DETAIL_SIZE) drawAllAsPixels(marks);
    else for (let i = 0; i < shown.length; i++) draw(i);
  }

  /**
   * Draws all workers by copying pixels. Ten thousand separate draw calls would take a tenth of a second.
   * @param {ReturnType<typeof sprites>} marks
   */
  function drawAllAsPixels(marks) {
    const whole = context.getImageData(0, 0, canvas.width, canvas.height);
    const to = new Uint32Array(whole.data.buffer);
    const size = marks.BUSY.width;
    const pixels = (/** @type {HTMLCanvasElement} */ mark) => {
      const image = /** @type {CanvasRenderingContext2D} */ (mark.getContext("2d")).getImageData(0, 0, size, size);
      return new Uint32Array(image.data.buffer);
    };
    const from = new Map(ORDER.map((state) => [state, pixels(marks[state])]));
    const inset = Math.max(1, cell * 0.11);
    shown.forEach((worker, i) => {
      const mark = from.get(workerState(worker));
      const left = Math.round(((positions[i * 2] ?? 0) + inset) * scale);
      let start = Math.round(((positions[i * 2 + 1] ?? 0) + inset) * scale) * canvas.width + left;
      for (let row = 0; mark && row < size && start + size <= to.length; row++, start += canvas.width) {
        to.set(mark.subarray(row * size, (row + 1) * size), start);
      }
    });
    context.putImageData(whole, 0, 0);
  }

  /** @param {number} i */
  function draw(i) {
    const [worker, x, y] = [shown[i], positions[i * 2] ?? 0, positions[i * 2 + 1] ?? 0];
    const mark = worker && marks?.[workerState(worker)];
    if (!mark) return;
    context.clearRect(x, y, cell, cell);
    const inset = Math.max(1, cell * 0.11);
    const size = mark.width / scale;
    context.drawImage(mark, x + inset, y + inset, size, size);
    if (worker.cordon && cell >= MIN_DETAIL_SIZE) {
      context.fillStyle = colours.ink;
      context.fillRect(x + inset, y + cell - 1.5, size, 1.5);
    }
    if (i !== selected) return;
    context.strokeStyle = colours.ink;
    context.lineWidth = 1.5;
    context.strokeRect(x + 0.75, y + 0.75, cell - 1.5, cell - 1.5);
  }

  function paint() {
    frame = 0;
    for (const i of dirty) draw(i);
    dirty.clear();
  }
  /** Schedules a worker to be redrawn in the next frame. @param {number | undefined} i */
  const invalidate = (i) => {
    if (i === undefined || i < 0) return;
    dirty.add(i);
    frame ||= requestAnimationFrame(paint);
  };

  /** @param {number} i */
  function select(i, aloud = false) {
    const before = selected;
    selected = i;
    invalidate(before);
    invalidate(i);
    const worker = shown[i];
    describe(worker);
    if (aloud && worker) announce(`${workerId(worker.name)}, ${STATES[workerState(worker)].word}`);
  }
  /** Returns the index of the worker under the pointer, or -1. @param {PointerEvent | MouseEvent} event */
  function indexAt(event) {
    const box = canvas.getBoundingClientRect();
    const [x, y] = [event.clientX - box.left, event.clientY - box.top];
    for (let i = 0; i < shown.length; i++) {
      const [left, top] = [positions[i * 2] ?? 0, positions[i * 2 + 1] ?? 0];
      if (x >= left && x < left + cell && y >= top && y < top + cell) return i;
    }
    return -1;
  }
  canvas.addEventListener("pointermove", (event) => {
    const i = indexAt(event);
    if (i !== selected) select(i);
    canvas.style.cursor = i < 0 ? "" : "pointer";
  });
  canvas.addEventListener("pointerleave", () => select(-1));
  /**
   * Opens the clicked worker. As with a link, the middle button, Ctrl or Cmd opens it in a new tab.
   * @param {MouseEvent} event
   */
  const clicked = (event) => {
    const worker = shown[indexAt(event)];
    if (!worker || event.button > 1) return;
    if (event.button || event.ctrlKey || event.metaKey) window.open(resourceUrl(worker.name));
    else open(worker);
  };
  canvas.addEventListener("click", clicked);
  canvas.addEventListener("auxclick", clicked);
  canvas.addEventListener("focus", () => {
    if (selected < 0 && canvas.matches(":focus-visible")) select(0, true);
  });
  canvas.addEventListener("blur", () => select(-1));
  canvas.addEventListener("keydown", (event) => {
    const row = positions.findIndex((place, i) => i % 2 === 1 && place > (positions[1] ?? 0));
    const across = row < 0 ? shown.length : (row - 1) / 2;
    const end = shown.length - 1;
    /** @type {Record<string, number>} */
    const moves = {
      ArrowLeft: selected - 1,
      ArrowRight: selected + 1,
      ArrowUp: selected - across,
      ArrowDown: selected + across,
      Home: 0,
      End: end,
    };
    const to = moves[event.key];
    const worker = shown[selected];
    if (to !== undefined) {
      event.preventDefault();
      select(Math.min(end, Math.max(0, to)), true);
    } else if (event.key === "Enter" && worker) open(worker);
  });
  // Defer the layout, because it changes the canvas height, which must not happen in a ResizeObserver callback.
  const observer = new ResizeObserver(() => {
    if (canvas.clientWidth !== layoutWidth) requestAnimationFrame(layout);
  });
  observer.observe(canvas);
  const scheme = matchMedia("(prefers-color-scheme: dark)");
  scheme.addEventListener("change", layout);

  return {
    element: canvas,
    /**
     * Shows these workers, grouped by the name that `by` returns for each.
     * @param {Worker[]} workers @param {(worker: Worker) => string} [by]
     */
    show(workers, by) {
      const parts = by ? [...Map.groupBy(workers, by)] : [/** @type {[string, Worker[]]} */ (["", workers])];
      if (by) parts.sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
      shown = parts.flatMap(([, part]) => part);
      groups = parts.map(([name, part]) => [name, part.length]);
      indexes = new Map(shown.map((worker, i) => [worker, i]));
      dirty.clear();
      selected = -1;
      layout();
    },
    /** Redraws only these workers. @param {Worker[]} workers */
    changed(workers) {
      for (const worker of workers) invalidate(indexes.get(worker));
    },
    close() {
      observer.disconnect();
      scheme.removeEventListener("change", layout);
      cancelAnimationFrame(frame);
    },
  };
}
