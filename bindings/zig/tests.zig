//! Tests against a real node, which `make test-bindings` starts with the functions of tests/bindings/app.py.
const std = @import("std");
const zmesh = @import("zmesh");
const testing = std.testing;
const expect = testing.expect;
const expectEqual = testing.expectEqual;
const expectError = testing.expectError;
const expectString = testing.expectEqualStrings;

const patience_ms = 60_000;
var results: std.heap.ArenaAllocator = .init(std.heap.page_allocator);
const arena = results.allocator();

extern fn zmq_curve_keypair(public_key: [*]u8, secret_key: [*]u8) c_int;

fn config(variables: []const [*:0]const u8) !zmesh.NetworkConfig {
    const endpoints = try arena.alloc([:0]const u8, variables.len);
    for (endpoints, variables) |*each, name| each.* = std.mem.span(std.c.getenv(name) orelse return error.NoNode);
    return .{ .endpoints = endpoints, .timeout_ms = patience_ms, .silence_timeout_ms = patience_ms, .concurrency = 300 };
}

fn join(given: zmesh.NetworkConfig) !zmesh.AgentNetwork {
    return .joinNetwork(testing.allocator, testing.io, given);
}

test "agents exchange messages, requests and broadcasts" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    const id = std.math.maxInt(u64) - 1;
    const sender = try network.registerAgent(0, &.{}, .{});
    try expectEqual(id, try network.registerAgent(id, &.{"zig"}, .{ .language = "it" }));
    try expectError(error.AgentExists, network.registerAgent(id, &.{}, .{}));
    for (try network.agents(arena)) |each| {
        if (each.agent_id == id) break try expectString("it", each.metadata.map.get("language").?);
    } else return error.NotListed;

    try network.sendMessage(.{ .from_agent = sender, .capability = "zig", .payload = .{ .bytes = "\x00\xff" }, .priority = .high });
    const got = try network.receive(arena, patience_ms);
    try expectString("\x00\xff", got.item.message.payload.bytes);
    try expect(got.item.message.from_agent == sender and got.item.message.to_agent == id and got.item.message.priority == .high);
    try network.ack(got);
    try expectError(error.Timeout, network.receive(arena, 1));

    const answer = try network.request(arena, .{ .capability = "count", .payload = .{ .json = "{\"name\": \"zig asks\"}" } }, false);
    try expectString("1", answer.slice());
    try expectError(error.InvalidJson, network.sendMessage(.{ .to_agent = id, .payload = .{ .json = "1, \"to\": 2" } }));

    try network.broadcastMessage(sender, .{ .json = "[1.50]" });
    const broadcast = (try network.receive(arena, patience_ms)).item.message;
    try expect(broadcast.to_agent == null);
    try expectString("[1.50]", broadcast.payload.json);
}

test "a batch arrives in order, and reports an error in its middle" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    _ = try network.registerAgent(41, &.{}, .{});
    var batch: [600]zmesh.AgentMessage = undefined;
    for (&batch, 0..) |*each, n| each.* = .{ .to_agent = 41, .payload = .{ .json = try std.fmt.allocPrint(arena, "{d}", .{n}) } };
    try network.sendMessages(&batch);
    var deliveries: [300]zmesh.Delivery = undefined;
    for (batch, 0..) |sent, n| {
        deliveries[n % 300] = try network.receive(arena, patience_ms);
        try expectString(sent.payload.json, deliveries[n % 300].item.message.payload.json);
        if (n % 300 == 299) try network.ackAll(&deliveries);
    }
    batch[1].to_agent = 999;
    try expectError(error.UnknownAgent, network.sendMessages(batch[0..3]));
}

test "state has versions and conflicts, and can be watched" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    _ = try network.registerAgent(42, &.{}, .{});
    try expectError(error.NoSuchKey, network.getState(arena, "zig/a", .eventual));
    var state = try network.syncState(arena, .{ .state_id = "zig/a", .agent_id = 42, .data = "one" });
    _ = try network.call(i64, arena, "zmesh.add", .{ .key = "zig/0" }, false);
    try network.watchState("zig/0");
    try expectError(error.Timeout, network.receive(arena, 500));
    try network.watchState("zig/");
    const watched = (try network.receive(arena, patience_ms)).item.state;
    try expect(watched.agent_id == 42 and watched.version == state.version);
    try expectString("one", watched.data);
    state.data = "two";
    try expectEqual(0, (try network.syncState(arena, state)).conflicts.len);
    state.data = "three";
    state.agent_id = try network.registerAgent(0, &.{}, .{});
    _ = try network.syncState(arena, state);
    try expectEqual(1, (try network.getState(arena, "zig/a", .eventual)).conflicts.len);
}

