// The list of jobs with its filters and bulk actions, and the list of schedules.

import { isConfirmed, runOnce } from "./actions.js";
import { $, byIndex, element, reconcile, set, write, writeOrHide } from "./elements.js";
import { call, now, read, readIfAllowed } from "./gateway.js";
import { groupBy } from "./mesh.js";
import { currentRoute, functionHref, href, jobHref, queryOf, withFilters } from "./routes.js";
import { MAX_ROWS, badge, duration, fill, links, moment, plural, text, whole } from "./tables.js";

export const STATES = ["queued", "running", "asking", "blocked", "done", "failed", "cancelled"];
const ENDED = ["done", "failed", "cancelled"];
export const RETRYABLE = ["failed", "cancelled", "blocked"];
const PAGE_SIZE = 50;
const MAX_NOTE_CHARS = 300;
const MAX_DEPTH = 3;
const HOUR_MS = 3_600_000;

// By how an obstacle begins: its name in a badge.
const OBSTACLES = [
  ["no worker", "no worker"],
  ["no progress", "queue stalled"],
  ["cannot decode", "undecodable"],
  ["the job is waiting for space", "storage full"],
];

export const hasEnded = (job) => ENDED.includes(job.state);
export const errorOf = (job) => [job.error_type, job.error_text].filter(Boolean).join(": ");

export const jobBadge = badge((job) => {
  if (job.state === "blocked") return ["troubled", "blocked"];
  if (job.obstacle) return ["troubled", OBSTACLES.find(([start]) => job.obstacle.startsWith(start))?.[1] ?? "waiting"];
  if (job.state === "queued" && job.wakes_ms > now()) return ["queued", job.error_type ? "retrying" : "delayed"];
  return job.state === "running" && job.wakes_ms ? ["queued", "sleeping"] : [job.state, job.state];
});

/** What an unfinished job is doing or waiting for. */
export function activityOf(job) {
  if (hasEnded(job)) return "";
  if (!job.wakes_ms)
    return [job.fraction !== null && `${Math.round(job.fraction * 100)} %`, job.text].filter(Boolean).join(": ");
  return `${job.state !== "queued" ? "Sleeps until" : job.starts ? "Retries at" : "Starts at"} ${moment(job.wakes_ms)}`;
}

const functionColumn = links((each) => [[each.function, functionHref(each.function)]]);
const NAME_COLUMNS = [
  (cell, job) => {
    links(() => [[job.id, jobHref(job)]])(cell);
    set(cell, { "data-depth": Math.min(job.depth ?? 0, MAX_DEPTH) });
  },
  functionColumn,
];
const STATUS_COLUMNS = [
  jobBadge,
  text((job) => moment(job.created_ms)),
  text((job) =>
    job.starts ? duration((hasEnded(job) ? job.changed_ms : now()) - Math.max(job.created_ms, job.start_ms)) : "",
  ),
  text((job) => job.node),
  text((job) =>
    (job.obstacle || job.question || (job.state === "failed" ? errorOf(job) : activityOf(job))).slice(
      0,
      MAX_NOTE_CHARS,
    ),
  ),
];
const ifListed = (column) => (cell, job) => (job.state ? column(cell, job) : cell.replaceChildren());
const JOB_COLUMNS = [...NAME_COLUMNS, ...STATUS_COLUMNS.map(ifListed)];

export const fillJobs = (table, jobs, empty) => fill(table, jobs, jobHref, JOB_COLUMNS, empty);

/** Put each job below its parent. A parent that is not among the jobs gets a row with only its name. */
function withChildrenGrouped(jobs) {
  const pathOf = (job) => `${job.function}/${job.id}`;
  const listed = new Map(jobs.map((job) => [pathOf(job), job]));
  const children = groupBy(jobs, (job) => job.parent);
  const rows = new Map();
  const add = (path, depth) => {
    if (rows.has(path)) return;
    const [name, id] = path.split("/");
    rows.set(path, { function: name, id, ...listed.get(path), depth });
    for (const child of children.get(path) ?? []) add(pathOf(child), depth + 1);
  };
  for (const job of jobs) if (!listed.has(job.parent)) add(job.parent || pathOf(job), 0);
  // Jobs whose ids were reused can be each other's parents.
  for (const path of listed.keys()) add(path, 0);
  return [...rows.values()];
}

function showObstacles(target, items) {
  const stuck = items.filter((each) => each.obstacle).slice(0, MAX_ROWS);
  reconcile(
    target,
    stuck,
    byIndex,
    () => element("p", { class: "warning" }),
    (note, each) => write(note, each.obstacle),
  );
}

// -- jobs -----------------------------------------------------------------------------------------------------------

$("job-state").append(...STATES.map((state) => new Option(state)));

function selectionOf(filters) {
  const since = filters.hours > 0 && new Date(Math.max(0, now() - filters.hours * HOUR_MS)).toISOString();
  return { function: filters.function, state: filters.state, since };
}

