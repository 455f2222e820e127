// The page for one worker, which explains its state, recommends an action, and shows what its last returns found.
import { actionButtons, ask } from "../actions.js";
import { ApiError, call, STALE } from "../api.js";
import { healthTable } from "../bounds.js";
import { band } from "../charts.js";
import { h, refill } from "../dom.js";
import {
  capitalize,
  formatBriefDuration,
  formatDuration,
  formatEnum,
  formatEvidence,
  formatLabels,
  formatResult,
  hostOf,
  hostUrl,
  now,
  number,
  plural,
  poolId,
  resourceUrl,
  seconds,
  since,
  timestamp,
  workerId,
} from "../format.js";
import { subscribe } from "../live.js";
import { ACTIONS, poolContextFor, recipients } from "../orders.js";
import { glyph, ORDER, stateOf, STATES, workerState } from "../states.js";
import { readOnlyReason, state, throttle } from "../store.js";
import { jobUrl } from "../jobs.js";
import { describeObligation, explainWorker } from "../why.js";

/**
 * @typedef {import("../types.d.ts").Worker} Worker
 * @typedef {import("../types.d.ts").Return} Return
 * @typedef {import("../types.d.ts").Receipt} Receipt
 * @typedef {import("../types.d.ts").HistoryPart} HistoryPart
 * @typedef {import("../orders.js").Verb} Verb
 */

const [HOUR_MS, MAX_RETURNS] = [3_600_000, 8];
/** The minimum interval between reloads of a worker that changes often. */
const RELOAD_INTERVAL_MS = 700;

/** The worker state to which each result of a return leads. @type {Record<string, import("../types.d.ts").State>} */
const STATE_AFTER_RETURN = {
  RESULT_ACCEPTED: "AVAILABLE",
  RESULT_RETIRED: "RETIRED",
  RESULT_MAINTENANCE: "MAINTENANCE",
  RESULT_LOST: "LOST",
};

/** Returns true if a run stopped the job's processes and left everything else as it was. @param {Return} ret */
export const isUntouched = ({ receipt }) =>
  receipt?.steps?.length === 1 && receipt.steps[0]?.name === "stop" && receipt.steps[0].outcome === "OUTCOME_DONE";

/** Names the result of a run that succeeded. @param {Return} ret */
export const describeSuccess = (ret) =>
  ret.cause === "HEALTH_CHECK" ? "Healthy" : isUntouched(ret) ? "Left as it was" : "Clean";

/** Renders the result of a return. @param {Return} ret */
function result(ret) {
  const { result, reason } = ret;
  const to = STATE_AFTER_RETURN[result ?? ""];
  if (!to) return [glyph("CLEANING"), "In progress"];
  if (to === "AVAILABLE") return [glyph(to), describeSuccess(ret)];
  return [glyph(to), `${STATES[to].word}${reason ? `: ${formatEnum(reason)}` : ""}`];
}

/**
 * Summarizes what a cleaning removed and what it could not remove, or names the step or probe that failed.
 * @param {Receipt | undefined} receipt
 */
export function describeLeftovers(receipt) {
  if (!receipt) return "";
  const { steps = [], probes = [] } = receipt;
  const sum = (/** @type {string[]} */ names) =>
    steps.filter(({ name }) => names.includes(name)).reduce((all, step) => all + Number(step.removed ?? 0), 0);
  const parts = [
    [sum(["stop", "strays"]), "process", "processes"],
    [sum(["mounts"]), "mount", "mounts"],
  ].filter(([n]) => n).map(([n, one, many]) => plural(Number(n), String(one), String(many)));
  // The number of files would mislead, because it includes those that the agent itself has created for the job.
  if (sum(["files", "temp"])) parts.push("the job's directories");
  const left = steps.reduce((all, step) => all + Number(step.left ?? 0), 0);
  const removed = parts.join(", ");

  const step = steps.find(({ outcome }) => outcome === "OUTCOME_FAILED" || outcome === "OUTCOME_TIMED_OUT");
  if (step) return `step ${step.name} ${describeFailure(step.outcome)}${removed ? `; removed ${removed}` : ""}`;
  const probe = probes.find(({ passed, outcome }) => !passed && outcome !== "OUTCOME_SKIPPED");
  if (probe) return `probe ${probe.name} ${describeFailure(probe.outcome)}`;
  return `${removed || "nothing"}${left ? `; ${left} left` : ""}`;
}

