// What an operator can order: when, with which choices, what it does to whom, the command that does the same, and the call.
// The first choice is always the gentlest.
//
// An order that stops a job names the lease it is about. So it never meets the job that has come in its place, and a worker
// that nobody held when it was given is never told to stop a job.
import { ApiError, call } from "./api.js";
import { age, formatDuration, plural, poolId, seconds, shortName } from "./format.js";
import { countByState, parseCounts, workerState } from "./states.js";
import { state } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Worker} Worker
 * @typedef {import("./types.d.ts").ActionOptions} ActionOptions
 * @typedef {import("./types.d.ts").PoolContext} PoolContext
 * @typedef {"cordon" | "uncordon" | "drain" | "maintenance" | "resume" | "release" | "retire"} Verb
 *
 * @typedef {object} Field a choice in the dialog
 * @property {string} name
 * @property {string} label
 * @property {[string, string][]} values
 * @property {(worker: Worker) => boolean} [asked] whether it matters for a worker
 *
 * @typedef {object} Action
 * @property {string} label
 * @property {string} [title] stands before the worker's name in the dialog, if the label cannot
 * @property {string} says
 * @property {(worker: Worker) => boolean} can
 * @property {string} not why it cannot be given
 * @property {Field[]} [fields]
 * @property {(worker: Worker, chosen: ActionOptions, context: PoolContext) => string[]} effects
 * @property {(jobs: number, chosen: ActionOptions, context: PoolContext) => string[]} many the same for several workers
 * @property {(worker: Worker, chosen: ActionOptions) => string[]} [flags]
 * @property {(chosen: ActionOptions) => boolean} [harsh]
 * @property {string} method
 * @property {(worker: Worker, chosen: ActionOptions) => object} [request]
 */

/** Where orders come from. The replica puts the account before it of whoever has signed in. */
const ACTOR = "console";
/** An order that is not answered is sent so often, and never taken after this long. */
const [ATTEMPTS, RETRY_WINDOW_MS] = [4, 60_000];

/**
 * A word as a shell takes it. Job keys and labels are whatever a job says; what cannot be seen is written as its number.
 * @param {string} text
 */
