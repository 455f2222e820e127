// The sidebar of the pool page, which shows waiting jobs, team shares, managed hosts, blocked job keys and suspended
// probes.
import { copyable } from "../actions.js";
import { call, list, STALE } from "../api.js";
import { extremes, headroom } from "../charts.js";
import { h, refill } from "../dom.js";
import {
  formatDuration,
  hostUrl,
  minute,
  number,
  plural,
  poolId,
  resourceUrl,
  seconds,
  since,
  workerId,
} from "../format.js";
import { jobUrl, sortByServiceOrder, waiterAsJob } from "../jobs.js";
import { quote } from "../orders.js";
import { parseCounts } from "../states.js";
import { poll, state } from "../store.js";
import { explainWait } from "../why.js";

/**
 * @typedef {import("../types.d.ts").Waiter} Waiter
 * @typedef {import("../types.d.ts").JobKey} JobKey
 * @typedef {import("../types.d.ts").Minute} Minute
 */

/** The number of waiters to show from the front of the queue. */
const MAX_WAITERS = 50;
/** The maximum number of teams to show. */
const MAX_TEAMS = 12;
/** The maximum number of starting and leaving hosts to show. */
const MAX_HOSTS = 12;
const [QUEUE_POLL_MS, SUMMARY_POLL_MS, SLOW_POLL_MS] = [2000, 5000, 30_000];

/**
 * Returns a link to the workers that match a waiter but are out of service, or null if there are none.
 * @param {Waiter} waiter
 */
function outOfServiceLink({ pool, selector, worker, fits }) {
  const { READY, MAINTENANCE, LOST } = parseCounts(fits);
  const out = READY + MAINTENANCE + LOST;
  // A waiter that asks for a specific worker already has a link to it.
  if (!out || worker) return null;
  const query = new URLSearchParams({ state: "ready,maintenance,lost", ...(selector ? { labels: selector } : {}) });
  return h(
    "a",
    { href: `${resourceUrl(pool)}?${query}` },
    out === 1 ? "See the one out of use" : `See the ${out} out of use`,
  );
}

/**
 * Renders a waiter.
 * @param {Waiter} waiter @param {boolean} all whether the list includes the waiters of all pools
 * @param {Set<string>} explained the requests of earlier waiters, so that identical ones are explained only once
 */
function waiterItem(waiter, all, explained) {
  const { jobId, place, queuedAt, expiresAt, selector, priority, stuck, pool, worker, count = 1, holder } = waiter;
  const { team, makesWay, heldBackBy, reason, ahead = 0 } = waiter;
  const why = explainWait(waiter);
  const target = worker ? h("a", { href: resourceUrl(worker) }, workerId(worker)) : count > 1 ? `${count} at once` : "";
  const wants = [
    target,
    target && selector ? ", " : "",
    selector ? h("code", {}, selector) : target ? "" : "any worker",
  ];
  const about = [team, holder ? `by ${holder}` : "", priority ? `priority ${priority}` : ""].filter(Boolean).join(", ");
  const requestKey = [pool, selector, worker, count, team, makesWay, heldBackBy && reason].join();
  const showReason = stuck || !explained.has(requestKey);
  explained.add(requestKey);
  return h(
    "li",
    { class: stuck ? "stuck" : null, title: `${why} It waits until ${minute(expiresAt)} at most.` },
    h("span", { class: "place" }, !reason ? place : heldBackBy || stuck ? "" : ahead + 1),
    h(
      "div",
      {},
      h("p", { class: "ends" }, h("a", { href: jobUrl(waiterAsJob(waiter)) }, h("b", {}, jobId)), since(queuedAt)),
      h("p", { class: "ends dim" }, h("span", {}, all ? `${poolId(pool)}, ` : "", wants), about),
      showReason ? h("p", { class: `why${stuck ? "" : " dim"}` }, why, " ", outOfServiceLink(waiter)) : null,
    ),
  );
}

/**
 * Renders a job key with the workers that its jobs left dirty.
 * @param {JobKey} key @param {number} limit the number of dirty workers at which a key is blocked
 */
