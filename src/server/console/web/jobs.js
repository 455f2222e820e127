// Jobs that wait, run and have ended, in one form; where their pages are; and the dialog that stops one.
import { copyable, openDialog } from "./actions.js";
import { ApiError, call, list, STALE } from "./api.js";
import { announce, h, refill } from "./dom.js";
import { hostOf, poolId, workerId } from "./format.js";
import { quote } from "./orders.js";
import { glyph } from "./states.js";
import { readOnlyReason, staleness, state } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Job} Job
 * @typedef {import("./types.d.ts").Waiter} Waiter
 * @typedef {import("./types.d.ts").Worker} Worker
 */

/** What is looked at of the workers that have a job. */
const FIELDS =
  "name,labels,agent,executionEndpoint,lease.jobId,lease.epoch,lease.grantedAt,lease.holder,lease.jobLabels";
/** Each state with the shape of a worker's that is like it. @type {Record<string, [string, import("./types.d.ts").State]>} */
const STATES = {
  STATE_WAITING: ["waiting", "READY"],
  STATE_RUNNING: ["running", "BUSY"],
  STATE_SUCCEEDED: ["succeeded", "AVAILABLE"],
  STATE_FAILED: ["failed", "LOST"],
  STATE_STOPPED: ["stopped", "RETIRED"],
  STATE_LOST: ["lost", "MAINTENANCE"],
  STATE_EXPIRED: ["expired", "MAINTENANCE"],
};

/** @param {Job} job */
export const isLive = (job) => ["STATE_WAITING", "STATE_RUNNING"].includes(job.state);
/** How it stands, with its shape. @param {Job} job */
export function jobStatus({ state, exitCode }) {
  const [word, shape] = STATES[state] ?? ["unknown", "RETIRED"];
  return [glyph(shape), word, state === "STATE_FAILED" && exitCode !== undefined ? ` (${exitCode})` : ""];
}
/** Whose job of a CI system it is: most of them are called `build` or `test`. @param {Job} job */
export const origin = ({ jobLabels }) => jobLabels?.repository ?? jobLabels?.pipeline;
/** The name that means no other job, as a shell takes it. @param {Job} job */
export const exactName = ({ jobId, epoch }) => `${jobId.startsWith("-") ? "-- " : ""}${quote(`${jobId}@${epoch}`)}`;
/** The address of its page. @param {Pick<Job, "worker" | "epoch" | "waiter">} job */
export const jobUrl = ({ worker, epoch, waiter }) =>
  `#/jobs/${poolId(waiter?.pool ?? worker)}/${waiter ? "-" : workerId(worker)}/${epoch}`;

/** In the order in which they will be served. In a pool that is not shared they come in that order. @param {Waiter[]} waiters */
export function sortByServiceOrder(waiters) {
  const rank = (/** @type {Waiter} */ { heldBackBy, stuck, reason, ahead = 0 }) =>
    !reason ? 0 : heldBackBy || stuck ? 2 ** 32 : ahead;
  return waiters.toSorted((one, other) => one.pool.localeCompare(other.pool) || rank(one) - rank(other));
}

/** @param {Waiter} waiter @returns {Job} */
export function waiterAsJob(waiter) {
  const { jobId, holder, jobLabels, queuedAt } = waiter;
  return {
    jobId,
    holder,
    jobLabels,
    waiter,
    worker: "",
    epoch: waiter.waiter,
    state: "STATE_WAITING",
    beganAt: queuedAt,
  };
}

/** @param {Worker} worker @returns {Job[]} */
export function runningJobs(worker) {
  if (!worker.lease) return [];
  const { jobId, epoch, holder, jobLabels, grantedAt: beganAt } = worker.lease;
  return [{
    jobId,
    epoch,
    holder,
    jobLabels,
    beganAt,
    worker: worker.name,
    host: hostOf(worker),
    state: "STATE_RUNNING",
  }];
}

/**
 * All items of a list; an account that has only some pools asks for each of them.
 * @param {string} method @param {string} poolField the field of the request that names a pool
 * @param {object} request @param {string} field
 */
