"""A relay on the loopback interface: whom it serves, what it refuses, and what it spends."""

from __future__ import annotations

import asyncio
import random
import socket
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest
import zmq
from msgspec.structs import replace

from perf.harness.servers import node_port
from tests.security.crypto.diallers import CarelessDialler
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from tests.transport.ends import spin_loop
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.forks import close_direct, direct_descriptors
from zmesh.base.process.tasks import Tasks
from zmesh.base.records import Contact, RelayAddress
from zmesh.security.crypto.handshake import PROOF_BYTES
from zmesh.transport.interfaces import ControlAddress
from zmesh.transport.relay import pipes, port_forwards
from zmesh.transport.relay.client import Tunnel, ask_relay
from zmesh.transport.relay.codec import (
    PROTOCOL,
    SIGNAL_BYTES,
    RelayPurpose,
    RelayRequest,
    RelaySignal,
    Reply,
    SignalKind,
    decode_signal,
    encode_request,
    encode_signal,
    name_hash,
)
from zmesh.transport.relay.pipes import Pipes, dial, own, receive_exactly, send_now
from zmesh.transport.relay.server import RelayLimits, RelayRefused
from zmesh.transport.relay.thread import OwnPorts, RelayThread, relayed_address

HOST = "127.0.0.1"
INCARNATION = 7
PATIENT = RelayLimits(handshake_s=60.0, answer_s=60.0)


class Member:
    """The relay's thread of one node, with an echo at each of the ports given."""

    def __init__(self, name, members, limits):
        self.name, self.keys, self.port = name, zmq.curve_keypair(), node_port()
        self.admitted, self.incidents, self.states = {}, [], []
        self.thread = RelayThread(name, self.keys, IncidentLog(self.incidents.append), 60.0, limits)
        self.thread.attach(
            OwnPorts(HOST, self.port),
            lambda key: self.admitted.get(key, ""),
            lambda other: ControlAddress(HOST, members[other].port + 1, members[other].keys[0]),
            lambda _relay, state: self.states.append(state),
        )

    @property
    def is_up(self):
        return bool(self.states) and self.states[-1].is_up


class Scene:
    def __init__(self, stack, limits):
        self.stack, self._limits, self.members = stack, limits, {}
        self.relay = self.add("relay")
        self.offset = self.relay.thread.open_port()
        self.address = ControlAddress(HOST, self.relay.port + self.offset, self.relay.keys[0])
        self.accepted = []  # the ports of the relayed node at which connections have arrived

    def add(self, name):
        member = self.members[name] = Member(name, self.members, self._limits)
        self.members["relay"].admitted[member.keys[0]] = name
        self.stack.push_async_callback(asyncio.to_thread, member.thread.stop)
        return member

    async def relayed(self, name="guest", ports=(0,)):
        relayed = self.add(name)
        for port in ports:
            server = await asyncio.start_server(self._echo, HOST, relayed.port + port)
            self.stack.callback(server.close)
        relayed.thread.open_tunnel("relay", self.offset, INCARNATION)
        await until(lambda: relayed.is_up, "the node has a tunnel")
        return relayed

    async def _echo(self, reader, writer):
        self.accepted.append(writer.get_extra_info("sockname")[1])
        try:
            while data := await reader.read(65_536):
                writer.write(data)
                await writer.drain()
        except ConnectionError:
            pass
        finally:
            writer.close()

    def kept(self, connection):
        self.stack.callback(close_direct, connection)
        return connection

    async def ask(self, member, request):
        return self.kept(await ask_relay(member.keys, self.address, request))

    async def call(self, caller, name="guest", port=0):
        return await self.ask(caller, RelayRequest(RelayPurpose.CALL, INCARNATION, port, name_hash(name)))


@asynccontextmanager
async def scene(limits=PATIENT):
    before = set(direct_descriptors)
    async with AsyncExitStack() as stack:
        yield Scene(stack, limits)
    assert direct_descriptors <= before, "a forked child would lose whatever gets these descriptors next"


