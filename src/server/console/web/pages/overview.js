// The overview page, which shows the health of the fleet, what needs attention, and which pools are too small.
import { call, STALE } from "../api.js";
import { extremes, headroom, latency, strip, tally } from "../charts.js";
import { h, refill } from "../dom.js";
import { formatDuration, now, number, plural, poolId, resourceUrl, seconds } from "../format.js";
import { glyph, ORDER, parseCounts, STATES } from "../states.js";
import { poll, staleness, state } from "../store.js";
import { describeNeed } from "../why.js";

/**
 * @typedef {import("../types.d.ts").Minute} Minute
 * @typedef {import("../types.d.ts").Pool} Pool
 * @typedef {import("../types.d.ts").PoolVerdict} PoolVerdict
 * @typedef {import("../types.d.ts").Need} Need
 * @typedef {import("../types.d.ts").HealthCheck} HealthCheck
 * @typedef {import("../charts.js").Measure} Measure
 */

/** The number of needs (problems that need attention) and pools to show until the user asks for more. */
const [MAX_NEEDS, MAX_POOLS] = [6, 40];
const [NEEDS_MS, MINUTES_MS] = [3000, 30_000];
const MINUTE_MS = 60_000;
/** @type {Record<string, string>} */
const STATUS_LABELS = {
  SERVING: "Serving",
  SCALED_TO_ZERO: "Scaled to zero",
  BUSY: "Busy",
  DEGRADED: "Degraded",
  UNABLE: "Unable to serve",
};

/** @returns {import("../types.d.ts").Page} */
function emptyPage() {
  const element = h(
    "section",
    { class: "blank" },
    h("h1", {}, "No pools yet"),
    h("p", {}, "A pool groups workers of one kind. Create one, then start an agent that serves it:"),
    h("pre", {}, h("code", {}, "remuda pool create ci\nremuda agent --config agent.toml")),
  );
  const changed = () => {
    if (state.pools.size) element.dispatchEvent(new Event("again", { bubbles: true }));
  };
  return { title: "Overview", element, changed };
}

/**
 * Returns the page's heading, which names the pools that cannot run jobs or are too small.
 * @param {PoolVerdict[]} verdicts @param {number} problems how many there are, including the cluster's checks
 */
function headline(verdicts, problems) {
  const stale = staleness();
  if (stale) return stale.why === "leader" ? "This replica has no leader." : "The pools' status is unknown.";

  /** @param {PoolVerdict[]} some @param {string} singular @param {string} several */
  const sentence = (some, singular, several) => {
    const ids = some.map(({ pool }) => poolId(pool));
    const last = ids.length > 3 ? `${number(ids.length - 2)} other pools` : ids[2];
    const who = last ? `${ids.slice(0, 2).join(", ")} and ${last}` : ids.join(" and ");
    return ids.length ? [`${who} ${ids.length > 1 ? several : singular}.`] : [];
  };
  if (verdicts.some(({ reason }) => reason === "REPLICAS_FULL")) {
    return "No job can start: the replicas' disks are full.";
  }
  const unable = verdicts.filter(({ status }) => status === "UNABLE");
  const small = verdicts.filter(({ reason }) => reason === "POOL_TOO_SMALL");
  const sentences = [
    ...sentence(unable, "is out of workers", "are out of workers"),
    ...sentence(small, "has too few workers", "have too few workers"),
  ];
  return sentences.join(" ") || (problems ? "No pool is out of workers." : "All is well.");
}

/** Formats the 90th percentile of a measure's per-minute values. @param {Minute[]} minutes @param {Measure} key */
function ninetiethPercentile(minutes, key) {
  const values = minutes.filter((m) => m[key] !== undefined).map((m) => seconds(m[key])).sort((a, b) => a - b);
  return values.length ? formatDuration(values[Math.floor(values.length * 0.9)] ?? 0) : "none";
}

/**
 * Combines the pools by taking the highest value of each minute, because averaging percentiles is meaningless.
 * @param {Minute[][]} hours @returns {Minute[]}
 */
function slowest(hours) {
  const longest = hours.reduce((most, minutes) => (minutes.length > most.length ? minutes : most), []);
  const keys = /** @type {Measure[]} */ (["acquireWaitP50", "acquireWaitP99", "returnP50", "returnP99"]);
  return longest.map(({ at }, i) => {
    /** @type {Minute} */
    const minute = { at };
    for (const key of keys) {
      // Index from the end, because all series end now but those of younger pools begin later.
      const all = hours.map((minutes) => minutes.at(i - longest.length)?.[key]).filter((value) => value !== undefined);
      if (all.length) minute[key] = all.reduce((most, value) => (seconds(value) > seconds(most) ? value : most));
    }
    return minute;
  });
}

/**
 * Adds the pool's longest current wait to its per-minute statistics, which otherwise include only waits that have
 * ended.
 * @param {Minute[]} minutes @param {PoolVerdict | undefined} verdict
 */