export async function listInAllPools(method, poolField, request, field) {
  try {
    return await list(method, request, field);
  } catch (error) {
    if (!(error instanceof ApiError && error.code === "permission_denied")) throw error;
    const lists = [...state.pools.keys()].map((pool) => list(method, { ...request, [poolField]: pool }, field));
    return (await Promise.all(lists)).flat();
  }
}

/** Those that wait in the order of their queues, then those that run, the newest first. @returns {Promise<Job[]>} */
export async function listLiveJobs() {
  const waiters = await listInAllPools("PoolService/ListWaiters", "pool", {}, "waiters");
  const request = { readMask: FIELDS, states: ["STATE_BUSY"] };
  const busy = (await listInAllPools("WorkerService/ListWorkers", "parent", request, "workers")).flatMap(runningJobs);
  return [...waiters.map(waiterAsJob), ...busy.sort((a, b) => (BigInt(a.epoch) < BigInt(b.epoch) ? 1 : -1))];
}

/** The last so many that have ended and fit. @param {object} request @param {number} limit @returns {Promise<Job[]>} */
export async function listEndedJobs(request, limit) {
  /** @type {Job[]} */
  const jobs = [];
  let pageToken = "";
  do {
    const page = { ...request, ...STALE, pageSize: limit - jobs.length, pageToken };
    // Behind an address of several replicas a further page may be refused.
    const response = await call("JobService/ListEndedJobs", page).catch((error) => {
      if (!pageToken) throw error;
      return {};
    });
    jobs.push(...response.jobs ?? []);
    pageToken = response.nextPageToken ?? "";
  } while (pageToken && jobs.length < limit);
  return jobs;
}

/** Why no job can be stopped here, or nothing. Whose jobs an account may stop is for the cluster to say. */
export const stopDisabledReason = () => (state.account && !staleness() ? "" : readOnlyReason());

/** Asks whether to stop a job. The order names its lease, so that it never meets the next one. @param {Job} job */
export function confirmStop(job) {
  const refusal = h("div", { class: "refusal", role: "alert" });
  const line = copyable(`remuda stop ${exactName(job)}`);
  const oninput = () =>
    line.set(`remuda stop ${reason.value ? `--reason=${quote(reason.value)} ` : ""}${exactName(job)}`);
  const reason = h("input", { type: "text", maxlength: "256", autocomplete: "off", oninput });
  const submitButton = h("button", { type: "submit", class: "primary harsh" }, "Stop");
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    submitButton.disabled = true;
    const which = job.waiter ? { waiter: job.epoch } : { worker: job.worker, epoch: job.epoch };
    try {
      await call("JobService/StopJob", { ...which, actor: "console", reason: reason.value.trim() });
      dialog.close();
      announce("Stop: done");
    } catch (error) {
      submitButton.disabled = false;
      const isKnown = error instanceof ApiError && error.code && error.facts.outcome !== "unknown";
      refill(
        refusal,
        h("b", {}, isKnown ? "Refused." : "It may have been stopped."),
        h("p", {}, `${error}`.replace(/^Error: /, "")),
      );
    }
  };
  const effects = job.waiter ? ["It gives up its place in the queue, and its caller is told."] : [
    "Its processes get TERM, and KILL after the pool's grace period. Its files are lost; its output stays.",
    "The worker is cleaned and offered again.",
  ];
  const cancel = h("button", { type: "button", class: "plain", onclick: () => dialog.close() }, "Cancel");
  const form = h(
    "form",
    { method: "dialog", onsubmit },
    h("h2", { id: "asks" }, `Stop ${job.jobId}`),
    h("h3", {}, "What happens"),
    h("ul", { class: "effects" }, effects.map((text) => h("li", {}, text))),
    h("label", { class: "field" }, "Reason ", h("span", { class: "dim" }, "visible to others"), reason),
    line.element,
    refusal,
    h("div", { class: "buttons" }, cancel, submitButton),
  );
  const dialog = openDialog({ "aria-labelledby": "asks" }, form);
}
