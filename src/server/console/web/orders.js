// Defines the operator actions on workers: their options, the description of their effects, the equivalent command and
// the API calls. The first value of each option is the least disruptive. The cluster decides what an action changes.
//
// A request that stops a job names the job's lease, so it cannot stop a later job on the same worker. For a worker that
// had no lease when the user confirmed, the request never asks to stop a job immediately.
import { ApiError, call, list } from "./api.js";
import { age, formatDeadline, formatDuration, plural, poolId, seconds, shortName } from "./format.js";
import { countByState, parseCounts, workerState } from "./states.js";
import { state } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Worker} Worker
 * @typedef {import("./types.d.ts").ActionOptions} ActionOptions
 * @typedef {import("./types.d.ts").PoolContext} PoolContext
 * @typedef {import("./types.d.ts").HostSelection} HostSelection
 * @typedef {import("./types.d.ts").Outcome} Outcome
 * @typedef {"cordon" | "uncordon" | "drain" | "maintenance" | "resume" | "release" | "retire" | "confirm-stopped"} Verb
 *
 * @typedef {object} Field an option in an action's dialog
 * @property {string} name
 * @property {string} label
 * @property {[string, string][]} values
 * @property {(worker: Worker) => boolean} [asked] whether the option applies to a worker
 *
 * @typedef {object} Action
 * @property {string} label
 * @property {string} [title] replaces `label` before the worker's name in the dialog's heading
 * @property {string} says the button's tooltip
 * @property {{can: (worker: Worker) => boolean, not: string}} [only] limits an action that neither gives nor ends an
 *   order to the workers that the command line would choose. `not` explains why the action does not apply.
 * @property {boolean} [isUndo] whether the action ends orders
 * @property {Field[]} [fields]
 * @property {(worker: Worker, chosen: ActionOptions, context: PoolContext) => string[]} [effects]
 *   describes the effects on one named worker
 * @property {(jobs: number, chosen: ActionOptions, context: PoolContext, host?: HostSelection) => string[]} many
 *   describes the effects on any number of workers, of which `jobs` are leased
 * @property {(worker: Worker, chosen: ActionOptions) => string[]} [flags] the equivalent command's flags, except --epoch
 * @property {(chosen: ActionOptions) => boolean} [harsh] whether to style the submit button as destructive
 * @property {string} method the method of `WorkerService` to call
 * @property {(worker: Worker, chosen: ActionOptions) => Record<string, unknown>} [request] additional request fields
 */

/** The maximum number of requests in flight when an action applies to several workers. */
const MAX_CONCURRENT_ACTIONS = 4;
/** The maximum number of attempts for a request, and the time after which the cluster no longer executes it. */
const [ATTEMPTS, RETRY_WINDOW_MS] = [4, 60_000];

/**
 * Quotes a shell argument. Job keys and labels can contain any character, so unprintable ones are written as Unicode
 * escapes.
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
/** Returns true if the worker is in Maintenance and will be retried automatically. @param {Worker} worker */
const hasRetryScheduled = (worker) => workerState(worker) === "MAINTENANCE" && Boolean(worker.maintenance?.retryAtMs);
/** Returns true if the worker is retired only until its agent registers it again. @param {Worker} worker */
const mayReturn = (worker) => ["LOST", "DEPARTED"].includes(worker.retiredReason ?? "");
/** @param {Worker} worker */
export const isRetiredForGood = (worker) => workerState(worker) === "RETIRED" && !mayReturn(worker);

/**
 * Returns the capacity of the workers' pool, not counting these workers. If they are in several pools, uses the one
 * with the fewest free workers.
 * @param {Worker[]} workers
 */
export function poolContextFor(workers) {
  const pools = [...Map.groupBy(workers, ({ name }) => poolId(name))].map(([pool, selected]) => {
    const { workers: all, waiting = 0, spec } = state.pools.get(`pools/${pool}`) ?? {};
    return { pool, free: Math.max(0, parseCounts(all).AVAILABLE - countByState(selected).AVAILABLE), waiting, spec };
  });
  const [least] = pools.sort((a, b) => a.free - b.free || b.waiting - a.waiting);
  return { ...(least ?? { free: 0, waiting: 0 }), pool: pools.length > 1 ? least?.pool : undefined };
}
/** @param {PoolContext} context */
function describeCapacity({ free, waiting, pool = "the pool" }) {
  if (free) return `${plural(free, "other worker")} of ${pool} ${free === 1 ? "is" : "are"} free.`;
  return `No other worker of ${pool} is free${waiting ? `, and ${plural(waiting, "job waits", "jobs wait")}` : ""}.`;
}
/** @param {Worker} worker @param {PoolContext} around */
const describeStop = (worker, { spec }) =>
  `${describeJob(worker)} is stopped now: TERM, and KILL after ${
    formatDuration(seconds(spec?.lease?.stopGrace ?? "5s"))
  }. Its work is lost.`;
