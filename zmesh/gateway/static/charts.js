// Bar charts of 60 values: large ones with axes, and sparklines for tables. Line charts for the values of topics.

import { byIndex, element, reconcile, set, write } from "./elements.js";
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
  labelAxis(yAxis, [top, top / 2, 0], [(value) => (value ? format(value) : "0")]);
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

// -- line charts ----------------------------------------------------------------------------------------------------

export const MAX_LINES = 12; // page.css has six colours, each solid and dashed.

const precise = new Intl.NumberFormat(undefined, { maximumSignificantDigits: 21 });
const formatOf = (options) => new Intl.NumberFormat(undefined, options).format;
const preciseClock = (ms) =>
  new Date(ms).toLocaleTimeString(undefined, { hour: "numeric", minute: "2-digit", second: "2-digit", fractionalSecondDigits: 3 });

const isExtreme = (value) => Math.abs(Number(value)) >= 1e21 || (value && Math.abs(Number(value)) < 1e-6);
const exactly = (value) => (isExtreme(value) ? String(value) : precise.format(value));

// The formats of an axis, from the shortest to the most exact.
const TIME_FORMATS = [clock, preciseClock];
const VALUE_FORMATS = [
  formatOf({ notation: "compact", maximumSignificantDigits: 4 }),
  ...[6, 8, 10, 12, 15].map((digits) => formatOf({ maximumSignificantDigits: digits })),
  exactly,
];
const EXTREME_FORMATS = [...[4, 8, 12].map((digits) => formatOf({ notation: "scientific", maximumSignificantDigits: digits })), String];

/** Label both ends and the middle of an axis, in the first format that tells them apart. No label is repeated. */
function labelAxis(axis, [first, middle, last], formats) {
  const choices = formats.map((format) => [first, middle, last].map((value) => format(value)));
  let labels = choices.find((each) => new Set(each).size === 3) ?? choices.at(-1).with(1, "");
  if (labels[0] === labels[2]) labels = ["", labels[0], ""];
  labels.forEach((label, index) => write(axis.children[index], label));
}

/** The range of some values, which may be BigInts. `share(value)` is 0 at its low end, and 1 at its high end. */
function rangeOf(values) {
  const isExact = values.some((value) => typeof value === "bigint") && values.every((value) => Number.isInteger(Number(value)));
  const convert = isExact ? BigInt : Number;
  const low = convert(values.reduce((one, other) => (other < one ? other : one)));
  const high = convert(values.reduce((one, other) => (other > one ? other : one)));
  const share = (value) => (high > low ? Number(convert(value) - low) / Number(high - low) || 0 : 0.5);
  if (!isExact) return { low, high, middle: low / 2 + high / 2, share };
  // A rounded middle would be visibly off in a short range. It then repeats an end, and so gets no label.
  const isOff = (high - low) % 2n && high - low < 100n;
  return { low, high, middle: isOff ? low : (low + high) / 2n, share };
}

/** Update a `chart` with lines of { name, points }. A point is { ms, value, run }, and a line breaks where `run` changes. */
export function drawLines(figure, title, lines) {
  const [caption, yAxis, svg, xAxis] = figure.children;
  for (const { points } of lines) points.sort((one, other) => one.ms - other.ms);
  const all = lines.flatMap(({ points }) => points);
  const x = rangeOf(all.map(({ ms }) => ms));
  const y = rangeOf(all.map(({ value }) => value));
  const latest = ({ points }) => exactly(points.at(-1).value);
  const headline = lines.length === 1 ? latest(lines[0]) : `${lines.length} publishers`;
  const texts = [title, headline, `from ${exactly(y.low)} to ${exactly(y.high)}`];
  texts.forEach((label, index) => write(caption.children[index], label));
  labelAxis(yAxis, [y.high, y.middle, y.low], [y.low, y.high].some(isExtreme) ? EXTREME_FORMATS : VALUE_FORMATS);
  labelAxis(xAxis, [x.low, x.middle, x.high], TIME_FORMATS);
  set(svg, { "aria-label": texts.join(", "), class: "line" });

  const style = (index) => ({ "data-colour": index % 6, "data-dashed": index >= 6 });
  const step = ({ ms, value, run }, index, points) => {
    const position = `${BARS * x.share(ms)} ${100 - 100 * y.share(value)}`;
    return points[index - 1]?.run === run ? `L${position}` : `M${position}h0`;
  };
  reconcile(svg, lines, byIndex, () => element("svg:path"), (path, line) =>
    set(path, { d: line.points.map(step).join(""), ...style(lines.indexOf(line)) }),
  );
  const legend = figure.querySelector(".legend") ?? figure.appendChild(element("p", { class: "legend note" }));
  reconcile(legend, lines, byIndex, () => element("span"), (entry, line) => {
    set(entry, style(lines.indexOf(line)));
    write(entry, `${line.name}: ${latest(line)}`);
  });
}
