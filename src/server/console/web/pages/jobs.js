// All jobs: those that wait, those that run, and the last that have ended.
import { h, refill } from "../dom.js";
import { brief, number, plural, poolId, seconds, shortName, since, span } from "../format.js";
import { ended, isLive, live, origin, pageOf, standing } from "../jobs.js";
import { list } from "../list.js";
import { again, soon, state } from "../store.js";
import { MAKE_WAY, whyWaits } from "../why.js";

/** @typedef {import("../types.d.ts").Job} Job */

/** So many ended jobs are read. Older ones are found by their whole names. */
const ENDED = 500;
const [READ_MS, TYPING_MS] = [2000, 300];
/** @type {Record<string, (job: Job) => boolean>} */
const KINDS = {
  waiting: (job) => job.state === "STATE_WAITING",
  running: (job) => job.state === "STATE_RUNNING",
  failed: (job) => !isLive(job) && job.state !== "STATE_SUCCEEDED",
};

/** @param {Job} job */
function row(job) {
  const by = job.stoppedBy ? `stopped by ${job.stoppedBy}` : "";
  const stopped = job.stoppedBy === MAKE_WAY ? `preempted ${job.stopReason}` : by;
  const about = [origin(job) ?? job.holder, job.waiter ? whyWaits(job.waiter) : stopped].filter(Boolean).join(" · ");
  const place = job.waiter ? poolId(job.waiter.pool) : `${shortName(job.worker)}${job.host ? ` on ${job.host}` : ""}`;
  const took = job.endedAt ? span(seconds(job.took)) : "";
  return [job.jobId, standing(job), since(job.endedAt ?? job.beganAt, brief), took, place, about];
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
    href: pageOf,
    empty: "No job matches. Start one with remuda run.",
  });
  /** @type {Job[]} */
  let all = [];

  const isMine = (/** @type {Job} */ job) => job.holder?.split(" ")[0] === state.account;
  const fits = (/** @type {Job} */ job) => {
    const words = [job.jobId, shortName(job.worker), job.host, job.holder, origin(job), job.jobLabels?.runner].join(" ")
      .toLowerCase();
    const inPool = !chosen.pool || poolId(job.waiter?.pool ?? job.worker) === chosen.pool;
    return inPool && (!chosen.mine || isMine(job)) && (kindOf()?.(job) ?? true) &&
      words.includes(chosen.text.toLowerCase());
  };
  const draw = () => {
    const [waits, runs] = ["STATE_WAITING", "STATE_RUNNING"].map((state) =>
      all.filter((job) => job.state === state).length
    );
    const title = `${runs ? plural(runs, "job runs", "jobs run") : "No job runs"}${
      waits ? `, ${plural(waits, "waits", "wait")}` : ""
    }`;
    refill(head, h("h1", {}, title));
    table.show(all.filter(fits));
  };
  const read = async () => {
    const asked = { parent: chosen.pool ? `pools/${chosen.pool}` : "", failed: chosen.show === "failed" };
    const now = await live();
    const last = await ended(asked, ENDED);
    const named = chosen.text && last.length >= ENDED ? await ended({ ...asked, jobId: chosen.text }, ENDED) : [];
    // One that has ended between the two reads is in both.
    const over = new Map([...last, ...named].map((job) => [job.epoch, job]));
    all = [...now.filter((job) => !over.has(job.epoch)), ...over.values()];
    refill(
      more,
      last.length >= ENDED
        ? `These are the last ${number(ENDED)} that have ended. Earlier ones are found by their whole names.`
        : "",
    );
    draw();
  };
  const readSoon = soon(read, TYPING_MS);
  const change = (/** @type {Partial<typeof chosen>} */ to) => {
    Object.assign(chosen, to);
    const words = Object.entries(chosen).filter(([, value]) => value).map(([name, value]) => [name, `${value}`]);
    history.replaceState(history.state, "", `#/jobs${words.length ? `?${new URLSearchParams(words)}` : ""}`);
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
  const end = again(read, READ_MS);
  return {
    title: "Jobs",
    element,
    command: () =>
      `remuda jobs --all${chosen.show === "failed" ? " --failed" : ""}${
        state.pools.has(`pools/${chosen.pool}`) ? ` --pool ${chosen.pool}` : ""
      }`,
    close: () => {
      end();
      table.close();
    },
  };
}