/**
 * Returns `text`, or a sentence that nothing is interrupted if there are no jobs.
 * @param {number} jobs @param {string} text
 */
const describeJobs = (jobs, text) => (jobs ? text : "Nobody holds them, so nothing is interrupted.");
/** @param {number} jobs */
const describeStopAll = (jobs) =>
  describeJobs(jobs, `${plural(jobs, "job is", "jobs are")} stopped now. Their work is lost.`);

/** Returns the request field that restricts an action to the worker's current lease. @param {Worker} worker */
const leaseCondition = (worker) => ({ epoch: worker.lease?.epoch });
/** @param {Worker} worker @param {boolean} now */
const nowFlags = (worker, now) => now && isLeased(worker) ? ["--now"] : [];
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
 * Returns the deadline for a drain. For a worker without a lease, "now" becomes 10 minutes, so that a job that has just
 * started is not stopped unseen.
 * @param {Worker} worker @param {ActionOptions} chosen
 */
const drainDeadline = (worker, { deadline }) => (deadline === "now" && !isLeased(worker) ? "10m" : deadline ?? "2h");

/** @param {string} orders the kinds of order that the undo ends @param {ActionOptions} chosen */
const describeUndo = (orders, { owner }) => [
  `This ends only the ${orders} that ${
    owner ? `${owner} has` : "you have"
  } given. Everybody else's orders stay in force.`,
  "After its last order has ended, a worker is cleaned and checked once before it becomes available.",
];

const HANDOVER_WARNING = "Warning: Remuda cannot verify this. A holder that is still active will have its resource " +
  "reset, and will then share it with the next job.";

