// The addresses of the dashboard: `#/VIEW/PART/...?FILTERS`. They never contain a token, so they can be shared.

const TOKENS = /zmt_[\w-]{32}/g;

/** The token in a link, or in the whole output of `zmesh token`. */
export const tokenIn = (text) => text.match(TOKENS)?.[0];

/** A query string without the empty filters. */
export function queryOf(filters) {
  const query = String(new URLSearchParams(Object.entries(filters).filter(([, value]) => value)));
  return query && `?${query}`;
}

export const href = (parts, filters = {}) =>
  `#/${parts.map(encodeURIComponent).join("/")}${queryOf(filters)}`.replace(TOKENS, "");
export const nodeHref = (name) => href(["nodes", ...name.split("/")]);
export const functionHref = (name) => href(["functions", name]);
export const jobHref = (job) => href(["jobs", job.function, job.id]);

export function currentRoute() {
  const [, path = "", query] = /^#\/([^?]*)\??(.*)$/s.exec(location.hash.replace(TOKENS, "")) ?? [];
  const parts = path.split("/").filter(Boolean);
  const filters = Object.fromEntries(new URLSearchParams(query));
  try {
    return { parts: parts.map(decodeURIComponent), filters };
  } catch {
    return { parts: parts.slice(0, 1), filters }; // the address was truncated within an escape
  }
}

/** The current address with other filters. */
export function withFilters(changes) {
  const { parts, filters } = currentRoute();
  return href(parts, { ...filters, ...changes });
}
