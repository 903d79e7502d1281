// The tab "Functions" of the live page: a list, a form for the chosen function, and what its call brings.

import { $, element, isText, set, shortened, valueInWords, write } from "./elements.js";
import { fieldsOf, linked, markField, objectOf, parsed, typeInWords } from "./fields.js";

const MOST_LISTED = 200; // functions: more would keep the browser busy
const MOST_ITEMS = 2000; // of a stream that are shown: the last ones
const FILTERED_FROM = 8; // functions

const items = (count) => `${count} item${count === 1 ? "" : "s"}`;

export class FunctionsTab {
  #gateway;
  #showJob;
  #listed = ""; // as the gateway has sent it
  #functions = [];
  #chosen = null;
  #fields = [];
  #running = null; // the AbortController of the call

  /** `gateway` has `call` and `events`, which send the token. `showJob` gets a job that was started. */
  constructor(gateway, showJob) {
    this.#gateway = gateway;
    this.#showJob = showJob;
    $("spawn").addEventListener("click", () => this.#running || this.#spawn());
    $("function-filter").addEventListener("input", () => this.#showList());
    $("cancel").addEventListener("click", () => this.#running?.abort());
    $("call").addEventListener("submit", (event) => {
      event.preventDefault();
      if (!this.#running) this.#call();
    });
    $("call").addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) $("call").requestSubmit();
      if (event.key === "Escape") this.#running?.abort();
    });
  }

  /** Look at what there is. What somebody has typed stays, unless the function has other parameters now. */
  async load() {
    const listed = await (await this.#gateway.call("v1/functions")).text();
    if (listed === this.#listed) return;
    this.#listed = listed;
    this.#functions = parsed(listed);
    const now = this.#chosen ? this.#functions.find(({ name }) => name === this.#chosen.name) : this.#functions[0];
    const hasChanged = now && JSON.stringify(now.arguments) !== JSON.stringify(this.#chosen?.arguments);
    if (hasChanged) this.#makeFields(now);
    if (this.#chosen || now) this.#describe(now ?? { ...this.#chosen, nodes: [] });
    this.#showList();
  }

  /** The next token may not see what this one has seen. */
  forget() {
    this.#leaveCall();
    [this.#listed, this.#functions, this.#chosen] = ["", [], null];
    $("function-list").replaceChildren();
    $("fields").replaceChildren();
    $("function-browser").hidden = true;
  }

  #showList() {
    const wanted = $("function-filter").value.toLowerCase();
    const found = this.#functions.filter((each) => `${each.name}\n${each.description}`.toLowerCase().includes(wanted));
    const focused = document.activeElement.dataset.name;
    $("function-browser").hidden = !this.#chosen;
    $("no-functions").hidden = Boolean(this.#chosen);
    $("function-filter").hidden = this.#functions.length < FILTERED_FROM && !wanted;
    $("function-list").replaceChildren(...found.slice(0, MOST_LISTED).map((each) => this.#entry(each)));
    [...$("function-list").querySelectorAll("button")].find((each) => each.dataset.name === focused)?.focus();
    const more = found.length > MOST_LISTED ? `${found.length - MOST_LISTED} more: filter to find them.` : "";
    write($("function-note"), wanted && !found.length ? "No function matches." : more);
  }

  #entry(info) {
    const button = element(
      "button",
      { type: "button", "data-name": info.name, "aria-current": info.name === this.#chosen?.name },
      element("span", { class: "code" }, info.name),
      " ",
      element("span", { class: "note" }, info.description.split("\n")[0]),
    );
    button.addEventListener("click", () => {
      if (info.name !== this.#chosen.name) {
        this.#leaveCall();
        this.#makeFields(info);
        this.#describe(info);
        this.#showList();
      }
      (this.#fields[0] ?? $("start")).focus();
    });
    return element("li", {}, button);
  }

  #describe(info) {
    this.#chosen = info;
    const where = info.nodes.length ? `Served by ${info.nodes.join(", ")}.` : "No node currently serves this function.";
    $("spawn").hidden = !info.durable;
    write($("function-name"), info.name);
    write($("function-text"), info.description.replace(/(?<=\S)\n(?=[^\s*-])/g, " ")); // paragraphs and lists stay
    write($("function-facts"), `${info.stream ? "Streams" : "Returns"} ${typeInWords(linked(info.result))}. ${where}`);
  }

  #makeFields(info) {
    this.#fields = fieldsOf(linked(info.arguments));
    $("fields").replaceChildren(...this.#fields.map((field) => field.element));
  }

  async #call() {
    const body = objectOf(this.#fields);
    if (body === null) return;
    const running = new AbortController();
    const outcome = new Outcome();
    const options = { method: "POST", body, signal: running.signal, headers: { Accept: "text/event-stream" } };
    this.#setRunning(running);
    try {
      for await (const [name, json] of this.#gateway.events(`v1/request/${encodeURIComponent(this.#chosen.name)}`, options)) {
        if (name === "progress") outcome.progress(JSON.parse(json));
        if (name === "item") outcome.item(json);
        if (name === "result") outcome.result(json);
        if (name === "error") throw Object.assign(new Error(JSON.parse(json).text), { problem: JSON.parse(json) });
        if (name === "end") return outcome.end("Done");
      }
      throw new Error("the gateway closed the connection before the call finished");
    } catch (error) {
      if (running.signal.aborted) outcome.end("Cancelled");
      else this.#explain(error, outcome);
    } finally {
      if (this.#running === running) this.#setRunning(null);
    }
  }

  async #spawn() {
    const body = objectOf(this.#fields);
    if (body === null) return;
    const running = new AbortController();
    const outcome = new Outcome();
    this.#setRunning(running);
    try {
      const path = `v1/jobs/${encodeURIComponent(this.#chosen.name)}`;
      const job = await (await this.#gateway.call(path, { method: "POST", body, signal: running.signal })).json();
      $("outcome").replaceChildren();
      this.#showJob(job);
    } catch (error) {
      if (running.signal.aborted) outcome.end("Stopped waiting", "The job may have started: check the Jobs tab.");
      else this.#explain(error, outcome);
    } finally {
      if (this.#running === running) this.#setRunning(null);
    }
  }

  #explain(error, outcome) {
    if (markField(this.#fields, error)) $("outcome").replaceChildren();
    else outcome.end(error.problem?.error === "InvalidArguments" ? "Refused" : "Failed", error.message);
  }

  #setRunning(running) {
    if (!running && document.activeElement === $("cancel")) $("start").focus();
    this.#running = running;
    $("cancel").hidden = !running;
    // A disabled button would lose the focus.
    for (const each of [$("start"), $("spawn")]) set(each, { "aria-disabled": Boolean(running) });
  }

  #leaveCall() {
    this.#running?.abort();
    this.#setRunning(null);
    $("outcome").replaceChildren();
  }
}

/** What one call has brought so far. */
class Outcome {
  #began = performance.now();
  #count = 0;
  #state = element("p", { class: "note", role: "status" }, "Waiting for the result …");
  #bar = element("progress", { "aria-label": "Progress" });
  #value = element("pre", { tabindex: 0, hidden: "" });
  #isScrolling = false;

  constructor() {
    $("outcome").replaceChildren(this.#state, this.#bar, this.#value);
    $("outcome").scrollIntoView({ block: "nearest" });
  }

  progress({ fraction, text }) {
    if (fraction !== null) this.#bar.value = fraction;
    write(this.#state, [fraction !== null && `${Math.round(fraction * 100)} %`, text].filter(Boolean).join(": "));
  }

  result(json) {
    this.#value.hidden = false;
    this.#value.append(valueInWords(json));
  }

  /** Texts flow on, as the tokens of a model do. Each other value gets a line. */
  item(json) {
    const box = this.#value;
    box.hidden = false;
    if (!this.#isScrolling) {
      const isAtEnd = box.scrollHeight - box.scrollTop - box.clientHeight < 40; // it costs a layout: once a frame
      this.#isScrolling = true;
      requestAnimationFrame(() => {
        this.#isScrolling = false;
        if (isAtEnd) box.scrollTop = box.scrollHeight;
      });
    }
    box.append(element(isText(json) ? "span" : "div", {}, shortened(isText(json) ? JSON.parse(json) : json)));
    if (!this.#count++ && this.#bar.position < 0) write(this.#state, "Receiving …");
    if (this.#count > MOST_ITEMS) box.firstChild.remove();
  }

  end(word, reason = "") {
    const seconds = (performance.now() - this.#began) / 1000;
    const took = seconds < 1 ? `${Math.ceil(seconds * 1000)} ms` : `${seconds.toFixed(1)} s`;
    const shown = this.#count > MOST_ITEMS ? `, of which these are the last ${MOST_ITEMS}` : "";
    write(this.#state, `${word} after ${took}${this.#count ? ` and ${items(this.#count)}${shown}` : ""}.`);
    this.#bar.replaceWith(reason ? element("p", { class: "failure", role: "alert" }, reason) : "");
  }
}
