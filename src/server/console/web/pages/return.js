// The page for one return, which shows what each cleaning step found and the health checks that followed.
import { ApiError, call, STALE } from "../api.js";
import { healthTable } from "../bounds.js";
import { h, refill } from "../dom.js";
import {
  capitalize,
  formatDuration,
  formatEnum,
  formatEvidence,
  number,
  plural,
  resourceUrl,
  seconds,
  since,
  timestamp,
} from "../format.js";
import { poll, state } from "../store.js";
import { describeLeftovers, describeSuccess, isUntouched } from "./worker.js";

/**
 * @typedef {import("../types.d.ts").Return} Return
 * @typedef {import("../types.d.ts").Receipt} Receipt
 * @typedef {import("../types.d.ts").ClusterStatus} ClusterStatus
 */

/** How often to poll a return that is in progress. */
const POLL_MS = 1000;
/** What the agent has observed when a step of the default plan succeeds. @type {Record<string, string>} */
const OBSERVATIONS = {
  stop: "no job process is running",
  strays: "no leftover process",
  mounts: "nothing is mounted",
  files: "the job's directory is gone",
  temp: "temporary directories are empty",
  ipc: "no IPC object",
  sockets: "no open socket",
  baseline: "the host is as it was",
};
/** The steps that run concurrently when they are adjacent in the plan. */
const CONCURRENT_STEPS = new Set(["files", "temp", "ipc", "sockets"]);
/** @type {Record<string, string>} */
const CAUSE = {
  RETURNED: "its job returned it",
  LEASE_EXPIRED: "its lease expired",
  DRAINED: "its job was stopped at a deadline",
  REVOKED: "an operator stopped its job",
  HEALTH_CHECK: "its agent found it unhealthy while it was idle",
};
/** @type {Record<string, string>} */
const OUTCOME = { OUTCOME_TIMED_OUT: "timed out", OUTCOME_SKIPPED: "not tried" };

/**
 * Returns the steps and probes in order, with start times derived from their durations, and the total duration.
 * @param {Receipt} receipt
 */
function schedule({ steps = [], probes = [] }) {
  const stepRows = steps.map((step) => {
    const ok = step.outcome === "OUTCOME_DONE";
    const seen = ok ? OBSERVATIONS[step.name] ?? "it ended with status 0" : OUTCOME[step.outcome ?? ""] ?? "failed";
    return {
      name: step.name,
      took: seconds(step.took),
      evidence: step.evidence,
      removed: Number(step.removed ?? 0),
      seen,
      ok,
    };
  });
  const probeRows = probes.map(({ name, took, detail, passed, outcome }) => {
    const seen = passed ? "it answered" : OUTCOME[outcome ?? ""] ?? "failed";
    return { name: `probe ${name}`, took: seconds(took), evidence: detail, removed: 0, seen, ok: Boolean(passed) };
  });

  const all = [...stepRows, ...probeRows];
  const shown = all.filter(({ seen }) => seen !== OUTCOME.OUTCOME_SKIPPED);
  const skipped = all.filter((row) => !shown.includes(row)).map(({ name }) => name).join(", ");
  if (skipped) shown.push({ name: "skipped", took: 0, evidence: skipped, removed: 0, seen: "not tried", ok: false });

  let [begin, longest, previous] = [0, 0, ""];
  const rows = shown.map((step) => {
    const isConcurrent = CONCURRENT_STEPS.has(step.name) && CONCURRENT_STEPS.has(previous);
    if (!isConcurrent) [begin, longest] = [begin + longest, 0];
    [longest, previous] = [Math.max(longest, step.took), step.name];
    return { ...step, begin };
  });
  return { rows, whole: Math.max(begin + longest, 0.001) };
}

