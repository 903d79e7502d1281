//! A client of a zmesh node's ZeroMQ frontend (docs/spec/18-zeromq-frontend.md). README.md has an example.
const std = @import("std");
const Allocator = std.mem.Allocator;
const Value = std.json.Value;
const eql = std.mem.eql;

pub const Error = error{
    /// An endpoint or a key is missing or malformed.
    InvalidConfig,
    /// The keys are unknown, expired or revoked, or are those of another machine.
    KeysRejected,
    /// The call was not sent, so it is safe to repeat.
    NotConnected,
    /// The node was lost before it replied. The call may have had its effect.
    ConnectionLost,
    /// No reply or item came in time. A call may have had its effect.
    Timeout,
    /// The reply does not have the expected type.
    InvalidReply,
    /// A payload is not one JSON value.
    InvalidJson,
    OutOfMemory,
} || NodeError;

/// The node's errors, which `lastError` explains. `RequestFailed` stands for all that are not listed.
pub const NodeError = error{ Refused, UnknownAgent, UnknownFunction, AgentExists, InvalidArguments, HandlerFailed, NoSuchKey, ValueChanged, ConcurrentWrites, MinorityPartition, JournalError, TooMuch, RequestFailed };

pub const NetworkConfig = struct {
    /// One node is used at a time, as in "tcp://desk:5555" or "tcp://[::1]:5555". The strings of a config must
    /// outlive the network.
    endpoints: []const [:0]const u8,
    /// Each key is in Z85: one for all endpoints, or one for each, separated by spaces. The default is the
    /// variable that 'zmesh token NAME --curve' prints.
    server_key: ?[]const u8 = null,
    public_key: ?[]const u8 = null,
    secret_key: ?[]const u8 = null,
    /// The timeout of each call. It can be changed between calls.
    timeout_ms: u32 = 30_000,
    /// A node that answers nothing for this long is lost.
    silence_timeout_ms: u32 = 10_000,
    /// How many unacknowledged messages an agent may have.
    concurrency: u16 = 1,
    /// With lanes, a busy receiver delays only the writes to its id, capability or topic, so a write can overtake one
    /// that has timed out. The node also cancels such a call once other calls need its slot or its memory.
    lanes: bool = false,
    /// Beyond this many unread bytes, items that need no acknowledgement are dropped, even while the program is busy.
    /// Without it, the backlog of a slow subscriber can grow without a limit.
    max_unread_bytes: ?usize = null,
};

/// A message's label. A received `query` is a request, whose sender waits for the reply.
pub const MessageType = enum(u8) { state_sync, command, query, response, heartbeat, broadcast };
pub const MessagePriority = enum(u8) { low, normal, high, critical };
pub const ConsistencyLevel = enum { eventual, causal, quorum, strong };
pub const VectorClock = std.json.ArrayHashMap(u64);

/// Opaque bytes, or the text of a JSON value. The node converts the typed values of Python to and from JSON.
pub const Payload = union(enum) {
    bytes: []const u8,
    json: []const u8,

    pub fn slice(self: Payload) []const u8 {
        return if (self == .bytes) self.bytes else self.json;
    }
};

pub const AgentMessage = struct {
    /// An agent of this network. With 0, its first agent sends, or else the one that represents the token.
    from_agent: u64 = 0,
    /// The receiver. A message with neither this nor a `capability` is a broadcast.
    to_agent: ?u64 = null,
    capability: ?[]const u8 = null,
    payload: Payload,
    message_type: MessageType = .command,
    priority: MessagePriority = .normal,
    /// How many milliseconds the message may wait in queues. 0 means no limit.
    ttl: u64 = 0,
    /// Whether the sender's node stores the message until it is acknowledged.
    durable: bool = false,
    /// The node sets the id, and the timestamp in milliseconds since the epoch.
    message_id: []const u8 = "",
    timestamp: u64 = 0,
    /// A received durable message has this unique id, which is the same each time that it is delivered.
    durable_id: []const u8 = "",
    /// Which delivery of a durable message this is. It is 1 for other messages.
    attempt: u64 = 1,
};

pub const AgentNode = struct {
    agent_id: u64,
    node_id: []const u8,
    capabilities: []const []const u8,
    status: enum { active, inactive, disconnected, maintenance },
    metadata: std.json.ArrayHashMap([]const u8),
};

pub const DistributedState = struct {
    state_id: []const u8,
    /// The writer, or 0 for none.
    agent_id: u64 = 0,
    data: []const u8,
    /// A number that grows with each write. A watch reports a deleted key with 0.
    version: u64 = 0,
    /// The writes that this value follows. It is empty for a new state.
    vector_clock: VectorClock = .{},
    consistency_level: ConsistencyLevel = .eventual,
    /// The values that were written concurrently. To resolve them, merge them into `data`, and empty this list.
    conflicts: []const []const u8 = &.{},
    /// Whether the state has been written since it was read, or is the result of an overwrite. The library keeps this
    /// in the arena of `vector_clock`, so that it can change it for a state that is passed by value.
    is_written: ?*bool = null,

    fn isUpdate(self: DistributedState) bool {
        if (self.vector_clock.map.count() == 0) return false;
        const is_written = self.is_written orelse return true;
        return !is_written.*;
    }
};

/// A durable event has the same `durable_id` each time that it is delivered, and `attempt` counts its deliveries.
pub const Event = struct { topic: []const u8, key: []const u8, payload: Payload, message_id: []const u8, durable_id: []const u8 = "", attempt: u64 = 1 };

/// A durable event is stored until it is acknowledged. A retained one is kept for later subscribers, for `ttl_s`.
pub const PublishOptions = struct { key: []const u8 = "", durable: bool = false, retain: bool = false, ttl_s: ?f64 = null };

/// The members of a `queue` share the events. If it is `durable`, durable events wait while it has no member.
pub const SubscribeOptions = struct { queue: ?[]const u8 = null, durable: bool = false, last_values: bool = false };

/// A received item. Pass each one to `ack`, `reply` or `fail`, because the next one may wait for that.
pub const Delivery = struct {
    item: union(enum) { message: AgentMessage, event: Event, state: DistributedState },
    /// Whether items may have been lost before this one, because the reader was slow or the node was lost.
    after_gap: bool,
    id: ?u64,
    session: u64,
};