test "an update fails if the key has changed, and an overwrite does not" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    const id = try network.registerAgent(0, &.{}, .{});
    const new: zmesh.DistributedState = .{ .state_id = "zig.roster", .agent_id = id, .data = "new" };
    const overwritten = try network.syncState(arena, new);
    const first = try network.getState(arena, "zig.roster", .eventual);
    const second = try network.getState(arena, "zig.roster", .eventual);
    const updated = try network.syncState(arena, first);
    try expectError(error.ConcurrentWrites, network.syncState(arena, second));
    for ([_]zmesh.DistributedState{ first, overwritten, new }) |overwrite| _ = try network.syncState(arena, overwrite);
    try expectError(error.ConcurrentWrites, network.syncState(arena, second));
    try expectError(error.ConcurrentWrites, network.syncState(arena, updated));
}

test "concurrent updates must be merged" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    _ = try network.syncState(arena, .{ .state_id = "zig.crossed", .data = "ada;" });
    _ = try network.call(?u8, arena, "cross", .{ .key = "zig.crossed" }, false);
    var state = try network.getState(arena, "zig.crossed", .eventual);
    try expectError(error.ConcurrentWrites, network.syncState(arena, state));
    state.data = try std.mem.concat(arena, u8, &.{ state.data, state.conflicts[0] });
    state.conflicts = &.{};
    const merged = try network.syncState(arena, state);
    try expectString("bob;ada;", merged.data);
    try expectEqual(0, merged.conflicts.len);
}

test "a strong key is read and watched without its level" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    try network.watchState("zig.board/");
    const task: zmesh.DistributedState = .{ .state_id = "zig.board/1", .data = "open", .consistency_level = .strong };
    _ = try network.syncState(arena, task);
    try expectString("open", (try network.receive(arena, patience_ms)).item.state.data);
    const read = try network.getState(arena, "zig.board/1", .eventual);
    _ = try network.syncState(arena, task);
    try expectError(error.ConcurrentWrites, network.syncState(arena, read));
}

test "a checked write fails if the key was created or changed" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    var new: zmesh.DistributedState = .{ .state_id = "zig.checked", .data = "one" };
    try expectError(error.InvalidArguments, network.syncStateChecked(arena, new));
    new.consistency_level = .strong;
    const first = try network.syncStateChecked(arena, new);
    _ = try network.syncStateChecked(arena, first);
    try expectError(error.ValueChanged, network.syncStateChecked(arena, new));
    try expectError(error.ValueChanged, network.syncStateChecked(arena, first));
    _ = try network.syncState(arena, new);
}

test "topics retain values, and deliver a failed durable event again" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    try network.subscribe("zig.orders", .{ .queue = "packers", .durable = true });
    try network.publish("zig.orders", .{ .bytes = "1" }, .{ .durable = true });
    const failed = try network.receive(arena, patience_ms);
    try network.fail(failed, "out of boxes");
    const again = try network.receive(arena, patience_ms);
    try expectString(failed.item.event.message_id, again.item.event.message_id);
    try expectString(failed.item.event.message_id, again.item.event.durable_id);
    try std.testing.expectEqual(2, again.item.event.attempt);
    try network.ack(again);

    for ([_][]const u8{ "cleared", "kept" }) |key| try network.publish("zig.limit", .{ .json = "21" }, .{ .key = key, .retain = true, .ttl_s = 600 });
    try network.clearRetained("zig.limit", "cleared");
    try network.subscribe("zig.limit", .{ .last_values = true });
    try expectString("kept", (try network.receive(arena, patience_ms)).item.event.key);
}

test "a call that outlasts the silence timeout runs once" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    network.config.silence_timeout_ms = 5000;
    try expectEqual(1, try network.call(u8, arena, "count", .{ .name = "zig slow", .wait_s = 6 }, false));
}

test "calls have streams, timeouts and typed errors" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    try expectString("b", (try network.call([2][]const u8, arena, "words", .{ .text = "a b" }, false))[1]);
    try expectError(error.InvalidArguments, network.call(u8, arena, "words", .{}, false));
    try expect(std.mem.find(u8, network.lastError(), "text") != null);
    try expectError(error.UnknownFunction, network.call(u8, arena, "zmesh.nothing", .{}, false));
    network.config.timeout_ms = 1000;
    try expectError(error.Timeout, network.call(u8, arena, "count", .{ .name = "", .wait_s = 600 }, false));
}

