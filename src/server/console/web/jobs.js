// A common representation of waiting, running and ended jobs, with their URLs and the dialog that stops a job.
import { copyable, openDialog } from "./actions.js";
import { ApiError, call, list, STALE } from "./api.js";
import { announce, h, refill } from "./dom.js";
import { hostOf, poolId, workerId } from "./format.js";
import { quote } from "./orders.js";
import { actorField } from "./session.js";
import { glyph } from "./states.js";
import { readOnlyReason, staleness, state } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Job} Job
 * @typedef {import("./types.d.ts").Waiter} Waiter
 * @typedef {import("./types.d.ts").Worker} Worker
 */

/** The worker fields that describe a running job. */
const FIELDS =
  "name,labels,agent,executionEndpoint,lease.jobId,lease.epoch,lease.grantedAt,lease.holder,lease.jobLabels";
/**
 * The label of each job state, and the worker state whose icon it uses.
 * @type {Record<string, [string, import("./types.d.ts").State]>}
 */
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
/** Returns the icon and label of a job's state, and the exit code if it failed. @param {Job} job */
export function jobStatus({ state, exitCode }) {
  const [word, shape] = STATES[state] ?? ["unknown", "RETIRED"];
  return [glyph(shape), word, state === "STATE_FAILED" && exitCode !== undefined ? ` (${exitCode})` : ""];
}
/**
 * Returns the repository or pipeline of a CI job. Its name alone says little, as most are `build` or `test`.
 * @param {Job} job
 */
export const origin = ({ jobLabels }) => jobLabels?.repository ?? jobLabels?.pipeline;
/** Returns the job's unambiguous name, `ID@EPOCH`, quoted as a shell argument. @param {Job} job */
export const exactName = ({ jobId, epoch }) => `${jobId.startsWith("-") ? "-- " : ""}${quote(`${jobId}@${epoch}`)}`;
/** Returns the URL of a job's page. @param {Pick<Job, "worker" | "epoch" | "waiter">} job */
export const jobUrl = ({ worker, epoch, waiter }) =>
  `#/jobs/${poolId(waiter?.pool ?? worker)}/${waiter ? "-" : workerId(worker)}/${epoch}`;

/**
 * Sorts waiters by pool, and then in the order in which they will be served. The waiters of a pool that is not shared
 * are already in that order.
 * @param {Waiter[]} waiters
 */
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
 * Fetches all items of a list. If the account can access only some pools, lists each of those separately.
 * @param {string} method @param {string} poolField the request field that selects a pool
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

/**
 * Returns the waiting jobs in queue order, followed by the running jobs with the newest first.
 * @returns {Promise<Job[]>}
 */
export async function listLiveJobs() {
  const waiters = await listInAllPools("PoolService/ListWaiters", "pool", {}, "waiters");
  const request = { readMask: FIELDS, states: ["STATE_BUSY"] };
  const busy = (await listInAllPools("WorkerService/ListWorkers", "parent", request, "workers")).flatMap(runningJobs);
  return [...waiters.map(waiterAsJob), ...busy.sort((a, b) => (BigInt(a.epoch) < BigInt(b.epoch) ? 1 : -1))];
}

/**
 * Returns up to `limit` of the most recently ended jobs that match `request`.
 * @param {object} request @param {number} limit @returns {Promise<Job[]>}
 */
export async function listEndedJobs(request, limit) {
  /** @type {Job[]} */
  const jobs = [];
  let pageToken = "";
  do {
    const page = { ...request, ...STALE, pageSize: limit - jobs.length, pageToken };
    // Behind a load balancer, another replica may reject the page token. Return the jobs fetched so far.
    const response = await call("JobService/ListEndedJobs", page).catch((error) => {
      if (!pageToken) throw error;
      return {};
    });
    jobs.push(...response.jobs ?? []);
    pageToken = response.nextPageToken ?? "";
  } while (pageToken && jobs.length < limit);
  return jobs;
}

/**
 * Returns the reason why no job can be stopped from this console, or an empty string. The cluster decides which jobs an
 * account may stop.
 */
export const stopDisabledReason = () => (state.account && !staleness() ? "" : readOnlyReason());

/**
 * Opens the dialog that stops a job. The request names the job's lease, so it cannot stop a later job on the same
 * worker.
 * @param {Job} job
 */
export function confirmStop(job) {
  const refusal = h("div", { class: "refusal", role: "alert" });
  const line = copyable(`remuda stop ${exactName(job)}`);
  const oninput = () =>
    line.set(`remuda stop ${reason.value ? `--reason=${quote(reason.value)} ` : ""}${exactName(job)}`);
  const reason = h("input", { type: "text", maxlength: "256", autocomplete: "off", oninput });
  const actor = actorField();
  const submitButton = h("button", { type: "submit", class: "primary harsh" }, "Stop");
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    submitButton.disabled = true;
    actor.remember();
    const which = job.waiter ? { waiter: job.epoch } : { worker: job.worker, epoch: job.epoch };
    try {
      await call("JobService/StopJob", { ...which, actor: actor.value(), reason: reason.value.trim() });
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
    actor.element,
    line.element,
    refusal,
    h("div", { class: "buttons" }, cancel, submitButton),
  );
  const dialog = openDialog({ "aria-labelledby": "asks" }, form);
}
