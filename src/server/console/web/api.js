// Calls to the replica that serves this page: the same as over gRPC, as JSON.
import { syncClock } from "./format.js";

/** Longer than the replica takes to give up itself; and how long an answer may take that has begun, on a slow line. */
const [TIMEOUT_MS, BODY_TIMEOUT_MS] = [12_000, 120_000];
/** Where the calls go: beside the console, which may stand below a path of another page. */
export const API = new URL("../api/", import.meta.url).href;
/** Items of one page of a list. */
const PAGE_SIZE = 1000;
/**
 * Only one replica knows the next page, and others may be behind the same address: so often it is asked for before the list begins
 * anew, and so often that begins.
 */
const [PAGE_ATTEMPTS, LIST_ATTEMPTS] = [12, 3];

/** The fields of workers that lists show. The stream sends the same; `live.rs` has them, too. */
export const WORKER_FIELDS =
  "name,state,labels,uses,agent,executionEndpoint,cordon,run,lease.jobId,lease.epoch,lease.grantedAt,maintenance.reason,maintenance.subject,maintenance.actor,maintenance.actorReason,maintenance.retryAtMs,maintenance.givenUp,retiredReason,since";

/** What this replica knows, also without a leader. */
export const STALE = { read: { consistency: "CONSISTENCY_STALE" } };

/** The codes of a login before the replica, which has run out and comes again with the page: it leads there, or says 401. */
const PROXY_LOGIN_CODE = "http_login";
/** Whether this was refused by such a login. @param {unknown} error */
export const needsProxyLogin = (error) =>
  error instanceof ApiError && [PROXY_LOGIN_CODE, "http_401"].includes(error.code);

/** Why a call was refused. Without a code the replica did not answer, and nobody knows whether it did what was asked. */
export class ApiError extends Error {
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
  let response;
  const controller = new AbortController();
  let timeout = setTimeout(() => controller.abort(), TIMEOUT_MS);
  try {
    response = await fetch(API + path, {
      method: "POST",
      headers: { "content-type": "application/json", "remuda-console": "1" },
      body: JSON.stringify(request),
      redirect: "manual",
      signal: controller.signal,
    });
    clearTimeout(timeout);
    timeout = setTimeout(() => controller.abort(), BODY_TIMEOUT_MS);
    syncClock(response.headers.get("date"));
    if (response.ok) return await response.json();
  } catch {
    throw new ApiError({ message: "This replica did not answer." });
  } finally {
    clearTimeout(timeout);
  }
  // A replica leads nowhere else: this is the login of what is before it.
  if (response.type === "opaqueredirect") {
    throw new ApiError({ code: PROXY_LOGIN_CODE, message: "You have to sign in again." });
  }
  // What is between the browser and the replica may answer in its own way: with 502 where the replica did not answer it.
  const problem = await response.json().catch(() => ({ message: `${response.status} ${response.statusText}` }));
  throw new ApiError({ ...problem, code: problem.code || (response.status < 500 ? `http_${response.status}` : "") });
}

/**
 * Makes a call, such as `WorkerService/GetWorker`.
 * @param {string} method @param {object} request @returns {Promise<any>}
 */
export const call = (method, request = {}) => post(`remuda.v1.${method}`, request);

/** Signs in with an access token, or out with an empty one. @param {string} token @returns {Promise<any>} */
export const setSession = (token) => post("session", { token });

/**
 * Does this so often at most, while what it asks for is refused as an expired page.
 * @template T @param {number} maxAttempts @param {() => Promise<T>} read @returns {Promise<T>}
 */
async function retryIfPageExpired(maxAttempts, read) {
  for (let attempt = 1;; attempt++) {
    try {
      return await read();
    } catch (error) {
      const expired = error instanceof ApiError && error.reason === "PAGE_EXPIRED";
      if (!expired || attempt === maxAttempts) throw error;
    }
  }
}

/**
 * All pages of a list. `field` is that of the answer which has the items.
 * @param {string} method @param {object} request @param {string} field @returns {Promise<any[]>}
 */
export const list = (method, request, field) =>
  retryIfPageExpired(LIST_ATTEMPTS, async () => {
    /** @type {any[]} */
    const items = [];
    let pageToken = "";
    do {
      const page = { ...request, ...STALE, pageSize: PAGE_SIZE, ...(pageToken ? { pageToken } : {}) };
      const response = await retryIfPageExpired(PAGE_ATTEMPTS, () => call(method, page));
      for (const item of response[field] ?? []) items.push(item);
      pageToken = response.nextPageToken ?? "";
    } while (pageToken);
    return items;
  });
