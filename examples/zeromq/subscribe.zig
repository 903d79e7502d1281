//! Prints the events of a topic. With a queue, it is a member of a durable queue group, and loses no durable event
//! when it or its node crashes. docs/guides/other-languages.md explains how to run it.
const std = @import("std");
const zmesh = @import("zmesh");

pub fn main(init: std.process.Init) !void {
    const words = try init.minimal.args.toSlice(init.arena.allocator());
    if (words.len < 3) std.process.fatal("usage: subscribe ENDPOINT TOPIC [QUEUE]", .{});
    var network = try zmesh.AgentNetwork.joinNetwork(init.gpa, init.io, .{ .endpoints = words[1..2] });
    defer network.leaveNetwork();
    try network.subscribe(words[2], if (words.len > 3) .{ .queue = words[3], .durable = true } else .{});
    std.debug.print("subscribed\n", .{});
    while (true) {
        var arena: std.heap.ArenaAllocator = .init(init.gpa);
        defer arena.deinit();
        const delivery = try network.receive(arena.allocator(), null);
        std.debug.print("{s} {s}\n", .{ delivery.item.event.topic, delivery.item.event.payload.slice() });
        network.ack(delivery) catch |failure| std.debug.print("the event may come again: {t}\n", .{failure});
    }
}
