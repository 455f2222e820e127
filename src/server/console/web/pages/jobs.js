// The jobs page, which lists waiting, running and recently ended jobs.
import { h, refill } from "../dom.js";
import { formatBriefDuration, formatDuration, number, plural, poolId, seconds, shortName, since } from "../format.js";
import { isLive, jobStatus, jobUrl, listEndedJobs, listLiveJobs, origin } from "../jobs.js";
import { list } from "../list.js";
import { poll, state, throttle } from "../store.js";
import { explainWait, PREEMPTION_ACTOR } from "../why.js";

/** @typedef {import("../types.d.ts").Job} Job */

/** The number of ended jobs to fetch. Older jobs can only be found by their exact names. */
const MAX_ENDED_JOBS = 500;
const [POLL_MS, TYPING_MS] = [2000, 300];
/** @type {Record<string, (job: Job) => boolean>} */
const KINDS = {
  waiting: (job) => job.state === "STATE_WAITING",
  running: (job) => job.state === "STATE_RUNNING",
  failed: (job) => !isLive(job) && job.state !== "STATE_SUCCEEDED",
};

/** @param {Job} job */
function row(job) {
  const by = job.stoppedBy ? `stopped by ${job.stoppedBy}` : "";
  const stopped = job.stoppedBy === PREEMPTION_ACTOR ? `preempted ${job.stopReason}` : by;
  const about = [origin(job) ?? job.holder, job.waiter ? explainWait(job.waiter) : stopped].filter(Boolean).join(" · ");
  const place = job.waiter ? poolId(job.waiter.pool) : `${shortName(job.worker)}${job.host ? ` on ${job.host}` : ""}`;
  const took = job.endedAt ? formatDuration(seconds(job.took)) : "";
  return [job.jobId, jobStatus(job), since(job.endedAt ?? job.beganAt, formatBriefDuration), took, place, about];
}

/** @param {URLSearchParams} query @returns {Promise<import("../types.d.ts").Page>} */
export async function jobs(query) {
  const chosen = {
    show: query.get("show") ?? "",
    pool: query.get("pool") ?? "",
    text: query.get("text") ?? "",
    mine: query.has("mine"),
  };
  const kindOf = () => (Object.hasOwn(KINDS, chosen.show) ? KINDS[chosen.show] : undefined);
  const [head, more] = [h("header", { class: "verdict" }), h("p", { class: "dim" })];
  const table = list({
    label: "Jobs",
    columns: [["Job", "c-name"], ["State", "c-state"], ["Since", "c-for"], ["Took", "c-took"], ["Worker", "c-place"], [
      "By",
      "c-about",
    ]],
    row,
    href: jobUrl,
    empty: "No job matches. Start one with remuda run.",
  });
  /** @type {Job[]} */
  let all = [];

  const isMine = (/** @type {Job} */ job) => job.holder?.split(" ")[0] === state.account;
  const matches = (/** @type {Job} */ job) => {
    const searchText = [job.jobId, shortName(job.worker), job.host, job.holder, origin(job), job.jobLabels?.runner]
      .join(" ")
      .toLowerCase();
    const inPool = !chosen.pool || poolId(job.waiter?.pool ?? job.worker) === chosen.pool;
    return inPool && (!chosen.mine || isMine(job)) && (kindOf()?.(job) ?? true) &&
      searchText.includes(chosen.text.toLowerCase());
  };
  const draw = () => {
    const [waits, runs] = ["STATE_WAITING", "STATE_RUNNING"].map((state) =>
      all.filter((job) => job.state === state).length
    );
    const title = `${runs ? plural(runs, "job runs", "jobs run") : "No job runs"}${
      waits ? `, ${plural(waits, "waits", "wait")}` : ""
    }`;
    refill(head, h("h1", {}, title));
    table.show(all.filter(matches));
  };
  const read = async () => {
    const request = { parent: chosen.pool ? `pools/${chosen.pool}` : "", failed: chosen.show === "failed" };
    const live = await listLiveJobs();
    const last = await listEndedJobs(request, MAX_ENDED_JOBS);
    const named = chosen.text && last.length >= MAX_ENDED_JOBS
      ? await listEndedJobs({ ...request, jobId: chosen.text }, MAX_ENDED_JOBS)
      : [];
    // A job that ended between the requests is in both lists.
    const ended = new Map([...last, ...named].map((job) => [job.epoch, job]));
    all = [...live.filter((job) => !ended.has(job.epoch)), ...ended.values()];
    refill(
      more,
      last.length >= MAX_ENDED_JOBS
        ? `These are the last ${number(MAX_ENDED_JOBS)} that have ended. Earlier ones are found by their whole names.`
        : "",
    );
    draw();
  };
  const readSoon = throttle(read, TYPING_MS);
  const change = (/** @type {Partial<typeof chosen>} */ to) => {
    Object.assign(chosen, to);
    const params = Object.entries(chosen).filter(([, value]) => value).map(([name, value]) => [name, `${value}`]);
    history.replaceState(history.state, "", `#/jobs${params.length ? `?${new URLSearchParams(params)}` : ""}`);
    element.dispatchEvent(new Event("command", { bubbles: true }));
    draw();
    readSoon();
  };
  const choice = (/** @type {"show" | "pool"} */ name, /** @type {string} */ label, /** @type {string[]} */ values) => {
    const options = [["", label], ...values.map((value) => [value, value])];
    const onchange = () => change({ [name]: select.value });
    const select = h(
      "select",
      { "aria-label": label, onchange },
      options.map(([value, text]) => h("option", { value, selected: value === chosen[name] }, text)),
    );
    return select;
  };
  const input = h("input", {
    type: "search",
    value: chosen.text,
    placeholder: "Job, worker, host, or who",
    "aria-label": "Filter jobs",
    "data-filter": true,
    autocomplete: "off",
    spellcheck: "false",
    oninput: () => change({ text: input.value.trim() }),
  });
  const mine = h("input", { type: "checkbox", checked: chosen.mine, onchange: () => change({ mine: mine.checked }) });
  const filters = h(
    "div",
    { class: "filters" },
    input,
    choice("show", "All states", Object.keys(KINDS)),
    choice("pool", "All pools", [...state.pools.keys()].map(poolId)),
    state.account ? h("label", { class: "tick" }, mine, "Mine") : null,
  );
  const element = h("div", { class: "jobs" }, head, filters, table.element, more);
  await read();
  const stopPolling = poll(read, POLL_MS);
  return {
    title: "Jobs",
    element,
    command: () =>
      `remuda jobs --all${chosen.show === "failed" ? " --failed" : ""}${
        state.pools.has(`pools/${chosen.pool}`) ? ` --pool ${chosen.pool}` : ""
      }`,
    close: () => {
      stopPolling();
      table.close();
    },
  };
}