/** Says how a step or probe that did not succeed has ended. @param {string | undefined} outcome */
function describeFailure(outcome) {
  if (outcome === "OUTCOME_SKIPPED") return "was skipped";
  return outcome === "OUTCOME_TIMED_OUT" ? "timed out" : "failed";
}

/** Renders the worker's states during the last hour as a timeline. @param {HistoryPart[]} history */
function lastHour(history) {
  const to = now();
  const from = to - HOUR_MS;
  const parts = history.map(({ state, at, until, jobId }) => {
    const name = stateOf(state);
    const [begin, end] = [Date.parse(at), until ? Date.parse(until) : to];
    const lasts = formatDuration((end - begin) / 1000);
    return {
      name,
      at: begin,
      until: end,
      label: jobId || STATES[name].word,
      long: formatBriefDuration((end - Math.max(begin, from)) / 1000),
      title: `${STATES[name].word} for ${lasts}${jobId ? `, ${jobId}` : ""}`,
    };
  }).filter((part) => part.until > from);
  const length = (/** @type {string} */ name) =>
    parts.filter((part) => part.name === name).reduce((sum, part) => sum + part.until - Math.max(part.at, from), 0) /
    1000;
  const sums = ORDER.filter((name) => length(name) > 0.01).map((name) =>
    h("span", { class: "tally" }, glyph(name), STATES[name].word, h("b", {}, formatDuration(length(name))))
  );
  return [h("h2", {}, "Last hour"), band(parts, from, to), h("p", { class: "sums" }, sums)];
}

/** @param {Return[]} returns */
function returnTable(returns) {
  const row = (/** @type {Return} */ ret) =>
    h(
      "tr",
      {},
      h(
        "td",
        {},
        h("a", { href: resourceUrl(ret.name) }, timestamp(ret.beganAt)),
        h("span", { class: "dim" }, " ", since(ret.beganAt, formatBriefDuration), " ago"),
      ),
      h(
        "td",
        { class: "job" },
        ret.jobId,
        ret.outcome === "JOB_OUTCOME_FAILURE" ? h("span", { class: "dim" }, " failed") : null,
      ),
      h("td", {}, result(ret)),
      h("td", { class: "num" }, formatDuration(seconds(ret.took))),
      h("td", {}, describeLeftovers(ret.receipt)),
    );
  const titles = ["Began", "Job", "Result", "Took", "Removed"].map((title) =>
    h("th", { scope: "col", class: title === "Took" ? "num" : null }, title)
  );
  const none = h("p", { class: "dim" }, "None is kept.");
  const table = h("table", { class: "returns" }, h("thead", {}, h("tr", {}, titles)), h("tbody", {}, returns.map(row)));
  return [h("h2", {}, "Returns"), returns.length ? table : none];
}

/** @param {Worker} worker @param {Receipt | undefined} receipt */
function health({ name, recovering }, receipt) {
  const bounds = state.pools.get(`pools/${poolId(name)}`)?.spec?.health ?? {};
  const probes = (receipt?.probes ?? []).map((probe) =>
    h(
      "li",
      { class: probe.passed ? null : "missed" },
      h("b", {}, `Probe ${probe.name}`),
      ` ${probe.passed ? "passed" : describeFailure(probe.outcome)}`,
      probe.outcome === "OUTCOME_SKIPPED" ? null : ` in ${formatDuration(seconds(probe.took))}`,
      h("code", { class: "output-lines" }, probe.detail),
    )
  );
  // The receipts of lease-only workers have no measurements.
  const seen = receipt && !receipt.measures ? null : healthTable(receipt?.measures, bounds, recovering);
  if (!seen && !probes.length) return [];
  return [h("h2", {}, "Health at the last return"), seen, h("ul", { class: "probes" }, probes)];
}