export function quote(text) {
  if (/^[\w./:@=,+-]+$/.test(text)) return text;
  if (!/[\p{C}\u2028\u2029]/u.test(text)) return `'${text.replaceAll("'", "'\\''")}'`;
  const escaped = text.replace(
    /[\p{C}\u2028\u2029\\']/gu,
    (character) => `\\U${character.codePointAt(0)?.toString(16).padStart(8, "0")}`,
  );
  return `$'${escaped}'`;
}

/** @param {Worker} worker */
const describeJob = ({ lease }) => `${lease?.jobId}, which has run for ${formatDuration(age(lease?.grantedAt))},`;
/** @param {Worker} worker */
const isLeased = (worker) => Boolean(worker.lease);
/** Whether it is in Maintenance only until it is tried again by itself. @param {Worker} worker */
const hasRetryScheduled = (worker) => workerState(worker) === "MAINTENANCE" && Boolean(worker.maintenance?.retryAtMs);
/** Whether it is in use, or comes back by itself. @param {Worker} worker */
const isInService = (worker) => !["MAINTENANCE", "RETIRED"].includes(workerState(worker)) || hasRetryScheduled(worker);
/** What was ordered for after the job or the cleaning, but no cordon. @param {Worker} worker */
const hasPendingMove = (worker) =>
  ["BUSY", "CLEANING"].includes(workerState(worker)) && Boolean(worker.cordon?.then) && !worker.cordon?.drainDeadlineMs;

/** How their pool is besides these workers; if they are of several, the one with the fewest free. @param {Worker[]} workers */
export function poolContextFor(workers) {
  const pools = [...Map.groupBy(workers, ({ name }) => poolId(name))].map(([pool, selected]) => {
    const { workers: all, waiting = 0, spec } = state.pools.get(`pools/${pool}`) ?? {};
    return { pool, free: Math.max(0, parseCounts(all).AVAILABLE - countByState(selected).AVAILABLE), waiting, spec };
  });
  const [least] = pools.sort((a, b) => a.free - b.free || b.waiting - a.waiting);
  return { ...(least ?? { free: 0, waiting: 0 }), pool: pools.length > 1 ? least?.pool : undefined };
}
/** @param {PoolContext} around */
function describeCapacity({ free, waiting, pool = "the pool" }) {
  if (free) return `${plural(free, "other worker")} of ${pool} ${free === 1 ? "is" : "are"} free.`;
  return `No other worker of ${pool} is free${waiting ? `, and ${plural(waiting, "job waits", "jobs wait")}` : ""}.`;
}
/** @param {Worker} worker @param {PoolContext} around */
const describeStop = (worker, { spec }) =>
  `${describeJob(worker)} is stopped now: TERM, and KILL after ${
    formatDuration(seconds(spec?.lease?.stopGrace ?? "5s"))
  }. Its work is lost.`;
/** What happens to the jobs of several workers. @param {number} jobs @param {string} text */
const describeJobs = (jobs, text) => (jobs ? text : "Nobody holds them, so nothing is interrupted.");
/** @param {number} jobs */
const describeStopAll = (jobs) =>
  describeJobs(jobs, `${plural(jobs, "job is", "jobs are")} stopped now. Their work is lost.`);

/** The lease that an order is about, where it stops the job. @param {Worker} worker */
const leaseCondition = (worker) => ({ epoch: worker.lease?.epoch });
/** @param {Worker} worker @param {boolean} now */
const nowFlags = (worker, now) => now && isLeased(worker) ? ["--now", `--epoch ${worker.lease?.epoch}`] : [];
/** @param {Worker} worker @param {boolean} now */
const nowFields = (worker, now) => now && isLeased(worker) ? { now, ...leaseCondition(worker) } : {};

/** @type {Record<string, number>} */
const DEADLINES = { "2h": 7200, "30m": 1800, "10m": 600 };
/** @type {Record<string, string>} */
const AFTER_DRAIN = {
  ready: "is cleaned and stays out of use, cordoned",
  maintenance: "is cleaned and goes to Maintenance",
  retired: "is cleaned and never used again",
};
/** @type {Record<string, string>} */
const AFTER_IDLE_DRAIN = {
  ready: "It is out of use at once, cordoned.",
  maintenance: "It goes to Maintenance at once.",
  retired: "It is retired at once.",
};
/**
 * How long the job of a drained worker may go on: nobody's job is stopped that was not there.
 * @param {Worker} worker @param {ActionOptions} chosen
 */
const drainDeadline = (worker, { deadline }) => (deadline === "now" && !isLeased(worker) ? "10m" : deadline ?? "2h");

/** @type {Record<Verb, Action>} */
export const ACTIONS = {
  cordon: {
    label: "Cordon",
    says: "No new leases",
    can: (worker) => workerState(worker) !== "RETIRED" && (!worker.cordon || hasPendingMove(worker)),
    not: "It is cordoned or retired already.",
    effects: (worker, _, context) => [
      isLeased(worker) ? `${describeJob(worker)} keeps running.` : "Nobody holds it, so nothing is interrupted.",
      "It gets no further job until you uncordon it.",
      describeCapacity(context),
    ],
    many: (jobs, _, context) => [
      describeJobs(jobs, `${plural(jobs, "job keeps", "jobs keep")} running.`),
      "No further jobs come until you uncordon the workers.",
      describeCapacity(context),
    ],
    method: "CordonWorker",
  },
  uncordon: {
    label: "Uncordon",
    says: "Offer it again",
    can: (worker) =>
      workerState(worker) !== "RETIRED" && Boolean(worker.cordon) && !(hasPendingMove(worker) && isLeased(worker)),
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
    can: isInService,
    not: "It is out of use already.",
    fields: [
      {
        name: "deadline",
        label: "The job may keep running for",
        values: [["2h", "2 h"], ["30m", "30 min"], ["10m", "10 min"], ["now", "No longer: stop it now"]],
        asked: isLeased,
      },
      {
        name: "then",
        label: "Then",
        values: [["ready", "Stay clean, cordoned"], ["maintenance", "Maintenance"], ["retired", "Retire"]],
      },
    ],
    effects: (worker, chosen, context) => {
      const then = chosen.then ?? "ready";
      if (!isLeased(worker)) {
        const next = workerState(worker) === "CLEANING"
          ? `Then the worker ${AFTER_DRAIN[then]}.`
          : AFTER_IDLE_DRAIN[then] ?? "";
        return ["Nobody holds it, so nothing is interrupted.", next, describeCapacity(context)];
      }
      const rest = formatDuration(DEADLINES[chosen.deadline ?? ""] ?? 0);
      return [
        chosen.deadline === "now"
          ? describeStop(worker, context)
          : `${describeJob(worker)} may keep running for ${rest}. If it has not ended by then, it is stopped.`,
        `Then the worker ${AFTER_DRAIN[then]}.`,
        describeCapacity(context),
      ];
    },
    many: (jobs, { deadline, then }, context) => [
      deadline === "now" ? describeStopAll(jobs) : describeJobs(
        jobs,
        `${plural(jobs, "job")} may keep running for ${
          formatDuration(DEADLINES[deadline ?? ""] ?? 0)
        }. Any job still running then is stopped.`,
      ),
      `Then each worker ${AFTER_DRAIN[then ?? "ready"]}; without a job, at once.`,
      describeCapacity(context),
    ],
    flags: (worker, chosen) => [
      ...(drainDeadline(worker, chosen) === "now"
        ? nowFlags(worker, true)
        : [`--deadline ${drainDeadline(worker, chosen)}`]),
      ...(chosen.then === "ready" ? [] : [`--then ${chosen.then}`]),
    ],
    harsh: ({ deadline, then }) => deadline === "now" || then === "retired",
    method: "DrainWorker",
    request: (worker, chosen) => {
      const limit = drainDeadline(worker, chosen);
      const end = limit === "now" ? leaseCondition(worker) : { deadline: `${DEADLINES[limit]}s` };
      return { ...end, then: `THEN_${chosen.then?.toUpperCase()}` };
    },
  },
  maintenance: {
    label: "Maintenance",
    title: "Maintenance for",
    says: "Take it out of use",
    can: isInService,
    not: "It is out of use already.",
    fields: [{
      name: "how",
      label: "When",
      values: [["after", "After its job"], ["now", "Now"], ["hold", "Now, and keep everything as it is"]],
      asked: (worker) => isLeased(worker) || workerState(worker) === "CLEANING",
    }],
    effects: (worker, { how }, context) => {
      const cleaned = how === "hold"
        ? "Its cleaning ends now."
        : "It is being cleaned, and goes to Maintenance after that.";
      const there = hasRetryScheduled(worker) ? "Automatic retries stop." : "It goes to Maintenance at once.";
      const when = workerState(worker) === "CLEANING" ? cleaned : there;
      const end = how === "after"
        ? `${describeJob(worker)} keeps running; the worker goes to Maintenance after its return.`
        : describeStop(worker, context);
      const kept = formatDuration(seconds(context.spec?.retention?.holdMaxAge ?? "14400s"));
      return [
        isLeased(worker) ? end : `Nobody holds it. ${when}`,
        how === "hold"
          ? `The job's leftovers are kept for inspection, for ${kept} at most.`
          : "It stays there until you resume it.",
        describeCapacity(context),
      ];
    },
    many: (jobs, { how }, context) => [
      how === "after"
        ? describeJobs(
          jobs,
          `${plural(jobs, "job keeps", "jobs keep")} running; each worker goes to Maintenance after its return.`,
        )
        : describeStopAll(jobs),
      how === "hold"
        ? "The jobs' leftovers are kept for inspection."
        : "The workers stay in Maintenance until you resume them.",
      describeCapacity(context),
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
    can: (worker) => workerState(worker) === "MAINTENANCE" || hasPendingMove(worker),
    not: "It is not in Maintenance.",
    effects: (worker) => {
      if (hasPendingMove(worker)) return ["The pending action is canceled.", "The job keeps running."];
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
    can: (worker) => workerState(worker) === "LOST" || ["LOST", "DEPARTED"].includes(worker.retiredReason ?? ""),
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
    can: (worker) => workerState(worker) !== "RETIRED",
    not: "It is retired.",
    fields: [{ name: "how", label: "When", values: [["after", "After its job"], ["now", "Now"]], asked: isLeased }],
    effects: (worker, { how }, context) => {
      const end = how === "after"
        ? `${describeJob(worker)} keeps running; the worker is retired after its return.`
        : describeStop(worker, context);
      const when = workerState(worker) === "CLEANING" ? "It is retired once it is cleaned." : "It is retired at once.";
      return [
        isLeased(worker) ? end : `Nobody holds it. ${when}`,
        "This cannot be undone. The host can join again under another name.",
      ];
    },
    many: (jobs, { how }, context) => [
      how === "after"
        ? describeJobs(
          jobs,
          `${plural(jobs, "job keeps", "jobs keep")} running; each worker is retired after its return.`,
        )
        : describeStopAll(jobs),
      "This cannot be undone.",
      describeCapacity(context),
    ],
    flags: (worker, { how }) => nowFlags(worker, how === "now"),
    harsh: () => true,
    method: "RetireWorker",
    request: (worker, { how }) => nowFields(worker, how === "now"),
  },
};

/** The command that does the same. @param {Verb} verb @param {Worker} worker @param {ActionOptions} chosen */
export function command(verb, worker, chosen) {
  const flags = ACTIONS[verb].flags?.(worker, chosen) ?? [];
  const reason = chosen.reason ? [`--reason ${quote(chosen.reason)}`] : [];
  return ["remuda worker", verb, quote(shortName(worker.name)), ...flags, ...reason].join(" ");
}

const pause = (/** @type {number} */ ms) => new Promise((done) => setTimeout(done, ms));

/**
 * Gives an order to one worker. One that is not answered is sent again, and takes effect once at most.
 * @param {Verb} verb @param {Worker} worker @param {ActionOptions} chosen
 * @returns {Promise<ApiError | null>} why it was refused
 */
export async function sendAction(verb, worker, chosen) {
  const { method, request } = ACTIONS[verb];
  const id = [...crypto.getRandomValues(new Uint32Array(4))].map((n) => n.toString(16).padStart(8, "0")).join("");
  const notAfterMs = String(Number(state.header.logTimeMs ?? 0) + RETRY_WINDOW_MS);
  const fields = { name: worker.name, actor: ACTOR, reason: chosen.reason, ...request?.(worker, chosen) };
  for (let attempt = 1;; attempt++) {
    try {
      await call(`WorkerService/${method}`, { ...fields, request: { requestId: id, notAfterMs, attempt } });
      return null;
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      const isRetryable = error.code === "" || error.code === "unavailable";
      if (!isRetryable || attempt === ATTEMPTS) return error;
      await pause(300 * attempt);
    }
  }
}
