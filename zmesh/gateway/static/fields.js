// The fields of a form, each made from the JSON schema of one parameter.
//
// A field gives JSON as text. What people type never becomes a number of JavaScript, which would round it.

import { element, indented, parsed, set, write } from "./elements.js";

const MOST_LEVELS = 4; // of a type in words, and of an example
const FORMATS = {
  "date-time": "2030-12-31T23:59:00Z",
  "iso-date-time": "2030-12-31T23:59:00Z",
  "iso-time": "23:59:00",
  date: "2030-12-31",
  time: "23:59:00",
  duration: "PT90S",
  uuid: "123e4567-e89b-12d3-a456-426614174000",
};
const BRACKETED_TEXT = /^(\[[^\]["\n]*\] *[\w(]|\{+ *\w+ *\})/; // as in "[INFO] started" or "{name} is here"
const LIMITS = { minimum: "from", exclusiveMinimum: "above", maximum: "up to", exclusiveMaximum: "below" };

/** A copy of a schema in which each `$ref` has the keywords of its definition. It may be cyclic. */
export function linked(schema) {
  if (!schema?.$defs) return schema;
  const references = [];
  const collect = (part) => {
    if (typeof part?.$ref === "string") references.push(part);
    if (part && typeof part === "object") Object.values(part).forEach(collect);
  };
  const copy = parsed(JSON.stringify(schema));
  collect(copy);
  const { $defs: definitions } = copy;
  delete copy.$defs;
  for (const reference of references) {
    const seen = new Set();
    while (typeof reference.$ref === "string" && !seen.has(reference.$ref)) {
      const { $ref: name, ...own } = reference;
      seen.add(name);
      delete reference.$ref;
      Object.assign(reference, definitions[name.replace("#/$defs/", "")], own);
    }
  }
  return copy;
}

/** The alternatives of a schema, each with one type. */
function alternatives(schema, seen = new Set()) {
  const listed = schema?.anyOf ?? schema?.oneOf;
  if (seen.has(listed)) return [{}];
  if (Array.isArray(listed) && listed.length) return listed.flatMap((each) => alternatives(each, seen.add(listed)));
  return Array.isArray(schema?.type) ? schema.type.map((type) => ({ ...schema, type })) : [schema ?? {}];
}

const valuesOf = (schema) => schema.enum ?? (schema.const === undefined ? null : [schema.const]);
const plain = (value) => (typeof value === "string" ? value : JSON.stringify(value));

/** A type in a few words. */
export function typeInWords(schema, level = 0) {
  const words = alternatives(schema).map((one) => {
    if (valuesOf(one)) return "choice";
    if (one.type === "array") {
      const hasItems = one.items && Object.keys(one.items).length && level < MOST_LEVELS;
      return hasItems ? `list of ${typeInWords(one.items, level + 1)}` : "list";
    }
    if (one.type === "string") return one.contentEncoding ? `bytes in ${one.contentEncoding}` : (one.format ?? "text");
    if (one.type === "object") return one.title ?? "object";
    return { boolean: "yes or no", null: "nothing" }[one.type] ?? one.type ?? "anything";
  });
  return [...new Set(words)].join(" or ");
}

/** A value with the shape that a schema wants, to begin with. */
function example(schema, outer = []) {
  if (schema?.default !== undefined) return schema.default;
  const [one] = alternatives(schema);
  const parts = one.properties ?? one.items;
  const inner = (each) => example(each, [...outer, parts]);
  const isExpanded = outer.length < MOST_LEVELS && !(parts && outer.includes(parts)); // a type may contain itself
  if (valuesOf(one)) return valuesOf(one)[0];
  const holdsOuter = Boolean(one.items) && alternatives(one.items).some(({ properties }) => properties && outer.includes(properties));
  if (one.type === "array") return isExpanded && !holdsOuter ? (one.prefixItems ?? (one.items ? [one.items] : [])).map(inner) : [];
  if (one.type !== "object") return { string: FORMATS[one.format] ?? "", integer: 0, number: 0, boolean: false }[one.type] ?? null;
  const fields = isExpanded ? Object.entries(one.properties ?? {}) : [];
  return Object.fromEntries(fields.map(([name, each]) => [name, inner(each)]));
}

// A control has `input`, its element, and `read`, which returns JSON, or undefined if it is empty, or throws.

const typing = { autocomplete: "off", autocapitalize: "off", spellcheck: false };

function textControl(schema, start) {
  const input = element("textarea", { ...typing, rows: 1, placeholder: FORMATS[schema.format] ?? "" });
  input.value = typeof start === "string" ? start : "";
  input.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.ctrlKey || event.metaKey || event.isComposing) return;
    event.preventDefault();
    input.form.requestSubmit();
  });
  return { input, read: () => JSON.stringify(input.value.toWellFormed?.() ?? input.value) };
}

