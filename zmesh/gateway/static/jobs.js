// The tab "Jobs" of the live page: a list, and for one job its question, its error, and its steps on a time line.

import { $, element, set, valueInWords, write } from "./elements.js";
import { Field, fieldsOf, linked, objectOf, parsed, valuesIn } from "./fields.js";
import { badge, button, fill, moment, plural, tenths, text, whole } from "./tables.js";

const STATES = ["queued", "running", "asking", "blocked", "done", "failed", "cancelled"];
const ENDED = ["done", "failed", "cancelled"];
const PAGE = 50; // jobs in the list
const MOST_COUNTED = 200; // functions
const KEPT_STEPS = 100; // the mesh tells of the last ones
const WAIT_SHARE = 0.5; // of the time of all work: a wait is drawn no longer,
const UNSHORTENED_MS = 1000; // or than this
const NOTE_LENGTH = 300; // characters in the list

// By how an obstacle begins: its name in a badge.
const OBSTACLES = [
  ["no worker", "no worker"],
  ["no progress", "queue stalled"],
  ["cannot decode", "undecodable"],
  ["the job is waiting for space", "storage full"],
];

const pathOf = (job) => `jobs/${encodeURIComponent(job.function)}/${encodeURIComponent(job.id)}`;
const errorOf = (job) => [job.error_type, job.error_text].filter(Boolean).join(": ");
const progressOf = ({ fraction, text: words }) => [fraction !== null && `${Math.round(fraction * 100)} %`, words].filter(Boolean).join(": ");

function stateOf(job) {
  if (job.state === "blocked") return ["troubled", "blocked"];
  if (job.obstacle) return ["troubled", OBSTACLES.find(([start]) => job.obstacle.startsWith(start))?.[1] ?? "waiting"];
  return job.state === "running" && job.wakes_ms ? ["queued", "sleeping"] : [job.state, job.state];
}

/** What an open job does or waits for. */
function nowOf(job) {
  if (ENDED.includes(job.state)) return "";
  if (!job.wakes_ms) return progressOf(job);
  return `${job.state === "queued" ? "Retries at" : "Sleeps until"} ${moment(job.wakes_ms)}`;
}

const UNITS = [[172_800_000, 86_400_000, "days"], [7_200_000, 3_600_000, "h"], [120_000, 60_000, "min"], [1000, 1000, "s"]];

function duration(ms) {
  const [, size, unit] = UNITS.find(([from]) => ms >= from) ?? [0, 1, "ms"];
  return `${tenths.format(Math.max(0, ms) / size)} ${unit}`;
}

/** Write a text, or hide its element if there is none. */
function tell(target, words) {
  write(target, words);
  target.hidden = !words;
}

export class JobsTab {
  #gateway;
  #onChoice;
  #detail;
  #cursors = [""]; // at which the pages begin, up to the one that is shown
  #next = ""; // the same for the page after it; "" if there is none
  #functions = new Set();
  #mayCount = true; // a refusal is written to the audit log, so the page does not ask again
  #loading = null; // the query whose answer is awaited

