"""Worker processes beside a node: a forked child keeps nothing of it, and ends on a signal."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest
import zmq

from perf.harness.servers import node_port
from tests.node.control.mesh import Mesh
from tests.support.real_meshes import PATIENCE_S, always_batch, config, in_loop, until
from zmesh import AgentMessage, AgentNetwork, Capability, PeerLost, Timings, UsageError
from zmesh.base.config import endpoint_of
from zmesh.base.process.forks import socket_owners
from zmesh.base.system.borrowed_sockets import BorrowedSocket, borrow_socket
from zmesh.transport.port_block import bind_port_block
from zmesh.transport.zeromq import connect

FORK = multiprocessing.get_context("fork")
NODE = """
import asyncio, multiprocessing, pathlib, sys, time, zmesh

async def main():
    home, name, *others = sys.argv[1:]
    config = zmesh.NetworkConfig(
        home=pathlib.Path(home), node_id=name, listen="tcp://127.0.0.1:0", mdns=False, bootstrap=tuple(others)
    )
    async with zmesh.AgentNetwork(config) as network:
        await network.register_agent(7, handler=lambda message: asyncio.sleep(60))
        worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
        worker.start()
        print(worker.pid, flush=True)
        await asyncio.Event().wait()

zmesh.run(main())
"""


@contextlib.contextmanager
def worker() -> Iterator[int]:
    """A child that sleeps. Until it has begun, it still has its parent's sockets and locks."""
    has_begun = FORK.Event()

    def sleep() -> None:
        has_begun.set()
        time.sleep(60)

    process = FORK.Process(target=sleep)
    process.start()
    try:
        assert has_begun.wait(PATIENCE_S)
        assert process.pid is not None
        yield process.pid
    finally:
        process.kill()
        process.join()
        process.close()


def kept_by_a_child(*sockets: BorrowedSocket) -> list[bool]:
    with worker() as pid:
        return [os.readlink(f"/proc/{pid}/fd/{each.fileno()}").startswith("socket:") for each in sockets]