/// A program's place in the mesh, for one thread. Calls block, and keep arriving items for `receive`. Results are
/// allocated in the `arena` that is passed.
///
/// When its node is lost, it continues at the next endpoint with its agents and subscriptions. Reads and idempotent
/// calls are repeated there. Any other call that was sent fails with `error.ConnectionLost`.
pub const AgentNetwork = struct {
    gpa: Allocator,
    io: std.Io,
    config: NetworkConfig,
    context: *anyopaque,
    dealer: *Dealer,
    /// The events of the dealer's socket, or null while there is none.
    monitor: ?*anyopaque = null,
    is_connected: bool = false,
    /// The number of sockets that have been closed. It selects the endpoint.
    session: u64 = 0,
    /// For each endpoint, how often it has closed the handshake, or `accepted`, or at least `rejected`.
    rejections: []i8,
    /// For each endpoint, whether its name has no IPv4 address. With IPv6, ZeroMQ ignores the IPv4 address of a name
    /// that has both, where a node usually listens.
    lacks_ipv4: []bool,
    backoff_ms: i64 = 0,
    /// When the next socket is opened, or the next probe is sent.
    due_at: i64 = 0,
    unanswered_since: ?i64 = null,
    last_id: u64 = 0,
    streams: std.ArrayList(Stream) = .empty,
    inbox: std.Deque(Waiting) = .empty,
    inbox_bytes: usize = 0,
    /// The stream for each id that an agent has had, because the program may have kept any of them.
    agent_streams: std.AutoHashMapUnmanaged(u64, u64) = .empty,
    error_text: std.ArrayList(u8) = .empty,

    const probe_interval_ms = 1000;
    /// Without `max_unread_bytes`, this limits the items that other calls set aside for `receive`.
    const max_inbox_bytes = 64 << 20;
    const batch_size = 500; // The node closes a connection with too many waiting requests.
    const accepted = -1;
    const rejected = 3; // A node closes the handshake of a wrong server key, but so does one that crashes.
    const rejection_time_ms = 10_000; // A busy node closes any handshake after 12 s.

    /// An agent, a subscription or a watch. Its request is sent again on each connection.
    const Stream = struct {
        id: u64,
        service: []const u8,
        body: []const u8,
        agent_id: u64 = 0,
        has_begun: bool = false,
        is_live: bool = false,
        has_gap: bool = false,
        failure: ?Error = null,
    };
    const Waiting = struct { body: []const u8, agent_id: u64, after_gap: bool, id: ?u64, session: u64 };
    const Call = struct {
        service: []const u8,
        /// Each is sent with the same request id, and the first final reply ends the call.
        bodies: []const []const u8,
        options: ?[]const u8 = null,
        /// With `config.lanes`, a write waits only for the earlier writes of its lane, which have timed out.
        lane: u64 = 0,
        is_safe_to_repeat: bool = false,
        from_agent: u64 = 0,
        /// The only session in which an acknowledgement is valid.
        session: ?u64 = null,
        id: u64 = 0,
        reply: std.ArrayList(u8) = .empty,
        result: ?Error!void = null,
    };

    /// Connects to the first endpoint that accepts the keys.
    pub fn joinNetwork(gpa: Allocator, io: std.Io, config: NetworkConfig) Error!AgentNetwork {
        if (config.endpoints.len == 0) return error.InvalidConfig;
        var self = try init(gpa, io, config);
        errdefer self.leaveNetwork();
        const deadline = self.now() + config.timeout_ms;
        while (!self.is_connected) if (!try self.step(deadline, null)) {
            return if (std.mem.max(i8, self.rejections) >= rejected) error.KeysRejected else error.NotConnected;
        };
        return self;
    }

    fn init(gpa: Allocator, io: std.Io, config: NetworkConfig) Error!AgentNetwork {
        const rejections = try gpa.alloc(i8, config.endpoints.len);
        errdefer gpa.free(rejections);
        @memset(rejections, 0);
        const lacks_ipv4 = try gpa.alloc(bool, config.endpoints.len);
        errdefer gpa.free(lacks_ipv4);
        @memset(lacks_ipv4, false);
        const dealer = try Dealer.create(config.max_unread_bytes);
        return .{ .gpa = gpa, .io = io, .config = config, .rejections = rejections, .lacks_ipv4 = lacks_ipv4, .dealer = dealer, .context = zmq_ctx_new() };
    }

    /// Creates an agent, and returns its id. With the id 0, each node that it uses chooses one, and the earlier ones
    /// remain valid as `from_agent`. `metadata` is a struct of strings.
    pub fn registerAgent(self: *AgentNetwork, id: u64, capabilities: []const []const u8, metadata: anytype) Error!u64 {
        const about = if (@TypeOf(metadata) == @TypeOf(.{})) @as(?u8, null) else metadata;
        const given = .{ .id = nonZero(id), .capabilities = capabilities, .metadata = about, .concurrency = self.config.concurrency, .replaceable = true };
        return self.open("zmesh.register", given);
    }

    /// Returns when the node has accepted the message.
    pub fn sendMessage(self: *AgentNetwork, message: AgentMessage) Error!void {
        return self.sendMessages(&.{message});
    }

    /// Sends messages in order, with one reply for hundreds. After an error, any of the others may have been sent.
    pub fn sendMessages(self: *AgentNetwork, messages: []const AgentMessage) Error!void {
        var scratch: std.heap.ArenaAllocator = .init(self.gpa);
        defer scratch.deinit();
        var bodies: std.ArrayList([]const u8) = .empty;
        var lanes: std.AutoHashMapUnmanaged(u64, void) = .empty;
        var batch_lane: u64 = 0;
        for (messages, 1..) |message, next| {
            const service = serviceOf(message);
            const is_last = next == messages.len or bodies.items.len == batch_size or
                messages[next].from_agent != message.from_agent or !eql(u8, serviceOf(messages[next]), service);
            const durable = if (message.durable) @as(?bool, true) else null;
            const more = .{ .message_type = @backingInt(message.message_type), .ttl_ms = message.ttl, .durable = durable, .reply = is_last };
            try bodies.append(scratch.allocator(), try encodeMessage(scratch.allocator(), message, more));
            // A batch for several receivers has its own lane, so that a busy one delays no send to the others.
            const lane = laneOfMessage(message);
            if (try lanes.fetchPut(scratch.allocator(), lane, {}) == null) batch_lane +%= lane;
            if (!is_last) continue;
            _ = try self.perform(scratch.allocator(), .{ .service = service, .bodies = bodies.items, .lane = batch_lane, .from_agent = message.from_agent });
            bodies = .empty;
            lanes = .empty;
            batch_lane = 0;
            _ = scratch.reset(.retain_capacity);
        }
    }

    /// Sends to every agent of the mesh.
    pub fn broadcastMessage(self: *AgentNetwork, from_agent: u64, payload: Payload) Error!void {
        return self.sendMessage(.{ .from_agent = from_agent, .payload = payload });
    }

    /// Writes a value, and returns the key's state.
    ///
    /// The first write of a state that was read, or that an update has returned, is an *update*. It fails with
    /// `error.ConcurrentWrites` if the key has changed since, or has updates in `conflicts` that are not merged.
    /// Other writes overwrite the key. At `.strong`, every outdated state fails with `error.ValueChanged`.
    pub fn syncState(self: *AgentNetwork, arena: Allocator, state: DistributedState) Error!DistributedState {
        return self.putState(arena, state, state.vector_clock.map.count() > 0);
    }

    /// Like `syncState`, for a strong key. Fails with `error.ValueChanged` if the key has changed since `state` was
    /// read, or exists although `state` is new.
    pub fn syncStateChecked(self: *AgentNetwork, arena: Allocator, state: DistributedState) Error!DistributedState {
        if (state.consistency_level != .strong) {
            return self.noteError("InvalidArguments", "a checked write needs the level .strong: at other levels, use syncState");
        }
        return self.putState(arena, state, true);
    }

    fn putState(self: *AgentNetwork, arena: Allocator, state: DistributedState, sends_clock: bool) Error!DistributedState {
        // A state that was read may name another program's agent.
        const writer = if (self.streamOf(state.agent_id) != null) state.agent_id else 0;
        const seen = if (sends_clock) state.vector_clock else null;
        const is_update = state.isUpdate();
        const is_merged = is_update and state.conflicts.len == 0;
        const given = .{ .key = state.state_id, .consistency = state.consistency_level, .seen = seen, .update = is_update, .merged = is_merged, .details = true };
        const body = try encode(arena, .{given}, .{ .bytes = state.data });
        const result = try self.perform(arena, .{ .service = "zmesh.put", .bodies = &.{body}, .from_agent = writer });
        if (state.is_written) |is_written| is_written.* = true;
        const written = try (try parse(Item, arena, result)).state(arena, state.state_id, state.consistency_level);
        written.is_written.?.* = !is_update;
        return written;
    }

    /// Ends the agents and subscriptions, and frees the network.
    pub fn leaveNetwork(self: *AgentNetwork) void {
        self.close();
        _ = zmq_ctx_term(self.context);
        for (self.streams.items) |stream| self.gpa.free(stream.body);
        while (self.inbox.popFront()) |waiting| self.dealer.free(waiting.body);
        self.dealer.destroy();
        self.agent_streams.deinit(self.gpa);
        self.streams.deinit(self.gpa);
        self.inbox.deinit(self.gpa);
        self.error_text.deinit(self.gpa);
        self.gpa.free(self.rejections);
        self.gpa.free(self.lacks_ipv4);
    }

    /// Asks an agent, and returns its reply. An `idempotent` request may be handled twice.
    pub fn request(self: *AgentNetwork, arena: Allocator, message: AgentMessage, idempotent: bool) Error!Payload {
        const body = try encodeMessage(arena, message, self.callOptions(idempotent));
        const asked: Call = .{ .service = "zmesh.request", .bodies = &.{body}, .is_safe_to_repeat = idempotent, .from_agent = message.from_agent };
        return (try parse(Item, arena, try self.perform(arena, asked))).payload(arena);
    }

    /// Calls a function, or a built-in service such as "zmesh.spawn", with a struct of arguments. A stream's result
    /// is the array of its items. An `idempotent` call may run twice.
    pub fn call(self: *AgentNetwork, T: type, arena: Allocator, name: []const u8, arguments: anytype, idempotent: bool) Error!T {
        const options = if (std.mem.startsWith(u8, name, "zmesh.")) null else try encode(arena, .{self.callOptions(idempotent)}, null);
        const body = if (@TypeOf(arguments) == @TypeOf(.{})) "{}" else try encodeArguments(arena, arguments);
        const lane = laneOfCall(arena, name, body);
        return parse(T, arena, try self.perform(arena, .{ .service = name, .bodies = &.{body}, .options = options, .lane = lane, .is_safe_to_repeat = idempotent }));
    }

    pub fn agents(self: *AgentNetwork, arena: Allocator) Error![]AgentNode {
        const Row = struct { agent: u64, node: []const u8, capabilities: []const []const u8, status: @FieldType(AgentNode, "status"), metadata: @FieldType(AgentNode, "metadata") };
        const rows = try self.call([]Row, arena, "zmesh.agents", .{}, true);
        const found = try arena.alloc(AgentNode, rows.len);
        for (found, rows) |*each, row| {
            each.* = .{ .agent_id = row.agent, .node_id = row.node, .capabilities = row.capabilities, .status = row.status, .metadata = row.metadata };
        }
        return found;
    }

    /// Fails with `error.NoSuchKey` if the key has no value.
    pub fn getState(self: *AgentNetwork, arena: Allocator, state_id: []const u8, level: ConsistencyLevel) Error!DistributedState {
        const given = .{ .key = state_id, .consistency = level, .raw = true, .details = true };
        return (try self.call(Item, arena, "zmesh.get", given, true)).state(arena, state_id, level);
    }

    /// Makes `receive` deliver each key with the prefix, and then its changes. It leaves out CRDTs.
    pub fn watchState(self: *AgentNetwork, prefix: []const u8) Error!void {
        _ = try self.open("zmesh.watch", .{ .prefix = prefix, .raw = true });
    }

    pub fn publish(self: *AgentNetwork, topic: []const u8, payload: Payload, options: PublishOptions) Error!void {
        return self.write("zmesh.publish", .{ .{ .topic = topic }, options }, payload, .{ .lane = laneOf(.topic, topic) });
    }

    pub fn clearRetained(self: *AgentNetwork, topic: []const u8, key: []const u8) Error!void {
        return self.write("zmesh.clear_retained", .{.{ .topic = topic, .key = key }}, null, .{ .lane = laneOf(.topic, topic) });
    }

    /// Makes `receive` deliver the events of a topic or a pattern, such as "sensors.>".
    pub fn subscribe(self: *AgentNetwork, topic: []const u8, options: SubscribeOptions) Error!void {
        const given = .{ .topic = topic, .queue = options.queue, .durable = options.durable, .last_values = options.last_values, .ack = true };
        _ = try self.open("zmesh.subscribe", given);
    }

    /// Waits for the next item, with null for ever. A `NodeError` means that the node has ended an agent or a
    /// subscription. The others continue.
    pub fn receive(self: *AgentNetwork, arena: Allocator, timeout_ms: ?u32) Error!Delivery {
        const deadline = if (timeout_ms) |limit| self.now() + limit else std.math.maxInt(i64);
        while (true) {
            for (self.streams.items, 0..) |stream, index| if (stream.failure) |failure| {
                self.gpa.free(self.streams.orderedRemove(index).body);
                return failure;
            };
            const waiting = self.inbox.popFront() orelse {
                if (try self.step(deadline, null) or self.inbox.len > 0) continue else return error.Timeout;
            };
            self.inbox_bytes -= waiting.body.len;
            defer self.dealer.free(waiting.body);
            // The node has failed the unacknowledged items of a lost session, and delivers the durable ones again.
            if (waiting.id != null and waiting.session != self.session) continue;
            const item = try parse(Item, arena, waiting.body);
            return .{ .item = try item.content(arena, waiting.agent_id), .after_gap = waiting.after_gap, .id = item.id, .session = waiting.session };
        }
    }

    /// Confirms that an item is handled. After `error.ConnectionLost`, a durable one may be delivered again.
    pub fn ack(self: *AgentNetwork, delivery: Delivery) Error!void {
        return self.ackAll(&.{delivery});
    }

    /// Acknowledges up to 10,000 deliveries in one request.
    pub fn ackAll(self: *AgentNetwork, deliveries: []const Delivery) Error!void {
        var ids: std.ArrayList(u64) = .empty;
        defer ids.deinit(self.gpa);
        var is_any_lost = false;
        for (deliveries) |delivery| {
            const id = delivery.id orelse continue;
            if (delivery.session == self.session) try ids.append(self.gpa, id) else is_any_lost = true;
        }
        if (ids.items.len > 0) try self.write("zmesh.ack", .{.{ .id = ids.items }}, null, .{ .session = self.session });
        if (is_any_lost) return error.ConnectionLost;
    }

    /// Answers a request, and acknowledges it.
    pub fn reply(self: *AgentNetwork, delivery: Delivery, payload: Payload) Error!void {
        return self.write("zmesh.ack", .{.{ .id = delivery.id orelse return }}, payload, .{ .session = delivery.session });
    }

    /// Reports that an item could not be handled. A durable one is delivered again, unless the reason begins with
    /// "InvalidArguments: ", which makes it a dead letter.
    pub fn fail(self: *AgentNetwork, delivery: Delivery, reason: []const u8) Error!void {
        return self.write("zmesh.ack", .{.{ .id = delivery.id orelse return, .@"error" = reason }}, null, .{ .session = delivery.session });
    }

    /// The name and the message of the node's last error. They are valid until the next call.
    pub fn lastError(self: *const AgentNetwork) []const u8 {
        return self.error_text.items;
    }

    fn callOptions(self: *AgentNetwork, idempotent: bool) struct { timeout_s: f64, idempotent: bool } {
        return .{ .timeout_s = @as(f64, @floatFromInt(self.config.timeout_ms)) / 1000, .idempotent = idempotent };
    }

    fn write(self: *AgentNetwork, service: []const u8, parts: anytype, payload: ?Payload, route: struct { lane: u64 = 0, session: ?u64 = null }) Error!void {
        var scratch: std.heap.ArenaAllocator = .init(self.gpa);
        defer scratch.deinit();
        const body = try encode(scratch.allocator(), parts, payload);
        _ = try self.perform(scratch.allocator(), .{ .service = service, .bodies = &.{body}, .lane = route.lane, .session = route.session });
    }

    fn perform(self: *AgentNetwork, arena: Allocator, given: Call) Error![]const u8 {
        const deadline = self.now() + self.config.timeout_ms;
        var running = given;
        defer running.reply.deinit(self.gpa);
        var sent_in: ?u64 = null;
        // The node may have been lost while the program was busy, and then the call can still go to the next one.
        if (self.monitor != null and wait(&.{self.monitor}, 0)) _ = try self.step(0, null);
        while (running.result == null) {
            if ((running.session orelse self.session) != self.session) return error.ConnectionLost;
            const can_send = if (self.streamOf(running.from_agent)) |sender| sender.is_live else self.is_connected;
            if (can_send and sent_in != self.session) {
                sent_in = self.session;
                if (!running.is_safe_to_repeat) running.session = self.session;
                self.last_id += 1;
                running.id = self.last_id;
                running.reply.clearRetainingCapacity();
                try self.sendCall(running);
            }
            const has_time = try self.step(deadline, &running);
            if (has_time or running.result != null) continue;
            if (self.config.lanes and sent_in == self.session) self.dealer.send(.{ .id = running.id, .lane = running.lane }, "zmesh.abandon", "{}", null);
            return if (sent_in == null) error.NotConnected else error.Timeout;
        }
        try running.result.?;
        return arena.dupe(u8, running.reply.items);
    }

    /// The sender is added only now, because a reconnection can change its id.
    fn sendCall(self: *AgentNetwork, given: Call) Error!void {
        const from = if (self.streamOf(given.from_agent)) |sender| sender.agent_id else given.from_agent;
        var text: std.ArrayList(u8) = .empty;
        defer text.deinit(self.gpa);
        for (given.bodies) |body| {
            var arguments = body;
            if (from != 0) {
                text.clearRetainingCapacity();
                try text.print(self.gpa, "{{\"from\":{d},{s}", .{ from, body[1..] });
                arguments = text.items;
            }
            self.dealer.send(.{ .id = given.id, .lane = given.lane }, given.service, arguments, given.options);
        }
    }

    fn open(self: *AgentNetwork, service: []const u8, arguments: anytype) Error!u64 {
        try self.streams.ensureUnusedCapacity(self.gpa, 1);
        self.last_id += 1;
        self.streams.appendAssumeCapacity(.{ .id = self.last_id, .service = service, .body = try encode(self.gpa, .{arguments}, null) });
        errdefer self.gpa.free(self.streams.pop().?.body);
        const stream = &self.streams.items[self.streams.items.len - 1];
        if (self.is_connected) self.dealer.send(.{ .id = stream.id }, service, stream.body, null);
        const deadline = self.now() + self.config.timeout_ms;
        while (!stream.has_begun) {
            if (stream.failure) |failure| return failure;
            if (try self.step(deadline, null) or stream.has_begun) continue;
            if (!self.is_connected) return error.NotConnected;
            self.close(); // Nothing else cancels the request, which might still succeed.
            return error.Timeout;
        }
        return stream.agent_id;
    }

    fn streamOf(self: *AgentNetwork, agent_id: u64) ?*Stream {
        return self.streamWithId(self.agent_streams.get(agent_id) orelse return null);
    }

    fn streamWithId(self: *AgentNetwork, id: u64) ?*Stream {
        for (self.streams.items) |*stream| if (stream.id == id) return stream;
        return null;
    }

    /// Handles one reply, event or timer of the connection. Returns false if the deadline has passed.
    fn step(self: *AgentNetwork, deadline: i64, running: ?*Call) Error!bool {
        if (self.monitor == null and self.now() >= self.due_at) try self.connect();
        const wait_ms = std.math.clamp(@min(deadline, self.due_at) - self.now(), 0, probe_interval_ms);
        self.dealer.waitWith(self.monitor, wait_ms);
        if (self.monitor == null) return self.now() < deadline;
        var event: [6]u8 = undefined;
        const has_event = zmq_recv(self.monitor, &event, event.len, zmq.DONTWAIT) == event.len;
        if (has_event) _ = zmq_recv(self.monitor, &event, 0, 0);
        // The replies that came before a disconnection still count.
        var has_news = has_event;
        while (self.monitor != null and (has_event or !has_news) and try self.readReply(running)) has_news = true;
        if (self.monitor == null) return true;
        if (has_event) {
            try self.handleEvent(std.mem.bytesToValue(u16, event[0..2]), std.mem.bytesToValue(u32, event[2..]), deadline);
        } else if (self.now() - (self.unanswered_since orelse self.now()) >= self.config.silence_timeout_ms) {
            self.close();
        } else if (self.now() >= self.due_at) {
            self.probe();
        }
        return self.now() < deadline;
    }

    /// A slow call is no sign of a lost node. An acknowledgement is answered even behind many of them.
    fn probe(self: *AgentNetwork) void {
        self.due_at = self.now() + probe_interval_ms;
        if (!self.is_connected) return;
        self.unanswered_since = self.unanswered_since orelse self.now();
        self.dealer.send(.{}, "zmesh.ack", "{\"id\":0}", null);
        for (self.streams.items) |stream| {
            if (!stream.is_live and stream.failure == null) self.dealer.send(.{ .id = stream.id }, stream.service, stream.body, null);
        }
    }

    fn handleEvent(self: *AgentNetwork, event: u16, value: u32, deadline: i64) Error!void {
        const index = self.session % self.config.endpoints.len;
        const count = &self.rejections[index];
        if (event == zmq.HANDSHAKE_SUCCEEDED) {
            count.* = accepted;
            self.is_connected = true;
            self.backoff_ms = 0;
            self.unanswered_since = null;
            if (self.config.lanes) self.dealer.send(.{}, "zmesh.lanes", "{}", null);
            return self.probe();
        }
        if (event == zmq.HANDSHAKE_FAILED_AUTH and value == 400) {
            count.* = rejected;
        } else if (count.* != accepted) {
            const may_be_rejected = event == zmq.DISCONNECTED and self.now() - (self.unanswered_since orelse 0) < rejection_time_ms;
            count.* = if (may_be_rejected and self.isGreeted(index, deadline)) count.* +| 1 else 0;
        }
        // ZeroMQ retries without an earlier event only if the host has no address in the chosen version of IP.
        if (event == zmq.CONNECT_RETRIED) self.lacks_ipv4[index] = !self.lacks_ipv4[index];
        if (event == zmq.CLOSED) self.lacks_ipv4[index] = false;
        self.close();
        if (std.mem.min(i8, self.rejections) >= rejected) return error.KeysRejected;
    }

    /// Whether ZeroMQ's greeting comes from an endpoint. A proxy whose node has not started closes without one.
    fn isGreeted(self: *AgentNetwork, index: usize, deadline: i64) bool {
        const socket = self.newSocket(zmq.STREAM, index);
        defer _ = zmq_close(socket);
        if (zmq_connect(socket, self.config.endpoints[index]) != 0) return false;
        // Each message is a routing id and data. The first one only reports the connection.
        var data: [1]u8 = undefined;
        var size: c_int = 0;
        for (0..2) |_| {
            if (!wait(&.{socket}, std.math.clamp(deadline - self.now(), 0, self.config.silence_timeout_ms))) return false;
            _ = zmq_recv(socket, &data, 0, 0);
            size = zmq_recv(socket, &data, data.len, 0);
        }
        return size > 0 and data[0] == 0xff;
    }

    /// Returns false if no reply is waiting.
    fn readReply(self: *AgentNetwork, running: ?*Call) Error!bool {
        var taken = try self.dealer.take() orelse return false;
        defer self.dealer.free(taken.error_name);
        defer self.dealer.free(taken.body);
        self.unanswered_since = null;
        const id = taken.id;
        const name = taken.error_name;
        const body = taken.body;
        const stream = self.streamWithId(id);
        if (eql(u8, name, "NotJoined") or (stream != null and eql(u8, name, "NotLetIn"))) {
            self.close();
        } else if (stream) |found| {
            if (name.len == 0) try self.handleItem(found, &taken);
            // After a failover, the mesh may not have noticed yet that the agent's previous node is gone.
            if (name.len > 0 and !(found.has_begun and eql(u8, name, "AgentExists"))) found.failure = self.noteError(name, body);
        } else if (running) |open_call| {
            if (id == 0 or id != open_call.id or open_call.result != null) return true;
            const text = &open_call.reply;
            if (name.len > 0) {
                open_call.result = self.noteError(name, body);
            } else if (taken.is_partial) {
                try text.print(self.gpa, "{s}{s}", .{ if (text.items.len == 0) "[" else ",", body });
            } else {
                try text.appendSlice(self.gpa, if (body.len > 0) body else if (text.items.len > 0) "]" else "[]");
                open_call.result = {};
            }
        }
        return true;
    }

    /// The body of an item for the program is moved to the inbox.
    fn handleItem(self: *AgentNetwork, stream: *Stream, item: *Dealer.Reply) Error!void {
        var scratch: std.heap.ArenaAllocator = .init(self.gpa);
        defer scratch.deinit();
        if (item.after_gap) stream.has_gap = true;
        const head = try parse(ItemHead, scratch.allocator(), item.body);
        if (head.other != null and head.seen == null) return; // A key that has only a CRDT would look deleted.
        const is_inbox_full = self.dealer.max_held_bytes == null and self.inbox_bytes > max_inbox_bytes;
        if (head.beginsStream()) {
            if (head.registered) |agent_id| try self.agent_streams.put(self.gpa, agent_id, stream.id);
            stream.has_gap = stream.has_begun;
            stream.has_begun = true;
            stream.is_live = true;
            stream.agent_id = head.registered orelse 0;
        } else if (head.missed > 0 or (is_inbox_full and head.mayBeDropped())) {
            stream.has_gap = true;
        } else if (!head.heartbeat) {
            try self.inbox.pushBack(self.gpa, .{ .body = item.body, .agent_id = stream.agent_id, .after_gap = stream.has_gap, .id = head.id, .session = self.session });
            self.inbox_bytes += item.body.len;
            item.body = "";
            stream.has_gap = false;
        }
    }

    fn noteError(self: *AgentNetwork, name: []const u8, message: []const u8) Error {
        self.error_text.clearRetainingCapacity();
        self.error_text.print(self.gpa, "{s}: {s}", .{ name, message }) catch return error.OutOfMemory;
        if (eql(u8, name, "NotLetIn")) return error.KeysRejected;
        if (eql(u8, name, "RequestTimeout")) return error.Timeout;
        const listed = [_]NodeError{ error.Refused, error.UnknownAgent, error.UnknownFunction, error.AgentExists, error.InvalidArguments, error.HandlerFailed, error.NoSuchKey, error.ValueChanged, error.ConcurrentWrites, error.MinorityPartition, error.JournalError, error.TooMuch };
        for (listed) |known| if (eql(u8, name, @errorName(known))) return known;
        return error.RequestFailed;
    }

    fn newSocket(self: *AgentNetwork, kind: c_int, index: usize) ?*anyopaque {
        const socket = zmq_socket(self.context, kind);
        const uses_ipv6 = self.lacks_ipv4[index] or std.mem.findScalar(u8, self.config.endpoints[index], '[') != null;
        // ZeroMQ's own reconnection would hide that calls were lost.
        for ([_][2]c_int{ .{ zmq.RECONNECT_IVL, 3_600_000 }, .{ zmq.LINGER, 0 }, .{ zmq.SNDHWM, 0 }, .{ zmq.RCVHWM, 0 }, .{ zmq.IPV6, @intFromBool(uses_ipv6) } }) |option| {
            _ = zmq_setsockopt(socket, option[0], &option[1], @sizeOf(c_int));
        }
        return socket;
    }

    fn connect(self: *AgentNetwork) Error!void {
        const index = self.session % self.config.endpoints.len;
        const socket = self.newSocket(zmq.DEALER, index);
        self.monitor = zmq_socket(self.context, zmq.PAIR);
        errdefer self.close();
        defer self.dealer.adopt(socket);
        inline for (curve_keys) |option| {
            const keys = @field(self.config, option[1]) orelse std.mem.span(std.c.getenv(option[2]) orelse return error.InvalidConfig);
            const key = if (keys.len >= 41 * index + 40) keys[41 * index ..] else keys;
            if (key.len < 40 or zmq_setsockopt(socket, option[0], key.ptr, 40) != 0) return error.InvalidConfig;
        }
        var name: [48:0]u8 = @splat(0);
        _ = std.fmt.bufPrint(&name, "inproc://monitor-{d}", .{self.session}) catch unreachable;
        const events = zmq.CLOSED | zmq.CONNECT_RETRIED | zmq.DISCONNECTED | zmq.HANDSHAKE_SUCCEEDED | zmq.HANDSHAKE_FAILED_AUTH;
        if (zmq_socket_monitor(socket, &name, events) != 0 or zmq_connect(self.monitor, &name) != 0) return error.NotConnected;
        if (zmq_connect(socket, self.config.endpoints[index]) != 0) return error.InvalidConfig;
        self.unanswered_since = self.now();
    }

    /// The next endpoint is tried with exponential backoff of up to a second.
    fn close(self: *AgentNetwork) void {
        self.dealer.close();
        _ = zmq_close(self.monitor);
        self.monitor = null;
        self.is_connected = false;
        self.session += 1;
        self.backoff_ms = std.math.clamp(self.backoff_ms * 2, 100, 1000);
        self.due_at = self.now() + self.backoff_ms;
        for (self.streams.items) |*stream| stream.is_live = false;
    }

    fn now(self: *AgentNetwork) i64 {
        return std.Io.Clock.awake.now(self.io).toMilliseconds();
    }
};

