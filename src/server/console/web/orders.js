// What an operator can order: when, with which choices, what it does to whom, the command that does the same, and the call.
// The first choice is always the gentlest.
//
// An order that stops a job names the lease it is about. So it never meets the job that has come in its place, and a worker
// that nobody held when it was given is never told to stop a job.
import { call, Refused } from "./api.js";
import { age, plural, poolId, seconds, shortName, span } from "./format.js";
import { count, counted, kind } from "./states.js";
import { state } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Worker} Worker
 * @typedef {import("./types.d.ts").Chosen} Chosen
 * @typedef {import("./types.d.ts").Around} Around
 * @typedef {"cordon" | "uncordon" | "drain" | "maintenance" | "resume" | "release" | "retire"} Verb
 *
 * @typedef {object} Field a choice in the dialog
 * @property {string} name
 * @property {string} label
 * @property {[string, string][]} values
 * @property {(worker: Worker) => boolean} [asked] whether it matters for a worker
 *
 * @typedef {object} Order
 * @property {string} label
 * @property {string} [title] stands before the worker's name in the dialog, if the label cannot
 * @property {string} says
 * @property {(worker: Worker) => boolean} can
 * @property {string} not why it cannot be given
 * @property {Field[]} [fields]
 * @property {(worker: Worker, chosen: Chosen, around: Around) => string[]} effects
 * @property {(jobs: number, chosen: Chosen, around: Around) => string[]} many the same for several workers
 * @property {(worker: Worker, chosen: Chosen) => string[]} [flags]
 * @property {(chosen: Chosen) => boolean} [harsh]
 * @property {string} method
 * @property {(worker: Worker, chosen: Chosen) => object} [request]
 */

/** Where orders come from. The replica puts the account before it of whoever has signed in. */
const ACTOR = "console";
/** An order that is not answered is sent so often, and never taken after this long. */
const [ATTEMPTS, VALID_MS] = [4, 60_000];

/**
 * A word as a shell takes it. Job keys and labels are whatever a job says; what cannot be seen is written as its number.
 * @param {string} text
 */
