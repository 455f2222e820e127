// The page for one job: its status, its commands with their live output, its worker and return, and who has visited it.
import { copyable } from "../actions.js";
import { ApiError, call, list, STALE } from "../api.js";
import { announce, h, refill } from "../dom.js";
import {
  age,
  bytes,
  formatDuration,
  formatLabels,
  hostUrl,
  plural,
  resourceUrl,
  seconds,
  shortName,
  timestampWithTime,
} from "../format.js";
import {
  confirmStop,
  exactName,
  isLive,
  jobUrl,
  listEndedJobs,
  listLiveJobs,
  stopDisabledReason,
  waiterAsJob,
} from "../jobs.js";
import { quote } from "../orders.js";
import { ownActor } from "../session.js";
import { MAX_OUTPUT_CHARS, output } from "../output.js";
import { poll, state } from "../store.js";
import { explainWait, PREEMPTION_ACTOR } from "../why.js";

/**
 * @typedef {import("../types.d.ts").Job} Job
 * @typedef {import("../types.d.ts").JobCommand} JobCommand
 * @typedef {import("../types.d.ts").Visit} Visit
 */

const POLL_MS = 1000;
/** The number of a job's most recent commands to show. */
const MAX_COMMANDS = 10;

/** Returns a heading that describes the job's state, and possibly a sentence with details. @param {Job} job */
function describeStatus(job) {
  const { jobId, exitCode, stoppedBy = "somebody", stopReason } = job;
  const took = formatDuration(job.endedAt ? seconds(job.took) : age(job.beganAt));
  if (job.waiter) return [`${jobId} has waited for ${took}`, explainWait(job.waiter)];
  /** @type {Record<string, string[]>} */
  const texts = {
    STATE_RUNNING: [`${jobId} has run for ${took}`, job.executionEndpoint ? "" : "Its host does not answer."],
    STATE_SUCCEEDED: [`${jobId} succeeded after ${took}`],
    STATE_FAILED: [`${jobId} failed${exitCode === undefined ? "" : ` with status ${exitCode}`} after ${took}`],
    STATE_STOPPED: [
      `${jobId} was stopped after ${took}`,
      stoppedBy === PREEMPTION_ACTOR
        ? `Preempted ${stopReason}.`
        : `By ${stoppedBy}${stopReason ? `: ${stopReason}` : "."}`,
    ],
    STATE_LOST: [`${jobId} was lost after ${took}`, "Its host restarted or stopped responding."],
    STATE_EXPIRED: [
      `${jobId} expired after ${took}`,
      "Its lease was not renewed or reached the pool's lease.max.",
    ],
  };
  return texts[job.state] ?? [jobId];
}

/** @typedef {{job?: Job, visits?: Visit[], waited?: string, reason?: string}} JobDetails */

/** @param {Job} job @param {JobDetails} known */
function facts(job, { visits = [], waited, reason }) {
  const { worker, host, holder, jobLabels, beganAt, endedAt, returnName, waiter } = job;
  const onHost = host ? [", ", h("a", { href: hostUrl(host) }, `host ${host}`)] : null;
  const visited = (/** @type {Visit} */ { actor, enters, beganAt }) =>
    h("p", {}, timestampWithTime(beganAt), ` ${actor} ${enters ? "ran commands" : "read the output"}`);
  // Every access is recorded as a separate visit, so show only the last visit of each kind for each actor.
  const inOrder = visits.toSorted((one, other) => Date.parse(one.beganAt ?? "") - Date.parse(other.beganAt ?? ""));
  const last = [...new Map(inOrder.map((visit) => [`${visit.enters} ${visit.actor}`, visit])).values()];
  /** @type {[string, import("../types.d.ts").Child][]} */
  const rows = [
    ["Pool", waiter && h("a", { href: resourceUrl(waiter.pool) }, shortName(waiter.pool))],
    ["Worker", worker && [h("a", { href: resourceUrl(worker) }, shortName(worker)), onHost]],
    ["By", holder],
    ["Time", [timestampWithTime(beganAt), endedAt ? [" to ", timestampWithTime(endedAt)] : null]],
    ["Waited", reason && `${seconds(waited) ? formatDuration(seconds(waited)) : "No"}: ${reason}`],
    ["Labels", formatLabels(jobLabels, ", ")],
    ["Return", returnName && h("a", { href: resourceUrl(returnName) }, "What cleaning found")],
    ["Visits", last.length > 0 && last.map(visited)],
  ];
  return rows.filter(([, value]) => value).map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]);
}

/** @param {import("../types.d.ts").OutOfMemory} outOfMemory */
function describeOutOfMemory({ kills = "1", limitBytes }) {
  const cause = Number(limitBytes ?? 0)
    ? `The job's limit is ${bytes(limitBytes)} (the agent's job_memory_bytes).`
    : "The worker's host, or a container on it, had no memory left.";
  return `Out of memory: the kernel killed ${kills} ${kills === "1" ? "process" : "processes"} of the job. ${cause}`;
}

