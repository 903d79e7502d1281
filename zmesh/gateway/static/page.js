// The dashboard: signing in, following the mesh, and showing the view that the address names.
//
// Names, messages and values may come from anybody in the mesh. They reach the document only as text, through
// `textContent` and attributes, and the Content-Security-Policy allows no other scripts than the gateway's.

import { deadLetterList } from "./dead-letters.js";
import { $, parsed, set, write, writeOrHide } from "./elements.js";
import { functionList, functionPage } from "./functions.js";
import { abortReads, currentToken, events, isRefusal, setClock, useToken } from "./gateway.js";
import { JobPage } from "./job.js";
import { jobList, scheduleList } from "./jobs.js";
import { meshOf } from "./mesh.js";
import { agentList, nodeList, nodePage } from "./nodes.js";
import { auditLog, incidentList, leaderList, requestForm } from "./operations.js";
import { overview } from "./overview.js";
import { currentRoute, href, tokenIn, withFilters } from "./routes.js";
import {
  forgetAllTokens,
  forgetInvalidToken,
  forgetOwnToken,
  hasSignedOutElsewhere,
  storeToken,
  storedToken,
  takeNotice,
} from "./session.js";
import { stateList } from "./state.js";
import { showStatus } from "./status.js";
import { TopicPage, topicList } from "./topics.js";

const POLL_MS = 3000;
const REST_FACTOR = 4; // a view may ask every node of a large mesh, so it then rests this many times as long as it loaded
const TYPING_MS = 150; // after a change of a filter, until the view is loaded
const RETRY_MS = 2000;
const SILENCE_MS = 6000; // without a snapshot, after which the page warns
const RECONNECT_MS = 30_000; // a connection to a machine that has lost power never ends by itself

// By the id of its section. A view may have `update(mesh, route)`, which gets each snapshot, `load(route, mesh)`, which
// is polled, and `reset()`, which is called when the user leaves it.
const VIEWS = {
  overview,
  functions: functionList,
  function: functionPage,
  jobs: jobList,
  job: new JobPage(),
  schedules: scheduleList,
  topics: topicList,
  topic: new TopicPage(),
  nodes: nodeList,
  node: nodePage,
  agents: agentList,
  request: requestForm,
  state: stateList,
  leaders: leaderList,
  incidents: incidentList,
  "dead-letters": deadLetterList,
  audit: auditLog,
};
const FORMER_NAMES = new Map([
  ["ask", "request"],
  ["trouble", "incidents"],
]);
const menu = [...$("menu").querySelectorAll("a")];

let route = { parts: ["overview"], filters: {} };
let mesh = null; // the last snapshot
let isLost = false; // whether the gateway has failed to send the next one

for (const table of document.querySelectorAll("table[data-columns]"))
  table.append($(table.dataset.columns).content.cloneNode(true));

// -- views ----------------------------------------------------------------------------------------------------------

function viewId() {
  const [name, ...rest] = route.parts;
  if (name === "jobs" && rest.length > 1) return "job";
  if (name === "functions" && rest.length) return "function";
  if (name === "topics" && rest.length) return "topic";
  return name === "nodes" && rest.length ? "node" : name;
}

/** Remove the view's data, which must not appear under another address. */
function clearView() {
  const section = $(viewId());
  VIEWS[viewId()].reset?.();
  for (const part of section.querySelectorAll("tbody, [data-filled]")) part.replaceChildren();
  for (const part of section.querySelectorAll("[data-optional]")) part.hidden = true;
  writeOrHide($("view-error"), "");
}

/** Show what the address names. A token in it signs the user in, and is removed from the address. */
function navigate() {
  const token = tokenIn(location.hash);
  const next = currentRoute();
  next.parts[0] = FORMER_NAMES.get(next.parts[0]) ?? next.parts[0];
  const isKnown = menu.some((link) => link.hash === `#/${next.parts[0]}`);
  const isOtherPage = isKnown && href(next.parts) !== href(route.parts);
  if (isOtherPage) clearView();
  if (isKnown) route = next;
  history.replaceState(null, "", href(route.parts, route.filters));
  if (token) signIn(token);

  for (const id of Object.keys(VIEWS)) $(id).hidden = id !== viewId();
  for (const link of menu) set(link, { "aria-current": link.hash === `#/${route.parts[0]}` && "page" });
  for (const input of $(viewId()).querySelectorAll("[data-filter]")) {
    const value = route.filters[input.dataset.filter] ?? "";
    if (input.type === "checkbox") input.checked = Boolean(value);
    else input.value = value;
  }
  updateView();
  restartPolling();
  if (isOtherPage) {
    revealMenuEntry();
    window.scrollTo(0, 0);
    $(viewId()).querySelector("h1").focus({ preventScroll: true });
  }
}

const currentMenuEntry = () => $("menu").querySelector('[aria-current="page"]');

/** On a phone, the menu scrolls sideways. */
function revealMenuEntry() {
  $("menu").scrollLeft = currentMenuEntry().offsetLeft - $("menu").clientWidth / 3;
}

