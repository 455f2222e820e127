// What happens, as it happens. What is routine can be left out; any place can be shared and gone on from.
import { h } from "../dom.js";
import {
  address,
  age,
  DAY,
  momentThen,
  number,
  plural,
  poolId,
  seconds,
  sentence,
  shortName,
  span,
  told,
  words,
} from "../format.js";
import { list } from "../list.js";
import { want } from "../live.js";
import { glyph, stateOf } from "../states.js";
import { soon, state } from "../store.js";
import { timeline } from "../timeline.js";
import { reason } from "../why.js";

/** @typedef {import("../types.d.ts").Event} Event */
/** @typedef {Event & {times: number}} Line an event, or several that are the same but for the worker */

/** An address follows after this long, since browsers take few changes of it a second. */
const LATER_MS = 200;
/** Where more happens than the stream sends, the latest are read so often. */
const RENEW_MS = 1000;

/** Events whose names say little to people; `remuda events` has the names. @type {Record<string, string>} */
const SAID = {
  WORKER_MAINTAINED: "Taken out of service",
  WORKER_WITHHELD: "Stays cordoned",
  WORKER_DECLARED: "Reported by its job",
  WORKER_FENCED: "Quarantined",
  JOB_KEY_FENCED: "Job key blocked",
  JOB_KEY_UNFENCED: "Job key unblocked",
  WAITER_QUEUED: "Job waits",
  WAITER_ENDED: "Wait ended",
};
/** @param {Event} event */
const title = ({ kind }) => SAID[kind] ?? sentence(words(kind));

/** What happened to many at the same moment for the same reason is one line. @param {Event[]} events */
function fold(events) {
  /** @type {Line[]} */
  const lines = [];
  for (const event of events) {
    const last = lines.at(-1);
    const same = last?.worker && event.worker && last.kind === event.kind && last.pool === event.pool &&
      last.detail === event.detail && last.cause === event.cause && last.at === event.at && last.jobId === event.jobId;
    if (last && same) last.times++;
    else lines.push({ ...event, times: 1 });
  }
  return lines;
}

/** What more there is to say. @param {Event} event */
function about({ kind, cause = "", jobId, actor, detail = "" }) {
  const why = cause === "RETURNED" || detail.startsWith(cause) ? "" : words(cause);
  return [why, jobId, actor ? `by ${actor}` : "", found(kind, detail)].filter(Boolean).join(", ");
}

/** The detail of an event in words. What people wrote stays as it is. @param {string} kind @param {string} detail */
function found(kind, detail) {
  if (kind === "RETURN_ENDED") return told(detail);
  if (kind === "RUN_FAILED" || kind === "WORKER_FAILED") {
    const [judged = "", ...more] = detail.split("; ");
    const [name = "", ...subject] = judged.split(" ");
    return [reason(name, subject.join(" ")), ...more].join("; ");
  }
  // Each failure has the number of its return.
  if (kind === "WORKER_FLAPPING") return detail.split(" ").map((fall) => told(fall.replace(/@.*/, ""))).join(", ");
  return detail === "CLEAN" || kind.startsWith("WAITER_") ? "" : detail;
}

/** Where a line leads. @param {Line} line */
function target({ times, pool, to, returnName, worker }) {
  if (times > 1 && pool) return `${address(pool)}?state=${stateOf(to).toLowerCase()}`;
  const name = returnName || worker || pool;
  return name ? address(name) : null;
}

const table = () =>
  list({
    label: "Events",
    line: 28,
    link: 2,
    empty: "No event matches.",
    href: target,
    columns: [
      ["Time", "c-time num"],
      ["Event", "c-event"],
      ["Worker or pool", "c-name"],
      ["About", "c-about"],
      ["State lasted", "c-for num dim"],
      ["Revision", "c-revision num dim"],
    ],
    row: (/** @type {Line} */ event) => {
      const { at, to, from, times, pool = "", worker, elapsed, revision } = event;
      return [
        momentThen(at),
        [to && to !== from ? glyph(stateOf(to)) : h("span", { class: "glyph" }), title(event)],
        times > 1 ? `${times} of ${poolId(pool)}` : worker ? shortName(worker) : poolId(pool) || "cluster",
        about(event),
        elapsed ? span(seconds(elapsed)) : "",
        number(revision),
      ];
    },
  });

/**
 * The fields above the events.
 * @param {{pool: string, routine: boolean, text: string}} asked @param {(anew: boolean) => void} changed
 */
