//! A connection to one node at a time. A thread owns the socket, keeps the time and wakes the futures, so they need
//! no runtime. The node ends a subscription only when its connection closes, so each subscription has its own.
use crate::types::{number, Endpoint, Error, NetworkConfig, Result};
use serde_json::{json, Value};
use std::collections::{hash_map::DefaultHasher, BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use std::{future::Future, mem, pin::Pin, thread};
use zmq::SocketEvent::{CLOSED, CONNECT_RETRIED, DISCONNECTED, HANDSHAKE_FAILED_AUTH, HANDSHAKE_SUCCEEDED};

const TICK: Duration = Duration::from_millis(100); // Timeouts have this resolution.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INBOX_BYTES: usize = 64 << 20; // Beyond this, items that need no acknowledgement are dropped.
const REJECTED: u32 = 3; // A node closes the handshake of a wrong server key, but so does one that crashes.
const REJECTION_TIME: Duration = Duration::from_secs(10); // A busy node closes any handshake after 12 s.
const SUBSCRIPTION: u64 = 0; // The request id of the subscription. Calls count from 1.
const UNWATCHED: u64 = u64::MAX; // The request id of requests whose replies are ignored.

impl From<zmq::Error> for Error {
    fn from(error: zmq::Error) -> Self {
        if error == zmq::Error::EMFILE {
            return Self::Invalid(
                "too many open sockets: use fewer agents and subscriptions, or raise 'ulimit -n'".into(),
            );
        }
        Self::Invalid(format!("ZeroMQ failed: {error}; an endpoint is tcp://HOST:PORT, and libzmq needs CURVE"))
    }
}

#[derive(Default)]
pub struct Request {
    pub service: String,
    /// Each is sent with the same request id, and the first reply ends the call.
    pub bodies: Vec<String>,
    pub options: Option<String>,
    /// If the connection uses lanes, a write waits only for the earlier writes of its lane.
    pub lane: u64,
    pub is_safe_to_repeat: bool,
    /// The only session in which an acknowledgement is valid.
    pub session: Option<u64>,
}

impl Request {
    pub fn new(service: &str, arguments: Value) -> Self {
        let lane = lane_of(service, &arguments);
        Self { service: service.into(), bodies: vec![arguments.to_string()], lane, ..Self::default() }
    }

    fn send(&self, socket: &zmq::Socket, id: u64) -> zmq::Result<()> {
        let envelope = [id.to_be_bytes(), self.lane.to_be_bytes()].concat();
        // Version 1 saves a frame in each direction, each with its own encryption.
        let header: &[&[u8]] = if self.service == "zmesh.send" { &[b"MDPC01"] } else { &[b"MDPC02", b"\x01"] };
        self.bodies.iter().try_for_each(|body| {
            let head = [&envelope[..]].into_iter().chain(header.iter().copied());
            let texts = [&self.service, body].into_iter().chain(&self.options);
            socket.send_multipart(head.chain(texts.map(String::as_bytes)), zmq::DONTWAIT)
        })
    }
}

/// Each destination and each topic has a lane, and so do broadcasts. All other writes share the lane 0.
pub fn lane_of(service: &str, arguments: &Value) -> u64 {
    let field = match service {
        "zmesh.send" | "zmesh.broadcast" => "to",
        "zmesh.publish" | "zmesh.clear_retained" => "topic",
        _ => return 0,
    };
    let mut hasher = DefaultHasher::new();
    (field, arguments[field].to_string().trim_matches('"')).hash(&mut hasher);
    hasher.finish()
}

#[derive(Default)]
struct Call {
    request: Request,
    was_sent: bool,
    parts: Vec<Value>,
    result: Option<Result<Value>>,
    waker: Option<Waker>,
}

#[derive(Default)]
pub struct State {
    calls: BTreeMap<u64, Call>,
    uses_lanes: bool,
    last_id: u64,
    unsent: Vec<u64>,
    unwatched: Vec<(u64, Request)>,
    inbox: VecDeque<(Value, usize)>,
    inbox_bytes: usize,
    has_gap: bool,
    wakers: Vec<Waker>,
    wakeup: Option<zmq::Socket>,
    /// The number of times that the connection was lost.
    pub session: u64,
    pub agent_id: u64,
    /// Every id that the agent has had, because the program may have kept any of them.
    pub agent_ids: BTreeSet<u64>,
    /// Whether the handshake is done, and the subscription has begun.
    pub is_ready: bool,
    pub has_rejection: bool,
    pub is_closing: bool,
    /// Why the thread has ended.
    pub end: Option<Error>,
}

impl State {
    pub fn take_item(&mut self) -> Option<Value> {
        let (item, size) = self.inbox.pop_front()?;
        self.inbox_bytes -= size;
        Some(item)
    }

    /// Reports that an item was not handled.
    pub fn fail_item(&mut self, session: u64, id: u64, reason: &str) {
        let request = Request::new("zmesh.ack", json!({"id": id, "error": reason}));
        self.post(UNWATCHED, Request { session: Some(session), ..request });
    }

    /// Sends a request without waiting for it.
    fn post(&mut self, id: u64, request: Request) {
        self.unwatched.push((id, request));
        self.wake_thread();
    }

    /// Gives up a call. With lanes, the node may then cancel it, but an acknowledgement is always carried out.
    fn abandon(&mut self, id: u64) {
        if let Some(call) = self.calls.remove(&id).filter(|call| call.result.is_none()) {
            let is_acknowledgement = call.request.session.is_some();
            if is_acknowledgement && !call.was_sent {
                self.post(id, call.request);
            } else if !is_acknowledgement && call.was_sent && self.uses_lanes {
                let request = Request::new("zmesh.abandon", json!({}));
                self.post(id, Request { lane: call.request.lane, session: Some(self.session), ..request });
            }
        }
    }

    fn wake_thread(&self) {
        // A full queue of wakeups is as good as one more.
        let _ = self.wakeup.as_ref().map(|socket| socket.send("", zmq::DONTWAIT));
    }

    fn finish(&mut self, id: u64, result: Result<Value>) {
        if let Some(call) = self.calls.get_mut(&id) {
            call.result.get_or_insert(result);
            self.wakers.extend(call.waker.take());
        }
    }

    fn lose_session(&mut self) {
        self.session += 1;
        self.has_gap |= mem::take(&mut self.is_ready);
        // The node has failed the unacknowledged items, and delivers the durable ones again.
        self.inbox.retain(|(item, _)| item["id"].is_null());
        self.inbox_bytes = self.inbox.iter().map(|(_, size)| size).sum();
        for call in self.calls.values_mut().filter(|call| call.result.is_none()) {
            call.parts.clear();
            if call.request.session.is_some() || (call.was_sent && !call.request.is_safe_to_repeat) {
                call.result = Some(Err(Error::ConnectionLost));
                self.wakers.extend(call.waker.take());
            }
        }
        self.unsent = self.calls.keys().copied().collect();
    }
}

/// The thread ends when this handle is dropped.
pub struct Connection(Arc<Mutex<State>>);

impl Connection {
    pub async fn open(
        context: &zmq::Context,
        config: &NetworkConfig,
        uses_lanes: bool,
        subscription: Option<Request>,
    ) -> Result<Self> {
        for endpoint in &config.endpoints {
            dealer(context, endpoint)?;
        }
        let name = inproc_name();
        let wakeup = context.socket(zmq::PAIR)?;
        wakeup.bind(&name)?;
        let sender = context.socket(zmq::PAIR)?;
        sender.set_linger(0)?;
        sender.connect(&name)?;
        let connection = Self(Arc::new(Mutex::new(State { wakeup: Some(sender), uses_lanes, ..State::default() })));
        let state = connection.0.clone();
        let driver = Driver { state, wakeup, subscription, context: context.clone(), config: config.clone() };
        let spawned = thread::Builder::new().name("zmesh".into()).spawn(move || driver.run());
        spawned.map_err(|error| Error::Invalid(format!("cannot start a thread: {error}")))?;
        match connection.wait(config.timeout, |state| state.is_ready.then_some(())).await {
            Err(Error::Timeout) if connection.state().has_rejection => Err(Error::KeysRejected),
            Err(Error::Timeout) => Err(Error::NotConnected),
            result => result.map(|()| connection),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Waits until `find` returns something.
    pub async fn wait<T>(&self, timeout: Duration, mut find: impl FnMut(&mut State) -> Option<T>) -> Result<T> {
        let start = Instant::now();
        PollFn(|waker: &Waker| {
            let mut state = self.state();
            let result = find(&mut state).map(Ok).or_else(|| state.end.clone().map(Err));
            if !state.wakers.iter().any(|known| known.will_wake(waker)) {
                state.wakers.push(waker.clone());
            }
            result.or_else(|| (start.elapsed() >= timeout).then_some(Err(Error::Timeout)))
        })
        .await
    }

    pub async fn call(&self, request: Request, timeout: Duration) -> Result<Value> {
        let start = Instant::now();
        let pending = {
            let mut state = self.state();
            if request.session.unwrap_or(state.session) != state.session {
                return Err(Error::ConnectionLost);
            }
            state.last_id += 1;
            let id = state.last_id;
            state.calls.insert(id, Call { request, ..Call::default() });
            state.unsent.push(id);
            if state.unsent.len() == 1 {
                state.wake_thread();
            }
            PendingCall(self, id)
        };
        PollFn(|waker: &Waker| {
            let state = &mut *self.state();
            let call = state.calls.get_mut(&pending.1)?;
            if call.result.is_some() {
                return state.calls.remove(&pending.1)?.result;
            }
            call.waker = Some(waker.clone());
            let late = if call.was_sent { Error::Timeout } else { Error::NotConnected };
            let error = state.end.clone().or_else(|| (start.elapsed() >= timeout).then_some(late))?;
            state.abandon(pending.1); // The thread must not send a call that was reported as not sent.
            Some(Err(error))
        })
        .await
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut state = self.state();
        state.is_closing = true;
        state.wake_thread();
    }
}

/// Abandons a call whose future is dropped.
struct PendingCall<'a>(&'a Connection, u64);

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        self.0.state().abandon(self.1);
    }
}