export function quote(text) {
  if (/^[\w./:@=,+-]+$/.test(text)) return text;
  if (!/[\p{C}\u2028\u2029]/u.test(text)) return `'${text.replaceAll("'", "'\\''")}'`;
  const escaped = text.replace(
    /[\p{C}\u2028\u2029\\']/gu,
    (sign) => `\\U${sign.codePointAt(0)?.toString(16).padStart(8, "0")}`,
  );
  return `$'${escaped}'`;
}

/** @param {Worker} worker */
const job = ({ lease }) => `${lease?.jobId}, which has run for ${span(age(lease?.grantedAt))},`;
/** @param {Worker} worker */
const held = (worker) => Boolean(worker.lease);
/** Whether it is in Maintenance only until it is tried again by itself. @param {Worker} worker */
const retried = (worker) => kind(worker) === "MAINTENANCE" && Boolean(worker.maintenance?.retryAtMs);
/** Whether it is in use, or comes back by itself. @param {Worker} worker */
const inUse = (worker) => !["MAINTENANCE", "RETIRED"].includes(kind(worker)) || retried(worker);
/** What was ordered for after the job or the cleaning, but no cordon. @param {Worker} worker */
const planned = (worker) =>
  ["BUSY", "CLEANING"].includes(kind(worker)) && Boolean(worker.cordon?.then) && !worker.cordon?.drainDeadlineMs;

/** How their pool is besides these workers; if they are of several, the one with the fewest free. @param {Worker[]} workers */
export function around(workers) {
  const pools = [...Map.groupBy(workers, ({ name }) => poolId(name))].map(([pool, mine]) => {
    const { workers: all, waiting = 0, spec } = state.pools.get(`pools/${pool}`) ?? {};
    return { pool, free: Math.max(0, counted(all).AVAILABLE - count(mine).AVAILABLE), waiting, spec };
  });
  const [least] = pools.sort((a, b) => a.free - b.free || b.waiting - a.waiting);
  return { ...(least ?? { free: 0, waiting: 0 }), pool: pools.length > 1 ? least?.pool : undefined };
}
/** @param {Around} around */
function others({ free, waiting, pool = "the pool" }) {
  if (free) return `${plural(free, "other worker")} of ${pool} ${free === 1 ? "is" : "are"} free.`;
  return `No other worker of ${pool} is free${waiting ? `, and ${plural(waiting, "job waits", "jobs wait")}` : ""}.`;
}
/** @param {Worker} worker @param {Around} around */
const stopped = (worker, { spec }) =>
  `${job(worker)} is stopped now: TERM, and KILL after ${
    span(seconds(spec?.lease?.stopGrace ?? "5s"))
  }. Its work is lost.`;
/** What happens to the jobs of several workers. @param {number} jobs @param {string} text */
const jobsOf = (jobs, text) => (jobs ? text : "Nobody holds them, so nothing is interrupted.");
/** @param {number} jobs */
const allStopped = (jobs) => jobsOf(jobs, `${plural(jobs, "job is", "jobs are")} stopped now. Their work is lost.`);

/** The lease that an order is about, where it stops the job. @param {Worker} worker */
const lease = (worker) => ({ epoch: worker.lease?.epoch });
/** @param {Worker} worker @param {boolean} now */
const nowFlags = (worker, now) => now && held(worker) ? ["--now", `--epoch ${worker.lease?.epoch}`] : [];
/** @param {Worker} worker @param {boolean} now */
const nowFields = (worker, now) => now && held(worker) ? { now, ...lease(worker) } : {};

/** @type {Record<string, number>} */
const DEADLINES = { "2h": 7200, "30m": 1800, "10m": 600 };
/** @type {Record<string, string>} */
const AFTER_DRAIN = {
  ready: "is cleaned and stays out of use, cordoned",
  maintenance: "is cleaned and goes to Maintenance",
  retired: "is cleaned and never used again",
};
/** @type {Record<string, string>} */
const AT_ONCE = {
  ready: "It is out of use at once, cordoned.",
  maintenance: "It goes to Maintenance at once.",
  retired: "It is retired at once.",
};
/**
 * How long the job of a drained worker may go on: nobody's job is stopped that was not there.
 * @param {Worker} worker @param {Chosen} chosen
 */
const deadline = (worker, { deadline }) => (deadline === "now" && !held(worker) ? "10m" : deadline ?? "2h");

/** @type {Record<Verb, Order>} */
export const ORDERS = {
  cordon: {
    label: "Cordon",
    says: "No new leases",
    can: (worker) => kind(worker) !== "RETIRED" && (!worker.cordon || planned(worker)),
    not: "It is cordoned or retired already.",
    effects: (worker, _, around) => [
      held(worker) ? `${job(worker)} keeps running.` : "Nobody holds it, so nothing is interrupted.",
      "It gets no further job until you uncordon it.",
      others(around),
    ],
    many: (jobs, _, around) => [
      jobsOf(jobs, `${plural(jobs, "job keeps", "jobs keep")} running.`),
      "No further jobs come until you uncordon the workers.",
      others(around),
    ],
    method: "CordonWorker",
  },
  uncordon: {
    label: "Uncordon",
    says: "Offer it again",
    can: (worker) => kind(worker) !== "RETIRED" && Boolean(worker.cordon) && !(planned(worker) && held(worker)),
    not: "It is not cordoned.",
    effects: (worker) => [
      worker.cordon?.drainDeadlineMs
        ? "The drain is canceled and its job keeps running."
        : "It is available again once its last health check is reevaluated.",
    ],
    many: () => ["All are available again once their last health checks are reevaluated."],
    method: "UncordonWorker",
  },
  drain: {
    label: "Drain",
    says: "Cordon, and stop the job at a deadline",
    can: inUse,
    not: "It is out of use already.",
    fields: [
      {
        name: "deadline",
        label: "The job may keep running for",
        values: [["2h", "2 h"], ["30m", "30 min"], ["10m", "10 min"], ["now", "No longer: stop it now"]],
        asked: held,
      },
      {
        name: "then",
        label: "Then",
        values: [["ready", "Stay clean, cordoned"], ["maintenance", "Maintenance"], ["retired", "Retire"]],
      },
    ],
    effects: (worker, chosen, around) => {
      const then = chosen.then ?? "ready";
      if (!held(worker)) {
        const next = kind(worker) === "CLEANING" ? `Then the worker ${AFTER_DRAIN[then]}.` : AT_ONCE[then] ?? "";
        return ["Nobody holds it, so nothing is interrupted.", next, others(around)];
      }
      const rest = span(DEADLINES[chosen.deadline ?? ""] ?? 0);
      return [
        chosen.deadline === "now"
          ? stopped(worker, around)
          : `${job(worker)} may keep running for ${rest}. If it has not ended by then, it is stopped.`,
        `Then the worker ${AFTER_DRAIN[then]}.`,
        others(around),
      ];
    },
    many: (jobs, { deadline, then }, around) => [
      deadline === "now" ? allStopped(jobs) : jobsOf(
        jobs,
        `${plural(jobs, "job")} may keep running for ${
          span(DEADLINES[deadline ?? ""] ?? 0)
        }. Any job still running then is stopped.`,
      ),
      `Then each worker ${AFTER_DRAIN[then ?? "ready"]}; without a job, at once.`,
      others(around),
    ],
    flags: (worker, chosen) => [
      ...(deadline(worker, chosen) === "now" ? nowFlags(worker, true) : [`--deadline ${deadline(worker, chosen)}`]),
      ...(chosen.then === "ready" ? [] : [`--then ${chosen.then}`]),
    ],
    harsh: ({ deadline, then }) => deadline === "now" || then === "retired",
    method: "DrainWorker",
    request: (worker, chosen) => {
      const limit = deadline(worker, chosen);
      const end = limit === "now" ? lease(worker) : { deadline: `${DEADLINES[limit]}s` };
      return { ...end, then: `THEN_${chosen.then?.toUpperCase()}` };
    },
  },
  maintenance: {
    label: "Maintenance",
    title: "Maintenance for",
    says: "Take it out of use",
    can: inUse,
    not: "It is out of use already.",
    fields: [{
      name: "how",
      label: "When",
      values: [["after", "After its job"], ["now", "Now"], ["hold", "Now, and keep everything as it is"]],
      asked: (worker) => held(worker) || kind(worker) === "CLEANING",
    }],
    effects: (worker, { how }, around) => {
      const cleaned = how === "hold"
        ? "Its cleaning ends now."
        : "It is being cleaned, and goes to Maintenance after that.";
      const there = retried(worker) ? "Automatic retries stop." : "It goes to Maintenance at once.";
      const when = kind(worker) === "CLEANING" ? cleaned : there;
      const end = how === "after"
        ? `${job(worker)} keeps running; the worker goes to Maintenance after its return.`
        : stopped(worker, around);
      const kept = span(seconds(around.spec?.retention?.holdMaxAge ?? "14400s"));
      return [
        held(worker) ? end : `Nobody holds it. ${when}`,
        how === "hold"
          ? `The job's leftovers are kept for inspection, for ${kept} at most.`
          : "It stays there until you resume it.",
        others(around),
      ];
    },
    many: (jobs, { how }, around) => [
      how === "after"
        ? jobsOf(
          jobs,
          `${plural(jobs, "job keeps", "jobs keep")} running; each worker goes to Maintenance after its return.`,
        )
        : allStopped(jobs),
      how === "hold"
        ? "The jobs' leftovers are kept for inspection."
        : "The workers stay in Maintenance until you resume them.",
      others(around),
    ],
    flags: (worker, { how }) => [...nowFlags(worker, how !== "after"), ...(how === "hold" ? ["--hold"] : [])],
    harsh: ({ how }) => how !== "after",
    method: "SetMaintenance",
    request: (worker, { how }) => ({
      ...nowFields(worker, how !== "after"),
      ...(how === "hold" ? { hold: true } : {}),
    }),
  },
  resume: {
    label: "Resume",
    says: "End Maintenance",
    can: (worker) => kind(worker) === "MAINTENANCE" || planned(worker),
    not: "It is not in Maintenance.",
    effects: (worker) => {
      if (planned(worker)) return ["The pending action is canceled.", "The job keeps running."];
      const well = worker.cordon ? "it stays cordoned" : "it becomes available";
      const { falls = [], declared, fenced } = worker;
      return [
        "It is cleaned and checked like after a job, which takes some seconds.",
        `If the checks pass, ${well}. Otherwise it returns to Maintenance.`,
        falls.length || declared || fenced ? "Its earlier failures are forgotten." : "",
      ];
    },
    many: () => [
      "Each is cleaned and checked like after a job.",
      "Workers that pass become available. The others return to Maintenance.",
    ],
    method: "ResumeWorker",
  },
  release: {
    label: "Release",
    says: "Let another host take its name",
    can: (worker) => kind(worker) === "LOST" || ["LOST", "DEPARTED"].includes(worker.retiredReason ?? ""),
    not: "Its agent is connected.",
    effects: (worker) => [
      `Another agent may register as ${shortName(worker.name)}.`,
      `If ${worker.agent} comes back after that, it is rejected.`,
    ],
    many: () => ["Other agents may register under these names."],
    method: "ReleaseWorker",
  },
  retire: {
    label: "Retire",
    says: "Never use it again",
    can: (worker) => kind(worker) !== "RETIRED",
    not: "It is retired.",
    fields: [{ name: "how", label: "When", values: [["after", "After its job"], ["now", "Now"]], asked: held }],
    effects: (worker, { how }, around) => {
      const end = how === "after"
        ? `${job(worker)} keeps running; the worker is retired after its return.`
        : stopped(worker, around);
      const when = kind(worker) === "CLEANING" ? "It is retired once it is cleaned." : "It is retired at once.";
      return [
        held(worker) ? end : `Nobody holds it. ${when}`,
        "This cannot be undone. The host can join again under another name.",
      ];
    },
    many: (jobs, { how }, around) => [
      how === "after"
        ? jobsOf(jobs, `${plural(jobs, "job keeps", "jobs keep")} running; each worker is retired after its return.`)
        : allStopped(jobs),
      "This cannot be undone.",
      others(around),
    ],
    flags: (worker, { how }) => nowFlags(worker, how === "now"),
    harsh: () => true,
    method: "RetireWorker",
    request: (worker, { how }) => nowFields(worker, how === "now"),
  },
};

/** The command that does the same. @param {Verb} verb @param {Worker} worker @param {Chosen} chosen */
export function command(verb, worker, chosen) {
  const flags = ORDERS[verb].flags?.(worker, chosen) ?? [];
  const reason = chosen.reason ? [`--reason ${quote(chosen.reason)}`] : [];
  return ["remuda worker", verb, quote(shortName(worker.name)), ...flags, ...reason].join(" ");
}

const pause = (/** @type {number} */ ms) => new Promise((done) => setTimeout(done, ms));

/**
 * Gives an order to one worker. One that is not answered is sent again, and takes effect once at most.
 * @param {Verb} verb @param {Worker} worker @param {Chosen} chosen
 * @returns {Promise<Refused | null>} why it was refused
 */
export async function give(verb, worker, chosen) {
  const { method, request } = ORDERS[verb];
  const id = [...crypto.getRandomValues(new Uint32Array(4))].map((n) => n.toString(16).padStart(8, "0")).join("");
  const notAfterMs = String(Number(state.header.logTimeMs ?? 0) + VALID_MS);
  const asked = { name: worker.name, actor: ACTOR, reason: chosen.reason, ...request?.(worker, chosen) };
  for (let attempt = 1;; attempt++) {
    try {
      await call(`WorkerService/${method}`, { ...asked, request: { requestId: id, notAfterMs, attempt } });
      return null;
    } catch (problem) {
      if (!(problem instanceof Refused)) throw problem;
      const passes = problem.code === "" || problem.code === "unavailable";
      if (!passes || attempt === ATTEMPTS) return problem;
      await pause(300 * attempt);
    }
  }
}
