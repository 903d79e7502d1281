// The views of nodes and agents: the list of nodes by machine, one node, and the list of agents.

import { $, byIndex, write, writeFacts, writeOrHide } from "./elements.js";
import { read } from "./gateway.js";
import {
  STATE_NAMES,
  agentLink,
  agentName,
  compareNames,
  explanationsOf,
  groupBy,
  hiddenAgentsNote,
  problemsOn,
  sum,
} from "./mesh.js";
import { href, nodeHref } from "./routes.js";
import {
  MAX_ROWS,
  amount,
  badge,
  bytes,
  duration,
  fill,
  known,
  links,
  matches,
  milliseconds,
  moment,
  plural,
  text,
  truncation,
} from "./tables.js";

const MAX_EXPANDED_NODES = 40; // a longer list has only the machines and their unhealthy nodes
const CONNECTIONS = { unix: "by Unix socket", tls: "by TLS", tcp: "by ZeroMQ" };

export const nodeLink = (name) => [name, nodeHref(name)];
const healthBadge = badge(({ health, note }) => [health, note ?? STATE_NAMES[health]]);

export function fillProblems(card, problems) {
  const columns = [
    links((each) => [...each.nodes].map(nodeLink)),
    text((each) => known(each.since, moment)),
    links((each) => [[each.text, each.kind === "dead_letters" && href(["dead-letters"])]]),
  ];
  card.hidden = !problems.length;
  fill(card.querySelector("table"), problems.slice(0, MAX_ROWS), byIndex, columns, "");
}

// -- all nodes ------------------------------------------------------------------------------------------------------

/** A column with a rate of a row's nodes: one node, or all of a machine. */
function rateColumn(name, format = amount, combine = sum) {
  return text(({ nodes }) => {
    const values = nodes.filter((node) => node.rates).map((node) => node.rates[name]);
    return values.length ? format(combine(values)) : "–";
  });
}

const NODE_COLUMNS = [
  (cell, row) => {
    cell.parentElement.className = row.level;
    links(() => [[row.name, row.address]])(cell);
  },
  healthBadge,
  text(({ info }) => info?.program ?? ""),
  links((row) => row.serves, 4),
  rateColumn("sent_by_agents"),
  rateColumn("handled"),
  rateColumn("waiting"),
  rateColumn("delay_ms", milliseconds, (values) => Math.max(...values)),
];

const nodeRow = (node, level) => ({ ...node, level, address: nodeHref(node.name), nodes: [node] });

function machineRows(machine, shown) {
  const { name, nodes, unhealthy } = machine;
  if (nodes.length === 1) return [nodeRow(nodes[0], "group")];
  const health = unhealthy.length ? "troubled" : "active";
  const note = unhealthy.length ? `${unhealthy.length} of ${nodes.length} unhealthy` : plural(nodes.length, "node");
  const heading = { ...machine, level: "group", address: href(["nodes"], { machine: name }), health, note };
  return [heading, ...shown.map((node) => nodeRow(node, "member"))];
}

export const nodeList = {
  update(mesh, { filters }) {
    const isWanted = (node) =>
      matches(filters.q, node.name, node.info.zone, node.info.program, STATE_NAMES[node.health], ...node.serves.map(([name]) => name));
    const machines = mesh.machines.filter(
      ({ name, nodes }) => name === (filters.machine ?? name) && nodes.some(isWanted),
    );
    const isExpanded =
      filters.machine || sum(machines, ({ nodes }) => nodes.filter(isWanted).length) <= MAX_EXPANDED_NODES;
    const rows = machines.flatMap((machine) =>
      machineRows(machine, (isExpanded ? machine.nodes : machine.unhealthy).filter(isWanted)),
    );
    write($("nodes-title"), filters.machine ? `Nodes of ${filters.machine}` : "Nodes");
    fill($("node-list"), rows.slice(0, MAX_ROWS), (row) => row.address, NODE_COLUMNS, "No node matches.");
    const notes = [
      truncation(rows.length, "row"),
      !isExpanded && "Select a machine to see all of its nodes.",
      ...explanationsOf(mesh),
    ];
    writeOrHide($("node-note"), notes.filter(Boolean).join(" "));

    const departed = mesh.departed
      .filter(isWanted)
      .sort((one, other) => other.info.last_heartbeat - one.info.last_heartbeat);
    const columns = [
      links((node) => [nodeLink(node.name)]),
      healthBadge,
      text(({ info }) => known(info.last_heartbeat || null, moment)),
    ];
    $("departed").hidden = !departed.length || Boolean(filters.machine);
    write($("departed").firstElementChild, plural(departed.length, "departed node"));
    fill($("departed").lastElementChild, departed.slice(0, MAX_ROWS), (node) => node.name, columns, "");
  },
};

// -- one node -------------------------------------------------------------------------------------------------------