function withWaiting(minutes, verdict) {
  if (!verdict?.oldestWait) return minutes;
  const since = now() - seconds(verdict.oldestWait) * 1000;
  return minutes.map((minute) => {
    const waited = Math.min(now(), Date.parse(minute.at) + MINUTE_MS) - since;
    if (!(waited > 0)) return minute;
    const [wait, { acquireWaitP50, acquireWaitP99 }] = [`${waited / 1000}s`, minute];
    const longest = seconds(acquireWaitP99) > seconds(wait) ? acquireWaitP99 : wait;
    return { ...minute, acquireWaitP50: acquireWaitP50 ?? wait, acquireWaitP99: longest };
  });
}

/** Creates the table row for a pool. `fill` updates its cells in place. @param {Pool} pool */
function row({ name, spec }) {
  const [workers, chart, free] = [h("td", { class: "workers" }), h("div", {}), h("p", {})];
  const wait = h("td", { class: "figure", "data-label": "Wait" });
  const returned = h("td", { class: "figure", "data-label": "Return" });
  const status = h("small", {});
  const title = h(
    "th",
    { scope: "row" },
    h("a", { href: resourceUrl(name) }, poolId(name)),
    status,
    h("small", {}, spec?.description),
  );
  const element = h("tr", {}, title, workers, h("td", { class: "room" }, h("div", {}, chart, free)), wait, returned);
  let [drawn, tallied] = [/** @type {Minute[] | null} */ (null), ""];
  /** @param {PoolVerdict | undefined} verdict @param {Minute[]} minutes */
  const fill = (verdict, minutes) => {
    status.textContent = verdict ? STATUS_LABELS[verdict.status] ?? verdict.status : "Status unknown";
    status.classList.toggle("warm", Boolean(verdict?.reason));

    const { workers: now, waiting = 0 } = state.pools.get(name) ?? {};
    const counts = parseCounts(now);
    if (tallied !== tally(counts)) refill(workers, strip(counts), h("small", {}, tally(counts)));
    tallied = tally(counts);
    if (drawn !== minutes && minutes.length) refill(chart, headroom(minutes));
    drawn = minutes;
    const { fewest, most } = extremes(minutes);
    const hour = most ? `most waiting ${most}` : `fewest ${fewest}`;
    const line = waiting
      ? h("small", { class: "warm" }, `${number(waiting)} waiting`)
      : h("small", {}, minutes.length ? hour : "");
    refill(free, h("b", {}, number(counts.AVAILABLE)), " free", line);
    if (waiting && verdict?.oldestWait) {
      refill(
        wait,
        h("b", { class: "warm" }, formatDuration(seconds(verdict.oldestWait))),
        h("small", {}, "oldest job"),
      );
    } else fillLatencyCell(wait, minutes, "acquireWaitP50", "acquireWaitP99");
    fillLatencyCell(returned, minutes, "returnP50", "returnP99");
  };
  return { element, fill };
}

/** @param {Element} cell @param {Minute[]} minutes @param {Measure} median @param {Measure} tail */
function fillLatencyCell(cell, minutes, median, tail) {
  refill(
    cell,
    h("b", {}, ninetiethPercentile(minutes, median)),
    h("small", {}, `99 %: ${ninetiethPercentile(minutes, tail)}`),
  );
}

/**
 * Converts the cluster's failed checks and warnings to the form in which the pools' needs are shown.
 * @param {HealthCheck[]} checks
 */
function describeChecks(checks) {
  const describe = (/** @type {HealthCheck} */ { problem }) => ({
    state: /** @type {const} */ ("MAINTENANCE"),
    subject: "Cluster:",
    text: `${problem}.`,
    href: "#/cluster",
    link: "See the checks",
  });
  const of = (/** @type {string} */ result) => checks.filter((check) => check.result === result).map(describe);
  return { failed: of("RESULT_FAILED"), warned: of("RESULT_WARNING") };
}

/** Creates the "Needs attention" section. */
function needsList() {
  const [heading, list] = [h("h2", {}), h("ol", { class: "needs" })];
  /** @type {ReturnType<typeof describeNeed>[]} */
  let needs = [];
  let shown = MAX_NEEDS;
  const onclick = () => {
    shown = Infinity;
    fill(needs);
  };
  const more = h("button", { type: "button", class: "quiet", onclick });
  /** @param {typeof needs} all */
  const fill = (all) => {
    needs = all;
    const items = needs.slice(0, shown).map(({ state: what, subject, text, href, link }) =>
      h("li", {}, glyph(what), h("p", {}, h("b", {}, subject), " ", text, " ", h("a", { href }, link)))
    );
    refill(list, items);
    heading.textContent = needs.length ? "Needs attention" : "Nothing needs attention";
    heading.hidden = !needs.length && Boolean(staleness());
    more.hidden = needs.length <= shown;
    more.textContent = `${needs.length - MAX_NEEDS} more`;
  };
  return { element: h("section", {}, heading, list, more), fill };
}

