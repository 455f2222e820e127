// One job: how it stands, its commands and their output as it comes, its worker and return, who has looked into it.
import { copyable } from "../actions.js";
import { call, list, Refused, STALE } from "../api.js";
import { h, refill, say } from "../dom.js";
import { address, age, bytes, labelled, momentThen, plural, seconds, shortName, span } from "../format.js";
import { ended, exactName, isLive, live, pageOf, stop, unstoppable, waiting } from "../jobs.js";
import { quote } from "../orders.js";
import { output, SHOWN } from "../output.js";
import { again, state } from "../store.js";
import { MAKE_WAY, whyWaits } from "../why.js";

/**
 * @typedef {import("../types.d.ts").Job} Job
 * @typedef {import("../types.d.ts").JobCommand} JobCommand
 * @typedef {import("../types.d.ts").Visit} Visit
 */

const READ_MS = 1000;
/** The last so many commands of a job are shown. */
const COMMANDS = 10;

/** How it stands in a heading, and in a sentence. @param {Job} job */
function story(job) {
  const { jobId, exitCode, stoppedBy = "somebody", stopReason } = job;
  const took = span(job.endedAt ? seconds(job.took) : age(job.beganAt));
  if (job.waiter) return [`${jobId} has waited for ${took}`, whyWaits(job.waiter)];
  /** @type {Record<string, string[]>} */
  const told = {
    STATE_RUNNING: [`${jobId} has run for ${took}`, job.executionEndpoint ? "" : "Its host does not answer."],
    STATE_SUCCEEDED: [`${jobId} succeeded after ${took}`],
    STATE_FAILED: [`${jobId} failed${exitCode === undefined ? "" : ` with status ${exitCode}`} after ${took}`],
    STATE_STOPPED: [
      `${jobId} was stopped after ${took}`,
      stoppedBy === MAKE_WAY ? `Preempted ${stopReason}.` : `By ${stoppedBy}${stopReason ? `: ${stopReason}` : "."}`,
    ],
    STATE_LOST: [`${jobId} was lost after ${took}`, "Its host restarted or stopped responding."],
    STATE_EXPIRED: [
      `${jobId} expired after ${took}`,
      "Its lease was not renewed or reached the pool's lease.max.",
    ],
  };
  return told[job.state] ?? [jobId];
}

/** @typedef {{job?: Job, visits?: Visit[], waited?: string, reason?: string}} Known */

