//! An agent that translates, until it gets the broadcast "wrap up". Copy `AgentNetwork` into your own program.
//! docs/guides/other-languages.md explains the keys, and has a Python agent to talk to.
//!
//!     cargo run --bin agent_network -- tcp://desk:5555 tcp://rack:5555
use serde_json::{json, Value};
use std::{collections::VecDeque, env, error::Error, thread, time::Duration};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const SILENCE_MS: i32 = 3000; // The node sends a heartbeat every second.
const REQUEST: &[u8] = b"\x01";
const FINAL: &[u8] = b"\x03";

/// A connection to one node of the mesh. If that node is lost, the agent continues at the next endpoint.
/// The call that was in progress is repeated there, so its message may arrive twice.
pub struct AgentNetwork {
    endpoints: Vec<String>,
    connections: usize,
    socket: zmq::Socket,
    subscriptions: Vec<(&'static str, Value)>, // These requests are sent again on each connection.
    inbox: VecDeque<Value>,
}

impl AgentNetwork {
    pub fn join_network(endpoints: Vec<String>) -> Result<Self> {
        let socket = connect(&endpoints, 0)?;
        Ok(Self { endpoints, connections: 1, socket, subscriptions: Vec::new(), inbox: VecDeque::new() })
    }

    pub fn register_agent(&mut self, id: u64, capabilities: &[&str], metadata: Value) -> Result<()> {
        let arguments = json!({"id": id, "capabilities": capabilities, "metadata": metadata, "raw": true});
        self.subscribe("zmesh.register", arguments);
        while !self.inbox.iter().any(|item| item["registered"] == id.to_string()) {
            self.read()?;
        }
        Ok(())
    }

    /// `to` is an agent's id or a capability.
    pub fn send_message(&mut self, to: &str, payload: &[u8]) -> Result<Value> {
        self.call("zmesh.send", json!({"to": to, "data": base64::encode(payload)}))
    }

    pub fn broadcast_message(&mut self, payload: &[u8]) -> Result<Value> {
        self.call("zmesh.broadcast", json!({"data": base64::encode(payload)}))
    }

    /// Returns the key's "version", "conflicts" and "seen". With the `seen` of an earlier result or change, the write
    /// keeps concurrent values as conflicts. With None, it replaces them.
    pub fn sync_state(&mut self, key: &str, data: &[u8], seen: Option<&Value>) -> Result<Value> {
        self.call("zmesh.put", json!({"key": key, "data": base64::encode(data), "seen": seen, "details": true}))
    }

    /// Closing the socket unregisters the agent.
    pub fn leave_network(self) {}

    pub fn watch_state(&mut self, prefix: &str) {
        self.subscribe("zmesh.watch", json!({"prefix": prefix, "raw": true}));
    }

    /// Waits for the next message, change of a key or notice. Returns its fields and its payload.
    pub fn receive(&mut self) -> Result<(Value, Vec<u8>)> {
        loop {
            if let Some(item) = self.inbox.pop_front() {
                let payload = base64::decode(item["data"].as_str().unwrap_or(""))?;
                return Ok((item, payload));
            }
            self.read()?;
        }
    }

    /// Answers a request, or confirms that a message is handled. The agent's next message comes only after that.
    pub fn reply(&mut self, message: &Value, payload: &[u8]) -> Result<Value> {
        self.call("zmesh.ack", json!({"id": message["id"], "data": base64::encode(payload)}))
    }

    /// Calls any function or built-in service, such as "zmesh.request" or "zmesh.get".
    pub fn call(&mut self, service: &str, arguments: Value) -> Result<Value> {
        loop {
            self.send(service, &arguments);
            let connections = self.connections;
            while connections == self.connections {
                if let Some(result) = self.read()? {
                    return Ok(result);
                }
            }
        }
    }

    fn subscribe(&mut self, service: &'static str, arguments: Value) {
        self.send(service, &arguments);
        self.subscriptions.push((service, arguments));
    }