/// The socket to the node, and the replies that the program has not read.
///
/// ZeroMQ can limit its queue only by the number of messages, and the node disconnects a client that accepts no data.
/// So if a limit in bytes is set, a thread empties that queue while the program is busy, and drops the items beyond it.
const Dealer = struct {
    mutex: std.c.pthread_mutex_t = .{},
    thread: ?*anyopaque = null,
    is_stopping: bool = false,
    socket: ?*anyopaque = null,
    replies: std.Deque(Reply) = .empty,
    /// The size of the replies that have not been passed to `free`.
    held_bytes: usize = 0,
    /// Beyond this, items that need no acknowledgement are dropped.
    max_held_bytes: ?usize,
    /// The streams whose latest item was dropped.
    gaps: std.AutoHashMapUnmanaged(u64, void) = .empty,
    /// An error of the thread, which `take` returns.
    failure: ?Error = null,

    const allocator = std.heap.c_allocator; // The program's allocator may not be thread-safe.
    const drain_interval_ms = 50;
    const reads_per_turn = 16; // The thread releases the mutex after this many.

    const Envelope = extern struct { id: u64 = 0, lane: u64 = 0 };
    /// The `body` of an error is its message.
    const Reply = struct { id: u64, is_partial: bool, after_gap: bool, error_name: []const u8, body: []const u8 };

    fn create(max_held_bytes: ?usize) Error!*Dealer {
        const self = try allocator.create(Dealer);
        self.* = .{ .max_held_bytes = max_held_bytes };
        // Unlike std.Thread, this also works with -fsingle-threaded.
        if (max_held_bytes != null) self.thread = zmq_threadstart(drain, self);
        return self;
    }

    fn destroy(self: *Dealer) void {
        self.lock();
        self.is_stopping = true;
        self.unlock();
        if (self.thread) |thread| zmq_threadclose(thread);
        self.replies.deinit(allocator);
        self.gaps.deinit(allocator);
        allocator.destroy(self);
    }

    fn adopt(self: *Dealer, socket: ?*anyopaque) void {
        self.lock();
        defer self.unlock();
        self.socket = socket;
    }

    /// Closes the socket, and drops the replies that were not taken.
    fn close(self: *Dealer) void {
        self.lock();
        _ = zmq_socket_monitor(self.socket, null, 0); // ZeroMQ's own thread would block on an event that nobody reads.
        _ = zmq_close(self.socket);
        self.socket = null;
        self.unlock();
        self.gaps.clearRetainingCapacity();
        while (self.replies.popFront()) |unread| {
            self.free(unread.error_name);
            self.free(unread.body);
        }
    }

    /// The socket has no high-water mark, so it accepts every frame.
    fn send(self: *Dealer, envelope: Envelope, service: []const u8, body: []const u8, options: ?[]const u8) void {
        self.lock();
        defer self.unlock();
        const frames = [_][]const u8{ std.mem.asBytes(&envelope), "MDPC02", "\x01", service, body, options orelse "" };
        const count: usize = if (options == null) 5 else 6;
        for (frames[0..count], 1..) |frame, number| {
            _ = zmq_send(self.socket, frame.ptr, frame.len, if (number < count) zmq.DONTWAIT | zmq.SNDMORE else zmq.DONTWAIT);
        }
    }

    /// Waits for a reply, or for an event of the monitor.
    fn waitWith(self: *Dealer, monitor: ?*anyopaque, timeout_ms: i64) void {
        self.lock();
        defer self.unlock();
        if (self.replies.len == 0) _ = wait(if (self.socket == null) &.{} else &.{ self.socket, monitor }, timeout_ms);
    }

    /// The caller passes both strings of the reply to `free`.
    fn take(self: *Dealer) Error!?Reply {
        self.lock();
        defer self.unlock();
        _ = self.readSome();
        defer self.failure = null;
        if (self.failure) |failure| return failure;
        return self.replies.popFront();
    }

    fn free(self: *Dealer, text: []const u8) void {
        self.lock();
        defer self.unlock();
        self.held_bytes -= text.len;
        allocator.free(text);
    }

    fn drain(argument: *anyopaque) callconv(.c) void {
        const self: *Dealer = @ptrCast(@alignCast(argument));
        var is_stopping = false;
        while (!is_stopping) {
            self.lock();
            const has_more = self.readSome();
            is_stopping = self.is_stopping;
            self.unlock();
            if (!has_more and !is_stopping) _ = wait(&.{}, drain_interval_ms);
        }
    }

    /// Returns whether ZeroMQ may have more replies.
    fn readSome(self: *Dealer) bool {
        if (self.socket == null) return false;
        for (0..reads_per_turn) |_| {
            const has_read = self.readOne() catch |failure| {
                self.failure = failure;
                return false;
            };
            if (!has_read) return false;
        }
        return true;
    }

    /// Returns false if no reply is waiting. An error has seven frames, and any other reply has five.
    fn readOne(self: *Dealer) Error!bool {
        var frames: [7]Frame = undefined;
        var parts: [7][]const u8 = @splat("");
        for (&frames) |*frame| _ = zmq_msg_init(frame);
        defer for (&frames) |*frame| {
            _ = zmq_msg_close(frame);
        };
        for (&frames, &parts) |*frame, *part| {
            const size = zmq_msg_recv(frame, self.socket, zmq.DONTWAIT);
            if (size < 0) return false;
            if (size > 0) part.* = zmq_msg_data(frame)[0..@intCast(size)];
            if (zmq_msg_more(frame) == 0) break;
        }
        const envelope, _, const command, const service, const result, const name, const message = parts;
        if (envelope.len != @sizeOf(Envelope)) return true;
        const id = std.mem.bytesToValue(Envelope, envelope).id;
        const is_partial = eql(u8, command, "\x02");
        const is_item = is_partial and std.mem.startsWith(u8, service, "zmesh.");
        const is_full = if (self.max_held_bytes) |limit| self.held_bytes > limit else false;
        if (is_item and is_full and try mayDrop(result)) {
            try self.gaps.put(allocator, id, {});
            return true;
        }
        try self.replies.ensureUnusedCapacity(allocator, 1);
        const error_name = try allocator.dupe(u8, name);
        errdefer allocator.free(error_name);
        const body = try allocator.dupe(u8, if (name.len > 0) message else result);
        self.replies.pushBackAssumeCapacity(.{ .id = id, .is_partial = is_partial, .after_gap = self.gaps.remove(id), .error_name = error_name, .body = body });
        self.held_bytes += error_name.len + body.len;
        return true;
    }

    fn mayDrop(item: []const u8) Error!bool {
        var scratch: std.heap.ArenaAllocator = .init(allocator);
        defer scratch.deinit();
        const head = try parse(ItemHead, scratch.allocator(), item);
        return head.mayBeDropped();
    }

    fn lock(self: *Dealer) void {
        _ = std.c.pthread_mutex_lock(&self.mutex);
    }

    fn unlock(self: *Dealer) void {
        _ = std.c.pthread_mutex_unlock(&self.mutex);
    }
};

