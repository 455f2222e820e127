// A virtualized table, which renders only the visible rows. It reports the total row count to screen readers.
import { h, refill } from "./dom.js";

/** The number of extra rows to render above and below the visible ones. */
const OVERSCAN_ROWS = 8;
/** The height in pixels of a two-line row on narrow screens; see `pages.css`. */
const NARROW_ROW_HEIGHT = 50;

/**
 * @template Item
 * @typedef {object} ListOptions
 * @property {string} label
 * @property {[string, string][]} columns the title and CSS class of each column
 * @property {(item: Item) => import("./types.d.ts").Child[]} row returns the contents of a row's cells
 * @property {(item: Item) => string | null} [href] returns the URL that a row links to
 * @property {number} [link] the index of the cell that contains the link, which covers the whole row
 * @property {number} [line] the row height in pixels
 * @property {string} [empty] the text to show if there are no items
 */

/** @template Item @param {ListOptions<Item>} options */
export function list({ columns, row, href, link = 0, line = 30, label, empty = "Nothing matches." }) {
  const narrow = matchMedia("(max-width: 720px)");
  let height = line;
  const head = columns.map(([title, name]) => h("span", { class: name, role: "columnheader" }, title));
  const body = h("div", { class: "rows", role: "rowgroup" });
  const scroller = h(
    "div",
    { class: "scroller", tabindex: "0", role: "table", "aria-label": label },
    h("div", { class: "tr head", role: "row" }, head),
    body,
  );
  let [items, drawn] = [/** @type {Item[]} */ ([]), /** @type {Item[]} */ ([])];
  let [first, last] = [-1, -1];

  /** @param {Item} item @param {number} i */
  const renderRow = (item, i) => {
    const to = href?.(item);
    const cells = row(item).map((cell, c) =>
      h("span", { class: columns[c]?.[1], role: "cell" }, c === link && to ? h("a", { href: to }, cell) : cell)
    );
    const css = { top: `${i * height}px`, height: `${height}px` };
    return h("div", { class: "tr", role: "row", "aria-rowindex": i + 2, css }, cells);
  };
  const paint = (force = false) => {
    const from = Math.max(0, Math.floor(scroller.scrollTop / height) - OVERSCAN_ROWS);
    const to = Math.min(items.length, Math.ceil((scroller.scrollTop + scroller.clientHeight) / height) + OVERSCAN_ROWS);
    const same = from === first && to === last;
    if (!force && same) return;
    [first, last] = [from, to];
    drawn = items.slice(from, to);
    const rows = items.length
      ? drawn.map((item, i) => renderRow(item, from + i))
      : [h("p", { class: "nothing", role: "row" }, h("span", { role: "cell" }, empty))];
    if (same) return refill(body, rows);
    const active = document.activeElement;
    const focused = active && body.contains(active) && active.closest(".tr")?.getAttribute("aria-rowindex");
    body.replaceChildren(...rows);
    const refocus = focused ? body.querySelector(`[aria-rowindex="${focused}"] a`) : null;
    if (refocus instanceof HTMLElement) refocus.focus({ preventScroll: true });
  };
  const measure = () => {
    height = narrow.matches ? NARROW_ROW_HEIGHT : line;
    body.style.height = items.length ? `${items.length * height}px` : "auto";
    paint(true);
  };
  scroller.addEventListener("scroll", () => paint(), { passive: true });
  const observer = new ResizeObserver(() => requestAnimationFrame(measure));
  observer.observe(scroller);

  return {
    element: scroller,
    /** @param {Item[]} next */
    show(next, { end = false } = {}) {
      items = next;
      scroller.setAttribute("aria-rowcount", String(items.length + 1));
      measure();
      if (!end) return;
      scroller.scrollTop = scroller.scrollHeight;
      paint();
    },
    /** Shows a list that has gained items at the front, and keeps the same rows in view. @param {Item[]} next */
    extend(next) {
      const more = next.length - items.length;
      const at = scroller.scrollTop;
      items = next;
      measure();
      scroller.scrollTop = at + more * height;
      paint();
    },
    /** Redraws the table if any of these items is currently rendered. @param {Item[]} some */
    changed(some) {
      const set = new Set(some);
      if (drawn.some((item) => set.has(item))) paint(true);
    },
    /** Returns the first visible item. */
    top: () => items[Math.ceil(scroller.scrollTop / height)],
    atEnd: () => scroller.scrollHeight - scroller.scrollTop - scroller.clientHeight < height * 2,
    atTop: () => scroller.scrollTop < height * OVERSCAN_ROWS,
    close: () => observer.disconnect(),
  };
}
