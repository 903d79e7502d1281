//! An agent that translates, until it gets the broadcast "wrap up". docs/guides/other-languages.md explains how to
//! run it, and has a Python agent to talk to.
const std = @import("std");
const zmesh = @import("zmesh");

fn translate(network: *zmesh.AgentNetwork, arena: std.mem.Allocator, delivery: zmesh.Delivery) !void {
    const message = delivery.item.message;
    const answer: zmesh.Payload = .{ .bytes = "ciao" };
    if (message.message_type == .query) return network.reply(delivery, answer);
    _ = try network.syncState(arena, .{ .state_id = "greetings/it", .agent_id = 4, .data = "ciao" });
    try network.sendMessage(.{ .from_agent = 4, .to_agent = message.from_agent, .payload = answer });
    try network.broadcastMessage(4, .{ .bytes = "translated" });
    try network.ack(delivery);
}

pub fn main(init: std.process.Init) !void {
    const words = try init.minimal.args.toSlice(init.arena.allocator());
    var network = try zmesh.AgentNetwork.joinNetwork(init.gpa, init.io, .{ .endpoints = words[1..] });
    defer network.leaveNetwork();
    std.debug.print("registered as agent {d}\n", .{try network.registerAgent(4, &.{"translate"}, .{ .language = "it" })});
    while (true) {
        var arena: std.heap.ArenaAllocator = .init(init.gpa);
        defer arena.deinit();
        const delivery = try network.receive(arena.allocator(), null);
        const message = delivery.item.message;
        std.debug.print("got {s} from agent {d}\n", .{ message.payload.slice(), message.from_agent });
        if (message.to_agent != null) {
            translate(&network, arena.allocator(), delivery) catch |failure| std.debug.print("{t}\n", .{failure});
        } else if (std.mem.eql(u8, message.payload.slice(), "wrap up")) return;
    }
}
