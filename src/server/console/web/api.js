// Calls the API of the replica that serves this page. The methods are those of the gRPC API, encoded as JSON.
import { syncClock } from "./format.js";

/**
 * The timeout for the response headers, which is longer than the replica's own timeout, and the timeout for the body,
 * which allows for slow connections.
 */
const [TIMEOUT_MS, BODY_TIMEOUT_MS] = [12_000, 120_000];
/** The base URL of the API. It is relative, because a proxy may serve the console under a path prefix. */
export const API = new URL("../api/", import.meta.url).href;
/** The number of items to request per page. */
const PAGE_SIZE = 1000;
/**
 * How often to try fetching one page, and how often to try the whole list. A page token is valid only on the replica
 * that issued it, and a load balancer may send the request to another one.
 */
const [PAGE_ATTEMPTS, LIST_ATTEMPTS] = [12, 3];

/** The worker fields that lists display. This must match the fields that the event stream sends; see `live.rs`. */
export const WORKER_FIELDS =
  "name,state,labels,uses,agent,executionEndpoint,cordon,obligations,run,handover,lease.jobId,lease.epoch,lease.grantedAt,maintenance.reason,maintenance.subject,maintenance.actor,maintenance.actorReason,maintenance.retryAtMs,maintenance.givenUp,retiredReason,since";

/** Request options for a stale read, which this replica can serve even without a leader. */
export const STALE = { read: { consistency: "CONSISTENCY_STALE" } };

/** The error code for a redirect to the login page of an authenticating proxy. */
const PROXY_LOGIN_CODE = "http_login";
/**
 * Returns true if an authenticating proxy responded with a redirect or 401 because its session has expired. Reloading
 * the page renews that session.
 * @param {unknown} error
 */
export const needsProxyLogin = (error) =>
  error instanceof ApiError && [PROXY_LOGIN_CODE, "http_401"].includes(error.code);

const KEY_STORAGE_NAME = `remuda-key ${API}`;

/** Returns the key that unmasks the sign-in cookie, or an empty string if nobody has signed in at this address. */
export function sessionKey() {
  try {
    return localStorage.getItem(KEY_STORAGE_NAME) ?? "";
  } catch {
    return "";
  }
}

/** A failed call. An empty `code` means that the replica did not respond, so the call may have taken effect. */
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

/**
 * Posts a JSON request to this replica and returns the response. Throws `ApiError` on failure.
 * @param {string} path @param {object} request @returns {Promise<any>}
 */
async function post(path, request) {
  let response;
  const controller = new AbortController();
  let timeout = setTimeout(() => controller.abort(), TIMEOUT_MS);
  try {
    response = await fetch(API + path, {
      method: "POST",
      headers: { "content-type": "application/json", "remuda-console": "1", "remuda-key": sessionKey() },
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
  // Replicas never redirect API calls, so this is a proxy that redirects to its login page.
  if (response.type === "opaqueredirect") {
    throw new ApiError({ code: PROXY_LOGIN_CODE, message: "You have to sign in again." });
  }
  // A proxy may send an error that is not JSON, such as a 502 when the replica did not respond to it.
  const problem = await response.json().catch(() => ({ message: `${response.status} ${response.statusText}` }));
  throw new ApiError({ ...problem, code: problem.code || (response.status < 500 ? `http_${response.status}` : "") });
}

/**
 * Calls a method, such as `WorkerService/GetWorker`.
 * @param {string} method @param {object} request @returns {Promise<any>}
 */
export const call = (method, request = {}) => post(`remuda.v1.${method}`, request);

/** Signs in with an access token, or signs out if the token is empty. @param {string} token @returns {Promise<any>} */
export async function setSession(token) {
  if (!sessionKey()) localStorage.setItem(KEY_STORAGE_NAME, crypto.randomUUID());
  return await post("session", { token });
}

/**
 * Calls `read` until it no longer fails with `PAGE_EXPIRED`, up to `maxAttempts` times.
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
 * Fetches all pages of a list. `field` names the response field that contains the items. The read is stale unless the
 * request has its own `read` options.
 * @param {string} method @param {object} request @param {string} field @returns {Promise<any[]>}
 */
export const list = (method, request, field) =>
  retryIfPageExpired(LIST_ATTEMPTS, async () => {
    /** @type {any[]} */
    const items = [];
    let pageToken = "";
    do {
      const page = { ...STALE, ...request, pageSize: PAGE_SIZE, ...(pageToken ? { pageToken } : {}) };
      const response = await retryIfPageExpired(PAGE_ATTEMPTS, () => call(method, page));
      for (const item of response[field] ?? []) items.push(item);
      pageToken = response.nextPageToken ?? "";
    } while (pageToken);
    return items;
  });
