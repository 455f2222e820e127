// Which workers, in what state, why do jobs wait, and what is blocked? Orders for all workers that are shown.
import { buttons } from "../actions.js";
import { h, refill, say } from "../dom.js";
import { fleet } from "../fleet.js";
import {
  address,
  age,
  brief,
  labelled,
  number,
  plural,
  poolId,
  shortName,
  since,
  span,
  words,
  workerId,
} from "../format.js";
import { grid } from "../grid.js";
import { list } from "../list.js";
import { around } from "../orders.js";
import { glyph, kind, STATES } from "../states.js";
import { state } from "../store.js";
import { by, MAKE_WAY, NEXT, rests, whyWorker } from "../why.js";
import { filters } from "./filters.js";
import { queue } from "./queue.js";

/** @typedef {import("../types.d.ts").Worker} Worker */

/** An order can be given to so many workers at once. */
const AT_ONCE = 200;
/** How often the table follows. */
const TABLE_MS = 900;

/** What there is to say of a worker in a row. @param {Worker} worker */
function about({ cordon, lease, run, maintenance, retiredReason }) {
  if (lease && cordon?.actor === MAKE_WAY) return `${lease.jobId}, being preempted ${cordon.reason}`;
  if (lease && cordon) return `${lease.jobId}, then ${NEXT[cordon.then || "READY"]} by ${by(cordon)}`;
  if (lease) return lease.jobId;
  if (cordon) return `${NEXT[cordon.then || "READY"]} by ${by(cordon)}`;
  if (run) return `${words(run.cause)}, attempt ${run.attempt ?? 1}`;
  if (!maintenance) return words(retiredReason);
  return [rests(maintenance), words(maintenance.givenUp)].filter(Boolean).join(", ");
}

/** @param {string} id */
const table = (id) =>
  list({
    label: "Workers",
    href: (/** @type {Worker} */ worker) => address(worker.name),
    empty:
      "No worker matches. Remove a filter, or start an agent that serves this pool: remuda agent --config agent.toml",
    columns: [
      ["Worker", "c-name"],
      ["State", "c-state"],
      ["For", "c-for"],
      ["About", "c-about"],
      ["Uses", "c-uses num"],
      ["Labels", "c-labels dim"],
    ],
    row: (worker) => [
      id === "-" ? shortName(worker.name) : workerId(worker.name),
      [glyph(kind(worker)), STATES[kind(worker)].word],
      since(worker.since, brief),
      about(worker),
      number(worker.uses),
      labelled(worker.labels),
    ],
  });

/** @param {string} id @returns {import("../types.d.ts").Page} */
function missing(id) {
  const back = h("p", {}, h("a", { href: "#/" }, "All pools"));
  const element = h("section", { class: "blank" }, h("h1", {}, `There is no pool ${id}`), back);
  const changed = () => {
    if (state.pools.has(`pools/${id}`)) element.dispatchEvent(new Event("again", { bubbles: true }));
  };
  return { title: "Not found", element, changed };
}

/** The name of the pool, where another can be chosen. @param {string} id */
function title(id) {
  const options = [["-", "All pools"], ...[...state.pools.keys()].map((name) => [poolId(name), poolId(name)])];
  const onchange = () => {
    location.hash = `#/pools/${select.value}`;
  };
  const select = h(
    "select",
    { "aria-label": "Pool", class: "title", onchange },
    options.map(([value, label]) => h("option", { value, selected: value === id }, label)),
  );
  return h(
    "header",
    {},
    h("h1", {}, select),
    h("p", { class: "dim" }, state.pools.get(`pools/${id}`)?.spec?.description),
  );
}

/** The orders for all workers that are shown, with the one that helps them all. @param {Worker[]} shown */
function orders(shown) {
  const [help, ...others] = new Set(shown.map((worker) => whyWorker(worker, {}).verb));
  const whom = shown.length === 1 ? "For this one:" : `For all ${shown.length}:`;
  return [h("span", {}, whom), buttons(shown, () => around(shown), others.length ? undefined : help)];
}