export const jobList = {
  async load({ filters }) {
    const query = queryOf({
      ...selectionOf(filters),
      id_prefix: filters.id?.trim(),
      before: filters.before,
      count: PAGE_SIZE + 1,
    });
    const [jobs, counts] = await Promise.all([read(`v1/jobs${query}`), readIfAllowed("v1/job-counts")]);
    const none = "This token has no jobs. Start one from the page of a durable function.";
    offerFunctions(
      [...(counts ?? []), ...jobs].map((each) => each.function),
      filters.function ?? "",
    );
    $("job-counts-note").hidden = Boolean(counts);
    showCounts((counts ?? []).filter((each) => each.function === (filters.function ?? each.function)));
    fillJobs($("job-list"), withChildrenGrouped(jobs.slice(0, PAGE_SIZE)), queryOf(filters) ? "No job matches." : none);
    $("newest-jobs").hidden = !filters.before;
    $("newest-jobs").href = withFilters({ before: "" });
    $("older-jobs").hidden = jobs.length <= PAGE_SIZE;
    $("older-jobs").href = withFilters({ before: jobs[PAGE_SIZE - 1]?.cursor });
    const hasBulkActions = jobs.length && filters.state && !filters.id; // they cannot select by id
    $("retry-jobs").hidden = !(hasBulkActions && RETRYABLE.includes(filters.state));
    $("cancel-jobs").hidden = !hasBulkActions || ENDED.includes(filters.state);
  },
};

function offerFunctions(names, chosen) {
  const select = $("job-function");
  const all = new Set(["", chosen, ...names, ...[...select.options].map((option) => option.value)]);
  reconcile(
    select,
    [...all].sort(),
    String,
    (name) => new Option("", name),
    (option, name) => write(option, name || "All functions"),
  );
  if (select.value !== chosen) select.value = chosen;
}

function showCounts(counts) {
  const stateColumn = (state) => (cell, each) => {
    const delayed = state === "queued" && each.delayed ? ` (${whole.format(each.delayed)} delayed)` : "";
    links(() => [
      [whole.format(each[state]) + delayed, each[state] && href(["jobs"], { function: each.function, state })],
    ])(cell);
    set(cell, { "data-label": state });
    if (each[state])
      set(cell.firstChild, { "aria-label": `List the ${each[state]} ${state} jobs of ${each.function}` });
  };
  const columns = [functionColumn, ...STATES.map(stateColumn), text((each) => whole.format(each.workers))];
  $("job-counts").hidden = !counts.length;
  fill($("job-counts").querySelector("table"), counts.slice(0, MAX_ROWS), (each) => each.function, columns, "");
  showObstacles($("job-obstacles"), counts);
}

/** Count the matching jobs, and change them after a confirmation. Jobs that are spawned meanwhile are left alone. */
async function changeAll(verb, past) {
  const selection = { ...selectionOf(currentRoute().filters), until: new Date(now()).toISOString() };
  const post = async (isDryRun) => {
    const path = `v1/bulk-jobs/${verb.toLowerCase()}${queryOf({ ...selection, dry_run: isDryRun })}`;
    const { count, warning } = await (await call(path, { method: "POST" })).json();
    if (warning) throw new Error(warning);
    return plural(count, `${selection.state} job`);
  };
  try {
    const question = `${verb} ${await post(true)} of ${selection.function ?? "all functions"}?`;
    if ($("jobs").hidden) return;
    if (await isConfirmed(question)) writeOrHide($("bulk-result"), `${past} ${await post(false)}.`);
  } catch (error) {
    writeOrHide($("bulk-result"), error.message);
  }
}

for (const link of [$("newest-jobs"), $("older-jobs")]) link.addEventListener("click", () => window.scrollTo(0, 0));
const bulkButtons = [$("retry-jobs"), $("cancel-jobs")];
$("retry-jobs").addEventListener("click", () => runOnce(bulkButtons, () => changeAll("Retry", "Retried")));
$("cancel-jobs").addEventListener("click", () => runOnce(bulkButtons, () => changeAll("Cancel", "Cancelled")));

// -- schedules ------------------------------------------------------------------------------------------------------

export function nextRun({ next_ms: next }) {
  const remaining = 1000 * Math.ceil((next - now()) / 1000);
  return next
    ? `${moment(next)} (${remaining > 0 ? `in ${duration(remaining)}` : remaining ? `${duration(-remaining)} overdue` : "now"})`
    : "unknown";
}

const SCHEDULE_COLUMNS = [
  functionColumn,
  text((each) => each.cron),
  text((each) => each.timezone),
  links((each) => [
    [each.last_ms ? moment(each.last_ms) : "never", each.last_state && jobHref({ ...each, id: each.last_job_id })],
  ]),
  badge((each) => [each.last_state, each.last_state ?? "–"]),
  text(nextRun),
  text((each) => whole.format(each.skipped)),
];

export const scheduleList = {
  async load() {
    const schedules = await read("v1/job-schedules");
    const none = 'There are no schedules. Add one with @zmesh.function(durable=True, schedule="0 3 * * *").';
    fill($("schedule-list"), schedules, (each) => each.function, SCHEDULE_COLUMNS, none);
    showObstacles($("schedule-obstacles"), schedules);
  },
};
