//! The data types, and their form on the wire (docs/spec/18-zeromq-frontend.md).
use serde::{Deserialize, Serialize};
use serde_json::{json, Value};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{collections::BTreeMap, env, fmt, time::Duration};

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// An endpoint, a key or an argument is malformed.
    Invalid(String),
    /// The keys are unknown, expired or revoked, or are those of another machine.
    KeysRejected,
    /// The call was not sent, so it is safe to repeat.
    NotConnected,
    /// The node was lost before it replied. The call may have had its effect.
    ConnectionLost,
    /// No reply or message came in time. A call may have had its effect.
    Timeout,
    /// The node replied with an error of the HTTP API, such as `Refused`, `UnknownAgent` or `HandlerFailed`. Shared
    /// state adds `ConcurrentWrites`, `ValueChanged`, `MinorityPartition` and `JournalError`.
    Node { name: String, message: String },
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(match self {
            Self::Invalid(message) | Self::Node { message, .. } => message,
            Self::KeysRejected => "the node rejects the keys: run 'zmesh token NAME --curve' on its machine",
            Self::NotConnected => "no node is connected: check the endpoints, and that zmesh-node runs with --zmq",
            Self::ConnectionLost => "the node was lost before it replied: repeat the call if it may run twice",
            Self::Timeout => "nothing came within the timeout",
        })
    }
}

impl std::error::Error for Error {}

/// A node's frontend, as in `tcp://desk:5555` or `tcp://[::1]:5555`, with the CURVE keys for it in Z85.
#[derive(Clone)]
pub struct Endpoint {
    pub address: String,
    pub server_key: String,
    pub public_key: String,
    pub secret_key: String,
}

#[derive(Clone)]
pub struct NetworkConfig {
    /// One node is used at a time. When it is lost, the next one takes over.
    pub endpoints: Vec<Endpoint>,
    /// The timeout of each call, 30 s by default.
    pub timeout: Duration,
    /// A node that answers nothing for this long is lost, 10 s by default.
    pub silence_timeout: Duration,
    /// How many unacknowledged messages an agent may have, 1 by default.
    pub concurrency: u16,
}

impl NetworkConfig {
    pub fn new(endpoints: Vec<Endpoint>) -> Self {
        Self { endpoints, timeout: Duration::from_secs(30), silence_timeout: Duration::from_secs(10), concurrency: 1 }
    }

    /// Takes the keys from the variables that `zmesh token NAME --curve` prints. Each variable has one key for all
    /// addresses, or one for each, separated by spaces.
    pub fn from_env(addresses: impl IntoIterator<Item = impl Into<String>>) -> Result<Self> {
        let endpoint = |(index, address): (usize, String)| {
            let key = |name: &str| {
                let key = env::var(name).unwrap_or_default().split_whitespace().cycle().nth(index).map(String::from);
                key.ok_or_else(|| Error::Invalid(format!("set {name}, which 'zmesh token NAME --curve' prints")))
            };
            let server_key = key("CURVE_SERVERKEY")?;
            let public_key = key("CURVE_PUBLICKEY")?;
            Ok(Endpoint { address, server_key, public_key, secret_key: key("CURVE_SECRETKEY")? })
        };
        addresses.into_iter().map(Into::into).enumerate().map(endpoint).collect::<Result<_>>().map(Self::new)
    }
}

/// Opaque bytes, or a value. The node converts the typed values of Python to and from JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Payload {
    Bytes(Vec<u8>),
    Json(Value),
}

impl Payload {
    pub fn bytes(bytes: impl Into<Vec<u8>>) -> Self {
        Self::Bytes(bytes.into())
    }

    pub(crate) fn read(item: &Value) -> Self {
        item.get("value").cloned().map_or_else(|| Self::Bytes(data(item)), Self::Json)
    }

