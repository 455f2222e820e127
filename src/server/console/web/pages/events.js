// The events page, which follows events live. Routine events can be hidden, and the URL records the scroll position so
// that it can be shared.
import { h } from "../dom.js";
import {
  age,
  capitalize,
  DAY,
  formatDuration,
  formatEnum,
  formatResult,
  number,
  plural,
  poolId,
  resourceUrl,
  seconds,
  shortName,
  timestampWithTime,
} from "../format.js";
import { list } from "../list.js";
import { subscribe } from "../live.js";
import { glyph, stateOf } from "../states.js";
import { state, throttle } from "../store.js";
import { timeline } from "../timeline.js";
import { formatReason } from "../why.js";

/** @typedef {import("../types.d.ts").Event} Event */
/** @typedef {Event & {times: number}} Line an event, or several that differ only in their worker */

/** The delay before updating the URL. Browsers limit how often it can change. */
const URL_DELAY_MS = 200;
/** The minimum interval between reloads when there are more events than the stream can send. */
const RELOAD_INTERVAL_MS = 1000;

/** Clearer titles for some event kinds. `remuda events` prints the original names. @type {Record<string, string>} */
const EVENT_TITLES = {
  WORKER_MAINTAINED: "Taken out of service",
  WORKER_WITHHELD: "Stays cordoned",
  WORKER_DECLARED: "Reported by its job",
  WORKER_FENCED: "Quarantined",
  JOB_KEY_FENCED: "Job key blocked",
  JOB_KEY_UNFENCED: "Job key unblocked",
  HOLDER_STOPPED: "Stop confirmed",
  WAITER_QUEUED: "Job waits",
  WAITER_ENDED: "Wait ended",
};
/** @param {Event} event */
const title = ({ kind }) => EVENT_TITLES[kind] ?? capitalize(formatEnum(kind));

/** Merges consecutive events that differ only in their worker into one line. @param {Event[]} events */
function groupEvents(events) {
  /** @type {Line[]} */
  const lines = [];
  for (const event of events) {
    const last = lines.at(-1);
    const same = last?.worker && event.worker && last.kind === event.kind && last.pool === event.pool &&
      last.detail === event.detail && last.cause === event.cause && last.at === event.at && last.jobId === event.jobId;
    if (last && same) last.times++;
    else lines.push({ ...event, times: 1 });
  }
  return lines;
}

/** Returns the text for the About column: the cause, job, actor and detail. @param {Event} event */
function describeEvent({ kind, cause = "", jobId, actor, detail = "" }) {
  const why = cause === "RETURNED" || detail.startsWith(cause) ? "" : formatEnum(cause);
  return [why, jobId, actor ? `by ${actor}` : "", formatDetail(kind, detail)].filter(Boolean).join(", ");
}

/**
 * Formats the detail of an event. Text that a user wrote is left unchanged.
 * @param {string} kind @param {string} detail
 */
function formatDetail(kind, detail) {
  if (kind === "RETURN_ENDED") return formatResult(detail);
  if (kind === "RUN_FAILED" || kind === "WORKER_FAILED") {
    const [verdict = "", ...more] = detail.split("; ");
    const [name = "", ...subject] = verdict.split(" ");
    return [formatReason(name, subject.join(" ")), ...more].join("; ");
  }
  // Each failure ends in `@` and the number of its return, which is not shown.
  if (kind === "WORKER_FLAPPING") {
    return detail.split(" ").map((failure) => formatResult(failure.replace(/@.*/, ""))).join(", ");
  }
  return detail === "CLEAN" || kind.startsWith("WAITER_") ? "" : detail;
}

/** Returns the URL that a line links to, or null. @param {Line} line */
function target({ times, pool, to, returnName, worker }) {
  if (times > 1 && pool) return `${resourceUrl(pool)}?state=${stateOf(to).toLowerCase()}`;
  const name = returnName || worker || pool;
  return name ? resourceUrl(name) : null;
}

const table = () =>
  list({
    label: "Events",
    line: 28,
    link: 2,
    empty: "No event matches.",
    href: target,
    columns: [
      ["Time", "c-time num"],
      ["Event", "c-event"],
      ["Worker or pool", "c-name"],
      ["About", "c-about"],
      ["State lasted", "c-for num dim"],
      ["Revision", "c-revision num dim"],
    ],
    row: (/** @type {Line} */ event) => {
      const { at, to, from, times, pool = "", worker, elapsed, revision } = event;
      return [
        timestampWithTime(at),
        [to && to !== from ? glyph(stateOf(to)) : h("span", { class: "glyph" }), title(event)],
        times > 1 ? `${times} of ${poolId(pool)}` : worker ? shortName(worker) : poolId(pool) || "cluster",
        describeEvent(event),
        elapsed ? formatDuration(seconds(elapsed)) : "",
        number(revision),
      ];
    },
  });

/**
 * Creates the filter controls above the list.
 * @param {{pool: string, routine: boolean, text: string}} filter @param {(needsReload: boolean) => void} changed
 */
