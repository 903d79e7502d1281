//! Prints the events of a topic as JSON lines. The keys come from 'zmesh token NAME --curve'.
//!
//!     zig build-exe subscribe.zig -lc -lzmq
//!     ./subscribe tcp://127.0.0.1:5555 'sensors.>'
const std = @import("std");

// These declarations are from zmq.h and stdio.h.
extern fn zmq_ctx_new() *anyopaque;
extern fn zmq_socket(context: *anyopaque, kind: c_int) *anyopaque;
extern fn zmq_setsockopt(socket: *anyopaque, option: c_int, value: *const anyopaque, size: usize) c_int;
extern fn zmq_connect(socket: *anyopaque, endpoint: [*:0]const u8) c_int;
extern fn zmq_send(socket: *anyopaque, data: [*]const u8, size: usize, flags: c_int) c_int;
extern fn zmq_recv(socket: *anyopaque, data: [*]u8, size: usize, flags: c_int) c_int;
extern fn dprintf(descriptor: c_int, format: [*:0]const u8, ...) c_int;
const SNDMORE = 2;
const DEALER = 5;
const RCVTIMEO = 27;
const CURVE_PUBLICKEY = 48;
const CURVE_SECRETKEY = 49;
const CURVE_SERVERKEY = 50;

const REQUEST = "\x01";
const PARTIAL = "\x02";

var buffer: [65536]u8 = undefined;

fn print(descriptor: c_int, line: []const u8) void {
    _ = dprintf(descriptor, "%.*s\n", @as(c_int, @intCast(line.len)), line.ptr);
}

fn fail(reason: []const u8) noreturn {
    print(2, reason);
    std.c.exit(1);
}

fn setKey(socket: *anyopaque, option: c_int, variable: [*:0]const u8) void {
    const key = std.c.getenv(variable) orelse fail("set the variables that 'zmesh token NAME --curve' prints");
    if (zmq_setsockopt(socket, option, key, std.mem.len(key) + 1) != 0) fail("a key is invalid");
}

fn subscribe(socket: *anyopaque, topic: [*:0]const u8) void {
    const body = std.fmt.bufPrint(&buffer, "{{\"topic\": \"{s}\"}}", .{topic}) catch fail("the topic is too long");
    for ([_][]const u8{ "MDPC02", REQUEST, "zmesh.subscribe" }) |frame| {
        _ = zmq_send(socket, frame.ptr, frame.len, SNDMORE);
    }
    _ = zmq_send(socket, body.ptr, body.len, 0);
}

/// Returns the next frame, which is valid until the next call, or null after the timeout.
fn receive(socket: *anyopaque) ?[]const u8 {
    const size = zmq_recv(socket, &buffer, buffer.len, 0);
    if (size > buffer.len) fail("an event is too large for the buffer");
    return if (size < 0) null else buffer[0..@intCast(size)];
}

pub export fn main(argc: c_int, argv: [*][*:0]const u8) c_int {
    if (argc != 3) fail("usage: subscribe ENDPOINT TOPIC");
    const socket = zmq_socket(zmq_ctx_new(), DEALER);
    const timeout_ms: c_int = 1000;
    _ = zmq_setsockopt(socket, RCVTIMEO, &timeout_ms, @sizeOf(c_int));
    setKey(socket, CURVE_SERVERKEY, "CURVE_SERVERKEY");
    setKey(socket, CURVE_PUBLICKEY, "CURVE_PUBLICKEY");
    setKey(socket, CURVE_SECRETKEY, "CURVE_SECRETKEY");
    if (zmq_connect(socket, argv[1]) != 0) fail("the endpoint must be tcp://HOST:PORT");

    // Repeating the request after a silence changes nothing, unless the node has restarted.
    while (true) {
        subscribe(socket, argv[2]);
        while (receive(socket)) |_| {
            const is_event = std.mem.eql(u8, receive(socket).?, PARTIAL);
            // The service's name comes before an event. An error's message also follows its marker and its name.
            const skipped: usize = if (is_event) 1 else 3;
            for (0..skipped) |_| _ = receive(socket);
            print(if (is_event) 1 else 2, receive(socket).?);
        }
    }
}