async def echoes(connection, data=b"hello"):
    send_now(connection, data)
    return await receive_exactly(connection, len(data)) == data


async def has_ended(connection):
    """Wait for its end, or for a byte."""
    try:
        await asyncio.wait_for(receive_exactly(connection, 1), PATIENCE_S)
    except ConnectionError:
        return True
    return False


async def refusal(asking):
    with pytest.raises(RelayRefused) as refused:
        await asking
    return refused.value.reply


def test_the_bytes_are_those_of_the_specification():
    call = RelayRequest(RelayPurpose.CALL, 0x0102, 3, name_hash("laptop"))
    assert encode_request(call)[:10] == bytes.fromhex("02 03 0000000000000102")
    assert len(encode_request(call)) == 26
    assert encode_signal(RelaySignal(SignalKind.INCOMING_CALL, 9, 5)) == bytes.fromhex("03 09 0000000000000005")


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
@pytest.mark.parametrize("caller_name", ["relay", "caller"])
@in_loop
async def test_bytes_arrive_whole_in_both_directions_and_the_end_comes_after_them(loop, caller_name):
    async with scene() as made:
        await made.relayed()
        caller = made.members.get(caller_name) or made.add(caller_name)
        host, port = relayed_address(Contact("guest", INCARNATION, (), 1, ""), RelayAddress("relay", made.offset, 1))
        forward = caller.thread.path_to(host).proxy.endpoint_for(host, port)
        reader, writer = await asyncio.open_connection(HOST, int(forward.rpartition(":")[2]))
        data = random.Random(1).randbytes(6 << 20)
        writer.write(data)
        writer.write_eof()
        assert await reader.read() == data
        writer.close()


@pytest.mark.parametrize("purpose", RelayPurpose)
@in_loop
async def test_a_key_that_is_not_admitted_is_refused(purpose):
    async with scene() as made:
        await made.relayed()
        stranger = made.add("stranger")
        del made.relay.admitted[stranger.keys[0]]
        request = RelayRequest(purpose, INCARNATION, 0, name_hash("guest"))
        assert await refusal(made.ask(stranger, request)) is Reply.UNKNOWN
        assert not made.accepted


@in_loop
async def test_a_key_must_be_proved():
    async with scene() as made:
        member, request = made.add("member"), encode_request(RelayRequest(RelayPurpose.TUNNEL, INCARNATION))
        for secret, is_granted in ((zmq.curve_keypair()[1], False), (member.keys[1], True)):
            dialler = CarelessDialler(PROTOCOL, member.keys[0], secret, made.relay.keys[0])
            connection = made.kept(await dial(HOST, made.address.port))
            send_now(connection, dialler.hello + request)
            send_now(connection, dialler.answer(await receive_exactly(connection, PROOF_BYTES), request))
            assert await has_ended(connection) != is_granted
        assert [each.kind for each in made.relay.incidents] == ["refused_relay_connection"]


@in_loop
async def test_a_relay_without_the_members_key_is_not_used():
    async with scene() as made:
        member, expected = made.add("member"), replace(made.address, curve_public=zmq.curve_keypair()[0])
        with pytest.raises(OSError, match="does not have the node's key"):
            await ask_relay(member.keys, expected, RelayRequest(RelayPurpose.TUNNEL, INCARNATION))


@in_loop
async def test_only_the_node_that_was_called_can_answer():
    async with scene() as made:
        relayed, thief = made.add("guest"), made.add("thief")
        tunnel = await made.ask(relayed, RelayRequest(RelayPurpose.TUNNEL, INCARNATION))
        await made.ask(thief, RelayRequest(RelayPurpose.TUNNEL, INCARNATION, 0, name_hash("guest")))
        calling = asyncio.ensure_future(made.call(made.add("caller")))
        answer = RelayRequest(RelayPurpose.ANSWER, decode_signal(await receive_exactly(tunnel, SIGNAL_BYTES)).number)
        assert await refusal(made.ask(thief, answer)) is Reply.ABSENT
        send_now(await made.ask(relayed, answer), b"it is me")
        assert await receive_exactly(await calling, 8) == b"it is me"


