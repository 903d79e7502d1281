// The list of topics, and the page of one topic with its live tail and the charts of its numbers.

import { chart, drawLine } from "./charts.js";
import { $, byIndex, reconcile, write, writeOrHide } from "./elements.js";
import { events, isRefusal, read } from "./gateway.js";
import { nodeLink } from "./nodes.js";
import { href, queryOf } from "./routes.js";
import { MAX_ROWS, amount, badge, bytes, clock, duration, fill, links, matches, plural, text, truncation } from "./tables.js";

const TAIL_ROWS = 50;
const MAX_CHARTS = 6;
const MAX_POINTS = 600;
const MAX_VECTOR = 4; // A longer list gets no charts.

const nameOf = (subscriber) => `${subscriber.name} on ${subscriber.node_id}`;
const unreachedNote = (nodes) => nodes.slice(0, 5).map((each) => `${each.node_id}: ${each.detail}.`).join(" ");

const TOPIC_COLUMNS = [
  links((each) => [[each.topic, href(["topics", each.topic])]]),
  text((each) => amount(each.messages_per_s)),
  text((each) => bytes(each.bytes_per_s)),
  links((each) => (each.publishers.length ? each.publishers.map((one) => nodeLink(one.node_id)) : [["–"]]), 3),
  text((each) => each.subscribers.length),
  (cell, each) => {
    cell.classList.add("bad");
    write(cell, each.subscribers.filter((one) => one.is_slow).slice(0, 3).map(nameOf).join(", "));
  },
];

export const topicList = {
  async load({ filters }) {
    const isWildcard = /^(([^.*>]+|\*)\.)*([^.*>]+|[*>])$/.test(filters.q ?? "") && /[*>]/.test(filters.q);
    const { topics, unreached } = await read(`v1/topics${queryOf({ pattern: isWildcard && filters.q })}`);
    const rows = topics.filter((each) => isWildcard || matches(filters.q, each.topic));
    const none = filters.q
      ? "No topic matches. Wildcards are written as in sensors.*.temp and sensors.>"
      : "There is no topic that this token may subscribe to. Try: zmesh publish sensors.hall 21.5";
    fill($("topic-list"), rows.slice(0, MAX_ROWS), (each) => each.topic, TOPIC_COLUMNS, none);
    writeOrHide($("topic-note"), `${truncation(rows.length, "topic")} ${unreachedNote(unreached)}`.trim());
  },
};

/** The numbers in a value, as [path, number]. */
function numbersIn(value, path = []) {
  if (typeof value === "number") return [[path.join("."), value]];
  if (!value || typeof value !== "object" || (Array.isArray(value) && value.length > MAX_VECTOR)) return [];
  return Object.entries(value).flatMap(([key, part]) => numbersIn(part, [...path, key]));
}

function numbersOf(message) {
  try {
    return numbersIn(JSON.parse(message.summary)).filter(([, number]) => Number.isFinite(number));
  } catch {
    return [];
  }
}

export class TopicPage {
  constructor() {
    this.reset();
    $("tail-pause").addEventListener("change", () => this.draw());
    document.addEventListener("visibilitychange", () => this.following?.abort());
  }

  reset() {
    this.following?.abort();
    this.rows = [];
    this.series = new Map();
    this.received = this.skipped = 0;
    this.error = null;
    $("tail-pause").checked = false;
  }

  async load({ parts }) {
    const name = parts.slice(1).join("/");
    write($("topic-title"), name);
    if (this.following?.signal.aborted !== false && !(this.error && isRefusal(this.error))) this.follow(name);
    const { topics } = await read(`v1/topics${queryOf({ pattern: name })}`);
    const publishers = topics.flatMap((each) => each.publishers).slice(0, MAX_ROWS);
    const subscribers = new Map(topics.flatMap((each) => each.subscribers).map((each) => [each.agent_id, each]));
    const node = links((each) => [nodeLink(each.node_id)]);
    const publisherColumns = [
      node,
      text((each) => each.agents.join(", ")),
      text((each) => amount(each.messages_per_s)),
      text((each) => `${duration(1000 * each.idle_s)} ago`),
    ];
    const subscriberColumns = [
      node,
      text((each) => each.name),
      text((each) => `${each.mode} ${each.queue}`),
      badge((each) => (each.is_slow ? ["troubled", `${amount(each.waiting)}, slow`] : [null, amount(each.waiting)])),
    ];
    fill($("topic-publishers"), publishers, byIndex, publisherColumns, "No running node has published here.");
    fill($("topic-subscribers"), [...subscribers.values()].slice(0, MAX_ROWS), byIndex, subscriberColumns, "None.");
  }

  /** Read the tail until it fails or is aborted. The next `load` then starts it again. */
  async follow(name) {
    const following = (this.following = new AbortController());
    const path = `v1/tail${queryOf({ pattern: name, last: this.received ? 0 : TAIL_ROWS })}`;
    try {
      for await (const [event, json] of events(path, { signal: following.signal })) {
        const data = JSON.parse(json);
        if (event === "error") throw Object.assign(new Error(data.text), { problem: data });
        if (event === "messages") this.add(name, data);
      }
    } catch (error) {
      if (following.signal.aborted) return;
      this.error = error;
      this.draw();
    }
    following.abort();
  }

  add(name, { messages, skipped }) {
    for (const message of messages) {
      const subject = [message.group !== name && message.group, message.key].filter(Boolean);
      this.rows.unshift({ ...message, source: [message.from_node, ...subject].join(" · "), number: this.received++ });
      for (const [field, number] of numbersOf(message)) {
        const title = [...subject, field || "value"].join(" · ");
        if (!this.series.has(title) && this.series.size < MAX_CHARTS) this.series.set(title, []);
        const points = this.series.get(title);
        if (points?.push([message.time_ms, number]) > MAX_POINTS) points.shift();
      }
    }
    this.rows.splice(TAIL_ROWS);
    this.skipped += skipped;
    this.error = null;
    this.draw();
  }

  draw() {
    const counts = `${plural(this.received, "message")} received, ${amount(this.skipped)} skipped`;
    write($("tail-status"), this.error ? `Not receiving: ${this.error.message}` : counts);
    if ($("tail-pause").checked) return;
    const columns = [text((each) => clock(each.time_ms)), text((each) => each.source), text((each) => each.summary)];
    fill($("tail"), this.rows, (each) => each.number, columns, this.error ? "" : "Waiting for messages.");
    reconcile($("topic-charts"), [...this.series], ([title]) => title, chart, (figure, each) => drawLine(figure, ...each));
  }
}
