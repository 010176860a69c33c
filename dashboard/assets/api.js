// Requests to the server, and polling.

/** @import { Replies } from "./types.js" */

/** A request fails after this long, so that a server that hangs does not leave an old state on the screen unmarked. */
const TIMEOUT_MS = 8000;

/** A failed request. `status` is the HTTP status, or 0 if there was no reply. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }

  /** Whether the same request may succeed later. */
  get transient() {
    return this.status === 0 || this.status === 408 || this.status === 429 || this.status >= 500;
  }
}

/**
 * @param {string} url
 * @param {RequestInit} options
 */
async function request(url, options) {
  let response;
  let text;
  try {
    response = await fetch(url, { ...options, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    text = await response.text();
  } catch {
    throw new ApiError(0, "The dashboard's server is not responding.");
  }
  let body;
  try {
    body = JSON.parse(text);
  } catch {
    // The HTTP server's own refusals, and those of a proxy, are not JSON.
  }
  if (response.ok && body !== undefined) return body;
  throw new ApiError(response.status, body?.error ?? `Unexpected reply from the server (HTTP ${response.status}).`);
}

/**
 * Fetches `api/NAME`.
 * @template {keyof Replies} N
 * @param {N} name
 * @param {string} query Already percent-encoded.
 * @returns {Promise<Replies[N]>}
 */
export function get(name, query = "") {
  return request(`api/${name}${query ? `?${query}` : ""}`, {});
}

/**
 * @param {"login" | "logout"} name
 * @param {object} body
 */
export async function post(name, body) {
  const headers = { "Content-Type": "application/json" };
  await request(`api/${name}`, { method: "POST", headers, body: JSON.stringify(body) });
}

/**
 * Resolves after `ms`, or later if the tab is hidden: a hidden tab sends no requests.
 * @param {number} ms
 */
async function pause(ms) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/**
 * Calls `load` until `signal` aborts, one call at a time, and passes each outcome to `show` or `fail`. With `once`, it
 * stops at the first outcome other than a transient error.
 * @template T
 * @param {{
 *   signal: AbortSignal, everyMs: number, once?: boolean,
 *   load: () => Promise<T>, show: (reply: T) => void, fail: (error: ApiError) => void,
 * }} task
 */
export async function poll({ signal, everyMs, once = false, load, show, fail }) {
  while (!signal.aborted) {
    try {
      const reply = await load();
      if (!signal.aborted) show(reply);
      if (once) return;
    } catch (cause) {
      const expected = cause instanceof ApiError;
      if (!expected) reportError(cause);
      const error = expected ? cause : new ApiError(0, "This page cannot show the server's reply. Reload it.");
      if (!signal.aborted) fail(error);
      if (once && !error.transient) return;
    }
    await pause(everyMs);
  }
}
