//! An agent that translates, until it gets the broadcast "wrap up". Copy all but `main` into your own program.
//! docs/guides/other-languages.md explains how to run it, and has a Python agent to talk to.
const std = @import("std");
const eql = std.mem.eql;
const decoder = std.base64.standard.Decoder;
const parse_options: std.json.ParseOptions = .{ .ignore_unknown_fields = true, .allocate = .alloc_always };

// These declarations are from zmq.h and unistd.h.
const Frame = extern struct { bytes: [64]u8 align(8) = undefined };
extern fn zmq_ctx_new() *anyopaque;
extern fn zmq_ctx_term(context: *anyopaque) c_int;
extern fn zmq_socket(context: *anyopaque, kind: c_int) *anyopaque;
extern fn zmq_close(socket: ?*anyopaque) c_int;
extern fn zmq_setsockopt(socket: ?*anyopaque, option: c_int, value: *const anyopaque, size: usize) c_int;
extern fn zmq_connect(socket: ?*anyopaque, endpoint: [*:0]const u8) c_int;
extern fn zmq_send(socket: ?*anyopaque, data: [*]const u8, size: usize, flags: c_int) c_int;
extern fn zmq_msg_init(frame: *Frame) c_int;
extern fn zmq_msg_recv(frame: *Frame, socket: ?*anyopaque, flags: c_int) c_int;
extern fn zmq_msg_data(frame: *Frame) [*]const u8;
extern fn zmq_msg_more(frame: *Frame) c_int;
extern fn zmq_msg_close(frame: *Frame) c_int;
extern fn sleep(seconds: c_uint) c_uint;
const zmq = .{ .DONTWAIT = 1, .SNDMORE = 2, .DEALER = 5, .LINGER = 17, .RECONNECT_IVL = 18, .RCVTIMEO = 27 };
const curve_keys = .{ .{ 48, "CURVE_PUBLICKEY" }, .{ 49, "CURVE_SECRETKEY" }, .{ 50, "CURVE_SERVERKEY" } };

/// A message, a change of a key, a notice or a result. Free it with `deinit`.
pub const Item = std.json.Parsed(struct {
    kind: enum { other, message, request, broadcast } = .other,
    id: u64 = 0,
    from: []const u8 = "",
    data: []const u8 = "",
    key: []const u8 = "",
    agent: []const u8 = "",
    version: u64 = 0,
    seen: std.json.Value = .null,
    conflicts: []const std.json.Value = &.{},
    registered: ?[]const u8 = null,
    missed: u64 = 0,
});

