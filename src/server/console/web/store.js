// What the console knows of the whole cluster, how old it is, and who is told when it changes.
import { list } from "./api.js";
import { connect } from "./live.js";

/**
 * @typedef {import("./types.d.ts").Update} Update
 * @typedef {import("./types.d.ts").Pool} Pool
 * @typedef {import("./types.d.ts").Messages} Messages
 */

/** The replica says something at least every five seconds. */
const SILENCE_TIMEOUT_MS = 8000;
/** A page that is younger does not load itself anew, else two releases behind one name would have it do so for ever. */
const MIN_AGE_FOR_RELOAD_MS = 60_000;

/** Pages wait for the first message for so long. */
const FIRST_MESSAGE_TIMEOUT_MS = 1500;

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
let streamedPools = "";
let build = "";
/** When the replica last said something, and since when it has heard no leader, by this machine's clock. */
let [lastMessageAt, leaderlessSince, broken] = [Date.now(), 0, false];

/** @type {Set<(news: Update) => void>} */
const listeners = new Set();
/** Calls back with what changed. Returns a function that ends it. @param {(news: Update) => void} listener */
export function addListener(listener) {
  listeners.add(listener);
  return () => {
    listeners.delete(listener);
  };
}
/** @param {Update} update */
function notify(update) {
  for (const listener of [...listeners]) listener(update);
}

/** Whether workers of this pool come by the stream. @param {string} pool */
export const isStreamed = (pool) => streamedPools === "-" || streamedPools.split(",").includes(pool);

/** Why what is shown is old, and for how many seconds it has been; nothing if it is not. */
export function staleness() {
  const silence = Date.now() - lastMessageAt;
  if (broken || silence > SILENCE_TIMEOUT_MS) return { why: "connection", seconds: silence / 1000 };
  return leaderlessSince ? { why: "leader", seconds: (Date.now() - leaderlessSince) / 1000 } : null;
}

/** Why nothing can be changed here, or nothing. */
export function readOnlyReason() {
  const why = staleness()?.why;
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
async function refreshPools() {
  if (reading) return;
  reading = true;
  try {
    await readPools();
    notify({ state: true });
  } catch {
    // They are read with the next message that tells of another pool.
  } finally {
    reading = false;
  }
}

/** Loads the page anew, unless it is young or somebody is about to give an order. */
export function reloadPage() {
  if (!document.querySelector("dialog[open]") && performance.now() > MIN_AGE_FOR_RELOAD_MS) location.reload();
}

/** @param {Messages["state"]} message */
function handleState(message) {
  state.header = message.header;
  state.write = message.write;
  state.encrypted = message.encrypted;
  state.account = message.account;
  streamedPools = message.shown;
  leaderlessSince = message.header.stale ? leaderlessSince || Date.now() : 0;
  const names = new Set(message.pools.map((pool) => pool.name));
  let differs = state.pools.size !== names.size;
  for (const { name, etag, workers, waiting } of message.pools) {
    const pool = state.pools.get(name);
    if (pool) Object.assign(pool, { workers, waiting });
    differs ||= pool?.etag !== etag;
  }
  if (differs) refreshPools();
  build ||= message.build;
  if (message.build !== build) reloadPage();
  notify({ state: true });
}

/** @param {keyof Messages} kind @param {any} message */
function handleMessage(kind, message) {
  if (kind === "broken") {
    broken = true;
    return notify({ state: true });
  }
  [lastMessageAt, broken] = [Date.now(), false];
  if (kind === "state") handleState(message);
  else if (kind === "stale") {
    leaderlessSince = Date.now() - message.ageMs;
    notify({ state: true });
  } else if (kind === "gone") {
    if (message.slept) streamedPools = "";
    refreshPools();
    notify({ resync: true });
  } else if (kind === "workers") notify(message);
  else {
    // Probes that are suspended stand in the pool, and do not change its etag.
    if (message.events.some((/** @type {any} */ event) => event.pool && !event.worker)) refreshPools();
    notify(message);
  }
}

/** Reads what every page needs, and begins to listen. Fails if the replica does not answer; then call it again. */
export async function initStore() {
  await readPools();
  connect(handleMessage);
  // What may be ordered here comes with the first message. Something may be in its way, and pages do without it.
  await new Promise((done) => {
    const unsubscribe = addListener(() => done(unsubscribe()));
    setTimeout(done, FIRST_MESSAGE_TIMEOUT_MS);
  });
}

/**
 * Does this again and again while somebody looks, until the function that it returns is called. What cannot be read stays as it
 * was.
 * @param {() => Promise<unknown>} read @param {number} ms
 */
export function poll(read, ms) {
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
export function throttle(read, ms) {
  let [timer, due] = [0, false];
  const afterDelay = () => {
    timer = 0;
    if (due) trigger();
  };
  const run = async () => {
    due = false;
    await read().catch(() => {});
    timer = setTimeout(afterDelay, ms);
  };
  const trigger = () => {
    due = true;
    timer ||= setTimeout(run, 0);
  };
  return trigger;
}
