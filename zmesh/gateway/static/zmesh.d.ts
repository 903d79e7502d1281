/** Types of zmesh.js. docs/reference/websocket.md has the limits and the protocol. */

/** What can be sent: text and bytes as they are, and anything else as JSON. */
export type Payload = string | ArrayBuffer | ArrayBufferView | object | number | boolean | null | undefined;

/** Whatever fails. */
export class MeshError extends Error {
  /** A word for programs: "RequestTimeout", "UnknownAgent", "Refused", "SessionLost", "BufferFull" ... */
  name: string;
  constructor(name: string, text: string);
}

/** What came from the mesh. */
export class Content {
  /** As text; bytes that are none become U+FFFD. */
  readonly text: string;
  readonly bytes: Uint8Array;
  /** The value of a JSON or packed payload. Throws `SyntaxError` for any other. */
  json<T = any>(): T;
}

export class Answer extends Content {
  /** The id of the agent that has answered. */
  readonly from: string;
}

export class Message<T = any> extends Content {
  /** How the sender has encoded the payload. */
  readonly format: "bytes" | "json" | "packed";
  /** The payload, decoded by its format. Opaque bytes are a string if they are UTF-8. Throws like `json`. */
  readonly value: T;
  /** The id of the sending agent, which `Mesh.send` and `Mesh.request` take. */
  readonly from: string;
  /** The name of its node. */
  readonly node: string;
  /** What is wanted: nothing ("message", "published"), an answer ("request"), or items ("stream"). */
  readonly kind: "message" | "request" | "stream" | "published";
  /** The group that it was published to. */
  readonly group: string | null;
  readonly key: string;
  /** Whether it was published before this agent joined. */
  readonly retained: boolean;
  /** How long the requester waits; null for no limit. */
  readonly timeoutMs: number | null;
  /** Of a stream: how many items the requester has already. */
  readonly offset: number;
  /** The unique id of a durable message, which is the same in each redelivery; "" for any other. */
  readonly durableId: string;
  /** Which delivery of a durable message this is, from 1. Throw an error named "InvalidArguments" to end the retries. */
  readonly attempt: number;
  /** Present with the option `details` of `connect`. */
  readonly details?: { message_id: string; message_type: number; priority: number; timestamp: number; ttl_ms: number };
  /** Aborted when nobody waits any more; undefined for what is published. */
  readonly signal: AbortSignal | undefined;
  /** Tell the requester how far the work is: a fraction from 0 to 1, or null, and a line of text. */
  progress(fraction: number | null, text?: string): void;
}

export class Value extends Content {
  readonly key: string;
  /** False for a key that holds nothing. */
  readonly exists: boolean;
  /** The version that this is. */
  readonly seen: Record<string, number> | null;
  /** What else the key holds, by its kind: `{ counter: 3 }`. */
  readonly other: Record<string, any>;
  /** Present with the option `details` of `connect`. `agent` is the writer, and `conflicts` are concurrent values. */
  readonly details?: { version: number; agent: string; conflicts: (Content & { version: number; agent: string })[] };
}

export interface NodeRow {
  node: string;
  status: "active" | "inactive" | "disconnected" | "maintenance";
  address?: string;
  zone?: string;
  /** The members that forward to it, because some nodes cannot dial it. */
  relays?: string[];
}

export interface AgentRow {
  agent: string;
  node: string;
  capabilities: string[];
  status: NodeRow["status"];
  metadata: Record<string, string>;
}

export interface Change {
  /** "node_joined", "node_suspected", "node_died", "agent_added", "agent_removed" ... */
  kind: string;
  node: NodeRow;
  agent: AgentRow | null;
  reason: string;
}

/** Who is there now, and what has changed since the last call. */
export interface Presence {
  readonly nodes: NodeRow[];
  readonly agents: AgentRow[];
  readonly changes: Change[];
}

