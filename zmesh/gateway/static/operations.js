// The smaller views: raw requests, leaders, incidents and the audit log.

import { runOnce } from "./actions.js";
import { $, element, indented, reconcile, tracebackOf, write } from "./elements.js";
import { call, read } from "./gateway.js";
import { agentLink, gapsOf, hiddenAgentsNote, oneLine } from "./mesh.js";
import { nodeLink } from "./nodes.js";
import {
  MAX_ROWS,
  amount,
  fill,
  fullness,
  known,
  links,
  milliseconds,
  moment,
  plural,
  tenths,
  text,
  whole,
} from "./tables.js";

// -- requests -------------------------------------------------------------------------------------------------------

let agentNames = new Map(); // by id, as of the last snapshot

export const requestForm = {
  update({ agents }) {
    agentNames = new Map(agents.map(({ info }) => [String(info.agent_id), info.name]));
    const names = [...new Set(agents.flatMap(({ info }) => info.capabilities))].sort();
    reconcile(
      $("destinations"),
      names,
      String,
      () => element("option"),
      (option, name) => option.setAttribute("value", name),
    );
  },
};

const post = (operation, show) => runOnce($("question").querySelectorAll("button"), () => sendMessage(operation, show));

async function sendMessage(operation, show) {
  const began = performance.now();
  $("answer").replaceChildren(element("p", { class: "note" }, "Waiting for the reply …"));
  try {
    const answer = await call(`v1/${operation}/${encodeURIComponent($("to").value.trim())}`, {
      method: "POST",
      body: $("payload").value,
    });
    $("answer").replaceChildren(...(await show(answer, Math.max(1, performance.now() - began))));
  } catch (error) {
    $("answer").replaceChildren(element("p", { class: "bad" }, error.message), tracebackOf(error));
  }
}

async function showAnswer(answer, took) {
  const id = answer.headers.get("Zmesh-Agent");
  const responder = agentNames.get(id) ? `The ${agentNames.get(id)}` : `Agent ${id}`;
  const head = element("p", { class: "note" }, `${responder} replied in ${milliseconds(took)}.`);
  const type = answer.headers.get("Content-Type");
  if (type === "application/octet-stream") {
    return [head, element("p", {}, `${plural((await answer.arrayBuffer()).byteLength, "byte")} of binary data.`)];
  }
  const said = await answer.text();
  const shown = type === "application/json" ? indented(said) : said;
  return [head, shown ? element("pre", { tabindex: 0 }, shown) : element("p", {}, "The reply is empty.")];
}

async function showReceipt(answer) {
  const { message_id: id } = await answer.json();
  const outcome = element("p");
  const ask = element("button", { type: "button", class: "plain" }, "Check delivery status");
  ask.addEventListener("click", async () => {
    const found = await read(`v1/why/${encodeURIComponent(id)}`).catch((error) => ({
      state: error.message,
      accounts: [],
    }));
    write(
      outcome,
      [found.state, ...found.accounts.map((each) => each.detail && `${each.node_id}: ${each.detail}`)]
        .filter(Boolean)
        .join(". "),
    );
  });
  return [element("p", {}, "Sent as message ", element("span", { class: "code" }, id), ". ", ask), outcome];
}

$("question").addEventListener("submit", (event) => {
  event.preventDefault();
  post("request", showAnswer);
});
$("send").addEventListener("click", () => $("question").reportValidity() && post("send", showReceipt));
$("payload").addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) $("question").requestSubmit();
});

// -- leaders --------------------------------------------------------------------------------------------------------

export const leaderList = { load: loadLeaders };

function decoded(base64) {
  return new TextDecoder().decode(Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0)));
}

