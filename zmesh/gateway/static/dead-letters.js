// The dead letters of the whole mesh: their list, the details of one, and replaying or deleting them.

import { isConfirmed, refreshView, runOnce } from "./actions.js";
import { $, parsed, write, writeFacts, writeOrHide } from "./elements.js";
import { call, now, read } from "./gateway.js";
import { sum } from "./mesh.js";
import { href, queryOf, withFilters } from "./routes.js";
import { MAX_ROWS, button, clock, fill, links, moment, plural, text, whole } from "./tables.js";

const PAGE_SIZE = 50;
const MAX_ERROR_CHARS = 200; // in the list
const MAX_NAMED = 10; // nodes in one sentence
const REPLAY = { operation: "replay", verb: "Replay", past: "Replayed" };
const DELETE = { operation: "purge", verb: "Delete", past: "Deleted" };
const SEALED = "This message is sealed (end-to-end encrypted), so only its receiver can read it.";

let listedQuery = "";
let listedNodes = [];
let opened = null; // the letter in the dialog

const nameOf = (letter) => `dead letter ${letter.letter} of ${letter.node_id}`;
const pathOf = (letter) => `${letter.letter}/${encodeURIComponent(letter.node_id)}`;
const nodeColumn = links((each) => [[each.node_id, href(["dead-letters"], { node: each.node_id })]]);
const shortError = ({ error }) => (error.length > MAX_ERROR_CHARS ? `${error.slice(0, MAX_ERROR_CHARS)} …` : error);

function explain(unreached) {
  const named = unreached.slice(0, MAX_NAMED).map((each) => `${each.node_id}: ${each.detail}`);
  if (unreached.length > MAX_NAMED) named.push(`and ${plural(unreached.length - MAX_NAMED, "other node")}`);
  return named.join("\n");
}

// -- the list -------------------------------------------------------------------------------------------------------

const NODE_COLUMNS = [nodeColumn, text((node) => whole.format(node.count)), text((node) => moment(node.latest_ms))];
const LETTER_COLUMNS = [
  button(
    (letter) => `Open ${letter.letter}`,
    (letter) => `Open ${nameOf(letter)}`,
    showDetails,
  ),
  nodeColumn,
  text((letter) => moment(letter.failed_ms)),
  text((letter) => letter.receiver),
  text(shortError),
];

function coverage({ letters, nodes, unreached }, filters) {
  const total = sum(nodes, (node) => node.count);
  const everywhere = unreached.length ? "on the nodes that answered" : "in the mesh";
  const found = `${plural(total, "dead letter")} ${filters.node ? `on ${filters.node}` : everywhere}`;
  const shown = Math.min(letters.length, PAGE_SIZE);
  if (filters.node && !total && unreached.length) return `The dead letters of ${filters.node} are unknown.`;
  if (shown === total) return `${found} at ${clock(now())}.`;
  const part = filters.before ? `${shown} older ones` : `the newest ${shown}`;
  return `${found} at ${clock(now())}. Showing ${part}${filters.node ? "" : ": select a node to see all of its letters"}.`;
}

export const deadLetterList = {
  pollMs: 60_000, // each node reads its journal, and a stopped node that is still delivering is interrupted

  reset: () => $("letter").close(),

  async load({ filters }) {
    const query = queryOf({ node: filters.node, before: filters.before, count: PAGE_SIZE + 1 });
    // A node that does not answer delays the list, and meanwhile the letters of another filter must not be shown.
    if (query !== listedQuery) $("letters-body").hidden = $("replay-letters").hidden = $("delete-letters").hidden = true;
    $("all-letters").hidden = !filters.node;
    $("letters-loading").hidden = !$("letters-body").hidden;
    const listing = await read(`v1/dead-letters${query}`).finally(() => ($("letters-loading").hidden = true));
    const { letters, nodes, unreached } = listing;
    listedQuery = query;
    listedNodes = nodes;
    $("letters-body").hidden = false;
    write($("letters-coverage"), coverage(listing, filters));
    writeOrHide($("letters-unreached"), unreached.length ? `This list is incomplete.\n${explain(unreached)}` : "");

    const fullest = nodes.toSorted((one, other) => other.count - one.count).slice(0, MAX_ROWS);
    $("letter-nodes").hidden = !nodes.length || Boolean(filters.node);
    writeOrHide($("letter-nodes-note"), nodes.length > MAX_ROWS ? `The ${MAX_ROWS} of ${nodes.length} with the most` : "");
    fill($("letter-nodes").querySelector("table"), fullest, (node) => node.node_id, NODE_COLUMNS, "");

    $("letter-list").parentElement.hidden = $("replay-letters").hidden = $("delete-letters").hidden = !nodes.length;
    fill($("letter-list"), letters.slice(0, PAGE_SIZE), pathOf, LETTER_COLUMNS, "There are no older dead letters.");
    $("newest-letters").hidden = !filters.before;
    $("newest-letters").href = withFilters({ before: "" });
    $("older-letters").hidden = !filters.node || letters.length <= PAGE_SIZE;
    $("older-letters").href = withFilters({ before: letters[PAGE_SIZE - 1]?.letter });
  },
};