/// `std::future::poll_fn`, which needs Rust 1.64.
struct PollFn<F>(F);

impl<F> Unpin for PollFn<F> {}

impl<T, F: FnMut(&Waker) -> Option<T>> Future for PollFn<F> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context) -> Poll<T> {
        (self.0)(context.waker()).map_or(Poll::Pending, Poll::Ready)
    }
}

/// How the session with one node has ended.
enum Outcome {
    /// The host has no address in the chosen version of IP.
    Unresolved,
    Unreachable,
    HandshakeClosed,
    KeysRejected,
    Lost,
}

struct Driver {
    state: Arc<Mutex<State>>,
    wakeup: zmq::Socket,
    subscription: Option<Request>,
    context: zmq::Context,
    config: NetworkConfig,
}

impl Driver {
    fn run(self) {
        let end = self.fail_over().err().unwrap_or(Error::NotConnected);
        self.state.lock().unwrap().end = Some(end);
        self.wake(true);
    }

    /// Tries the endpoints in turn, with exponential backoff of up to a second.
    fn fail_over(&self) -> Result<()> {
        let mut rejections = vec![0; self.config.endpoints.len()];
        let mut has_accepted = vec![false; rejections.len()];
        // With IPv6, ZeroMQ ignores the IPv4 address of a name that has both, where a node usually listens.
        let mut lacks_ipv4 = vec![false; rejections.len()];
        let mut backoff_ticks = 1;
        for (index, endpoint) in self.config.endpoints.iter().enumerate().cycle() {
            let address = &endpoint.address;
            let uses_ipv6 = lacks_ipv4[index] || address.contains('[');
            let socket = dealer(&self.context, endpoint)?;
            socket.set_ipv6(uses_ipv6)?;
            let start = Instant::now();
            let outcome = self.run_session(&socket, address);
            drop(socket);
            self.state.lock().unwrap().lose_session();
            let may_be_rejected = !has_accepted[index] && start.elapsed() < REJECTION_TIME;
            rejections[index] = match outcome? {
                Outcome::KeysRejected => REJECTED,
                Outcome::HandshakeClosed if may_be_rejected && self.is_greeted(address, uses_ipv6)? => {
                    rejections[index] + 1
                }
                Outcome::HandshakeClosed => 0,
                outcome @ (Outcome::Unresolved | Outcome::Unreachable) => {
                    lacks_ipv4[index] = !uses_ipv6 && matches!(outcome, Outcome::Unresolved);
                    0
                }
                Outcome::Lost => {
                    has_accepted[index] = true;
                    backoff_ticks = 1;
                    0
                }
            };
            if rejections.iter().all(|&count| count >= REJECTED) {
                return Err(Error::KeysRejected);
            }
            self.state.lock().unwrap().has_rejection = rejections.iter().any(|&count| count >= REJECTED);
            for _ in 0..backoff_ticks {
                self.wake(true);
                if self.state.lock().unwrap().is_closing {
                    return Ok(());
                }
                thread::sleep(TICK);
            }
            backoff_ticks = (backoff_ticks * 2).min(10);
        }
        Err(Error::Invalid("give at least one endpoint, such as tcp://desk:5555".into()))
    }

