// The workers of one pool or of all, read once and then kept up to date by the stream.
//
// What the stream does not cover for a moment, because another tab had it or it was cut, is read anew. A worker stays the same
// object while its fields change, so that maps and lists find it again.
import { list, WORKER_FIELDS } from "./api.js";
import { subscribe } from "./live.js";
import { addListener, isStreamed } from "./store.js";

/** @typedef {import("./types.d.ts").Worker} Worker */

/** Without a stream they are read all the same after this long: old workers are better than none. */
const STREAM_TIMEOUT_MS = 3000;
const collator = new Intl.Collator("en", { numeric: true });
/** All that a worker can lose by a change. */
const EMPTY = {
  labels: undefined,
  uses: undefined,
  agent: undefined,
  executionEndpoint: undefined,
  cordon: undefined,
  run: undefined,
  lease: undefined,
  maintenance: undefined,
  retiredReason: undefined,
  since: undefined,
};

/** The worker as it is by now: the same object, if there was one. @param {Worker | undefined} worker @param {Worker} next */
const updateWorker = (worker, next) => Object.assign(worker ?? {}, EMPTY, next);

/**
 * Follows the workers of a pool, `-` for all. `tell` gets those that changed, or nothing if there are more or fewer than before.
 * @param {string} pool @param {(changed?: Worker[]) => void} onChange
 */
export function watchWorkers(pool, onChange) {
  /** @type {Map<string, Worker>} */
  let known = new Map();
  /** @type {Worker[]} */
  let all = [];
  /** What the stream said while they were read. @type {{workers: Worker[], gone: string[]}[] | null} */
  let buffered = null;
  let [needsReload, closed] = [true, false];
  /** @type {PromiseWithResolvers<void>} */
  const first = Promise.withResolvers();
  const prefix = pool === "-" ? "" : `pools/${pool}/`;

  function sort() {
    all = [...known.values()].sort((a, b) => collator.compare(a.name, b.name));
  }

  /** @param {{workers: Worker[], gone: string[]}} said @returns {Worker[] | undefined} */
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
      // Tried again with the next message of the stream.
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
    /** Once they are read the first time. */
    first: first.promise,
    close() {
      closed = true;
      clearTimeout(timeout);
      unsubscribe();
    },
  };
}