function updateStatus() {
  showStatus(mesh, isLost, route.parts.slice(1).join("/") || currentMenuEntry().textContent);
}

function updateView() {
  if (!mesh) return;
  updateStatus();
  VIEWS[viewId()].update?.(mesh, route);
}

let pollTimer = 0;

function restartPolling(delayMs = 0) {
  abortReads();
  clearTimeout(pollTimer);
  pollTimer = setTimeout(poll, delayMs);
}

async function poll() {
  const timer = pollTimer;
  const view = VIEWS[viewId()];
  if (!mesh || !currentToken() || document.hidden || !view.load) return;
  const began = performance.now();
  const error = await view.load(route, mesh).catch((thrown) => thrown);
  if (timer !== pollTimer) return;
  const restMs = mesh.round_s > 1 ? REST_FACTOR * (performance.now() - began) : 0;
  const isFinal = error && (isRefusal(error) || error.problem?.error === "UnknownJob");
  if (isFinal) for (const part of $(viewId()).querySelectorAll("[data-optional]")) part.hidden = true;
  else pollTimer = setTimeout(poll, Math.max(view.pollMs ?? POLL_MS, restMs));
  writeOrHide($("view-error"), isLost ? "" : error?.message);
}

$("main").addEventListener("input", ({ target }) => {
  if (!target.dataset.filter) return;
  const value = target.type === "checkbox" ? target.checked : target.value;
  history.replaceState(null, "", withFilters({ [target.dataset.filter]: value, before: "" }));
  route = currentRoute();
  updateView();
  restartPolling(TYPING_MS);
});
$("skip").addEventListener("click", () => $(viewId()).querySelector("h1").focus());
window.addEventListener("hashchange", navigate);
window.addEventListener("refreshview", () => restartPolling());
window.addEventListener("resize", updateView);

// -- following the mesh ---------------------------------------------------------------------------------------------

let following = new AbortController();
let heardAt = 0; // when the last snapshot arrived, by this machine's clock

function loseGateway() {
  isLost = true;
  writeOrHide($("view-error"), "");
  updateStatus();
}

/** Start or stop the stream of snapshots. A page that nobody sees requests nothing. */
async function follow() {
  following.abort();
  following = new AbortController();
  const { signal } = following;
  heardAt = Date.now();
  restartPolling();
  while (currentToken() && !document.hidden && !signal.aborted) {
    try {
      for await (const [name, data] of events("v1/live", { signal })) {
        if (name === "error") throw new Error(JSON.parse(data).text);
        if (name === "mesh") receive(parsed(data));
      }
    } catch {
      if (signal.aborted) return;
      loseGateway();
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

function receive(snapshot) {
  if (!mesh) {
    $("main").hidden = $("menu").hidden = $("status").hidden = false;
    revealMenuEntry();
    restartPolling();
  }
  mesh = meshOf(snapshot);
  heardAt = Date.now();
  setClock(mesh.at_ms);
  isLost = false;
  updateView();
}

document.addEventListener("visibilitychange", follow);
setInterval(() => {
  const isSilent = currentToken() && !document.hidden && Date.now() - heardAt > SILENCE_MS;
  if (!isSilent) return;
  loseGateway();
  if (Date.now() - heardAt > RECONNECT_MS) follow();
}, RETRY_MS);

// -- signing in -----------------------------------------------------------------------------------------------------

/** The address stays, so that a shared link leads to its view after signing in. */
function signIn(token, isRemembered) {
  storeToken(token, isRemembered);
  if (token === currentToken()) return;
  if (currentToken()) return reload();
  useToken(token, () => {
    forgetInvalidToken("This token is invalid, expired or revoked.");
    reload();
  });
  $("welcome").hidden = true;
  $("leave").hidden = false;
  follow();
}

/** Drop everything that was shown or typed. It is hidden first, because the gateway may be slow to send the page. */
function reload() {
  document.body.hidden = true;
  document.title = "zmesh";
  useToken("", () => {});
  following.abort();
  location.reload();
}

/** The address is dropped too, because its filters fill forms. */
function reloadAtOverview() {
  history.replaceState(null, "", href(["overview"]));
  reload();
}

function followOtherTabs() {
  if (!hasSignedOutElsewhere()) return;
  forgetOwnToken();
  reloadAtOverview();
}

$("entry").addEventListener("submit", (event) => {
  event.preventDefault();
  const typed = $("token").value;
  const token = tokenIn(typed) ?? typed.trim();
  if (token) signIn(token, $("remember").checked);
  $("token").value = "";
});
$("leave").addEventListener("click", () => {
  forgetAllTokens();
  reloadAtOverview();
});
window.addEventListener("storage", followOtherTabs);
window.addEventListener("pageshow", followOtherTabs); // the browser may have kept the page for its back button

navigate();
if (hasSignedOutElsewhere()) followOtherTabs();
else if (storedToken()) signIn(storedToken());
else {
  $("welcome").hidden = false;
  write($("refusal"), takeNotice());
  $("token").focus();
}