    /// Whether ZeroMQ's greeting comes from an address. A proxy whose node has not started closes without one.
    fn is_greeted(&self, address: &str, uses_ipv6: bool) -> Result<bool> {
        let socket = self.context.socket(zmq::STREAM)?;
        socket.set_ipv6(uses_ipv6)?;
        socket.set_linger(0)?;
        socket.set_rcvtimeo(TICK.as_millis() as i32)?;
        socket.connect(address)?;
        let start = Instant::now();
        let mut is_connected = false;
        while start.elapsed() < self.config.silence_timeout && !self.state.lock().unwrap().is_closing {
            // An empty message reports the connection, and another one its end.
            if let Ok([_, data]) = socket.recv_multipart(0).as_deref() {
                if is_connected {
                    return Ok(data.starts_with(b"\xff"));
                }
                is_connected = true;
            }
            self.wake(true);
        }
        Ok(false)
    }

    fn run_session(&self, socket: &zmq::Socket, address: &str) -> Result<Outcome> {
        let name = inproc_name();
        let events = [CLOSED, CONNECT_RETRIED, DISCONNECTED, HANDSHAKE_FAILED_AUTH, HANDSHAKE_SUCCEEDED];
        socket.monitor(&name, events.iter().map(|event| event.to_raw() as i32).sum())?;
        let monitor = Monitor { events: self.context.socket(zmq::PAIR)?, socket };
        monitor.events.connect(&name)?;
        socket.connect(address)?;
        let mut failure = Outcome::Unreachable;
        let mut heard_at = Instant::now();
        let mut ticked_at = heard_at;
        let mut probed_at = heard_at;
        loop {
            let mut items = [socket, &monitor.events, &self.wakeup].map(|each| each.as_poll_item(zmq::POLLIN));
            let _ = zmq::poll(&mut items, TICK.as_millis() as i64); // A signal may interrupt it.
            while self.wakeup.recv_msg(zmq::DONTWAIT).is_ok() {}
            let event = items[1].is_readable().then(|| monitor.events.recv_multipart(0).ok()).flatten();
            let mut state = self.state.lock().unwrap();
            let mut is_over = state.is_closing;
            // The replies that came before a disconnection still count.
            while let Ok(frames) = socket.recv_multipart(zmq::DONTWAIT) {
                heard_at = Instant::now();
                is_over |= !handle_reply(&mut state, &frames)?;
            }
            if let Some(&[low, high, a, b, c, d]) = event.as_ref().map(|frames| &frames[0][..]) {
                match (zmq::SocketEvent::from_raw(u16::from_ne_bytes([low, high])), failure) {
                    (HANDSHAKE_SUCCEEDED, _) => failure = Outcome::Lost,
                    (HANDSHAKE_FAILED_AUTH, _) if u32::from_ne_bytes([a, b, c, d]) == 400 => {
                        return Ok(Outcome::KeysRejected)
                    }
                    (DISCONNECTED, Outcome::Unreachable) => return Ok(Outcome::HandshakeClosed),
                    (CONNECT_RETRIED, Outcome::Unreachable) => return Ok(Outcome::Unresolved),
                    (_, outcome) => return Ok(outcome),
                }
                if state.uses_lanes {
                    Request::new("zmesh.lanes", json!({})).send(socket, UNWATCHED)?;
                }
                state.is_ready = self.subscription.is_none();
                self.subscription.iter().try_for_each(|request| request.send(socket, SUBSCRIPTION))?;
            }
            if is_over || heard_at.elapsed() >= self.config.silence_timeout {
                return Ok(failure);
            }
            if state.is_ready {
                send_waiting(&mut state, socket)?;
            }
            if matches!(failure, Outcome::Lost) && heard_at.max(probed_at).elapsed() >= PROBE_INTERVAL {
                probed_at = Instant::now();
                // A slow call is no sign of a lost node. An acknowledgement is answered even behind many of them.
                Request::new("zmesh.ack", json!({"id": 0})).send(socket, UNWATCHED)?;
                for request in self.subscription.iter().filter(|_| !state.is_ready) {
                    request.send(socket, SUBSCRIPTION)?;
                }
            }
            drop(state);
            let is_tick = ticked_at.elapsed() >= TICK;
            if is_tick {
                ticked_at = Instant::now();
            }
            self.wake(is_tick);
        }
    }