/**
 * Renders the worker's recent failures. Each has the form `ProbeFailed(db)@7`, where 7 identifies the return.
 * @param {Worker} worker
 */
function recentFailures({ name, falls = [] }) {
  const items = falls.map((failure) => {
    const [what = "", token = ""] = failure.split("@");
    const link = h("a", { href: resourceUrl(`${name}/returns/${token}`) }, capitalize(formatResult(what)));
    return h("li", {}, link, h("span", { class: "dim" }, ` in return ${token}`));
  });
  return falls.length ? [h("h2", {}, "Recent failures"), h("ol", { class: "falls" }, items)] : [];
}

/** Renders every reason why the worker is not offered. @param {Worker} worker */
function obligationList({ obligations = [] }) {
  const items = obligations.map((obligation) => {
    const [name, details] = describeObligation(obligation);
    const { remaining } = obligation;
    const due = remaining ? h("span", { class: "dim" }, ` (due in ${formatDuration(seconds(remaining))})`) : null;
    return h("li", {}, h("b", {}, name), details, due);
  });
  return items.length ? [h("h2", {}, "Kept out by"), h("ul", { class: "falls" }, items)] : [];
}

/** @param {Worker} worker */
function facts(worker) {
  const rest = worker.probation ? `${plural(worker.probation, "lease")} more must succeed` : "";
  const all = /** @type {[string, import("../types.d.ts").Child][]} */ ([
    ["Uses", number(worker.uses)],
    ["Agent", worker.agent],
    ["Labels", formatLabels(worker.labels, ", ")],
    ["Annotations", formatLabels(worker.annotations, ", ")],
    ["Registered", worker.registeredAt ? [since(worker.registeredAt, formatBriefDuration), " ago"] : ""],
    ["Host supports", worker.capabilities?.join(", ")],
    ["Host lacks", worker.missingCapabilities?.join(", ")],
    ["Probation", rest],
    ["Failed jobs", worker.failedJobs?.join(", ")],
    ["Last token", worker.token],
  ]);
  return [
    h("h2", {}, "Facts"),
    h("dl", {}, all.filter(([, value]) => value).map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)])),
  ];
}

/** @param {string} pool @param {string} id @returns {import("../types.d.ts").Page} */
function notFoundPage(pool, id) {
  const events = h("a", { href: `#/events?${new URLSearchParams({ pool, find: id })}` }, "its events");
  const about = "It never joined, or it was retired some time ago and then removed. What is known of it: ";
  const element = h(
    "section",
    { class: "blank" },
    h("h1", {}, `There is no worker ${pool}/${id}`),
    h("p", {}, about, events, "."),
  );
  return { title: "Not found", element };
}

/** Returns how many of the latest consecutive returns failed for the same reason. @param {Return[]} returns */
function countRepeatedFailures([first, ...before]) {
  if (first?.result !== "RESULT_MAINTENANCE") return 0;
  const other = before.findIndex(({ result, reason }) => result !== first.result || reason !== first.reason);
  return 1 + (other < 0 ? before.length : other);
}

/**
 * Renders the page's header: the worker's state, an explanation, and the action buttons.
 * @param {Worker} worker @param {Return[]} returns
 */
