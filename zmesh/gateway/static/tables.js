// Tables of the dashboard, and the numbers and times in them.

import { element, reconcile, set, write, writeLinks } from "./elements.js";

// -- numbers and times ----------------------------------------------------------------------------------------------

export const whole = new Intl.NumberFormat(undefined, { maximumFractionDigits: 0 });
export const tenths = new Intl.NumberFormat(undefined, { maximumFractionDigits: 1 });
const short = new Intl.NumberFormat(undefined, { notation: "compact", maximumFractionDigits: 1 });

export const amount = (value) => (value >= 10000 ? short : value < 10 ? tenths : whole).format(value);
export const bytes = (value) => `${short.format(value)}B/s`;
export const fullness = (used, limit) => `${Math.floor((100 * used) / limit)}% of ${tenths.format(limit / 2 ** 20)} MiB`;
export const milliseconds = (value) => (value ? `${amount(value)} ms` : "–");
export const known = (value, show = amount) => (value === null || value === undefined ? "–" : show(value));
export const clock = (ms) => new Date(ms).toLocaleTimeString();

export function moment(ms) {
  const at = new Date(ms);
  return at.toDateString() === new Date().toDateString() ? at.toLocaleTimeString() : at.toLocaleString();
}

const UNITS = [
  [172_800_000, 86_400_000, "days"],
  [7_200_000, 3_600_000, "h"],
  [120_000, 60_000, "min"],
  [1000, 1000, "s"],
];

export function duration(ms) {
  if (ms > 0 && ms < 0.1) return `${whole.format(1000 * ms)} µs`;
  const [, size, unit] = UNITS.find(([from]) => ms >= from) ?? [0, 1, "ms"];
  return `${amount(Math.max(0, ms) / size)} ${unit}`;
}

export function plural(count, noun) {
  return `${whole.format(count)} ${noun}${count === 1 ? "" : "s"}`;
}

// -- tables ---------------------------------------------------------------------------------------------------------

export const MAX_ROWS = 200; // more would keep the browser busy

export const truncation = (count, noun) =>
  count > MAX_ROWS ? `Showing ${MAX_ROWS} of ${plural(count, noun)}: filter to find others.` : "";
export const matches = (filter = "", ...values) =>
  values.some((value) => String(value).toLowerCase().includes(filter.trim().toLowerCase()));

/** Fill a table. A column is a function that writes a cell; rows stay as long as their keys do, with the focus. */
export function fill(table, items, keyOf, columns, nothing) {
  const body = table.tBodies[0];
  const headings = [...table.tHead.rows[0].cells];
  const newRow = () =>
    element(
      "tr",
      {},
      ...headings.map((each) => element("td", { class: each.className, "data-label": each.textContent })),
    );
  const emptyRow = () => element("tr", {}, element("td", { class: "none", colspan: headings.length }));
  if (items.length)
    reconcile(body, items, keyOf, newRow, (row, item) =>
      columns.forEach((column, index) => column(row.cells[index], item)),
    );
  else
    reconcile(
      body,
      [nothing],
      () => "",
      emptyRow,
      (row) => write(row.firstChild, nothing),
    );
}

export const text = (of) => (cell, item) => write(cell, of(item));
export const links =
  (of, limit = 6) =>
  (cell, item) =>
    writeLinks(cell, of(item), limit);

/** A cell with a button, which is made once. */
export function button(of, label, press, look = "plain") {
  return (cell, item) => {
    if (!cell.firstChild) cell.append(element("button", { type: "button", class: look }));
    write(cell.firstChild, of(item));
    set(cell.firstChild, { "aria-label": label(item) });
    cell.firstChild.onclick = () => press(item);
  };
}

export const badge = (of) => (cell, item) => {
  if (!cell.firstChild) cell.append(element("span", { class: "badge" }));
  const [state, word] = of(item);
  set(cell.firstChild, { "data-state": state });
  write(cell.firstChild, word);
};