/** @param {import("../types.d.ts").JobUsage} usage */
function describeUsage({ cpuTime, peakMemoryBytes, cpus, memoryLimitBytes }) {
  const cpu = `Used ${formatDuration(seconds(cpuTime))} of CPU time${cpus ? ` on ${plural(cpus, "CPU")}` : ""}.`;
  const limit = memoryLimitBytes ? ` of ${bytes(memoryLimitBytes)}` : "";
  return peakMemoryBytes ? `${cpu} Peak memory: ${bytes(peakMemoryBytes)}${limit}.` : cpu;
}

/**
 * Shows a job's commands and output in `container`, and returns a function that fetches new output. Access to the
 * output needs a visit, which the first call starts.
 * @param {Element} container @param {Job} job
 */
function outputReader(container, job) {
  const { worker, epoch } = job;
  const [note, commands] = [h("div"), h("div")];
  container.append(h("h2", {}, "Output"), commands, note);
  /** @type {Map<string, {part: Element, view: ReturnType<typeof output>, at: Record<string, number>, ended: boolean}>} */
  const shown = new Map();
  let [secret, done] = ["", false];
  const fetchOutput = async (/** @type {object} */ what, list = false) => {
    secret ||= (await call("JobService/VisitJob", { worker, epoch, actor: ownActor() || "console" })).secret;
    return call("JobService/GetJobOutput", { output: { lease: { worker, epoch, secret }, ...what }, list });
  };
  const addCommand = (/** @type {JobCommand} */ { command = [], readable, stdoutBytes, stderrBytes }) => {
    const [stdout = 0, stderr = 0] = [stdoutBytes, stderrBytes].map((all) =>
      Math.max(0, Number(all ?? 0) - MAX_OUTPUT_CHARS / 2)
    );
    const view = output();
    const before = stdout + stderr
      ? h("p", { class: "dim" }, `${bytes(stdout + stderr)} before this are left out.`)
      : null;
    const body = readable
      ? [before, view.element]
      : h("p", { class: "dim" }, "This command's output was not kept; it went only to its caller.");
    const part = h("div", { class: "ran" }, h("p", {}, h("code", {}, `$ ${command.map(quote).join(" ")}`)), body);
    commands.append(part);
    return { part, view, at: { stdout, stderr }, ended: !readable };
  };
  const read = async () => {
    /** @type {{commands?: JobCommand[], over?: boolean, usage?: import("../types.d.ts").JobUsage}} */
    const { commands: all = [], over = false, usage } = (await fetchOutput({}, true)).commands;
    const last = all.filter((command) => !command.results?.length).slice(-MAX_COMMANDS);
    for (const [id, { part }] of shown) {
      if (!last.some((command) => (command.id ?? "") === id) && shown.delete(id)) part.remove();
    }
    for (const command of last) {
      const id = command.id ?? "";
      const one = shown.get(id) ?? addCommand(command);
      shown.set(id, one);
      if (one.ended || !command.readable) continue;
      // Skip ahead if the job writes faster than the page reads.
      const from = (/** @type {number | undefined} */ at, all = "0") =>
        Math.max(at ?? 0, Number(all) - MAX_OUTPUT_CHARS);
      const offsets = {
        stdoutOffset: from(one.at.stdout, command.stdoutBytes),
        stderrOffset: from(one.at.stderr, command.stderrBytes),
      };
      const response = (await fetchOutput({ id, ...offsets, ordered: true })).output ?? {};
      for (const piece of response.pieces ?? []) {
        for (const name of /** @type {const} */ (["stdout", "stderr"])) {
          const data = Uint8Array.from(atob(piece[name]?.data ?? ""), (letter) => letter.charCodeAt(0));
          if (!data.length) continue;
          one.at[name] = Number(piece[name].offset ?? 0) + data.length;
          one.view.add(name, data);
        }
      }
      one.view.draw();
      one.ended = Boolean(response.ended);
    }
    const outOfMemory = all.findLast((command) => command.exit?.outOfMemory)?.exit?.outOfMemory;
    const timeout = all.find((command) => command.exit?.exceededTimeout)?.exit?.exceededTimeout;
    refill(
      note,
      last.length ? null : h("p", { class: "dim" }, "It has started no command yet."),
      outOfMemory ? h("p", {}, describeOutOfMemory(outOfMemory)) : null,
      timeout ? h("p", {}, `The job exceeded its timeout of ${formatDuration(seconds(timeout))}.`) : null,
      all.some((command) => command.exit?.outputLeftOpen)
        ? h("p", {}, "A background process kept the output open, and its later output was not collected.")
        : null,
      usage ? h("p", { class: "dim" }, describeUsage(usage)) : null,
    );
    done = over && [...shown.values()].every(({ ended }) => ended);
  };
  const showFallback = (/** @type {string} */ why) =>
    refill(note, h("p", {}, why), copyable(`remuda logs ${exactName(job)}`).element);
  return async () => {
    if (done) return;
    done = !state.account;
    if (done) {
      return showFallback(
        "Sign in to see the output, for example with the link that remuda dev printed. Whoever started the job can also run:",
      );
    }
    try {
      await read();
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      if (error.reason === "VISIT_ENDED") return void (secret = "");
      done = ["permission_denied", "not_found"].includes(error.code) || error.reason === "ACCOUNTS_NOT_REQUIRED";
      if (done) refill(note, h("p", {}, `Not shown: ${error.message}.`));
      else {showFallback(
          `Not shown: ${error.message.replace(/\.$/, "")}. Retrying. This command reads from the host directly:`,
        );}
    }
  };
}

