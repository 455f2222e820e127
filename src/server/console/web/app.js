// The application shell: routing, the header and footer, and the banner that warns about stale data.
import { copyable } from "./actions.js";
import { ApiError, call, needsProxyLogin } from "./api.js";
import { announce, h, refill, s } from "./dom.js";
import { openFinder } from "./finder.js";
import { formatBriefDuration, isLoopback, poolId, refreshAges } from "./format.js";
import { stopDisabledReason } from "./jobs.js";
import { showShortcuts } from "./keys.js";
import { disconnect, subscribe } from "./live.js";
import { cluster } from "./pages/cluster.js";
import { events } from "./pages/events.js";
import { job } from "./pages/job.js";
import { jobs } from "./pages/jobs.js";
import { overview } from "./pages/overview.js";
import { pool } from "./pages/pool.js";
import { returnPage } from "./pages/return.js";
import { worker } from "./pages/worker.js";
import { followSignInLink, isUnauthenticated, signIn, signOut } from "./session.js";
import { glyph } from "./states.js";
import { addListener, initStore, poll, reloadPage, staleness, state, throttle } from "./store.js";

/** @typedef {import("./types.d.ts").Page} Page */

/** The delay before retrying a page that failed to load. */
const RETRY_MS = 2000;
/**
 * How often to fetch the addresses of the other replicas, and how often to check that the user is still signed in while
 * the event stream is down.
 */
const [REPLICAS_POLL_MS, DISCONNECTED_POLL_MS] = [30_000, 5000];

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
const accountButton = h("button", {
  type: "button",
  class: "quiet",
  onclick: () => state.account ? signOut() : signIn(main, true),
});

/** @type {Page} */
let page = { title: "", element: main };
/** Increases with each navigation, so that a page that finishes loading after a newer navigation is discarded. */
let navigationId = 0;
let retryTimer = 0;
/** The equivalent `remuda` command, shown at the bottom of each page. */
const commandLine = copyable("");
/** The scroll position of each history entry, which is restored when the user goes back. @type {Map<string, number>} */
const scrollPositions = new Map();
let currentEntry = "";
/** @type {import("./types.d.ts").Replica[]} */
let replicas = [];

