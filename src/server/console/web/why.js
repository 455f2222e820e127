// Turns API data into sentences that explain why a job waits, why a worker is unavailable and what needs attention.
// These functions have no side effects.
import {
  age,
  capitalize,
  formatDeadline,
  formatDuration,
  formatEnum,
  hostUrl,
  plural,
  poolId,
  resourceUrl,
  seconds,
  secondsUntil,
  shortName,
  workerId,
} from "./format.js";
import { formatCounts, parseCounts, workerState } from "./states.js";

/**
 * @typedef {import("./types.d.ts").Worker} Worker
 * @typedef {import("./types.d.ts").Need} Need
 * @typedef {import("./types.d.ts").State} State
 */

/**
 * Explains why a job is waiting, and whether it can be served without an operator's help.
 * @param {import("./types.d.ts").Waiter} waiter
 */
export function explainWait(waiter) {
  const { fits, selector, worker, count = 1, expiresAt, stuck, ahead, heldBackBy, expectedWait } = waiter;
  const counts = { ...parseCounts(fits), RETIRED: 0 };
  const total = Object.values(counts).reduce((sum, n) => sum + n, 0);
  const rest = formatDuration(secondsUntil(expiresAt));
  const starting = waiter.hostsStarting && `${plural(waiter.hostsStarting, "host is", "hosts are")} starting for it.`;
  if (starting && !heldBackBy && (total < count || stuck)) return starting;
  if (total < count) {
    const whom = worker ? `worker ${workerId(worker)}` : "worker of this pool";
    const none = selector
      ? `No ${whom} has ${selector}.`
      : worker
      ? `There is no ${whom}.`
      : "This pool has no worker.";
    const few = `Only ${plural(total, "worker would fit", "workers would fit")}, and it wants ${count} at once.`;
    const joins = total ? "Unless more join" : "Unless one joins";
    return `${total ? few : none} ${joins}, the job can never start. It waits for another ${rest}.`;
  }
  const would = plural(total, "worker would fit", "workers would fit");
  if (stuck) {
    const who = count > 1 ? "more come" : "one comes";
    const back = `Unless ${who} back, the job can never start. It waits for another ${rest}.`;
    return `${would}, but ${count > 1 ? "too few are" : "none is"} in use: ${formatCounts(counts)}. ${back}`;
  }
  const next = count > 1 ? `Free workers are reserved for it until it has ${count}.` : "It gets the next free worker.";
  const shared = waiter.reason ? ` ${capitalize(waiter.reason)}.` : "";
  if (heldBackBy) return `${would}: ${formatCounts(counts)}.${shared}`;
  const reserved = counts.AVAILABLE >= count ? " The free workers are reserved for a job that needs several." : "";
  const place = ahead ? ` ${plural(ahead, "job")} before it.${reserved}` : shared ? "" : ` ${next}`;
  const outlook = starting ? ` ${starting}` : formatExpectedWait(seconds(expectedWait));
  return `${would}: ${formatCounts(counts)}.${place}${shared}${outlook}`;
}

/** Formats an expected wait, rounded in the same way as on the command line. @param {number} wait in seconds */
function formatExpectedWait(wait) {
  if (!(wait >= 5)) return "";
  const rounded = wait < 55
    ? `${Math.round(wait / 10) * 10} s`
    : wait < 5400
    ? `${Math.round(wait / 60)} min`
    : `${Math.round(wait / 3600)} h`;
  return ` About ${rounded} to go.`;
}

/** The actor that is recorded when a job is preempted under the pool's `make_way` setting. */
export const PREEMPTION_ACTOR = "make_way";