/** @param {string} title @param {string} text @returns {import("../types.d.ts").Page} */
function notFoundPage(title, text) {
  const about = h("p", {}, text, " ", h("a", { href: "#/jobs" }, "All jobs"));
  return { title: "Not found", element: h("section", { class: "blank" }, h("h1", {}, title), about) };
}

/**
 * @param {string} pool @param {string} id the worker's ID, or `-` for a waiting job
 * @param {string} epoch the lease's epoch, or the waiter's number for a waiting job
 * @returns {Promise<import("../types.d.ts").Page>}
 */
export async function job(pool, id, epoch) {
  const [head, factList, log, next] = [h("header", { class: "verdict" }), h("dl"), h("section"), h("section")];
  /** @returns {Promise<JobDetails>} */
  const find = async () => {
    if (id !== "-") return call("JobService/GetJob", { worker: `pools/${pool}/workers/${id}`, epoch, ...STALE });
    const waiter = (await list("PoolService/ListWaiters", { pool: `pools/${pool}` }, "waiters")).find(({ waiter }) =>
      waiter === epoch
    );
    return { job: waiter && waiterAsJob(waiter) };
  };
  const first = await find().catch((error) => {
    if (error instanceof ApiError && error.code === "not_found") return { job: undefined };
    throw error;
  });
  if (!first.job) {
    return id === "-"
      ? notFoundPage("This job is no longer waiting", "It has a worker, or has given up.")
      : notFoundPage("This job is not kept", "Finished jobs are kept for a day.");
  }
  let [current, hasLeft] = [first.job, false];
  const onclick = () => stopDisabledReason() ? announce(stopDisabledReason()) : confirmStop(current);
  const draw = (/** @type {JobDetails} */ details = {}) => {
    const [title, text] = hasLeft
      ? [`${current.jobId} is no longer waiting`, "It was stopped, or has given up."]
      : describeStatus(current);
    const props = {
      type: "button",
      class: "plain",
      "aria-disabled": stopDisabledReason() ? "true" : null,
      title: stopDisabledReason() || null,
      onclick,
    };
    const actions = isLive(current) && !hasLeft ? h("div", { class: "actions" }, h("button", props, "Stop…")) : null;
    refill(
      head,
      h("p", { class: "crumbs" }, h("a", { href: "#/jobs" }, "Jobs")),
      h("h1", {}, title),
      h("p", {}, text),
      actions,
    );
    refill(factList, facts(current, details));
    refill(
      next,
      current.commandsDisabled
        ? h("p", {}, "This job's worker is lease-only. It runs no commands, so there is no output or shell.")
        : current.state === "STATE_RUNNING"
        ? [h("h2", {}, "A shell in this job"), copyable(`remuda shell ${exactName(current)}`).element]
        : null,
    );
  };
  const read = async () => {
    if (hasLeft) return;
    const details = await find();
    const { job } = details;
    if (!job) {
      // The waiter is gone, so look for its lease. Tokens only increase, so the epoch is above the waiter's number.
      const isSameJob = (/** @type {Job} */ other) =>
        !other.waiter && [other.jobId, other.jobLabels?.["acquired-as"]].includes(current.jobId) &&
        other.holder === current.holder &&
        BigInt(other.epoch) > BigInt(epoch);
      const leased = [...await listLiveJobs(), ...await listEndedJobs({ jobId: current.jobId }, 1)].find(isSameJob);
      if (leased && head.isConnected) return location.replace(jobUrl(leased));
    }
    [current, hasLeft] = [job ?? current, !job];
    draw(details);
  };
  draw(first);
  const readOutput = current.waiter || current.commandsDisabled ? () => Promise.resolve() : outputReader(log, current);
  /** @type {(() => void)[]} */
  const stops = [poll(read, POLL_MS)];
  let isClosed = false;
  return {
    title: current.jobId,
    element: h("div", { class: "one-job" }, head, log, h("section", {}, factList), next),
    command: () => `remuda jobs ${exactName(current)}`,
    // Visits are recorded, so start one only when the page is actually shown.
    shown: () => readOutput().finally(() => isClosed || stops.push(poll(readOutput, POLL_MS))),
    close: () => {
      isClosed = true;
      stops.forEach((stop) => stop());
    },
  };
}
