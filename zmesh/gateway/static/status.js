// The status in the header and in the tab's title: the gateway's verdict on the mesh, or that the gateway is lost.

import { $, set, write, writeOrHide } from "./elements.js";
import { STATE_NAMES, partitionWarning, sum } from "./mesh.js";
import { clock, plural } from "./tables.js";

const OWN_PHRASE = ["node_missing", "dead_letters"]; // the header names these kinds, and only counts the others

/** Show a snapshot. `isLost` says that it is stale, or that none has arrived, because the gateway is unreachable. */
export function showStatus(mesh, isLost, pageName) {
  const { state, summary, verdict, note, alarm } = isLost ? lostStatus(mesh) : liveStatus(mesh);
  if (mesh) write($("mesh"), mesh.mesh === "default" ? "zmesh" : `zmesh: ${mesh.mesh}`);
  $("status").hidden = false;
  $("main").classList.toggle("stale", isLost);
  set($("summary"), { "data-health": state });
  write($("summary"), summary);
  write($("observer"), note);
  writeOrHide($("alarm"), alarm);
  document.title = [pageName, "zmesh", verdict].filter(Boolean).join(" · ");
}

function lostStatus(mesh) {
  const verdict = `No connection to ${mesh?.node_id ?? "the gateway"}`;
  const age = mesh ? ` What you see is the mesh at ${clock(mesh.at_ms)}.` : "";
  return {
    state: "unhealthy",
    summary: verdict,
    verdict,
    note: "Retrying",
    alarm: `The node that serves this page has stopped, hangs or cannot be reached.${age}`,
  };
}

function liveStatus(mesh) {
  const { state } = mesh.health;
  const verdict = concernsOf(mesh).join(", ");
  const maintained = mesh.nodes.filter(({ info }) => info.status === "maintenance").length;
  const phrases = [state === "healthy" ? "all healthy" : verdict, maintained && `${maintained} in maintenance`];
  const polling = mesh.round_s > 1 ? `, which asks each node every ${mesh.round_s} s` : "";
  return {
    state,
    summary: `${plural(mesh.nodes.length, "node")}, ${agentCount(mesh)}: ${phrases.filter(Boolean).join(", ")}`,
    verdict,
    note: `As seen by ${mesh.node_id}${polling}`,
    alarm: partitionWarning(mesh),
  };
}

function agentCount(mesh) {
  // A snapshot of a large mesh lacks some agents, so only their total is known.
  const builtin = mesh.agents.length < mesh.agent_count ? 0 : mesh.agents.filter((agent) => agent.is_builtin).length;
  const count = plural(mesh.agent_count - builtin, mesh.hides_functions ? "visible agent" : "agent");
  return builtin ? `${count} and ${builtin} built-in` : count;
}

/** Why the mesh is not healthy, in a few words. */
function concernsOf({ health, nodes, problems, dead_letters: deadLetters }) {
  const ofKind = (concerns, kind) => concerns.filter((each) => each.kind === kind);
  const missing = new Set(ofKind(health.problems, "node_missing").map((each) => each.node_id));
  const down = ["inactive", "disconnected"].map((state) => {
    const count = nodes.filter(({ name, info }) => missing.has(name) && info.status === state).length;
    return count && `${count} ${STATE_NAMES[state]}`;
  });
  const others = problems.filter(({ kind }) => !OWN_PHRASE.includes(kind)).length;
  const unchecked = (kind) => sum(ofKind(health.unchecked, kind), (each) => each.count);
  return [
    ...down,
    deadLetters && plural(deadLetters, "dead letter"),
    others && plural(others, "problem"),
    unchecked("machine_offline") && `${plural(unchecked("machine_offline"), "machine")} offline`,
    unchecked("node_not_checked") && `${unchecked("node_not_checked")} not checked`,
    unchecked("jobs_not_checked") && "jobs not checked",
  ].filter(Boolean);
}