/** @param {Job} job @param {Known} known */
function facts(job, { visits = [], waited, reason }) {
  const { worker, host, holder, jobLabels, beganAt, endedAt, returnName, waiter } = job;
  const onHost = host
    ? [", ", h("a", { href: `#/pools/-?${new URLSearchParams({ labels: `host=${host}` })}` }, `host ${host}`)]
    : null;
  const visited = (/** @type {Visit} */ { actor, enters, beganAt }) =>
    h("p", {}, momentThen(beganAt), ` ${actor} ${enters ? "ran commands" : "read the output"}`);
  // Each look is a visit of its own, so only the last one of each kind is shown of each person.
  const inOrder = visits.toSorted((one, other) => Date.parse(one.beganAt ?? "") - Date.parse(other.beganAt ?? ""));
  const last = [...new Map(inOrder.map((visit) => [`${visit.enters} ${visit.actor}`, visit])).values()];
  /** @type {[string, import("../types.d.ts").Child][]} */
  const rows = [
    ["Pool", waiter && h("a", { href: address(waiter.pool) }, shortName(waiter.pool))],
    ["Worker", worker && [h("a", { href: address(worker) }, shortName(worker)), onHost]],
    ["By", holder],
    ["Time", [momentThen(beganAt), endedAt ? [" to ", momentThen(endedAt)] : null]],
    ["Waited", reason && `${seconds(waited) ? span(seconds(waited)) : "No"}: ${reason}`],
    ["Labels", labelled(jobLabels, ", ")],
    ["Return", returnName && h("a", { href: address(returnName) }, "What cleaning found")],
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
  const cpu = `Used ${span(seconds(cpuTime))} of CPU time${cpus ? ` on ${plural(cpus, "CPU")}` : ""}.`;
  const limit = memoryLimitBytes ? ` of ${bytes(memoryLimitBytes)}` : "";
  return peakMemoryBytes ? `${cpu} Peak memory: ${bytes(peakMemoryBytes)}${limit}.` : cpu;
}

/** Shows a job's commands in `place`, by a visit. Each call reads what is new. @param {Element} place @param {Job} job */
function reader(place, job) {
  const { worker, epoch } = job;
  const [note, commands] = [h("div"), h("div")];
  place.append(h("h2", {}, "Output"), commands, note);
  /** @type {Map<string, {part: Element, view: ReturnType<typeof output>, at: Record<string, number>, ended: boolean}>} */
  const shown = new Map();
  let [secret, done] = ["", false];
  const ask = async (/** @type {object} */ what, list = false) => {
    secret ||= (await call("JobService/VisitJob", { worker, epoch, actor: "console" })).secret;
    return call("JobService/GetJobOutput", { output: { lease: { worker, epoch, secret }, ...what }, list });
  };
  const begin = (/** @type {JobCommand} */ { command = [], readable, stdoutBytes, stderrBytes }) => {
    const [stdout = 0, stderr = 0] = [stdoutBytes, stderrBytes].map((all) => Math.max(0, Number(all ?? 0) - SHOWN / 2));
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
    const { commands: all = [], over = false, usage } = (await ask({}, true)).commands;
    const last = all.filter((command) => !command.results?.length).slice(-COMMANDS);
    for (const [id, { part }] of shown) {
      if (!last.some((command) => (command.id ?? "") === id) && shown.delete(id)) part.remove();
    }
    for (const command of last) {
      const id = command.id ?? "";
      const one = shown.get(id) ?? begin(command);
      shown.set(id, one);
      if (one.ended || !command.readable) continue;
      // A job that writes faster than this reads is shown from near its end.
      const from = (/** @type {number | undefined} */ at, all = "0") => Math.max(at ?? 0, Number(all) - SHOWN);
      const offsets = {
        stdoutOffset: from(one.at.stdout, command.stdoutBytes),
        stderrOffset: from(one.at.stderr, command.stderrBytes),
      };
      const answer = (await ask({ id, ...offsets, ordered: true })).output ?? {};
      // An older agent ignores `ordered`, and responds with one chunk of each stream.
      for (const piece of answer.pieces ?? [answer]) {
        for (const name of /** @type {const} */ (["stdout", "stderr"])) {
          const data = Uint8Array.from(atob(piece[name]?.data ?? ""), (letter) => letter.charCodeAt(0));
          if (!data.length) continue;
          one.at[name] = Number(piece[name].offset ?? 0) + data.length;
          one.view.add(name, data);
        }
      }
      one.view.draw();
      one.ended = Boolean(answer.ended);
    }
    const outOfMemory = all.findLast((command) => command.exit?.outOfMemory)?.exit?.outOfMemory;
    refill(
      note,
      last.length ? null : h("p", { class: "dim" }, "It has started no command yet."),
      outOfMemory ? h("p", {}, describeOutOfMemory(outOfMemory)) : null,
      usage ? h("p", { class: "dim" }, describeUsage(usage)) : null,
    );
    done = over && [...shown.values()].every(({ ended }) => ended);
  };
  const instead = (/** @type {string} */ why) =>
    refill(note, h("p", {}, why), copyable(`remuda logs ${exactName(job)}`).element);
  return async () => {
    if (done) return;
    done = !state.account;
    if (done) {
      return instead(
        "Sign in to see the output, for example with the link that remuda dev printed. Whoever started the job can also run:",
      );
    }
    try {
      await read();
    } catch (problem) {
      if (!(problem instanceof Refused)) throw problem;
      if (problem.reason === "VISIT_ENDED") return void (secret = "");
      done = ["permission_denied", "not_found"].includes(problem.code) || problem.reason === "ACCOUNTS_NOT_REQUIRED";
      if (done) refill(note, h("p", {}, `Not shown: ${problem.message}.`));
      else {instead(
          `Not shown: ${problem.message.replace(/\.$/, "")}. Retrying. This command reads from the host directly:`,
        );}
    }
  };
}

/** @param {string} title @param {string} text @returns {import("../types.d.ts").Page} */
function missing(title, text) {
  const about = h("p", {}, text, " ", h("a", { href: "#/jobs" }, "All jobs"));
  return { title: "Not found", element: h("section", { class: "blank" }, h("h1", {}, title), about) };
}

/**
 * @param {string} pool @param {string} id of its worker; `-` for one that waits @param {string} epoch or the number of the waiter
 * @returns {Promise<import("../types.d.ts").Page>}
 */
export async function job(pool, id, epoch) {
  const [head, known, log, next] = [h("header", { class: "verdict" }), h("dl"), h("section"), h("section")];
  /** @returns {Promise<Known>} */
  const find = async () => {
    if (id !== "-") return call("JobService/GetJob", { worker: `pools/${pool}/workers/${id}`, epoch, ...STALE });
    const waiter = (await list("PoolService/ListWaiters", { pool: `pools/${pool}` }, "waiters")).find(({ waiter }) =>
      waiter === epoch
    );
    return { job: waiter && waiting(waiter) };
  };
  const first = await find().catch((problem) => {
    if (problem instanceof Refused && problem.code === "not_found") return { job: undefined };
    throw problem;
  });
  if (!first.job) {
    return id === "-"
      ? missing("This job is no longer waiting", "It has a worker, or has given up.")
      : missing("This job is not kept", "Finished jobs are kept for a day.");
  }
  let [now, hasLeft] = [first.job, false];
  const onclick = () => unstoppable() ? say(unstoppable()) : stop(now);
  const draw = (/** @type {Known} */ told = {}) => {
    const [title, text] = hasLeft
      ? [`${now.jobId} is no longer waiting`, "It was stopped, or has given up."]
      : story(now);
    const props = {
      type: "button",
      class: "plain",
      "aria-disabled": unstoppable() ? "true" : null,
      title: unstoppable() || null,
      onclick,
    };
    const order = isLive(now) && !hasLeft ? h("div", { class: "actions" }, h("button", props, "Stop…")) : null;
    refill(
      head,
      h("p", { class: "crumbs" }, h("a", { href: "#/jobs" }, "Jobs")),
      h("h1", {}, title),
      h("p", {}, text),
      order,
    );
    refill(known, facts(now, told));
    refill(
      next,
      now.state === "STATE_RUNNING"
        ? [h("h2", {}, "A shell in this job"), copyable(`remuda shell ${exactName(now)}`).element]
        : null,
    );
  };
  const read = async () => {
    if (hasLeft) return;
    const told = await find();
    const { job } = told;
    if (!job) {
      // Tokens grow with time: its lease has a higher one than its waiting had.
      const isIt = (/** @type {Job} */ other) =>
        !other.waiter && [other.jobId, other.jobLabels?.["acquired-as"]].includes(now.jobId) &&
        other.holder === now.holder &&
        BigInt(other.epoch) > BigInt(epoch);
      const leased = [...await live(), ...await ended({ jobId: now.jobId }, 1)].find(isIt);
      if (leased && head.isConnected) return location.replace(pageOf(leased));
    }
    [now, hasLeft] = [job ?? now, !job];
    draw(told);
  };
  draw(first);
  const readOutput = now.waiter ? () => Promise.resolve() : reader(log, now);
  /** @type {(() => void)[]} */
  const ends = [again(read, READ_MS)];
  let isClosed = false;
  return {
    title: now.jobId,
    element: h("div", { class: "one-job" }, head, log, h("section", {}, known), next),
    command: () => `remuda jobs ${exactName(now)}`,
    // A visit is on record, so none is made for a page that nobody gets to see.
    shown: () => readOutput().finally(() => isClosed || ends.push(again(readOutput, READ_MS))),
    close: () => {
      isClosed = true;
      ends.forEach((end) => end());
    },
  };
}