    /// Wakes the futures without holding the lock. At a tick, all calls check their timeouts.
    fn wake(&self, is_tick: bool) {
        let mut state = self.state.lock().unwrap();
        let mut wakers = mem::take(&mut state.wakers);
        if is_tick {
            wakers.extend(state.calls.values_mut().filter_map(|call| call.waker.take()));
        }
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// The events of a socket. They must be turned off before their reader closes, or ZeroMQ's own thread blocks.
struct Monitor<'a> {
    events: zmq::Socket,
    socket: &'a zmq::Socket,
}

impl Drop for Monitor<'_> {
    fn drop(&mut self) {
        let _ = self.socket.monitor(&inproc_name(), 0);
    }
}

fn send_waiting(state: &mut State, socket: &zmq::Socket) -> zmq::Result<()> {
    for (id, request) in state.unwatched.drain(..).filter(|(_, request)| request.session == Some(state.session)) {
        request.send(socket, id)?;
    }
    for id in state.unsent.drain(..) {
        if let Some(call) = state.calls.get_mut(&id).filter(|call| call.result.is_none()) {
            call.was_sent = true;
            call.request.send(socket, id)?;
        }
    }
    Ok(())
}

/// Returns whether the node still serves this connection. An error ends the subscription.
fn handle_reply(state: &mut State, frames: &[Vec<u8>]) -> Result<bool> {
    let (envelope, is_partial, content) = match frames {
        [envelope, header, _, content @ ..] if header == b"MDPC01" => (envelope, false, content),
        [envelope, _, command, _, content @ ..] => (envelope, command == b"\x02", content),
        _ => return Ok(true),
    };
    let id = envelope.get(..8).and_then(|id| id.try_into().ok()).map_or(UNWATCHED, u64::from_be_bytes);
    match content {
        [_, name, message] => {
            let message = String::from_utf8_lossy(message).into();
            let error = match &*String::from_utf8_lossy(name) {
                "NotJoined" => return Ok(false),
                "NotLetIn" if id == SUBSCRIPTION => return Ok(false),
                "NotLetIn" => Error::KeysRejected,
                "RequestTimeout" => Error::Timeout,
                // The mesh has not noticed yet that the agent's previous node is gone.
                "AgentExists" if id == SUBSCRIPTION && state.agent_id != 0 => return Ok(true),
                name => Error::Node { name: name.into(), message },
            };
            if id == SUBSCRIPTION {
                return Err(error);
            }
            state.finish(id, Err(error));
        }
        [body] => {
            let value = serde_json::from_slice(body).map_err(|_| Error::Invalid("the reply is not JSON".into()));
            match state.calls.get_mut(&id) {
                Some(call) if is_partial && value.is_ok() => call.parts.extend(value),
                Some(call) if body.is_empty() => {
                    let items = mem::take(&mut call.parts);
                    state.finish(id, Ok(items.into()));
                }
                None if id == SUBSCRIPTION => match value {
                    Ok(item) => handle_item(state, item, body.len()),
                    Err(_) => skip_item(state, body),
                },
                _ => state.finish(id, value),
            }
        }
        _ => {}
    }
    Ok(true)
}

