// What the views derive from a snapshot of `GET /v1/live`: machines, names and lists of problems.
// What is healthy is not decided here, but by the gateway.

import { functionHref } from "./routes.js";
import { clock, plural } from "./tables.js";

const CRASH_SHOWN_MS = 60_000;
const MAX_NAMES = 10;
const MAX_PROBLEMS = 20; // in a longer list, problems of the same kind are merged

export const STATE_NAMES = {
  active: "active",
  inactive: "not responding",
  disconnected: "disconnected",
  maintenance: "in maintenance",
  left: "left",
  troubled: "degraded",
};

export const compareNames = new Intl.Collator(undefined, { numeric: true }).compare;
export const machineOf = (nodeName) => nodeName.split("/")[0];
export const oneLine = (text) => text.replaceAll(/\s+/g, " ");
export const sum = (items, of = (item) => item) => items.reduce((total, item) => total + (of(item) ?? 0), 0);

export function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    if (!groups.has(keyOf(item))) groups.set(keyOf(item), []);
    groups.get(keyOf(item)).push(item);
  }
  return groups;
}

/** A snapshot with `machines` and `problems`, and with the `departed` nodes separated from the others. */
export function meshOf(snapshot) {
  const agents = groupBy(snapshot.agents, ({ info }) => info.node_id);
  const served = Object.entries(snapshot.functions).flatMap(([name, nodes]) => nodes.map((node) => ({ name, node })));
  const functions = groupBy(served, ({ node }) => node);
  const troubled = new Set(snapshot.health.problems.map((problem) => problem.node_id));
  const all = snapshot.nodes.map((node) => {
    const name = node.info.node_id;
    const own = agents.get(name) ?? [];
    const serves = new Map(own.flatMap(({ info }) => info.capabilities.map((capability) => [capability, undefined])));
    for (const each of functions.get(name) ?? []) serves.set(each.name, functionHref(each.name));
    return { ...node, name, health: stateOf(node.info, troubled.has(name)), agents: own, serves: [...serves].sort() };
  });
  all.sort((one, other) => compareNames(one.name, other.name));
  const hasDeparted = departureRule(snapshot);
  const nodes = all.filter((node) => !hasDeparted(node));
  const departed = all.filter(hasDeparted);
  const mesh = {
    ...snapshot,
    nodes,
    departed,
    machines: machinesOf(nodes),
    agents: nodes.flatMap((node) => node.agents),
  };
  const problems = problemsOf(mesh);
  return {
    ...mesh,
    agent_count: mesh.agent_count - sum(departed, (node) => node.agents.length),
    problems: merged(problems, snapshot.round_s > 1),
    allProblems: problems,
    dead_letters: sum(snapshot.health.problems, ({ kind, count }) => (kind === "dead_letters" ? count : 0)),
  };
}

function stateOf(info, hasProblem) {
  if (info.has_left) return "left";
  return info.status === "active" && hasProblem ? "troubled" : info.status;
}

/** A node that is missing is shown while that lasts. An ephemeral one, which may vanish, is shown for a minute. */
function departureRule({ health, at_ms: now }) {
  const missing = new Set(health.problems.filter(({ kind }) => kind === "node_missing").map((each) => each.node_id));
  return ({ name, info }) => {
    if (info.has_left) return true;
    return info.status === "disconnected" && !missing.has(name) && now - info.last_heartbeat >= CRASH_SHOWN_MS;
  };
}

/** Machines with an unhealthy node come first. */
function machinesOf(nodes) {
  const machines = [...groupBy(nodes, (node) => machineOf(node.name))].map(([name, own]) => ({
    name,
    nodes: own,
    unhealthy: own.filter((node) => !["active", "maintenance"].includes(node.health)),
    serves: [...new Map(own.flatMap((node) => node.serves))].sort(),
  }));
  return [...machines.filter((each) => each.unhealthy.length), ...machines.filter((each) => !each.unhealthy.length)];
}

