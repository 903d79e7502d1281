#![doc = include_str!("../README.md")]
mod connection;
mod types;

use connection::{lane_of, Connection, Request};
pub use serde_json::{json, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake};
use std::{future::Future, ops::Deref, thread, time::Duration};
pub use types::*;

const BATCH: usize = 500; // The node closes a connection with too many waiting requests.

/// A program's place in the mesh. Clones share it, and can be used from any thread.
///
/// When its node is lost, it continues at the next endpoint with its agents and subscriptions. Reads and idempotent
/// calls are repeated there. Any other call that was sent fails with [`Error::ConnectionLost`].
#[derive(Clone)]
pub struct AgentNetworkManager {
    connection: Arc<Connection>,
    subscriptions: Arc<Mutex<Vec<Weak<Connection>>>>,
    context: zmq::Context,
    config: NetworkConfig,
    // A new field of `NetworkConfig` would break the programs that list all its fields.
    uses_lanes: bool,
}

impl AgentNetworkManager {
    /// Connects to the first endpoint that accepts the keys.
    pub async fn join_network(config: NetworkConfig) -> Result<Self> {
        Self::join(config, false).await
    }

    /// Like `join_network`, but a busy receiver delays only the writes to its id, capability or topic.
    ///
    /// Writes to different destinations can then overtake each other. The node also cancels a call that has timed out
    /// or was dropped, once other calls need its slot or its memory.
    pub async fn join_with_lanes(config: NetworkConfig) -> Result<Self> {
        Self::join(config, true).await
    }

    async fn join(config: NetworkConfig, uses_lanes: bool) -> Result<Self> {
        let context = zmq::Context::new();
        let connection = Arc::new(Connection::open(&context, &config, uses_lanes, None).await?);
        Ok(Self { connection, subscriptions: Arc::default(), context, config, uses_lanes })
    }