/** @param {Receipt} receipt */
function steps(receipt) {
  const { rows, whole } = schedule(receipt);
  const row = (/** @type {typeof rows[number]} */ step) => {
    const css = { left: `${(step.begin / whole) * 99}%`, width: `${Math.max(0.7, (step.took / whole) * 99)}%` };
    return h(
      "tr",
      { class: step.ok ? null : "missed" },
      h("th", { scope: "row" }, step.name),
      h("td", {}, h("span", { class: step.ok ? "check" : "cross", "aria-hidden": "true" }), step.seen),
      h("td", { class: "num", "data-label": "removed" }, step.removed ? number(step.removed) : ""),
      h("td", { class: "num" }, formatDuration(step.took)),
      h("td", { class: "when" }, h("div", {}, h("span", { css }))),
      h("td", {}, h("code", { class: "output-lines" }, step.evidence)),
    );
  };
  const titles = ["Step", "Afterwards", "Removed", "Took", "When", "Evidence"].map((title) => {
    const number = ["Removed", "Took"].includes(title) ? "num" : null;
    return h("th", { scope: "col", class: number }, title === "When" ? h("span", { class: "unseen" }, title) : title);
  });
  return h("table", { class: "steps" }, h("thead", {}, h("tr", {}, titles)), h("tbody", {}, rows.map(row)));
}

/**
 * Renders the steps of the return that the Raft log recorded, and any leader changes between them.
 * @param {Return} ret @param {ClusterStatus["leaders"]} leaders
 */
function log({ steps = [], receiptDigest }, leaders) {
  const attempts = Math.max(1, ...steps.map(({ attempt }) => attempt ?? 1));
  const rows = steps.flatMap((step, i) => {
    const changed = i > 0 && steps[i - 1]?.term !== step.term;
    const leader = leaders?.find(({ term }) => term === step.term);
    const who = `The leader changed. ${leader ? `Replica ${leader.id}` : "The next one"} resumed the return.`;
    const more = [
      attempts > 1 && step.name !== "BEGUN" ? `attempt ${step.attempt}` : "",
      formatEnum(step.detail),
    ].filter(Boolean).join(", ");
    return [
      changed ? h("tr", { class: "leader" }, h("td", { colspan: "4" }, who)) : null,
      h(
        "tr",
        {},
        h("th", { scope: "row" }, capitalize(formatEnum(step.name))),
        h("td", { class: "num" }, `+${formatDuration(seconds(step.after))}`),
        h("td", { class: "num dim" }, `${number(step.revision)} in term ${step.term}`),
        h("td", {}, more),
      ),
    ];
  });
  const digest = [...atob(receiptDigest ?? "")].map((byte) => byte.charCodeAt(0).toString(16).padStart(2, "0")).join(
    "",
  );
  const titles = ["Step", "After", "Revision", "Detail"].map((title) => h("th", { scope: "col" }, title));
  return [
    h("h2", {}, "In the log"),
    h("table", { class: "log" }, h("thead", { class: "unseen" }, h("tr", {}, titles)), h("tbody", {}, rows)),
    digest ? h("p", { class: "dim" }, "Receipt ", h("code", {}, digest)) : null,
  ];
}

