/**
 * zmesh.js: an agent of a zmesh mesh, in a browser or in Node.js (26 and newer).
 *
 *     import { connect } from "http://HOST:PORT/zmesh.js";
 *     const mesh = await connect({ token });
 *     const answer = await mesh.request("summarize", { text: "..." });
 *
 * `Mesh` is what a program uses. `Session` below it keeps the connection: it reconnects, resumes where it was, and
 * sends and counts the ops of the protocol (docs/reference/websocket.md). Types are in zmesh.d.ts.
 */

const PROTOCOL = "zmesh-v1";
const BUFFER_BYTES = 8 * 1024 * 1024; // of ops that the gateway has not acknowledged; beyond it, calls are refused
const LINE_BYTES = 4 * 1024 * 1024; // of one op; the gateway closes a connection for more than 16 MiB
const ACKNOWLEDGE_OPS = 32; // the gateway wants to hear after 64
const ACKNOWLEDGE_BYTES = 64 * 1024;
const PATIENCE_MS = 10_000; // for the first connection
const FIRST_PAUSE_MS = 200; // between attempts to connect; doubled each time
const LONGEST_PAUSE_MS = 10_000;
const SILENCE_MS = 30_000; // then the gateway is asked for a sign of life
const ANSWER_MS = 10_000; // and the connection is given up after so long
const GRACE_MS = 500; // in which the gateway may say itself that a request took too long
const RENEW_AT = 0.8; // of a token's life
const RENEW_AGAIN_S = 1; // where that has failed
const LONGEST_TIMER_MS = 2 ** 31 - 1; // setTimeout takes no more
const STREAM_AHEAD = 256; // items that their reader has not used
const STREAM_BYTES = 1024 * 1024;
const TOKEN_REFUSED = 4401;
const MOST_REFUSED = 3; // tokens of a function, one after the other
const LEAVES_OPEN = new Set(["item", "progress", "change", "serving"]); // whatever else comes for a call ends it
const FOR_HANDLERS = new Set(["message", "taken", "cancel"]); // their ids are the gateway's
const CALLER_AT_FAULT = new Set([4400, 4409]); // another attempt would end in the same way

/** Whatever fails. `name` is a word for programs, such as "RequestTimeout"; `message` is for people. */
export class MeshError extends Error {
  constructor(name, text) {
    super(text);
    this.name = name;
  }
}

const ROUTE_OPTIONS = ["choice", "key", "priority"];
const MESSAGE_OPTIONS = ["ttlMs", "messageType", "messageId", "timestamp"];
const OPTIONS = {
  connect: ["url", "token", "capabilities", "metadata", "handler", "bufferBytes", "agentId", "details"],
  request: ["timeoutMs", "idleTimeoutMs", "idempotent", "onProgress", "signal", ...ROUTE_OPTIONS],
  stream: ["timeoutMs", "idleTimeoutMs", "idempotent", "resume", "signal", ...ROUTE_OPTIONS],
  send: ["durable", ...MESSAGE_OPTIONS, ...ROUTE_OPTIONS],
  broadcast: [...MESSAGE_OPTIONS, "priority"],
  publish: ["key", "durable", "priority", "retain", "ttlMs"],
  clearRetained: ["key"],
  join: ["last", "lastValues", "queue", "newest", "durable"],
  serve: ["description", "arguments", "result", "stream", "raises", "concurrency"],
  presence: [],
  get: ["consistency"],
  put: ["consistency", "ttlMs", "seen"],
  add: [],
  delete: ["consistency"],
  keys: [],
  watch: ["consistency"],
};

/** The options of a call. Throws for an unknown one: if it were ignored, the call would do less than was asked. */
function checked(call, options = {}) {
  const known = `it takes ${OPTIONS[call].join(", ") || "none"}`;
  if (typeof options !== "object" || options === null) {
    const given = options === null ? "null" : `a ${typeof options}`; // not its value, which may be a token
    throw new MeshError("UsageError", `the options of ${call} must be an object, not ${given}; ${known}`);
  }
  const unknown = Object.keys(options).find((name) => !OPTIONS[call].includes(name));
  if (unknown !== undefined) throw new MeshError("UsageError", `${call} has no option '${unknown}'; ${known}`);
  return options;
}

// -- payloads ---------------------------------------------------------------------------------------------------------

function toBase64(bytes) {
  let binary = "";
  for (let begin = 0; begin < bytes.length; begin += 0x8000) {
    binary += String.fromCharCode(...bytes.subarray(begin, begin + 0x8000));
  }
  return btoa(binary);
}