/// The fields that tell the kinds of items apart.
const ItemHead = struct {
    registered: ?u64 = null,
    subscribed: ?Value = null,
    watching: ?Value = null,
    heartbeat: bool = false,
    missed: u64 = 0,
    id: ?u64 = null,
    other: ?Value = null,
    seen: ?Value = null,

    fn mayBeDropped(self: ItemHead) bool {
        return self.id == null and !self.heartbeat and !self.beginsStream();
    }

    fn beginsStream(self: ItemHead) bool {
        return self.registered != null or self.subscribed != null or self.watching != null;
    }
};

/// The fields of all items and results on the wire.
const Item = struct {
    id: ?u64 = null,
    kind: ?enum { message, request, broadcast } = null,
    topic: ?[]const u8 = null,
    key: []const u8 = "",
    data: ?[]const u8 = null,
    value: Value = .null,
    from: u64 = 0,
    message_id: []const u8 = "",
    durable_id: []const u8 = "",
    attempt: u64 = 1,
    message_type: MessageType = .command,
    priority: MessagePriority = .normal,
    ttl_ms: u64 = 0,
    timestamp: u64 = 0,
    agent: u64 = 0,
    version: u64 = 0,
    seen: VectorClock = .{},
    conflicts: []const struct { data: []const u8 = "" } = &.{},

    fn payload(self: Item, arena: Allocator) Error!Payload {
        if (self.data) |data| return .{ .bytes = try decode(arena, data) };
        return .{ .json = try std.json.Stringify.valueAlloc(arena, self.value, .{}) };
    }

    fn state(self: Item, arena: Allocator, state_id: []const u8, level: ConsistencyLevel) Error!DistributedState {
        const conflicts = try arena.alloc([]const u8, self.conflicts.len);
        for (conflicts, self.conflicts) |*each, conflict| each.* = try decode(arena, conflict.data);
        const data = try decode(arena, self.data orelse "");
        const is_written = try arena.create(bool);
        is_written.* = false;
        return .{ .state_id = state_id, .agent_id = self.agent, .data = data, .version = self.version, .vector_clock = self.seen, .consistency_level = level, .conflicts = conflicts, .is_written = is_written };
    }

    fn content(self: Item, arena: Allocator, agent_id: u64) Error!@FieldType(Delivery, "item") {
        if (self.topic) |topic| return .{ .event = .{ .topic = topic, .key = self.key, .payload = try self.payload(arena), .message_id = self.message_id, .durable_id = self.durable_id, .attempt = self.attempt } };
        const kind = self.kind orelse return .{ .state = try self.state(arena, self.key, .eventual) };
        return .{ .message = .{
            .from_agent = self.from,
            .to_agent = if (kind == .broadcast) null else agent_id,
            .payload = try self.payload(arena),
            .message_type = self.message_type,
            .priority = self.priority,
            .ttl = self.ttl_ms,
            .message_id = self.message_id,
            .timestamp = self.timestamp,
            .durable_id = self.durable_id,
            .attempt = self.attempt,
        } };
    }
};