/** Renders the number of workers in each state across all pools. */
function workerTotals() {
  const counts = parseCounts({});
  for (const { workers } of state.pools.values()) {
    const more = parseCounts(workers);
    for (const name of ORDER) counts[name] += more[name];
  }
  const total = ORDER.reduce((all, name) => all + counts[name], 0);
  const tallies = ORDER.filter((name) => counts[name]).map((name) =>
    h(
      "a",
      { class: "tally", href: `#/pools/-?state=${name.toLowerCase()}` },
      glyph(name),
      `${number(counts[name])} ${STATES[name].word.toLowerCase()}`,
    )
  );
  const workers = h("a", { class: "tally", href: "#/pools/-" }, plural(total, "worker"));
  return h("p", { class: "sum dim" }, workers, tallies);
}

/** @returns {Promise<import("../types.d.ts").Page>} */
export async function overview() {
  if (!state.pools.size) return emptyPage();
  let [needs, checks, maxPools] = [/** @type {Need[]} */ ([]), /** @type {HealthCheck[]} */ ([]), MAX_POOLS];
  /** @type {Map<string, Minute[]>} */
  const hours = new Map();
  /** @type {Map<string, PoolVerdict>} */
  let verdicts = new Map();
  /** @type {Map<string, ReturnType<typeof row>>} */
  let rows = new Map();
  const [head, list, body] = [h("header", { class: "verdict" }), needsList(), h("tbody", {})];
  const charts = h("section", { class: "charts" });
  const onclick = () => {
    maxPools = Infinity;
    return readHours().then(draw);
  };
  const others = h("button", { type: "button", class: "quiet", onclick });

  const read = async () => {
    const reads = [call("ClusterService/ListNeeds", STALE), call("ClusterService/GetClusterStatus")];
    const [listed, status] = await Promise.all(reads);
    [needs, checks] = [listed.needs ?? [], status.checks ?? []];
    verdicts = new Map(listed.verdicts?.map((/** @type {PoolVerdict} */ verdict) => [verdict.pool, verdict]));
    fill();
  };
  const readHours = async () => {
    const names = [...state.pools.keys()].slice(0, maxPools);
    await Promise.all(names.map(async (name) => {
      // The pool may have been deleted in the meantime.
      const response = await call("PoolService/ListPoolMinutes", { name, ...STALE }).catch(() => null);
      if (response) hours.set(name, response.minutes ?? []);
    }));
    fill();
  };
  const draw = () => {
    const all = [...state.pools.keys()].map((name) => withWaiting(hours.get(name) ?? [], verdicts.get(name)));
    const minutes = slowest(all.filter((hour) => hour.length));
    if (minutes.length && !charts.matches(":hover, :focus-within")) {
      const waits = latency(minutes, "acquireWaitP50", "acquireWaitP99", "Wait for a worker, slowest pool");
      charts.replaceChildren(
        waits,
        latency(minutes, "returnP50", "returnP99", "Return latency, slowest pool"),
      );
    }
  };
  const fill = () => {
    const pools = [...state.pools.values()].slice(0, maxPools);
    if (pools.length !== rows.size || pools.some(({ name }) => !rows.has(name))) {
      rows = new Map(pools.map((pool) => [pool.name, rows.get(pool.name) ?? row(pool)]));
      body.replaceChildren(...[...rows.values()].map(({ element }) => element));
    }
    others.hidden = state.pools.size <= maxPools;
    others.textContent = `${state.pools.size - maxPools} more pools`;
    for (const [name, { fill }] of rows) fill(staleness() ? undefined : verdicts.get(name), hours.get(name) ?? []);
    const { failed, warned } = describeChecks(checks);
    const all = [...failed, ...needs.map(describeNeed), ...warned];
    refill(head, h("h1", {}, headline([...verdicts.values()], all.length)), workerTotals());
    list.fill(all);
  };
  await Promise.all([read(), readHours()]);
  draw();

  const titles = ["Pool", "Workers", "Free and waiting, last hour", "Wait for a worker", "Return"];
  const titled = h("thead", {}, h("tr", {}, titles.map((title) => h("th", { scope: "col" }, title))));
  const table = h("section", {}, h("table", { class: "pools" }, titled, body), others);
  const element = h("div", { class: "overview" }, head, list.element, table, charts);
  // The heading must also change when reads fail or hang.
  const stops = [
    poll(read, NEEDS_MS),
    poll(() => Promise.resolve(staleness() && fill()), NEEDS_MS),
    poll(() => readHours().then(draw), MINUTES_MS),
  ];
  return {
    title: "Overview",
    element,
    changed: (update) => {
      if (!state.pools.size) element.dispatchEvent(new Event("again", { bubbles: true }));
      else if (update.state) fill();
    },
    command: () => "remuda pool list",
    close: () => stops.forEach((stop) => stop()),
  };
}
