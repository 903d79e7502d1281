// The form that calls a function or starts its job, and the outcome of the call.

import { runOnce } from "./actions.js";
import { $, element, isText, shortened, tracebackOf, valueInWords, write } from "./elements.js";
import { fieldsOf, linked, markField, objectOf } from "./fields.js";
import { call, events } from "./gateway.js";
import { jobHref } from "./routes.js";
import { plural } from "./tables.js";

const MOST_ITEMS = 2000; // of a stream that are shown: the last ones
const AUDITED = { "Zmesh-Audit": "true" }; // like `zmesh call`

export class CallForm {
  #chosen = null;
  #fields = [];
  #running = null; // the AbortController of the call

  constructor() {
    const buttons = [$("start"), $("spawn")];
    $("spawn").addEventListener("click", () => runOnce(buttons, () => this.#spawn()));
    $("cancel").addEventListener("click", () => this.#running?.abort());
    $("call").addEventListener("submit", (event) => {
      event.preventDefault();
      runOnce(buttons, () => this.#call());
    });
    $("call").addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) $("call").requestSubmit();
      if (event.key === "Escape") this.#running?.abort();
    });
  }

  /** What somebody has typed stays, unless the function's parameters have changed. */
  show(info) {
    if (JSON.stringify(info.arguments) !== JSON.stringify(this.#chosen?.arguments)) {
      this.#fields = fieldsOf(linked(info.arguments));
      $("fields").replaceChildren(...this.#fields.map((field) => field.element));
    }
    this.#chosen = info;
    $("call").parentElement.hidden = false;
    $("spawn").hidden = !info.durable;
  }

  async #call() {
    const body = objectOf(this.#fields);
    if (body === null) return;
    const running = new AbortController();
    const outcome = new Outcome();
    const headers = { ...AUDITED, Accept: "text/event-stream" };
    const options = { method: "POST", body, signal: running.signal, headers };
    this.#setRunning(running);
    try {
      for await (const [name, json] of events(`v1/request/${encodeURIComponent(this.#chosen.name)}`, options)) {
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
      const job = await (await call(path, { method: "POST", body, signal: running.signal, headers: AUDITED })).json();
      $("outcome").replaceChildren();
      location.hash = jobHref(job);
    } catch (error) {
      if (running.signal.aborted) outcome.end("Stopped waiting", "The job may have started: check the list of jobs.");
      else this.#explain(error, outcome);
    } finally {
      if (this.#running === running) this.#setRunning(null);
    }
  }

  #explain(error, outcome) {
    if (markField(this.#fields, error)) $("outcome").replaceChildren();
    else outcome.end(error.problem?.error === "InvalidArguments" ? "Refused" : "Failed", error.message);
    $("outcome").append(tracebackOf(error));
  }

  #setRunning(running) {
    if (!running && document.activeElement === $("cancel")) $("start").focus();
    this.#running = running;
    $("cancel").hidden = !running;
  }

  reset() {
    this.#chosen = null;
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
    write(this.#state, `${word} after ${took}${this.#count ? ` and ${plural(this.#count, "item")}${shown}` : ""}.`);
    this.#bar.replaceWith(reason ? element("p", { class: "failure", role: "alert" }, reason) : "");
  }
}