function filters(asked, changed) {
  const input = h("input", {
    type: "search",
    value: asked.text,
    placeholder: "Worker, job, person or event",
    "aria-label": "Filter events",
    "data-filter": true,
    autocomplete: "off",
    spellcheck: "false",
    oninput: () => {
      asked.text = input.value.trim();
      changed(false);
    },
  });
  const onchange = () => {
    [asked.pool, asked.routine] = [select.value, routine.checked];
    changed(true);
  };
  const ids = [...state.pools.keys()].map(poolId);
  const select = h(
    "select",
    { "aria-label": "Pool", onchange },
    h("option", { value: "" }, "All pools"),
    ids.map((id) => h("option", { value: id, selected: id === asked.pool }, id)),
  );
  const routine = h("input", { type: "checkbox", checked: asked.routine, onchange });
  const tick = h("label", { class: "tick" }, routine, "Routine leases and returns too");
  return h("div", { class: "filters" }, input, select, tick);
}

/** @param {URLSearchParams} query @returns {Promise<import("../types.d.ts").Page>} */
export async function events(query) {
  const asked = { pool: query.get("pool") ?? "", routine: query.has("all"), text: query.get("find") ?? "" };
  const from = Number(query.get("from") ?? 0);
  /** The reader stays where he is; something was missed since; the address is due. */
  let [held, missed, later] = [from > 0, false, 0];
  want([], asked.routine);
  let known = timeline(asked);
  await (held ? known.begin(from) : known.latest());

  const fits = (/** @type {Event} */ event) => {
    const { kind, worker, jobId, actor, detail } = event;
    const all = [kind, title(event), worker, jobId, actor, detail, about(event)].join(" ").toLowerCase();
    return all.includes(asked.text.toLowerCase());
  };
  const rows = table();
  const sum = h("span", {});
  const onclick = () => back().catch(() => {});
  const earlier = h("button", { type: "button", class: "quiet", onclick }, "Look further back");
  let shown = 0;
  const show = (before = false) => {
    const events = known.events().filter(fits);
    shown = events.length;
    rows.element.classList.toggle("dated", age(events[0]?.at) >= DAY);
    if (before) rows.extend(fold(events));
    else rows.show(fold(events), { end: !held });
    tell();
  };
  const tell = () => {
    const routine = known.leftOut() ? `, ${number(known.leftOut())} routine ones left out` : "";
    const follows = held ? ", held where you are: scroll to the end to follow" : ", following";
    sum.textContent = `${plural(shown, "event")}${routine}${follows}. `;
    earlier.hidden = !known.more();
    // Browsers take few changes of the address a second.
    clearTimeout(later);
    later = setTimeout(remember, LATER_MS);
  };
  /** The address says what is shown and, where it is held, from which revision on: it can be shared, or opened again later. */
  const remember = () => {
    const words = new URLSearchParams();
    if (asked.pool) words.set("pool", asked.pool);
    if (asked.text) words.set("find", asked.text);
    if (asked.routine) words.set("all", "");
    const top = held ? rows.top()?.revision : "";
    if (top) words.set("from", top);
    if (element.isConnected) history.replaceState(history.state, "", `#/events${words.size ? `?${words}` : ""}`);
    element.dispatchEvent(new Event("command", { bubbles: true }));
  };
  const back = async () => {
    await known.older();
    show(true);
  };
  /** Reads the latest, of another pool or with other events if they are asked for. */
  const renew = async () => {
    want([], asked.routine);
    const next = timeline(asked);
    await next.latest();
    [known, held, missed] = [next, false, false];
    show();
  };
  const again = soon(renew, RENEW_MS);
  const scrolled = async () => {
    if (rows.atEnd() && missed) return await renew();
    if (rows.atEnd() && !known.follows()) {
      await known.newer();
      show(false);
    } else if (rows.atTop() && known.more() && !rows.atEnd()) await back();
    const follows = rows.atEnd() && known.follows();
    if (held !== follows) return;
    held = !follows;
    tell();
  };
  rows.element.addEventListener("scroll", () => void scrolled().catch(() => {}), { passive: true });
  const element = h(
    "div",
    { class: "events" },
    h("header", {}, h("h1", {}, "Events"), h("p", { class: "dim reading" }, sum, earlier)),
    filters(asked, (anew) => anew ? void renew().catch(() => {}) : show()),
    rows.element,
  );
  return {
    title: "Events",
    element,
    shown: () => show(),
    changed: (news) => {
      if (news.anew || news.more) missed = true;
      if (missed && !held) again();
      else if (known.take(news)) show();
    },
    command: () => {
      const first = known.events()[0];
      const since = held && first ? `--since ${first.revision}` : "--follow";
      return ["remuda events", since, asked.pool ? `--pool ${asked.pool}` : ""].filter(Boolean).join(" ");
    },
    close: () => {
      clearTimeout(later);
      rows.close();
    },
  };
}