async function loadLeaders() {
  const { strong, holders, usage } = await read("v1/leaders");
  const leads = strong?.leader
    ? `${strong.leader} is the leader (term ${strong.term}). The store holds ${plural(strong.keys, "key")}.`
    : "There is no Raft leader: jobs, strong keys, locks and elections are unavailable until a majority of the voters is reachable.";
  const none = strong
    ? "The Raft store is created when a job, strong key, lock or election is first used."
    : "This mesh uses an external etcd cluster instead of the Raft store.";
  const size = usage.limit_bytes ? ` It uses ${fullness(usage.used_bytes, usage.limit_bytes)}.` : "";
  write($("strong-store"), (strong?.voters.length ? leads : none) + size);
  const members = strong
    ? [...strong.voters.map((each) => [each, "voter"]), ...strong.learners.map((each) => [each, "learner"])]
    : [];
  $("voters").hidden = !members.length;
  const isFollower = ([member]) => strong.role === "leader" && member.node_id !== strong.leader;
  fill($("voters"), members, ([member]) => member.node_id, [
    text(([member]) => member.node_id),
    text(([member, part]) => (member.node_id === strong.leader ? "leader" : part)),
    text((each) => (isFollower(each) ? amount(strong.last_index - each[0].match_index) : "–")),
    text((each) => (isFollower(each) ? `${tenths.format(each[0].silent_s)} s ago` : "–")),
  ]);
  fill(
    $("holders"),
    holders,
    (each) => `${each.kind} ${each.name}`,
    [
      text((each) => each.name),
      text((each) => each.kind),
      text((each) => each.node_id || decoded(each.value) || "–"),
      text((each) => amount(each.waiting)),
    ],
    "There are no leaders, and no lock is held.",
  );
}

// -- incidents ------------------------------------------------------------------------------------------------------

export const incidentList = { update: showFailures, load: loadIncidents };

function showFailures(mesh) {
  const { agents } = mesh;
  const noErrors = mesh.hides_details ? "Errors need a token with the permission administer." : "–";
  const lastAt = (agent) => agent.errors[0]?.[0] ?? 0;
  const failing = agents.filter((agent) => agent.failures).sort((one, other) => lastAt(other) - lastAt(one));
  fill(
    $("failures"),
    failing.slice(0, MAX_ROWS),
    ({ info }) => `${info.agent_id} ${info.node_id}`,
    [
      links(({ info }) => [agentLink(info), nodeLink(info.node_id)]),
      text(({ failures }) => amount(failures)),
      text(({ failed }) => known(failed, (rate) => `${amount(rate)}/s`)),
      text(({ errors }) => errors.map(([at, words]) => `${moment(at)}: ${oneLine(words)}`).join("\n") || noErrors),
    ],
    `No agent reports a failure. ${hiddenAgentsNote(mesh)}`,
  );
}

async function loadIncidents(_route, mesh) {
  const { agents } = mesh;
  const [losses, incidents] = await Promise.all([read("v1/losses"), read("v1/incidents")]);
  const names = new Map(agents.map(({ info }) => [`agent ${info.agent_id}`, info.capabilities[0] || info.name]));
  const named = (source) => names.get(source) || source;
  const party = (node, agent) => (agent === null ? (node ?? "?") : `${named(`agent ${agent}`)} on ${node ?? "?"}`);
  const gaps = gapsOf(mesh, (node) => node.problems && !node.is_unanswered);
  write($("losses-note"), `The latest of each running node, since it started. ${gaps}`);
  const waiting = mesh.dead_letters ? ` From earlier, there are dead letters: ${whole.format(mesh.dead_letters)}.` : "";
  fill(
    $("losses"),
    losses,
    (each) => `${each.when_ms} ${each.message_id}`,
    [
      text((each) => moment(each.when_ms)),
      text((each) => `${each.count > 1 ? `${whole.format(each.count)} × ` : ""}${each.cause.replaceAll("_", " ")}`),
      text((each) => `${party(each.from_node, each.from_agent)} → ${party(each.to_node, each.to_agent)}`),
      text((each) => each.detail),
    ],
    `No running node has recorded a loss.${waiting}`,
  );
  fill(
    $("incident-list"),
    incidents,
    (each) => `${each.kind} ${each.source}`,
    [text((each) => each.kind.replaceAll("_", " ")), text((each) => named(each.source)), text((each) => each.reason)],
    "No incidents.",
  );
}

// -- the audit log --------------------------------------------------------------------------------------------------

export const auditLog = { load: loadAudit };

async function loadAudit() {
  const cells = [
    (each) => moment(each.at_ms),
    (each) => each.event,
    (each) => each.who || each.node || "–",
    (each) => each.target || "–",
    (each) =>
      [each.outcome, each.rule, each.detail].filter(Boolean).join(", ") +
      (each.count > 1 ? ` (${each.count} times)` : ""),
  ];
  const rows = new Map(); // by what they say: several nodes of this machine write down the same
  for (const each of await read("v1/audit")) rows.set(cells.map((cell) => cell(each)).join("\n"), each);
  const table = $("audit").querySelector("table");
  fill(table, [...rows.values()], (each) => each.number, cells.map(text), "The audit log is empty.");
}