function jobKeyItem({ pool, team, key: label, workers = [], fenced }, limit) {
  const key = team ? `${team}/${label}` : label;
  const names = workers.map((worker, i) => [
    i ? ", " : "",
    h("a", { href: resourceUrl(`${pool}/workers/${worker}`) }, worker),
  ]);
  const status = fenced
    ? h("span", { class: "warm" }, " blocked: its jobs get no worker")
    : h("span", { class: "dim" }, `, ${workers.length} of ${limit} until it is blocked`);
  const command = `remuda pool unfence ${poolId(pool)} ${key.startsWith("-") ? "-- " : ""}${quote(key)}`;
  return h(
    "div",
    { class: "held" },
    h("p", {}, h("b", {}, key), status),
    h("p", { class: "dim" }, "left dirty: ", names),
    fenced ? copyable(command).element : null,
  );
}

/**
 * Renders the number of workers and waiters of each team.
 * @param {string} label the job label that identifies a team @param {import("../types.d.ts").TeamStats[]} all
 */
function teamShares(label, all) {
  const teams = all.filter(({ workers, waiting }) => workers || waiting);
  const max = teams.reduce((sum, { workers = 0 }) => sum + workers, 0) || 1;
  const row = (/** @type {(typeof all)[number]} */ { team, workers = 0, waiting }) => {
    const counts = `${plural(workers, "worker")}${waiting ? `, ${number(waiting)} waiting` : ""}`;
    const name = team ? h("b", {}, team) : h("span", {}, `without ${label}`);
    const bar = h("progress", { max, value: workers, "aria-hidden": "true" });
    return h("div", { class: "share" }, h("p", { class: "ends" }, name, h("span", { class: "dim" }, counts)), bar);
  };
  const more = teams.length > MAX_TEAMS
    ? h("p", { class: "dim" }, `and ${number(teams.length - MAX_TEAMS)} more`)
    : null;
  return teams.length ? [h("h2", {}, `Workers by ${label}`), teams.slice(0, MAX_TEAMS).map(row), more] : null;
}

/**
 * Renders the number of a pool's managed hosts, the provider's errors, and the hosts that are starting or leaving.
 * @param {import("../types.d.ts").ManagedHosts} response
 */
function managedHosts({ hosts = [], settings, fleet }) {
  const changing = hosts.filter((host) => host.state !== "STATE_RUNNING");
  const row = (/** @type {(typeof hosts)[number]} */ { name, state, stateAge, agent, reason }) =>
    h(
      "div",
      { class: "held" },
      h("p", {}, agent ? h("a", { href: hostUrl(name) }, name) : name),
      h(
        "p",
        { class: "dim" },
        `${state.replace("STATE_", "").toLowerCase()} for ${formatDuration(seconds(stateAge))}`,
        reason ? `: ${reason}` : "",
      ),
    );
  const running = number(hosts.length - changing.length);
  return [
    h("h2", {}, "Managed hosts"),
    h("p", { class: "dim" }, `${number(hosts.length)} of at most ${number(settings?.max)}, ${running} running`),
    [fleet?.startError, fleet?.providerError].map((error) => error ? h("p", { class: "warm" }, error) : null),
    changing.slice(0, MAX_HOSTS).map(row),
    changing.length > MAX_HOSTS ? h("p", { class: "dim" }, `and ${number(changing.length - MAX_HOSTS)} more`) : null,
  ];
}

/** @param {Minute[]} hour */
function lastHour(hour) {
  const { fewest, most } = extremes(hour);
  return [
    h("h2", {}, "Free and waiting, last hour"),
    headroom(hour, { width: 320, up: 44, down: most ? 18 : 2 }),
    h("p", { class: "ends dim" }, h("span", {}, `fewest free ${fewest}`), h("span", {}, `most waiting ${most}`)),
  ];
}

