// The event stream from the replica. All tabs of a browser share one stream, because browsers allow only six HTTP/1.1
// connections per host.
//
// The tab that holds a Web Lock owns the stream and broadcasts its messages to the other tabs. A hidden tab releases
// the lock and the stream after a while. If Web Locks are unavailable, as over plain HTTP from another machine, each
// visible tab opens its own stream.

import { API, sessionKey } from "./api.js";

/** @typedef {import("./types.d.ts").Messages} Messages */
/** @typedef {keyof Messages} Kind */

/**
 * The name of the lock and the broadcast channel. It includes the API URL, because one origin may serve the consoles of
 * several clusters under different paths.
 */
const NAME = `remuda-console ${API}`;
const KINDS = /** @type {const} */ (["state", "workers", "events", "stale", "gone"]);
/** The delay before reopening a stream that has failed or ended. */
const RETRY_MS = 1000;
/**
 * The replica sends a message at least every five seconds. A longer silence suggests that a proxy is buffering the
 * response until it ends.
 */
const SILENCE_TIMEOUT_MS = 7000;
/**
 * How long to fall back to polling after such a silence, before trying a continuous stream again. Each poll is a stream
 * that ends once it has caught up.
 */
const POLLING_DURATION_MS = 600_000;
/** Subscription changes within this time are combined, so that the stream is reopened only once. */
const DEBOUNCE_MS = 50;
/** How long a hidden tab keeps receiving updates. */
const HIDDEN_TIMEOUT_MS = 30_000;
/** How often a tab sends its subscription to the stream's owner, and how long the owner remembers it. */
const [HEARTBEAT_MS, TAB_TIMEOUT_MS] = [5000, 16_000];

const channel = new BroadcastChannel(NAME);
const tabId = crypto.getRandomValues(new Uint32Array(2)).join("-");
const canShare = "locks" in navigator;

/** The pools whose workers this tab displays, and whether it wants routine lease events. */
let subscription = { pools: /** @type {string[]} */ ([]), routine: false };
/**
 * The subscriptions of the other tabs, with the time at which each was received.
 * @type {Map<string, {want: typeof subscription, at: number}>}
 */
const otherTabs = new Map();
/** The ID of the last message, with which a new stream resumes. */
let resumeToken = "";
/** The last `state` message, which is sent to tabs that join later. */
let latestState = "";
/** Whether this tab receives updates, whether it owns the stream, and whether it has disconnected for good. */
let [joined, ownsStream, stopped] = [false, false, false];
/** @type {EventSource | undefined} */
let source;
let currentQuery = "";
let [openTimer, hiddenTimer, silenceTimer] = [0, 0, 0];
/** The time until which to poll instead of streaming. */
let pollUntil = 0;
/** Stops receiving updates, and releases the lock and the stream if this tab has them. */
let leave = () => {};
/** @type {(kind: Kind, data: any) => void} */
let listener = () => {};

/** Returns the query string that covers the subscriptions of all tabs. */
function streamQuery() {
  for (const [tab, { at }] of otherTabs) if (Date.now() - at > TAB_TIMEOUT_MS) otherTabs.delete(tab);
  const wants = [subscription, ...[...otherTabs.values()].map(({ want }) => want)];
  const pools = [...new Set(wants.flatMap((want) => want.pools))].sort();
  const routine = wants.some((want) => want.routine) ? "1" : "";
  return String(new URLSearchParams({ pools: pools.includes("-") ? "-" : pools.join(","), routine }));
}

/** Opens the stream if this tab owns it, or reopens it if the subscriptions have changed. */
function open() {
  const next = streamQuery();
  if (!ownsStream || (source && next === currentQuery)) return;
  close();
  currentQuery = next;
  const brief = Date.now() < pollUntil;
  const parameters = new URLSearchParams({ after: resumeToken, key: sessionKey(), ...(brief ? { brief: "1" } : {}) });
  const stream = new EventSource(`${API}live?${currentQuery}&${parameters}`);
  source = stream;
  let received = false;
  const resetSilenceTimer = () => {
    clearTimeout(silenceTimer);
    silenceTimer = setTimeout(() => {
      if (source !== stream) return;
      pollUntil = Date.now() + POLLING_DURATION_MS;
      close();
      open();
    }, SILENCE_TIMEOUT_MS);
  };
  resetSilenceTimer();
  for (const kind of KINDS) {
    stream.addEventListener(kind, (event) => {
      if (source !== stream) return;
      received = true;
      resetSilenceTimer();
      broadcast(kind, event.data, event.lastEventId);
    });
  }
  stream.addEventListener("error", () => {
    if (source !== stream) return;
    close();
    if (!brief || !received) broadcast("broken", "{}", "");
    openIn(RETRY_MS);
  });
}

