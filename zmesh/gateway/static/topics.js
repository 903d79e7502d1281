// The list of topics, and the page of one topic with its live tail and the charts of its numbers.

import { MAX_LINES, chart, drawLines } from "./charts.js";
import { $, byIndex, parsed, reconcile, write, writeOrHide } from "./elements.js";
import { events, isRefusal, now, read } from "./gateway.js";
import { nodeLink } from "./nodes.js";
import { href, queryOf } from "./routes.js";
import { MAX_ROWS, amount, badge, bytes, duration, fill, links, matches, moment, plural, text, truncation, whole } from "./tables.js";

const TAIL_ROWS = 50;
const MAX_CHARTS = 6;
const MAX_UNCHARTED = 10_000; // The lines that have no chart are counted up to this number.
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
  text((each) => whole.format(each.retained)),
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
  if (Number.isFinite(value) || typeof value === "bigint") return [[path.join("."), value]];
  if (!value || typeof value !== "object" || (Array.isArray(value) && value.length > MAX_VECTOR)) return [];
  return Object.entries(value).flatMap(([key, part]) => numbersIn(part, [...path, key]));
}

function numbersOf(message) {
  try {
    return numbersIn(parsed(message.summary));
  } catch {
    return [];
  }
}

/** An agent without a name goes by that of its node, unless another line has taken it. */
function lineName({ publisher, from_agent: agent, from_node: node }, lines) {
  const isNamedByNode = publisher === `agent ${agent}` && !lines.some((line) => line.name === node);
  return isNamedByNode ? node : `${publisher} on ${node}`;
}

/** The charts of a topic: one for each key and field, with a line for each publisher. */
class TopicCharts {
  #charts = new Map(); // by title, and then by publisher
  #uncharted = new Set();
  #run = 0;

  /** Messages are missing here, so no line may connect the points before and after. */
  breakLines() {
    this.#run++;
  }