/** Metadata is chosen by the agent itself, and must not pass for a name. */
export const agentName = (info) => info.capabilities.join(", ") || info.name || "unnamed agent";
export const agentLink = (info) => [
  agentName(info),
  "function" in info.metadata && info.capabilities.length && functionHref(info.capabilities[0]),
];

/** The gateway's problems. One that several nodes report with the same text is listed once. */
function problemsOf({ health, agents }) {
  const plainAgents = new Map(agents.map(({ info }) => [`agent ${info.agent_id}`, info]));
  const found = new Map();
  for (const { kind, node_id: node, source, text: reported, advice, since_ms: since } of health.problems) {
    const agent = plainAgents.get(source);
    const mention = agent?.capabilities.length && new RegExp(`${source}( \\(.*?\\)(?= ))?`);
    const named = mention ? reported.replace(mention, () => agentName(agent)) : reported;
    // The page has a view of dead letters, so it does not repeat the advice to run a command.
    const text = advice && kind !== "dead_letters" ? `${named}\n${oneLine(advice)}` : named;
    const key = `${kind} ${text}`;
    if (!found.has(key)) found.set(key, { kind, nodes: new Set(), since: since || null, text });
    if (node) found.get(key).nodes.add(node);
  }
  return [...found.values()];
}

export const problemsOn = (mesh, name) => mesh.allProblems.filter((problem) => problem.nodes.has(name));

/** Texts name nodes and numbers, so one fault of a large mesh has many texts. Each node's page has its own. */
function merged(problems, isLarge) {
  if (problems.length <= MAX_PROBLEMS || !isLarge) return problems;
  return [...groupBy(problems, (problem) => problem.kind).values()].map(([first, ...others]) => ({
    ...first,
    nodes: new Set([first, ...others].flatMap((problem) => [...problem.nodes])),
    text: others.length ? `${first.text}\n${others.length} more of this kind: see the pages of their nodes.` : first.text,
  }));
}

/** Says which nodes a figure leaves out, or "" if it has all. `hasFigure` tells whether a node has reported it. */
export function gapsOf({ nodes }, hasFigure) {
  const names = nodes.filter((node) => !hasFigure(node)).map((node) => node.name);
  const more = names.length > MAX_NAMES ? ` and ${names.length - MAX_NAMES} more` : "";
  return names.length ? `Not included, for lack of an answer: ${names.slice(0, MAX_NAMES).join(", ")}${more}.` : "";
}

/** What to add to a list of agents. */
export const hiddenAgentsNote = (mesh) =>
  mesh.hides_functions ? "Functions that this token may not call are not shown." : "";

/** The sentences that explain the machines and nodes that users have not started, or cannot see. */
export function explanationsOf({ nodes, offline_machines: offline }) {
  const more = offline.length > MAX_NAMES ? ` and ${offline.length - MAX_NAMES} more` : "";
  return [
    offline.length &&
      `Offline: ${offline.slice(0, MAX_NAMES).join(", ")}${more}. Remove a retired machine with "zmesh forget".`,
    nodes.some(({ name }) => name.endsWith("/store")) &&
      "A node MACHINE/store runs that machine's replica of the Raft store, and no agents.",
  ];
}

/** The warning about a partition or a lost quorum; otherwise "". */
export function partitionWarning({ node_id, status: { missing, has_majority: hasMajority } }) {
  if (!missing.length)
    return hasMajority === false
      ? "The Raft store has no quorum, so jobs, strong keys, locks and elections are unavailable: a majority of its voters is unreachable."
      : "";
  const since = clock(Math.min(...missing.map((each) => each.since_ms)));
  const names = missing
    .slice(0, MAX_NAMES)
    .map((each) => each.node_id)
    .join(", ");
  const more = missing.length > MAX_NAMES ? ` and ${missing.length - MAX_NAMES} more` : "";
  const strong = {
    true: " The Raft store (jobs, strong keys and locks) is available on this side of the partition.",
    false: " The Raft store (jobs, strong keys and locks) is only available on the other side of the partition.",
  };
  return `Network partition since ${since}: ${node_id} cannot reach ${names}${more}.${strong[hasMajority] ?? ""}`;
}