/// One JSON object with the fields of all `parts`, which are structs, and the payload. Null fields are left out.
fn encode(allocator: Allocator, parts: anytype, payload: ?Payload) Error![]const u8 {
    var text: std.ArrayList(u8) = .empty;
    errdefer text.deinit(allocator);
    inline for (parts) |part| {
        const object = try std.json.Stringify.valueAlloc(allocator, part, .{ .emit_null_optional_fields = false });
        defer allocator.free(object);
        if (object.len > 2) try text.print(allocator, ",{s}", .{object[1 .. object.len - 1]});
    }
    if (payload) |given| switch (given) {
        .bytes => |bytes| try text.print(allocator, ",\"data\":\"{b64}\"", .{bytes}),
        .json => |json| {
            // Other text could add fields to the request.
            if (!try std.json.validate(allocator, json)) return error.InvalidJson;
            try text.print(allocator, ",\"value\":{s}", .{json});
        },
    };
    text.items[0] = '{';
    try text.append(allocator, '}');
    return text.toOwnedSlice(allocator);
}

/// Zig writes the float -0.0 as "-0", which Python would read as the integer 0.
fn encodeArguments(arena: Allocator, arguments: anytype) Error![]const u8 {
    const json = try std.json.Stringify.valueAlloc(arena, arguments, .{});
    if (std.mem.find(u8, json, "-0") == null) return json;
    var scanner: std.json.Scanner = .initCompleteInput(arena, json);
    var text: std.ArrayList(u8) = .empty;
    var copied: usize = 0;
    while (true) {
        const token = scanner.next() catch return json; // The node explains what is invalid.
        if (token == .end_of_document) break;
        if (token != .number or !eql(u8, token.number, "-0")) continue;
        try text.print(arena, "{s}.0", .{json[copied..scanner.cursor]});
        copied = scanner.cursor;
    }
    try text.appendSlice(arena, json[copied..]);
    return text.items;
}

