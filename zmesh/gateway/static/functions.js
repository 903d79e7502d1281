// The list of functions, and the page of one function with its last hour.

import { CallForm } from "./call.js";
import { chart, drawChart, sparkline } from "./charts.js";
import { $, byIndex, element, reconcile, set, write, writeFacts, writeOrHide } from "./elements.js";
import { linked, typeInWords } from "./fields.js";
import { read, readIfAllowed } from "./gateway.js";
import { fillJobs, nextRun } from "./jobs.js";
import { compareNames, groupBy, oneLine, sum } from "./mesh.js";
import { fillAgents, nodeLink } from "./nodes.js";
import { functionHref, href, queryOf, withFilters } from "./routes.js";
import {
  MAX_ROWS,
  amount,
  duration,
  fill,
  fullness,
  known,
  links,
  matches,
  moment,
  text,
  truncation,
  whole,
} from "./tables.js";

const MAX_FAILURES = 5;
const OPTION_NAMES = {
  retries: "Retries",
  time_limit_s: "Time limit (seconds)",
  schedule: "Schedule",
  timezone: "Time zone",
  rate_limit: "Rate limit",
  concurrency_key: "Concurrency key",
  concurrency_per_key: "Concurrency per key",
};
const percent = new Intl.NumberFormat(undefined, { style: "percent", maximumSignificantDigits: 2 });

/** Of a function's calls and jobs, the series with more work; jobs if there is a tie. */
const busiest = (histories) =>
  histories.reduce((one, other) => (sum(one.finished) > sum(other.finished) ? one : other));

/** One row per function, with its calls and jobs added up. */
export function summariesOf(histories) {
  return [...groupBy(histories, (each) => each.function)].map(([name, own]) => {
    const total = (field) => own[0][field].map((_, minute) => sum(own, (each) => each[field][minute]));
    const minutes = [total("finished"), total("errors")];
    return {
      name,
      minutes,
      finished: sum(minutes[0]),
      errors: sum(minutes[1]),
      queued: total("queued").at(-1),
      main: busiest(own),
    };
  });
}

const FUNCTION_COLUMNS = [
  (cell, { name, description }) => {
    if (!cell.firstChild)
      cell.append(element("a", { class: "name", href: functionHref(name) }), element("p", { class: "note" }));
    write(cell.firstChild, name);
    write(cell.lastChild, description?.split("\n")[0].slice(0, 200));
  },
  (cell, { minutes }) => sparkline(cell, ...minutes),
  text(({ finished }) => amount(finished)),
  (cell, { errors }) => {
    cell.classList.toggle("bad", errors > 0);
    write(cell, amount(errors));
  },
  text(({ main }) => known(main.hour_p50_ms, duration)),
  text(({ main }) => known(main.hour_p95_ms, duration)),
  text(({ queued }) => amount(queued)),
];

export const fillFunctions = (table, rows, empty) => fill(table, rows, (row) => row.name, FUNCTION_COLUMNS, empty);

export const functionList = {
  async load({ filters }) {
    const [functions, histories] = await Promise.all([read("v1/functions"), read("v1/function-history")]);
    const descriptions = new Map(functions.map((info) => [info.name, info.description]));
    const rows = summariesOf(histories)
      .map((row) => ({ ...row, description: descriptions.get(row.name) ?? "" }))
      .filter((row) => matches(filters.q, row.name, row.description))
      .sort((one, other) => compareNames(one.name, other.name));
    const none =
      "There is no function that this token may call. Decorate one with @zmesh.function, and run zmesh-node --agent MODULE.";
    fillFunctions($("function-list"), rows.slice(0, MAX_ROWS), filters.q ? "No function matches." : none);
    writeOrHide($("function-note"), truncation(rows.length, "function"));
  },
};

const form = new CallForm();