function fromBase64(text) {
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

/** What a program sends, as fields of an op: text as it is, bytes as base64, and anything else as JSON. */
function contentOf(value) {
  if (value === undefined || value === null) return {};
  if (typeof value === "string") return { text: value };
  if (value instanceof ArrayBuffer) return { data: toBase64(new Uint8Array(value)) };
  if (ArrayBuffer.isView(value)) {
    return { data: toBase64(new Uint8Array(value.buffer, value.byteOffset, value.byteLength)) };
  }
  return { text: JSON.stringify(value, (_, part) => plainCollection(part)) };
}

/** `JSON.stringify` alone would write every `Map` and `Set` as an empty object. */
function plainCollection(part) {
  if (part instanceof Map) return Object.fromEntries(part);
  return part instanceof Set ? Array.from(part) : part;
}

/** Like `contentOf`, for a message. The gateway would take a string such as "42" for the JSON of a number. */
function messageOf(value) {
  const isAmbiguous = typeof value === "string" && /^\s*(-?\d|"|true|false|null)/.test(value);
  return isAmbiguous ? { text: value, format: "bytes" } : contentOf(value);
}

/** A value as the JSON that Python's types expect: bytes in base64, and sets and other typed arrays as lists. */
function jsonOf(value) {
  return JSON.stringify(value ?? null, function (key, part) {
    if (this[key] instanceof Uint8Array) return toBase64(this[key]);
    return ArrayBuffer.isView(part) ? Array.from(part) : plainCollection(part);
  });
}

/** How large a payload can be at most. A character is up to three bytes; base64 is longer than what it stands for. */
const mostBytesOf = ({ text, data }) => (text === undefined ? (data ?? "").length : text.length * 3);

/** What came from the mesh: a message, an answer, an item of a stream or a shared value. */
export class Content {
  #text;
  #data;
  #value;
  #valueError;

  constructor(op) {
    this.#text = op.text;
    this.#data = op.data;
    this.#value = op.value;
    this.#valueError = op.value_error;
  }

  /** As text; bytes that are none become U+FFFD. */
  get text() {
    if (this.#text === undefined) this.#text = new TextDecoder().decode(fromBase64(this.#data ?? ""));
    return this.#text;
  }

  get bytes() {
    return this.#data === undefined ? new TextEncoder().encode(this.#text ?? "") : fromBase64(this.#data);
  }

  /** The value of a JSON or packed payload. Throws `SyntaxError` for any other. */
  json() {
    if (this.#valueError) throw new SyntaxError(`cannot decode this message: ${this.#valueError}`);
    return this.#value === undefined ? JSON.parse(this.text) : this.#value;
  }
}

export class Answer extends Content {
  constructor(op) {
    super(op);
    this.from = op.from;
  }
}

/** A message for this agent, or one that was published to a group. */
export class Message extends Content {
  #progress;
  #isText;

  constructor(op, signal, progress) {
    super(op);
    this.from = op.from;
    this.node = op.node;
    this.kind = op.op === "published" ? "published" : op.kind ?? "message";
    this.group = op.group ?? null;
    this.key = op.key ?? "";
    this.retained = op.retained ?? false;
    this.timeoutMs = op.timeout_s === undefined ? null : op.timeout_s * 1000;
    this.offset = op.offset ?? 0;
    this.durableId = op.durable_id ?? "";
    this.attempt = op.attempt ?? 1;
    this.signal = signal;
    this.format = op.format ?? "bytes";
    if (op.details) this.details = op.details;
    this.#progress = progress;
    this.#isText = op.data === undefined;
  }

  /** The payload, decoded by its format. Opaque bytes are a string if they are UTF-8. Throws like `json`. */
  get value() {
    if (this.format !== "bytes") return this.json();
    return this.#isText ? this.text : this.bytes;
  }

  /** Tell the requester how far the work is: from 0 to 1, or null, and a line of text. */
  progress(fraction, text = "") {
    this.#progress?.(fraction, text);
  }
}

/** A shared value. `exists` is false for a key that holds nothing. */
export class Value extends Content {
  constructor(op) {
    super(op);
    this.key = op.key;
    this.seen = op.seen ?? null;
    this.other = op.other ?? {};
    this.exists = op.seen !== undefined || op.other !== undefined;
    if (op.details) this.details = { ...op.details, conflicts: op.details.conflicts.map(conflictOf) };
  }
}

const conflictOf = (op) => Object.assign(new Content(op), { version: op.version, agent: op.agent });

// -- the session ------------------------------------------------------------------------------------------------------

/** Where the socket of a gateway may be: below `url`, or at it, since a proxy can give the socket any path. */
function socketsAt(url) {
  if (url.pathname.endsWith("/v1/socket")) return [url];
  const below = new URL(url);
  below.pathname = `${url.pathname.replace(/\/+$/, "")}/v1/socket`;
  return url.pathname === "/" ? [below] : [below, url];
}

/** A browser does not tell pages whether they were refused. */
function noAnswerFrom(url) {
  const page = globalThis.location?.origin;
  return `no gateway answers at ${url}${page ? `, or it needs --http-origin ${page}` : ""}`;
}

/** Something that was asked of the gateway. `again` says whether it may be sent twice. */
class Call {
  constructor(op, { again = false, onOp = null }) {
    this.op = op;
    this.again = again;
    this.onOp = onOp; // takes what comes before the end
    this.number = 0; // how many ops the gateway has had with this one
    this.size = 0;
    this.ended = new Promise((resolve, reject) => {
      this.resolve = resolve;
      this.reject = reject;
    });
    this.ended.catch(() => {}); // whoever waits for it is told; nobody has to
  }
}

/**
 * A session with the gateway, over one connection after the other.
 *
 * Both sides count the ops that they get, `ack`, `ping`, `welcome` and `bye` excepted. A new connection begins with these
 * counts, and each side sends again what the other has not got.
 */
class Session {
  #options;
  #listener;
  #socket = null;
  #name = ""; // of the session, a secret
  #received = 0;
  #reported = 0; // how many of those the gateway knows of
  #unreportedBytes = 0;
  #sent = []; // lines that the gateway has not acknowledged, in order
  #acknowledged = 0;
  #size = 0; // of #sent and #queued
  #calls = new Map(); // by id
  #queued = []; // calls that wait for a connection, or for others to end
  #nextId = 1;
  #limits = { open: 1 };
  #pauseMs = FIRST_PAUSE_MS;
  #reconnecting = null;
  #renewing = null;
  #watchdog = null;
  #heardAt = 0;
  #isOpen = false; // welcomed
  #hasBegun = false;
  #closed = null; // why
  #refusedTokens = 0;
  #tried = 0; // which of the addresses is tried, until one has answered
  #lastProblem = "nothing answers";
  #begin;
  #wakeUp = () => this.#connectNow();

  /** `listener` has the methods `connected`, `disconnected`, `received`, `failed` and `closed`. */
  constructor(options, listener) {
    this.#options = options;
    this.#listener = listener;
    this.welcome = null;
    this.begun = new Promise((resolve, reject) => {
      this.#begin = { resolve, reject };
    });
    globalThis.addEventListener?.("online", this.#wakeUp);
    this.#connect();
  }

  get isOpen() {
    return this.#isOpen;
  }

  // -- calls --

  /** Have something done. Throws `MeshError` when too much waits already. */
  call(op, options = {}) {
    if (this.#closed) throw this.#closed;
    options.signal?.throwIfAborted();
    const call = new Call({ ...op, id: this.#nextId++ }, options);
    call.size = JSON.stringify(call.op).length;
    this.#makeRoom(call.size);
    this.#size += call.size;
    this.#queued.push(call);
    if (options.signal || options.timeoutMs !== undefined) this.#limit(call, options);
    this.#sendQueued();
    return call;
  }

  /** End a call when its signal says so, and after its time: without a connection the gateway cannot. */
  #limit(call, { signal, timeoutMs }) {
    const abort = () => this.cancel(call, signal.reason);
    signal?.addEventListener("abort", abort);
    const timer =
      timeoutMs !== undefined &&
      setTimeout(() => {
        this.cancel(call, new MeshError("RequestTimeout", `no reply within ${timeoutMs} ms`));
      }, timeoutMs + GRACE_MS);
    const forget = () => {
      signal?.removeEventListener("abort", abort);
      clearTimeout(timer);
    };
    call.ended.then(forget, forget);
  }

  /** End a call from this side. */
  cancel(call, reason) {
    const index = this.#queued.indexOf(call);
    if (index >= 0) {
      this.#queued.splice(index, 1);
      this.#size -= call.size;
    } else if (this.#calls.delete(call.op.id)) {
      this.tell({ op: "cancel", id: call.op.id });
    }
    call.reject(reason ?? new MeshError("Cancelled", "the call was cancelled"));
    this.#sendQueued();
  }

  /** Send an op that nobody answers. It is dropped with the session. */
  tell(op) {
    if (this.#name) this.#send(JSON.stringify(op));
  }

  #makeRoom(size) {
    if (size > LINE_BYTES) throw new MeshError("MessageTooLarge", `${size} bytes exceeds the maximum message size`);
    const limit = this.#options.bufferBytes;
    if (this.#size + size > limit) {
      throw new MeshError(
        "BufferFull",
        `${this.#size} bytes are queued for the gateway, and the limit is ${limit}: await earlier calls before you make more`,
      );
    }
  }

  #sendQueued() {
    while (this.#isOpen && this.#queued.length && this.#calls.size < this.#limits.open) {
      const call = this.#queued.shift();
      this.#size -= call.size; // #send counts it
      this.#calls.set(call.op.id, call);
      this.#send(JSON.stringify(call.op));
      call.number = this.#acknowledged + this.#sent.length;
    }
  }

  #send(line) {
    this.#sent.push(line);
    this.#size += line.length;
    if (this.#isOpen) this.#socket.send(line);
  }

  #acknowledge(count) {
    const gone = this.#sent.splice(0, Math.max(0, count - this.#acknowledged));
    for (const line of gone) this.#size -= line.length;
    this.#acknowledged += gone.length;
  }

  // -- the connection --

  async #connect() {
    this.#reconnecting = null;
    let token;
    try {
      token = await this.#token();
    } catch (error) {
      this.#lastProblem = `could not get a token: ${error.message ?? error}`;
      this.#connectLater();
      return;
    }
    if (this.#closed) return;
    let socket;
    try {
      socket = new WebSocket(this.#options.urls[this.#tried], PROTOCOL);
    } catch (error) {
      this.end(error); // it is no URL
      return;
    }
    this.#socket = socket;
    let bye = null;
    socket.onopen = () => {
      if (this.#socket !== socket) return;
      const { handler, capabilities, metadata, agentId, details } = this.#options;
      const place = { session: this.#name, received: this.#received };
      const hello = { op: "hello", token, ...place, agent: Boolean(handler), capabilities, metadata, agent_id: agentId, details };
      socket.send(JSON.stringify(hello));
      this.#watch(socket);
    };
    socket.onmessage = ({ data }) => {
      if (this.#socket !== socket) return; // it was given up, and what it brings comes again over the next one
      this.#heardAt = Date.now();
      for (const line of data.split("\n")) {
        const op = JSON.parse(line);
        if (op.op === "bye") bye = op;
        else if (op.op === "welcome") this.#welcomed(op);
        else this.#receive(op, line.length);
      }
      this.#report();
    };
    socket.onclose = ({ code }) => {
      if (this.#socket === socket) this.#lost(code, bye);
    };
  }

  async #token() {
    const { token } = this.#options;
    return typeof token === "function" ? await token() : token;
  }

  #welcomed(welcome) {
    const isNew = !welcome.resumed;
    this.#options.urls = [this.#options.urls[this.#tried]];
    this.#tried = 0;
    this.#limits = welcome.limits;
    this.#pauseMs = FIRST_PAUSE_MS;
    this.#refusedTokens = 0;
    this.welcome = welcome;
    this.#isOpen = true;
    if (isNew) this.#startAnew(welcome);
    this.#reported = this.#received;
    this.#unreportedBytes = 0;
    this.#acknowledge(welcome.received);
    for (const line of this.#sent) this.#socket.send(line);
    this.#renewLater(welcome.expires_in_s);
    const isFirst = !this.#hasBegun;
    this.#hasBegun = true;
    this.#begin.resolve();
    this.#listener.connected(!isNew, isFirst);
    this.#sendQueued();
  }

  /** A new session: what the old one had is gone there. */
  #startAnew(welcome) {
    this.#name = welcome.session;
    this.#received = this.#acknowledged = 0;
    for (const line of this.#sent.splice(0)) this.#size -= line.length;
    const calls = [...this.#calls.values()];
    this.#calls.clear();
    const again = calls.filter((call) => call.again);
    for (const call of again) this.#size += call.size;
    this.#queued.unshift(...again);
    for (const call of calls.filter((call) => !call.again)) {
      call.reject(new MeshError("SessionLost", "the gateway no longer has this session: the operation may or may not have taken effect"));
    }
  }

  #lost(code, bye) {
    this.#socket = null;
    const wasOpen = this.#isOpen;
    this.#isOpen = false;
    clearTimeout(this.#renewing);
    clearInterval(this.#watchdog);
    if (!bye) this.#tried = (this.#tried + 1) % this.#options.urls.length;
    this.#lastProblem = bye ? bye.text : wasOpen ? "the connection to the gateway was lost" : noAnswerFrom(this.#options.urls[0]);
    const error = new MeshError(bye?.error ?? "NotConnected", this.#lastProblem);
    if (wasOpen) this.#listener.disconnected(error);
    if (code === TOKEN_REFUSED) this.#refusedTokens += typeof this.#options.token === "function" ? 1 : MOST_REFUSED;
    if (this.#refusedTokens >= MOST_REFUSED || CALLER_AT_FAULT.has(code)) this.end(error);
    else this.#connectLater();
  }

  #connectLater() {
    if (this.#closed) return;
    this.#reconnecting = setTimeout(() => this.#connect(), this.#pauseMs * (0.5 + Math.random() / 2));
    this.#pauseMs = Math.min(this.#pauseMs * 2, LONGEST_PAUSE_MS);
  }

  #connectNow() {
    if (this.#reconnecting === null) return;
    clearTimeout(this.#reconnecting);
    this.#pauseMs = FIRST_PAUSE_MS;
    this.#connect();
  }

  /** A connection may be dead without anybody being told, as when a laptop has slept. */
  #watch(socket) {
    this.#heardAt = Date.now();
    clearInterval(this.#watchdog);
    this.#watchdog = setInterval(() => {
      const silence = Date.now() - this.#heardAt;
      if (silence > SILENCE_MS + ANSWER_MS) {
        socket.close();
        if (this.#socket === socket) this.#lost(0, null); // its own closing may take a minute
      } else if (silence > SILENCE_MS) {
        socket.send('{"op":"ping"}');
      }
    }, ANSWER_MS);
    this.#watchdog.unref?.();
  }

  #renewLater(expiresInS) {
    clearTimeout(this.#renewing);
    if (typeof this.#options.token !== "function") return;
    this.#renewing = setTimeout(() => this.#renew(), Math.min(expiresInS * 1000 * RENEW_AT, LONGEST_TIMER_MS));
    this.#renewing.unref?.();
  }

  async #renew() {
    const welcome = this.welcome;
    try {
      const done = await this.call({ op: "token", token: await this.#token() }).ended;
      this.#renewLater(done.expires_in_s);
    } catch (error) {
      if (this.#closed || this.welcome !== welcome) return; // a new connection has brought a new token
      this.#listener.failed(error);
      if (this.#isOpen) this.#renewLater(RENEW_AGAIN_S);
    }
  }

  // -- what comes --

  #receive(op, size) {
    if (op.op === "ack") {
      this.#acknowledge(op.count);
      return;
    }
    this.#received++;
    this.#unreportedBytes += op.newest ? ACKNOWLEDGE_BYTES : size; // the next one comes after the acknowledgement
    const call = FOR_HANDLERS.has(op.op) ? undefined : this.#calls.get(op.id);
    if (call) {
      this.#acknowledge(call.number);
      if (LEAVES_OPEN.has(op.op) || (op.op === "value" && call.op.op === "watch")) {
        call.onOp?.(op);
        return;
      }
      this.#calls.delete(op.id);
      if (op.op === "error") call.reject(new MeshError(op.error, op.text));
      else call.resolve(op);
      this.#sendQueued();
    } else if (op.id === undefined || FOR_HANDLERS.has(op.op)) {
      this.#listener.received(op);
    } // else it is for a call that was cancelled
  }

  #report() {
    const isDue = this.#received - this.#reported >= ACKNOWLEDGE_OPS || this.#unreportedBytes >= ACKNOWLEDGE_BYTES;
    if (!isDue || !this.#isOpen) return;
    this.#reported = this.#received;
    this.#unreportedBytes = 0;
    this.#socket.send(JSON.stringify({ op: "ack", count: this.#received }));
  }

  /** End the session for good. */
  end(error) {
    if (this.#closed) return;
    this.#closed = error;
    this.#isOpen = false;
    globalThis.removeEventListener?.("online", this.#wakeUp);
    clearTimeout(this.#reconnecting);
    clearTimeout(this.#renewing);
    clearInterval(this.#watchdog);
    this.#socket?.close(1000);
    this.#socket = null;
    for (const call of [...this.#calls.values(), ...this.#queued]) call.reject(error);
    this.#calls.clear();
    this.#queued = [];
    this.#begin.reject(error);
    this.#listener.closed(error);
  }

  get lastProblem() {
    return this.#lastProblem;
  }
}

// -- what a program uses ----------------------------------------------------------------------------------------------

/** Whether a group's name matches a pattern: `*` is one token, and a last `>` all the rest. */
function matches(pattern, name) {
  const wanted = pattern.split(".");
  const tokens = name.split(".");
  const isOpen = wanted.at(-1) === ">";
  if (isOpen ? tokens.length < wanted.length : tokens.length !== wanted.length) return false;
  return wanted.every((token, index) => token === "*" || (isOpen && token === ">") || token === tokens[index]);
}

/** The nodes and agents of the mesh, as `Mesh.presence` keeps them. */
class Presence {
  #nodes = new Map();
  #agents = new Map();
  changes = [];

  get nodes() {
    return [...this.#nodes.values()];
  }

  get agents() {
    return [...this.#agents.values()];
  }

  clear() {
    this.#nodes.clear();
    this.#agents.clear();
  }

  apply({ kind, node, agent, reason }) {
    this.changes.push({ kind, node, agent: agent ?? null, reason: reason ?? "" });
    this.#nodes.set(node.node, node);
    if (kind === "node_forgotten") this.#nodes.delete(node.node);
    if (!agent) return;
    const key = `${agent.agent} ${agent.node}`;
    if (kind === "agent_removed") this.#agents.delete(key);
    else this.#agents.set(key, agent);
  }
}

/** Adapt a served function to a message handler. Its results are always JSON, with bytes in base64. */
function handlerOf(run, isStream) {
  if (!isStream) return async (message) => jsonOf(await run(message.json(), message));
  return async function* (message) {
    for await (const item of await run(message.json(), message)) yield jsonOf(item);
  };
}

/** A message that the handler works on. */
class Work {
  #sizes = []; // of items that the requester has not used
  #size = 0;
  #taken = 0;
  #wake = () => {};

  constructor() {
    this.abort = new AbortController();
    this.abort.signal.addEventListener("abort", () => this.#wake());
  }

  taken(count) {
    for (const size of this.#sizes.splice(0, count - this.#taken)) this.#size -= size;
    this.#taken = count;
    this.#wake();
  }

  async room(size) {
    while (this.#sizes.length && (this.#sizes.length >= STREAM_AHEAD || this.#size + size > STREAM_BYTES)) {
      if (this.abort.signal.aborted) return;
      await new Promise((resolve) => {
        this.#wake = resolve;
      });
    }
    this.#sizes.push(size);
    this.#size += size;
  }
}

/**
 * A connection to the mesh, made by `connect`. It is an agent of its own, `agentId`.
 *
 * Events: `connected`, `disconnected`, `missed`, `error` and `closed`; each has its facts in `detail`.
 */
export class Mesh extends EventTarget {
  #session;
  #handler;
  #joined = new Map(); // by group or pattern: { listeners, options }
  #presences = new Set();
  #functions = new Map(); // the handlers of served functions, by name
  #works = new Map(); // by the gateway's id
  #isOver = false;

  constructor(options) {
    super();
    this.#handler = options.handler;
    this.#session = new Session(options, {
      connected: (resumed, isFirst) => this.#connected(resumed, isFirst),
      disconnected: (error) => this.#tell("disconnected", { error }),
      received: (op) => this.#receive(op),
      failed: (error) => this.#tell("error", { error }),
      closed: (error) => this.#closed(error),
    });
  }

  /** Wait for the first connection. */
  async _begin() {
    const timer = setTimeout(() => {
      this.#session.end(new MeshError("NotConnected", this.#session.lastProblem));
    }, PATIENCE_MS);
    try {
      await this.#session.begun;
    } finally {
      clearTimeout(timer);
    }
    return this;
  }

  /** Null without a handler. */
  get agentId() {
    return this.#session.welcome.agent || null;
  }

  /** The name of the node that this agent is on. */
  get node() {
    return this.#session.welcome.node;
  }

  get isConnected() {
    return this.#session.isOpen;
  }

  // -- messages --

  async request(to, content, options = {}) {
    const { idempotent, onProgress, signal, timeoutMs } = checked("request", options);
    const op = { op: "request", to, ...messageOf(content), ...routeOf(options), idempotent, progress: onProgress && true };
    const onOp = ({ fraction, text }) => onProgress?.(fraction ?? null, text ?? "");
    return new Answer(await this.#session.call(op, { again: idempotent, signal, timeoutMs, onOp }).ended);
  }

  async *stream(to, content, options = {}) {
    const { idempotent, resume, signal, timeoutMs } = checked("stream", options);
    const op = { op: "stream", to, ...messageOf(content), ...routeOf(options), idempotent, resume, ahead: STREAM_AHEAD };
    const items = [];
    let wake = () => {};
    let end = null;
    const onOp = (item) => {
      items.push(item);
      wake();
    };
    const call = this.#session.call(op, { signal, timeoutMs, onOp });
    const finish = (how) => {
      end = how;
      wake();
    };
    call.ended.then(
      () => finish({}),
      (error) => finish({ error }),
    );
    const taken = { count: 0, told: 0, size: 0 };
    try {
      while (items.length || !end) {
        if (!items.length) {
          await new Promise((resolve) => {
            wake = resolve;
          });
          continue;
        }
        const item = items.shift();
        yield new Content(item);
        taken.count++;
        taken.size += (item.text ?? item.data ?? "").length;
        if (taken.count - taken.told >= STREAM_AHEAD / 4 || taken.size >= STREAM_BYTES / 4) {
          this.#session.tell({ op: "taken", id: call.op.id, count: taken.count });
          taken.told = taken.count;
          taken.size = 0;
        }
      }
      if (end.error) throw end.error;
    } finally {
      if (!end) this.#session.cancel(call);
    }
  }

  async send(to, content, options = {}) {
    const { durable } = checked("send", options);
    return this.#send({ op: "send", to, durable }, content, options);
  }

  async broadcast(content, options = {}) {
    return this.#send({ op: "broadcast" }, content, checked("broadcast", options));
  }

  async #send(start, content, { ttlMs, messageType, messageId, timestamp, ...route }) {
    const fields = { ttl_ms: ttlMs, message_type: messageType, message_id: messageId, timestamp };
    const op = { ...start, ...messageOf(content), ...routeOf(route), ...fields };
    const done = await this.#session.call(op).ended;
    return receiptOf(done);
  }

  // -- functions --

  async serve(name, run, options = {}) {
    checked("serve", options);
    if (typeof run !== "function") throw new MeshError("UsageError", "serve takes a name, a function, and options");
    if (this.#functions.has(name)) throw new MeshError("UsageError", `this connection already serves '${name}'`);
    const declared = { stream: run.constructor.name.endsWith("GeneratorFunction"), ...options };
    let onOp;
    const serving = new Promise((resolve) => {
      onOp = resolve;
    });
    const call = this.#session.call({ op: "serve", name, function: declared }, { again: true, onOp });
    this.#functions.set(name, handlerOf(run, declared.stream));
    const ended = call.ended.finally(() => this.#functions.delete(name));
    await Promise.race([serving, ended]);
    ended.catch((error) => {
      if (error.name !== "Cancelled" && !this.#isOver) this.#tell("error", { error });
    });
    return async () => {
      this.#session.cancel(call);
      await ended.catch(() => {});
    };
  }

  // -- groups --

  /** A group whose messages are values, as with `mesh.topic` in Python. Strings and null are sent as JSON too. */
  topic(name) {
    return {
      publish: async (value, options) => this.#publish(name, { text: jsonOf(value), format: "json" }, options),
      subscribe: (listener, options) => this.join(name, listener, options),
      clearRetained: (options) => this.clearRetained(name, options),
    };
  }

  async publish(group, content, options) {
    return this.#publish(group, messageOf(content), options);
  }

  async #publish(group, content, options) {
    const { key, durable, priority, retain, ttlMs } = checked("publish", options);
    const terms = { key, durable, priority: PRIORITIES[priority] ?? priority, retain, ttl_s: seconds(ttlMs) };
    const done = await this.#session.call({ op: "publish", group, ...content, ...terms }).ended;
    return receiptOf(done);
  }

  async clearRetained(group, options) {
    const { key } = checked("clearRetained", options);
    await this.#session.call({ op: "clear_retained", group, key }).ended;
  }

  async join(group, listener, options = {}) {
    checked("join", options);
    if (/(^|[./])(\+($|[./])|#$)/.test(group)) {
      console.warn(`zmesh: "${group}" looks like an MQTT filter: write "." for "/", "*" for "+", and ">" for "#"`);
    }
    const listeners = this.#joined.get(group) ?? new Map();
    const isFirst = listeners.size === 0;
    const membership = {};
    listeners.set(membership, { listener, options });
    this.#joined.set(group, listeners);
    const leave = async () => {
      if (!listeners.delete(membership) || listeners.size) return;
      this.#joined.delete(group);
      try {
        await this.#session.call({ op: "leave", group }, { again: true }).ended;
      } catch (error) {
        if (!this.#isOver) throw error; // else it has left all groups
      }
    };
    try {
      const newest = [...listeners.values()].every((each) => each.options.newest) || undefined;
      const wantsAll = !options.newest && [...listeners.values()].some((each) => each.options.newest);
      const isDurable = [...listeners.values()].some((each) => each.options.durable); // The gateway refuses a conflict.
      if (isFirst || isDurable || wantsAll || options.last || options.lastValues) await this.#join(group, { ...options, newest });
    } catch (error) {
      listeners.delete(membership);
      if (!listeners.size) this.#joined.delete(group);
      throw error;
    }
    return leave;
  }

  #join(group, { last, lastValues, queue, newest, durable }) {
    const op = { op: "join", group, last, last_values: lastValues, queue, newest, durable };
    return this.#session.call(op, { again: true }).ended;
  }

  #published(op) {
    const message = new Message(op);
    for (const [pattern, listeners] of this.#joined) {
      if (op.group === undefined || !matches(pattern, op.group)) continue;
      for (const { listener, options } of [...listeners.values()]) {
        if (options.durable) continue; // Its events arrive as messages, which it acknowledges.
        if (!message.retained || options.last || options.lastValues) this.#run(listener, message);
      }
    }
    if (op.group === undefined && this.#handler) this.#run(this.#handler, message);
  }

  // -- who is there --

  presence(listener, options) {
    checked("presence", options);
    const presence = new Presence();
    const tell = () => {
      if (!presence.changes.length) return;
      this.#run(listener, presence);
      presence.changes = [];
    };
    const onOp = (change) => {
      presence.apply(change);
      queueMicrotask(tell); // once for all that came together
    };
    this.#presences.add(presence);
    const stop = this.#follow({ op: "presence" }, onOp);
    return () => {
      this.#presences.delete(presence);
      stop();
    };
  }

  // -- shared values --

  async get(key, options) {
    const { consistency } = checked("get", options);
    return new Value(await this.#session.call({ op: "get", key, consistency }, { again: true }).ended);
  }

  async put(key, content, options) {
    const { consistency, ttlMs, seen } = checked("put", options);
    const op = { op: "put", key, ...contentOf(content), consistency, ttl_s: seconds(ttlMs), seen: seen && (seen.seen ?? {}) };
    return new Value({ ...op, seen: (await this.#session.call(op).ended).seen });
  }

  /** Add to a counter that all agents share. Returns its value. */
  async add(key, amount = 1, options) {
    checked("add", options);
    return (await this.#session.call({ op: "add", key, amount }).ended).other.counter;
  }

  async delete(key, options) {
    const { consistency } = checked("delete", options);
    await this.#session.call({ op: "delete", key, consistency }).ended;
  }

  async keys(prefix = "", options) {
    checked("keys", options);
    return (await this.#session.call({ op: "keys", prefix }, { again: true }).ended).keys;
  }

  watch(prefix, listener, options) {
    const { consistency } = checked("watch", options);
    return this.#follow({ op: "watch", prefix, consistency }, (op) => this.#run(listener, new Value(op)));
  }

  /** A subscription that continues in every session. Returns a function that ends it. */
  #follow(op, onOp) {
    const call = this.#session.call(op, { again: true, onOp });
    let isStopped = false;
    call.ended.catch((error) => {
      if (!isStopped && !this.#isOver) this.#tell("error", { error });
    });
    return () => {
      if (isStopped) return;
      isStopped = true;
      this.#session.cancel(call);
    };
  }

  // -- messages for this agent --

  #receive(op) {
    if (op.op === "published") this.#published(op);
    else if (op.op === "missed") this.#tell("missed", { count: op.count, group: op.group ?? null });
    else if (op.op === "message") this.#handle(op);
    else if (op.op === "taken") this.#works.get(op.id)?.taken(op.count);
    else if (op.op === "cancel") this.#works.get(op.id)?.abort.abort();
    else if (op.op === "error") this.#tell("error", { error: new MeshError(op.error, op.text) });
  }

  async #handle(op) {
    const { id } = op;
    const work = new Work();
    this.#works.set(id, work);
    const tell = (answer) => {
      if (this.#works.get(id) === work) this.#session.tell({ id, ...answer }); // else nobody waits any more
    };
    const progress = (fraction, text) => tell({ op: "progress", fraction, text });
    try {
      const receiver = op.group === undefined ? this.#handler : this.#memberOf(op);
      const handler = op.function === undefined ? receiver : this.#functions.get(op.function);
      if (!handler) throw new MeshError("NoHandler", "this client does not accept messages");
      const answer = await handler(new Message(op, work.abort.signal, progress));
      if (typeof answer?.next === "function") await this.#sendItems(answer, op.kind === "stream", work, tell);
      else if (op.kind === "stream") await this.#sendItems([answer], true, work, tell);
      else if (op.kind === "request") tell({ op: "answer", ...messageOf(answer) });
      else tell({ op: "done" });
    } catch (error) {
      tell({ op: "error", error: error?.name ?? "Error", text: String(error?.message ?? error) });
    } finally {
      if (this.#works.get(id) === work) this.#works.delete(id);
    }
  }

  /** Who listens for a queue of a group. If nobody does, the message is a durable one for all its listeners. */
  #memberOf({ group, subscription }) {
    const found = [];
    for (const [pattern, listeners] of this.#joined) {
      for (const { listener, options } of listeners.values()) {
        if (!matches(pattern, group) || subscription !== (options.durable ? pattern : undefined)) continue;
        if (options.queue !== undefined) return listener;
        found.push(listener);
      }
    }
    return found.length ? (message) => Promise.all(found.map(async (listener) => listener(message))) : undefined;
  }

  /** The items of a generator: one by one, or joined for a requester that takes no stream. */
  async #sendItems(items, isStream, work, tell) {
    const joined = [];
    for await (const item of items) {
      if (work.abort.signal.aborted) return;
      const content = contentOf(item);
      if (!isStream) {
        joined.push(new Content(content).bytes);
        continue;
      }
      await work.room(mostBytesOf(content));
      tell({ op: "item", ...content });
    }
    tell(isStream ? { op: "end" } : { op: "answer", ...contentOf(new Uint8Array(await new Blob(joined).arrayBuffer())) });
  }

  // -- connections --

  #connected(resumed, isFirst) {
    if (!resumed && !isFirst) {
      for (const work of this.#works.values()) work.abort.abort();
      this.#works.clear();
      for (const presence of this.#presences) presence.clear();
      for (const [group, listeners] of this.#joined) this.#joinAgain(group, [...listeners.values()]);
    }
    this.#tell("connected", { resumed });
  }

  async #joinAgain(group, listeners) {
    this.#tell("missed", { count: null, group }); // nobody has counted
    const last = Math.max(...listeners.map(({ options }) => options.last ?? 0)) || undefined;
    const lastValues = listeners.some(({ options }) => options.lastValues) || undefined;
    const newest = listeners.every(({ options }) => options.newest) || undefined;
    try {
      await this.#join(group, { ...listeners[0].options, last, lastValues, newest });
    } catch (error) {
      this.#tell("error", { error });
    }
  }

  #closed(error) {
    this.#isOver = true;
    for (const work of this.#works.values()) work.abort.abort();
    this.#works.clear();
    this.#tell("closed", { error });
  }

  /** Leave the mesh. What was not sent is lost: await your calls before. */
  close() {
    this.#session.end(new MeshError("Closed", "this connection was closed"));
  }

  #run(listener, argument) {
    try {
      const result = listener(argument);
      result?.catch?.((error) => this.#tell("error", { error }));
    } catch (error) {
      this.#tell("error", { error });
    }
  }

  #tell(name, detail) {
    const event = new Event(name, { cancelable: true });
    event.detail = detail;
    const isUnhandled = this.dispatchEvent(event); // nobody has called preventDefault()
    if (name === "error" && isUnhandled) console.error("zmesh:", detail.error);
  }
}

const PRIORITIES = { low: 0, normal: 1, high: 2, critical: 3 };
const seconds = (ms) => (ms === undefined ? undefined : ms / 1000);

/** The ids of a sent message. */
function receiptOf({ message_id: messageId, durable_id: durableId }) {
  return durableId ? { messageId, durableId } : { messageId };
}

/** The fields of all that goes to an agent. */
function routeOf({ timeoutMs, idleTimeoutMs, priority, choice, key }) {
  return { timeout_s: seconds(timeoutMs), idle_timeout_s: seconds(idleTimeoutMs), priority: PRIORITIES[priority] ?? priority, choice, key };
}

/** Connect to a gateway: to the one that this file came from, unless a `url` is given. */
export async function connect(options = {}) {
  checked("connect", options);
  if (!globalThis.WebSocket) throw new MeshError("UsageError", "zmesh.js needs a browser, or Node.js 26 or newer");
  const url = new URL(options.url ?? new URL("v1/socket", import.meta.url), globalThis.location?.href);
  url.protocol = url.protocol.replace("http", "ws");
  if (!url.protocol.startsWith("ws")) {
    throw new MeshError("UsageError", "the gateway's URL is required: connect({ url: 'http://HOST:PORT', token })");
  }
  return new Mesh({ bufferBytes: BUFFER_BYTES, capabilities: [], metadata: {}, ...options, urls: socketsAt(url) })._begin();
}