/** @type {Record<Verb, Action>} */
export const ACTIONS = {
  cordon: {
    label: "Cordon",
    says: "No new leases",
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
    says: "End a cordon or drain",
    isUndo: true,
    many: (_, chosen) => describeUndo("cordons and drains", chosen),
    method: "UncordonWorker",
  },
  drain: {
    label: "Drain",
    says: "Cordon, and stop the job at a deadline",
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
    fields: [{
      name: "how",
      label: "When",
      values: [["after", "After its job"], ["now", "Now"], ["hold", "Now, and keep everything as it is"]],
      asked: (worker) => isLeased(worker) || workerState(worker) === "CLEANING",
    }],
    effects: (worker, { how }, context) => {
      const cleaned = how === "hold" ? "Its cleaning ends now." : "It goes to Maintenance once it is cleaned.";
      const there = hasRetryScheduled(worker) ? "Automatic retries stop." : "It is out of use at once.";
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
    isUndo: true,
    many: (_jobs, chosen, _context, host) => [
      ...describeUndo("Maintenance orders, holds and pending retirements", chosen),
      host
        ? "Failed checks are retried. A worker that its job has reported broken stays out until you resume it by name."
        : "Failed checks are retried, free workers are checked again, and jobs' reports of damage are cleared.",
    ],
    method: "ResumeWorker",
  },
  release: {
    label: "Release",
    says: "Let another host take its name",
    only: { can: (worker) => workerState(worker) === "LOST" || mayReturn(worker), not: "Its agent is connected." },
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
  "confirm-stopped": {
    label: "Confirm stopped",
    title: "Confirm that nobody uses",
    says: "Stop waiting for its former holder",
    only: { can: (worker) => Boolean(worker.handover), not: "It is not waiting for a former holder." },
    effects: ({ handover }) => [
      `You confirm that ${handover?.jobId || "every former holder"} has stopped using it.`,
      `Its cleaning no longer waits until ${formatDeadline(handover?.deadline)}.`,
      HANDOVER_WARNING,
    ],
    many:
      () => ["You confirm that all their former holders have stopped, so cleaning no longer waits.", HANDOVER_WARNING],
    harsh: () => true,
    method: "ConfirmHolderStopped",
    request: ({ handover }) => ({ deadlineMs: handover?.deadlineMs }),
  },
};

/**
 * Returns the workers to which an action is sent. Orders and undos for a host go to all of its workers.
 * @param {Verb} verb @param {Worker[]} workers @param {HostSelection} [host]
 */
export const recipients = (verb, workers, host) =>
  workers.filter(ACTIONS[verb].only?.can ?? ((worker) => host || !isRetiredForGood(worker)));

/**
 * Formats a flag with its value, or returns nothing if there is no value.
 * @param {string} name @param {unknown} value
 */
const flag = (name, value) => value ? [`--${name}${`${value}`.startsWith("-") ? "=" : " "}${quote(`${value}`)}`] : [];

/**
 * Returns the equivalent `remuda` command for a host, or else one line for each worker.
 * @param {Verb} verb @param {Worker[]} workers @param {ActionOptions} chosen @param {HostSelection} [host]
 */
export function commands(verb, workers, chosen, host) {
  const { flags, request } = ACTIONS[verb];
  const audit = [...flag("reason", chosen.reason), ...flag("actor", chosen.actor)];
  const command = (/** @type {string[]} */ target, /** @type {Worker | undefined} */ worker) =>
    ["remuda worker", verb, ...target, ...(worker && flags?.(worker, chosen) || []), ...audit].join(" ");

  // The command line cannot name the leases of a whole host, so only the requests do.
  if (host) {
    return command([...flag("host", host.name), ...flag("pool", host.pool)], workers.find(isLeased) ?? workers[0]);
  }
  return workers.map((worker) =>
    command([quote(shortName(worker.name)), ...flag("epoch", request?.(worker, chosen).epoch)], worker)
  ).join("\n");
}

const pause = (/** @type {number} */ ms) => new Promise((done) => setTimeout(done, ms));

/**
 * Sends an action for one worker. Retries if there is no response or the cluster is unavailable. All attempts have the
 * same request ID, so the action takes effect at most once.
 * @param {Verb} verb @param {Worker} worker @param {ActionOptions} chosen @param {HostSelection} [host]
 * @returns {Promise<Outcome>}
 */
async function sendToWorker(verb, worker, chosen, host) {
  const { method, request, only } = ACTIONS[verb];
  const id = [...crypto.getRandomValues(new Uint32Array(4))].map((n) => n.toString(16).padStart(8, "0")).join("");
  const notAfterMs = String(Number(state.header.logTimeMs ?? 0) + RETRY_WINDOW_MS);
  const source = host
    ? { kind: "KIND_SELECTION", selection: `host=${host.name}`, pool: host.pool }
    : { kind: "KIND_WORKER" };
  const fields = {
    name: worker.name,
    actor: chosen.actor,
    reason: chosen.reason,
    ...(only ? {} : { source }),
    ...request?.(worker, chosen),
  };

  const subject = shortName(worker.name);
  for (let attempt = 1;; attempt++) {
    try {
      const options = { requestId: id, notAfterMs, attempt };
      return { subject, response: await call(`WorkerService/${method}`, { ...fields, request: options }) };
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      const isRetryable = error.code === "" || error.code === "unavailable";
      const isSkipped = host && error.reason === "WRONG_STATE" && workerState(worker) === "RETIRED";
      if (!isRetryable || attempt === ATTEMPTS) return { subject, error, isSkipped };
      await pause(300 * attempt);
    }
  }
}

/**
 * Sends an action for the workers that the user saw, or for all workers of a host, a few at a time.
 * @param {Verb} verb @param {Worker[]} seen @param {ActionOptions} chosen @param {HostSelection} [host]
 */
export async function sendAction(verb, seen, chosen, host) {
  /** @type {Outcome[]} */
  const outcomes = [];
  const send = async (/** @type {Worker[]} */ workers) => {
    const remaining = recipients(verb, workers, host).values();
    const next = async () => {
      for (const worker of remaining) outcomes.push(await sendToWorker(verb, worker, chosen, host));
    };
    await Promise.all(Array.from({ length: MAX_CONCURRENT_ACTIONS }, next));
  };
  if (!host) return await send(seen).then(() => outcomes);

  // The list has no leases and no waits, so a request can name only those that the user saw.
  const parent = `pools/${host.pool ?? "-"}`;
  const request = { parent, selector: `host=${host.name}`, readMask: "name,state,retiredReason", read: {} };
  const seenByName = new Map(seen.map((worker) => [worker.name, worker]));
  const sendToTheRest = async () => {
    /** @type {Worker[]} */
    const listed = await list("WorkerService/ListWorkers", request, "workers");
    const done = new Set(outcomes.map(({ subject }) => subject));
    const rest = listed.filter(({ name }) => !done.has(shortName(name)));
    await send(rest.map((worker) => ({ ...seenByName.get(worker.name), ...worker })));
  };
  try {
    await sendToTheRest();
    // Workers may have joined the host while those requests were in flight.
    await sendToTheRest();
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    outcomes.push({ subject: `Cannot list the workers of ${host.name}`, error });
  }
  return outcomes;
}