  add(message, subject) {
    const publisher = `${message.from_agent} ${message.from_node}`;
    for (const [field, value] of numbersOf(message)) {
      const title = [...subject, field || "value"].join(" · ");
      if (!this.#charts.has(title) && this.#charts.size < MAX_CHARTS) this.#charts.set(title, new Map());
      const lines = this.#charts.get(title);
      if (lines && !lines.has(publisher) && lines.size < MAX_LINES)
        lines.set(publisher, { name: lineName(message, [...lines.values()]), points: [] });
      const points = lines?.get(publisher)?.points;
      if (points) {
        points.push({ ms: message.time_ms, value, run: this.#run });
        if (points.length > MAX_POINTS) points.shift();
      } else if (this.#uncharted.size < MAX_UNCHARTED) {
        this.#uncharted.add(`${publisher} ${title}`);
      }
    }
  }

  draw() {
    const drawOne = (figure, [title, lines]) => drawLines(figure, title, [...lines.values()]);
    reconcile($("topic-charts"), [...this.#charts], ([title]) => title, chart, drawOne);
    const { size } = this.#uncharted;
    const count = `${size < MAX_UNCHARTED ? "" : "at least "}${plural(size, "more line")}`;
    const limits = `The charts show the first ${MAX_CHARTS} keys or fields, and ${MAX_LINES} publishers of each.`;
    writeOrHide($("chart-note"), size ? `Not charted: ${count}. ${limits}` : "");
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
    this.following = null;
    this.rows = [];
    this.charts = new TopicCharts();
    this.received = this.skipped = this.rowCount = 0;
    this.gapMs = 0; // how long the tail was closed in all
    this.closedAt = null;
    // The publishers' own counts, by topic and node. Their growth, less what the tail has reported, was missed in a gap.
    this.counters = null;
    this.unreported = 0;
    this.error = null;
    $("tail-pause").checked = false;
  }

  async load({ parts }) {
    const name = parts.slice(1).join("/");
    write($("topic-title"), name);
    const { topics, unreached } = await read(`v1/topics${queryOf({ pattern: name })}`);
    this.countPublished(topics);
    if (this.following?.signal.aborted !== false && !(this.error && isRefusal(this.error))) this.follow(name);
    showRetained(topics);
    const publishers = topics.flatMap((each) => each.publishers);
    const subscribers = new Map(topics.flatMap((each) => each.subscribers).map((each) => [`${each.agent_id} ${each.node_id}`, each]));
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
    // The gateway lists neither an unused topic nor one that the token may not subscribe to.
    const unlisted = topics.length ? "" : "None that this token may see.";
    const noPublisher = unlisted || "No running node has published here.";
    fill($("topic-publishers"), publishers.slice(0, MAX_ROWS), byIndex, publisherColumns, noPublisher);
    fill($("topic-subscribers"), [...subscribers.values()].slice(0, MAX_ROWS), byIndex, subscriberColumns, unlisted || "None.");
    const isCut = Math.max(publishers.length, subscribers.size) > MAX_ROWS;
    const cut = `Showing up to ${MAX_ROWS} of ${plural(publishers.length, "publisher")} and ${plural(subscribers.size, "subscriber")}.`;
    writeOrHide($("member-note"), `${isCut ? cut : ""} ${unreachedNote(unreached)}`.trim());
  }

  countPublished(topics) {
    const counters = new Map();
    for (const { topic, publishers } of topics)
      for (const { node_id: node, messages } of publishers) counters.set(`${node} ${topic}`, messages);
    for (const [source, count] of this.counters ? counters : []) {
      const before = this.counters.get(source) ?? 0;
      this.unreported += count >= before ? count - before : count; // A publisher that restarts counts from 0.
    }
    // A node that does not answer once must not count as new afterwards.
    this.counters = new Map([...(this.counters ?? []), ...counters]);
  }

  /** Read the tail until it fails or is aborted. The next `load` then starts it again. */
  async follow(name) {
    const following = (this.following = new AbortController());
    const path = `v1/tail${queryOf({ pattern: name, last: this.received ? 0 : TAIL_ROWS })}`;
    const missed = Math.max(0, this.unreported);
    let isOpen = false;
    try {
      for await (const [event, json] of events(path, { signal: following.signal })) {
        const data = parsed(json);
        if (event === "error") throw Object.assign(new Error(data.text), { problem: data });
        if (!isOpen && this.closedAt !== null) this.endGap(missed);
        isOpen = true;
        if (event === "messages") this.add(name, data);
      }
    } catch (error) {
      if (!following.signal.aborted) {
        this.error = error;
        this.draw();
      }
    }
    if (isOpen && this.following === following) this.closedAt = Date.now();
    following.abort();
  }

  /** The tail is open again, after its tab was hidden or its connection failed. */
  endGap(missed) {
    const ms = Date.now() - this.closedAt;
    this.closedAt = null;
    this.gapMs += ms;
    this.skip(missed, `Not watched for ${duration(ms)}${missed ? `: at least ${plural(missed, "message")} skipped` : ""}`);
  }

  skip(count, summary) {
    this.skipped += count;
    this.unreported -= count;
    this.charts.breakLines();
    this.rows.unshift({ time_ms: now(), source: "(gap)", summary, number: this.rowCount++ });
  }

  add(name, { messages, skipped }) {
    if (skipped) this.skip(skipped, `${plural(skipped, "message")} skipped`);
    for (const message of messages) {
      const subject = [message.group !== name && message.group, message.key].filter(Boolean);
      this.rows.unshift({ ...message, source: [message.from_node, ...subject].join(" · "), number: this.rowCount++ });
      this.charts.add(message, subject);
    }
    this.received += messages.length;
    this.unreported -= messages.filter((message) => !message.retained).length;
    this.rows.splice(TAIL_ROWS);
    this.error = null;
    this.draw();
  }

  draw() {
    const skipped = `${whole.format(this.skipped)} skipped`;
    const gaps = this.gapMs ? `at least ${skipped}. Not watched for ${duration(this.gapMs)}` : skipped;
    const counts = `${plural(this.received, "message")} received, ${gaps}`;
    write($("tail-status"), this.error ? `Not receiving: ${this.error.message}` : counts);
    if ($("tail-pause").checked) return;
    const columns = [text((each) => moment(each.time_ms)), text((each) => each.source), text((each) => each.summary)];
    fill($("tail"), this.rows, (each) => each.number, columns, this.error ? "" : "Waiting for messages.");
    this.charts.draw();
  }
}

function showRetained(topics) {
  const values = topics.flatMap((each) => each.retained_values);
  const count = topics.reduce((sum, each) => sum + each.retained, 0);
  const columns = [
    text((each) => each.key || "–"),
    text((each) => each.from_node),
    text((each) => moment(each.time_ms)),
    text((each) => each.summary),
  ];
  $("topic-retained").hidden = !values.length;
  write($("retained-note"), values.length < count ? `Showing ${values.length} of ${plural(count, "key")}` : "");
  fill($("topic-retained").querySelector("table"), values, (each) => each.key, columns, "");
}