    /// A clone whose calls have another timeout.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { config: NetworkConfig { timeout, ..self.config.clone() }, ..self.clone() }
    }

    /// Creates an agent, which lasts until the result is dropped. With the id 0, each node that it uses chooses one,
    /// and the earlier ones remain valid as `from_agent`.
    pub async fn register_agent(&self, id: u64, capabilities: &[&str], metadata: &[(&str, &str)]) -> Result<Agent> {
        let metadata: BTreeMap<_, _> = metadata.iter().copied().collect();
        let mut arguments = json!({"id": (id != 0).then_some(id), "capabilities": capabilities, "metadata": metadata});
        arguments["concurrency"] = self.config.concurrency.into();
        arguments["replaceable"] = true.into();
        self.open("zmesh.register", arguments, AgentMessage::read).await
    }

    /// Returns the message's id when the node has accepted the message.
    pub async fn send_message(&self, message: &AgentMessage) -> Result<String> {
        let (service, arguments) = send_arguments(message);
        let sender = self.connection_of(message.from_agent)?;
        let reply = sender.call(Request::new(service, arguments), self.config.timeout).await?;
        Ok(text(&reply["message_id"]))
    }

    /// Sends messages in order, with one reply for hundreds. After an error, any of the others may have been sent.
    pub async fn send_messages(&self, messages: &[AgentMessage]) -> Result<()> {
        let mut request = Request::default();
        let mut lanes = BTreeSet::new();
        let route =
            |message: &AgentMessage| (message.from_agent, message.to_agent.is_some(), message.capability.is_some());
        for (index, message) in messages.iter().enumerate() {
            let (service, mut arguments) = send_arguments(message);
            let is_last = request.bodies.len() == BATCH || messages.get(index + 1).map(route) != Some(route(message));
            if !is_last {
                arguments["reply"] = false.into();
            }
            request.bodies.push(arguments.to_string());
            lanes.insert(lane_of(service, &arguments));
            if is_last {
                // A batch for several receivers has its own lane, so that a busy one delays no send to the others.
                request.lane = std::mem::take(&mut lanes).into_iter().fold(0, u64::wrapping_add);
                request.service = service.into();
                self.connection_of(message.from_agent)?.call(std::mem::take(&mut request), self.config.timeout).await?;
            }
        }
        Ok(())
    }

    /// Sends to every agent of the mesh.
    pub async fn broadcast_message(&self, from_agent: u64, payload: Payload) -> Result<String> {
        self.send_message(&AgentMessage::new(from_agent, None, payload)).await
    }

    /// Writes a value, and returns the key's state.
    ///
    /// The first write of a state that was read, or that an update has returned, is an *update*. It fails with the
    /// node's error `ConcurrentWrites` if the key has changed since, or has updates in `conflicts` that are not merged.
    /// Other writes overwrite the key. At `Strong`, every outdated state fails with `ValueChanged`.
    pub async fn sync_state(&self, state: &DistributedState) -> Result<DistributedState> {
        self.put_state(state, !state.vector_clock.is_empty()).await
    }

    /// Like `sync_state`, for a strong key. Fails with the node's error `ValueChanged` if the key has changed since
    /// `state` was read, or exists although `state` is new.
    pub async fn sync_state_checked(&self, state: &DistributedState) -> Result<DistributedState> {
        if state.consistency_level != ConsistencyLevel::Strong {
            let message = "a checked write needs ConsistencyLevel::Strong: at other levels, use sync_state";
            return Err(Error::Invalid(message.into()));
        }
        self.put_state(state, true).await
    }

    async fn put_state(&self, state: &DistributedState, sends_clock: bool) -> Result<DistributedState> {
        let level = state.consistency_level;
        let seen = sends_clock.then_some(&state.vector_clock);
        let mut arguments = json!({"key": state.state_id, "consistency": level.name(), "seen": seen, "details": true});
        arguments["data"] = base64::encode(&state.data).into();
        let is_update = state.is_update();
        arguments["update"] = is_update.into();
        arguments["merged"] = (is_update && state.conflicts.is_empty()).into();
        // A state that was read may name another program's agent.
        let writer = self.connection_of(state.agent_id).unwrap_or_else(|_| self.connection.clone());
        let reply = writer.call(Request::new("zmesh.put", arguments), self.config.timeout).await?;
        state.written.set(true);
        let result = DistributedState::read(&state.state_id, level, &reply);
        result.written.set(!is_update);
        Ok(result)
    }

    /// Ends the agents, subscriptions and open calls of all clones.
    pub async fn leave_network(&self) -> Result<()> {
        let mut connections = self.open_subscriptions();
        connections.push(self.connection.clone());
        connections.iter().for_each(|connection| connection.state().is_closing = true);
        for connection in connections {
            connection.wait(self.config.timeout, |state| state.end.clone()).await?;
        }
        Ok(())
    }

    /// Asks an agent, and returns its reply. An `idempotent` request may be handled twice.
    pub async fn request(&self, message: &AgentMessage, idempotent: bool) -> Result<Payload> {
        let mut arguments = message.arguments();
        arguments["timeout_s"] = self.config.timeout.as_secs_f64().into();
        arguments["idempotent"] = idempotent.into();
        let request = Request { is_safe_to_repeat: idempotent, ..Request::new("zmesh.request", arguments) };
        Ok(Payload::read(&self.connection_of(message.from_agent)?.call(request, self.config.timeout).await?))
    }

    /// Calls a function, or a built-in service such as `zmesh.spawn`. A stream's result is the array of its items.
    /// An `idempotent` call may run twice.
    pub async fn call(&self, name: &str, arguments: Value, idempotent: bool) -> Result<Value> {
        let options = json!({"timeout_s": self.config.timeout.as_secs_f64(), "idempotent": idempotent});
        let options = (!name.starts_with("zmesh.")).then(|| options.to_string());
        let request = Request { options, is_safe_to_repeat: idempotent, ..Request::new(name, arguments) };
        self.connection.call(request, self.config.timeout).await
    }

    pub async fn agents(&self) -> Result<Vec<AgentNode>> {
        Ok(list(&self.call("zmesh.agents", json!({}), true).await?, AgentNode::read))
    }

    pub async fn get_state(&self, state_id: &str, level: ConsistencyLevel) -> Result<Option<DistributedState>> {
        let arguments = json!({"key": state_id, "consistency": level.name(), "raw": true, "details": true});
        match self.call("zmesh.get", arguments, true).await {
            Err(Error::Node { name, .. }) if name == "NoSuchKey" => Ok(None),
            result => Ok(Some(DistributedState::read(state_id, level, &result?))),
        }
    }

    /// Delivers each key with the prefix, and then its changes. It leaves out CRDTs.
    pub async fn watch_state(&self, prefix: &str) -> Result<Subscription<DistributedState>> {
        let read = |item: &Value| DistributedState::read(&text(&item["key"]), ConsistencyLevel::Eventual, item);
        self.open("zmesh.watch", json!({"prefix": prefix, "raw": true}), read).await
    }

    pub async fn publish(&self, topic: &str, payload: Payload, options: PublishOptions<'_>) -> Result<()> {
        let PublishOptions { key, durable, retain, ttl } = options;
        let ttl_s = ttl.map(|ttl| ttl.as_secs_f64());
        let arguments = json!({"topic": topic, "key": key, "durable": durable, "retain": retain, "ttl_s": ttl_s});
        self.call("zmesh.publish", payload.add_to(arguments), false).await.map(drop)
    }

    pub async fn clear_retained(&self, topic: &str, key: &str) -> Result<()> {
        self.call("zmesh.clear_retained", json!({"topic": topic, "key": key}), false).await.map(drop)
    }

    /// Subscribes to a topic or a pattern, such as `sensors.>`, until the result is dropped.
    pub async fn subscribe(&self, topic: &str, options: SubscribeOptions<'_>) -> Result<Subscription<Event>> {
        let SubscribeOptions { queue, durable, last_values } = options;
        let given =
            json!({"topic": topic, "queue": queue, "durable": durable, "last_values": last_values, "ack": true});
        self.open("zmesh.subscribe", given, Event::read).await
    }

    async fn open<T>(&self, service: &str, arguments: Value, read: fn(&Value) -> T) -> Result<Subscription<T>> {
        let request = Request::new(service, arguments);
        let connection = Arc::new(Connection::open(&self.context, &self.config, self.uses_lanes, Some(request)).await?);
        let mut subscriptions = self.subscriptions.lock().unwrap();
        if self.connection.state().is_closing {
            return Err(Error::NotConnected);
        }
        subscriptions.retain(|each| each.strong_count() > 0);
        subscriptions.push(Arc::downgrade(&connection));
        Ok(Subscription { connection, read, timeout: self.config.timeout })
    }

    fn open_subscriptions(&self) -> Vec<Arc<Connection>> {
        self.subscriptions.lock().unwrap().iter().filter_map(Weak::upgrade).collect()
    }

    /// An agent sends on the connection that has registered it.
    fn connection_of(&self, agent_id: u64) -> Result<Arc<Connection>> {
        if agent_id == 0 {
            return Ok(self.connection.clone());
        }
        let found = self.open_subscriptions().into_iter().rfind(|each| each.state().agent_ids.contains(&agent_id));
        found.ok_or_else(|| Error::Invalid(format!("agent {agent_id} is not registered here: keep its Agent alive")))
    }
}

