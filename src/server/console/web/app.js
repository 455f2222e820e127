// The frame around the pages: addresses, the way to find things, and how old what is seen is.
import { copyable } from "./actions.js";
import { call, isLogin, Refused } from "./api.js";
import { h, refill, s, say } from "./dom.js";
import { find } from "./finder.js";
import { brief, isLoopback, keepAges, poolId } from "./format.js";
import { unstoppable } from "./jobs.js";
import { help } from "./keys.js";
import { quit, want } from "./live.js";
import { cluster } from "./pages/cluster.js";
import { events } from "./pages/events.js";
import { job } from "./pages/job.js";
import { jobs } from "./pages/jobs.js";
import { overview } from "./pages/overview.js";
import { pool } from "./pages/pool.js";
import { ret } from "./pages/return.js";
import { worker } from "./pages/worker.js";
import { followSignInLink, isUnknown, signIn, signOut } from "./session.js";
import { glyph } from "./states.js";
import { again, begin, follow, old, renewPage, soon, state } from "./store.js";

/** @typedef {import("./types.d.ts").Page} Page */

/** A page that could not be read is tried again after this long. */
const RETRY_MS = 2000;
/** How often it is asked where the other replicas are; and, while the stream is broken, whether anybody may look at all. */
const [REPLICAS_MS, BROKEN_MS] = [30_000, 5000];

const NAVIGATION = [
  ["jobs", "#/jobs", "Jobs"],
  ["overview", "#/", "Overview"],
  ["pools", "#/pools/-", "Workers"],
  ["events", "#/events", "Events"],
  ["cluster", "#/cluster", "Cluster"],
];
const main = /** @type {HTMLElement} */ (document.getElementById("main"));
const links = NAVIGATION.map(([page, href, label]) => h("a", { href, "data-page": page }, label));
const status = h("a", { class: "status", href: "#/cluster" });
const person = h("button", {
  type: "button",
  class: "quiet",
  onclick: () => state.account ? signOut() : signIn(main, true),
});

/** @type {Page} */
let page = { title: "", element: main };
/** Counts how often a page was asked for: one that comes late is dropped. */
let turn = 0;
let retrying = 0;
/** The last line of a page is the command that prints the same. */
const line = copyable("");
/** How far each entry of the browser's history was scrolled, for the way back. @type {Map<string, number>} */
const scrolled = new Map();
let here = "";
/** @type {import("./types.d.ts").Replica[]} */
let replicas = [];

