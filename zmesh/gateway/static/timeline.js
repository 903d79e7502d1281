// The attempts, steps and children of a job on a linear time axis. Selecting a row zooms in on it.

import { $, byIndex, element, reconcile, set, write, writeOrHide } from "./elements.js";
import { now } from "./gateway.js";
import { hasEnded } from "./jobs.js";
import { groupBy } from "./mesh.js";
import { withFilters } from "./routes.js";
import { duration, moment, plural } from "./tables.js";

const KEPT_STEPS = 100; // the mesh reports only the last ones
const MIN_MARGIN_MS = 5; // on both sides of a row that is zoomed in on

/** The rows, in the order of their starts. `ended` is 0 for one that is still going on. */
function spansOf(job, { attempts, steps, children }) {
  const spans = (attempts ?? [])
    .filter((attempt) => attempt.began_ms)
    .map(({ number, outcome, node, began_ms: began, ended_ms: ended }) => {
      const hasUnknownEnd = !ended && outcome !== "running";
      return {
        kind: "attempt",
        outcome,
        name: `Attempt ${number}: ${outcome}`,
        node,
        began,
        ended: hasUnknownEnd ? began : ended,
        hasUnknownEnd,
      };
    });
  if (!job.starts || (attempts?.[0]?.number === 1 && attempts[0].began_ms))
    spans.unshift({ kind: "queue", name: "Queued", began: job.created_ms, ended: spans[0]?.began ?? 0 });
  for (const { kind, name, node, result, began_ms: began, ended_ms: ended } of steps)
    spans.push({ kind, name: kind === "input" ? `input: ${name}` : name || kind, node, result, began, ended });
  for (const [name, own] of groupBy(children, (child) => child.function)) {
    const ended = own.every(hasEnded) ? own.reduce((last, child) => Math.max(last, child.changed_ms), 0) : 0;
    spans.push({
      kind: "children",
      name: `${plural(own.length, "child job")}: ${name}`,
      began: own[0].created_ms,
      ended,
    });
  }
  if (job.state === "asking")
    spans.push({ kind: "input", name: `input: ${job.question}`, node: job.node, began: job.changed_ms, ended: 0 });
  return spans.sort((one, other) => one.began - other.began);
}

/** `zoom` is "FROM-TO", in ms since the job was spawned. */
export function showTimeline(job, details, zoom) {
  const spans = spansOf(job, details);
  // The clocks of nodes differ, and the end of a sleep may lie ahead.
  const start = Math.min(job.created_ms, ...spans.map((span) => span.began));
  const end = Math.max(
    hasEnded(job) ? job.changed_ms : now(),
    start + 1,
    ...spans.map((span) => (span.kind === "sleep" ? span.began : span.ended)),
  );
  const range = /^(\d+)-(\d+)$/
    .exec(zoom)
    ?.slice(1)
    .map((offset) => start + Number(offset));
  const [from, to] = range?.[0] < range?.[1] ? range : [start, end];
  const position = (time) => 100 * Math.max(0, Math.min(1, (time - from) / (to - from)));

  reconcile($("job-steps"), spans, byIndex, spanRow, (row, span) => {
    const [label, track, took, result] = row.children;
    const isOpen = !span.ended || span.ended > end;
    const ended = Math.max(span.began, isOpen ? end : span.ended);
    const margin = Math.max(MIN_MARGIN_MS, ended - span.began);
    const title = `${span.name}\nStarted at ${moment(span.began)}, after ${duration(span.began - start)}`;
    set(row, { "data-kind": span.kind, "data-outcome": span.outcome ?? "", "data-open": isOpen, title });
    set(label, {
      href: withFilters({
        zoom: `${Math.max(0, span.began - margin - start)}-${Math.min(end, ended + margin) - start}`,
      }),
    });
    writeOrHide(result, span.result);
    write(label.firstChild, span.name);
    write(label.lastChild, span.node && ` on ${span.node}`);
    write(
      took,
      span.hasUnknownEnd ? "unknown" : `${duration(ended - span.began)}${isOpen && !hasEnded(job) ? " …" : ""}`,
    );
    const bar = track.firstChild;
    bar.hidden = ended < from || span.began > to;
    bar.style.marginLeft = `${position(span.began)}%`;
    bar.style.width = `${position(ended) - position(span.began)}%`;
  });
  [moment(from), `+${duration((to - from) / 2)}`, `+${duration(to - from)}`].forEach((label, index) =>
    write($("job-axis").children[index], label),
  );
  $("job-zoom-out").hidden = !range;
  $("job-zoom-out").href = withFilters({ zoom: "" });
  writeOrHide($("job-steps-note"), details.steps.length >= KEPT_STEPS ? `Showing the last ${KEPT_STEPS} steps.` : "");
}

function spanRow() {
  const label = element("a", { class: "what" }, element("span"), element("span", { class: "note" }));
  return element(
    "li",
    {},
    label,
    element("span", { class: "track" }, element("span", { class: "bar" })),
    element("span", { class: "took" }),
    element("code", { class: "result note", tabindex: 0 }),
  );
}
