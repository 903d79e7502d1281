// The live page. It asks the gateway that serves it, with the token of whoever looks.
//
// Names, messages and values may come from anybody in the mesh. They reach the document as text alone, through
// `textContent` and attributes, and the Content-Security-Policy allows no other scripts than the gateway's.

import { $, element, indented, set, write } from "./elements.js";
import { FunctionsTab } from "./functions.js";
import { JobsTab } from "./jobs.js";
import { amount, badge, button, bytes, clock, fill, known, milliseconds, moment, plural, tenths, text, whole } from "./tables.js";

const MINUTE = 60; // views: there is one each second
const POLL_MS = 3000; // between two looks at what is not part of a view
const RETRY_MS = 2000;
const SILENCE_MS = 6000; // without a view, after which people should know

function decoded(base64) {
  return new TextDecoder().decode(Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0)));
}

// -- the gateway ----------------------------------------------------------------------------------------------------

const KEY = "zmesh token";
let token = "";

/** Ask the gateway. Throws an error with its own words, and with all that it has said as `problem`. */
async function call(path, options = {}) {
  const used = token;
  const headers = { ...options.headers, Authorization: `Bearer ${used}` };
  const answer = await fetch(path, { ...options, headers, cache: "no-store" });
  if (answer.ok) return answer;
  const problem = await answer.json().catch(() => ({ text: `the gateway responded with status ${answer.status}` }));
  if (answer.status === 401 && used === token) signOut("This token is invalid, expired or revoked.");
  throw Object.assign(new Error(problem.text), { problem });
}

const read = async (path) => (await call(path)).json();

/** The server-sent events of an operation, as [name, JSON]. `EventSource` could not send the token. */
async function* events(path, options) {
  const reader = (await call(path, options)).body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const found = (text + value).split("\n\n");
    text = found.pop();
    for (const each of found) {
      const [, name, data] = /^event: (\w+)\ndata: (.*)$/s.exec(each) ?? [];
      if (name) yield [name, data];
    }
  }
}

const functions = new FunctionsTab({ call, events }, (job) => {
  jobs.choose(job);
  open("jobs");
});
const jobs = new JobsTab({ call, now: () => (view ? view.at_ms - heard : 0) + Date.now() }, () => showAddress());

/** The next token may not see what this one has seen. */
function forget() {
  functions.forget();
  jobs.forget();
}

// -- signing in -----------------------------------------------------------------------------------------------------

/** The token in a link, or in all that `zmesh token` prints. A field for one line joins the lines: its length ends it. */
const tokenIn = (text) => /zmt_[\w-]{32}/.exec(text)?.[0];

function signIn(text, isKept) {
  if (text !== token) forget();
  token = text;
  (isKept ? localStorage : sessionStorage).setItem(KEY, text);
  $("welcome").hidden = true;
  $("leave").hidden = false;
  follow();
  load();
}

function signOut(reason = "") {
  token = "";
  forget();
  sessionStorage.removeItem(KEY);
  localStorage.removeItem(KEY);
  $("main").hidden = $("leave").hidden = $("alarm").hidden = true;
  $("welcome").hidden = false;
  write($("summary"), "");
  write($("refusal"), reason);
  $("token").focus();
}

$("entry").addEventListener("submit", (event) => {
  event.preventDefault();
  write($("refusal"), "");
  const typed = $("token").value;
  signIn(tokenIn(typed) ?? typed.trim(), $("remember").checked);
  $("token").value = "";
});
$("leave").addEventListener("click", () => signOut());

// -- following the mesh ---------------------------------------------------------------------------------------------

let following = new AbortController();
let view = null; // the last one
let heard = 0; // when it came, by this machine's clock