/** What the address names. */
function address() {
  const [path = "", asked] = location.hash.replace(/^#\/?/, "").split("?");
  const [name = "", ...rest] = path.split("/");
  // Whoever is no operator has come for a job.
  const first = !location.hash && state.account && !state.write ? "jobs" : "overview";
  return { name: name || first, rest, query: new URLSearchParams(asked) };
}

/** A part of an address. A `%` that was typed, or cut off from its digits, stands for itself. @param {string} part */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** The page of this address. @param {ReturnType<typeof address>} at @returns {Promise<Page> | undefined} */
function make({ name, rest, query }) {
  const [first = "", second = "", third = ""] = rest.map(decoded);
  /** @type {Record<string, () => Promise<Page>>} */
  const pages = {
    overview,
    jobs: () => first ? job(first, second, third) : jobs(query),
    pools: () => pool(first || "-", query),
    workers: () => worker(first, second, query),
    returns: () => ret(first, second, third),
    events: () => events(query),
    cluster,
  };
  return Object.hasOwn(pages, name) ? pages[name]?.() : undefined;
}

/** The entry of the browser's history at which it stands. */
function entry() {
  const known = history.state?.entry ?? `${performance.now()}`;
  history.replaceState({ entry: known }, "");
  return known;
}

/** Instead of a page. @param {string} title @param {string} text @returns {Page} */
function blank(title, text) {
  const back = h("p", {}, text, " ", h("a", { href: "#/" }, "Overview"));
  return { title, element: h("section", { class: "blank" }, h("h1", {}, title), back) };
}

/**
 * Instead of what this account may not see: what it may, with the same filters.
 * @param {string} why @param {ReturnType<typeof address>} at @returns {Page}
 */
function closed(why, { name, query }) {
  const to = (/** @type {string} */ pool) => {
    if (name === "events") return `#/events?${new URLSearchParams({ ...Object.fromEntries(query), pool })}`;
    return `#/pools/${pool}${name === "pools" && query.size ? `?${query}` : ""}`;
  };
  const links = [...state.pools.keys()].map(poolId).map((pool) => h("li", {}, h("a", { href: to(pool) }, pool)));
  const title = links.length ? "Your account sees only some pools" : "Your account may not see this";
  const known = links.length ? h("ul", {}, links) : h("p", {}, why);
  return { title, element: h("section", { class: "blank" }, h("h1", {}, title), known) };
}

let ended = false;
/** Nobody knows who asks, or not any more. Nothing is read until somebody signs in, which loads the page anew. */
function end() {
  if (!ended) {
    quit();
    page.close?.();
    page = { title: "Sign in", element: main };
  }
  ended = true;
  signIn(main);
  banner();
}

/** Shows the page that the address names. What was there stays until that is read. */
async function go() {
  const mine = ++turn;
  clearTimeout(retrying);
  scrolled.set(here, scrollY);
  here = entry();
  main.setAttribute("aria-busy", "true");
  const at = address();
  /** @type {Page} */
  let next;
  try {
    want([]);
    next = await make(at) ?? blank("There is no such page", "Go to the");
  } catch (problem) {
    if (isUnknown(problem)) {
      if (mine === turn) end();
      return main.removeAttribute("aria-busy");
    }
    if (isLogin(problem)) renewPage();
    const text = (problem instanceof Error ? problem.message : `${problem}`).replace(/\.?$/, ".");
    const isClosed = problem instanceof Refused && problem.code === "permission_denied";
    if (isClosed) next = closed(text, at);
    else if (problem instanceof Refused && problem.reason === "INVALID_FIELD") {
      next = blank("There is no such page", text);
    } else {
      next = blank("This page cannot be read", `${text} Retrying.`);
      if (mine === turn) retrying = setTimeout(go, RETRY_MS);
    }
  }
  if (mine !== turn) return next.close?.();
  page.close?.();
  page = next;
  main.removeAttribute("aria-busy");
  main.replaceChildren(page.element, ...(page.command ? [line.element] : []));
  if (page.command) line.set(page.command());
  document.title = `${page.title} · Remuda`;
  const tab = { workers: "pools", returns: "pools" }[at.name] ?? at.name;
  for (const link of links) {
    if (link.dataset.page === tab) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  page.shown?.();
  scrollTo(0, scrolled.get(here) ?? 0);
}

/** Consoles of other replicas that this browser may reach: one on loopback is on its own machine. */
function others() {
  return replicas.filter(({ id, adminEndpoint = "" }) => {
    const [, host = ""] = adminEndpoint.split("://");
    const there = host && host !== location.host && id !== state.header.servedBy;
    return there && (!isLoopback(host) || isLoopback(location.host));
  });
}

function banner() {
  const why = ended ? null : old();
  const { servedBy } = state.header;
  const word = !why ? "Live" : why.why === "leader" ? "No leader" : "Reconnecting";
  const about = ` replica ${servedBy}${state.write === false && unstoppable() ? ", read only" : ""}`;
  refill(person, ended ? "" : state.account ? `Sign out ${state.account}` : "Sign in");
  refill(status, ended ? "" : [h("span", { class: why ? "old" : "live" }), word, h("span", { class: "dim" }, about)]);
  const place = /** @type {HTMLElement} */ (document.getElementById("banner"));
  if (!why) return refill(place);
  const text = why.why === "leader"
    ? ` Replica ${servedBy} cannot reach a leader. It cannot change anything, and what changed elsewhere is not here.`
    : ` Replica ${servedBy} does not answer this browser. Reconnecting automatically.`;
  const elsewhere = others().map(({ id, adminEndpoint }, i) => [
    i ? " or " : "Try ",
    h(
      "a",
      { href: `${adminEndpoint}/console/${location.hash}`, rel: "noreferrer" },
      `replica ${id}`,
    ),
  ]);
  const age = h("b", { "aria-live": "off" }, `What you see is ${brief(Math.max(1, why.seconds))} old.`);
  refill(place, h("div", { class: "banner" }, glyph("LOST"), h("p", {}, age, text), h("p", {}, elsewhere)));
}

/** What stands above and below all pages. */
function frame() {
  const full = s("path", { d: "M1 1h6v6H1zM9 9h6v6H9z" });
  const hollow = s("path", { class: "hollow", d: "M9.7 1.7h4.6v4.6H9.7zM1.7 9.7h4.6v4.6H1.7z" });
  const mark = h(
    "a",
    { class: "mark", href: "#/" },
    s("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, full, hollow),
    "Remuda",
  );
  const label = h("span", {}, "Find a worker, job, host or pool");
  const search = h("button", { type: "button", class: "find", onclick: find }, label, h("kbd", {}, "/"));
  document.getElementById("top")?.append(mark, h("nav", { "aria-label": "Pages" }, links), search, status);
  // The address names a page, and no place in one.
  document.querySelector(".skip")?.addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  const keys = h("button", { type: "button", class: "quiet", onclick: help }, "Keys");
  document.getElementById("foot")?.append(keys, person);
}

async function start() {
  frame();
  try {
    if (await followSignInLink()) return;
  } catch (problem) {
    const reason = h("p", {}, problem instanceof Error ? problem.message : String(problem));
    const next = h("button", { type: "button", onclick: () => location.reload() }, "Continue without signing in");
    return main.replaceChildren(h("section", { class: "blank" }, h("h1", {}, "This link does not work"), reason, next));
  }
  for (;;) {
    try {
      await begin();
      break;
    } catch (problem) {
      if (isUnknown(problem)) return end();
      const text = problem instanceof Error ? problem.message : String(problem);
      main.replaceChildren(
        h("section", { class: "blank" }, h("h1", {}, "This replica cannot be read yet"), h("p", {}, text)),
      );
      await new Promise((done) => setTimeout(done, RETRY_MS));
    }
  }
  const readReplicas = async () => {
    if (ended) return;
    const known = new Map(replicas.map((replica) => [replica.id, replica]));
    /** @type {import("./types.d.ts").ClusterStatus} */
    const now = await call("ClusterService/GetClusterStatus").catch((problem) => {
      if (isUnknown(problem)) end();
      if (isLogin(problem)) renewPage();
      throw problem;
    });
    // One that does not answer the others right now may answer this browser.
    replicas = (now.replicas ?? []).map((replica) => ({ ...known.get(replica.id), ...replica }));
  };
  readReplicas().catch(() => {});
  again(readReplicas, REPLICAS_MS);
  const ask = soon(readReplicas, BROKEN_MS);
  follow((news) => {
    page.changed?.(news);
    if (news.state) banner();
    // A stream does not tell why it is refused.
    if (old()?.why === "connection") ask();
  });
  setInterval(() => {
    if (document.hidden) return;
    keepAges(document.body);
    page.each?.();
    banner();
  }, 1000);
  history.scrollRestoration = "manual";
  addEventListener("hashchange", async () => {
    if (ended || address().name === "sign-in") return location.reload();
    await go();
    main.focus({ preventScroll: true });
    say(page.title);
  });
  main.addEventListener("command", () => page.command && line.set(page.command()));
  main.addEventListener("again", () => {
    if (!main.hasAttribute("aria-busy")) go();
  });
  banner();
  await go();
}

start();