/// Fails an item that serde_json refuses, because the next one may wait for its acknowledgement.
fn skip_item(state: &mut State, body: &[u8]) {
    #[derive(serde::Deserialize)]
    struct Tracked {
        id: u64,
    }
    state.has_gap = true;
    if let Ok(Tracked { id }) = serde_json::from_slice(body) {
        state.fail_item(state.session, id, "the value is nested too deeply for Rust, or has too large a number");
    }
}

fn handle_item(state: &mut State, mut item: Value, size: usize) {
    let has = |name: &str| item.get(name).is_some();
    if has("other") && !has("seen") {
        return; // A key that has only a CRDT would look deleted.
    }
    if has("registered") || has("subscribed") || has("watching") {
        state.has_gap |= mem::replace(&mut state.is_ready, true);
        state.agent_id = number(&item["registered"]);
        state.agent_ids.insert(state.agent_id);
    } else if has("missed") || !item.is_object() || (state.inbox_bytes > MAX_INBOX_BYTES && !has("id")) {
        state.has_gap = true;
    } else if !has("heartbeat") {
        if has("kind") && has("id") {
            item["to"] = state.agent_id.into();
        }
        item["after_gap"] = mem::take(&mut state.has_gap).into();
        state.inbox_bytes += size;
        state.inbox.push_back((item, size));
    }
}

fn dealer(context: &zmq::Context, endpoint: &Endpoint) -> Result<zmq::Socket> {
    let key = |text: &str| {
        let key = zmq::z85_decode(text).ok().filter(|key| key.len() == 32);
        key.ok_or_else(|| Error::Invalid(format!("a key for {} is not 40 characters of Z85", endpoint.address)))
    };
    let socket = context.socket(zmq::DEALER)?;
    socket.set_curve_serverkey(&key(&endpoint.server_key)?)?;
    socket.set_curve_publickey(&key(&endpoint.public_key)?)?;
    socket.set_curve_secretkey(&key(&endpoint.secret_key)?)?;
    socket.set_reconnect_ivl(3_600_000)?; // ZeroMQ's own reconnection would hide that calls were lost.
    socket.set_linger(0)?;
    socket.set_sndhwm(0)?;
    socket.set_rcvhwm(0)?;
    Ok(socket)
}

fn inproc_name() -> String {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    format!("inproc://zmesh-{}", COUNT.fetch_add(1, Relaxed))
}
