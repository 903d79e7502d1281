// The overview: problems, totals, the busiest functions, and a map of the machines.

import { $, element, reconcile, set, write, writeFacts, writeLinks } from "./elements.js";
import { fillFunctions, summariesOf } from "./functions.js";
import { read } from "./gateway.js";
import { STATE_NAMES, compareNames, explanationsOf, gapsOf, machineOf, sum } from "./mesh.js";
import { fillProblems } from "./nodes.js";
import { href, nodeHref } from "./routes.js";
import { amount, known, milliseconds, plural, whole } from "./tables.js";

const MAX_FUNCTIONS = 6;
const MAX_NAMED_NODES = 12; // in a larger mesh, each node is a square
const MAX_CARDS = 40; // with more machines, each has only its name and its nodes
const MAX_MACHINES = 100; // with more, the map has only the first, beginning with the unhealthy ones
const MIN_RING_WIDTH = 720;
// By the number of machines, their grid areas. The middle stays free for the lines.
const RINGS = {
  2: ["1/1", "1/3"],
  3: ["1/2", "2/1", "2/3"],
  4: ["1/2", "2/1", "2/3", "3/2"],
  5: ["1/2", "2/1", "2/3", "3/1", "3/3"],
  6: ["1/2", "2/1", "2/3", "3/1", "3/3", "4/2"],
};
const SIGNS = { inactive: "?", disconnected: "×", maintenance: "–", troubled: "!" };

export const overview = {
  update(mesh) {
    const rates = mesh.nodes.map((node) => node.rates).filter(Boolean);
    const total = (name) => (rates.length ? amount(sum(rates, (each) => each[name])) : "–");
    const losses = mesh.nodes.map((node) => node.recent_losses).filter((count) => count !== null);
    fillProblems($("problems"), mesh.problems);
    writeFacts($("totals"), {
      "Sent per second": total("sent_by_agents"),
      "Received per second": total("handled"),
      "Messages in progress": total("waiting"),
      "Slowest node's p50": milliseconds(Math.max(0, ...rates.map((each) => each.request_ms))),
      "Lost in the last minute": losses.length ? whole.format(sum(losses)) : "–",
      "Dead letters": [[deadLetters(mesh), href(["dead-letters"])]],
    });
    const period = mesh.round_s > 1 ? `${mesh.round_s} seconds` : "second";
    const gaps = gapsOf(mesh, (node) => node.recent_losses !== null);
    write($("totals-note"), `Totals of the running nodes. Rates and latency are of the last ${period}. ${gaps}`);
    drawMap(mesh);
  },

  async load() {
    const active = summariesOf(await read("v1/function-history")).filter((each) => each.finished);
    active.sort((one, other) => other.errors - one.errors || other.finished - one.finished);
    $("busiest").hidden = !active.length;
    fillFunctions($("busiest").querySelector("table"), active.slice(0, MAX_FUNCTIONS), "");
  },
};

function deadLetters({ dead_letters: count, health }) {
  const isPartial = health.unchecked.some(({ kind }) => kind === "node_not_checked");
  return count || !isPartial ? whole.format(count) : "–";
}

function drawMap(mesh) {
  const ring = $("map").clientWidth >= MIN_RING_WIDTH ? RINGS[mesh.machines.length] : undefined;
  const first = mesh.machines.slice(0, MAX_MACHINES);
  const machines = ring ? mesh.machines.toSorted((one, other) => compareNames(one.name, other.name)) : first;
  const layout = ring ? "ring" : machines.length > MAX_CARDS ? "compact" : "grid";
  const areNamed = mesh.nodes.length <= MAX_NAMED_NODES;
  set($("machines"), { "data-layout": layout, "data-nodes": areNamed ? "named" : "squares" });
  reconcile(
    $("machines"),
    machines,
    (machine) => machine.name,
    machineCard,
    (card, machine) => {
      const [heading, nodes, serves] = card.children;
      card.style.gridArea = ring?.[machines.indexOf(machine)] ?? "";
      card.classList.toggle("unhealthy", machine.unhealthy.length > 0);
      write(heading.firstChild, machine.name);
      set(heading, { title: machine.name });
      const rate = (name) => amount(sum(machine.nodes, (node) => node.rates?.[name]));
      const hasRates = machine.nodes.some((node) => node.rates);
      write(heading.lastChild, hasRates ? `↑${rate("sent_by_agents")} ↓${rate("handled")}/s` : "");
      set(heading.lastChild, { title: "Messages sent and received per second" });
      reconcile(nodes, machine.nodes, (node) => node.name, nodeMark, drawNode);
      writeLinks(serves, areNamed ? [] : machine.serves, 3);
    },
  );
  const lines = ring ? linesOf(mesh) : [];
  drawLines(lines);
  const notes = [
    `${plural(mesh.nodes.length, "node")} on ${plural(mesh.machines.length, "machine")}.`,
    first.length < mesh.machines.length && `Showing ${first.length}, unhealthy ones first: search the others under Nodes.`,
    ...explanationsOf(mesh),
    !areNamed && "Each square is a node.",
    lines.some((line) => line.kind === "traffic") && "Lines show traffic.",
    lines.some((line) => line.kind === "relay") && "A dashed line leads to a relay.",
  ];
  write($("map-note"), notes.filter(Boolean).join(" "));
}

function machineCard({ name }) {
  const heading = element(
    "h3",
    {},
    element("a", { href: href(["nodes"], { machine: name }) }),
    element("span", { class: "note" }),
  );
  return element(
    "div",
    { class: "machine" },
    heading,
    element("div", { class: "nodes" }),
    element("p", { class: "note" }),
  );
}

function nodeMark({ name }) {
  return element(
    "a",
    { class: "node", href: nodeHref(name) },
    element("i"),
    element("span"),
    element("span", { class: "note" }),
  );
}

function drawNode(mark, { name, health, serves, rates }) {
  const [sign, label, functions] = mark.children;
  const summary = `${name}: ${STATE_NAMES[health]}`;
  set(mark, {
    "data-state": health,
    "aria-label": summary,
    title: `${summary}\n${known(rates?.sent_by_agents)} sent and ${known(rates?.handled)} received per second`,
  });
  write(sign, SIGNS[health]);
  write(label, name);
  write(functions, serves.map(([served]) => served).join(", "));
}

function linesOf({ nodes, traffic }) {
  const lines = new Map();
  const add = (kind, from, to, rate) => {
    const ends = [machineOf(from), machineOf(to)].sort();
    const key = [kind, ...ends].join("/");
    if (ends[0] !== ends[1]) lines.set(key, { key, kind, ends, rate: rate + (lines.get(key)?.rate ?? 0) });
  };
  for (const each of traffic) add("traffic", ...each);
  for (const { name, info } of nodes) for (const relay of info.relays) add("relay", name, relay, 0);
  return [...lines.values()];
}

function drawLines(lines) {
  const cards = new Map([...$("machines").children].map((card) => [card.dataset.key, card]));
  const origin = $("map").getBoundingClientRect();
  const centre = (card) => {
    const { x, y, width, height } = card.getBoundingClientRect();
    return `${x + width / 2 - origin.x} ${y + height / 2 - origin.y}`;
  };
  reconcile(
    $("map-lines"),
    lines.filter(({ ends }) => ends.every((name) => cards.has(name))),
    (line) => line.key,
    (line) => element("svg:path", { class: line.kind }),
    (path, { ends, rate }) =>
      set(path, {
        d: `M${ends.map((name) => centre(cards.get(name))).join("L")}`,
        "stroke-width": 1 + Math.log2(1 + rate) / 2,
      }),
  );
}
