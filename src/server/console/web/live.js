// One stream from the replica for all tabs of this browser, since over HTTP/1.1 a browser has six connections to a place in
// all.
//
// One tab holds a lock and with it the stream, and passes on what it hears. A hidden tab lets go of both after a while. Where
// pages have no locks, as over plain HTTP from another machine, each visible tab has a stream of its own.

import { API } from "./api.js";

/** @typedef {import("./types.d.ts").Messages} Messages */
/** @typedef {keyof Messages} Kind */

/** Consoles of several clusters may stand below paths of one place. */
const NAME = `remuda-console ${API}`;
const KINDS = /** @type {const} */ (["state", "workers", "events", "stale", "gone"]);
/** A broken stream is tried again after this long. */
const RETRY_MS = 1000;
/** The replica says something every five seconds. Where nothing comes for longer, something in between keeps it until the end. */
const SILENCE_TIMEOUT_MS = 7000;
/** Then the stream is asked for in pieces, one each second; and after this long as a whole again. */
const POLLING_DURATION_MS = 600_000;
/** What several tabs ask for within this time is asked for at once. */
const DEBOUNCE_MS = 50;
/** A hidden tab lets go after this long. */
const HIDDEN_TIMEOUT_MS = 30_000;
/** How often a tab says what it shows, and for how long that counts. */
const [HEARTBEAT_MS, TAB_TIMEOUT_MS] = [5000, 16_000];

const channel = new BroadcastChannel(NAME);
const tabId = crypto.getRandomValues(new Uint32Array(2)).join("-");
const canShare = "locks" in navigator;

/** What this tab shows. */
let subscription = { pools: /** @type {string[]} */ ([]), routine: false };
/** What the others show, and when they said so. @type {Map<string, {want: typeof subscription, at: number}>} */
const otherTabs = new Map();
/** What resumes after the last message. */
let resumeToken = "";
/** The last state, for tabs that come later. */
let latestState = "";
/** This tab takes part; it has the stream; it never takes part again. */
let [joined, ownsStream, stopped] = [false, false, false];
/** @type {EventSource | undefined} */
let source;
let currentQuery = "";
let [openTimer, hiddenTimer, silenceTimer] = [0, 0, 0];
/** Until then the stream comes in pieces. */
let pollUntil = 0;
/** Ends this tab's part in it. */
let leave = () => {};
/** @type {(kind: Kind, data: any) => void} */
let listener = () => {};

/** What all tabs together need, as the replica is asked for it. */
function streamQuery() {
  for (const [tab, { at }] of otherTabs) if (Date.now() - at > TAB_TIMEOUT_MS) otherTabs.delete(tab);
  const wants = [subscription, ...[...otherTabs.values()].map(({ want }) => want)];
  const pools = [...new Set(wants.flatMap((want) => want.pools))].sort();
  const routine = wants.some((want) => want.routine) ? "1" : "";
  return String(new URLSearchParams({ pools: pools.includes("-") ? "-" : pools.join(","), routine }));
}

/** Opens the stream, or another one if more or less is needed by now. */
function open() {
  const next = streamQuery();
  if (!ownsStream || (source && next === currentQuery)) return;
  close();
  currentQuery = next;
  const brief = Date.now() < pollUntil;
  const stream = new EventSource(
    `${API}live?${currentQuery}&after=${encodeURIComponent(resumeToken)}${brief ? "&brief=1" : ""}`,
  );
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

/** @param {Kind} kind @param {string} data @param {string} id */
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

/** Tells the tab with the stream what this one shows. */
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

/** Takes part: with the stream, or with what another tab hears. */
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
    // What was missed meanwhile is read anew.
    resumeToken = "";
    listener("gone", { slept: true });
    join();
  }
});

let lastTickAt = 0;
function tick() {
  // The machine or the tab slept, and the others may have forgotten this one.
  if (joined && lastTickAt && Date.now() - lastTickAt > TAB_TIMEOUT_MS - HEARTBEAT_MS) {
    listener("gone", { slept: true });
  }
  lastTickAt = Date.now();
  sendSubscription();
}

/** Begins to listen. @param {(kind: Kind, data: any) => void} onMessage */
export function connect(onMessage) {
  listener = onMessage;
  join();
  setInterval(tick, HEARTBEAT_MS);
}

/** Ends listening for good: nobody knows who asks, and a stream would be refused each time. */
export function disconnect() {
  stopped = true;
  leave();
}

/** Somebody else looks from now on, in all tabs: what one account is sent may not be for another. */
export function notifyAccountChanged() {
  channel.postMessage({ signed: true });
}

/** From here on workers of these pools are sent, `-` for all; the routine of leases only if asked for. */
export function subscribe(/** @type {string[]} */ pools, routine = false) {
  subscription = { pools, routine };
  if (ownsStream && source && streamQuery() !== currentQuery) openIn(DEBOUNCE_MS);
  sendSubscription();
}