fn send_arguments(message: &AgentMessage) -> (&'static str, Value) {
    let mut arguments = message.arguments();
    // Each field costs the node time, so defaults are left out.
    if message.message_type != MessageType::Command || message.ttl != 0 {
        arguments["message_type"] = (message.message_type as u8).into();
        arguments["ttl_ms"] = message.ttl.into();
    }
    if message.durable {
        arguments["durable"] = true.into();
    }
    (if arguments["to"].is_null() { "zmesh.broadcast" } else { "zmesh.send" }, arguments)
}

/// A source of messages, events or changes of state.
pub struct Subscription<T> {
    connection: Arc<Connection>,
    read: fn(&Value) -> T,
    timeout: Duration,
}

pub type Agent = Subscription<AgentMessage>;

impl Agent {
    /// The id under which others reach the agent. If the node has chosen it, it changes with each reconnection.
    pub fn agent_id(&self) -> u64 {
        self.connection.state().agent_id
    }
}

impl<T> Subscription<T> {
    /// Waits for the next item, with `Duration::MAX` for ever. Dropping the future loses nothing.
    pub async fn receive(&self, timeout: Duration) -> Result<Delivery<T>> {
        let (item, session) = self.connection.wait(timeout, |state| Some((state.take_item()?, state.session))).await?;
        let receipt = Receipt { connection: self.connection.clone(), id: item["id"].as_u64(), session };
        Ok(Delivery { item: (self.read)(&item), after_gap: item["after_gap"] == true, receipt, timeout: self.timeout })
    }