function summary(worker, returns) {
  const lost = state.pools.get(`pools/${poolId(worker.name)}`)?.spec?.retention?.lost;
  const why = explainWorker(worker, {
    logTime: state.header.logTimeMs,
    lost,
    failures: countRepeatedFailures(returns),
  });
  const evidence = worker.maintenance?.evidence;
  const epoch = worker.lease?.epoch ?? worker.handover?.epoch;
  const host = hostOf(worker);
  const links = [
    h("a", { href: `#/pools/${poolId(worker.name)}` }, poolId(worker.name)),
    host && [" / ", h("a", { href: hostUrl(host), title: "All workers of this host" }, `host ${host}`)],
  ];
  return [
    h("p", { class: "crumbs" }, links),
    h("h1", {}, workerId(worker.name)),
    h(
      "p",
      { class: "now" },
      glyph(workerState(worker)),
      h("b", {}, STATES[workerState(worker)].word),
      h("span", { class: "dim" }, " for "),
      since(worker.since),
    ),
    h(
      "p",
      {},
      why.text,
      " ",
      epoch ? h("a", { href: jobUrl({ worker: worker.name, epoch }) }, "See the job") : null,
    ),
    evidence ? h("pre", { class: "evidence" }, h("code", {}, formatEvidence(evidence))) : null,
    why.todo ? h("p", { class: "todo" }, why.todo) : null,
    actionButtons([worker], () => poolContextFor([worker]), why.verb),
  ];
}

/** @param {string} pool @param {string} id @param {URLSearchParams} query @returns {Promise<import("../types.d.ts").Page>} */
export async function worker(pool, id, query) {
  const name = `pools/${pool}/workers/${id}`;
  subscribe([pool]);
  /** The worker is updated in place, so that an open dialog sees its changes. @type {Worker} */
  const current = { name, state: "" };
  /** @type {HistoryPart[]} */
  let history = [];
  /** @type {Return[]} */
  let returns = [];
  const [head, hour, returnsSection] = [h("header", { class: "verdict" }), h("section"), h("section")];
  const [healthSection, factsSection] = [h("section"), h("section")];
  const fill = () => {
    refill(head, summary(current, returns));
    refill(hour, lastHour(history));
  };
  const read = async () => {
    const [found, parts, listed] = await Promise.all([
      call("WorkerService/GetWorker", { name, ...STALE }),
      call("WorkerService/GetWorkerHistory", { name, ...STALE }),
      call("LeaseService/ListReturns", { parent: name, pageSize: MAX_RETURNS, ...STALE }),
    ]);
    for (const key of Object.keys(current)) Reflect.deleteProperty(current, key);
    Object.assign(current, found.worker);
    [history, returns] = [parts.parts ?? [], listed.returns ?? []];
    fill();
    refill(returnsSection, returnTable(returns));
    const receipt = returns.find((ret) => ret.receipt)?.receipt;
    refill(healthSection, health(current, receipt));
    healthSection.hidden = !healthSection.hasChildNodes();
    refill(factsSection, obligationList(current), recentFailures(current), facts(current));
  };
  try {
    await read();
  } catch (error) {
    if (error instanceof ApiError && error.code === "not_found") return notFoundPage(pool, id);
    throw error;
  }
  const element = h(
    "div",
    { class: "worker" },
    head,
    hour,
    returnsSection,
    h("div", { class: "halves" }, healthSection, factsSection),
  );
  const reloadSoon = throttle(read, RELOAD_INTERVAL_MS);
  return {
    title: `${pool}/${id}`,
    element,
    // A runbook can link to an action with `?order=`. This only opens the dialog, which the user must still confirm.
    shown: () => {
      const verb = /** @type {Verb} */ (query.get("order"));
      if (Object.hasOwn(ACTIONS, verb ?? "") && recipients(verb, [current]).length && !readOnlyReason()) {
        ask(verb, [current], () => poolContextFor([current]));
      }
    },
    each: fill,
    changed: ({ workers, gone, resync }) => {
      if (gone?.includes(name)) element.dispatchEvent(new Event("again", { bubbles: true }));
      else if (resync || workers?.some((worker) => worker.name === name)) reloadSoon();
    },
    command: () => `remuda worker get ${pool}/${id}`,
  };
}