test "after a lost connection, only an idempotent call is repeated" {
    var network = try join(try config(&.{"PROXY"}));
    defer network.leaveNetwork();
    _ = try network.registerAgent(43, &.{}, .{});
    try network.sendMessage(.{ .to_agent = 43, .payload = .{ .bytes = "before" } });
    const before = try network.receive(arena, patience_ms);
    try expectError(error.ConnectionLost, network.call(u8, arena, "cut", .{ .name = "zig once" }, false));
    try expectError(error.ConnectionLost, network.ack(before));
    try network.sendMessage(.{ .from_agent = 43, .to_agent = 43, .payload = .{ .bytes = "after" } });
    try expect((try network.receive(arena, patience_ms)).after_gap);
    try expectEqual(2, try network.call(u8, arena, "count", .{ .name = "zig once" }, false));
    try expectEqual(2, try network.call(u8, arena, "cut", .{ .name = "zig twice" }, true));
    network.config.silence_timeout_ms = 5000;
    try expectEqual(2, try network.call(u8, arena, "cut", .{ .name = "zig silent", .silently = true }, true));
}

test "joining tells rejected keys from an absent node" {
    var public_key: [41]u8 = undefined;
    var secret_key: [41]u8 = undefined;
    try expectEqual(0, zmq_curve_keypair(&public_key, &secret_key));
    var unknown = try config(&.{"NODE"});
    var foreign = unknown;
    unknown.public_key = &public_key;
    unknown.secret_key = &secret_key;
    foreign.server_key = &public_key;
    try expectError(error.KeysRejected, join(unknown));
    try expectError(error.KeysRejected, join(foreign));
    var absent = try config(&.{"NOBODY"});
    absent.timeout_ms = 300;
    try expectError(error.NotConnected, join(absent));
    try expectError(error.InvalidConfig, join(.{ .endpoints = &.{"desk"} }));
    var network = try join(try config(&.{ "NOBODY", "NODE" }));
    network.leaveNetwork();
}

test "a busy receiver blocks no other write with lanes" {
    var given = try config(&.{"NODE"});
    given.lanes = true;
    var network = try join(given);
    defer network.leaveNetwork();
    network.config.concurrency = 1;
    for ([_]u64{ 44, 45 }) |id| _ = try network.registerAgent(id, &.{}, .{});
    const picture: [50_000]u8 = @splat(0);
    network.config.timeout_ms = 1000;
    while (true) network.sendMessage(.{ .to_agent = 45, .payload = .{ .bytes = &picture } }) catch break;
    while (true) _ = network.call(struct {}, arena, "zmesh.send", .{ .to = 45, .value = 0 }, false) catch break;
    network.config.timeout_ms = patience_ms;
    try network.publish("zig.alarms", .{ .bytes = "slow" }, .{});
    _ = try network.syncState(arena, .{ .state_id = "zig.mode", .data = "safe" });
    try network.sendMessage(.{ .to_agent = 44, .payload = .{ .bytes = "hello" } });
}

test "writes that have timed out all run in order by default" {
    var sender = try join(try config(&.{"NODE"}));
    defer sender.leaveNetwork();
    var busy = try join(try config(&.{"NODE"}));
    defer busy.leaveNetwork();
    busy.config.concurrency = 1;
    _ = try busy.registerAgent(48, &.{}, .{});
    const picture: [500_000]u8 = @splat(0);
    sender.config.timeout_ms = 1;
    for (0..40) |_| sender.sendMessage(.{ .to_agent = 48, .payload = .{ .bytes = &picture } }) catch {};
    for (0..300) |_| sender.sendMessage(.{ .to_agent = 48, .payload = .{ .bytes = "note" } }) catch {};
    sender.config.timeout_ms = 1000;
    try expectError(error.Timeout, sender.publish("zig.pictures", .{ .bytes = "sent" }, .{}));
    for (0..340) |_| try busy.ack(try busy.receive(arena, patience_ms));
}

test "calls that have timed out free their slots with lanes" {
    var given = try config(&.{"NODE"});
    given.lanes = true;
    var network = try join(given);
    defer network.leaveNetwork();
    _ = try network.registerAgent(46, &.{}, .{});
    network.config.timeout_ms = 1;
    for (0..300) |_| try expectError(error.Timeout, network.call(u8, arena, "zmesh.request", .{ .to = 46, .value = 0, .timeout_s = 600 }, false));
    network.config.timeout_ms = patience_ms;
    _ = try network.agents(arena);
}