export const nodePage = {
  update(mesh, { parts }) {
    const name = parts.slice(1).join("/");
    const node = [...mesh.nodes, ...mesh.departed].find((each) => each.name === name);
    write($("node-title"), name);
    healthBadge($("node-badge"), node ?? { health: "left", note: "not in the mesh" });
    $("node-body").hidden = !node;
    if (!node) return;
    const { info, rates } = node;
    const address = [info.address && `${info.address}:${info.port}`, CONNECTIONS[info.connection]]
      .filter(Boolean)
      .join(", ");
    fillProblems($("node-problems"), problemsOn(mesh, name));
    writeFacts($("node-facts"), {
      Machine: [[parts[1], href(["nodes"], { machine: parts[1] })]],
      Program: info.program,
      Serves: node.serves,
      Address: info.is_self ? "serves this page" : address,
      "Reached through": (info.relay ? [info.relay] : info.relays).map(nodeLink),
      "Relays for": mesh.nodes.filter((each) => each.info.relays.includes(name)).map((each) => nodeLink(each.name)),
      Zone: info.zone,
      Started: moment(info.incarnation),
      "Messages sent per second": known(rates?.sent_by_agents),
      "Messages received per second": known(rates?.handled),
      "Lost in the last minute": known(node.recent_losses),
      "Failures per second": known(rates?.failed),
      "Messages in flight": known(rates?.unacknowledged),
      "Request latency (p50)": milliseconds(rates?.request_ms),
      "Event-loop lag": milliseconds(rates?.delay_ms),
      "Traffic in": known(rates?.bytes_received, bytes),
      "Traffic out": known(rates?.bytes_sent, bytes),
      Key: info.fingerprint,
    });
    fillAgents($("node-agents"), node.agents, hiddenAgentsNote(mesh) || "No agents are listed for this node.");
    const peers = groupBy(
      mesh.traffic.filter((each) => each.includes(name)),
      ([from, to]) => (from === name ? to : from),
    );
    const rate = (end) => text((peer) => amount(peers.get(peer).find((each) => each[end] === name)?.[2] ?? 0));
    fill(
      $("node-traffic"),
      [...peers.keys()].sort(compareNames),
      String,
      [links((peer) => [nodeLink(peer)]), rate(0), rate(1)],
      "No traffic.",
    );
  },
};

// -- agents ---------------------------------------------------------------------------------------------------------

function agentState({ info, breaker, is_failing: isFailing }) {
  if (isFailing) return ["troubled", "failing"];
  return breaker === "open" ? ["inactive", "circuit open"] : [info.status, STATE_NAMES[info.status]];
}

function agentDetails({ info }) {
  const metadata = Object.entries(info.metadata).filter(([name]) => name !== "function");
  return [`id ${info.agent_id}`, ...metadata.map((entry) => entry.join(": "))].join(", ");
}

const AGENT_COLUMNS = [
  links(({ info, is_builtin: isBuiltin }) => [
    isBuiltin ? [`built-in: ${info.capabilities[0] ?? "sender"}`] : agentLink(info),
  ]),
  links(({ info }) => [nodeLink(info.node_id)]),
  badge(agentState),
  text(({ sent }) => known(sent)),
  text(({ handled }) => known(handled)),
  text(({ waiting }) => known(waiting)),
  text(({ failures }) => known(failures)),
  text(agentDetails),
  links(({ info }) => [["Request", href(["request"], { to: String(info.agent_id) })]]),
];

/** Failing agents come first, then named and unnamed ones, and zmesh's own last. */
export function fillAgents(table, agents, empty) {
  const rank = (agent) => (agent.is_failing ? 0 : agent.is_builtin ? 3 : agent.info.capabilities.length || agent.info.name ? 1 : 2);
  const sorted = agents.toSorted(
    (one, other) => rank(one) - rank(other) || compareNames(agentName(one.info), agentName(other.info)),
  );
  fill(table, sorted.slice(0, MAX_ROWS), ({ info }) => `${info.agent_id} ${info.node_id}`, AGENT_COLUMNS, empty);
}

const BACKLOG_COLUMNS = [
  text(({ capability }) => capability),
  text(({ messages }) => amount(messages)),
  text(({ oldest_s: oldestS }) => duration(1000 * oldestS)),
  badge(({ workers }) => (workers ? [null, amount(workers)] : ["troubled", "none"])),
];

export const agentList = {
  async load({ filters }) {
    const backlogs = (await read("v1/backlogs")).filter(({ capability }) => matches(filters.q, capability));
    const rows = backlogs.toSorted((one, other) => other.messages - one.messages).slice(0, MAX_ROWS);
    $("backlogs").hidden = !rows.length;
    fill($("backlogs").querySelector("table"), rows, ({ capability }) => capability, BACKLOG_COLUMNS, "");
  },

  update(mesh, { filters }) {
    const found = mesh.agents.filter(({ info }) =>
      matches(filters.q, ...info.capabilities, info.name, info.agent_id, info.node_id),
    );
    const none = mesh.hides_functions ? "There is no agent that this token may see." : "There are no agents yet.";
    fillAgents($("agent-list"), found, filters.q ? "No agent matches." : none);
    const shown = truncation(filters.q ? found.length : mesh.agent_count, "agent");
    writeOrHide($("agent-note"), `${shown} ${hiddenAgentsNote(mesh)}`.trim());
  },
};
