// The page of one job: its status, question, traceback, timeline, attempts, children, log and data.

import { runOnce } from "./actions.js";
import { $, byIndex, element, parsed, reconcile, valueInWords, write, writeFacts, writeOrHide } from "./elements.js";
import { Field, fieldsOf, linked, objectOf, valuesIn } from "./fields.js";
import { call, isRefusal, now, read, readIfAllowed, readText } from "./gateway.js";
import { JobOutput } from "./job-output.js";
import { RETRYABLE, STATES, activityOf, errorOf, fillJobs, hasEnded, jobBadge } from "./jobs.js";
import { groupBy } from "./mesh.js";
import { nodeLink } from "./nodes.js";
import { functionHref, href } from "./routes.js";
import { MAX_ROWS, badge, clock, duration, fill, moment, text, whole } from "./tables.js";
import { showTimeline } from "./timeline.js";

const DETAILS_MS = 3000; // between two reads of the steps, attempts and children of a job that stays in its state
const MS_PER_CHILD = 10; // added to that, because each child is a read of the store
const PRIORITIES = ["low", "", "high", "critical"];
const CHILD_ORDER = ["failed", "blocked", "asking", "running", "queued", "cancelled", "done"];
const WITHHELD = "Not shown, because this token may not call the job's function.";
const NO_TRACEBACK = "This attempt has no traceback, or this token lacks the permission administer.";
const NO_LOG = "No log records are stored for this job, or this token lacks the permission administer.";

/** The status is read each second. What somebody types stays for as long as its question does. */
export class JobPage {
  pollMs = 1000;
  #shown = {}; // a new object for each job, so that a late response can be recognized
  #fields = [];
  #isObject = false; // whether the fields are the parts of the answer

  constructor() {
    $("retry-job").addEventListener("click", () => this.#act("retry"));
    $("unblock-job").addEventListener("click", () => this.#act("unblock"));
    $("cancel-job").addEventListener("click", () => this.#act("cancel"));
    $("job-question").addEventListener("submit", (event) => {
      event.preventDefault();
      const json =
        event.submitter?.value || (this.#isObject ? objectOf(this.#fields) : valuesIn(this.#fields)?.get("Answer"));
      if (json) this.#act(`answer?${new URLSearchParams({ question_id: this.#shown.question })}`, json);
    });
    $("job-question").addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey) && this.#fields.length)
        $("job-question").requestSubmit();
    });
  }

  reset() {
    this.#shown.output?.close();
    this.#shown = {};
  }

  async load({ parts: [, name, id], filters }) {
    const shown = this.#shown;
    const acts = shown.acts;
    shown.path = `v1/jobs/${encodeURIComponent(name)}/${encodeURIComponent(id)}`;
    write($("job-title"), id);
    if (shown.isActing) return;
    const job = await read(shown.path);
    const phase = [job.state, job.starts, job.question_number].join();
    if (shown.phase !== phase || Date.now() >= shown.detailsDue) {
      await this.#loadDetails(job);
      shown.phase = phase;
    }
    if (shown.acts !== acts) return;
    this.#show(job);
    shown.output ??= new JobOutput();
    shown.output.follow(shown.path, job);
    showTimeline(job, shown, filters.zoom);
  }

  async #loadDetails(job) {
    const shown = this.#shown;
    const { path } = shown;
    const [steps, children, attempts, given, result] = await Promise.all([
      read(`${path}/steps`),
      read(`${path}/children`),
      readIfAllowed(`${path}/attempts`),
      shown.given ?? readValue(`${path}/arguments`),
      shown.result || (job.state === "done" && readValue(`${path}/result`)),
    ]);
    const detailsDue = [job, ...children].every(hasEnded)
      ? Infinity
      : Date.now() + DETAILS_MS + MS_PER_CHILD * children.length;
    Object.assign(shown, { steps, children, attempts, given, result, detailsDue });
    write($("job-arguments"), given === "null" ? "The arguments were deleted when the job succeeded." : given);
    write($("job-result"), result || "");
    $("job-result").parentElement.hidden = !result;
    showAttempts(attempts);
    showLog(attempts);
    showChildren(children);
  }

  #act(operation, body) {
    runOnce($("job").querySelectorAll(".buttons button"), () => this.#post(operation, body));
  }

