// Tables of the live page, and the numbers and times in them.

import { element, set, write } from "./elements.js";

// -- numbers and times ----------------------------------------------------------------------------------------------

export const whole = new Intl.NumberFormat(undefined, { maximumFractionDigits: 0 });
export const tenths = new Intl.NumberFormat(undefined, { maximumFractionDigits: 1 });
const short = new Intl.NumberFormat(undefined, { notation: "compact", maximumFractionDigits: 1 });

export const amount = (value) => (value >= 10000 ? short : value < 10 ? tenths : whole).format(value);
export const bytes = (value) => `${short.format(value)}B/s`;
export const milliseconds = (value) => (value ? `${amount(value)} ms` : "–");
export const known = (value, show = amount) => (value === null || value === undefined ? "–" : show(value));
export const clock = (ms) => new Date(ms).toLocaleTimeString();

export function moment(ms) {
  const at = new Date(ms);
  return at.toDateString() === new Date().toDateString() ? at.toLocaleTimeString() : at.toLocaleString();
}

export function plural(count, noun) {
  return `${whole.format(count)} ${noun}${count === 1 ? "" : "s"}`;
}

// -- tables ---------------------------------------------------------------------------------------------------------

/** Fill a table. A column is a function that writes a cell; rows stay as long as their keys do, with the focus. */
export function fill(table, items, keyOf, columns, nothing) {
  const body = table.tBodies[0];
  const classes = [...table.tHead.rows[0].cells].map((cell) => cell.className);
  const rows = new Map([...body.rows].map((row) => [row.dataset.key, row]));
  items.forEach((item, number) => {
    const key = String(keyOf(item));
    const row =
      rows.get(key) ?? element("tr", { "data-key": key }, ...classes.map((name) => element("td", { class: name })));
    rows.delete(key);
    columns.forEach((column, place) => column(row.cells[place], item));
    if (body.rows[number] !== row) body.insertBefore(row, body.rows[number] ?? null);
  });
  for (const row of rows.values()) row.remove();
  if (!items.length)
    body.append(element("tr", { "data-key": "" }, element("td", { class: "none", colspan: classes.length }, nothing)));
}

export const text = (of) => (cell, item) => write(cell, of(item));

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