/** How the agent of a capability is chosen, and how urgent a message is. */
export interface Route {
  choice?:
    | "round-robin"
    | "random"
    | "least-outstanding"
    | "power-of-two"
    | "weighted"
    | "rendezvous"
    | "sticky"
    | "nearest";
  /** For "rendezvous" and "sticky". */
  key?: string;
  priority?: "low" | "normal" | "high" | "critical";
}

export interface RequestOptions extends Route {
  timeoutMs?: number;
  /** The longest silence: no answer, and no sign of work. */
  idleTimeoutMs?: number;
  /** The handler may run twice: the request is made again when an agent or the session is lost. */
  idempotent?: boolean;
  onProgress?: (fraction: number | null, text: string) => void;
  signal?: AbortSignal;
}

export interface StreamOptions extends Route {
  timeoutMs?: number;
  idleTimeoutMs?: number;
  idempotent?: boolean;
  /** Continue with another agent, or the same one when it is back, if the handler is resumable. */
  resume?: boolean;
  signal?: AbortSignal;
}

export interface MessageOptions extends Pick<Route, "priority"> {
  ttlMs?: number;
  /** A number of Python's `MessageType`. */
  messageType?: number;
  messageId?: string;
  /** It cannot be set for a durable message. */
  timestamp?: number;
}

export interface SendOptions extends Route, MessageOptions {
  /** Keep it on the disk of the gateway's node until it is handled. */
  durable?: boolean;
}

export interface Receipt {
  messageId: string;
  /** The unique id of the send, if the message is durable. */
  durableId?: string;
}

export interface PublishOptions {
  key?: string;
  durable?: boolean;
  priority?: Route["priority"];
  /** Keep the value in the mesh for subscribers with `lastValues`, until a newer one replaces it. */
  retain?: boolean;
  /** With `retain`, how long to keep the value. */
  ttlMs?: number;
}

export interface Topic<T> {
  /** Publish any value as JSON, including a string or null. */
  publish(value: T, options?: PublishOptions): Promise<Receipt>;
  /** Receive messages, like `Mesh.join`. Returns a function that ends the subscription. */
  subscribe(listener: (message: Message<T>) => unknown, options?: JoinOptions): Promise<() => Promise<void>>;
  /** Remove the retained value of a key. */
  clearRetained(options?: { key?: string }): Promise<void>;
}

export interface JoinOptions {
  /** So many retained messages of each name and publisher come first. */
  last?: number;
  /** All retained messages come first. */
  lastValues?: boolean;
  /** When one message has arrived, the newest comes next, and older ones are dropped. */
  newest?: boolean;
  /** Of the members of a queue one gets each message. */
  queue?: string;
  /** Keep durable events for the `queue` while it has no member. An event is handled when the listener has finished. */
  durable?: boolean;
}

export interface ServeOptions {
  /** The documentation that lists of functions show. */
  description?: string;
  /** The JSON schema of the arguments: an object with a property for each parameter. */
  arguments?: object;
  /** The JSON schema of the result, or of each item. */
  result?: object;
  /** Whether the function returns items to iterate over. The default is true for a generator function. */
  stream?: boolean;
  /** The names of the errors that the function throws on purpose. */
  raises?: string[];
  /** The maximum number of calls at a time. */
  concurrency?: number;
}

export type Consistency = "eventual" | "causal" | "quorum" | "strong";

/** What a handler returns: an answer, or a generator of items for a stream. */
export type HandlerAnswer = Payload | AsyncIterator<Payload> | Iterator<Payload>;

export interface ConnectOptions {
  /** Of the gateway, such as `http://host/mesh`; by default the one that zmesh.js came from. */
  url?: string | URL;
  /** What `zmesh token` has printed, or a function that gets a new one whenever it is needed. */
  token: string | (() => string | Promise<string>);
  /** The id of this program's agent. The default is an unused one. */
  agentId?: string;
  /** Receive all fields of messages, and the versions and conflicts of shared values. */
  details?: boolean;
  /** What others find this agent by. */
  capabilities?: string[];
  metadata?: Record<string, string>;
  /** Gets the messages for this program, which is an agent of its own with one. */
  handler?: (message: Message) => HandlerAnswer | Promise<HandlerAnswer> | void;
  /** How much may wait for the gateway before calls are refused with "BufferFull"; 8 MiB. */
  bufferBytes?: number;
}