  /** A status that was read before or during an action may be out of date, so `load` does not show it. */
  async #post(operation, body) {
    const shown = this.#shown;
    shown.isActing = true;
    shown.acts = (shown.acts ?? 0) + 1;
    write($("job-refusal"), "");
    try {
      const status = parsed(await (await call(`${shown.path}/${operation}`, { method: "POST", body })).text());
      if (this.#shown !== shown) return;
      $("job").querySelector("h1").focus({ preventScroll: true }); // the button is about to vanish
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
    if (field)
      field.complain(complaint.startsWith(`${field.name}: `) ? complaint.slice(field.name.length + 2) : complaint);
    else write($("job-refusal"), complaint);
    return field;
  }

  #show(job) {
    const failure = this.#shown.attempts?.findLast((attempt) => attempt.error_type);
    $("job-body").hidden = false;
    jobBadge($("job-badge"), job);
    writeFacts($("job-facts"), factsOf(job));
    writeOrHide($("job-now"), activityOf(job));
    $("job-progress").hidden = hasEnded(job) || job.fraction === null;
    $("job-progress").value = job.fraction ?? 0;
    writeOrHide($("job-obstacle"), job.obstacle);
    $("job-failure").hidden = !errorOf(job);
    write($("job-error"), `${job.state === "failed" ? "" : "An earlier attempt failed with "}${errorOf(job)}`);
    writeOrHide($("job-traceback"), failure?.error_type === job.error_type ? failure.traceback : "");
    $("cancel-job").hidden = hasEnded(job);
    $("retry-job").hidden = !RETRYABLE.includes(job.state);
    $("unblock-job").hidden = job.state !== "blocked";
    this.#showQuestion(job);
    // A complaint about an answer from this page is already shown at its field.
    writeOrHide(
      $("job-complaint"),
      job.complaint && job.complaint !== this.#shown.complaint ? `The last answer was invalid: ${job.complaint}` : "",
    );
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
    const yesAndNo = [
      element("button", { value: "true" }, "Yes"),
      element("button", { value: "false", class: "quiet" }, "No"),
    ];
    write($("job-asks"), question);
    $("job-fields").replaceChildren(...this.#fields.map((field) => field.element));
    $("job-answers").replaceChildren(...(isYesOrNo ? yesAndNo : [element("button", {}, "Send the answer")]));
  }
}

/** The rest of the page is useful without a value that is forbidden, or that has no JSON form. */
async function readValue(path) {
  try {
    return valueInWords(await readText(path));
  } catch (error) {
    if (!error.problem) throw error;
    return isRefusal(error) ? WITHHELD : `Not shown: ${error.message}`;
  }
}

function factsOf(job) {
  return {
    Function: [[job.function, functionHref(job.function)]],
    Parent: job.parent && [[job.parent, href(["jobs", ...job.parent.split("/")])]],
    Spawned: moment(job.created_ms),
    "Spawned by": job.owner ? `token ${job.owner} at ${job.caller}` : job.caller,
    "Start time": job.start_ms && moment(job.start_ms),
    [hasEnded(job) ? "Finished after" : "Age"]: duration((hasEnded(job) ? job.changed_ms : now()) - job.created_ms),
    Worker: job.node && [nodeLink(job.node)],
    Priority: PRIORITIES[job.priority],
    "Time limit": job.time_limit_s && duration(1000 * job.time_limit_s),
    Tags: Object.entries(job.tags).map((tag) => [tag.join(": ")]),
    Trace: job.trace_id,
  };
}

function attemptRow() {
  const summary = element(
    "summary",
    {},
    element("strong"),
    element("span"),
    element("span", { class: "note" }),
    element("span", { class: "error" }),
  );
  return element("details", {}, summary, element("pre", { tabindex: 0 }));
}

function showAttempts(attempts) {
  writeOrHide($("job-attempts-note"), !attempts ? WITHHELD : attempts.length ? "" : "No attempts are recorded.");
  reconcile(
    $("job-attempts"),
    attempts ?? [],
    (attempt) => attempt.number,
    attemptRow,
    (row, attempt) => {
      const [number, outcome, facts, error] = row.firstChild.children;
      const { node, began_ms: began, ended_ms: ended } = attempt;
      write(number, `Attempt ${attempt.number}`);
      badge(() => [attempt.outcome, attempt.outcome])(outcome);
      write(
        facts,
        [node, began && moment(began), began && ended && duration(ended - began)].filter(Boolean).join(" · "),
      );
      write(error, errorOf(attempt));
      write(row.lastChild, attempt.traceback || errorOf(attempt) || NO_TRACEBACK);
    },
  );
}

function showLog(attempts) {
  const records = (attempts ?? []).flatMap(({ number, log }) => log.map((record) => ({ ...record, number })));
  const columns = [
    text((record) => clock(record.time_ms)),
    text((record) => record.number),
    badge((record) => [record.level, record.level]),
    text((record) => record.logger),
    text((record) => record.message),
  ];
  fill($("job-log"), records, byIndex, columns, attempts ? NO_LOG : WITHHELD);
}

function showChildren(children) {
  const byState = groupBy(children, (child) => child.state);
  const counts = STATES.filter((state) => byState.has(state)).map(
    (state) => `${whole.format(byState.get(state).length)} ${state}`,
  );
  $("job-children").hidden = !children.length;
  write($("job-children-note"), `${counts.join(", ")}${children.length > MAX_ROWS ? `; showing ${MAX_ROWS}` : ""}`);
  fillJobs(
    $("job-children").querySelector("table"),
    CHILD_ORDER.flatMap((state) => byState.get(state) ?? []).slice(0, MAX_ROWS),
    "",
  );
}
