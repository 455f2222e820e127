// Calls to the replica that serves this page: the same as over gRPC, as JSON.
import { heardDate } from "./format.js";

/** Longer than the replica takes to give up itself; and how long an answer may take that has begun, on a slow line. */
const [TIMEOUT_MS, SLOW_MS] = [12_000, 120_000];
/** Where the calls go: beside the console, which may stand below a path of another page. */
export const API = new URL("../api/", import.meta.url).href;
/** Items of one page of a list. */
const PAGE = 1000;
/**
 * Only one replica knows the next page, and others may be behind the same address: so often it is asked for before the list begins
 * anew, and so often that begins.
 */
const [TRIES, BEGINNINGS] = [12, 3];

/** The fields of workers that lists show. The stream sends the same; `live.rs` has them, too. */
export const WORKER_FIELDS =
  "name,state,labels,uses,agent,executionEndpoint,cordon,run,lease.jobId,lease.epoch,lease.grantedAt,maintenance.reason,maintenance.subject,maintenance.actor,maintenance.actorReason,maintenance.retryAtMs,maintenance.givenUp,retiredReason,since";

/** What this replica knows, also without a leader. */
export const STALE = { read: { consistency: "CONSISTENCY_STALE" } };

/** The codes of a login before the replica, which has run out and comes again with the page: it leads there, or says 401. */
const LOGIN = "http_login";
/** Whether this was refused by such a login. @param {unknown} problem */
export const isLogin = (problem) => problem instanceof Refused && [LOGIN, "http_401"].includes(problem.code);

/** Why a call was refused. Without a code the replica did not answer, and nobody knows whether it did what was asked. */
export class Refused extends Error {
  /** @param {{code?: string, message?: string, reason?: string, remedy?: string, facts?: Record<string, string>}} problem */
  constructor({ code, message, reason, remedy, facts }) {
    super(message || "The replica refused the request without giving a reason.");
    this.code = code ?? "";
    this.reason = reason ?? "";
    this.remedy = remedy ?? "";
    this.facts = facts ?? {};
  }
}

/** Sends a request to this replica. @param {string} path @param {object} request @returns {Promise<any>} */
async function post(path, request) {
  let answer;
  const ends = new AbortController();
  let late = setTimeout(() => ends.abort(), TIMEOUT_MS);
  try {
    answer = await fetch(API + path, {
      method: "POST",
      headers: { "content-type": "application/json", "remuda-console": "1" },
      body: JSON.stringify(request),
      redirect: "manual",
      signal: ends.signal,
    });
    clearTimeout(late);
    late = setTimeout(() => ends.abort(), SLOW_MS);
    heardDate(answer.headers.get("date"));
    if (answer.ok) return await answer.json();
  } catch {
    throw new Refused({ message: "This replica did not answer." });
  } finally {
    clearTimeout(late);
  }
  // A replica leads nowhere else: this is the login of what is before it.
  if (answer.type === "opaqueredirect") throw new Refused({ code: LOGIN, message: "You have to sign in again." });
  // What is between the browser and the replica may answer in its own way: with 502 where the replica did not answer it.
  const problem = await answer.json().catch(() => ({ message: `${answer.status} ${answer.statusText}` }));
  throw new Refused({ ...problem, code: problem.code || (answer.status < 500 ? `http_${answer.status}` : "") });
}

/**
 * Makes a call, such as `WorkerService/GetWorker`.
 * @param {string} method @param {object} request @returns {Promise<any>}
 */
export const call = (method, request = {}) => post(`remuda.v1.${method}`, request);

/** Signs in with an access token, or out with an empty one. @param {string} token @returns {Promise<any>} */
export const sign = (token) => post("session", { token });

/**
 * Does this so often at most, while what it asks for is refused as an expired page.
 * @template T @param {number} times @param {() => Promise<T>} read @returns {Promise<T>}
 */
async function unexpired(times, read) {
  for (let tried = 1;; tried++) {
    try {
      return await read();
    } catch (problem) {
      const expired = problem instanceof Refused && problem.reason === "PAGE_EXPIRED";
      if (!expired || tried === times) throw problem;
    }
  }
}

/**
 * All pages of a list. `field` is that of the answer which has the items.
 * @param {string} method @param {object} request @param {string} field @returns {Promise<any[]>}
 */
export const list = (method, request, field) =>
  unexpired(BEGINNINGS, async () => {
    /** @type {any[]} */
    const items = [];
    let pageToken = "";
    do {
      const page = { ...request, ...STALE, pageSize: PAGE, ...(pageToken ? { pageToken } : {}) };
      const answer = await unexpired(TRIES, () => call(method, page));
      for (const item of answer[field] ?? []) items.push(item);
      pageToken = answer.nextPageToken ?? "";
    } while (pageToken);
    return items;
  });