    pub(crate) fn add_to(&self, mut arguments: Value) -> Value {
        match self {
            Self::Bytes(bytes) => arguments["data"] = base64::encode(bytes).into(),
            Self::Json(value) => arguments["value"] = value.clone(),
        }
        arguments
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Self::Bytes(bytes) => String::from_utf8_lossy(bytes).fmt(formatter),
            Self::Json(value) => value.fmt(formatter),
        }
    }
}

/// A message's label. A received `Query` is a request, whose sender waits for the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MessageType {
    StateSync,
    Command,
    Query,
    Response,
    Heartbeat,
    Broadcast,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MessagePriority {
    Low,
    Normal,
    High,
    Critical,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConsistencyLevel {
    #[default]
    Eventual,
    Causal,
    Quorum,
    Strong,
}

impl ConsistencyLevel {
    pub(crate) fn name(self) -> &'static str {
        ["eventual", "causal", "quorum", "strong"][self as usize]
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentMessage {
    /// An agent that this program has registered, or 0 for the agent that represents its token.
    pub from_agent: u64,
    /// The receiver. A message with neither this nor a `capability` is a broadcast.
    pub to_agent: Option<u64>,
    pub capability: Option<String>,
    pub payload: Payload,
    pub message_type: MessageType,
    pub priority: MessagePriority,
    /// How many milliseconds the message may wait in queues. 0 means no limit.
    pub ttl: u64,
    /// Whether the sender's node stores the message until it is acknowledged.
    pub durable: bool,
    /// The node sets the id, and the timestamp in milliseconds since the epoch.
    pub message_id: String,
    pub timestamp: u64,
    /// A received durable message has this unique id, which is the same each time that it is delivered.
    #[serde(default)]
    pub durable_id: String,
    /// Which delivery of a durable message this is. It is 1 for other messages.
    #[serde(default = "first_attempt")]
    pub attempt: u64,
}

fn first_attempt() -> u64 {
    1
}

impl AgentMessage {
    pub fn new(from_agent: u64, to_agent: Option<u64>, payload: Payload) -> Self {
        Self { from_agent, to_agent, payload, ..Self::read(&Value::Null) }
    }

    /// A message for one of the agents with a capability.
    pub fn to_capability(from_agent: u64, capability: &str, payload: Payload) -> Self {
        Self { capability: Some(capability.into()), ..Self::new(from_agent, None, payload) }
    }

    pub(crate) fn read(item: &Value) -> Self {
        use {MessagePriority::*, MessageType::*};
        let index = |name: &str| item[name].as_u64().unwrap_or(1) as usize;
        let types = [StateSync, Command, Query, Response, Heartbeat, Broadcast];
        Self {
            from_agent: number(&item["from"]),
            to_agent: item["to"].as_u64(),
            capability: None,
            payload: Payload::read(item),
            message_type: *types.get(index("message_type")).unwrap_or(&Command),
            priority: *[Low, Normal, High, Critical].get(index("priority")).unwrap_or(&Normal),
            ttl: number(&item["ttl_ms"]),
            durable: false,
            message_id: text(&item["message_id"]),
            timestamp: number(&item["timestamp"]),
            durable_id: text(&item["durable_id"]),
            attempt: item["attempt"].as_u64().unwrap_or_else(first_attempt),
        }
    }

    /// The arguments that sends and requests have in common.
    pub(crate) fn arguments(&self) -> Value {
        let mut arguments = self.payload.add_to(json!({}));
        if self.priority != MessagePriority::Normal {
            arguments["priority"] = (self.priority as u8).into();
        }
        if let Some(to) = self.to_agent.map(Value::from).or_else(|| self.capability.clone().map(Value::from)) {
            arguments["to"] = to;
        }
        arguments
    }
}

/// An agent in the registry. `status` is `active`, `inactive`, `disconnected` or `maintenance`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentNode {
    pub agent_id: u64,
    pub node_id: String,
    pub capabilities: Vec<String>,
    pub status: String,
    pub metadata: BTreeMap<String, String>,
}

impl AgentNode {
    pub(crate) fn read(row: &Value) -> Self {
        Self {
            agent_id: number(&row["agent"]),
            node_id: text(&row["node"]),
            capabilities: list(&row["capabilities"], text),
            status: text(&row["status"]),
            metadata: map(&row["metadata"], text),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DistributedState {
    pub state_id: String,
    /// The writer, or 0 for none.
    pub agent_id: u64,
    pub data: Vec<u8>,
    /// A number that grows with each write. A watch reports a deleted key with 0.
    pub version: u64,
    /// The writes that this value follows. It is empty for a new state.
    pub vector_clock: BTreeMap<String, u64>,
    pub consistency_level: ConsistencyLevel,
    /// The values that were written concurrently. To resolve them, merge them into `data`, and clear this list.
    pub conflicts: Vec<Vec<u8>>,
    /// The crate's record of whether the next write of this state is an update.
    #[serde(skip)]
    pub written: WrittenFlag,
}

impl DistributedState {
    pub fn new(state_id: &str, agent_id: u64, data: impl Into<Vec<u8>>) -> Self {
        Self { state_id: state_id.into(), agent_id, data: data.into(), ..Self::default() }
    }

    pub(crate) fn read(state_id: &str, consistency_level: ConsistencyLevel, item: &Value) -> Self {
        Self {
            version: number(&item["version"]),
            vector_clock: map(&item["seen"], number),
            consistency_level,
            conflicts: list(&item["conflicts"], data),
            ..Self::new(state_id, number(&item["agent"]), data(item))
        }
    }

    pub(crate) fn is_update(&self) -> bool {
        !self.vector_clock.is_empty() && !self.written.get()
    }
}

/// Whether a state has been written since it was read, or is the result of an overwrite. Comparisons ignore it.
#[derive(Debug, Default)]
pub struct WrittenFlag(AtomicBool);

impl WrittenFlag {
    fn get(&self) -> bool {
        self.0.load(Relaxed)
    }

    pub(crate) fn set(&self, is_written: bool) {
        self.0.store(is_written, Relaxed);
    }
}

impl Clone for WrittenFlag {
    fn clone(&self) -> Self {
        Self(self.get().into())
    }
}

impl PartialEq for WrittenFlag {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for WrittenFlag {}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub topic: String,
    pub key: String,
    pub payload: Payload,
    pub message_id: String,
    /// A durable event has this id, which is the same each time that it is delivered.
    #[serde(default)]
    pub durable_id: String,
    /// Which delivery of a durable event this is. It is 1 for other events.
    #[serde(default = "first_attempt")]
    pub attempt: u64,
}

impl Event {
    pub(crate) fn read(item: &Value) -> Self {
        Self {
            topic: text(&item["topic"]),
            key: text(&item["key"]),
            payload: Payload::read(item),
            message_id: text(&item["message_id"]),
            durable_id: text(&item["durable_id"]),
            attempt: item["attempt"].as_u64().unwrap_or_else(first_attempt),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct PublishOptions<'a> {
    pub key: &'a str,
    /// Whether the node stores the event until its subscribers have acknowledged it.
    pub durable: bool,
    /// Whether the event is kept for later subscribers, until `ttl` has passed or a newer one has the same key.
    pub retain: bool,
    pub ttl: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct SubscribeOptions<'a> {
    /// The members of a queue group share the events.
    pub queue: Option<&'a str>,
    /// Whether durable events wait for the queue group while it has no member.
    pub durable: bool,
    /// Whether the retained values come first.
    pub last_values: bool,
}

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}

/// Agent ids come as strings.
pub(crate) fn number(value: &Value) -> u64 {
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).unwrap_or(0)
}

pub(crate) fn list<T>(value: &Value, read: fn(&Value) -> T) -> Vec<T> {
    value.as_array().into_iter().flatten().map(read).collect()
}

fn map<T>(value: &Value, read: fn(&Value) -> T) -> BTreeMap<String, T> {
    value.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), read(value))).collect()
}

fn data(item: &Value) -> Vec<u8> {
    base64::decode(item["data"].as_str().unwrap_or_default()).unwrap_or_default()
}
