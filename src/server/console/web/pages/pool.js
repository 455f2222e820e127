// The pool page, which shows a pool's metrics, its workers, its queue and its blocked job keys, and offers bulk actions
// on the filtered workers.
import { actionButtons, formatHost } from "../actions.js";
import { announce, h, refill } from "../dom.js";
import { watchWorkers } from "../fleet.js";
import {
  age,
  formatBriefDuration,
  formatDuration,
  formatEnum,
  formatLabels,
  number,
  plural,
  poolId,
  resourceUrl,
  shortName,
  since,
  workerId,
} from "../format.js";
import { grid } from "../grid.js";
import { list } from "../list.js";
import { poolContextFor } from "../orders.js";
import { glyph, STATES, workerState } from "../states.js";
import { poll, state } from "../store.js";
import { describeHandover, describeMaintenance, explainWorker, formatActor, NEXT, PREEMPTION_ACTOR } from "../why.js";
import { filters } from "./filters.js";
import { queue } from "./queue.js";
import { poolStats } from "./stats.js";

/** @typedef {import("../types.d.ts").Worker} Worker */

/** The maximum number of workers for a bulk action by name. */
const MAX_BULK_WORKERS = 200;
/** The minimum interval between redraws of changed table rows. */
const TABLE_REFRESH_MS = 900;
/** The interval between reads of the pool's metrics. */
const STATS_POLL_MS = 3000;

/** Returns the text for a worker's About column. @param {Worker} worker */
function describeWorker({ cordon, lease, run, handover, maintenance, retiredReason }) {
  if (lease && cordon?.actor === PREEMPTION_ACTOR) return `${lease.jobId}, being preempted ${cordon.reason}`;
  if (lease && cordon) return `${lease.jobId}, then ${NEXT[cordon.then || "READY"]} by ${formatActor(cordon)}`;
  if (lease) return lease.jobId;
  if (run && handover) return describeHandover(handover);
  if (cordon) return `${NEXT[cordon.then || "READY"]} by ${formatActor(cordon)}`;
  if (run) return `${formatEnum(run.cause)}, attempt ${run.attempt ?? 1}`;
  if (!maintenance) return formatEnum(retiredReason);
  return [describeMaintenance(maintenance), formatEnum(maintenance.givenUp)].filter(Boolean).join(", ");
}

/** @param {string} id */
const table = (id) =>
  list({
    label: "Workers",
    href: (/** @type {Worker} */ worker) => resourceUrl(worker.name),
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
      [glyph(workerState(worker)), STATES[workerState(worker)].word],
      since(worker.since, formatBriefDuration),
      describeWorker(worker),
      number(worker.uses),
      formatLabels(worker.labels),
    ],
  });

/** @param {string} id @returns {import("../types.d.ts").Page} */
function notFoundPage(id) {
  const back = h("p", {}, h("a", { href: "#/" }, "All pools"));
  const element = h("section", { class: "blank" }, h("h1", {}, `There is no pool ${id}`), back);
  const changed = () => {
    if (state.pools.has(`pools/${id}`)) element.dispatchEvent(new Event("again", { bubbles: true }));
  };
  return { title: "Not found", element, changed };
}

/** Renders the page's title as a drop-down list of pools. @param {string} id */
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

/**
 * Renders the action buttons for all displayed workers. An action is highlighted if it is recommended for all of them.
 * @param {Worker[]} shown @param {import("../types.d.ts").HostSelection} [host] set if only a host filters them
 */
function bulkActions(shown, host) {
  const [recommended, ...others] = new Set(shown.map((worker) => explainWorker(worker, {}).verb));
  const label = host ? formatHost(host) : shown.length === 1 ? "this one" : `all ${shown.length}`;
  return [
    h("span", {}, `For ${label}:`),
    actionButtons(shown, () => poolContextFor(shown), others.length ? undefined : recommended, host),
  ];
}

/**
 * Creates the grid and the table of workers, with the bulk actions.
 * @param {string} id @param {ReturnType<typeof filters>} filter
 */
