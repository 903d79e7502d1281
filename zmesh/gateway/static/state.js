// The keys of the shared state, and the form that edits their texts. The gateway restores what a text field drops.

import { runOnce } from "./actions.js";
import { $, write, writeOrHide } from "./elements.js";
import { call, read } from "./gateway.js";
import { queryOf } from "./routes.js";
import { MAX_ROWS, button, fill, known, plural, text } from "./tables.js";

const MIN_POLL_MS = 3000;
const REST_FACTOR = 10; // The node lists all keys for each poll, so a large store is polled less often.
const MAX_LINES = 5; // of a value in the list

let opened = null; // The key, store and digest of the value in the form.

const readRows = (prefix, strong, count) => read(`v1/state-rows${queryOf({ prefix, strong, count })}`);

export const stateList = {
  pollMs: MIN_POLL_MS,

  async load() {
    const began = performance.now();
    const strong = $("strong").checked;
    const { rows, key_count: keyCount } = await readRows($("prefix").value, strong, MAX_ROWS);
    this.pollMs = Math.max(MIN_POLL_MS, REST_FACTOR * (performance.now() - began));
    const keyOf = (row) => `${row.kind} ${Boolean(row.digest)} ${row.key}`;
    const none = "There are no such keys that this token may read.";
    fill($("state-list"), rows.map((row) => ({ ...row, strong })), keyOf, COLUMNS, none);
    const note = `Showing the first ${MAX_ROWS} of ${plural(keyCount, "key")}: type a prefix to find others.`;
    writeOrHide($("state-note"), keyCount > MAX_ROWS ? note : "");
  },

  reset() {
    opened = null;
    $("writing").reset();
    writeOrHide($("value-warning"), "");
    write($("writing-error"), "");
  },
};

function firstLines(summary) {
  const lines = summary.split(/\r\n|\r|\n/);
  return (lines.length > MAX_LINES ? [...lines.slice(0, MAX_LINES - 1), "…"] : lines).join("\n");
}

const keyText = text((row) => row.key);
const keyButton = button((row) => row.key, (row) => `Change ${row.key}`, (row) => open(row).catch(showError), "name");
const COLUMNS = [
  (cell, row) => (row.digest ? keyButton : keyText)(cell, row),
  text((row) => row.kind),
  text((row) => firstLines(row.summary)),
  text((row) => known(row.version, String) + (row.conflicts ? ` (${row.conflicts + 1} concurrent values)` : "")),
  text((row) => row.writer || "–"),
];

function showError(error) {
  if (error.name !== "AbortError") write($("writing-error"), error.message);
}

async function open(listed) {
  stateList.reset();
  let row = listed;
  if (row.text === null) {
    // A key sorts before all others that begin with it.
    const { rows } = await readRows(listed.key, listed.strong, 1);
    row = rows.find((each) => each.key === listed.key && each.digest);
    if (!row) throw new Error(`${listed.key} no longer holds a text.`);
  }
  opened = { key: row.key, strong: listed.strong, digest: row.digest };
  $("key").value = row.key;
  $("value").value = row.text;
  const isAmbiguous = row.summary.startsWith(`${row.text} (as packed: `);
  writeOrHide($("value-warning"), isAmbiguous ? `These bytes have two readings: ${row.summary}. An edit is stored as text.` : "");
  $("value").focus();
}

async function writeValue() {
  const key = $("key").value;
  const target = opened?.key === key ? opened : { key, strong: $("strong").checked };
  await call(`v1/state-text${queryOf(target)}`, { method: "PUT", body: $("value").value });
  stateList.reset();
  await stateList.load();
}

$("writing").addEventListener("submit", (event) => {
  event.preventDefault();
  runOnce([$("write")], () => writeValue().catch(showError));
});

$("value").addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || event.repeat) return;
  if (event.ctrlKey || event.metaKey || !$("value").value.includes("\n")) {
    event.preventDefault();
    $("writing").requestSubmit();
  }
});
