// The search dialog, which finds jobs, workers, hosts and pools by name.
import { openDialog } from "./actions.js";
import { h } from "./dom.js";
import { hostOf, hostUrl, isOnHost, poolId, resourceUrl, shortName } from "./format.js";
import { jobStatus, jobUrl, listEndedJobs, listInAllPools, waiterAsJob } from "./jobs.js";
import { glyph, STATES, workerState } from "./states.js";
import { state } from "./store.js";

/** The maximum number of results. The user can type more to narrow the search. */
const MAX_RESULTS = 12;
/** The worker fields that the search needs. */
const FIELDS = "name,state,labels,executionEndpoint,lease.jobId,lease.epoch";
/** The number of recently ended jobs to search. */
const MAX_ENDED_JOBS = 1000;

/** @typedef {{href: string, what: import("./types.d.ts").State, name: string, about: string}} Hit */

/**
 * Returns the pools, jobs, hosts and workers whose names contain `text`.
 * @param {string} text @param {import("./types.d.ts").Worker[]} workers @param {import("./types.d.ts").Waiter[]} waiters
 * @param {import("./types.d.ts").Job[]} ended jobs that have ended
 */
export function search(text, workers, waiters, ended = []) {
  /** @type {Hit[]} */
  const hits = [];
  const add = (/** @type {Hit} */ hit) => hits.length < MAX_RESULTS && hits.push(hit);
  for (const { name } of state.pools.values()) {
    if (poolId(name).includes(text)) {
      add({ href: resourceUrl(name), what: "AVAILABLE", name: poolId(name), about: "pool" });
    }
  }
  for (const waiter of waiters) {
    const { jobId, pool, place } = waiter;
    const about = `waits in ${poolId(pool)}, place ${place}`;
    if (jobId.toLowerCase().includes(text)) {
      add({ href: jobUrl(waiterAsJob(waiter)), what: "READY", name: jobId, about });
    }
  }
  for (const host of new Set(workers.filter((worker) => isOnHost(worker, text)).map(hostOf))) {
    if (host) add({ href: hostUrl(host), what: "AVAILABLE", name: host, about: "host" });
  }
  for (const worker of workers) {
    const [href, name] = [resourceUrl(worker.name), shortName(worker.name)];
    const job = worker.lease?.jobId ?? "";
    const page = jobUrl({ worker: worker.name, epoch: worker.lease?.epoch ?? "" });
    if (job.toLowerCase().includes(text)) add({ href: page, what: "BUSY", name: job, about: `on ${name}` });
    else if (name.includes(text)) {
      add({ href, what: workerState(worker), name, about: STATES[workerState(worker)].word });
    }
  }
  for (const job of ended.filter(({ jobId }) => jobId.toLowerCase().includes(text))) {
    const about = `${jobStatus(job).slice(1).join("")} on ${shortName(job.worker)}`;
    add({ href: jobUrl(job), what: "RETIRED", name: job.jobId, about });
  }
  return hits;
}

/** Opens the search dialog. */
export function openFinder() {
  const results = h("ul", { id: "found", role: "listbox", "aria-label": "Found" });
  let [hits, selected] = [/** @type {Hit[]} */ ([]), 0];
  let [workers, waiters, ended, loaded] = [[], [], [], false];
  const input = h("input", {
    type: "text",
    role: "combobox",
    "aria-expanded": "true",
    "aria-controls": "found",
    "aria-label": "Find a worker, job, host or pool",
    placeholder: "Part of a name",
    autocomplete: "off",
    spellcheck: "false",
  });
  const draw = () => {
    const options = hits.map(({ href, what, name, about }, i) => {
      const link = h("a", { href, tabindex: "-1" }, glyph(what), h("b", {}, name), h("span", { class: "dim" }, about));
      return h("li", { role: "option", id: `hit${i}`, "aria-selected": String(i === selected) }, link);
    });
    const none = !input.value ? "Part of a name is enough." : loaded ? "Nothing has this name." : "Looking…";
    results.replaceChildren(...(options.length ? options : [h("li", { class: "nothing" }, none)]));
    input.setAttribute("aria-activedescendant", hits.length ? `hit${selected}` : "");
  };
  const show = () => {
    const text = input.value.trim().toLowerCase();
    hits = text ? search(text, workers, waiters, ended) : [];
    selected = 0;
    draw();
  };
  input.addEventListener("input", show);
  input.addEventListener("keydown", (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const hit = hits[selected];
    if (step) {
      event.preventDefault();
      selected = (selected + step + hits.length) % Math.max(1, hits.length);
      draw();
    } else if (event.key === "Enter" && hit) {
      // Closing the dialog returns the focus to the button that opened it, which this key would then press.
      event.preventDefault();
      location.hash = hit.href;
      dialog.close();
    }
  });
  const dialog = openDialog({ class: "finder", "aria-label": "Find" }, input, results);
  dialog.addEventListener("click", (event) => {
    if (event.target instanceof Element && event.target.closest("a")) dialog.close();
  });
  draw();
  const all = listInAllPools("WorkerService/ListWorkers", "parent", { readMask: FIELDS }, "workers");
  Promise.all([
    all,
    listInAllPools("PoolService/ListWaiters", "pool", {}, "waiters"),
    listEndedJobs({}, MAX_ENDED_JOBS),
  ]).then((found) => {
    [workers, waiters, ended] = /** @type {any} */ (found);
  }, () => {}).finally(() => {
    loaded = true;
    show();
  });
}