  /** `gateway` has `call`, which sends the token, and `now`, its clock. `onChoice` is called when `path` changes. */
  constructor(gateway, onChoice) {
    [this.#gateway, this.#onChoice, this.#detail] = [gateway, onChoice, new JobDetail(gateway)];
    $("job-state").append(new Option("All states", ""), ...STATES.map((state) => new Option(state)));
    this.#offer([]);
    for (const filter of [$("job-function"), $("job-state")]) filter.addEventListener("change", () => this.#turnTo([""]));
    $("older-jobs").addEventListener("click", () => this.#next && this.#turnTo([...this.#cursors, this.#next]));
    $("newer-jobs").addEventListener("click", () => this.#turnTo(this.#cursors.slice(0, -1)));
    $("job-search").addEventListener("input", () => write($("job-search-note"), ""));
    $("job-filters").addEventListener("submit", (event) => {
      event.preventDefault();
      this.#search($("job-search").value.trim());
    });
    $("all-jobs").addEventListener("click", () => {
      const left = pathOf(this.#detail.job);
      this.choose(null);
      ([...$("job-list").tBodies[0].rows].find((row) => row.dataset.key === left)?.querySelector("button") ?? $("jobs")).focus();
      this.#turnTo(this.#cursors);
    });
  }

  /** What is shown, for the address of the page. */
  get path() {
    return this.#detail.job ? pathOf(this.#detail.job) : "jobs";
  }

  /** Show one job, or the list for null. */
  choose(job) {
    this.#detail.choose(job && { function: job.function, id: job.id });
    [$("job").hidden, $("job-overview").hidden] = [!job, Boolean(job)];
    write($("jobs").querySelector(".problem"), "");
    this.#onChoice();
  }

  chooseByPath(parts) {
    try {
      const [name, id] = parts.map(decodeURIComponent);
      this.choose(id ? { function: name, id } : null);
    } catch {
      this.choose(null); // the address was cut within an escape
    }
  }

  /** The chosen job stays, so that a link leads to it after signing in. */
  forget() {
    [this.#cursors, this.#loading, this.#mayCount] = [[""], null, true];
    this.#functions.clear();
    $("job-function").value = $("job-state").value = $("job-search").value = "";
    this.#offer([]);
    this.#showCounts([]);
    $("job-list").tBodies[0].replaceChildren();
    write($("job-search-note"), "");
    this.#detail.choose(this.#detail.job);
  }

  /** Called each second. */
  follow() {
    this.#detail.load();
  }

  async load() {
    if (this.#detail.job) return this.#detail.load();
    const terms = { function: $("job-function").value, state: $("job-state").value, before: this.#cursors.at(-1), count: PAGE + 1 };
    const query = new URLSearchParams(Object.entries(terms).filter(([, value]) => value));
    if (String(this.#loading) === String(query)) return;
    this.#loading = query;
    try {
      const [jobs, counts] = await Promise.all([this.#read(`v1/jobs?${query}`), this.#counts()]);
      if (this.#loading !== query) return;
      this.#next = jobs.length > PAGE ? jobs[PAGE - 1].cursor : "";
      this.#offer([...counts, ...jobs].map((each) => each.function));
      this.#showCounts(counts);
      this.#showList(jobs.slice(0, PAGE), Boolean(terms.function || terms.state || terms.before));
    } finally {
      if (this.#loading === query) this.#loading = null;
    }
  }

  async #read(path) {
    return (await this.#gateway.call(path)).json();
  }

  async #counts() {
    try {
      return this.#mayCount ? await this.#read("v1/job-counts") : [];
    } catch (error) {
      if (error.problem?.error !== "Refused") throw error;
      this.#mayCount = false;
      return [];
    }
  }

  async #turnTo(cursors) {
    [this.#cursors, this.#next] = [cursors.length ? cursors : [""], ""];
    const problem = $("jobs").querySelector(".problem");
    await this.load().then(() => write(problem, ""), (error) => write(problem, error.message));
    if ($("job-filters").getBoundingClientRect().top < 0 && $("job-pages").contains(document.activeElement)) $("job-filters").scrollIntoView();
  }

  async #search(id) {
    if (!id) return;
    const name = $("job-function").value;
    try {
      const [job] = await this.#read(`v1/jobs?${new URLSearchParams(name ? { id, function: name } : { id })}`);
      if (job) this.#open(job);
      else write($("job-search-note"), `There is no job with this id${name ? ` among those of ${name}` : ""}.`);
    } catch (error) {
      write($("job-search-note"), error.message);
    }
  }

  #open(job) {
    this.choose(job);
    $("job").querySelector("h3").focus({ preventScroll: true });
    this.#detail.load();
  }

  #offer(names) {
    const select = $("job-function");
    const chosen = select.value;
    for (const name of names) this.#functions.add(name);
    if (select.length === this.#functions.size + 1) return;
    select.replaceChildren(new Option("All functions", ""), ...[...this.#functions].sort().map((name) => new Option(name, name)));
    select.value = chosen;
  }

  #showCounts(counts) {
    const filter = (state) => (each) => {
      [$("job-function").value, $("job-state").value] = [each.function, state];
      this.#turnTo([""]);
    };
    const number = (state) => (cell, each) => {
      const label = () => `List the ${each[state]} ${state} jobs of ${each.function}`;
      button(() => whole.format(each[state]), label, filter(state), "name")(cell, each);
      cell.firstChild.disabled = !each[state];
    };
    const name = button((each) => each.function, (each) => `List the jobs of ${each.function}`, filter(""), "name");
    const columns = [name, ...STATES.map(number), text((each) => whole.format(each.workers))];
    $("job-counts").hidden = !counts.length;
    fill($("job-counts"), counts.slice(0, MOST_COUNTED), (each) => each.function, columns, "");
    const stuck = counts.filter((each) => each.obstacle).slice(0, MOST_COUNTED);
    const notes = $("job-obstacles");
    while (notes.children.length > stuck.length) notes.lastChild.remove();
    stuck.forEach((each, at) => write(notes.children[at] ?? notes.appendChild(element("p", { class: "warning" })), each.obstacle));
  }

  #showList(jobs, isFiltered) {
    const note = (job) => job.obstacle || job.question || (job.state === "failed" ? errorOf(job) : nowOf(job));
    const columns = [
      button((job) => job.id, (job) => `Show the job ${job.id}`, (job) => this.#open(job), "name"),
      text((job) => job.function),
      badge(stateOf),
      text((job) => moment(job.created_ms)),
      text((job) => note(job).slice(0, NOTE_LENGTH)),
    ];
    const none = "This token has no jobs. Start one from a durable function in the Functions tab.";
    fill($("job-list"), jobs, pathOf, columns, isFiltered ? "No job matches." : none);
    $("job-pages").hidden = this.#cursors.length === 1 && !this.#next;
    $("newer-jobs").disabled = this.#cursors.length === 1;
    $("older-jobs").disabled = !this.#next;
  }
}

/** One job. It is read each second, and what somebody types stays for as long as its question does. */
class JobDetail {
  job = null;
  #gateway;
  #shown = {}; // a new object for each choice, so that a late answer finds out that nobody wants it
  #fields = [];
  #isObject = false; // whether the fields are the parts of the answer

  constructor(gateway) {
    this.#gateway = gateway;
    $("retry-job").addEventListener("click", () => this.#act("retry"));
    $("unblock-job").addEventListener("click", () => this.#act("unblock"));
    $("cancel-job").addEventListener("click", () => this.#act("cancel"));
    $("job-question").addEventListener("submit", (event) => {
      event.preventDefault();
      const json = event.submitter?.value || (this.#isObject ? objectOf(this.#fields) : valuesIn(this.#fields)?.get("Answer"));
      if (json) this.#act(`answer?${new URLSearchParams({ question_id: this.#shown.question })}`, json);
    });
    $("job-question").addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey) && this.#fields.length) $("job-question").requestSubmit();
    });
  }

  choose(job) {
    [this.job, this.#shown] = [job, {}];
    $("job-body").hidden = $("job-badge").hidden = true;
    const parts = ["trouble", "facts", "now", "obstacle", "error", "asks", "complaint", "fields", "refusal", "steps", "value"];
    for (const part of parts) $(`job-${part}`).replaceChildren();
    write($("job-name"), job?.id ?? "");
  }

  async load() {
    const shown = this.#shown;
    if (!this.job || shown.isLoading || shown.isActing || shown.isRefused) return;
    shown.isLoading = true;
    try {
      const [path, acts] = [`v1/${pathOf(this.job)}`, shown.acts];
      const [status, steps] = (await Promise.all([this.#text(path), this.#text(`${path}/steps`)])).map(parsed);
      const part = status.state === "done" ? "result" : "arguments";
      if (shown.part !== part) [shown.value, shown.part] = [await this.#value(`${path}/${part}`), part];
      if (this.#shown !== shown || shown.acts !== acts) return;
      shown.steps = steps;
      this.#show(status);
      write($("job-trouble"), "");
    } catch (error) {
      if (this.#shown !== shown) return;
      shown.isRefused = ["Refused", "UnknownJob"].includes(error.problem?.error);
      if (shown.isRefused) $("job-body").hidden = $("job-badge").hidden = true;
      write($("job-trouble"), error.message);
    } finally {
      shown.isLoading = false;
    }
  }

  async #text(path, options) {
    return (await this.#gateway.call(path, options)).text();
  }

  /** An operator sees how a job stands, also if it may not read its data. */
  async #value(path) {
    try {
      return valueInWords(await this.#text(path));
    } catch (error) {
      if (error.problem?.error !== "Refused") throw error;
      return `Not shown: ${error.message}`;
    }
  }

  async #act(operation, body) {
    const shown = this.#shown;
    if (shown.isActing) return;
    [shown.isActing, shown.acts] = [true, (shown.acts ?? 0) + 1];
    write($("job-refusal"), "");
    try {
      const status = parsed(await this.#text(`v1/${pathOf(this.job)}/${operation}`, { method: "POST", body }));
      if (this.#shown !== shown) return;
      $("job").querySelector("h3").focus({ preventScroll: true }); // the button is about to vanish
      this.#show(status);
    } catch (error) {
      if (this.#shown !== shown) return;
      if (error.problem?.error === "InvalidArguments") this.#complain(error.message.replace(/^.*?: /, ""))?.focus();
      else write($("job-refusal"), error.message);
    } finally {
      shown.isActing = false;
    }
  }

  /** Say why an answer does not fit, at the field whose name the complaint begins with. Returns that field. */
  #complain(complaint) {
    this.#shown.complaint = complaint;
    const field = this.#fields.find(({ name }) => !this.#isObject || name === /^[^.[:]*/.exec(complaint)[0]);
    if (field) field.complain(complaint.startsWith(`${field.name}: `) ? complaint.slice(field.name.length + 2) : complaint);
    else write($("job-refusal"), complaint);
    return field;
  }

  #show(job) {
    const [state, word] = stateOf(job);
    const isOpen = !ENDED.includes(job.state);
    const facts = [
      `A job of ${job.function}, started ${moment(job.created_ms)} by ${job.owner ? `the token ${job.owner} at ` : ""}${job.caller}.`,
      job.parent && `Spawned by the job ${job.parent}.`,
      job.node && job.state !== "queued" && `${isOpen && job.state !== "blocked" ? "Running" : "Ran"} on ${job.node}${job.starts > 1 ? `, attempt ${job.starts}` : ""}.`,
      !isOpen && `Finished after ${duration(job.changed_ms - job.created_ms)}.`,
      ...Object.entries(job.tags).map(([name, value]) => `${name}: ${value}.`),
      job.trace_id && `Trace ${job.trace_id}.`,
    ];
    $("job-body").hidden = false;
    set($("job-badge"), { "data-state": state });
    tell($("job-badge"), word);
    write($("job-facts"), facts.filter(Boolean).join(" "));
    write($("job-now"), nowOf(job));
    $("job-progress").hidden = !isOpen || job.fraction === null;
    $("job-progress").value = job.fraction ?? 0;
    tell($("job-obstacle"), job.obstacle);
    tell($("job-error"), errorOf(job) && `${job.state === "failed" ? "" : "An earlier attempt failed with "}${errorOf(job)}`);
    write($("job-value-title"), this.#shown.part === "result" ? "Result" : "Arguments");
    write($("job-value"), this.#shown.value);
    $("cancel-job").hidden = !isOpen;
    $("retry-job").hidden = !["failed", "cancelled", "blocked"].includes(job.state);
    $("unblock-job").hidden = job.state !== "blocked";
    this.#showQuestion(job);
    // One that this page has caused stands at its field.
    tell($("job-complaint"), job.complaint && job.complaint !== this.#shown.complaint ? `The last answer was invalid: ${job.complaint}` : "");
    showSteps(job, this.#shown.steps, isOpen ? this.#gateway.now() : job.changed_ms);
    if (!this.#shown.isInView && $("job").offsetParent) {
      this.#shown.isInView = true; // after a link, the map would fill the window
      $("tab-jobs").scrollIntoView({ block: "start", inline: "nearest" });
    }
  }

  #showQuestion({ state, question, question_id: id, schema: given }) {
    const asked = state === "asking" ? id : undefined;
    $("job-question").hidden = asked === undefined;
    if (asked === this.#shown.question) return;
    [this.#shown.question, this.#shown.complaint] = [asked, ""];
    if (asked === undefined) return;
    const schema = linked(given);
    const isYesOrNo = schema?.type === "boolean";
    this.#isObject = schema?.type === "object" && Boolean(schema.properties);
    this.#fields = isYesOrNo ? [] : this.#isObject ? fieldsOf(schema) : [new Field("Answer", schema ?? {}, true)];
    const yesAndNo = [element("button", { value: "true" }, "Yes"), element("button", { value: "false", class: "quiet" }, "No")];
    write($("job-asks"), question);
    $("job-fields").replaceChildren(...this.#fields.map((field) => field.element));
    $("job-answers").replaceChildren(...(isYesOrNo ? yesAndNo : [element("button", {}, "Send the answer")]));
  }
}

/** The time line goes from the start of the job, or the first step that is still known, to `until`. */
function showSteps(job, steps, until) {
  const isCut = steps.length >= KEPT_STEPS;
  const all = [...steps, ...openStep(job, steps)];
  const from = Math.min(isCut ? Infinity : job.created_ms, ...all.map((step) => step.began_ms));
  // The clocks of nodes differ, and the end of a sleep may lie ahead.
  const to = Math.max(until, from + 1, ...all.map((step) => (step.kind === "sleep" ? step.began_ms : step.ended_ms)));
  const { share, isShortened } = scaleOf(all, from, to);
  const list = $("job-steps");
  while (list.children.length > all.length) list.lastChild.remove();
  all.forEach((step, at) => {
    const row = list.children[at] ?? list.appendChild(stepRow());
    const [what, track, took] = row.children;
    const isOpen = !step.ended_ms || step.ended_ms > to;
    const lasted = Math.max(0, (isOpen ? to : step.ended_ms) - step.began_ms);
    const name = step.kind === "input" ? `asks: ${step.name}` : step.name || step.kind;
    set(row, { "data-kind": step.kind, "data-open": isOpen, title: `${name}\n${moment(step.began_ms)} on ${step.node}` });
    write(what.firstChild, name);
    write(what.lastChild, ` on ${step.node}`);
    write(took, `${duration(lasted)}${isOpen && !ENDED.includes(job.state) ? " …" : ""}`);
    track.firstChild.style.marginLeft = `${100 * share(step.began_ms)}%`;
    track.firstChild.style.width = `${100 * (share(step.began_ms + lasted) - share(step.began_ms))}%`;
  });
  $("job-axis").hidden = !all.length;
  write($("job-axis").firstChild, moment(from));
  write($("job-axis").lastChild, `+ ${duration(to - from)}`);
  const none = ENDED.includes(job.state) ? "This job recorded no steps." : "This job has not recorded any steps yet.";
  const notes = [!all.length && none, isCut && `Showing the last ${plural(steps.length, "step")}.`, isShortened && all.length > 1 && "Long waits are not drawn to scale."];
  write($("job-steps-note"), notes.filter(Boolean).join(" "));
}

/** Where a time lies on the line, from 0 to 1. A day of waiting would leave no room for the seconds of work around it. */
function scaleOf(steps, from, to) {
  const spans = steps.map((step) => ({ isWork: step.kind === "step", began: step.began_ms, ended: Math.min(to, step.ended_ms || to) }));
  const times = [...new Set([from, to, ...spans.flatMap(({ began, ended }) => [began, ended])])].sort((one, other) => one - other);
  const parts = times.slice(1).map((ended, at) => {
    const began = times[at];
    return { began, length: ended - began, isWork: spans.some((span) => span.isWork && span.began <= began && ended <= span.ended) };
  });
  const sum = (of) => parts.reduce((total, part) => total + of(part), 0);
  const longest = Math.max(WAIT_SHARE * sum((part) => (part.isWork ? part.length : 0)), UNSHORTENED_MS);
  const drawn = (part) => (part.isWork ? part.length : Math.min(part.length, longest));
  const before = (time) => sum((part) => drawn(part) * Math.max(0, Math.min(1, (time - part.began) / part.length)));
  const total = before(to);
  return { share: (time) => before(time) / total, isShortened: parts.some((part) => drawn(part) < part.length) };
}

/** What the job does now, or has failed at, is no recorded step. It has begun when the last of those ended, or later. */
function openStep({ state, question, node, wakes_ms: wakes, created_ms: created, changed_ms: changed }, steps) {
  const began = Math.max(created, ...steps.map((step) => step.ended_ms));
  if (state === "asking") return [{ kind: "input", name: question, node, began_ms: Math.min(began, changed), ended_ms: 0 }];
  if (state === "failed") return [{ kind: "failure", name: "failed", node, began_ms: changed, ended_ms: changed }];
  const since = steps.length ? began : changed;
  return state === "running" && !wakes ? [{ kind: "step", name: "running", node, began_ms: since, ended_ms: 0 }] : [];
}

function stepRow() {
  const what = element("span", { class: "what" }, element("span"), element("span", { class: "note" }));
  return element("li", {}, what, element("span", { class: "track" }, element("span", { class: "bar" })), element("span", { class: "took" }));
}