/** Parses the URL fragment into a page name, path segments and query. */
function currentRoute() {
  const [path = "", search] = location.hash.replace(/^#\/?/, "").split("?");
  const [name = "", ...rest] = path.split("/");
  // Users who are signed in but are not operators are most likely looking for a job.
  const defaultPage = !location.hash && state.account && !state.write ? "jobs" : "overview";
  return { name: name || defaultPage, rest, query: new URLSearchParams(search) };
}

/**
 * Decodes a path segment. A segment with an invalid `%` escape, such as a truncated one, is returned unchanged.
 * @param {string} part
 */
function decodeSegment(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/**
 * Loads the page for a route. Returns undefined if there is no such page.
 * @param {ReturnType<typeof currentRoute>} at @returns {Promise<Page> | undefined}
 */
function loadPage({ name, rest, query }) {
  const [first = "", second = "", third = ""] = rest.map(decodeSegment);
  /** @type {Record<string, () => Promise<Page>>} */
  const pages = {
    overview,
    jobs: () => first ? job(first, second, third) : jobs(query),
    pools: () => pool(first || "-", query),
    workers: () => worker(first, second, query),
    returns: () => returnPage(first, second, third),
    events: () => events(query),
    cluster,
  };
  return Object.hasOwn(pages, name) ? pages[name]?.() : undefined;
}

/** Returns the ID of the current history entry, and assigns one if it has none. */
function historyEntryId() {
  const known = history.state?.entry ?? `${performance.now()}`;
  history.replaceState({ entry: known }, "");
  return known;
}

/**
 * Creates a page that shows only a message and a link to the overview.
 * @param {string} title @param {string} text @returns {Page}
 */
function messagePage(title, text) {
  const back = h("p", {}, text, " ", h("a", { href: "#/" }, "Overview"));
  return { title, element: h("section", { class: "blank" }, h("h1", {}, title), back) };
}

/**
 * Creates the page for a denied request. It links to the pools that the account can see, with the same filters.
 * @param {string} why @param {ReturnType<typeof currentRoute>} at @returns {Page}
 */
function forbiddenPage(why, { name, query }) {
  const to = (/** @type {string} */ pool) => {
    if (name === "events") return `#/events?${new URLSearchParams({ ...Object.fromEntries(query), pool })}`;
    return `#/pools/${pool}${name === "pools" && query.size ? `?${query}` : ""}`;
  };
  const links = [...state.pools.keys()].map(poolId).map((pool) => h("li", {}, h("a", { href: to(pool) }, pool)));
  const title = links.length ? "Your account sees only some pools" : "Your account may not see this";
  const known = links.length ? h("ul", {}, links) : h("p", {}, why);
  return { title, element: h("section", { class: "blank" }, h("h1", {}, title), known) };
}

let signInRequired = false;
/**
 * Shows the sign-in form because the user is not, or is no longer, authenticated. Nothing more is fetched until the
 * user signs in, which reloads the page.
 */
function requireSignIn() {
  if (!signInRequired) {
    disconnect();
    page.close?.();
    page = { title: "Sign in", element: main };
  }
  signInRequired = true;
  signIn(main);
  updateStatus();
}

/** Loads and shows the page for the current URL. The previous page stays visible while it loads. */
async function navigate() {
  const id = ++navigationId;
  clearTimeout(retryTimer);
  scrollPositions.set(currentEntry, scrollY);
  currentEntry = historyEntryId();
  main.setAttribute("aria-busy", "true");
  const route = currentRoute();
  /** @type {Page} */
  let next;
  try {
    subscribe([]);
    next = await loadPage(route) ?? messagePage("There is no such page", "Go to the");
  } catch (error) {
    if (isUnauthenticated(error)) {
      if (id === navigationId) requireSignIn();
      return main.removeAttribute("aria-busy");
    }
    if (needsProxyLogin(error)) reloadPage();
    const text = (error instanceof Error ? error.message : `${error}`).replace(/\.?$/, ".");
    const isForbidden = error instanceof ApiError && error.code === "permission_denied";
    if (isForbidden) next = forbiddenPage(text, route);
    else if (error instanceof ApiError && error.reason === "INVALID_FIELD") {
      next = messagePage("There is no such page", text);
    } else {
      next = messagePage("This page cannot be read", `${text} Retrying.`);
      if (id === navigationId) retryTimer = setTimeout(navigate, RETRY_MS);
    }
  }
  if (id !== navigationId) return next.close?.();
  page.close?.();
  page = next;
  main.removeAttribute("aria-busy");
  main.replaceChildren(page.element, ...(page.command ? [commandLine.element] : []));
  if (page.command) commandLine.set(page.command());
  document.title = `${page.title} · Remuda`;
  const tab = { workers: "pools", returns: "pools" }[route.name] ?? route.name;
  for (const link of links) {
    if (link.dataset.page === tab) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  page.shown?.();
  scrollTo(0, scrollPositions.get(currentEntry) ?? 0);
}

/**
 * Returns the other replicas whose consoles this browser may be able to reach. Loopback addresses count only if this
 * page is on loopback too.
 */
function otherConsoles() {
  return replicas.filter(({ id, adminEndpoint = "" }) => {
    const [, host = ""] = adminEndpoint.split("://");
    const isOther = host && host !== location.host && id !== state.header.servedBy;
    return isOther && (!isLoopback(host) || isLoopback(location.host));
  });
}

function updateStatus() {
  const stale = signInRequired ? null : staleness();
  const { servedBy } = state.header;
  const label = !stale ? "Live" : stale.why === "leader" ? "No leader" : "Reconnecting";
  const about = ` replica ${servedBy}${state.write === false && stopDisabledReason() ? ", read only" : ""}`;
  refill(accountButton, signInRequired ? "" : state.account ? `Sign out ${state.account}` : "Sign in");
  refill(
    status,
    signInRequired ? "" : [h("span", { class: stale ? "old" : "live" }), label, h("span", { class: "dim" }, about)],
  );
  const container = /** @type {HTMLElement} */ (document.getElementById("banner"));
  if (!stale) return refill(container);
  const text = stale.why === "leader"
    ? ` Replica ${servedBy} cannot reach a leader. It cannot change anything, and what changed elsewhere is not here.`
    : ` Replica ${servedBy} does not answer this browser. Reconnecting automatically.`;
  const elsewhere = otherConsoles().map(({ id, adminEndpoint }, i) => [
    i ? " or " : "Try ",
    h(
      "a",
      { href: `${adminEndpoint}/console/${location.hash}`, rel: "noreferrer" },
      `replica ${id}`,
    ),
  ]);
  const age = h("b", { "aria-live": "off" }, `What you see is ${formatBriefDuration(Math.max(1, stale.seconds))} old.`);
  refill(container, h("div", { class: "banner" }, glyph("LOST"), h("p", {}, age, text), h("p", {}, elsewhere)));
}

/** Renders the header and footer that all pages share. */
function renderFrame() {
  const full = s("path", { d: "M1 1h6v6H1zM9 9h6v6H9z" });
  const hollow = s("path", { class: "hollow", d: "M9.7 1.7h4.6v4.6H9.7zM1.7 9.7h4.6v4.6H1.7z" });
  const mark = h(
    "a",
    { class: "mark", href: "#/" },
    s("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, full, hollow),
    "Remuda",
  );
  const label = h("span", {}, "Find a worker, job, host or pool");
  const search = h("button", { type: "button", class: "find", onclick: openFinder }, label, h("kbd", {}, "/"));
  document.getElementById("top")?.append(mark, h("nav", { "aria-label": "Pages" }, links), search, status);
  // The URL fragment is used for routing, so the skip link must move the focus without changing it.
  document.querySelector(".skip")?.addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  const keys = h("button", { type: "button", class: "quiet", onclick: showShortcuts }, "Keys");
  document.getElementById("foot")?.append(keys, accountButton);
}

async function start() {
  renderFrame();
  try {
    if (await followSignInLink()) return;
  } catch (error) {
    const reason = h("p", {}, error instanceof Error ? error.message : String(error));
    const next = h("button", { type: "button", onclick: () => location.reload() }, "Continue without signing in");
    return main.replaceChildren(h("section", { class: "blank" }, h("h1", {}, "This link does not work"), reason, next));
  }
  for (;;) {
    try {
      await initStore();
      break;
    } catch (error) {
      if (isUnauthenticated(error)) return requireSignIn();
      const text = error instanceof Error ? error.message : String(error);
      main.replaceChildren(
        h("section", { class: "blank" }, h("h1", {}, "This replica cannot be read yet"), h("p", {}, text)),
      );
      await new Promise((done) => setTimeout(done, RETRY_MS));
    }
  }
  const readReplicas = async () => {
    if (signInRequired) return;
    const known = new Map(replicas.map((replica) => [replica.id, replica]));
    /** @type {import("./types.d.ts").ClusterStatus} */
    const now = await call("ClusterService/GetClusterStatus").catch((error) => {
      if (isUnauthenticated(error)) requireSignIn();
      if (needsProxyLogin(error)) reloadPage();
      throw error;
    });
    // Keep the last known address of an unreachable replica, since this browser may still be able to reach it.
    replicas = (now.replicas ?? []).map((replica) => ({ ...known.get(replica.id), ...replica }));
  };
  readReplicas().catch(() => {});
  poll(readReplicas, REPLICAS_POLL_MS);
  const checkAccess = throttle(readReplicas, DISCONNECTED_POLL_MS);
  addListener((update) => {
    page.changed?.(update);
    if (update.state) updateStatus();
    // EventSource does not report why it failed, so make a normal call to detect an expired sign-in.
    if (staleness()?.why === "connection") checkAccess();
  });
  setInterval(() => {
    if (document.hidden) return;
    refreshAges(document.body);
    page.each?.();
    updateStatus();
  }, 1000);
  history.scrollRestoration = "manual";
  addEventListener("hashchange", async () => {
    if (signInRequired || currentRoute().name === "sign-in") return location.reload();
    await navigate();
    main.focus({ preventScroll: true });
    announce(page.title);
  });
  main.addEventListener("command", () => page.command && commandLine.set(page.command()));
  main.addEventListener("again", () => {
    if (!main.hasAttribute("aria-busy")) navigate();
  });
  updateStatus();
  await navigate();
}

start();