async function follow() {
  following.abort();
  const { signal } = (following = new AbortController());
  heard = Date.now();
  while (token && !signal.aborted) {
    try {
      for await (const [name, data] of events("v1/live", { signal })) {
        if (name === "error") throw new Error(JSON.parse(data).text);
        if (name === "mesh") show(JSON.parse(data));
      }
    } catch (error) {
      if (signal.aborted || !token) return;
      alarm(`The node is not responding (${error.message}).${age()} Retrying.`);
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

// A page that nobody sees asks for nothing.
document.addEventListener("visibilitychange", () => {
  if (document.hidden) following.abort();
  else if (token) follow();
});

const age = () => (view ? ` This page shows the mesh at ${clock(view.at_ms)}.` : "");

setInterval(() => {
  const isSilent = token && !document.hidden && Date.now() - heard > SILENCE_MS;
  if (isSilent && $("alarm").hidden) alarm(`The node has stopped sending data.${age()}`);
}, RETRY_MS);

function alarm(text) {
  $("alarm").hidden = !text;
  write($("alarm"), text);
}

function show(next) {
  const isFirst = view === null;
  view = next;
  heard = Date.now();
  $("main").hidden = false;
  alarm(cut(next));
  remember(next);
  showSummary(next);
  showProblems(next);
  showTotals();
  if (isFirst || !next.nodes.some((node) => node.info.node_id === chosen)) chosen = next.node_id;
  drawMap(next);
  showDetail(next);
  showTables();
}

/** The tables of a view, if they can be seen: there may be a thousand agents. */
function showTables() {
  if (opened === "nodes") showNodes(view);
  if (opened === "agents" || opened === "ask") showAgents(view);
  if (opened === "trouble") showFailures(view);
  if (opened === "jobs") jobs.follow();
}

/** What to tell of a mesh that is cut in parts. */
function cut({ node_id, status: { missing, has_majority: hasMajority } }) {
  if (!missing.length)
    return hasMajority === false
      ? "The Raft store has no quorum, so jobs, strong keys, locks and elections are unavailable: a majority of its voters is unreachable."
      : "";
  const since = clock(Math.min(...missing.map((each) => each.since_ms)));
  const strong = {
    true: " The Raft store (jobs, strong keys and locks) is available on this side of the partition.",
    false: " The Raft store (jobs, strong keys and locks) is only available on the other side of the partition.",
  };
  return `Network partition since ${since}: ${node_id} cannot reach ${missing.map((each) => each.node_id).join(", ")}.${strong[hasMajority] ?? ""}`;
}

const history = new Map(); // by node: the messages handled each second, the last minute of them
const lost = []; // messages of the whole mesh

function remember({ nodes }) {
  for (const { info, rates } of nodes) {
    const past = history.get(info.node_id) ?? [];
    past.push(rates?.handled ?? 0);
    history.set(info.node_id, past.slice(-MINUTE));
  }
  for (const name of history.keys()) {
    if (!nodes.some(({ info }) => info.node_id === name)) history.delete(name);
  }
  lost.push(nodes.reduce((sum, { rates }) => sum + (rates?.lost ?? 0), 0));
  lost.splice(0, lost.length - MINUTE);
}

const WORDS = {
  active: "active",
  inactive: "not responding",
  disconnected: "disconnected",
  maintenance: "in maintenance",
  left: "left",
  troubled: "degraded",
};
const TROUBLE = ["inactive", "disconnected", "maintenance"];

/** A node that has said goodbye is no trouble. */
const stateOf = (info) => (info.has_left ? "left" : info.status);

/** Its state, or "troubled" for an active node that has problems or does not answer. */
function healthOf({ info, problems, is_unanswered: isUnanswered }) {
  return stateOf(info) === "active" && (isUnanswered || problems?.length) ? "troubled" : stateOf(info);
}

const UNANSWERED =
  "The node sends heartbeats, but does not respond: its event loop is blocked, or the network is dropping its messages.";

/** The problems of all nodes. One that several nodes have in the same words is listed once. */
function problemsOf({ node_id: gateway, nodes, agents, jobs_without_worker: jobs }) {
  const found = new Map();
  const add = (node, key, since, words) => {
    const problem = found.get(key) ?? { nodes: new Set(), since, words };
    problem.nodes.add(node);
    found.set(key, problem);
  };
  for (const { info, problems, is_unanswered: isUnanswered } of nodes) {
    const name = info.node_id;
    if (isUnanswered && info.status !== "inactive") add(name, "unanswered", null, UNANSWERED);
    for (const { kind, source, reason, at_ms: since } of problems ?? []) {
      const isIt = (agent) => agent.info.node_id === name && source === `agent ${agent.info.agent_id}`;
      const [last] = (kind === "agent_failing" && agents.find(isIt)?.errors) || [];
      const words = source === name || reason.includes(source) ? reason : `${source}: ${reason}`;
      add(name, `${kind} ${words}`, since, last ? `${words}\n${oneLine(last[1])}` : words);
    }
  }
  for (const { kind, reason } of jobs ?? []) if (!found.has(`${kind} ${reason}`)) add(gateway, `${kind} ${reason}`, null, reason);
  return [...found.values()];
}

const oneLine = (words) => words.replaceAll(/\s+/g, " ");

function showProblems(mesh) {
  const problems = problemsOf(mesh);
  $("problems").hidden = !problems.length;
  fill(
    $("problems").querySelector("table"),
    problems.slice(0, MOST_LISTED),
    (each) => problems.indexOf(each), // its words change while it lasts
    [text((each) => [...each.nodes].join(", ")), text((each) => known(each.since, moment)), text((each) => each.words)],
    "",
  );
}

/** "All well" is said only if every node was asked, has answered, and has no problem, and no job lacks a worker. */
function showSummary(seen) {
  const { mesh, node_id, nodes, agents, agent_count, status } = seen;
  const there = nodes.filter(({ info }) => stateOf(info) !== "left");
  const active = new Map(there.filter(({ info }) => info.status === "active").map((node) => [node.info.node_id, node]));
  const problems = problemsOf(seen).length;
  const unwell = agents.filter(({ info }) => info.status === "inactive" && active.has(info.node_id)).length;
  const unchecked = [...active.values()].filter((node) => !node.problems && !node.is_unanswered).length;
  const counts = [
    ...TROUBLE.map((state) => [there.filter(({ info }) => stateOf(info) === state).length, WORDS[state]]),
    [problems, problems === 1 ? "problem" : "problems"],
    [unwell, `${unwell === 1 ? "agent fails its" : "agents fail their"} health check`],
    [unchecked, "not checked"],
  ]
    .filter(([count]) => count)
    .map(([count, word]) => `${count} ${word}`);
  if (status.has_majority === false) counts.push("Raft store unavailable");
  else if (!seen.jobs_without_worker) counts.push("jobs not checked");
  write($("mesh"), mesh === "default" ? "zmesh" : `zmesh: ${mesh}`);
  const standing = counts.length ? counts.join(", ") : "all healthy";
  write(
    $("summary"),
    `${plural(there.length, "node")}, ${plural(agent_count, "agent")}: ${standing}. As seen by ${node_id}.`,
  );
  document.title = counts.length ? `zmesh: ${standing}` : "zmesh";
}

function showTotals() {
  const rates = view.nodes.map((node) => node.rates).filter(Boolean);
  const sum = (name) => rates.reduce((total, each) => total + each[name], 0);
  write($("total-handled"), rates.length ? amount(sum("handled")) : "–");
  write($("total-waiting"), rates.length ? amount(sum("waiting")) : "–");
  write($("total-answer"), milliseconds(Math.max(0, ...rates.map((each) => each.request_ms))));
  write($("total-lost"), amount(Math.round(lost.reduce((total, each) => total + each, 0))));
}

// -- the map --------------------------------------------------------------------------------------------------------

const MOST_DRAWN = 100; // nodes
const MOST_FLOWS = 20; // moving lines
const SIGNS = { inactive: "?", disconnected: "×", maintenance: "–", left: "", troubled: "!" };
let chosen = "";
const drawn = { nodes: new Map(), ways: new Map(), relays: new Map() };

const layers = ["ways", "relays", "nodes"].map((name) => element("svg:g", { id: `map-${name}` }));
$("map").append(...layers);

/** Few nodes stand on an ellipse, many in rows; those of a zone side by side. */
function places(nodes, width, height) {
  const count = nodes.length;
  if (count <= (width < 500 ? 8 : 12)) {
    const [radiusX, radiusY] = count > 1 ? [width / 2 - 58, height / 2 - 56] : [0, 0];
    return nodes.map((_, number) => {
      const angle = (2 * Math.PI * number) / count - Math.PI / 2;
      const [x, y] = [width / 2 + Math.cos(angle) * radiusX, height / 2 - 8 + Math.sin(angle) * radiusY];
      return { x, y, radius: 22, room: 120, inRows: false };
    });
  }
  const columns = Math.ceil(Math.sqrt((count * width) / height));
  const [across, down] = [width / columns, height / Math.ceil(count / columns)];
  const radius = Math.min(16, across / 4, down / 4.5);
  return nodes.map((_, number) => {
    const [x, y] = [across * (0.5 + (number % columns)), down * (0.4 + Math.floor(number / columns))];
    return { x, y, radius, room: across, inRows: true };
  });
}

const cutOff = (name, room) => (name.length * 8 > room ? `${name.slice(0, Math.floor(room / 8) - 1)}…` : name);

function mostInteresting(nodes) {
  if (nodes.length <= MOST_DRAWN) return nodes;
  const weight = (node) => (["active", "left"].includes(healthOf(node)) ? (node.rates?.handled ?? -1) : Infinity);
  return nodes.toSorted((one, other) => weight(other) - weight(one)).slice(0, MOST_DRAWN);
}

function drawMap({ nodes, agents, traffic }) {
  const { clientWidth: width, clientHeight: height } = $("map");
  if (!width) return;
  set($("map"), { viewBox: `0 0 ${width} ${height}` });
  const order = ({ info }) => `${info.zone}\n${info.node_id}`;
  const shown = mostInteresting(nodes).toSorted((one, other) => order(one).localeCompare(order(other)));
  const found = places(shown, width, height);
  const at = new Map(shown.map(({ info }, number) => [info.node_id, found[number]]));
  keep(
    drawn.nodes,
    layers[2],
    shown,
    ({ info }) => info.node_id,
    newNode,
    (group, node) =>
      drawNode(
        group,
        node,
        at.get(node.info.node_id),
        agents.filter((agent) => agent.info.node_id === node.info.node_id),
      ),
  );
  drawWays(traffic, at, { x: width / 2, y: height / 2 });
  drawRelays(shown, at);
  const left = nodes.length - shown.length;
  const notes = [
    left && `${plural(left, "more node")} in the list below.`,
    drawn.relays.size && "A dashed line connects a node that is not directly reachable to its relay.",
  ];
  write($("map-note"), notes.filter(Boolean).join(" "));
}

function drawRelays(nodes, at) {
  const lines = nodes
    .filter(({ info }) => info.status !== "disconnected")
    .flatMap(({ info }) => info.relays.map((relay) => [info.node_id, relay]))
    .filter(([guest, relay]) => at.has(relay) && (!at.get(guest).inRows || guest === chosen || relay === chosen));
  keep(
    drawn.relays,
    layers[1],
    lines,
    (line) => line.join("\n"),
    () => element("svg:path", { class: "relay" }),
    (path, line) => set(path, { d: `M${line.map((name) => `${at.get(name).x} ${at.get(name).y}`).join("L")}` }),
  );
}

/** Make what is new, update what is there, and remove what is gone. */
function keep(known, layer, items, keyOf, make, update) {
  const keys = new Set(items.map(keyOf));
  for (const [key, group] of known) {
    if (!keys.has(key)) {
      group.remove();
      known.delete(key);
    }
  }
  for (const item of items) {
    const key = keyOf(item);
    if (!known.has(key)) {
      known.set(key, make(item));
      layer.append(known.get(key));
    }
    update(known.get(key), item);
  }
}

function newNode({ info }) {
  const parts = [
    ["circle", "halo"],
    ["g", "agents"],
    ["circle", "ring"],
    ["text", "sign"],
    ["text", "name"],
    ["text", "rate"],
  ];
  const group = element(
    "svg:g",
    { class: "node", role: "button", tabindex: 0 },
    ...parts.map(([name, of]) => element(`svg:${name}`, { class: of, "aria-hidden": of !== "name" })),
    element("svg:title", {}, info.node_id),
  );
  const choose = () => choosing(info.node_id);
  group.addEventListener("click", choose);
  group.addEventListener("keydown", (event) => {
    if (event.key === "Enter" || event.key === " ") {
      event.preventDefault();
      choose();
    }
  });
  return group;
}

function drawNode(group, node, { x, y, radius, room, inRows }, agents) {
  const { info, rates } = node;
  const [halo, satellites, ring, sign, name, rate] = group.children;
  const state = healthOf(node);
  const pace = rates ? `, ${amount(rates.handled)} messages per second, ${amount(rates.waiting)} queued` : "";
  set(group, {
    transform: `translate(${x} ${y})`,
    "data-state": state,
    "aria-pressed": info.node_id === chosen,
    "aria-label": `${info.node_id}: ${WORDS[state]}, ${plural(agents.length, "agent")}${pace}`,
  });
  set(halo, { r: radius + 14 });
  set(ring, { r: radius });
  write(sign, radius > 9 ? (SIGNS[state] ?? agents.length) : "");
  write(name, room > 75 ? cutOff(info.node_id, room) : "");
  write(rate, rates && !inRows ? `${amount(rates.handled)}/s` : "");
  set(name, { y: radius + (inRows ? 16 : 26) });
  set(rate, { y: radius + 42 });
  const dots = agents.slice(0, 12).map((agent, number) => {
    const turn = (number - (Math.min(agents.length, 12) - 1) / 2) * 0.42 - Math.PI / 2;
    const place = { cx: Math.cos(turn) * (radius + 8), cy: Math.sin(turn) * (radius + 8), r: 3.2 };
    const look = agent.is_failing ? "agent failing" : agent.waiting ? "agent busy" : "agent";
    return element("svg:circle", { class: look, ...place });
  });
  satellites.replaceChildren(...(inRows ? [] : dots));
}

function drawWays(traffic, at, centre) {
  const ways = new Map();
  for (const [from, to, rate] of traffic) {
    if (!at.has(from) || !at.has(to)) continue;
    const [one, other] = [from, to].sort();
    const way = ways.get(`${one}\n${other}`) ?? { one, other, there: 0, back: 0 };
    way[from === one ? "there" : "back"] += rate;
    ways.set(`${one}\n${other}`, way);
  }
  const inRows = [...at.values()].some((place) => place.inRows); // there, the ways of all nodes would hide each other
  const busiest = [...ways.values()]
    .filter((way) => !inRows || way.one === chosen || way.other === chosen)
    .sort((a, b) => b.there + b.back - a.there - a.back);
  const flowing = new Set(busiest.slice(0, MOST_FLOWS).filter((way) => way.there + way.back >= 8));
  keep(
    drawn.ways,
    layers[0],
    busiest,
    ({ one, other }) => `${one}\n${other}`,
    () => element("svg:g", {}, element("svg:path"), element("svg:path")),
    (group, way) => {
      const [from, to] = [at.get(way.one), at.get(way.other)];
      const bend = (axis) => (from[axis] + to[axis]) / 2 + (centre[axis] - (from[axis] + to[axis]) / 2) * 0.35;
      const d = `M${from.x} ${from.y}Q${bend("x")} ${bend("y")} ${to.x} ${to.y}`;
      const isNear = way.one === chosen || way.other === chosen;
      const [line, flow] = group.children;
      set(line, {
        d,
        class: isNear ? "way" : "way far",
        "stroke-width": 1 + Math.log2(1 + way.there + way.back) / 1.6,
      });
      set(flow, { d, class: isNear && flowing.has(way) ? `flow${way.back > way.there ? " back" : ""}` : "still" });
    },
  );
}

function choosing(name) {
  chosen = name;
  drawMap(view);
  showDetail(view);
}

new ResizeObserver(() => view && drawMap(view)).observe($("map"));

const CONNECTIONS = { unix: "by Unix socket", tls: "by TLS", tcp: "by TCP" };

/** The way of the node that serves this page, or else that of the nodes that cannot dial this one. */
const reachOf = ({ relay, relays }) => (relays.length ? `through ${relay || relays.join(" or ")}` : "directly");

function showDetail({ nodes, agents, traffic }) {
  const node = nodes.find(({ info }) => info.node_id === chosen);
  if (!node) return;
  const { info, rates } = node;
  const sum = (side) => traffic.filter((way) => way[side] === chosen).reduce((total, way) => total + way[2], 0);
  const names = agents.filter((agent) => agent.info.node_id === chosen).map((agent) => nameOf(agent.info));
  const guests = nodes
    .filter(({ info }) => info.status !== "disconnected" && info.relays.includes(chosen))
    .map(({ info }) => info.node_id);
  const some = (all) =>
    all.length > 6 ? `${all.slice(0, 6).join(", ")} and ${all.length - 6} more` : all.join(", ") || "none";
  const facts = {
    State: WORDS[healthOf(node)],
    Agents: some(names),
    Address: info.is_self
      ? "serves this page"
      : [info.address && `${info.address}:${info.port}`, CONNECTIONS[info.connection]].filter(Boolean).join(", ") ||
        "unknown",
    Reached: reachOf(info),
    "Relays for": some(guests),
    Zone: info.zone || "–",
    Started: moment(info.incarnation),
    "Sent": `${amount(sum(0))}/s`,
    "Received": `${amount(sum(1))}/s`,
    Requests: known(rates?.request_ms, (value) => (value ? `p50 ${milliseconds(value)}` : "–")),
    "Event-loop lag": known(rates?.delay_ms, milliseconds),
    Failures: known(rates?.failed, (value) => `${amount(value)}/s`),
    Key: info.fingerprint,
  };
  const section = $("detail");
  if (!section.firstChild) section.append(element("h2", { id: "detail-title" }), element("dl"));
  write(section.firstChild, info.node_id);
  const list = section.lastChild;
  Object.entries(facts).forEach(([term, fact], number) => {
    if (!list.children[2 * number]) list.append(element("dt"), element("dd"));
    write(list.children[2 * number], term);
    write(list.children[2 * number + 1], fact);
  });
}

// -- tables ---------------------------------------------------------------------------------------------------------

/** What people call an agent. Its metadata is its own word, and must not pass for a capability or another's id. */
const nameOf = (info) => info.capabilities[0] ?? `agent ${info.agent_id}`;

function spark(cell, { info }) {
  if (!cell.firstChild)
    cell.append(
      element(
        "svg:svg",
        { class: "spark", viewBox: "0 0 60 16", preserveAspectRatio: "none", "aria-hidden": true },
        element("svg:path"),
      ),
    );
  const past = history.get(info.node_id);
  const top = Math.max(...past, 1);
  const points = past.map((value, number) => `${60 - past.length + number} ${15 - (14 * value) / top}`);
  set(cell.firstChild.firstChild, { d: `M${points.join("L")}` });
}

function showNodes({ nodes }) {
  fill($("nodes").querySelector("table"), nodes, ({ info }) => info.node_id, NODE_COLUMNS, "");
}

const NODE_COLUMNS = [
  button(
    ({ info }) => info.node_id,
    ({ info }) => `Show ${info.node_id} above`,
    ({ info }) => choosing(info.node_id),
    "name",
  ),
  badge((node) => [healthOf(node), WORDS[healthOf(node)]]),
  text(({ info }) => info.zone || "–"),
  text(({ info }) => reachOf(info)),
  text(({ rates }) => known(rates?.handled)),
  spark,
  text(({ rates }) => known(rates?.waiting)),
  text(({ rates }) => known(rates?.unacknowledged)),
  text(({ rates }) => known(rates?.bytes_received, bytes)),
  text(({ rates }) => known(rates?.bytes_sent, bytes)),
  text(({ rates }) => known(rates?.delay_ms, milliseconds)),
];

const AGENT_COLUMNS = [
  text(({ info }) => info.capabilities.join(", ") || "–"),
  text(({ info }) => info.agent_id),
  text(({ info }) => info.node_id),
  badge(({ info, breaker, is_failing: isFailing }) => {
    if (isFailing) return ["troubled", "failing"];
    return breaker === "closed" ? [info.status, WORDS[info.status]] : ["inactive", "circuit open"];
  }),
  text(({ handled }) => known(handled)),
  text(({ waiting }) => known(waiting)),
  text(({ failures }) => known(failures)),
  text(({ info }) =>
    Object.entries(info.metadata)
      .map(([name, value]) => `${name}: ${value}`)
      .join(", "),
  ),
  button(
    () => "Request",
    ({ info }) => `Request to agent ${info.agent_id}`,
    ({ info }) => {
      $("to").value = info.agent_id;
      open("ask");
      $("payload").focus();
    },
  ),
];

const MOST_LISTED = 200; // agents: more rows would keep the browser busy

function showAgents({ agents, agent_count }) {
  const wanted = $("agent-filter").value.toLowerCase();
  const found = agents.filter(({ info }) =>
    [...info.capabilities, info.agent_id, info.node_id].some((name) => String(name).toLowerCase().includes(wanted)),
  );
  fill(
    $("agents").querySelector("table"),
    found.slice(0, MOST_LISTED),
    ({ info }) => `${info.agent_id} ${info.node_id}`,
    AGENT_COLUMNS,
    wanted ? "No agent matches." : "There are no agents yet.",
  );
  write(
    $("agent-note"),
    found.length > MOST_LISTED
      ? `Showing ${MOST_LISTED} of ${plural(wanted ? found.length : agent_count, "agent")}: filter to find others.`
      : "",
  );
  const names = [...new Set(agents.flatMap(({ info }) => info.capabilities))].sort();
  const offered = $("destinations");
  if (
    offered.childElementCount !== names.length ||
    names.some((name, number) => offered.children[number].value !== name)
  ) {
    offered.replaceChildren(...names.map((name) => element("option", { value: name })));
  }
}

function showFailures({ agents }) {
  const lastAt = (agent) => agent.errors[0]?.[0] ?? 0;
  const failing = agents.filter((agent) => agent.failures).sort((one, other) => lastAt(other) - lastAt(one));
  fill(
    $("failures"),
    failing.slice(0, MOST_LISTED),
    ({ info }) => `${info.agent_id} ${info.node_id}`,
    [
      text(({ info }) => `${nameOf(info)} on ${info.node_id}`),
      text(({ failures }) => amount(failures)),
      text(({ failed }) => known(failed, (rate) => `${amount(rate)}/s`)),
      text(({ errors }) => errors.map(([at, words]) => `${moment(at)}: ${oneLine(words)}`).join("\n") || "–"),
    ],
    "No agent reports a failure.",
  );
}

$("agent-filter").addEventListener("input", () => view && showAgents(view));

// -- asking ---------------------------------------------------------------------------------------------------------

async function post(operation, show) {
  const buttons = $("question").querySelectorAll("button");
  const began = performance.now();
  buttons.forEach((each) => (each.disabled = true));
  $("answer").replaceChildren(element("p", { class: "note" }, "Waiting for the reply …"));
  try {
    const answer = await call(`v1/${operation}/${encodeURIComponent($("to").value.trim())}`, {
      method: "POST",
      body: $("payload").value,
    });
    $("answer").replaceChildren(...(await show(answer, Math.max(1, performance.now() - began))));
  } catch (error) {
    $("answer").replaceChildren(element("p", { class: "bad" }, error.message));
  } finally {
    buttons.forEach((each) => (each.disabled = false));
  }
}

async function showAnswer(answer, took) {
  const head = element(
    "p",
    { class: "note" },
    `Agent ${answer.headers.get("Zmesh-Agent")} replied in ${milliseconds(took)}.`,
  );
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

// -- what is looked up only while its tab is open ---------------------------------------------------------------------

const value = (each) =>
  each.encoding === "base64"
    ? `${plural(atob(each.payload).length, "byte")} of binary data`
    : (each.payload ?? JSON.stringify(each.value));

async function loadState() {
  const found = await read(
    `v1/state?${new URLSearchParams({ prefix: $("prefix").value, strong: $("strong").checked })}`,
  );
  fill(
    $("state").querySelector("table"),
    found,
    (each) => `${each.key} ${each.kind}`,
    [
      (cell, each) => (each.encoding === "utf-8" ? editable : text((one) => one.key))(cell, each),
      text((each) => each.kind),
      text(value),
    ],
    "There are no such keys.",
  );
}

const editable = button(
  (each) => each.key,
  (each) => `Change ${each.key}`,
  (each) => {
    $("key").value = each.key;
    $("value").value = each.payload;
    $("value").focus();
  },
  "name",
);

$("writing").addEventListener("submit", async (event) => {
  event.preventDefault();
  const problem = $("state").querySelector(".problem");
  const path = `v1/state/${encodeURIComponent($("key").value)}?strong=${$("strong").checked}`;
  try {
    await call(path, { method: "PUT", body: $("value").value });
    $("writing").reset();
    await load();
  } catch (error) {
    write(problem, error.message);
  }
});

async function loadLeaders() {
  const { strong, holders } = await read("v1/leaders");
  const leads = strong?.leader
    ? `${strong.leader} is the leader (term ${strong.term}). The store holds ${plural(strong.keys, "key")}.`
    : "There is no Raft leader: jobs, strong keys, locks and elections are unavailable until a majority of the voters is reachable.";
  const none = strong
    ? "The Raft store is created when a job, strong key, lock or election is first used."
    : "This mesh uses an external etcd cluster instead of the Raft store.";
  write($("strong-store"), strong?.voters.length ? leads : none);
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

async function loadTrouble() {
  const [losses, incidents] = await Promise.all([read("v1/losses"), read("v1/incidents")]);
  const party = (node, agent) => (agent === null ? (node ?? "?") : `agent ${agent} on ${node ?? "?"}`);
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
    "No message was lost.",
  );
  fill(
    $("incidents"),
    incidents,
    (each) => `${each.kind} ${each.source}`,
    [text((each) => each.kind.replaceAll("_", " ")), text((each) => each.source), text((each) => each.reason)],
    "No incidents.",
  );
}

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

const loads = {
  functions: () => functions.load(),
  jobs: () => jobs.load(),
  state: loadState,
  leaders: loadLeaders,
  trouble: loadTrouble,
  audit: loadAudit,
};

async function load() {
  if (!token || document.hidden || !loads[opened]) return;
  const problem = $(opened).querySelector(".problem");
  try {
    await loads[opened]();
    write(problem, "");
  } catch (error) {
    write(problem, error.message);
  }
}

setInterval(load, POLL_MS);
$("prefix").addEventListener("input", load);
$("strong").addEventListener("change", load);

// -- tabs -----------------------------------------------------------------------------------------------------------

const tabs = [...$("tabs").children];
const names = tabs.map((tab) => tab.getAttribute("aria-controls"));
let opened = "nodes";

function open(name) {
  opened = name;
  tabs.forEach((tab, number) => {
    const isOpen = names[number] === name;
    set(tab, { "aria-selected": isOpen, tabindex: isOpen ? 0 : -1 });
    $(names[number]).hidden = !isOpen;
  });
  showAddress();
  if (view) showTables();
  load();
}

/** With the slash it names no element, which would take the focus. The address of a job can be sent to others. */
function showAddress() {
  window.history.replaceState(null, "", `#/${opened === "jobs" ? jobs.path : opened}`);
}

$("tabs").addEventListener(
  "click",
  (event) => tabs.includes(event.target) && open(event.target.getAttribute("aria-controls")),
);
$("tabs").addEventListener("keydown", (event) => {
  const at = names.indexOf(opened);
  const next = { ArrowRight: at + 1, ArrowLeft: at - 1, Home: 0, End: names.length - 1 }[event.key];
  if (next === undefined) return;
  event.preventDefault();
  const number = (next + names.length) % names.length;
  open(names[number]);
  tabs[number].focus();
});

// -- the beginning --------------------------------------------------------------------------------------------------

/** Do what the address says behind its `#`. A link may have a token: it stays in the browser, and leaves the address. */
function followLink() {
  const { hash } = window.location;
  const given = tokenIn(hash);
  const [asked, ...job] = hash.slice(2).split("/"); // behind "#/"
  if (given) signIn(given, given === localStorage.getItem(KEY));
  if (asked === "jobs") jobs.chooseByPath(job);
  open(names.includes(asked) ? asked : opened);
  return Boolean(given);
}

window.addEventListener("hashchange", followLink); // a link to a page that is open does not load it anew
if (!followLink()) {
  const stored = sessionStorage.getItem(KEY) ?? localStorage.getItem(KEY);
  if (stored) signIn(stored, stored === localStorage.getItem(KEY));
  else signOut();
}
