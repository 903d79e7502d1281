"""A start that fails at any step raises its error and leaves nothing open. One that is blocked ends at a signal."""

import asyncio
import errno
import pkgutil
import signal
import sys
from pathlib import Path

import pytest
import zmq

import zmesh
from tests.support.real_meshes import config, in_loop
from tests.tools.programs import Program, slow
from zmesh.base.model import now_ms
from zmesh.gateway.server import ServerSettings, serving
from zmesh.security.keystore import Keystore

STEPS = [
    "node.control.connections:Reactor.__init__",
    *slow(
        "security.keystore:Keystore.claim",
        "node.real_environment:KeystoreHome.open_rulings",
        "transport.connections:NodeTransports.__init__",
        "node.real_environment:OpenZmqEnvironment.make_record",
        "node.admin.pairing:Pairing.__init__",
        "node.control.thread:ControlLoop.watch_sockets",
        "transport.tls:TlsListener.start",
        "messaging.durable.service:DurableMessages.start",
        "state.host:StateHost.start",
        "registry.discovery.service:Discovery.start",
        "node.real_environment:KeystoreHome.announce",
        "node.joining:Joiner.wait_until_found",
    ),
]


class Injected(Exception):
    pass


def fail_at(step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise Injected

    owner, _, method = step.rpartition(".")
    monkeypatch.setattr(pkgutil.resolve_name(f"zmesh.{owner}"), method, fail)


@pytest.mark.parametrize("step", STEPS)
@in_loop
async def test_a_failed_start_raises_its_error_and_can_be_tried_again(home: Path, monkeypatch, step: str) -> None:
    network = zmesh.AgentNetwork(config(home, "a", tls=True))
    with monkeypatch.context() as patch:
        fail_at(step, patch)
        with pytest.raises(Injected):
            await network.join_network()
    async with network:
        pass


@pytest.mark.parametrize("left", [0, *slow(3, 5)])
@in_loop
async def test_a_start_without_files_for_a_socket_says_so(home: Path, monkeypatch, left: int) -> None:
    make, room = zmq.Context.socket, iter(range(left))

    def scarce(context: zmq.Context, kind: int) -> zmq.Socket:
        if next(room, None) is None:
            raise zmq.ZMQError(errno.EMFILE)
        return make(context, kind)

    monkeypatch.setattr(zmq.Context, "socket", scarce)
    with pytest.raises(zmesh.ConfigurationError, match="ulimit -n"):
        await zmesh.AgentNetwork(config(home, "a")).join_network()


@in_loop
async def test_a_part_that_fails_to_close_does_not_keep_the_rest_open(home: Path, monkeypatch) -> None:
    network = zmesh.AgentNetwork(config(home, "a"))
    await network.join_network()
    fail_at("node.admin.pairing:Pairing.close", monkeypatch)
    with pytest.raises(Injected):
        await network.leave_network()


@pytest.mark.slow
def test_the_blocking_client_gets_the_error(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Keystore(home, "default").ensure(now_ms())
    fail_at("node.control.connections:Reactor.__init__", monkeypatch)
    with pytest.raises(Injected), zmesh.connect(config(home, "a")) as client:
        client.functions()


@pytest.mark.slow
@in_loop
async def test_a_gateway_that_cannot_start_raises_instead_of_keeping_a_silent_port(home: Path, monkeypatch) -> None:
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # it is reported as a bug too
    fail_at("gateway.server:_Server.startup", monkeypatch)
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        with pytest.raises(Injected):
            async with serving(network, ServerSettings(host="127.0.0.1", port=0)):
                pytest.fail("it claims to serve")


BLOCKED = """
import sys, time, zmesh, zmesh.base.process.startup_watchdog
from zmesh.{module} import {owner}

def block(*_, **__):
    print("blocked", flush=True)
    # If a signal arrives just before a system call, Python handles it only after that call.
    while True:
        time.sleep(0.1)

async def main():
    async with zmesh.AgentNetwork():
        pass

{owner}.{method} = block
zmesh.base.process.startup_watchdog.GRACE_S = 0.2
"""
RUN, NODE = "zmesh.run(main())", "from zmesh.tools.node import main; sys.exit(main([]))"
THREAD = ("security.keystore", "Keystore", "ensure")
LOOP = ("node.real_environment", "OpenZmqEnvironment", "make_record")


@pytest.mark.parametrize(
    ("where", "program", "signum"),
    slow((THREAD, RUN, signal.SIGTERM), (LOOP, RUN, signal.SIGTERM), (THREAD, NODE, signal.SIGINT)),
    ids=["a thread", "the loop", "zmesh-node"],
)
def test_a_blocked_start_ends_at_a_signal(tmp_path: Path, where: tuple[str, ...], program: str, signum) -> None:
    source = BLOCKED.format(**dict(zip(("module", "owner", "method"), where, strict=True))) + program
    with Program([sys.executable, "-c", source], home=tmp_path) as blocked:
        blocked.line("blocked")
        blocked.signal(signum)
        code, said = blocked.wait()
    assert (code, "startup is still blocked" in said) == (128 + signum, True)