    /// Sending fails only if the node is lost, which `read` then notices.
    fn send(&self, service: &str, arguments: &Value) {
        let body = arguments.to_string();
        let _ = self.socket.send_multipart([b"MDPC02", REQUEST, service.as_bytes(), body.as_bytes()], zmq::DONTWAIT);
    }

    /// Reads one reply. Returns a final one, and puts a partial one into the inbox.
    fn read(&mut self) -> Result<Option<Value>> {
        match self.socket.recv_multipart(0).as_deref() {
            Ok([_, command, _, body]) if command == FINAL => return Ok(Some(serde_json::from_slice(body)?)),
            Ok([_, _, _, body]) => self.inbox.push_back(serde_json::from_slice(body)?),
            // The node shuts down, or the mesh has not noticed yet that the agent's previous node is gone.
            Ok([.., name, text]) if name == b"NotJoined" || name == b"AgentExists" => {
                thread::sleep(Duration::from_secs(1));
                self.fail_over(&String::from_utf8_lossy(text))?;
            }
            Ok(frames) => return Err(String::from_utf8_lossy(&frames[frames.len() - 1]).into()),
            Err(zmq::Error::EINTR) => {}
            Err(_) => self.fail_over("no reply: the node is down, or rejects the keys")?,
        }
        Ok(None)
    }

    fn fail_over(&mut self, reason: &str) -> Result<()> {
        eprintln!("{}: {reason}", self.endpoints[(self.connections - 1) % self.endpoints.len()]);
        self.socket = connect(&self.endpoints, self.connections)?;
        self.connections += 1;
        self.subscriptions.iter().for_each(|(service, arguments)| self.send(service, arguments));
        Ok(())
    }
}

/// Each key variable has one key for all endpoints, or one for each, separated by spaces.
fn connect(endpoints: &[String], number: usize) -> Result<zmq::Socket> {
    let index = number.checked_rem(endpoints.len()).ok_or("give at least one endpoint, such as tcp://desk:5555")?;
    let key = |variable| -> Result<Vec<u8>> {
        let keys = env::var(variable).or(Err("set the variables that 'zmesh token NAME --curve' prints"))?;
        Ok(zmq::z85_decode(keys.split(' ').cycle().nth(index).unwrap_or(""))?)
    };
    let socket = zmq::Context::new().socket(zmq::DEALER)?;
    socket.set_curve_serverkey(&key("CURVE_SERVERKEY")?)?;
    socket.set_curve_publickey(&key("CURVE_PUBLICKEY")?)?;
    socket.set_curve_secretkey(&key("CURVE_SECRETKEY")?)?;
    socket.set_rcvtimeo(SILENCE_MS)?;
    socket.set_reconnect_ivl(-1)?; // ZeroMQ's own reconnection would not register the agent again.
    socket.set_linger(0)?;
    let endpoint = &endpoints[index];
    socket.connect(endpoint).map_err(|error| format!("{endpoint}: {error}; write it as tcp://HOST:PORT"))?;
    Ok(socket)
}

fn main() -> Result<()> {
    let mut network = AgentNetwork::join_network(env::args().skip(1).collect())?;
    network.register_agent(3, &["translate"], json!({"language": "fr"}))?;
    network.watch_state("greetings/");
    loop {
        let (item, payload) = network.receive()?;
        let field = |name: &str| item[name].as_str().unwrap_or("");
        let text = String::from_utf8_lossy(&payload);
        if item["kind"].is_string() {
            println!("got the {} {text} from agent {}", field("kind"), field("from"));
        } else if item["version"].is_number() {
            println!("agent {} stored {text} in {}", field("agent"), field("key"));
        } else if item["registered"].is_string() {
            println!("registered as agent {}", field("registered"));
        }
        match field("kind") {
            "broadcast" if text == "wrap up" => break,
            "request" => _ = network.reply(&item, b"bonjour")?,
            "message" => {
                network.sync_state("greetings/fr", b"bonjour", None)?;
                network.send_message(field("from"), b"bonjour")?;
                network.broadcast_message(b"translated")?;
                network.reply(&item, b"")?;
            }
            _ => {}
        }
    }
    network.leave_network();
    Ok(())
}
