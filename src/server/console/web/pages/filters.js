// The controls that filter workers by state or text, and group them. Their values are stored in the URL, so that every
// view can be shared.
import { h, refill } from "../dom.js";
import { hostOf, isOnHost, number, poolId, shortName } from "../format.js";
import { quote } from "../orders.js";
import { selector } from "../selector.js";
import { countByState, glyph, ORDER, STATES, workerState } from "../states.js";

/**
 * @typedef {import("../types.d.ts").Worker} Worker
 * @typedef {import("../types.d.ts").State} State
 * @typedef {(worker: Worker) => string} Group
 */

/** The number of workers to sample for label keys. */
const LABEL_SAMPLE_SIZE = 300;

/**
 * Returns the `host` label that `text` names as `NAME` or `host=NAME`, or undefined if no worker has that label.
 * @param {string} text @param {Worker[]} all
 */
function namedHost(text, all) {
  const name = text.replace(/^host\s*==?\s*/, "");
  return name && all.some((worker) => hostOf(worker) === name) ? name : undefined;
}

/**
 * Returns the available groupings: by host, by pool if `pools` is true, and by each label in which the workers differ.
 * @param {Worker[]} all @param {boolean} pools
 */
function groupings(all, pools) {
  const labels = new Set(all.slice(0, LABEL_SAMPLE_SIZE).flatMap((worker) => Object.keys(worker.labels ?? {})));
  const differ = [...labels].filter((key) => all.some((worker) => worker.labels?.[key] !== all[0]?.labels?.[key]));
  /** @type {Map<string, Group>} */
  const groups = new Map([["host", (worker) => hostOf(worker) || "none"]]);
  if (pools) groups.set("pool", (worker) => poolId(worker.name));
  for (const key of differ) groups.set(key, (worker) => worker.labels?.[key] ?? "none");
  return groups;
}

/**
 * Returns true if `text` is part of a name rather than a label selector, because it contains no selector syntax and is
 * not a label key.
 * @param {string} text @param {Worker[]} all
 */
const isName = (text, all) =>
  /^[\w./:[\]-]+$/.test(text) &&
  !all.slice(0, LABEL_SAMPLE_SIZE).some(({ labels }) => Object.hasOwn(labels ?? {}, text));

/**
 * Returns a predicate for workers whose name or job ID contains `text`.
 * @param {string} text @returns {(worker: Worker) => boolean}
 */
const matchesName = (text) => ({ name, lease }) =>
  shortName(name).includes(text) || Boolean(lease?.jobId.includes(text));

/** @param {string} text @param {Worker[]} all @returns {(worker: Worker) => boolean} */
function textFilter(text, all) {
  if (!text) return () => true;
  const host = namedHost(text, all);
  if (host) return (worker) => hostOf(worker) === host;
  if (isName(text, all)) {
    const matches = matchesName(text);
    return (worker) => matches(worker) || worker.agent?.includes(text) || isOnHost(worker, text.toLowerCase());
  }
  const matches = selector(text);
  return (worker) => matches(worker.labels);
}

/**
 * Creates the filter controls above a list of workers. `changed` is called when the user changes them.
 * @param {string} id the pool's ID, or `-` for all pools
 * @param {URLSearchParams} query @param {() => void} changed
 */
export function filters(id, query, changed) {
  const states = (query.get("state") ?? "").toUpperCase().split(",").filter((state) => state in STATES);
  const chosen = new Set(/** @type {State[]} */ (states));
  let [text, by] = [query.get("labels") ?? "", query.get("by") ?? ""];
  /** @type {Map<string, Group>} */
  let groups = new Map();
  /** @type {Worker[]} */
  let all = [];

  /** Stores the filters in the URL and calls `changed`. */
  const change = () => {
    const params = new URLSearchParams();
    if (chosen.size) params.set("state", [...chosen].join(",").toLowerCase());
    if (text) params.set("labels", text);
    if (by) params.set("by", by);
    history.replaceState(history.state, "", `#/pools/${id}${params.size ? `?${params}` : ""}`);
    changed();
  };
  const onClick = (/** @type {Event} */ event) => {
    const state = /** @type {State} */ (/** @type {HTMLElement} */ (event.currentTarget).dataset.state);
    if (!chosen.delete(state)) chosen.add(state);
    change();
  };
  const tallies = h("div", { class: "tallies", role: "group", "aria-label": "Filter by state" });
  const input = h("input", {
    type: "search",
    value: text,
    placeholder: "Name, job, host, or labels such as zone=eu1-a",
    "aria-label": "Filter workers",
    "data-filter": true,
    autocomplete: "off",
    spellcheck: "false",
    oninput: () => {
      text = input.value.trim();
      change();
    },
  });
  const grouping = h("select", {
    "aria-label": "Group by",
    onchange: () => {
      by = grouping.value;
      change();
    },
  });
  const button = (/** @type {State} */ state, /** @type {number} */ n) => {
    const attributes = {
      "data-state": state,
      "aria-pressed": String(chosen.has(state)),
      hidden: !n && !chosen.has(state),
    };
    const props = { type: "button", class: "tally", onclick: onClick, ...attributes };
    return h("button", props, glyph(state), h("b", {}, number(n)), STATES[state].word);
  };

  return {
    element: h("div", { class: "filters" }, tallies, input, grouping),
    /** Sets the workers to filter, and updates the available groupings. @param {Worker[]} workers */
    offer(workers) {
      all = workers;
      groups = groupings(all, id === "-");
      const options = [["", "Not grouped"], ...[...groups.keys()].map((key) => [key, `By ${key}`])];
      refill(grouping, options.map(([value, label]) => h("option", { value, selected: value === by }, label)));
    },
    /** Updates the counts on the state buttons. */
    tally() {
      const counts = countByState(all);
      refill(tallies, ORDER.map((state) => button(state, counts[state])));
    },
    /** Returns the workers that match the filters. */
    fitting() {
      const matches = textFilter(text, all);
      return all.filter((worker) => (!chosen.size || chosen.has(workerState(worker))) && matches(worker));
    },
    /** Returns the host that the text filter names, unless a filter by state may hide some of its workers. */
    host() {
      const name = namedHost(text, all);
      return name && !chosen.size ? { name, pool: id === "-" ? undefined : id } : undefined;
    },
    any: () => chosen.size > 0 || text !== "",
    /** Returns the name of the current grouping. `group` returns its function. */
    by: () => by || "name",
    group: () => groups.get(by),
    /** Returns the arguments that make `remuda worker list` apply the same filters. */
    flags() {
      const flags = id === "-" ? [] : [`--pool ${id}`];
      if (chosen.size) flags.push(`--state ${[...chosen].join(",").toLowerCase()}`);
      const host = namedHost(text, all);
      if (host) flags.push(`--host ${quote(host)}`);
      else if (text && !isName(text, all)) flags.push(`--selector ${quote(text)}`);
      // The command's output has no hosts, so grep is equivalent only if all matches are by name or job.
      else if (text && this.fitting().every(matchesName(text))) flags.push(`| grep -F -e ${quote(text)}`);
      return flags;
    },
  };
}