function workerViews(id, filter) {
  let [all, lastRefreshAt] = [0, 0];
  /** @type {Worker[]} */
  let shown = [];
  const reading = h("p", { class: "reading dim", "aria-hidden": "true" });
  const summary = () =>
    `${plural(shown.length, "worker")}${shown.length < all ? ` of ${number(all)}` : ""}, by ${filter.by()}`;
  const map = grid({
    open: (worker) => {
      location.hash = resourceUrl(worker.name);
    },
    describe: (worker) => {
      if (!worker) return refill(reading, summary());
      const lasts = ` ${STATES[workerState(worker)].word} for ${formatDuration(age(worker.since))}`;
      const more = describeWorker(worker) ? ` \u2013 ${describeWorker(worker)}` : "";
      refill(reading, glyph(workerState(worker)), h("b", {}, workerId(worker.name)), lasts, more);
    },
  });
  const [rows, bulkActionBar] = [table(id), h("div", { class: "together" })];
  /** The workers that have changed since the table was last redrawn. @type {Set<Worker>} */
  const dirty = new Set();
  const refreshTable = () => {
    if (!dirty.size || performance.now() - lastRefreshAt < TABLE_REFRESH_MS) return;
    lastRefreshAt = performance.now();
    rows.changed([...dirty]);
    dirty.clear();
  };
  return {
    element: h("div", { class: "wide" }, map.element, reading, bulkActionBar, rows.element),
    /** @param {number} total @param {boolean} force whether to redraw even if the same workers match */
    show(total, force) {
      const next = filter.fitting();
      const same = all === total && next.length === shown.length && next.every((worker, i) => worker === shown[i]);
      if (same && !force) return;
      [shown, all] = [next, total];
      map.element.hidden = !shown.length;
      map.show(shown, filter.group());
      rows.show(shown);
      refill(reading, summary());
      const few = filter.any() && shown.length > 0 && (shown.length <= MAX_BULK_WORKERS || filter.host());
      bulkActionBar.replaceChildren(...(few ? bulkActions(shown, filter.host()) : []));
    },
    /** @param {Worker[]} changed */
    follow(changed) {
      map.changed(changed);
      for (const worker of changed) dirty.add(worker);
      refreshTable();
    },
    /** Redraws the changed rows, and updates which actions are enabled. Called every second. */
    each() {
      refreshTable();
      if (bulkActionBar.hasChildNodes()) refill(bulkActionBar, bulkActions(shown, filter.host()));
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
  if (id !== "-" && !state.pools.has(`pools/${id}`)) return notFoundPage(id);
  const filter = filters(id, query, () => {
    show(true);
    announce(plural(workers.number(), "worker"));
  });
  const workers = workerViews(id, filter);
  let membershipChanged = true;
  const watcher = watchWorkers(id, (changed) => {
    if (changed) workers.follow(changed);
    else membershipChanged = true;
  });
  const show = (/** @type {boolean} */ force) => {
    if (membershipChanged) filter.offer(watcher.all());
    membershipChanged = false;
    filter.tally();
    workers.show(watcher.all().length, force);
    element.dispatchEvent(new Event("command", { bubbles: true }));
  };
  const stats = id === "-" ? null : poolStats(id);
  const stopStats = stats && poll(stats.read, STATS_POLL_MS);
  const close = () => {
    stopStats?.();
    watcher.close();
    workers.close();
  };
  /** @type {Awaited<ReturnType<typeof queue>>} */
  let sidebar;
  try {
    // The page is usable without the metrics, and the next poll tries again.
    [sidebar] = await Promise.all([queue(id), watcher.first, stats?.read().catch(() => {})]);
  } catch (error) {
    close();
    throw error;
  }
  const element = h(
    "div",
    { class: "pool" },
    title(id),
    stats?.element,
    filter.element,
    h("div", { class: "split" }, workers.element, sidebar.element),
  );
  return {
    title: id === "-" ? "Workers" : id,
    element,
    shown: () => show(true),
    each: () => {
      workers.each();
      // Do not filter again while the list has the pointer or focus, so that nothing moves just before a click.
      if (filter.any() && workers.element.matches(":hover, :focus-within")) filter.tally();
      else show(false);
      sidebar.fill();
    },
    command: () => ["remuda worker list", ...filter.flags()].join(" "),
    close: () => {
      close();
      sidebar.close();
    },
  };
}