function numberControl(schema, start) {
  const input = element("input", typing); // the type "number" would round, and hide what is no number
  input.value = start === undefined || start === null ? "" : plain(start);
  const read = () => {
    const typed = input.value.trim().replace("\u2212", "-");
    if (!typed) return undefined;
    const [, sign, whole, fraction, power] = /^([+-]?)(\d*)(?:\.(\d*))?([eE][+-]?\d+)?$/.exec(typed) ?? [];
    if (schema.type === "integer" && (!whole || power || Number(fraction))) throw new Error("Enter a whole number, such as 1200.");
    if (!whole && !fraction) throw new Error("Enter a number, such as 1200.5.");
    const rest = schema.type === "integer" ? "" : `${fraction ? `.${fraction}` : ""}${power ?? ""}`;
    return `${sign === "-" ? "-" : ""}${whole.replace(/^0+/, "") || "0"}${rest}`;
  };
  return { input, read };
}

function switchControl(start) {
  const input = element("input", { type: "checkbox" });
  input.checked = start === true;
  return { input, read: () => String(input.checked) };
}

function choiceControl(values, start) {
  const option = (value) => element("option", { value: JSON.stringify(value) }, value === null ? "(nothing)" : plain(value));
  const unchosen = start === undefined ? [element("option", { value: "" }, "")] : [];
  const input = element("select", {}, ...unchosen, ...values.map(option));
  input.value = JSON.stringify(start) ?? "";
  return { input, read: () => input.value || undefined };
}

