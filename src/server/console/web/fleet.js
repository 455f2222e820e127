// Tracks the workers of one pool or all pools, by listing them once and then applying updates from the event stream.
//
// The workers are listed again if the stream has missed updates, because it was disconnected or its subscription did
// not include the pool. Each worker is updated in place, so that maps and lists can identify it by reference.
import { list, WORKER_FIELDS } from "./api.js";
import { subscribe } from "./live.js";
import { addListener, isStreamed } from "./store.js";

/** @typedef {import("./types.d.ts").Worker} Worker */

/** How long to wait for the stream before listing the workers without it. Stale data is better than none. */
const STREAM_TIMEOUT_MS = 3000;
const collator = new Intl.Collator("en", { numeric: true });
/** The optional fields of a worker, which are cleared if an update omits them. */
const EMPTY = {
  labels: undefined,
  uses: undefined,
  agent: undefined,
  executionEndpoint: undefined,
  cordon: undefined,
  obligations: undefined,
  run: undefined,
  lease: undefined,
  maintenance: undefined,
  retiredReason: undefined,
  since: undefined,
};

/**
 * Updates `worker` in place and returns it, or returns a new object if `worker` is undefined.
 * @param {Worker | undefined} worker @param {Worker} next
 */
const updateWorker = (worker, next) => Object.assign(worker ?? {}, EMPTY, next);

/**
 * Watches the workers of a pool, or of all pools if `pool` is `-`. `onChange` receives the changed workers, or no
 * argument if workers were added, removed or listed again.
 * @param {string} pool @param {(changed?: Worker[]) => void} onChange
 */
export function watchWorkers(pool, onChange) {
  /** @type {Map<string, Worker>} */
  let known = new Map();
  /** @type {Worker[]} */
  let all = [];
  /**
   * The stream messages that arrived while a list request was in flight, or null if none is.
   * @type {{workers: Worker[], gone: string[]}[] | null}
   */
  let buffered = null;
  let [needsReload, closed] = [true, false];
  /** @type {PromiseWithResolvers<void>} */
  const first = Promise.withResolvers();
  const prefix = pool === "-" ? "" : `pools/${pool}/`;

  function sort() {
    all = [...known.values()].sort((a, b) => collator.compare(a.name, b.name));
  }

  /**
   * Applies a stream message. Returns the changed workers, or undefined if workers were added or removed.
   * @param {{workers: Worker[], gone: string[]}} message @returns {Worker[] | undefined}
   */
  function apply({ workers, gone }) {
    const changed = [];
    let membershipChanged = false;
    for (const next of workers) {
      if (!next.name.startsWith(prefix)) continue;
      const worker = known.get(next.name);
      if (!worker) membershipChanged = true;
      known.set(next.name, updateWorker(worker, next));
      if (worker) changed.push(worker);
    }
    for (const name of gone) if (known.delete(name)) membershipChanged = true;
    if (membershipChanged) sort();
    return membershipChanged ? undefined : changed;
  }

  async function read() {
    if (buffered || closed) return;
    buffered = [];
    needsReload = false;
    try {
      const request = { parent: prefix.slice(0, -1), readMask: WORKER_FIELDS };
      /** @type {Worker[]} */
      const workers = await list("WorkerService/ListWorkers", request, "workers");
      const before = known;
      known = new Map();
      for (const next of workers) known.set(next.name, updateWorker(before.get(next.name), next));
      sort();
      for (const message of buffered) apply(message);
      first.resolve();
      onChange();
    } catch (error) {
      needsReload = true;
      first.reject(error);
      // The stream's next state message triggers a retry.
    } finally {
      buffered = null;
    }
  }

  subscribe([pool]);
  const timeout = setTimeout(() => {
    if (needsReload) read();
  }, STREAM_TIMEOUT_MS);
  const check = () => {
    if (!isStreamed(pool)) needsReload = true;
    else if (needsReload) read();
  };
  const unsubscribe = addListener((update) => {
    if (update.resync) needsReload = true;
    if (update.state || update.resync) check();
    if (!update.workers) return;
    const message = { workers: update.workers, gone: update.gone ?? [] };
    if (buffered) buffered.push(message);
    else {
      const changed = apply(message);
      if (!changed || changed.length) onChange(changed);
    }
  });
  check();
  return {
    all: () => all,
    /** Settles when the first list request finishes. */
    first: first.promise,
    close() {
      closed = true;
      clearTimeout(timeout);
      unsubscribe();
    },
  };
}
