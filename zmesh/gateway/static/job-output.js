// The output of a job, as it is emitted. The strings of one step are joined, so that tokens read as text.

import { $, byIndex, element, parsed, reconcile, write, writeOrHide } from "./elements.js";
import { events, isRefusal } from "./gateway.js";
import { hasEnded } from "./jobs.js";

// More would keep the browser busy, so the oldest items are dropped.
const MAX_ITEMS = 20_000;
const MAX_CHARS = 300_000;
const DRAW_MS = 100;

export class JobOutput {
  #items = new Map();
  #chars = 0;
  #position = 0;
  #isFollowing = false;
  #completeAt;
  #note = "";
  #drawTimer = 0;

  close() {
    clearTimeout(this.#drawTimer);
  }

  /** Call this with each status. It resumes a stream that has broken, or whose job was retried. */
  async follow(path, job) {
    if (this.#isFollowing || this.#completeAt === job.changed_ms) return;
    this.#isFollowing = true;
    try {
      for await (const [name, data] of events(`${path}/output?after=${this.#position}`)) {
        if (name === "output" || name === "superseded") this.#add(parsed(data));
        if (name === "end" && hasEnded(job)) this.#completeAt = job.changed_ms;
      }
    } catch (error) {
      // Each refusal is written to the audit log, so the request is not repeated.
      if (isRefusal(error)) return;
    }
    this.#isFollowing = false;
  }

  #add({ position, value, step, supersedes }) {
    this.#position = position;
    for (const old of supersedes) this.#remove(old);
    if (!supersedes.length) {
      const isText = typeof value === "string";
      const text = isText ? value : `${JSON.stringify(value)}\n`;
      this.#items.set(position, { step, text, isText });
      this.#chars += text.length;
    }
    while (this.#items.size > MAX_ITEMS || this.#chars > MAX_CHARS) {
      this.#remove(this.#items.keys().next().value);
      this.#note = "Showing only the end. 'zmesh jobs output' prints everything.";
    }
    this.#drawTimer ||= setTimeout(() => this.#draw(), DRAW_MS);
  }

  #remove(position) {
    this.#chars -= this.#items.get(position)?.text.length ?? 0;
    this.#items.delete(position);
  }

  #draw() {
    this.#drawTimer = 0;
    const blocks = [];
    for (const item of this.#items.values()) {
      const last = blocks.at(-1);
      if (last?.step === item.step && last.isText === item.isText) last.text += item.text;
      else blocks.push({ ...item });
    }
    const target = $("job-output");
    const isAtEnd = target.scrollHeight - target.scrollTop - target.clientHeight < 2;
    const newBlock = () => element("div", {}, element("div", { class: "note" }), element("span"));
    target.parentElement.hidden = false;
    reconcile(target, blocks, byIndex, newBlock, (block, { step, text }) => {
      write(block.firstChild, step);
      write(block.lastChild, text);
    });
    writeOrHide($("job-output-note"), this.#note);
    if (isAtEnd) target.scrollTop = target.scrollHeight;
  }
}
