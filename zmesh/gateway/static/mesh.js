// What the views derive from a snapshot of `GET /v1/live`: machines, health, names and problems.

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
  const all = snapshot.nodes.map((node) => {
    const name = node.info.node_id;
    const own = agents.get(name) ?? [];
    const serves = new Map(own.flatMap(({ info }) => info.capabilities.map((capability) => [capability, undefined])));
    for (const each of functions.get(name) ?? []) serves.set(each.name, functionHref(each.name));
    return { ...node, name, health: healthOf(node), agents: own, serves: [...serves].sort() };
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
  };
}

function healthOf({ info, problems, is_unanswered: isUnanswered }) {
  if (info.has_left) return "left";
  return info.status === "active" && (isUnanswered || problems?.length) ? "troubled" : info.status;
}

/** A crashed process is shown for a minute. A partition, or a permanent machine that is down, is shown while it lasts. */
function departureRule({ nodes, status, at_ms: now }) {
  const running = new Set(
    nodes.filter(({ info }) => info.status !== "disconnected").map(({ info }) => machineOf(info.node_id)),
  );
  const unreachable = new Set(status.missing.map((each) => each.node_id));
  return ({ name, info }) => {
    if (info.has_left) return true;
    if (info.status !== "disconnected" || unreachable.has(name) || now - info.last_heartbeat < CRASH_SHOWN_MS)
      return false;
    return info.is_ephemeral || running.has(machineOf(name));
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

const UNANSWERED =
  "The node sends heartbeats, but does not respond: its event loop is blocked, or the network is dropping its messages.";

/** A problem that several nodes report with the same text is listed once. */
function problemsOf({ node_id: gateway, nodes, jobs_without_worker: jobs }) {
  const found = new Map();
  const add = (node, key, since, text) => {
    if (!found.has(key)) found.set(key, { kind: key.split(" ")[0], nodes: new Set(), since, text });
    found.get(key).nodes.add(node);
  };
  for (const { name, info, agents, problems, is_unanswered: isUnanswered } of nodes) {
    const isExplained = problems?.some(({ kind }) => ["overloaded", "no_more_files"].includes(kind));
    if (isUnanswered && !isExplained && info.status !== "inactive") add(name, "unanswered", null, UNANSWERED);
    for (const { kind, source, reason, at_ms: since } of problems ?? []) {
      const agent = agents.find((each) => source === (each.info.name || `agent ${each.info.agent_id}`));
      let text = source === name || reason.includes(source) ? reason : `${source}: ${reason}`;
      if (agent?.info.capabilities.length && !agent.info.name)
        text = text.replace(new RegExp(`${source}( \\(.*?\\)(?= ))?`), () => agentName(agent.info));
      const error = kind === "agent_failing" && agent?.errors[0];
      add(name, `${kind} ${text}`, since || null, error ? `${text}\n${oneLine(error[1])}` : text);
    }
  }
  for (const { kind, reason } of jobs ?? [])
    if (!found.has(`${kind} ${reason}`)) add(gateway, `${kind} ${reason}`, null, reason);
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

/** Empty only if every node has responded without a problem, no machine is off, and no job lacks a worker. */
export function concernsOf({ nodes, problems, status, jobs_without_worker: jobs, offline_machines: offline }) {
  const inState = (state) => nodes.filter(({ info }) => info.status === state);
  const unwell = inState("active")
    .flatMap((node) => node.agents)
    .filter(({ info }) => info.status === "inactive").length;
  const unchecked = inState("active").filter((node) => !node.problems && !node.is_unanswered).length;
  return [
    ...["inactive", "disconnected", "maintenance"].map(
      (state) => inState(state).length && `${inState(state).length} ${STATE_NAMES[state]}`,
    ),
    offline.length && `${plural(offline.length, "machine")} offline`,
    problems.length && plural(problems.length, "problem"),
    unwell && `${unwell} ${unwell === 1 ? "agent fails its" : "agents fail their"} health check`,
    unchecked && `${unchecked} not checked`,
    status.has_majority === false ? "Raft store unavailable" : !jobs && "jobs not checked",
  ].filter(Boolean);
}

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
