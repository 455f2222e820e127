// Events in their order: those that were, read in pieces backwards or forwards, and those that come.
import { call, STALE } from "./api.js";
import { state } from "./store.js";

/**
 * @typedef {import("./types.d.ts").Event} Event
 * @typedef {import("./types.d.ts").Update} Update
 */

/** Events of a piece backwards. */
const PAGE_SIZE = 500;
/** Revisions of a piece forwards, without and with the routine. */
const [FORWARD_REVISIONS, FORWARD_REVISIONS_WITH_ROUTINE] = [20_000, 2_000];
/** More are not kept; the oldest go first. */
const MAX_EVENTS = 20_000;
/** An answer can have none, where all is routine. For something to see, so many more are asked for. */
const MAX_EMPTY_PAGES = 10;

/** @param {Event} a @param {Event} b */
const compareEvents = (a, b) => Number(a.revision) - Number(b.revision) || (a.ordinal ?? 0) - (b.ordinal ?? 0);

/** @param {{pool: string, routine: boolean}} asked `pool` is empty for all */
export function timeline({ pool, routine }) {
  const parent = pool && `pools/${pool}`;
  /** @type {Event[]} */
  let events = [];
  /** All events are there from the one revision up to the other; without an end those that come are added. */
  let [from, until] = [0, 0];
  let [more, leftOut] = [false, 0];
  /** The piece that is being read. @type {Promise<void> | null} */
  let reading = null;
  /** What comes while the present is read. @type {Event[] | null} */
  let buffered = null;
  /** The last revision that is known: a stream that begins anew may send some again. */
  let lastRevision = 0;

  /** Reads what was before a revision, or the latest. @param {number} before @param {number} [pageSize] */
  const read = (before, pageSize = PAGE_SIZE) => {
    const beforeRevision = String(before);
    return call("EventService/ListEvents", { parent, beforeRevision, pageSize, routine, ...STALE });
  };
  /** One piece at a time. @param {() => Promise<void>} load */
  const exclusive = (load) => {
    reading ??= load().finally(() => {
      [reading, buffered] = [null, null];
    });
    return reading;
  };
  /** Adds what came, if it is not there already. @param {Event[]} incoming */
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
    /** Begins with the latest. */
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
    /** Begins at a revision. @param {number} revision */
    begin(revision) {
      [events, from, until, more] = [[], revision, revision, true];
      return this.newer();
    },
    /** Reads what was before, until there is something. */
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
    /** Reads the next piece after the last one; the one that reaches the present is the last. */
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
    /** Takes what has come. Returns whether there is more to be seen. @param {Update} update */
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
