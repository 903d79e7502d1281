"""Runs the tests of the Rust crate and the Zig module against a real node. ``make test-bindings`` builds them."""

import signal
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import zmesh
from perf.harness.servers import free_port
from tests.gateway.zeromq.test_languages import BUILT, new_keys, prepare
from tests.tools.programs import ROOT, Program, environment, run_via_node, soon, start_node

pytestmark = pytest.mark.system

SUITE_TIMEOUT_S = 240


@pytest.mark.parametrize("suite", [["test_rust", "--test-threads=1"], ["test_zig"]], ids=["rust", "zig"])
def test_library_passes_its_own_tests(tmp_path, suite):
    prepare(tmp_path, suite[0])
    (tmp_path / "app.py").write_text(Path(__file__).with_name("app.py").read_text())
    endpoints = {name: f"tcp://127.0.0.1:{free_port()}" for name in ("NODE", "PROXY", "NOBODY")}
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        endpoints["PROXY_IPV6"] = endpoints["PROXY"].replace("127.0.0.1", "[::1]")
    port = endpoints["NODE"].rpartition(":")[2]
    with start_node(tmp_path, "--zmq", port, "--agent", "app", "--workers", "1", more=endpoints) as node:
        node.event("zmq")
        soon(lambda: run_via_node("call", "count", "name=ready", home=tmp_path).returncode == 0, "no worker starts")
        variables = environment(tmp_path, endpoints | new_keys(tmp_path, "--curve"))
        command = [BUILT / suite[0], *suite[1:]]
        ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=SUITE_TIMEOUT_S)
    assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.mark.parametrize(
    ("member", "prefix"), [(["packer"], "packed"), (["subscribe", "orders", "packers"], "orders")], ids=["rust", "zig"]
)
def test_durable_queue_group_loses_no_event_when_its_member_or_its_node_is_killed(tmp_path, member, prefix):
    prepare(tmp_path, member[0])
    port = str(free_port())

    def start_own_node():
        node = stack.enter_context(start_node(tmp_path, "--zmq", port))
        node.event("zmq")
        node.event("banner")
        return node

    def start_member():
        command = ["sh", "-c", 'exec "$@" 2>&1', "sh", BUILT / member[0], f"tcp://127.0.0.1:{port}", *member[1:]]
        return stack.enter_context(Program(command, home=tmp_path, more=keys))

    def publish(*orders):
        for order in orders:
            published = run_via_node("publish", "orders", str(order), "--durable", home=tmp_path)
            assert published.returncode == 0, published.stderr

    def expect(packer, *orders):
        for order in orders:
            packer.line(f"{prefix} {order}")

    with ExitStack() as stack:
        node = start_own_node()
        keys = new_keys(tmp_path, "packer", "--curve", "--may", "subscribe to orders")
        packer = start_member()
        packer.line("subscribed")

        # The member dies with an event that it has not acknowledged, and further ones wait for the next member.
        packer.signal(signal.SIGSTOP)
        publish(1, 2)
        packer.signal(signal.SIGKILL)
        packer.wait()
        publish(3)
        packer = start_member()
        expect(packer, 1, 2, 3)

        # The node dies with unacknowledged events, and the same member continues after its restart.
        packer.signal(signal.SIGSTOP)
        publish(4, 5)
        node.signal(signal.SIGKILL)
        node.wait()
        start_own_node()
        publish(6)
        packer.signal(signal.SIGCONT)
        expect(packer, 4, 5, 6)


@pytest.mark.parametrize("manifest", ["bindings/rust/Cargo.toml", "build.zig.zon"])
def test_library_has_the_version_of_zmesh(manifest):
    assert f'version = "{zmesh.__version__}"' in (ROOT / manifest).read_text()