/** Formats the reason why a worker is in Maintenance. @param {string} reason @param {string} [subject] */
export function formatReason(reason, subject) {
  const special = {
    PROBE_FAILED: `probe ${subject} failed`,
    PROBE_UNKNOWN: `probe ${subject} was inconclusive`,
    CLEANING_FAILED: `step ${subject} failed`,
    DECLARED_BROKEN: "reported broken by its job",
    JOBS_FAILED: "too many jobs in a row failed on it",
    OPERATOR: "taken out of service",
    HELD: "kept as its job left it",
  }[reason];
  return special ?? formatEnum(reason);
}

/**
 * Like `formatReason`, but also names the operator if one sent the worker to Maintenance.
 * @param {import("./types.d.ts").Maintenance} maintenance
 */
export function describeMaintenance({ reason: name, subject, actor, actorReason }) {
  const byOperator = actor && ["OPERATOR", "HELD"].includes(name);
  return `${formatReason(name, subject)}${byOperator ? ` by ${formatActor({ actor, reason: actorReason })}` : ""}`;
}

/** @type {Record<string, string>} */
const GIVEN_UP = {
  FLAPPING: "It recovers and fails again, so automatic retries have stopped.",
  RETRIES_SPENT: "It has used all the retries that its pool allows.",
  FELL_IN_PROBATION: "It recovered automatically but failed again during probation.",
};
/** @type {Record<string, string>} */
const RETIRED = {
  OPERATOR: "An operator retired it.",
  SPENT: "It had reached the age or the number of leases that its pool permits.",
  LOST: "Its agent stayed away for too long.",
  DO_NOT_REUSE: "Its job said that it must not be used again.",
  DEPARTED: "Its agent gave it up, for example because its host shut down. It returns if the agent registers it again.",
};
/** Describes the state that a worker moves to after its job and cleaning. @type {Record<string, string>} */
const THEN = {
  READY: "stays cordoned",
  MAINTENANCE: "goes to Maintenance",
  HELD: "is kept as it is",
  RETIRED: "is retired",
};

/** Short forms of `THEN` for table rows, as in "build-7, then Maintenance by alice". @type {Record<string, string>} */
export const NEXT = { READY: "cordoned", MAINTENANCE: "Maintenance", HELD: "kept as it is", RETIRED: "retired" };

/**
 * Formats the actor of an operator action, with the reason if there is one.
 * @param {{actor?: string, reason?: string}} order
 */
export const formatActor = ({ actor, reason }) => `${actor || "somebody"}${reason ? ` (${reason})` : ""}`;

/** The name of each kind of obligation. @type {Record<string, string>} */
const OBLIGATION_NAMES = {
  KIND_CORDON: "Cordon",
  KIND_DRAIN: "Drain",
  KIND_MAINTENANCE: "Maintenance",
  KIND_HOLD: "Hold",
  KIND_RETIREMENT: "Retirement",
  KIND_BROKEN: "Declared broken",
  KIND_DO_NOT_REUSE: "Declared not reusable",
  KIND_DEPARTURE: "Given up",
  KIND_PREEMPTION: "Preemption",
  KIND_FAILED_CHECK: "Failed check",
  KIND_QUARANTINE: "Quarantine for failed jobs",
  KIND_UNCLEANED_JOB: "Not cleaned since its use",
};

/**
 * Describes an obligation in two parts: its kind, and who gave it how and why.
 * @param {import("./types.d.ts").Obligation} obligation
 */
export function describeObligation({ kind, source, actor, reason }) {
  const selection = source?.selection ? ` of ${source.selection}` : "";
  const by = actor ? ` by ${source?.kind === "KIND_JOB" ? "job " : ""}${actor}` : "";
  return [OBLIGATION_NAMES[kind] ?? kind, `${selection}${by}${reason ? `: ${reason}` : ""}`];
}

/**
 * Returns the seconds from the log time `now` until the log time `at`.
 * @param {string | undefined} at @param {string | undefined} now
 */
const secondsUntilLogTime = (at, now) => Math.max(0, (Number(at ?? 0) - Number(now ?? 0)) / 1000);

/** @typedef {{text: string, todo?: string, verb?: string}} Explanation */