/// A connection to one node of the mesh. If that node is lost, the agent continues at the next endpoint.
/// The call that was in progress is repeated there, so its message may arrive twice.
pub const AgentNetwork = struct {
    gpa: std.mem.Allocator,
    endpoints: []const [:0]const u8,
    context: *anyopaque,
    socket: ?*anyopaque = null,
    connections: usize = 0,
    subscriptions: std.ArrayList([2][]const u8) = .empty, // These requests are sent again on each connection.
    inbox: std.Deque(Item) = .empty,

    pub fn joinNetwork(gpa: std.mem.Allocator, endpoints: []const [:0]const u8) !AgentNetwork {
        if (endpoints.len == 0) return error.NoEndpointGiven;
        var self: AgentNetwork = .{ .gpa = gpa, .endpoints = endpoints, .context = zmq_ctx_new() };
        try self.connect();
        return self;
    }

    pub fn registerAgent(self: *AgentNetwork, id: u64, offers: []const []const u8, about: anytype) !void {
        try self.subscribe("zmesh.register", .{ .id = id, .capabilities = offers, .metadata = about, .raw = true });
        while (self.inbox.len == 0 or self.inbox.back().?.value.registered == null) _ = try self.read();
    }

    /// `to` is an agent's id or a capability.
    pub fn sendMessage(self: *AgentNetwork, to: []const u8, payload: []const u8) !void {
        (try self.call("zmesh.send", .{ .to = to, .data = Base64{ .bytes = payload } })).deinit();
    }

    pub fn broadcastMessage(self: *AgentNetwork, payload: []const u8) !void {
        (try self.call("zmesh.broadcast", .{ .data = Base64{ .bytes = payload } })).deinit();
    }

    /// With the `seen` of an earlier result or change, concurrent values stay as conflicts. `.null` replaces them.
    pub fn syncState(self: *AgentNetwork, key: []const u8, data: []const u8, seen: std.json.Value) !Item {
        return self.call("zmesh.put", .{ .key = key, .data = Base64{ .bytes = data }, .seen = seen, .details = true });
    }

    pub fn leaveNetwork(self: *AgentNetwork) void {
        _ = zmq_close(self.socket);
        _ = zmq_ctx_term(self.context);
        for (self.subscriptions.items) |request| self.gpa.free(request[1]);
        while (self.inbox.popFront()) |item| item.deinit();
        self.subscriptions.deinit(self.gpa);
        self.inbox.deinit(self.gpa);
    }

    pub fn receive(self: *AgentNetwork) !Item {
        while (self.inbox.len == 0) _ = try self.read();
        return self.inbox.popFront().?;
    }

    /// Answers a request, or confirms that a message is handled. The agent's next message comes only after that.
    pub fn reply(self: *AgentNetwork, message: Item, payload: []const u8) !void {
        (try self.call("zmesh.ack", .{ .id = message.value.id, .data = Base64{ .bytes = payload } })).deinit();
    }

    pub fn subscribe(self: *AgentNetwork, service: []const u8, arguments: anytype) !void {
        const body = try std.json.Stringify.valueAlloc(self.gpa, arguments, .{});
        try self.subscriptions.append(self.gpa, .{ service, body });
        self.send(.{ service, body });
    }

    pub fn call(self: *AgentNetwork, service: []const u8, arguments: anytype) !Item {
        const body = try std.json.Stringify.valueAlloc(self.gpa, arguments, .{});
        defer self.gpa.free(body);
        while (true) {
            self.send(.{ service, body });
            const connections = self.connections;
            while (connections == self.connections) if (try self.read()) |result| return result;
        }
    }

    /// Sending fails only if the node is lost, which `read` then notices.
    fn send(self: *AgentNetwork, request: [2][]const u8) void {
        for ([_][]const u8{ "MDPC02", "\x01", request[0] }) |frame| {
            if (zmq_send(self.socket, frame.ptr, frame.len, zmq.DONTWAIT | zmq.SNDMORE) < 0) return;
        }
        _ = zmq_send(self.socket, request[1].ptr, request[1].len, zmq.DONTWAIT);
    }

    /// Reads one reply. Returns a final one, and puts a partial one into the inbox. An error has six frames.
    fn read(self: *AgentNetwork) !?Item {
        var frames: [6]Frame = undefined;
        var parts: [6][]const u8 = @splat("");
        for (&frames) |*frame| _ = zmq_msg_init(frame);
        defer for (&frames) |*frame| std.debug.assert(zmq_msg_close(frame) == 0);
        for (&frames, &parts) |*frame, *part| {
            const size = zmq_msg_recv(frame, self.socket, 0);
            if (size >= 0) part.* = zmq_msg_data(frame)[0..@intCast(size)];
            if (size < 0 or zmq_msg_more(frame) == 0) break;
        }
        if (parts[0].len == 0 or parts[4].len > 0) {
            const reason = if (parts[0].len > 0) parts[5] else "no reply: the node is down, or rejects the keys";
            std.debug.print("{s}: {s}\n", .{ self.endpoints[(self.connections - 1) % self.endpoints.len], reason });
            // The node shuts down, or the mesh has not noticed yet that the agent's previous node is gone.
            const is_temporary = eql(u8, parts[4], "NotJoined") or eql(u8, parts[4], "AgentExists");
            if (is_temporary) _ = sleep(1) else if (parts[0].len > 0) return error.RequestFailed;
            try self.connect();
            return null;
        }
        const json = if (std.mem.startsWith(u8, parts[3], "{")) parts[3] else "{}";
        var item = try std.json.parseFromSlice(@FieldType(Item, "value"), self.gpa, json, parse_options);
        errdefer item.deinit();
        const payload = try item.arena.allocator().alloc(u8, try decoder.calcSizeForSlice(item.value.data));
        try decoder.decode(payload, item.value.data);
        item.value.data = payload;
        if (eql(u8, parts[1], "\x03")) return item;
        try self.inbox.pushBack(self.gpa, item);
        return null;
    }

    /// Each key variable has one key for all endpoints, or one for each, separated by spaces.
    fn connect(self: *AgentNetwork) !void {
        const index = self.connections % self.endpoints.len;
        if (self.socket != null) _ = zmq_close(self.socket);
        self.socket = zmq_socket(self.context, zmq.DEALER);
        self.connections += 1;
        // The node sends a heartbeat every second. ZeroMQ's own reconnection would not register the agent again.
        for ([_][2]c_int{ .{ zmq.RCVTIMEO, 3000 }, .{ zmq.RECONNECT_IVL, -1 }, .{ zmq.LINGER, 0 } }) |option| {
            _ = zmq_setsockopt(self.socket, option[0], &option[1], @sizeOf(c_int));
        }
        inline for (curve_keys) |option| {
            const keys = std.mem.span(std.c.getenv(option[1]) orelse return error.CurveKeysNotSet);
            const key = if (keys.len >= 41 * index + 40) keys[41 * index ..] else keys;
            if (key.len < 40 or zmq_setsockopt(self.socket, option[0], key.ptr, 40) != 0) return error.InvalidKey;
        }
        if (zmq_connect(self.socket, self.endpoints[index]) != 0) return error.InvalidEndpoint;
        for (self.subscriptions.items) |request| self.send(request);
    }
};

const Base64 = struct {
    bytes: []const u8,
    pub fn jsonStringify(self: Base64, json: anytype) !void {
        try json.print("\"{b64}\"", .{self.bytes});
    }
};

pub fn main(init: std.process.Init) !void {
    var network = try AgentNetwork.joinNetwork(init.gpa, (try init.minimal.args.toSlice(init.arena.allocator()))[1..]);
    defer network.leaveNetwork();
    try network.registerAgent(4, &.{"translate"}, .{ .language = "it" });
    try network.subscribe("zmesh.watch", .{ .prefix = "greetings/", .raw = true });
    while (true) {
        const item = try network.receive();
        defer item.deinit();
        const got = item.value;
        if (got.registered) |id| std.debug.print("registered as agent {s}\n", .{id});
        if (got.version > 0) std.debug.print("agent {s} stored {s} in {s}\n", .{ got.agent, got.data, got.key });
        if (got.kind != .other) std.debug.print("got the {t} {s} from agent {s}\n", .{ got.kind, got.data, got.from });
        if (got.kind == .broadcast and eql(u8, got.data, "wrap up")) return;
        if (got.kind == .message) {
            (try network.syncState("greetings/it", "ciao", .null)).deinit();
            try network.sendMessage(got.from, "ciao");
            try network.broadcastMessage("translated");
        }
        if (got.id > 0) try network.reply(item, "ciao");
    }
}