/** @param {number} ms */
function openIn(ms) {
  clearTimeout(openTimer);
  openTimer = setTimeout(open, ms);
}

function close() {
  clearTimeout(openTimer);
  clearTimeout(silenceTimer);
  source?.close();
  source = undefined;
}

/**
 * Delivers a stream message to all tabs, including this one.
 * @param {Kind} kind @param {string} data @param {string} id
 */
function broadcast(kind, data, id) {
  if (canShare) channel.postMessage({ kind, data, id });
  receive(kind, data, id);
}

/** @param {Kind} kind @param {string} data @param {string} id */
function receive(kind, data, id) {
  resumeToken = id || resumeToken;
  if (kind === "state") latestState = data;
  listener(kind, JSON.parse(data));
}

/** Sends this tab's subscription to the tab that owns the stream. */
function sendSubscription() {
  if (canShare && joined && !ownsStream) channel.postMessage({ tab: tabId, want: subscription });
}

channel.addEventListener("message", ({ data }) => {
  if (data.signed && stopped) return location.reload();
  if (data.signed && ownsStream) {
    close();
    openIn(0);
  }
  if (!canShare || !joined) return;
  if (!ownsStream) {
    if (data.kind) receive(data.kind, data.data, data.id);
    if (data.asks) sendSubscription();
  } else if (data.tab) {
    if (!otherTabs.has(data.tab) && latestState) {
      channel.postMessage({ kind: "state", data: latestState, id: resumeToken });
    }
    if (data.want) otherTabs.set(data.tab, { want: data.want, at: Date.now() });
    else otherTabs.delete(data.tab);
    if (source && streamQuery() !== currentQuery) openIn(DEBOUNCE_MS);
  }
});

/** Starts receiving updates: through another tab at first, and through its own stream once this tab gets the lock. */
function join() {
  joined = true;
  const controller = new AbortController();
  /** @type {PromiseWithResolvers<void>} */
  const held = Promise.withResolvers();
  leave = () => {
    [joined, ownsStream] = [false, false];
    controller.abort();
    held.resolve();
    close();
    otherTabs.clear();
    if (canShare) channel.postMessage({ tab: tabId });
  };
  const lead = () => {
    ownsStream = true;
    if (canShare) channel.postMessage({ asks: true });
    openIn(canShare ? DEBOUNCE_MS : 0);
    return held.promise;
  };
  if (canShare) navigator.locks.request(NAME, { signal: controller.signal }, lead).catch(() => {});
  else lead();
  sendSubscription();
}

document.addEventListener("visibilitychange", () => {
  clearTimeout(hiddenTimer);
  if (stopped) return;
  if (document.hidden) hiddenTimer = setTimeout(() => leave(), HIDDEN_TIMEOUT_MS);
  else if (!joined) {
    // Reload the data instead of replaying the updates that were missed while the tab was hidden.
    resumeToken = "";
    listener("gone", { slept: true });
    join();
  }
});

let lastTickAt = 0;
function tick() {
  // A late tick means that the machine or tab was suspended, so the owner may have dropped this tab's subscription.
  if (joined && lastTickAt && Date.now() - lastTickAt > TAB_TIMEOUT_MS - HEARTBEAT_MS) {
    listener("gone", { slept: true });
  }
  lastTickAt = Date.now();
  sendSubscription();
}

/**
 * Starts receiving updates, and passes each message to `onMessage`.
 * @param {(kind: Kind, data: any) => void} onMessage
 */
export function connect(onMessage) {
  listener = onMessage;
  join();
  setInterval(tick, HEARTBEAT_MS);
}

/** Stops receiving updates for good. This is for unauthenticated users, whose streams would always be refused. */
export function disconnect() {
  stopped = true;
  leave();
}

/**
 * Tells the other tabs that the user has signed in or out, so that the stream is reopened with the new account's
 * permissions.
 */
export function notifyAccountChanged() {
  channel.postMessage({ signed: true });
}

/** Subscribes this tab to the workers of `pools`, where `-` means all pools. `routine` adds routine lease events. */
export function subscribe(/** @type {string[]} */ pools, routine = false) {
  subscription = { pools, routine };
  if (ownsStream && source && streamQuery() !== currentQuery) openIn(DEBOUNCE_MS);
  sendSubscription();
}
