"""Where the kernel of macOS answers differently from Linux: port conflicts, full socket queues, and the mDNS name."""

import errno
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from perf.harness.servers import free_port, node_port
from tests.support.real_meshes import PATIENCE_S, in_loop
from zmesh import AgentNetwork, NetworkConfig
from zmesh.base.process import hidden_conflicts
from zmesh.base.process.forks import direct_descriptors
from zmesh.base.process.hidden_conflicts import create_listener, has_hidden_conflict
from zmesh.base.system import bind_privately, is_unresponsive, network_interfaces, socket_path
from zmesh.base.system.network_interfaces import InterfaceAddress, mdns_host_names
from zmesh.errors import AddressInUse
from zmesh.gateway.server import ServerSettings, serving
from zmesh.patterns.gap_detection import NumberedPublisher
from zmesh.tools.framework.command_socket import command_socket_path, describe_unresponsive_node
from zmesh.transport.tls import listen_beside


@pytest.fixture
def macos(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")


@pytest.mark.parametrize(("host", "conflicts"), [("0.0.0.0", True), ("*", True), ("::", False)])
@pytest.mark.parametrize("other", ["127.0.0.1", "127.0.0.3"])
def test_a_listener_at_an_overlapping_address_is_a_conflict(macos, monkeypatch, other, host, conflicts):
    monkeypatch.setattr(network_interfaces, "list_addresses", lambda: [InterfaceAddress("127.0.0.3", "en0")])
    port = free_port()
    assert not has_hidden_conflict(host, port)
    with socket.create_server((other, port)):
        assert has_hidden_conflict(other, port)
        assert has_hidden_conflict(host, port) is conflicts
        assert not has_hidden_conflict("127.0.0.2", port)


def test_a_port_in_time_wait_is_free(macos):
    address = ("127.0.0.1", free_port())
    with socket.create_server(address) as listener, socket.create_connection(address):
        listener.accept()[0].close()
    create_listener(address, socket.AF_INET, 1).close()


def test_linux_needs_no_probe():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert not has_hidden_conflict(*listener.getsockname())


@pytest.fixture
def other():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


@in_loop
async def test_no_listener_binds_a_port_that_accepts_connections(monkeypatch, tmp_path, other):
    """Linux refuses the ``bind`` that macOS allows, so the other program is simulated."""
    port = node_port()
    monkeypatch.setattr(hidden_conflicts, "bind_detects_overlap", lambda: False)
    create_connection = socket.create_connection

    def connect(address, timeout):
        return create_connection(other.getsockname() if address[1] in (port + 1, port + 9) else address, timeout)

    monkeypatch.setattr(socket, "create_connection", connect)
    with pytest.raises(AddressInUse, match=str(port + 1)):
        async with AgentNetwork(NetworkConfig(home=tmp_path, listen=f"tcp://127.0.0.1:{port}", mdns=False)):
            pass
    async with AgentNetwork(NetworkConfig(home=tmp_path, listen="tcp://127.0.0.1:0", mdns=False)) as network:
        with pytest.raises(AddressInUse):
            async with serving(network, ServerSettings(port=port + 1)):
                pass
    with pytest.raises(AddressInUse):
        NumberedPublisher(f"tcp://127.0.0.1:{port + 1}")
    with listen_beside("127.0.0.1", port, 10) as listener:
        direct_descriptors.remove(listener.fileno())
        assert listener.getsockname()[1] == port + 8


def test_a_mac_is_called_by_its_local_host_name(macos, monkeypatch, tmp_path):
    monkeypatch.setattr(socket, "gethostname", lambda: "dhcp-17.example.com")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert mdns_host_names() == ["dhcp-17.local"]
    scutil = tmp_path / "scutil"
    scutil.write_text('#!/bin/sh\n[ "$*" = "--get LocalHostName" ] && echo Studio\n')
    scutil.chmod(0o755)
    assert mdns_host_names() == ["Studio.local", "dhcp-17.local"]


def test_a_refused_connection_means_a_full_queue_only_if_the_process_is_stopped():
    refused = ConnectionRefusedError(errno.ECONNREFUSED, "refused")
    with subprocess.Popen(["sleep", str(PATIENCE_S)]) as process:
        try:
            assert not is_unresponsive(refused, process.pid)
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            assert is_unresponsive(refused, process.pid)
            assert not is_unresponsive(FileNotFoundError(), process.pid)
        finally:
            process.kill()


@in_loop
async def test_a_node_whose_queue_of_commands_is_full_is_named(tmp_path):
    config = NetworkConfig(home=tmp_path, listen="tcp://127.0.0.1:0", mdns=False, node_id="desk")
    async with AgentNetwork(config):
        assert describe_unresponsive_node(config) == ""
        with ExitStack() as stack:
            listener = stack.enter_context(bind_privately(command_socket_path(config, "desk")))
            listener.listen(0)
            waiting = stack.enter_context(socket.socket(socket.AF_UNIX))
            waiting.connect(stack.enter_context(socket_path(command_socket_path(config, "desk"))))
            assert "'desk' on this machine" in describe_unresponsive_node(config)
