// How the dashboard writes to its document. Whatever comes from the mesh becomes text or an attribute, never markup.

const SVG = "http://www.w3.org/2000/svg";

export const $ = (id) => document.getElementById(id);

/** An element with attributes and children; strings become text. */
export function element(name, attributes = {}, ...children) {
  const made = name.startsWith("svg:") ? document.createElementNS(SVG, name.slice(4)) : document.createElement(name);
  set(made, attributes);
  made.append(...children);
  return made;
}

export function set(target, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (target.getAttribute(name) !== String(value)) target.setAttribute(name, value);
  }
}

// Control characters but tabs and ends of lines, and those that turn text around: "001" could be approved as "100".
const UNSEEN = /(?![\t\n\r])[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu;
const escaped = (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;

/** Write only what has changed: a selection stays, and screen readers stay silent. */
export function write(target, text) {
  const shown = String(text ?? "").replace(UNSEEN, escaped);
  if (target.textContent !== shown) target.textContent = shown;
}

// `JSON.stringify` writes a BigInt with all its digits, in browsers that have `JSON.rawJSON`.
BigInt.prototype.toJSON = function () {
  return JSON.rawJSON?.(String(this)) ?? String(this);
};

const LONG_INTEGER = /(?<![.\d])\d{16}/;

function exact(_key, value, context) {
  const isRounded = typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(context?.source);
  return isRounded ? BigInt(context.source) : value;
}

/** Like `JSON.parse`, but an integer that a number would round becomes a BigInt. A reviver is slow, so most JSON gets none. */
export const parsed = (json) => JSON.parse(json, LONG_INTEGER.test(json) ? exact : undefined);

const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|\[\]|\{\}|[[\]{},:]/g;
const MOST_INDENTED = 20; // levels

/** JSON in lines. It is not parsed, because that would round large integers. */
export function indented(json) {
  let level = 0;
  const line = () => `\n${"  ".repeat(Math.max(0, Math.min(level, MOST_INDENTED)))}`;
  return json.replace(/("[^"\\]*(?:\\.[^"\\]*)*")|\s+/g, "$1").replace(TOKENS, (token) => {
    if (token === "[" || token === "{") return (level++, token + line());
    if (token === "]" || token === "}") return (level--, line() + token);
    return token === "," ? token + line() : token === ":" ? ": " : token;
  });
}

const MOST_SHOWN = 200_000; // characters of one value

export const shortened = (text) => (text.length > MOST_SHOWN ? `${text.slice(0, MOST_SHOWN)} … (truncated)` : text);
export const isText = (json) => json.startsWith('"');

/** A text as it is, and any other value as JSON in lines. */
export const valueInWords = (json) =>
  shortened(json === '""' ? json : isText(json) ? JSON.parse(json) : indented(json));

/** Write a string, or hide its element if it is empty. */
export function writeOrHide(target, text) {
  write(target, text);
  target.hidden = !text;
}

/** Give `parent` one child per item. A child lasts as long as its key, so focus and selection survive an update. */
export function reconcile(parent, items, keyOf, create, update) {
  const keys = items.map((item, index) => String(keyOf(item, index)));
  const wanted = new Set(keys);
  const existing = new Map();
  for (const child of [...parent.children]) {
    if (wanted.delete(child.dataset.key)) existing.set(child.dataset.key, child);
    else child.remove();
  }
  let next = parent.firstElementChild;
  items.forEach((item, index) => {
    const child = existing.get(keys[index]) ?? create(item);
    existing.delete(keys[index]);
    set(child, { "data-key": keys[index] });
    update(child, item);
    if (child === next) next = child.nextElementSibling;
    else parent.insertBefore(child, next);
  });
}

export const byIndex = (_, index) => index;

/** Fill an element with a comma-separated list of [text, address]. An entry without an address is plain text. */
export function writeLinks(target, links, limit = Infinity) {
  const shown = links.length > limit ? [...links.slice(0, limit), [`${links.length - limit} more`]] : links;
  target.classList.add("links");
  reconcile(
    target,
    shown,
    ([, address], index) => `${index} ${address}`,
    ([, address]) => (address ? element("a", { href: address }) : element("span")),
    (child, [text]) => write(child, text),
  );
}

/** Fill a description list. A value is a string or a list for `writeLinks`; empty ones are left out. */
export function writeFacts(list, facts) {
  reconcile(
    list,
    Object.entries(facts).filter(([, value]) => value?.length),
    ([term]) => term,
    () => element("div", {}, element("dt"), element("dd")),
    (row, [term, value]) => {
      write(row.firstChild, term);
      writeLinks(row.lastChild, Array.isArray(value) ? value : [[value]], 12);
    },
  );
}

/** The traceback of a failed call, which the gateway sends only to an administrator. */
export function tracebackOf({ problem }) {
  const attributes = { class: "traceback", tabindex: 0, "aria-label": "Traceback" };
  return problem?.traceback ? element("pre", attributes, problem.traceback) : "";
}
