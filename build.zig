//! The package of bindings/zig. It is here because `zig fetch` looks only at the root of a repository.
const std = @import("std");

pub fn build(b: *std.Build) void {
    const module = b.addModule("zmesh", .{
        .root_source_file = b.path("bindings/zig/zmesh.zig"),
        .target = b.standardTargetOptions(.{}),
        .link_libc = true,
    });
    module.linkSystemLibrary("zmq", .{});
}
