// Calls of the dashboard's JSON. The types come from docs/openapi.json.

/** @typedef {import("./openapi.js").components["schemas"]} Schemas */

const READ_WITHIN_MS = 10_000;

export class Refused extends Error {
  /** @param {number} status 0 if the dashboard does not answer @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Takes the token out of the address, where screenshots would show it. */
export function keepToken() {
  const token = /^#token=(\w+)$/.exec(location.hash)?.[1];
  if (!token) return;
  localStorage.setItem("token", token);
  history.replaceState(null, "", "#/");
}

/** @param {string} path @param {RequestInit} request */
export async function call(path, request = {}) {
  const headers = { authorization: `Bearer ${localStorage.getItem("token")}`, "content-type": "application/json" };
  const response = await fetch(`/api/v1${path}`, { ...request, headers }).catch(() => {
    if (request.signal?.aborted) throw new Refused(0, "It is busy, or the way to it is slow. Trying again.");
    throw new Refused(0, "Run rackferry dashboard again, and open the address that it prints.");
  });
  if (!response.ok) throw new Refused(response.status, (await response.json()).error);
  return response;
}

/** @param {string} path @param {Record<string, string>} query @returns {Promise<any>} */
export async function get(path, query = {}) {
  const signal = AbortSignal.timeout(READ_WITHIN_MS);
  return (await call(`${path}?${new URLSearchParams(query)}`, { signal })).json();
}

/** @param {string} path @param {object} body @returns {Promise<any>} */
export async function post(path, body = {}) {
  return (await call(path, { method: "POST", body: JSON.stringify(body) })).json();
}