/** @param {Return} ret @param {string} pool @param {string} id */
function summary(ret, pool, id) {
  const took = formatDuration(seconds(ret.took));
  const attempts = Math.max(1, ...(ret.steps ?? []).map(({ attempt }) => attempt ?? 1));
  const done = ret.cause === "HEALTH_CHECK" ? "checked" : "cleaned";
  const why = isUntouched(ret)
    ? "The worker was out of service, so it was not cleaned. "
    : `The worker was ${done} because ${CAUSE[ret.cause ?? ""] ?? formatEnum(ret.cause)}. `;
  const left = ret.receipt?.steps?.some((step) => Number(step.left ?? 0) > 0);
  const removed = `Removed: ${describeLeftovers(ret.receipt)}.${left || isUntouched(ret) ? "" : " Nothing was left."}`;
  const clean = ret.cause === "HEALTH_CHECK" ? "It passed." : removed;
  const tried = `${plural(attempts, "attempt")} in ${took}`;
  // A clean worker also goes to Maintenance if its host is unhealthy.
  const failed = /^(LEFTOVER|CLEANING)_/.test(ret.reason ?? "") ? "Not clean" : "Maintenance";
  /** @type {Record<string, [string, string]>} */
  const ends = {
    RESULT_ACCEPTED: [`${describeSuccess(ret)} after ${took}`, clean],
    RESULT_RETIRED: [`${describeSuccess(ret)} after ${took}, then retired`, clean],
    RESULT_MAINTENANCE: [`${failed}:  ${formatEnum(ret.reason)}`, `${tried}; then it went to Maintenance.`],
    RESULT_LOST: ["The agent stopped responding", `${tried}; then the worker was lost.`],
  };
  const [head, text] = ends[ret.result ?? ""] ?? [`In progress for ${took}`, `${plural(attempts, "attempt")} so far.`];
  const job = `${ret.jobId ?? ""}${ret.outcome === "JOB_OUTCOME_FAILURE" ? " (failed)" : ""}`;
  return [
    h(
      "p",
      { class: "crumbs" },
      h("a", { href: `#/pools/${pool}` }, pool),
      " / ",
      h("a", { href: resourceUrl(ret.worker) }, id),
    ),
    h("h1", {}, head),
    h("p", {}, why, text),
    ret.evidence ? h("pre", { class: "evidence" }, h("code", {}, formatEvidence(ret.evidence))) : null,
    h("p", { class: "dim" }, job, job ? ", " : "", "began ", timestamp(ret.beganAt), ", ", since(ret.beganAt), " ago"),
  ];
}

/** @param {string} pool @param {string} id @returns {import("../types.d.ts").Page} */
function notFoundPage(pool, id) {
  const link = h("a", { href: `#/workers/${pool}/${id}` }, `${pool}/${id}`);
  const about = h("p", {}, "Returns are kept for a day. The newest are at ", link, ".");
  return {
    title: "Not found",
    element: h("section", { class: "blank" }, h("h1", {}, "This return is not kept"), about),
  };
}

/** @param {string} pool @param {string} id @param {string} token @returns {Promise<import("../types.d.ts").Page>} */
export async function returnPage(pool, id, token) {
  const name = `pools/${pool}/workers/${id}/returns/${token}`;
  const [head, stepsSection, healthSection, logSection] = [
    h("header", { class: "verdict" }),
    h("section"),
    h("section"),
    h("section"),
  ];
  const read = async () => {
    /** @type {[{ret: Return}, ClusterStatus]} */
    const [{ ret }, { leaders }] = await Promise.all([
      call("LeaseService/GetReturn", { name, ...STALE }),
      call("ClusterService/GetClusterStatus"),
    ]);
    refill(head, summary(ret, pool, id));
    refill(
      stepsSection,
      h("h2", {}, "Steps of the last attempt"),
      ret.receipt ? steps(ret.receipt) : h("p", { class: "dim" }, "Not reported yet."),
    );
    refill(
      healthSection,
      h("h2", {}, "Health"),
      healthTable(ret.receipt?.measures, state.pools.get(`pools/${pool}`)?.spec?.health ?? {}),
    );
    healthSection.hidden = !ret.receipt?.measures;
    refill(logSection, log(ret, leaders));
    return Boolean(ret.result);
  };
  let ended = false;
  try {
    ended = await read();
  } catch (error) {
    if (error instanceof ApiError && error.code === "not_found") return notFoundPage(pool, id);
    throw error;
  }
  const stopPolling = poll(async () => {
    if (!ended) ended = await read();
  }, POLL_MS);
  return {
    title: `Return of ${pool}/${id}`,
    element: h(
      "div",
      { class: "return" },
      head,
      stepsSection,
      h("div", { class: "halves" }, healthSection, logSection),
    ),
    command: () => `remuda returns get ${name}`,
    close: stopPolling,
  };
}
