// Bar charts of 60 values: large ones with axes, and sparklines for tables. Line charts for the values of topics.

import { element, reconcile, set, write } from "./elements.js";
import { clock, known } from "./tables.js";

const BARS = 60;
const MINUTE_MS = 60_000;
const MIN_HEIGHT = 3; // percent: one error among thousands of calls stays visible

const minuteOf = (ms) => new Date(ms).toLocaleTimeString(undefined, { timeStyle: "short" });
const canvas = (attributes) =>
  element("svg:svg", { viewBox: `0 0 ${BARS} 100`, preserveAspectRatio: "none", ...attributes });

/** Later series are drawn over earlier ones. The last value is at the right edge. */
function drawBars(svg, series, top, width) {
  const bar = (value, index, all) =>
    value ? `M${BARS - all.length + index} 100v-${Math.max(MIN_HEIGHT, (100 * value) / top)}h${width}V100z` : "";
  reconcile(
    svg,
    series,
    ({ tone }) => tone,
    ({ tone }) => element("svg:path", { "data-tone": tone }),
    (path, { values }) => set(path, { d: values.map(bar).join("") }),
  );
}

export function sparkline(cell, values, errors = []) {
  if (!cell.firstChild) cell.append(canvas({ class: "spark", "aria-hidden": true }));
  drawBars(
    cell.firstChild,
    [
      { tone: "light", values },
      { tone: "bad", values: errors },
    ],
    Math.max(1, ...values),
    1,
  );
}

/** The top of an axis: a round number whose half is round too. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= value);
}

export function chart() {
  const axis = (name) =>
    element("div", { class: name, "aria-hidden": true }, element("span"), element("span"), element("span"));
  const caption = element("figcaption", {}, element("h2"), element("strong"), element("span", { class: "note" }));
  return element(
    "figure",
    { class: "card chart" },
    caption,
    axis("y-axis"),
    canvas({ role: "img", tabindex: 0 }),
    axis("x-axis"),
  );
}

/** Update a `chart` of one hour. The pointer or the arrow keys select a minute, whose values then replace the totals. */
export function drawChart(figure, { title, headline, note, series, format, startMs, minTop = 2 }) {
  const [caption, yAxis, svg, xAxis] = figure.children;
  const top = ceiling(Math.max(minTop, ...series.flatMap(({ values }) => values)));
  write(caption.children[0], title);
  set(svg, { "aria-label": `${title}: ${headline}, ${note}` });
  [format(top), format(top / 2), "0"].forEach((label, index) => write(yAxis.children[index], label));
  [minuteOf(startMs), minuteOf(startMs + (BARS / 2) * MINUTE_MS), "now"].forEach((label, index) =>
    write(xAxis.children[index], label),
  );

  const selected = () => Number(svg.dataset.minute ?? -1);
  const select = (minute) => {
    svg.dataset.minute = minute;
    const cursor = Array.from({ length: BARS }, (_, index) => (index === minute ? top : 0));
    const values = series.map((each) => `${known(each.values[minute], format)} ${each.name}`).join(", ");
    drawBars(svg, [{ tone: "cursor", values: cursor }, ...series], top, 0.8);
    write(caption.children[1], minute < 0 ? headline : minuteOf(startMs + minute * MINUTE_MS));
    write(caption.children[2], minute < 0 ? note : values);
  };
  const selectNearest = (minute) => select(Math.max(0, Math.min(BARS - 1, Math.floor(minute))));
  svg.onpointermove = svg.onclick = (event) =>
    selectNearest((BARS * (event.clientX - svg.getBoundingClientRect().left)) / svg.clientWidth);
  svg.onpointerleave = svg.onblur = () => select(-1);
  svg.onkeydown = (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step) selectNearest(selected() < 0 ? BARS : selected() + step);
  };
  select(selected());
}

const precise = new Intl.NumberFormat(undefined, { maximumSignificantDigits: 8 });
const rounded = new Intl.NumberFormat(undefined, { notation: "compact", maximumSignificantDigits: 4 });

/** Update a `chart` with a line through points of [time in ms, value]. The axes span the points. */
export function drawLine(figure, title, points) {
  const [caption, yAxis, svg, xAxis] = figure.children;
  points.sort((one, other) => one[0] - other[0]);
  const values = points.map(([, value]) => value);
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const [start, end] = [points[0][0], points.at(-1)[0]];
  const share = (value, from, to) => (to > from ? (value - from) / (to - from) || 0 : 0.5);
  const line = points.map(([ms, value]) => `${BARS * share(ms, start, end)} ${100 - 100 * share(value, low, high)}`);
  const texts = [title, precise.format(values.at(-1)), `from ${precise.format(low)} to ${precise.format(high)}`];
  texts.forEach((label, index) => write(caption.children[index], label));
  [high, (high + low) / 2, low].forEach((value, index) => write(yAxis.children[index], rounded.format(value)));
  [start, (start + end) / 2, end].forEach((ms, index) => write(xAxis.children[index], clock(ms)));
  set(svg, { "aria-label": texts.join(", "), class: "line" });
  set(svg.firstChild ?? svg.appendChild(element("svg:path")), { d: `M${line.join("L")}h0` });
}
