// Requests to the gateway that serves the dashboard. Paths are relative, so a reverse proxy may add a prefix.

import { parsed } from "./elements.js";

let token = "";
let onRejected = () => {};
let reads = new AbortController();
let clockOffset = 0;
const refusals = new Map(); // by path. Each is written to the audit log, so polling must not repeat it

export function useToken(text, rejected) {
  token = text;
  onRejected = rejected;
  abortReads();
}

export const currentToken = () => token;

/** The time by the gateway's clock, in ms. */
export const now = () => Date.now() + clockOffset;

export function setClock(ms) {
  clockOffset = ms - Date.now();
}

/** Keep late responses out of the next view. */
export function abortReads() {
  reads.abort();
  reads = new AbortController();
  refusals.clear();
}

/** Throws an error with the gateway's message, and its whole response as `problem`. */
export async function call(path, options = {}) {
  const used = token;
  const headers = { ...options.headers, Authorization: `Bearer ${used}` };
  const response = await fetch(path, { ...options, headers, cache: "no-store" });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({ text: `the gateway responded with status ${response.status}` }));
  if (response.status === 401 && used === token) onRejected();
  throw Object.assign(new Error(problem.text), { problem });
}

export const isRefusal = (error) => error.problem?.error === "Refused";

/** A GET for the current view. It throws an `AbortError` if the user navigates away. */
export async function readText(path) {
  if (refusals.has(path)) throw refusals.get(path);
  try {
    return await (await call(path, { signal: reads.signal })).text();
  } catch (error) {
    if (isRefusal(error)) refusals.set(path, error);
    throw error;
  }
}

export const read = async (path) => parsed(await readText(path));

/** Like `read`, but null if the token lacks the permission. */
export const readIfAllowed = (path) => read(path).catch((error) => (isRefusal(error) ? null : Promise.reject(error)));

/** Server-sent events, as [name, JSON]. `EventSource` could not send the token. */
export async function* events(path, options = { signal: reads.signal }) {
  const reader = (await call(path, options)).body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const found = (text + value).split("\n\n");
    text = found.pop();
    for (const each of found) {
      const [, name, data] = /^(?:id: \w+\n)?event: (\w+)\ndata: (.*)$/s.exec(each) ?? [];
      if (name) yield [name, data];
    }
  }
}