/** @param {Worker} worker @param {string | undefined} logTime @returns {Explanation} */
function explainBusy({ lease, cordon }, logTime) {
  const held = `Held by ${lease?.jobId}${lease?.holder ? `, for ${lease.holder}` : ""}.`;
  if (cordon?.drainDeadlineMs) {
    const rest = secondsUntilLogTime(cordon.drainDeadlineMs, logTime);
    if (cordon.actor === PREEMPTION_ACTOR) {
      return { text: `${held} It will be preempted ${cordon.reason} in ${formatDuration(rest)}.` };
    }
    const then = THEN[cordon.then || "READY"];
    const stop = `Cordoned by ${formatActor(cordon)}: the job is stopped in ${
      formatDuration(rest)
    }, unless it ends before.`;
    const text = `${held} ${stop} Then the worker is cleaned and ${then}.`;
    return { text, todo: "Uncordon it to let the job keep running.", verb: "uncordon" };
  }
  if (cordon?.then) {
    const text = `${held} After that job it ${THEN[cordon.then]}, as requested by ${formatActor(cordon)}.`;
    return { text, todo: "Resume it to cancel that.", verb: "resume" };
  }
  if (cordon) return { text: `${held} It gets no further job: cordoned by ${formatActor(cordon)}.`, verb: "uncordon" };
  return { text: `${held} The lease expires if the job stops renewing it.` };
}

/** @param {Worker} worker @param {string | undefined} logTime @param {number} failures @returns {Explanation} */
function explainMaintenance({ maintenance }, logTime, failures) {
  if (!maintenance) return { text: "" };
  const what = `${capitalize(describeMaintenance(maintenance))}.`;
  if (maintenance.givenUp) {
    const todo = "Find what its failures have in common, fix it on the host, then resume it.";
    return { text: `${what} ${GIVEN_UP[maintenance.givenUp] ?? ""}`, todo, verb: "resume" };
  }
  if (maintenance.retryAtMs) {
    const rest = secondsUntilLogTime(maintenance.retryAtMs, logTime);
    const text = `${what} It is cleaned and checked again automatically ${
      rest ? `in ${formatDuration(rest)}` : "now"
    }.`;
    const todo = failures > 1
      ? `It has failed ${failures} times in the same way. Fix the problem on the host, then resume it.`
      : "If the cause does not go away by itself, fix it on the host. Resume it to retry immediately.";
    return { text, todo, verb: "resume" };
  }
  return { text: `${what} It waits for an operator.`, todo: "Resume it when the host is healthy.", verb: "resume" };
}

/** Says whom a lease-only worker waits for, and until when. @param {import("./types.d.ts").Handover} handover */
export const describeHandover = ({ jobId, deadline, leasedWorker }) => {
  const holder = leasedWorker ? `the running job on ${shortName(leasedWorker)}` : jobId || "a former holder";
  return `waits until ${formatDeadline(deadline)} for ${holder} to stop`;
};

/**
 * Explains a worker's state. The result may include advice (`todo`) and a recommended action (`verb`).
 * @param {Worker} worker @param {{logTime?: string, lost?: string, failures?: number}} known @returns {Explanation}
 */
export function explainWorker(worker, known) {
  const { handover, cordon } = worker;
  const explanation = explainState(worker, known);
  if (!handover) return explanation;

  const wait = `Its cleaning ${describeHandover(handover)} using it.`;
  if (workerState(worker) !== "CLEANING") return { ...explanation, text: `${explanation.text} ${wait}` };

  // No action is highlighted, because waiting is the safe choice.
  const then = cordon ? ` Then it ${THEN[cordon.then || "READY"]}, as requested by ${formatActor(cordon)}.` : "";
  return { text: `${wait}${then}`, todo: "If you know that the holder has stopped, confirm that to end the wait." };
}

