// Why is this worker not available, what do I do, and what did the last returns find?
import { ask, buttons } from "../actions.js";
import { call, Refused, STALE } from "../api.js";
import { measures } from "../bounds.js";
import { band } from "../charts.js";
import { h, refill } from "../dom.js";
import {
  address,
  brief,
  hostOf,
  labelled,
  moment,
  now,
  number,
  ofHost,
  plural,
  poolId,
  seconds,
  sentence,
  since,
  span,
  told,
  words,
  workerId,
} from "../format.js";
import { want } from "../live.js";
import { around, ORDERS } from "../orders.js";
import { glyph, kind, ORDER, stateOf, STATES } from "../states.js";
import { locked, soon, state } from "../store.js";
import { pageOf } from "../jobs.js";
import { whyWorker } from "../why.js";

/**
 * @typedef {import("../types.d.ts").Worker} Worker
 * @typedef {import("../types.d.ts").Return} Return
 * @typedef {import("../types.d.ts").Receipt} Receipt
 * @typedef {import("../types.d.ts").HistoryPart} HistoryPart
 * @typedef {import("../orders.js").Verb} Verb
 */

const [HOUR_MS, RETURNS] = [3_600_000, 8];
/** A worker that changes all the time is read no more often. */
const READ_MS = 700;

/** The state that a return led to. @type {Record<string, import("../types.d.ts").State>} */
const LED_TO = {
  RESULT_ACCEPTED: "AVAILABLE",
  RESULT_RETIRED: "RETIRED",
  RESULT_MAINTENANCE: "MAINTENANCE",
  RESULT_LOST: "LOST",
};

/** How a return ended. @param {Return} ret */
function result({ result, reason }) {
  const to = LED_TO[result ?? ""];
  if (!to) return [glyph("CLEANING"), "In progress"];
  if (to === "AVAILABLE") return [glyph(to), "Clean"];
  return [glyph(to), `${STATES[to].word}${reason ? `: ${words(reason)}` : ""}`];
}

/** What a return took away, and what it could not. @param {Receipt | undefined} receipt */
export function found(receipt) {
  if (!receipt) return "";
  const { steps = [], probes = [] } = receipt;
  const sum = (/** @type {string[]} */ names) =>
    steps.filter(({ name }) => names.includes(name)).reduce((all, step) => all + Number(step.removed ?? 0), 0);
  const parts = [
    [sum(["stop", "strays"]), "process", "processes"],
    [sum(["mounts"]), "mount", "mounts"],
    [sum(["files", "temp"]), "file", "files"],
  ].filter(([n]) => n).map(([n, one, many]) => plural(Number(n), String(one), String(many)));
  const left = steps.reduce((all, step) => all + Number(step.left ?? 0), 0);
  const probe = probes.find(({ passed }) => !passed);
  if (probe) return `probe ${probe.name} failed`;
  return `${parts.join(", ") || "nothing"}${left ? `; ${left} left` : ""}`;
}

/** The last hour as a band. @param {HistoryPart[]} history */
function lastHour(history) {
  const to = now();
  const from = to - HOUR_MS;
  const parts = history.map(({ state, at, until, jobId }) => {
    const name = stateOf(state);
    const [begin, end] = [Date.parse(at), until ? Date.parse(until) : to];
    const lasts = span((end - begin) / 1000);
    return {
      name,
      at: begin,
      until: end,
      label: jobId || STATES[name].word,
      long: brief((end - Math.max(begin, from)) / 1000),
      title: `${STATES[name].word} for ${lasts}${jobId ? `, ${jobId}` : ""}`,
    };
  }).filter((part) => part.until > from);
  const length = (/** @type {string} */ name) =>
    parts.filter((part) => part.name === name).reduce((sum, part) => sum + part.until - Math.max(part.at, from), 0) /
    1000;
  const sums = ORDER.filter((name) => length(name) > 0.01).map((name) =>
    h("span", { class: "tally" }, glyph(name), STATES[name].word, h("b", {}, span(length(name))))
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
        h("a", { href: address(ret.name) }, moment(ret.beganAt)),
        h("span", { class: "dim" }, " ", since(ret.beganAt, brief), " ago"),
      ),
      h(
        "td",
        { class: "job" },
        ret.jobId,
        ret.outcome === "JOB_OUTCOME_FAILURE" ? h("span", { class: "dim" }, " failed") : null,
      ),
      h("td", {}, result(ret)),
      h("td", { class: "num" }, span(seconds(ret.took))),
      h("td", {}, found(ret.receipt)),
    );
  const titles = ["Began", "Job", "Result", "Took", "Found"].map((title) =>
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
      ` ${probe.passed ? "passed" : "failed"} in ${span(seconds(probe.took))}`,
      h("code", {}, probe.detail),
    )
  );
  const seen = measures(receipt?.measures, bounds, recovering);
  return [h("h2", {}, "Health at the last return"), seen, h("ul", { class: "probes" }, probes)];
}

/** Its failures of the last time, each `ProbeFailed(db)@7` with its return. @param {Worker} worker */
function falls({ name, falls = [] }) {
  const items = falls.map((fall) => {
    const [what = "", token = ""] = fall.split("@");
    const link = h("a", { href: address(`${name}/returns/${token}`) }, sentence(told(what)));
    return h("li", {}, link, h("span", { class: "dim" }, ` in return ${token}`));
  });
  return falls.length ? [h("h2", {}, "Recent failures"), h("ol", { class: "falls" }, items)] : [];
}

