// An ordered window of events. It can be extended backward and forward in pages, and appends live events once it has
// reached the present.
import { call, STALE } from "./api.js";
import { state } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Event} Event
 * @typedef {import("./types.d.ts").Update} Update
 */

/** The number of events per page when reading backward. */
const PAGE_SIZE = 500;
/** The number of revisions to read forward at a time, without and with routine events. */
const [FORWARD_REVISIONS, FORWARD_REVISIONS_WITH_ROUTINE] = [20_000, 2_000];
/** The maximum number of events to keep. The oldest are dropped first. */
const MAX_EVENTS = 20_000;
/** The maximum number of pages to read in search of an event to show. A page is empty if all its events are routine. */
const MAX_EMPTY_PAGES = 10;

/** @param {Event} a @param {Event} b */
const compareEvents = (a, b) => Number(a.revision) - Number(b.revision) || (a.ordinal ?? 0) - (b.ordinal ?? 0);

/** @param {{pool: string, routine: boolean}} filter an empty `pool` means all pools */
export function timeline({ pool, routine }) {
  const parent = pool && `pools/${pool}`;
  /** @type {Event[]} */
  let events = [];
  /**
   * The window covers the revisions `from` to `until`. If `until` is 0, it reaches the present and follows live events.
   */
  let [from, until] = [0, 0];
  let [more, leftOut] = [false, 0];
  /** The load that is in flight, if any. @type {Promise<void> | null} */
  let reading = null;
  /** The live events that arrive while the latest page is being loaded. @type {Event[] | null} */
  let buffered = null;
  /** The last revision that was added. A reopened stream may send some events again. */
  let lastRevision = 0;

  /**
   * Fetches the events before a revision, or the latest events if `before` is 0.
   * @param {number} before @param {number} [pageSize]
   */
  const read = (before, pageSize = PAGE_SIZE) => {
    const beforeRevision = String(before);
    return call("EventService/ListEvents", { parent, beforeRevision, pageSize, routine, ...STALE });
  };
  /**
   * Starts `load` unless another load is in flight, and returns the load that is running.
   * @param {() => Promise<void>} load
   */
  const exclusive = (load) => {
    reading ??= load().finally(() => {
      [reading, buffered] = [null, null];
    });
    return reading;
  };
  /** Appends the events that are not yet in the window. Returns true if there were any. @param {Event[]} incoming */
  const add = (incoming) => {
    const next = incoming.filter((event) => Number(event.revision) > lastRevision).sort(compareEvents);
    events.push(...next);
    lastRevision = Number(next.at(-1)?.revision ?? lastRevision);
    return next.length > 0;
  };

  return {
    events: () => events,
    more: () => more,
    leftOut: () => leftOut,
    follows: () => !until,
    /** Resets the window to the latest events. */
    async latest() {
      await reading?.catch(() => {});
      await exclusive(async () => {
        [buffered, until] = [[], 0];
        const response = await read(0);
        [events, lastRevision] = [response.events ?? [], Number(response.header.revision)];
        add(buffered ?? []);
        [from, more, leftOut] = [Number(response.fromRevision ?? 0), Boolean(response.more), response.leftOut ?? 0];
      });
      if (!events.length) await this.older();
    },
    /** Resets the window to start at a revision. @param {number} revision */
    begin(revision) {
      [events, from, until, more] = [[], revision, revision, true];
      return this.newer();
    },
    /** Extends the window backward until it has gained at least one event, or `MAX_EMPTY_PAGES` were empty. */
    older: () =>
      exclusive(async () => {
        const before = events.length;
        for (let i = 0; i < MAX_EMPTY_PAGES && more && events.length === before; i++) {
          const response = await read(from);
          events = [...response.events ?? [], ...events];
          [from, more] = [Number(response.fromRevision ?? 0), Boolean(response.more)];
          leftOut += response.leftOut ?? 0;
        }
      }),
    /** Extends the window forward by one range of revisions. Once it reaches the present, it follows live events. */
    newer: () =>
      exclusive(async () => {
        if (!until) return;
        const end = until + (routine ? FORWARD_REVISIONS_WITH_ROUTINE : FORWARD_REVISIONS);
        const last = end > Number(state.header.revision ?? 0);
        if (last) buffered = [];
        /** @type {Event[]} */
        let batch = [];
        let [before, reached, further] = [last ? 0 : end, 0, true];
        while (further) {
          const response = await read(before, 1000);
          batch = [...response.events ?? [], ...batch];
          reached ||= Number(response.header.revision);
          before = Number(response.fromRevision ?? 0);
          further = Boolean(response.more) && before > until;
        }
        events.push(...batch.filter((event) => Number(event.revision) >= until));
        [lastRevision, until] = [reached, last ? 0 : end];
        if (last) add(buffered ?? []);
      }),
    /** Handles an update from the stream. Returns true if events were appended. @param {Update} update */
    take(update) {
      const all = [...update.events ?? [], ...(routine ? update.routine ?? [] : [])];
      const incoming = all.filter((event) => !parent || event.pool === parent);
      if (buffered) buffered.push(...incoming);
      const grew = !buffered && !until && add(incoming);
      if (events.length > MAX_EVENTS) {
        [from, more] = [Number(events.splice(0, MAX_EVENTS / 4).at(-1)?.revision) + 1, true];
      }
      return grew;
    },
  };
}