/** @param {Worker} worker @param {{logTime?: string, lost?: string, failures?: number}} known @returns {Explanation} */
function explainState(worker, { logTime, lost, failures = 0 }) {
  const { cordon, run } = worker;
  switch (workerState(worker)) {
    case "AVAILABLE":
      return { text: "Ready for a job. The next matching job gets it." };
    case "BUSY":
      return explainBusy(worker, logTime);
    case "CLEANING": {
      if (run?.cause === "HEALTH_CHECK") return { text: "Being checked, because its agent has found it unhealthy." };
      const text = `Being cleaned and checked (${formatEnum(run?.cause)}), attempt ${run?.attempt ?? 1}.`;
      if (!cordon) return { text: `${text} It becomes available once nothing is left and all checks pass.` };
      return { text: `${text} Then it ${THEN[cordon.then || "READY"]}, as requested by ${formatActor(cordon)}.` };
    }
    case "READY":
      if (!cordon) return { text: "Clean and healthy; it will be available shortly." };
      return {
        text: `It is idle, and cordoned by ${formatActor(cordon)}.`,
        todo: "Uncordon it to have it cleaned, checked and offered again.",
        verb: "uncordon",
      };
    case "MAINTENANCE":
      return explainMaintenance(worker, logTime, failures);
    case "LOST":
      return {
        text:
          `Its agent ${worker.agent} has been silent for ${
            formatDuration(age(worker.since))
          }. When it is back, the worker is ` +
          "cleaned and offered again, unless an order keeps it out.",
        todo: `Check the host.${
          lost ? ` After ${formatDuration(Number.parseFloat(lost))} the worker is retired.` : ""
        }`,
      };
    default:
      return { text: RETIRED[worker.retiredReason ?? ""] ?? "It is not used again." };
  }
}

/** @typedef {{state: State, subject: string, text: string, href: string, link: string}} NeedSummary */

/**
 * Describes a need (a problem that needs attention) in a sentence, with an icon and a link.
 * @param {Need} need @returns {NeedSummary}
 */