fn encodeMessage(arena: Allocator, message: AgentMessage, more: anytype) Error![]const u8 {
    const common = .{ .to = message.to_agent, .priority = @backingInt(message.priority) };
    const capability = .{ .to = if (message.to_agent == null) message.capability else null };
    return encode(arena, .{ common, capability, more }, message.payload);
}

fn serviceOf(message: AgentMessage) []const u8 {
    return if (message.to_agent == null and message.capability == null) "zmesh.broadcast" else "zmesh.send";
}

/// Each destination and each topic has a lane, and so do broadcasts. All other writes share the lane 0.
fn laneOf(kind: enum { destination, topic }, name: []const u8) u64 {
    return std.hash.Wyhash.hash(@backingInt(kind), name);
}

fn laneOfMessage(message: AgentMessage) u64 {
    const agent_id = message.to_agent orelse return laneOf(.destination, message.capability orelse "");
    var digits: [20]u8 = undefined;
    return laneOf(.destination, std.fmt.bufPrint(&digits, "{d}", .{agent_id}) catch unreachable);
}

/// The node reports invalid arguments, so they get any lane.
fn laneOfCall(arena: Allocator, service: []const u8, body: []const u8) u64 {
    const is_send = eql(u8, service, "zmesh.send") or eql(u8, service, "zmesh.broadcast");
    if (!is_send and !eql(u8, service, "zmesh.publish") and !eql(u8, service, "zmesh.clear_retained")) return 0;
    const given = parse(struct { to: Value = .null, topic: []const u8 = "" }, arena, body) catch return 0;
    if (!is_send) return laneOf(.topic, given.topic);
    return switch (given.to) {
        .string, .number_string => |name| laneOf(.destination, name),
        else => laneOf(.destination, ""),
    };
}