function filters(filter, changed) {
  const input = h("input", {
    type: "search",
    value: filter.text,
    placeholder: "Worker, job, person or event",
    "aria-label": "Filter events",
    "data-filter": true,
    autocomplete: "off",
    spellcheck: "false",
    oninput: () => {
      filter.text = input.value.trim();
      changed(false);
    },
  });
  const onchange = () => {
    [filter.pool, filter.routine] = [select.value, routine.checked];
    changed(true);
  };
  const ids = [...state.pools.keys()].map(poolId);
  const select = h(
    "select",
    { "aria-label": "Pool", onchange },
    h("option", { value: "" }, "All pools"),
    ids.map((id) => h("option", { value: id, selected: id === filter.pool }, id)),
  );
  const routine = h("input", { type: "checkbox", checked: filter.routine, onchange });
  const tick = h("label", { class: "tick" }, routine, "Routine leases and returns too");
  return h("div", { class: "filters" }, input, select, tick);
}

/** @param {URLSearchParams} query @returns {Promise<import("../types.d.ts").Page>} */
export async function events(query) {
  const filter = { pool: query.get("pool") ?? "", routine: query.has("all"), text: query.get("find") ?? "" };
  const from = Number(query.get("from") ?? 0);
  /** Whether the list has stopped following new events, whether events were missed, and the timer for `updateUrl`. */
  let [paused, missed, urlTimer] = [from > 0, false, 0];
  subscribe([], filter.routine);
  let feed = timeline(filter);
  await (paused ? feed.begin(from) : feed.latest());

  const matches = (/** @type {Event} */ event) => {
    const { kind, worker, jobId, actor, detail } = event;
    const all = [kind, title(event), worker, jobId, actor, detail, describeEvent(event)].join(" ").toLowerCase();
    return all.includes(filter.text.toLowerCase());
  };
  const rows = table();
  const summary = h("span", {});
  const onclick = () => loadOlder().catch(() => {});
  const earlier = h("button", { type: "button", class: "quiet", onclick }, "Look further back");
  let shown = 0;
  const show = (before = false) => {
    const events = feed.events().filter(matches);
    shown = events.length;
    rows.element.classList.toggle("dated", age(events[0]?.at) >= DAY);
    if (before) rows.extend(groupEvents(events));
    else rows.show(groupEvents(events), { end: !paused });
    updateSummary();
  };
  const updateSummary = () => {
    const routine = feed.leftOut() ? `, ${number(feed.leftOut())} routine ones left out` : "";
    const follows = paused ? ", held where you are: scroll to the end to follow" : ", following";
    summary.textContent = `${plural(shown, "event")}${routine}${follows}. `;
    earlier.hidden = !feed.more();
    // Debounce, because browsers limit how often the URL can change.
    clearTimeout(urlTimer);
    urlTimer = setTimeout(updateUrl, URL_DELAY_MS);
  };
  /**
   * Stores the filters in the URL, along with the first visible revision if the list is paused. The view can then be
   * shared or bookmarked.
   */
  const updateUrl = () => {
    const params = new URLSearchParams();
    if (filter.pool) params.set("pool", filter.pool);
    if (filter.text) params.set("find", filter.text);
    if (filter.routine) params.set("all", "");
    const top = paused ? rows.top()?.revision : "";
    if (top) params.set("from", top);
    if (element.isConnected) history.replaceState(history.state, "", `#/events${params.size ? `?${params}` : ""}`);
    element.dispatchEvent(new Event("command", { bubbles: true }));
  };
  const loadOlder = async () => {
    await feed.older();
    show(true);
  };
  /** Loads the latest events for the current filters, and follows new ones. */
  const reload = async () => {
    subscribe([], filter.routine);
    const next = timeline(filter);
    await next.latest();
    [feed, paused, missed] = [next, false, false];
    show();
  };
  const reloadSoon = throttle(reload, RELOAD_INTERVAL_MS);
  const scrolled = async () => {
    if (rows.atEnd() && missed) return await reload();
    if (rows.atEnd() && !feed.follows()) {
      await feed.newer();
      show(false);
    } else if (rows.atTop() && feed.more() && !rows.atEnd()) await loadOlder();
    const follows = rows.atEnd() && feed.follows();
    if (paused !== follows) return;
    paused = !follows;
    updateSummary();
  };
  rows.element.addEventListener("scroll", () => void scrolled().catch(() => {}), { passive: true });
  const element = h(
    "div",
    { class: "events" },
    h("header", {}, h("h1", {}, "Events"), h("p", { class: "dim reading" }, summary, earlier)),
    filters(filter, (needsReload) => needsReload ? void reload().catch(() => {}) : show()),
    rows.element,
  );
  return {
    title: "Events",
    element,
    shown: () => show(),
    changed: (update) => {
      if (update.resync || update.more) missed = true;
      if (missed && !paused) reloadSoon();
      else if (feed.take(update)) show();
    },
    command: () => {
      const first = feed.events()[0];
      const since = paused && first ? `--since ${first.revision}` : "--follow";
      return ["remuda events", since, filter.pool ? `--pool ${filter.pool}` : ""].filter(Boolean).join(" ");
    },
    close: () => {
      clearTimeout(urlTimer);
      rows.close();
    },
  };
}