/** The map and the table of workers, and the orders for them. @param {string} id @param {ReturnType<typeof filters>} chosen */
function display(id, chosen) {
  let [all, told] = [0, 0];
  /** @type {Worker[]} */
  let shown = [];
  const reading = h("p", { class: "reading dim", "aria-hidden": "true" });
  const sum = () =>
    `${plural(shown.length, "worker")}${shown.length < all ? ` of ${number(all)}` : ""}, by ${chosen.by()}`;
  const map = grid({
    open: (worker) => {
      location.hash = address(worker.name);
    },
    describe: (worker) => {
      if (!worker) return refill(reading, sum());
      const lasts = ` ${STATES[kind(worker)].word} for ${span(age(worker.since))}`;
      const more = about(worker) ? ` \u2013 ${about(worker)}` : "";
      refill(reading, glyph(kind(worker)), h("b", {}, workerId(worker.name)), lasts, more);
    },
  });
  const [rows, together] = [table(id), h("div", { class: "together" })];
  /** Workers whose rows do not show yet what has changed. @type {Set<Worker>} */
  const late = new Set();
  const follow = () => {
    if (!late.size || performance.now() - told < TABLE_MS) return;
    told = performance.now();
    rows.changed([...late]);
    late.clear();
  };
  return {
    element: h("div", { class: "wide" }, map.element, reading, together, rows.element),
    /** @param {number} total @param {boolean} anew also if they are the same as before */
    show(total, anew) {
      const next = chosen.fitting();
      const same = all === total && next.length === shown.length && next.every((worker, i) => worker === shown[i]);
      if (same && !anew) return;
      [shown, all] = [next, total];
      map.element.hidden = !shown.length;
      map.show(shown, chosen.group());
      rows.show(shown);
      refill(reading, sum());
      const few = chosen.any() && shown.length > 0 && shown.length <= AT_ONCE;
      together.replaceChildren(...(few ? orders(shown) : []));
    },
    /** @param {Worker[]} changed */
    follow(changed) {
      map.changed(changed);
      for (const worker of changed) late.add(worker);
      follow();
    },
    /** Shows what changed since the table last followed, and which orders can be given by now. */
    each() {
      follow();
      if (together.hasChildNodes()) refill(together, orders(shown));
    },
    number: () => shown.length,
    close() {
      map.close();
      rows.close();
    },
  };
}

/** @param {string} id @param {URLSearchParams} query @returns {Promise<import("../types.d.ts").Page>} */
export async function pool(id, query) {
  if (id !== "-" && !state.pools.has(`pools/${id}`)) return missing(id);
  const chosen = filters(id, query, () => {
    show(true);
    say(plural(workers.number(), "worker"));
  });
  const workers = display(id, chosen);
  let moved = true;
  const known = fleet(id, (changed) => {
    if (changed) workers.follow(changed);
    else moved = true;
  });
  const show = (/** @type {boolean} */ anew) => {
    if (moved) chosen.offer(known.all());
    moved = false;
    chosen.tally();
    workers.show(known.all().length, anew);
    element.dispatchEvent(new Event("command", { bubbles: true }));
  };
  const close = () => {
    known.close();
    workers.close();
  };
  /** @type {Awaited<ReturnType<typeof queue>>} */
  let side;
  try {
    [side] = await Promise.all([queue(id), known.first]);
  } catch (problem) {
    close();
    throw problem;
  }
  const element = h(
    "div",
    { class: "pool" },
    title(id),
    chosen.element,
    h("div", { class: "split" }, workers.element, side.element),
  );
  return {
    title: id === "-" ? "Workers" : id,
    element,
    shown: () => show(true),
    each: () => {
      workers.each();
      // What a person is about to press stays where it is.
      if (chosen.any() && workers.element.matches(":hover, :focus-within")) chosen.tally();
      else show(false);
      side.fill();
    },
    command: () => ["remuda worker list", ...chosen.flags()].join(" "),
    close: () => {
      close();
      side.close();
    },
  };
}