test "an agent without a fixed id sends and acknowledges after reconnections" {
    var network = try join(try config(&.{"PROXY"}));
    defer network.leaveNetwork();
    network.config.concurrency = 1;
    const id = try network.registerAgent(0, &.{}, .{});
    var deliveries: [2]zmesh.Delivery = undefined;
    for (&deliveries, [_][]const u8{ "zig first id", "zig second id" }) |*delivery, name| {
        _ = try network.call(u8, arena, "cut", .{ .name = name }, true);
        const new_id = (try network.syncState(arena, .{ .state_id = name, .agent_id = id, .data = "a" })).agent_id;
        try expect(new_id != id);
        for (0..2) |_| try network.sendMessage(.{ .from_agent = id, .to_agent = new_id, .payload = .{ .bytes = "hi" } });
        delivery.* = try network.receive(arena, patience_ms);
        try expectEqual(new_id, delivery.item.message.from_agent);
    }
    try expectError(error.ConnectionLost, network.ackAll(&deliveries));
    _ = try network.receive(arena, patience_ms);
}

test "by default, a subscriber that only receives loses nothing, and one that makes other calls keeps 64 MiB" {
    var viewer = try join(try config(&.{"NODE"}));
    defer viewer.leaveNetwork();
    var camera = try join(try config(&.{"NODE"}));
    defer camera.leaveNetwork();
    try viewer.subscribe("zig.film", .{});
    try camera.subscribe("zig.film", .{});
    const picture = try arena.alloc(u8, 768 << 10); // In base64, this is 1 MiB.
    @memset(picture, 0);
    for (0..70) |_| try camera.publish("zig.film", .{ .bytes = picture }, .{});
    var scratch: std.heap.ArenaAllocator = .init(testing.allocator);
    defer scratch.deinit();
    for (0..70) |_| {
        try expect(!(try viewer.receive(scratch.allocator(), patience_ms)).after_gap);
        _ = scratch.reset(.retain_capacity);
    }
    try expect(camera.inbox.len <= 64);
}

test "a subscriber with max_unread_bytes loses no message of its agent, and is told of the gap" {
    var given = try config(&.{"NODE"});
    given.max_unread_bytes = 64 << 16;
    var viewer = try join(given);
    defer viewer.leaveNetwork();
    var camera = try join(try config(&.{"NODE"}));
    defer camera.leaveNetwork();
    try viewer.subscribe("zig.camera", .{});
    _ = try viewer.registerAgent(47, &.{}, .{});
    const picture = try arena.alloc(u8, 48 << 10); // In base64, this is 64 KiB.
    @memset(picture, 0);
    for (0..65) |_| try camera.publish("zig.camera", .{ .bytes = picture }, .{});
    // Any call of the viewer would read its socket, so only its private state shows that the thread does.
    for (0..patience_ms / 10) |_| {
        if (@atomicLoad(u32, &viewer.dealer.gaps.size, .monotonic) > 0) break;
        try testing.io.sleep(.fromMilliseconds(10), .awake);
    } else return error.NothingDropped;
    try viewer.sendMessage(.{ .to_agent = 47, .payload = .{ .bytes = "kept" } });
    _ = try viewer.agents(arena);

    for (0..64) |_| try expect(!(try viewer.receive(arena, patience_ms)).after_gap);
    try expectString("kept", (try viewer.receive(arena, patience_ms)).item.message.payload.bytes);
    try camera.publish("zig.camera", .{ .bytes = "next" }, .{});
    try expect((try viewer.receive(arena, patience_ms)).after_gap);
}

test "values arrive as the README says" {
    var network = try join(try config(&.{"NODE"}));
    defer network.leaveNetwork();
    errdefer std.debug.print("{s}\n", .{network.lastError()});
    const Text = []const u8;
    const Values = struct { ?u8, u128, Text, []u8, std.json.ArrayHashMap(bool), struct { x: i64 }, enum { random }, Text, Text, Text, ?f64 };
    const values = try network.call(Values, arena, "values", .{}, true);
    try expectEqual(1 << 64, values[1]);
    const floats = try network.call([]f64, arena, "floats", .{}, true);
    try expectEqual(0, try network.call(u32, arena, "changed_floats", .{ .values = floats }, true));
}

test "joining waits for a node behind a proxy" {
    var direct = try join(try config(&.{"NODE"}));
    defer direct.leaveNetwork();
    _ = try direct.call(u8, arena, "refuse", .{ .connections = 7 }, true);
    var network = try join(try config(&.{"PROXY"}));
    network.leaveNetwork();
}

test "an endpoint can have IPv6" {
    var given = config(&.{"PROXY_IPV6"}) catch return error.SkipZigTest;
    const port = given.endpoints[0]["tcp://[::1]:".len..];
    // Without its brackets, the address is treated like a name that has no IPv4 address.
    for ([_][]const u8{ "[::1]", "::1" }) |host| {
        given.endpoints = &.{try std.fmt.allocPrintSentinel(arena, "tcp://{s}:{s}", .{ host, port }, 0)};
        var network = try join(given);
        network.leaveNetwork();
    }
}