export const functionPage = {
  reset: () => form.reset(),

  update({ agents }, { parts: [, name] }) {
    const workers = agents.filter(({ info }) => info.capabilities[0] === name);
    const errors = workers.flatMap(({ info, errors }) =>
      errors.map(([at, message]) => ({ at, message, node: info.node_id })),
    );
    const columns = [
      links((each) => [nodeLink(each.node)]),
      text((each) => moment(each.at)),
      text((each) => oneLine(each.message)),
    ];
    errors.sort((one, other) => other.at - one.at);
    write($("function-title"), name);
    $("function-errors").hidden = !errors.length;
    fill($("function-errors").querySelector("table"), errors.slice(0, MAX_FAILURES), byIndex, columns, "");
    fillAgents($("function-workers"), workers, "No workers are listed for this function.");
  },

  async load({ parts: [, name], filters }) {
    const [functions, histories] = await Promise.all([
      read("v1/functions"),
      read(`v1/function-history${queryOf({ function: name })}`),
    ]);
    const info = functions.find((each) => each.name === name);
    const hasJobs = info?.durable || histories.some((each) => each.kind === "jobs");
    const missing = histories[0]?.missing_nodes.slice(0, 10).join(", ");
    const incomplete =
      missing &&
      `The numbers may be too low, because these workers are unreachable: ${missing}.`;
    writeOrHide(
      $("function-warning"),
      info ? incomplete : "No node currently serves this function, or this token may not call it.",
    );
    writeOrHide($("function-text"), info?.description.replace(/(?<=\S)\n(?=[^\s*-])/g, " ")); // paragraphs and lists stay
    if (info) form.show(info);
    showHistory(histories, filters.kind);
    writeFacts($("function-facts"), {
      ...(info && {
        [info.stream ? "Streams" : "Returns"]: typeInWords(linked(info.result)),
        Workers: whole.format(info.nodes.length),
      }),
      ...Object.fromEntries(
        Object.entries(info?.job_options ?? {}).map(([option, value]) => [
          OPTION_NAMES[option] ?? option,
          String(value),
        ]),
      ),
      ...(hasJobs && (await loadJobs(name))),
    });
  },
};

/** List the function's failed jobs. Returns the facts about its jobs. */
async function loadJobs(name) {
  const failedPath = `v1/jobs${queryOf({ function: name, state: "failed", count: MAX_FAILURES })}`;
  const [failed, counts, schedules] = await Promise.all(
    [failedPath, "v1/job-counts", "v1/job-schedules"].map(readIfAllowed),
  );
  const count = counts?.find((each) => each.function === name);
  const schedule = schedules?.find((each) => each.function === name);
  const link = (label, state) => [label, href(["jobs"], { function: name, state })];
  const states = ["queued", "running", "asking", "blocked", "failed"].filter((state) => count?.[state]);
  $("function-failures").hidden = !failed?.length;
  fillJobs($("function-failures").querySelector("table"), failed ?? [], "");
  writeOrHide($("function-obstacle"), count?.obstacle);
  return {
    "Next run": schedule && [[nextRun(schedule), href(["schedules"])]],
    Jobs: [...states.map((state) => link(`${whole.format(count[state])} ${state}`, state)), link("show all")],
    Queue: counts ? count && fullness(count.queue_bytes, count.queue_limit_bytes) : "needs the permission administer",
  };
}

function showHistory(histories, kind) {
  const history = histories.length ? (histories.find((each) => each.kind === kind) ?? busiest(histories)) : null;
  reconcile(
    $("function-kinds"),
    histories.length > 1 ? histories : [],
    (each) => each.kind,
    (each) => element("a", { href: withFilters({ kind: each.kind }) }, each.kind === "jobs" ? "Jobs" : "Calls"),
    (link, each) => set(link, { "aria-current": each === history }),
  );
  reconcile($("charts"), history ? chartsOf(history) : [], byIndex, chart, drawChart);
}

function chartsOf(history) {
  const unit = history.kind === "jobs" ? "job attempts" : "calls";
  const finished = sum(history.finished);
  const errors = sum(history.errors);
  const charts = [
    {
      title: "Rate",
      headline: amount(finished),
      note: `${unit} in the last hour, by minute`,
      series: [{ name: unit, tone: "accent", values: history.finished }],
    },
    {
      title: "Errors",
      headline: amount(errors),
      note: errors ? `in the last hour, ${percent.format(errors / finished)} of all ${unit}` : "in the last hour",
      series: [{ name: "failed", tone: "bad", values: history.errors }],
    },
    {
      title: "Latency",
      headline: known(history.hour_p50_ms, duration),
      note: `p50, and ${known(history.hour_p95_ms, duration)} p95 (faint bars)`,
      format: duration,
      minTop: 0.2,
      series: [
        { name: "p95", tone: "light", values: history.p95_ms },
        { name: "p50", tone: "accent", values: history.p50_ms },
      ],
    },
    {
      title: "Queue",
      headline: amount(Math.max(...history.queued)),
      note: "at its longest in the last hour",
      series: [{ name: "queued", tone: "warn", values: history.queued }],
    },
  ];
  return charts.map((each) => ({ format: amount, startMs: history.start_ms, ...each }));
}