export function describeNeed(need) {
  const { pool: name, subject = "", detail = "", worker, count = 1, since } = need;
  const pool = poolId(name);
  const href = resourceUrl(worker || name);
  const [first, ...rest] = detail.split(" ");
  const ago = formatDuration(age(since));
  /** @type {Record<string, () => NeedSummary>} */
  const kinds = {
    NO_WORKERS: () => ({
      state: "MAINTENANCE",
      subject: pool,
      text: `has no worker in service: ${detail}.`,
      href,
      link: "See the pool",
    }),
    POOL_TOO_SMALL: () => ({
      state: "MAINTENANCE",
      subject: pool,
      text: detail
        ? `has no worker to spare: ${detail}.`
        : `has no worker to spare. ${plural(count, "job waits", "jobs wait")}, the first for ${ago}.`,
      href,
      link: detail ? "See the pool" : "See who waits",
    }),
    WAITS_IN_VAIN: () => ({
      state: "MAINTENANCE",
      subject,
      text: `${count > 1 ? `and ${plural(count - 1, "other job")} wait` : "waits"} for ${
        detail || "a worker"
      }, and ${pool} has ${detail ? "too few in service that fit" : "none in service"}.`,
      href,
      link: "See who waits",
    }),
    AGENT_SILENT: () => ({
      state: "LOST",
      subject: `${plural(count, "worker")} of ${pool}`,
      text: `${count === 1 ? "is" : "are"} lost: ${detail || "their host"} ${
        since ? `has been silent for ${ago}` : "is silent"
      }.`,
      // The detail is "host NAME". It names the agent instead if the workers have no `host` label.
      href: rest[0] && rest[0] !== subject ? hostUrl(rest[0]) : `${href}?state=lost`,
      link: "See the host",
    }),
    WORKERS_REFUSED: () => ({
      state: "MAINTENANCE",
      subject,
      text: `cannot register ${plural(count, "worker")} in ${pool}: ${detail}.`,
      href,
      link: "See the pool",
    }),
    AGENT_UNREACHABLE: () => ({
      state: "MAINTENANCE",
      subject: subject || "A host",
      text: `serves ${pool}, but clients cannot reach its agent: ${detail}.`,
      href,
      link: "See the pool",
    }),
    ROOT_BUILD_FAILED: () => ({
      state: "MAINTENANCE",
      subject,
      text: `cannot build the root of ${pool}: ${detail}`,
      href,
      link: "See the pool",
    }),
    REPLICAS_FULL: () => ({
      state: "MAINTENANCE",
      subject: pool,
      text: `cannot start a job: ${detail}.`,
      href: "#/cluster",
      link: "See the cluster",
    }),
    HOSTS_FAILING: () => ({
      state: "MAINTENANCE",
      subject: pool,
      text: `has a problem with its managed hosts: ${detail}`,
      href,
      link: "See the hosts",
    }),
    HOSTS_AWAIT_ADOPTION: () => ({
      state: "MAINTENANCE",
      subject: pool,
      text: "was restored from a backup, and leaves its managed hosts alone until an administrator adopts them.",
      href,
      link: "See the hosts",
    }),
    POOL_OUTAGE: () => ({
      state: "MAINTENANCE",
      subject: `${plural(count, "worker")} of ${pool}`,
      text: `failed the same check: ${formatReason(first ?? "", rest.join(" "))}. They return when the cause is fixed.`,
      href: `${href}?state=maintenance`,
      link: "See the workers",
    }),
    ALL_JOBS_FAILING: () => ({
      state: "MAINTENANCE",
      subject: pool,
      text: `has had ${plural(count, "failed job")} in a row, and no success for ${ago}. Its workers stay in service.`,
      href,
      link: "See the pool",
    }),
    PROBE_SUSPENDED: () => ({
      state: "MAINTENANCE",
      subject: `${pool}: probe ${subject}`,
      text: "failed on so many workers that it may be faulty. Health checks ignore it until you resume it.",
      href,
      link: "See the probe",
    }),
    JOB_KEY_FENCED: () => ({
      state: "MAINTENANCE",
      subject: `Job key ${subject}`,
      text: `is blocked in ${pool}: its jobs left ${plural(count, "worker")} dirty, and can no longer lease workers.`,
      href,
      link: "See the key",
    }),
    WORKERS_OUT_OF_SERVICE: () => ({
      state: "MAINTENANCE",
      subject: worker ? shortName(worker) : `${plural(count, "worker")} of ${pool}`,
      text: worker ? `waits for you: ${formatReason(first ?? "", rest.join(" "))}.` : "wait for an operator.",
      href: worker ? href : `${href}?state=maintenance`,
      link: worker ? "See what was found" : "See the workers",
    }),
    HANDOVER_WAITING: () => ({
      state: "CLEANING",
      subject: worker ? shortName(worker) : `${plural(count, "worker")} of ${pool}`,
      text: worker
        ? `waits until ${formatDeadline(need.until)} for its former holder to stop.`
        : `wait for their former holders to stop, the last until ${formatDeadline(need.until)}.`,
      href: worker ? href : `${href}?state=cleaning`,
      link: worker ? "See the worker" : "See the workers",
    }),
    WORKERS_HELD_BACK: () => ({
      state: "READY",
      subject: worker ? shortName(worker) : `${plural(count, "worker")} of ${pool}`,
      text: `${worker ? `was cordoned by ${detail}` : "were cordoned, the first"} ${ago} ago. Still needed?`,
      href: worker ? href : `${href}?state=ready,maintenance`,
      link: "See it",
    }),
  };
  const other = () => ({
    state: /** @type {State} */ ("MAINTENANCE"),
    subject: subject || pool,
    text: detail,
    href,
    link: "See it",
  });
  return (kinds[need.kind] ?? other)();
}