@in_loop
async def test_only_a_member_that_has_asked_for_it_is_called():
    async with scene() as made:
        relayed, caller = await made.relayed(), made.add("caller")
        assert await echoes(connection := await made.call(caller))
        relayed.thread.close_tunnel("relay")
        assert await has_ended(connection)
        for name in ("guest", HOST):
            assert await refusal(made.call(caller, name)) is Reply.ABSENT
        assert len(made.accepted) == 1


@in_loop
async def test_a_relayed_node_leads_calls_only_to_its_own_ports():
    async with scene() as made:
        relayed, caller = await made.relayed(ports=(3, 4)), made.add("caller")
        assert await echoes(await made.call(caller, port=3))
        other = await made.call(caller, port=4)
        with pytest.raises(ConnectionError):
            await echoes(other)
        assert made.accepted == [relayed.port + 3]


@pytest.mark.parametrize("revoked", ["guest", "caller"])
@in_loop
async def test_revoking_ends_forwarding(revoked):
    async with scene() as made:
        await made.relayed()
        await made.relayed("bystander")
        connection, other = await made.call(made.add("caller")), await made.call(made.add("other"), "bystander")
        assert await echoes(connection)
        del made.relay.admitted[made.members[revoked].keys[0]]
        made.relay.thread.expel(revoked)
        assert await has_ended(connection)
        assert await refusal(made.call(made.members["caller"])) in (Reply.UNKNOWN, Reply.ABSENT)
        assert await echoes(other)


@in_loop
async def test_a_relayed_node_that_is_no_longer_admitted_loses_its_tunnel():
    async with scene() as made:
        relayed = made.add("guest")
        tunnel = await made.ask(relayed, RelayRequest(RelayPurpose.TUNNEL, INCARNATION))
        del made.relay.admitted[relayed.keys[0]]
        send_now(tunnel, b"\x01\x01")
        with pytest.raises(ConnectionError):
            await receive_exactly(tunnel, 2 * SIGNAL_BYTES)


@in_loop
async def test_relayed_nodes_and_calls_are_limited():
    async with scene(replace(PATIENT, relayed_nodes=2, pipes=3, pipes_of_member=2)) as made:
        await made.relayed("first")
        await made.relayed("second")
        greedy, modest = made.add("greedy"), made.add("modest")
        assert await refusal(made.ask(greedy, RelayRequest(RelayPurpose.TUNNEL, INCARNATION))) is Reply.FULL
        calls = [await made.call(greedy, name) for name in ("first", "second")]
        assert await refusal(made.call(greedy, "first")) is Reply.FULL
        calls.append(await made.call(modest, "first"))
        assert await refusal(made.call(modest, "second")) is Reply.FULL
        assert [await echoes(each) for each in calls] == [True] * 3
        assert [each.source for each in made.relay.incidents] == [
            "2 nodes",
            "2 connections for greedy",
            "3 connections",
        ]


@in_loop
async def test_a_name_has_two_tunnels_at_most_and_the_oldest_is_closed():
    async with scene() as made:
        relayed = made.add("guest")
        tunnels = [await made.ask(relayed, RelayRequest(RelayPurpose.TUNNEL, incarnation)) for incarnation in (1, 2, 3)]
        assert await has_ended(tunnels[0])
        send_now(tunnels[1], b"\x01")
        assert decode_signal(await receive_exactly(tunnels[1], SIGNAL_BYTES)).kind is SignalKind.IDLE


@in_loop
async def test_connections_that_prove_nothing_are_limited_and_calls_continue():
    async with scene(replace(PATIENT, handshakes_from=4)) as made:
        await made.relayed()
        connection = await made.call(made.add("caller"))
        silent = [made.kept(await dial(HOST, made.address.port)) for _ in range(5)]
        assert await has_ended(silent[-1])
        assert await echoes(connection)
    async with scene(replace(PATIENT, handshake_s=0.01)) as made:
        assert await has_ended(made.kept(await dial(HOST, made.address.port)))