/** @param {Worker} one */
function facts(one) {
  const rest = one.probation ? `${plural(one.probation, "lease")} more must succeed` : "";
  const all = /** @type {[string, import("../types.d.ts").Child][]} */ ([
    ["Uses", number(one.uses)],
    ["Agent", one.agent],
    ["Labels", labelled(one.labels, ", ")],
    ["Annotations", labelled(one.annotations, ", ")],
    ["Registered", one.registeredAt ? [since(one.registeredAt, brief), " ago"] : ""],
    ["Host supports", one.capabilities?.join(", ")],
    ["Host lacks", one.missingCapabilities?.join(", ")],
    ["Probation", rest],
    ["Failed jobs", one.failedJobs?.join(", ")],
    ["Last token", one.token],
  ]);
  return [
    h("h2", {}, "Facts"),
    h("dl", {}, all.filter(([, value]) => value).map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)])),
  ];
}

/** @param {string} pool @param {string} id @returns {import("../types.d.ts").Page} */
function missing(pool, id) {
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

/** How many of the last returns failed in the same way, one after the other. @param {Return[]} returns */
function alike([first, ...before]) {
  if (first?.result !== "RESULT_MAINTENANCE") return 0;
  const other = before.findIndex(({ result, reason }) => result !== first.result || reason !== first.reason);
  return 1 + (other < 0 ? before.length : other);
}

/** What it does now, and what to do about it. @param {Worker} one @param {Return[]} returns */
function verdict(one, returns) {
  const lost = state.pools.get(`pools/${poolId(one.name)}`)?.spec?.retention?.lost;
  const why = whyWorker(one, { logTime: state.header.logTimeMs, lost, failures: alike(returns) });
  const evidence = one.maintenance?.evidence;
  const host = hostOf(one);
  const links = [
    h("a", { href: `#/pools/${poolId(one.name)}` }, poolId(one.name)),
    " / ",
    h(
      "a",
      { href: ofHost("-", one.agent ?? ""), title: "All workers of this host" },
      host ? `host ${host}` : "its host",
    ),
  ];
  return [
    h("p", { class: "crumbs" }, links),
    h("h1", {}, workerId(one.name)),
    h(
      "p",
      { class: "now" },
      glyph(kind(one)),
      h("b", {}, STATES[kind(one)].word),
      h("span", { class: "dim" }, " for "),
      since(one.since),
    ),
    h(
      "p",
      {},
      why.text,
      " ",
      one.lease ? h("a", { href: pageOf({ worker: one.name, epoch: one.lease.epoch }) }, "See the job") : null,
    ),
    evidence ? h("pre", { class: "evidence" }, h("code", {}, evidence)) : null,
    why.todo ? h("p", { class: "todo" }, why.todo) : null,
    buttons([one], () => around([one]), why.verb),
  ];
}

/** @param {string} pool @param {string} id @param {URLSearchParams} query @returns {Promise<import("../types.d.ts").Page>} */
export async function worker(pool, id, query) {
  const name = `pools/${pool}/workers/${id}`;
  want([pool]);
  /** It stays the same object, so that a dialog about it sees it change. @type {Worker} */
  const one = { name, state: "" };
  /** @type {HistoryPart[]} */
  let history = [];
  /** @type {Return[]} */
  let returns = [];
  const [head, hour, past] = [h("header", { class: "verdict" }), h("section"), h("section")];
  const [well, known] = [h("section"), h("section")];
  const fill = () => {
    refill(head, verdict(one, returns));
    refill(hour, lastHour(history));
  };
  const read = async () => {
    const [found, parts, listed] = await Promise.all([
      call("WorkerService/GetWorker", { name, ...STALE }),
      call("WorkerService/GetWorkerHistory", { name, ...STALE }),
      call("LeaseService/ListReturns", { parent: name, pageSize: RETURNS, ...STALE }),
    ]);
    for (const key of Object.keys(one)) Reflect.deleteProperty(one, key);
    Object.assign(one, found.worker);
    [history, returns] = [parts.parts ?? [], listed.returns ?? []];
    fill();
    refill(past, returnTable(returns));
    const receipt = returns.find((ret) => ret.receipt)?.receipt;
    refill(well, health(one, receipt));
    refill(known, falls(one), facts(one));
  };
  try {
    await read();
  } catch (problem) {
    if (problem instanceof Refused && problem.code === "not_found") return missing(pool, id);
    throw problem;
  }
  const element = h("div", { class: "worker" }, head, hour, past, h("div", { class: "halves" }, well, known));
  const again = soon(read, READ_MS);
  return {
    title: `${pool}/${id}`,
    element,
    // A runbook may link to an order. It opens the same dialog, and nothing happens without a click there.
    shown: () => {
      const verb = /** @type {Verb} */ (query.get("order"));
      if (Object.hasOwn(ORDERS, verb ?? "") && ORDERS[verb].can(one) && !locked()) {
        ask(verb, [one], () => around([one]));
      }
    },
    each: fill,
    changed: ({ workers, gone, anew }) => {
      if (gone?.includes(name)) element.dispatchEvent(new Event("again", { bubbles: true }));
      else if (anew || workers?.some((worker) => worker.name === name)) again();
    },
    command: () => `remuda worker get ${pool}/${id}`,
  };
}
