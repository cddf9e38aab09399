// Requests to the listener that served this page, and the admin token that they carry.

const TOKEN_KEY = "glimpse-admin-token";
const TIMEOUT_MS = 10_000;
const BACKGROUND_WAIT_MS = 500;
const MAX_AGE_MS = 30_000;

/** The listener did not respond. */
export class ConnectionError extends Error {}

/** The listener requires the admin token for this request. */
export class TokenError extends Error {}

/** The listener accepts this request only from its own machine. */
export class RemoteError extends Error {}

/** The admin token. It is kept for this browser tab only. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN_KEY),
  set: (/** @type {string} */ value) => sessionStorage.setItem(TOKEN_KEY, value),
  forget: () => sessionStorage.removeItem(TOKEN_KEY),
};

/**
 * Returns the JSON of a route below /console/api.
 * @template T
 * @param {string} path
 * @returns {Promise<T>}
 */
export async function get(path, timeoutMs = TIMEOUT_MS) {
  const bearer = token.get();
  let response, text;
  try {
    response = await fetch(`api/${path}`, {
      headers: bearer ? { Authorization: `Bearer ${bearer}` } : {},
      redirect: "error",
      signal: AbortSignal.timeout(timeoutMs),
    });
    text = await response.text();
  } catch (cause) {
    throw new ConnectionError("no response", { cause });
  }
  if (response.ok) return JSON.parse(text);
  const isJson = response.headers.get("content-type") === "application/json";
  const message = isJson ? JSON.parse(text).error : `the server responded with status ${response.status}`;
  if (response.status === 403 && isJson) throw new RemoteError(message);
  throw response.status === 401 ? new TokenError(message) : new Error(message);
}

/**
 * Returns a function that gives the latest response of a slow route, or null if there is none. The route is requested
 * in the background, so that a peer that does not respond cannot delay the page.
 * @template T
 * @param {string} path
 * @returns {() => Promise<T | null>}
 */
export function inBackground(path) {
  /** @type {T | null} */
  let latest = null;
  let requestedAt = -Infinity;
  return async () => {
    const age = performance.now() - requestedAt;
    if (age < TIMEOUT_MS) return latest;
    if (age > MAX_AGE_MS) latest = null;
    requestedAt = performance.now();
    const request = get(path).catch(() => null).then((response) => (latest = response));
    await Promise.race([request, new Promise((resolve) => setTimeout(resolve, BACKGROUND_WAIT_MS))]);
    return latest;
  };
}