@in_loop
async def test_a_silent_relayed_node_is_dropped_and_one_that_runs_dials_again():
    async with scene(replace(PATIENT, silence_s=0.01)) as made:
        assert await has_ended(await made.ask(made.add("silent"), RelayRequest(RelayPurpose.TUNNEL, INCARNATION)))
        relayed = made.add("guest")
        relayed.thread.open_tunnel("relay", made.offset, INCARNATION)
        await until(lambda: sum(state.is_up for state in relayed.states) >= 2, "the node has a second tunnel")


@in_loop
async def test_a_silent_tunnel_is_given_up_early_if_the_relays_machine_answers():
    """The relay is frozen, or a router has forgotten the tunnel. The timeout, 16 pings, is for a slow path."""
    loop, keys, tasks = asyncio.get_running_loop(), zmq.curve_keypair(), Tasks(IncidentLog(print))
    async with AsyncExitStack() as stack:
        listener = stack.enter_context(socket.create_server((HOST, 0)))
        listener.setblocking(False)
        relay = ControlAddress(HOST, listener.getsockname()[1], keys[0])
        owner = SimpleNamespace(tunnel_changed=lambda _: None)
        tunnel = Tunnel("relay", 0, INCARNATION, keys, owner, Pipes(loop), tasks, 8.0)
        using = asyncio.create_task(tunnel.use(await dial(relay.host, relay.port), relay))
        frozen = stack.enter_context((await loop.sock_accept(listener))[0])
        stack.push_async_callback(tasks.close)
        await using
        pings = b""
        while more := await loop.sock_recv(frozen, 100):
            pings += more
        assert 0 < len(pings) < 16


def joined(all_pipes, stack):
    """The two outer ends of a new pipe."""
    ends = [[own(end) for end in socket.socketpair()] for _ in range(2)]
    all_pipes.join(ends[0][1], ends[1][1])
    for pair in ends:
        stack.callback(close_direct, pair[0])
    stack.callback(all_pipes.close)
    return ends[0][0], ends[1][0]


@in_loop
async def test_a_pipe_holds_one_chunk_for_an_end_that_does_not_read():
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:
        writer, reader = joined(all_pipes := Pipes(loop), stack)
        data = random.Random(2).randbytes(4 << 20)
        sending = asyncio.ensure_future(loop.sock_sendall(writer, data))
        await until(lambda: all_pipes.held_bytes, "the reader's buffer is full")
        for _ in range(200):
            await asyncio.sleep(0)
        assert all_pipes.held_bytes <= pipes.CHUNK_BYTES
        assert not sending.done()
        assert await receive_exactly(reader, len(data)) == data
        await sending
        assert all_pipes.held_bytes == 0


@in_loop
async def test_an_idle_pipe_ends_and_one_in_use_stays():
    async with AsyncExitStack() as stack:
        all_pipes = Pipes(asyncio.get_running_loop())
        (idle, _), (one, other) = joined(all_pipes, stack), joined(all_pipes, stack)
        for _ in range(pipes.IDLE_SWEEPS + 1):
            send_now(one, b"x")
            await receive_exactly(other, 1)
            all_pipes.sweep()
        assert len(all_pipes) == 1
        assert await has_ended(idle)


@in_loop
async def test_a_port_forward_that_nobody_uses_is_closed():
    before, tasks = set(direct_descriptors), Tasks(IncidentLog(print))
    made = port_forwards.PortForwards(None, Pipes(asyncio.get_running_loop()), tasks)
    made.port_for("unused", 0)
    (unused,) = direct_descriptors - before
    used = made.port_for("used", 0)
    await spin_loop()
    for _ in range(2):
        assert unused in direct_descriptors
        made.sweep()
        assert made.port_for("used", 0) == used
        await spin_loop()
    assert unused not in direct_descriptors
    assert len(direct_descriptors - before) == 1
    await tasks.close()