def _start(*arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", NODE, *arguments], stdout=subprocess.PIPE, text=True)


@contextlib.asynccontextmanager
async def program(*arguments: str) -> AsyncIterator[subprocess.Popen[str]]:
    """A node in a process of its own, which has a worker."""
    process = await asyncio.to_thread(_start, *arguments)
    assert process.stdout is not None
    pid = int(await asyncio.to_thread(process.stdout.readline))
    try:
        yield process
    finally:
        process.kill()
        os.kill(pid, signal.SIGKILL)
        process.stdout.close()
        process.wait()


@in_loop
async def test_a_node_that_has_left_can_join_again_while_its_worker_lives(home: Path) -> None:
    async with AgentNetwork(config(home, "work")) as network:
        address = network.info().addresses[0]
        with worker():
            await network.leave_network()
            async with AgentNetwork(config(home, "work", listen=address)) as again:
                assert again.node_id == "work"


@in_loop
async def test_a_killed_node_is_missed_at_once_and_can_start_again_while_its_worker_lives(home: Path) -> None:
    patient = Timings(suspect_after_s=40.0, dead_after_s=50.0)  # so only the end of its connections can tell
    async with AgentNetwork(config(home, "desk", timings=patient)) as desk:
        agent = await desk.register_agent(1)
        async with program(str(home), "vault", desk.info().addresses[0]) as process:
            await desk.registry.wait_for_agent(7, timeout_s=20)
            asking = asyncio.create_task(agent.request(7, timeout_s=60))
            await until(lambda: desk.statistics().messages_sent, "the request has left")
            process.kill()
            with pytest.raises(PeerLost):
                await asyncio.wait_for(asking, 20.0)
            async with AgentNetwork(config(home, "vault", bootstrap=desk.info().addresses)) as again:
                assert again.node_id == "vault"
                await again.register_agent(8, handler=lambda message: b"")
                await desk.registry.wait_for_agent(8, timeout_s=20)
                await agent.request(8)
                assert [node.connection for node in desk.registry.nodes() if node.node_id == "vault"] == ["unix"]


@in_loop
async def test_a_child_keeps_the_sockets_of_its_program(home: Path) -> None:
    """Only the node's are closed: a worker may serve a port that its parent listens on."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with AgentNetwork(config(home, "work")):
            assert kept_by_a_child(server) == [True]


@in_loop
async def test_a_child_keeps_a_udp_socket_with_the_port_number_of_its_node(home: Path) -> None:
    async with AgentNetwork(config(home, "work")) as network:
        with socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            datagrams.bind(("127.0.0.1", network.registry.nodes()[0].port))
            assert kept_by_a_child(datagrams) == [True]


@in_loop
async def test_a_child_keeps_a_listener_with_the_port_of_its_node_at_another_address(home: Path) -> None:
    async with AgentNetwork(config(home, "work")) as network:
        with socket.create_server(("::1", network.registry.nodes()[0].port), family=socket.AF_INET6) as server:
            assert kept_by_a_child(server) == [True]


@in_loop
async def test_a_child_keeps_the_mdns_socket_of_its_program_but_not_those_of_its_node(home: Path) -> None:
    before = socket_owners.copy()
    async with AgentNetwork(config(home, "work", mdns=True)) as network:
        await until(lambda: network.info().discovery["mdns"].startswith("announcing"), "mDNS has started")
        (discovery,) = socket_owners - before
        with socket.socket(type=socket.SOCK_DGRAM) as own:
            own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            own.bind(("127.0.0.1", 5353))
            assert kept_by_a_child(own) == [True]
        assert set(kept_by_a_child(*map(borrow_socket, discovery.descriptors()))) == {False}


@in_loop
async def test_a_fork_under_a_default_timeout_leaves_the_sockets_of_the_program_blocking(home: Path) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, socket.create_server(("127.0.0.1", 0)) as server:
        async with AgentNetwork(config(home, "work")):
            socket.setdefaulttimeout(30)
            try:
                with worker():
                    assert [os.get_blocking(each.fileno()) for each in (ours, theirs, server)] == [True] * 3
            finally:
                socket.setdefaulttimeout(None)


def test_a_child_keeps_sockets_at_addresses_that_zeromq_no_longer_uses(tmp_path: Path) -> None:
    identity = Mesh(tmp_path, "lab").identity("work")
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        with zmq.Context() as former:
            bound = bind_port_block(former, identity, "127.0.0.1", node_port())
            bound.close()
        address = "127.0.0.1", bound.base_port
        connect(dealer, endpoint_of(*address))
        with socket.create_server(address) as server, socket.create_connection(address) as client:
            assert kept_by_a_child(server, client) == [True, True]
            client.setblocking(False)
            assert kept_by_a_child(server, client) == [True, False], "the client looks like the dealer's connection"
            dealer.close(0)
            assert kept_by_a_child(server, client) == [True, True]


@in_loop
async def test_a_child_gets_an_error_if_it_uses_the_network_of_its_parent(home: Path) -> None:
    """What it sends would go nowhere."""
    async with AgentNetwork(config(home, "work")) as network:
        agent = await network.register_agent(7, ["sum"], handler=lambda message: b"")
        for to in (7, Capability("sum")):
            await agent.send(to)
            await agent.request(to)
            for call in (agent.send, agent.request):
                reader, writer = FORK.Pipe(duplex=False)
                process = FORK.Process(target=_try, args=(call, to, writer))
                process.start()
                assert "join again in this process" in await asyncio.to_thread(reader.recv)
                await asyncio.to_thread(process.join)
                process.close()
                reader.close()
                writer.close()
        await agent.request(7)


@in_loop
async def test_a_child_that_is_forked_during_a_burst_gets_an_error_too(home: Path) -> None:
    async with AgentNetwork(config(home, "work")) as network:
        await network.register_agent(7, handler=lambda message: None)
        for call in (network.topic("level", int).publish, lambda to: network.send_message(AgentMessage(1, to))):
            await call(7)
            always_batch(network)
            reader, writer = FORK.Pipe(duplex=False)
            with reader, writer:
                process = FORK.Process(target=_try, args=(call, 7, writer))
                process.start()
                assert "join again in this process" in await asyncio.to_thread(reader.recv)
                await asyncio.to_thread(process.join)
                process.close()


def test_a_child_gives_its_messages_other_ids_than_its_parent() -> None:
    def new_ids() -> set[str]:
        return {AgentMessage(1).message_id for _ in range(100)}

    before = new_ids()
    reader, writer = FORK.Pipe(duplex=False)
    with reader, writer:
        process = FORK.Process(target=lambda: writer.send(new_ids()))
        process.start()
        ids = before | reader.recv() | new_ids()
        process.join()
        process.close()
    assert len(ids) == 300
    assert {len(bytes.fromhex(each)) for each in ids} == {16}


def _try(
    call: Callable[[int | Capability], Coroutine[Any, Any, object]], to: int | Capability, told: Connection
) -> None:
    try:
        asyncio.run(call(to))
    except UsageError as error:
        told.send(str(error))
    else:
        told.send("it was sent")


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [("SIGTERM", -signal.SIGTERM), ("SIGINT", 1)])
def test_a_worker_ends_on_a_signal_and_its_program_continues(number: str, code: int) -> None:
    source = f"""
import asyncio, multiprocessing, os, signal, time, zmesh

fork = multiprocessing.get_context("fork")
is_ready = fork.Event()

def work():
    is_ready.set()
    for _ in range(600):  # Python handles a signal that comes just before a sleep only after it
        time.sleep(0.1)

async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print, "a signal of its worker")
    worker = fork.Process(target=work)
    worker.start()
    await asyncio.to_thread(is_ready.wait)
    os.kill(worker.pid, signal.SIGUSR1)
    os.kill(worker.pid, signal.{number})
    await asyncio.to_thread(worker.join)
    print("ended", worker.exitcode)

zmesh.run(main())
"""
    done = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=50, check=True)
    assert done.stdout == f"ended {code}\n"


def test_a_program_that_has_forked_can_be_terminated() -> None:
    source = """
import asyncio, multiprocessing, os, signal, zmesh

async def main():
    worker = multiprocessing.get_context("fork").Process(target=int)
    worker.start()
    await asyncio.to_thread(worker.join)
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.sleep(20)

zmesh.run(main())
"""
    done = subprocess.run([sys.executable, "-c", source], timeout=50, check=False)
    assert done.returncode == 128 + signal.SIGTERM


def test_a_pool_can_be_left_early() -> None:
    source = """
import asyncio, multiprocessing, time, zmesh

def work():
    with multiprocessing.get_context("fork").Pool(2) as pool:
        pool.map_async(time.sleep, [60, 60])

async def main():
    await asyncio.to_thread(work)
    print("continues")

zmesh.run(main())
"""
    done = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=50, check=True)
    assert done.stdout == "continues\n"