/** Creates the sidebar for a pool, or for all pools if `id` is `-`. @param {string} id */
export async function queue(id) {
  const pool = id === "-" ? "" : `pools/${id}`;
  const [hour, teams, queueSection, hosts, probes, keys] = [
    h("section"),
    h("section"),
    h("section"),
    h("section"),
    h("section"),
    h("section"),
  ];
  const element = h("aside", {}, hour, teams, queueSection, hosts, probes, keys);
  /** @type {Waiter[]} */
  let waiters = [];
  /** @type {Minute[]} */
  let minutes = [];

  const total = () => {
    const pools = pool ? [state.pools.get(pool)] : [...state.pools.values()];
    return pools.reduce((sum, one) => sum + (one?.waiting ?? 0), 0);
  };
  const fill = () => {
    // The history is polled infrequently, so use the live count for the last minute to match the queue below.
    const known = minutes.map((minute, i) => (i < minutes.length - 1 ? minute : { ...minute, waiting: total() }));
    if (known.length) refill(hour, lastHour(known));
    const all = Math.max(total(), waiters.length);
    element.classList.toggle("first", all > 0);
    const behind = all - waiters.length;
    const explained = new Set();
    refill(
      queueSection,
      h("h2", {}, all ? plural(all, "job waits", "jobs wait") : "No jobs are waiting"),
      h("ol", { class: "line" }, waiters.map((waiter) => waiterItem(waiter, !pool, explained))),
      behind > 0 && waiters.length ? h("p", { class: "dim" }, `and ${number(behind)} behind them`) : null,
    );
    const suspended = state.pools.get(pool)?.suspendedProbes ?? [];
    const about = " failed on so many workers that it may be faulty. Health checks ignore it.";
    const shown = suspended.map(({ name }) =>
      h(
        "div",
        { class: "held" },
        h("p", {}, h("b", {}, name), about),
        copyable(`remuda pool resume-probe ${id} ${quote(name)}`).element,
      )
    );
    refill(probes, shown.length ? [h("h2", {}, "Suspended probes"), shown] : null);
  };
  const readQueue = async () => {
    if (!total() && !waiters.length) return;
    const response = await call("PoolService/ListWaiters", { pool, pageSize: MAX_WAITERS, ...STALE });
    waiters = sortByServiceOrder(response.waiters ?? []);
    fill();
  };
  const readTeams = async () => {
    const label = state.pools.get(pool)?.spec?.shareBy;
    const response = label && await call("PoolService/GetPoolStats", { name: pool, capacity: true, ...STALE });
    refill(teams, label ? teamShares(label, response.stats?.teams ?? []) : null);
  };
  const readHosts = async () => {
    // Hosts that are already shown are followed until they have left, even if the maximum is now 0.
    if (!state.pools.get(pool)?.spec?.hosts?.max && !hosts.hasChildNodes()) return;
    const response = await call("HostService/ListHosts", { pool, ...STALE });
    refill(hosts, response.settings?.max || response.hosts?.length ? managedHosts(response) : null);
  };
  const readRest = async () => {
    if (!pool) return;
    const [recent, blocked] = await Promise.all([
      call("PoolService/ListPoolMinutes", { name: pool, ...STALE }),
      list("PoolService/ListJobKeys", { pool }, "jobKeys"),
    ]);
    minutes = recent.minutes ?? [];
    const limit = state.pools.get(pool)?.spec?.faults?.jobKeyWorkers ?? 3;
    const none = h("p", { class: "dim" }, "No job key is blocked.");
    refill(keys, h("h2", {}, "Job keys"), blocked.length ? blocked.map((key) => jobKeyItem(key, limit)) : none);
  };
  await Promise.all([readQueue(), readTeams(), readHosts(), readRest()]);
  fill();
  const stops = [
    poll(readQueue, QUEUE_POLL_MS),
    poll(readTeams, SUMMARY_POLL_MS),
    poll(readHosts, SUMMARY_POLL_MS),
    poll(readRest, SLOW_POLL_MS),
  ];
  return { element, fill, close: () => stops.forEach((stop) => stop()) };
}