    /// Acknowledges up to 10,000 deliveries of this subscription in one request.
    pub async fn ack_all(&self, deliveries: Vec<Delivery<T>>) -> Result<()> {
        let mut receipts: Vec<_> = deliveries.into_iter().map(|delivery| delivery.receipt).collect();
        if receipts.iter().any(|receipt| !Arc::ptr_eq(&receipt.connection, &self.connection)) {
            return Err(Error::Invalid("ack_all got a delivery of another subscription".into()));
        }
        receipts.retain(|receipt| receipt.id.is_some());
        let session = receipts.iter().map(|receipt| receipt.session).max();
        let (latest, lost): (Vec<_>, Vec<_>) = receipts.into_iter().partition(|each| Some(each.session) == session);
        if session.is_some() {
            let ids: Vec<_> = latest.iter().map(|receipt| receipt.id).collect();
            let request = Request { session, ..Request::new("zmesh.ack", json!({ "id": ids })) };
            self.connection.call(request, self.timeout).await?;
            latest.into_iter().for_each(|mut receipt| receipt.id = None);
        }
        if !lost.is_empty() {
            return Err(Error::ConnectionLost);
        }
        Ok(())
    }
}

/// A received item. Dropping it without `ack` or `reply` reports a failure, and a durable item is delivered again.
pub struct Delivery<T> {
    pub item: T,
    /// Whether items may have been lost before this one, because the reader was slow or the node was lost.
    pub after_gap: bool,
    receipt: Receipt,
    timeout: Duration,
}

impl<T> Deref for Delivery<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.item
    }
}

impl<T> Delivery<T> {
    /// Confirms that the item is handled. After [`Error::ConnectionLost`], a durable one may be delivered again.
    pub async fn ack(self) -> Result<()> {
        self.receipt.settle(json!({}), self.timeout).await
    }

    /// Reports that the item is invalid. A durable one becomes a dead letter at once, without further attempts.
    pub async fn reject(self, reason: &str) -> Result<()> {
        self.receipt.settle(json!({ "error": format!("InvalidArguments: {reason}") }), self.timeout).await
    }

    /// Answers a request, and acknowledges it.
    pub async fn reply(self, payload: Payload) -> Result<()> {
        self.receipt.settle(payload.add_to(json!({})), self.timeout).await
    }
}

/// The next item waits for an acknowledgement, so a receipt reports a failure unless the node has confirmed one.
/// The node ignores that report if an acknowledgement came before it.
struct Receipt {
    connection: Arc<Connection>,
    id: Option<u64>,
    session: u64,
}

impl Receipt {
    async fn settle(mut self, mut arguments: Value, timeout: Duration) -> Result<()> {
        if let Some(id) = self.id {
            arguments["id"] = id.into();
            let request = Request { session: Some(self.session), ..Request::new("zmesh.ack", arguments) };
            self.connection.call(request, timeout).await?;
            self.id = None;
        }
        Ok(())
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.connection.state().fail_item(self.session, id, "the delivery was dropped without 'ack'");
        }
    }
}

/// Runs a future on the current thread, for programs without an async runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unparker(thread::Thread);
    impl Wake for Unparker {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Arc::new(Unparker(thread::current())).into();
    let mut future = Box::pin(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => return result,
            Poll::Pending => thread::park(),
        }
    }
}