// -- one letter -----------------------------------------------------------------------------------------------------

function showFacts(letter) {
  write($("letter-title"), `Dead letter ${letter.letter} of ${letter.node_id}`);
  writeFacts($("letter-facts"), {
    Receiver: letter.receiver,
    Topic: letter.topic,
    Sender: `${letter.topic ? "a publisher" : letter.sender} on ${letter.from_node}`,
    Failed: moment(letter.failed_ms),
    Attempts: whole.format(letter.attempts),
    Size: plural(letter.payload_bytes, "byte"),
    Message: letter.message_id,
  });
  write($("letter-error"), letter.error);
}

/** The payload is read only now, because the audit log records each read. */
async function showDetails(letter) {
  opened = letter;
  showFacts(letter);
  write($("letter-payload"), letter.is_sealed ? SEALED : "Loading …");
  $("download-letter").hidden = true;
  $("letter").showModal();
  if (letter.is_sealed) return;
  try {
    const details = parsed(await (await call(`v1/dead-letters/show/${pathOf(letter)}`)).text());
    if (details.letter.failed_ms !== letter.failed_ms) throw new Error("this dead letter no longer exists");
    if (opened !== letter) return;
    showFacts(details.letter);
    write($("letter-payload"), details.summary || "The payload is empty.");
    $("download-letter").hidden = false;
  } catch (error) {
    if (opened === letter) write($("letter-payload"), `Not shown: ${error.message}`);
  }
}

async function download(letter) {
  try {
    const payload = await (await call(`v1/dead-letters/payload/${pathOf(letter)}`)).blob();
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob([payload], { type: "application/octet-stream" }));
    link.download = `${nameOf(letter).replace(/\W+/g, "-")}.bin`;
    link.click();
    URL.revokeObjectURL(link.href);
  } catch (error) {
    if (opened === letter) write($("letter-payload"), `Not downloaded: ${error.message}`);
  }
}

// -- replaying and deleting -----------------------------------------------------------------------------------------

async function change({ operation, past }, selections) {
  let outcome;
  try {
    const response = await call(`v1/dead-letters/${operation}`, { method: "POST", body: JSON.stringify(selections) });
    const { counts, unreached } = await response.json();
    const total = sum(Object.values(counts), Number);
    outcome = `${past} ${plural(total, "dead letter")}.\n${explain(unreached)}`.trim();
  } catch (error) {
    outcome = error.message;
  }
  writeOrHide($("letters-result"), outcome);
  refreshView();
}

/** Letters that have failed since the list was loaded are left alone. */
async function changeAll(action) {
  const nodes = listedNodes;
  const total = sum(nodes, (node) => node.count);
  const where = nodes.length === 1 ? nodes[0].node_id : plural(nodes.length, "node");
  const selections = nodes.map((node) => ({ node_id: node.node_id, until_ms: node.latest_ms }));
  if (await isConfirmed(`${action.verb} ${plural(total, "dead letter")} of ${where}?`)) await change(action, selections);
}

async function changeOne(action, letter) {
  if (action === DELETE && !(await isConfirmed(`Delete ${nameOf(letter)}?`))) return;
  await change(action, [{ node_id: letter.node_id, until_ms: letter.failed_ms, letters: [letter.letter] }]);
  if (opened === letter) $("letter").close();
}

const ACTIONS = {
  "replay-letters": () => changeAll(REPLAY),
  "delete-letters": () => changeAll(DELETE),
  "replay-letter": () => changeOne(REPLAY, opened),
  "delete-letter": () => changeOne(DELETE, opened),
  "download-letter": () => download(opened),
};
const actionButtons = Object.keys(ACTIONS).map($);
for (const each of actionButtons) each.addEventListener("click", () => runOnce(actionButtons, ACTIONS[each.id]));
$("close-letter").addEventListener("click", () => $("letter").close());
$("refresh-letters").addEventListener("click", refreshView);
for (const link of [$("newest-letters"), $("older-letters")]) link.addEventListener("click", () => window.scrollTo(0, 0));
