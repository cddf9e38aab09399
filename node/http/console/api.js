// Requests to the listener that served this page, and the admin token that they carry.

const TOKEN_KEY = "glimpse-admin-token";
const TIMEOUT_MS = 10_000;

/** The listener did not respond. */
export class ConnectionError extends Error {}

/** The listener requires the admin token for this request. */
export class TokenError extends Error {}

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
  throw response.status === 401 ? new TokenError(message) : new Error(message);
}