fn nonZero(id: u64) ?u64 {
    return if (id == 0) null else id;
}

fn parse(T: type, arena: Allocator, text: []const u8) Error!T {
    const options: std.json.ParseOptions = .{ .ignore_unknown_fields = true, .allocate = .alloc_always, .parse_numbers = false };
    return std.json.parseFromSliceLeaky(T, arena, text, options) catch |failure|
        if (failure == error.OutOfMemory) error.OutOfMemory else error.InvalidReply;
}

fn decode(arena: Allocator, text: []const u8) Error![]const u8 {
    const decoder = std.base64.standard.Decoder;
    const bytes = try arena.alloc(u8, decoder.calcSizeForSlice(text) catch return error.InvalidReply);
    decoder.decode(bytes, text) catch return error.InvalidReply;
    return bytes;
}

/// Returns whether one of up to two sockets is readable.
fn wait(sockets: []const ?*anyopaque, timeout_ms: i64) bool {
    var items: [2]PollItem = undefined;
    for (items[0..sockets.len], sockets) |*item, socket| item.* = .{ .socket = socket };
    return zmq_poll(&items, @intCast(sockets.len), @intCast(timeout_ms)) > 0;
}

// These declarations are from zmq.h.
const Frame = extern struct { bytes: [64]u8 align(8) };
const PollItem = extern struct { socket: ?*anyopaque, fd: c_int = 0, events: c_short = 1, revents: c_short = 0 };
const zmq = .{ .DONTWAIT = 1, .SNDMORE = 2, .PAIR = 0, .DEALER = 5, .STREAM = 11, .LINGER = 17, .RECONNECT_IVL = 18, .SNDHWM = 23, .RCVHWM = 24, .IPV6 = 42, .CONNECT_RETRIED = 0x4, .CLOSED = 0x80, .DISCONNECTED = 0x200, .HANDSHAKE_SUCCEEDED = 0x1000, .HANDSHAKE_FAILED_AUTH = 0x4000 };
const curve_keys = .{ .{ 48, "public_key", "CURVE_PUBLICKEY" }, .{ 49, "secret_key", "CURVE_SECRETKEY" }, .{ 50, "server_key", "CURVE_SERVERKEY" } };
extern fn zmq_ctx_new() *anyopaque;
extern fn zmq_ctx_term(context: *anyopaque) c_int;
extern fn zmq_socket(context: *anyopaque, kind: c_int) ?*anyopaque;
extern fn zmq_socket_monitor(socket: ?*anyopaque, endpoint: ?[*:0]const u8, events: c_int) c_int;
extern fn zmq_close(socket: ?*anyopaque) c_int;
extern fn zmq_setsockopt(socket: ?*anyopaque, option: c_int, value: *const anyopaque, size: usize) c_int;
extern fn zmq_connect(socket: ?*anyopaque, endpoint: [*:0]const u8) c_int;
extern fn zmq_poll(items: [*]PollItem, count: c_int, timeout_ms: c_long) c_int;
extern fn zmq_send(socket: ?*anyopaque, data: [*]const u8, size: usize, flags: c_int) c_int;
extern fn zmq_recv(socket: ?*anyopaque, data: [*]u8, size: usize, flags: c_int) c_int;
extern fn zmq_msg_init(frame: *Frame) c_int;
extern fn zmq_msg_recv(frame: *Frame, socket: ?*anyopaque, flags: c_int) c_int;
extern fn zmq_msg_data(frame: *Frame) [*]const u8;
extern fn zmq_msg_more(frame: *Frame) c_int;
extern fn zmq_msg_close(frame: *Frame) c_int;
extern fn zmq_threadstart(function: *const fn (*anyopaque) callconv(.c) void, argument: *anyopaque) ?*anyopaque;
extern fn zmq_threadclose(thread: ?*anyopaque) void;
