// Calls the public HTTP API of the node that served the page.

import { sentence } from "./format.js";
import { toBase64, utf8 } from "./key_bytes.js";

const DEADLINE_S = 10;
/** Above the deadline, because the node's own error says more. */
const TIMEOUT_MS = (DEADLINE_S + 2) * 1000;

/** Only in memory: a browser may write its storage to disk. */
let authorization = "";

export class ApiError extends Error {
  /** @param {{detail: string, status?: number, reason?: string, outcome?: string}} problem */
  constructor(problem) {
    super(sentence(problem.detail));
    this.unauthenticated = problem.status === 401;
    this.denied = problem.reason === "permission_denied";
    this.mayHaveApplied = problem.outcome !== "rejected";
  }
}

/** @type {(user: string, password: string) => void} */
export const useCredentials = (user, password) => {
  authorization = `Basic ${toBase64(utf8(`${user}:${password}`))}`;
};

/**
 * A GET, or a POST of `body`. Throws `ApiError`. `path` is relative, so that a proxy may add a prefix.
 * @type {(path: string, body?: object, timeoutMs?: number) => Promise<any>}
 */
export const request = async (path, body, timeoutMs = TIMEOUT_MS) => {
  // X-Requested-With keeps the browser from showing its own password prompt.
  const headers = new Headers({ "X-Requested-With": "console", "Request-Timeout": String(DEADLINE_S) });
  if (authorization) headers.set("Authorization", authorization);
  if (body) headers.set("Content-Type", "application/json");
  const abort = new AbortController();
  const timer = setTimeout(() => abort.abort(), timeoutMs);
  let response, answer;
  try {
    // The page's own address may hold a user and a password, which `fetch` refuses.
    const url = new URL(path, location.origin + location.pathname).href;
    response = await fetch(url, { method: body ? "POST" : "GET", headers, body: JSON.stringify(body), cache: "no-store", signal: abort.signal });
    answer = /json/.test(response.headers.get("Content-Type") || "") ? await response.json() : null;
  } catch (error) {
    const cause = abort.signal.aborted ? `waited ${timeoutMs / 1000} s` : messageOf(error);
    throw new ApiError({ detail: `no answer from ${location.host} (${cause})` });
  } finally {
    clearTimeout(timer);
  }
  if (response.ok && answer) return answer;
  throw new ApiError({ status: response.status, detail: `unexpected answer from ${location.host} (HTTP ${response.status})`, ...answer });
};

/** @type {(error: unknown) => string} */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * The message of an error. For a denial, it names the `rules` that the request needs.
 * @type {(error: unknown, rules: string) => string}
 */
export const explain = (error, rules) =>
  messageOf(error) + (error instanceof ApiError && error.denied ? ` This needs a user with ${rules}.` : "");
