// The cluster state that all pages share. This module tracks how stale it is, and notifies listeners when it changes.
import { list } from "./api.js";
import { connect } from "./live.js";

/**
 * @typedef {import("./types.d.ts").Update} Update
 * @typedef {import("./types.d.ts").Pool} Pool
 * @typedef {import("./types.d.ts").Messages} Messages
 */

/** The silence after which the connection counts as lost. The replica sends a message at least every five seconds. */
const SILENCE_TIMEOUT_MS = 8000;
/**
 * The minimum time between loading the page and reloading it automatically. Without it, two releases behind one load
 * balancer would cause a reload loop.
 */
const MIN_AGE_FOR_RELOAD_MS = 60_000;

/** How long to wait for the stream's first message before showing a page. */
const FIRST_MESSAGE_TIMEOUT_MS = 1500;

export const state = {
  /** @type {import("./types.d.ts").Header} */
  header: { clusterId: "", servedBy: "" },
  /** The pools by resource name. @type {Map<string, Pool>} */
  pools: new Map(),
  /**
   * Whether the user may make changes on this replica. Undefined until the first message.
   * @type {boolean | undefined}
   */
  write: undefined,
  /** Whether this replica uses TLS. Undefined until the first message. @type {boolean | undefined} */
  encrypted: undefined,
  /** The account of the signed-in user, if any. @type {string | null} */
  account: null,
};
/** The pools whose workers the stream sends, separated by commas, or `-` for all. Empty until the first message. */
let streamedPools = "";
let build = "";
/**
 * When the last message arrived and since when the replica has had no leader (0 if it has one), both by the browser's
 * clock, and whether the stream has failed.
 */
let [lastMessageAt, leaderlessSince, broken] = [Date.now(), 0, false];

/** @type {Set<(news: Update) => void>} */
const listeners = new Set();
/**
 * Registers a listener for updates, and returns a function that removes it.
 * @param {(news: Update) => void} listener
 */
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

/** Returns true if the stream currently sends the workers of this pool. @param {string} pool */
export const isStreamed = (pool) => streamedPools === "-" || streamedPools.split(",").includes(pool);

/** Returns why the displayed data is stale and for how many seconds it has been, or null if it is current. */
export function staleness() {
  const silence = Date.now() - lastMessageAt;
  if (broken || silence > SILENCE_TIMEOUT_MS) return { why: "connection", seconds: silence / 1000 };
  return leaderlessSince ? { why: "leader", seconds: (Date.now() - leaderlessSince) / 1000 } : null;
}

/** Returns the reason why the user cannot make changes, or an empty string if changes are allowed. */
export function readOnlyReason() {
  const why = staleness()?.why;
  if (why === "connection") return "No connection: nothing can be changed until it is back.";
  if (why === "leader") return "No leader: nothing can be changed until the replicas have elected one.";
  if (state.write === undefined) return "Not connected yet.";
  if (state.write) return "";
  if (state.account) return `${state.account} has read-only access. An account with the role operator can do it.`;
  return "This console is read-only. The command line can do it, or a replica with console.write = true.";
}

/** Fetches all pools with their settings. */
async function readPools() {
  const pools = await list("PoolService/ListPools", {}, "pools");
  state.pools = new Map(pools.map((pool) => [pool.name, pool]));
}
let reading = false;
/** Fetches the pools again and notifies the listeners. Does nothing if a refresh is already in flight. */
async function refreshPools() {
  if (reading) return;
  reading = true;
  try {
    await readPools();
    notify({ state: true });
  } catch {
    // The next state message that differs from the known pools triggers a retry.
  } finally {
    reading = false;
  }
}

/** Reloads the page, unless it was loaded recently or a dialog is open. */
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
    // Refresh after any event about a pool itself, because suspending a probe changes the pool but not its etag.
    if (message.events.some((/** @type {any} */ event) => event.pool && !event.worker)) refreshPools();
    notify(message);
  }
}

/**
 * Fetches the pools and connects to the event stream. Throws if the replica does not respond, in which case it can be
 * called again.
 */
export async function initStore() {
  await readPools();
  connect(handleMessage);
  // The first message says whether changes are allowed. A proxy may delay it, so continue without it after a timeout.
  await new Promise((done) => {
    const unsubscribe = addListener(() => done(unsubscribe()));
    setTimeout(done, FIRST_MESSAGE_TIMEOUT_MS);
  });
}

/**
 * Calls `read` every `ms` milliseconds while the tab is visible, and ignores errors. Returns a function that stops
 * polling.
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
      // Keep the old data. The banner warns the user if the replica is unreachable.
    } finally {
      busy = false;
    }
  }, ms);
  return () => clearInterval(timer);
}

/**
 * Returns a function that schedules a call to `read`, with at least `ms` milliseconds between calls. Requests that
 * arrive during a call or the pause after it are combined into one further call.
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