function jsonControl(schema, start, isRequired) {
  const input = element("textarea", { ...typing, rows: 2, class: "code" });
  const takesText = alternatives(schema).some((one) => (one.type ?? "string") === "string");
  const shown = (value) => (JSON.stringify(value).length > 60 ? indented(JSON.stringify(value)) : JSON.stringify(value));
  if (start !== undefined && start !== null) input.value = shown(start);
  else if (!takesText) input[isRequired ? "value" : "placeholder"] = shown(example({ ...schema, default: undefined }));
  const read = () => {
    const typed = input.value.trim();
    if (!typed) return undefined;
    try {
      JSON.parse(typed);
      return typed;
    } catch (error) {
      if (takesText && (!/^[[{"]/.test(typed) || BRACKETED_TEXT.test(typed))) return JSON.stringify(input.value);
      throw new Error(`Invalid JSON: ${error.message}${takesText ? ". To pass it as text, write it as a JSON string." : ""}`);
    }
  };
  return { input, read, words: takesText ? "as JSON, unless it is a string" : "as JSON" };
}

function controlFor(schema, isRequired) {
  const start = schema.default;
  const all = alternatives(schema);
  const listed = all.map((one) => valuesOf(one) ?? { boolean: [true, false], null: [null] }[one.type]);
  if (all.length === 1 && all[0].type === "boolean" && (isRequired || start !== undefined)) return switchControl(start);
  if (listed.every(Array.isArray)) return choiceControl(listed.flat(), start);
  const [one, ...others] = all.filter((each) => each.type !== "null");
  const isScalar = !others.length && ["string", "integer", "number"].includes(one.type);
  if (!isScalar) return jsonControl(schema, start, isRequired);
  const control = (one.type === "string" ? textControl : numberControl)(one, start);
  const limits = Object.keys(LIMITS).filter((limit) => limit in one);
  const words = limits.map((limit) => `${LIMITS[limit]} ${plain(one[limit])}`).join(" ");
  return { ...control, words, needsNull: all.length > 1 && start !== null };
}

let count = 0; // ids do not come from the names of parameters, which could be those of the page's own elements

export class Field {
  #control;
  #isRequired;
  #untouched;
  #nothing = element("input", { type: "checkbox" });
  #problem;

  constructor(name, schema, isRequired) {
    const id = `field-${count++}`;
    const { input, read, words, needsNull } = (this.#control = controlFor(schema, isRequired));
    this.name = name;
    this.#isRequired = isRequired;
    this.#untouched = read();
    this.#problem = element("p", { id: `${id}-problem`, class: "bad" });
    const kind = [typeInWords(schema), words, !isRequired && "optional"].filter(Boolean).join(", ");
    const about = schema.description ?? alternatives(schema)[0].description ?? "";
    set(input, { id, "aria-describedby": `${id}-kind ${id}-about ${id}-problem`, "aria-required": isRequired });
    this.#nothing.addEventListener("change", () => (input.disabled = this.#nothing.checked));
    this.element = element(
      "div",
      { class: "field" },
      element("p", {}, element("label", { for: id }, name), " ", element("span", { id: `${id}-kind`, class: "note" }, kind)),
      input,
      needsNull ? element("label", { class: "choice note" }, this.#nothing, `Pass null as ${name}`) : "",
      element("p", { id: `${id}-about`, class: "note about" }, about),
      this.#problem,
    );
    this.element.addEventListener("input", () => this.complain(""));
  }

  /** The argument as JSON, or undefined if the function's default applies. Throws for what cannot be sent. */
  read() {
    const json = this.#nothing.checked ? "null" : this.#control.read();
    if (json === undefined && this.#isRequired) throw new Error("A value is required.");
    return !this.#isRequired && json === this.#untouched ? undefined : json;
  }

  complain(text) {
    write(this.#problem, text);
    set(this.#control.input, { "aria-invalid": Boolean(text) });
  }

  focus() {
    this.#control.input.focus();
  }
}

/** A field for each property of an object. */
export function fieldsOf({ properties = {}, required = [] }) {
  return Object.entries(properties).map(([name, schema]) => new Field(name, schema, required.includes(name)));
}

/** The JSON of each field that has a value, by its name; null if one cannot be read, which is marked then. */
export function valuesIn(fields) {
  const [given, wrong] = [new Map(), []];
  for (const field of fields) {
    try {
      const json = field.read();
      if (json !== undefined) given.set(field.name, json);
      field.complain("");
    } catch (error) {
      field.complain(error.message);
      wrong.push(field);
    }
  }
  wrong[0]?.focus();
  return wrong.length ? null : given;
}

/** The same as one JSON object. */
export function objectOf(fields) {
  const given = valuesIn(fields);
  return given && `{${[...given].map(([name, json]) => `${JSON.stringify(name)}:${json}`).join(",")}}`;
}

/** Show an error of the gateway at the field that its path names. Returns whether there is one. */
export function markField(fields, { message, problem }) {
  const field = fields.find(({ name }) => name === /^[^.[]*/.exec(problem?.path ?? "")[0]);
  if (!field) return false;
  const reason = message.slice(message.indexOf(`\`${problem.path}\`: `) + problem.path.length + 4);
  field.complain(problem.path === field.name ? reason : `${problem.path}: ${reason}`);
  field.focus();
  return true;
}
