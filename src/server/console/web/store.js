// What the console knows of the whole cluster, how old it is, and who is told when it changes.
import { list } from "./api.js";
import { connect } from "./live.js";

/**
 * @typedef {import("./types.d.ts").News} News
 * @typedef {import("./types.d.ts").Pool} Pool
 * @typedef {import("./types.d.ts").Messages} Messages
 */

/** The replica says something at least every five seconds. */
const SILENT_MS = 8000;
/** A page that is younger does not load itself anew, else two releases behind one name would have it do so for ever. */
const YOUNG_MS = 60_000;

/** Pages wait for the first message for so long. */
const FIRST_MS = 1500;

export const state = {
  /** @type {import("./types.d.ts").Header} */
  header: { clusterId: "", servedBy: "" },
  /** By name. @type {Map<string, Pool>} */
  pools: new Map(),
  /** Whether this replica takes orders from here; not known at first. @type {boolean | undefined} */
  write: undefined,
  /** Whether this replica has TLS; not known at first. @type {boolean | undefined} */
  encrypted: undefined,
  /** Who has signed in, if anybody. @type {string | null} */
  account: null,
};
/** The pools whose workers the stream sends, `-` for all; nothing before the first message. */
let shown = "";
let build = "";
/** When the replica last said something, and since when it has heard no leader, by this machine's clock. */
let [heardAt, leaderless, broken] = [Date.now(), 0, false];

/** @type {Set<(news: News) => void>} */
const listeners = new Set();
/** Calls back with what changed. Returns a function that ends it. @param {(news: News) => void} listener */
export function follow(listener) {
  listeners.add(listener);
  return () => {
    listeners.delete(listener);
  };
}
/** @param {News} news */
function tell(news) {
  for (const listener of [...listeners]) listener(news);
}

/** Whether workers of this pool come by the stream. @param {string} pool */
export const comes = (pool) => shown === "-" || shown.split(",").includes(pool);

/** Why what is shown is old, and for how many seconds it has been; nothing if it is not. */
export function old() {
  const silence = Date.now() - heardAt;
  if (broken || silence > SILENT_MS) return { why: "connection", seconds: silence / 1000 };
  return leaderless ? { why: "leader", seconds: (Date.now() - leaderless) / 1000 } : null;
}

/** Why nothing can be changed here, or nothing. */
export function locked() {
  const why = old()?.why;
  if (why === "connection") return "No connection: nothing can be changed until it is back.";
  if (why === "leader") return "No leader: nothing can be changed until the replicas have elected one.";
  if (state.write === undefined) return "Not connected yet.";
  if (state.write) return "";
  if (state.account) return `${state.account} has read-only access. An account with the role operator can do it.`;
  return "This console is read-only. The command line can do it, or a replica with console.write = true.";
}

/** Reads all pools with their settings. */
async function readPools() {
  const pools = await list("PoolService/ListPools", {}, "pools");
  state.pools = new Map(pools.map((pool) => [pool.name, pool]));
}
let reading = false;
/** Reads them again, but not twice at the same time. */
async function renew() {
  if (reading) return;
  reading = true;
  try {
    await readPools();
    tell({ state: true });
  } catch {
    // They are read with the next message that tells of another pool.
  } finally {
    reading = false;
  }
}

/** Loads the page anew, unless it is young or somebody is about to give an order. */
export function renewPage() {
  if (!document.querySelector("dialog[open]") && performance.now() > YOUNG_MS) location.reload();
}

/** @param {Messages["state"]} said */
function hearState(said) {
  state.header = said.header;
  state.write = said.write;
  state.encrypted = said.encrypted;
  state.account = said.account;
  shown = said.shown;
  leaderless = said.header.stale ? leaderless || Date.now() : 0;
  const names = new Set(said.pools.map((pool) => pool.name));
  let differs = state.pools.size !== names.size;
  for (const { name, etag, workers, waiting } of said.pools) {
    const pool = state.pools.get(name);
    if (pool) Object.assign(pool, { workers, waiting });
    differs ||= pool?.etag !== etag;
  }
  if (differs) renew();
  build ||= said.build;
  if (said.build !== build) renewPage();
  tell({ state: true });
}

/** @param {keyof Messages} kind @param {any} said */
function hear(kind, said) {
  if (kind === "broken") {
    broken = true;
    return tell({ state: true });
  }
  [heardAt, broken] = [Date.now(), false];
  if (kind === "state") hearState(said);
  else if (kind === "stale") {
    leaderless = Date.now() - said.ageMs;
    tell({ state: true });
  } else if (kind === "gone") {
    if (said.slept) shown = "";
    renew();
    tell({ anew: true });
  } else if (kind === "workers") tell(said);
  else {
    // Probes that are suspended stand in the pool, and do not change its etag.
    if (said.events.some((/** @type {any} */ event) => event.pool && !event.worker)) renew();
    tell(said);
  }
}

/** Reads what every page needs, and begins to listen. Fails if the replica does not answer; then call it again. */
export async function begin() {
  await readPools();
  connect(hear);
  // What may be ordered here comes with the first message. Something may be in its way, and pages do without it.
  await new Promise((done) => {
    const end = follow(() => done(end()));
    setTimeout(done, FIRST_MS);
  });
}

/**
 * Does this again and again while somebody looks, until the function that it returns is called. What cannot be read stays as it
 * was.
 * @param {() => Promise<unknown>} read @param {number} ms
 */
export function again(read, ms) {
  let busy = false;
  const timer = setInterval(async () => {
    if (busy || document.hidden) return;
    busy = true;
    try {
      await read();
    } catch {
      // Its age is shown above the page.
    } finally {
      busy = false;
    }
  }, ms);
  return () => clearInterval(timer);
}

/**
 * A function that has this done soon: once more if it is asked for meanwhile, but with so many milliseconds in between.
 * @param {() => Promise<unknown>} read @param {number} ms
 */
export function soon(read, ms) {
  let [timer, due] = [0, false];
  const rested = () => {
    timer = 0;
    if (due) ask();
  };
  const run = async () => {
    due = false;
    await read().catch(() => {});
    timer = setTimeout(rested, ms);
  };
  const ask = () => {
    due = true;
    timer ||= setTimeout(run, 0);
  };
  return ask;
}