export interface MeshEvents {
  /** `resumed` is false where the gateway had no session to resume. */
  connected: { resumed: boolean };
  disconnected: { error: MeshError };
  /** Messages of a group will not come; null where nobody has counted them. */
  missed: { count: number | null; group: string | null };
  /** Something failed that no call waits for. It is logged unless `preventDefault` is called. */
  error: { error: Error };
  /** The connection is over for good. */
  closed: { error: MeshError };
}

export interface MeshEvent<T> extends Event {
  readonly detail: T;
}

export class Mesh extends EventTarget {
  /** The id by which others send to this program; null without a handler. */
  readonly agentId: string | null;
  /** The name of the gateway's node. */
  readonly node: string;
  readonly isConnected: boolean;

  request(to: string, content?: Payload, options?: RequestOptions): Promise<Answer>;
  /** Leaving the loop over the items cancels the handler. */
  stream(to: string, content?: Payload, options?: StreamOptions): AsyncGenerator<Content, void, undefined>;
  send(to: string, content?: Payload, options?: SendOptions): Promise<Receipt>;
  /** Send to every other agent of the mesh. The token needs the permission `send to everyone`. */
  broadcast(content?: Payload, options?: MessageOptions): Promise<Receipt>;

  /** Serve a function that any program of the mesh can call. Returns a function that stops serving it. */
  serve<A = any>(name: string, run: (args: A, call: Message) => unknown, options?: ServeOptions): Promise<() => Promise<void>>;

  /** A group whose messages are values, as with `mesh.topic` in Python. */
  topic<T = any>(name: string): Topic<T>;
  /** Publish to all other subscribers. Unlike `Topic.publish`, this sends strings and bytes unchanged. */
  publish(group: string, content?: Payload, options?: PublishOptions): Promise<Receipt>;
  /** Remove the retained value of a group and key. */
  clearRetained(group: string, options?: { key?: string }): Promise<void>;
  /** Returns a function that leaves the group. */
  join(group: string, listener: (message: Message) => unknown, options?: JoinOptions): Promise<() => Promise<void>>;

  /** Returns a function that ends it. */
  presence(listener: (presence: Presence) => unknown): () => void;

  get(key: string, options?: { consistency?: Consistency }): Promise<Value>;
  /** With `seen`, a value that was read, only that one is replaced; a strong one fails with "ValueChanged" then. */
  put(
    key: string,
    content: Payload,
    options?: { consistency?: Consistency; ttlMs?: number; seen?: Value },
  ): Promise<Value>;
  /** Add to a counter that all agents share. Returns its value. */
  add(key: string, amount?: number): Promise<number>;
  delete(key: string, options?: { consistency?: Consistency }): Promise<void>;
  keys(prefix?: string): Promise<string[]>;
  /**
   * The values whose keys begin with `prefix`, and each that changes; with the consistency "strong", the value of that
   * key alone. Returns a function that ends it.
   */
  watch(prefix: string, listener: (value: Value) => unknown, options?: { consistency?: Consistency }): () => void;

  /** Leave the mesh. */
  close(): void;

  addEventListener<K extends keyof MeshEvents>(
    type: K,
    listener: (event: MeshEvent<MeshEvents[K]>) => void,
    options?: boolean | AddEventListenerOptions,
  ): void;
  addEventListener(type: string, listener: EventListenerOrEventListenerObject | null, options?: boolean | AddEventListenerOptions): void;
}

/** Connect to a gateway. Rejects if it refuses, or if none answers within 10 s. */
export function connect(options: ConnectOptions): Promise<Mesh>;
