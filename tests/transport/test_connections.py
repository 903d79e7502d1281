"""Which connection a transport uses, and when it switches.

The direct connections are real. The test plays ZeroMQ's part, whose threads would otherwise decide the order of events.
"""

from __future__ import annotations

import asyncio
import socket
from itertools import pairwise

import pytest

from tests.node.control.mesh import deaf_port
from tests.support.real_meshes import in_loop
from tests.transport.ends import MOMENT_S, End, cut_all, ends, spin_loop, until
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.node.control.admission import HOLD_S
from zmesh.transport.connections import (
    RECONNECT_DELAY_S,
    RETRY,
    STEADY_S,
    TLS_FALLBACK_S,
    UNIX_FALLBACK_S,
    PeerTransport,
)
from zmesh.transport.tls import TlsConnection
from zmesh.transport.zeromq import NoMoreFiles


class Dealer:
    """Takes the place of ``DealerTransport``: it connects and breaks when the test says so."""

    def __init__(self, connected, disconnected):
        self._connected, self._disconnected = connected, disconnected
        self.is_open = self.is_connected = False
        self.has_files = self.takes_markers = True
        self.sent, self.markers = [], []

    def open(self, endpoint, server_key, way):
        assert not self.is_open, "its socket would be lost"
        if not self.has_files:
            raise NoMoreFiles
        self.is_open = True

    def close(self, linger_ms=0):
        self.is_open = self.is_connected = False

    def send(self, parts):
        self.sent += parts
        return self.is_connected

    def send_marker(self, marker):
        self.markers.append(marker)
        return self.takes_markers

    def plug_in(self):
        assert self.is_open
        self.is_connected = True
        self._connected()

    def pull_out(self):
        self.is_connected = False
        self._disconnected()


class Dialling:
    """An open transport from one end to another, its ``dealer``, and what it has ``told``."""

    def __init__(self, a, b, least_wait_s=0.0, timeout_scale=1.0):
        self.told = []
        self.on_disconnected = lambda: None
        self.transport = PeerTransport(
            a.loop,
            a.keys,
            self._new_dealer,
            lambda: self.told.append("connected"),
            lambda: self.told.append("disconnected") or self.on_disconnected(),
            uses_unix=a.way == "unix",
            uses_tls=a.way == "tls",
            opened={},
            tasks=Tasks(IncidentLog(print)),
            least_wait_s=least_wait_s,
            timeout_scale=timeout_scale,
        )
        a.owning(self.transport).open(b.address)

    def _new_dealer(self, connected, disconnected):
        self.dealer = Dealer(connected, disconnected)
        return self.dealer

    @property
    def state(self):
        """The connection in use, and whether there is a socket of ZeroMQ."""
        return self.transport.connection, self.dealer.is_open


async def waiting_for_admission(a, b):
    """A transport that has given up waiting for its Unix socket, and is connected over ZeroMQ."""
    b.allowed.forget("a")
    way = Dialling(a, b)
    await a.clock.advance(UNIX_FALLBACK_S)
    way.dealer.plug_in()
    assert (way.state, way.told) == (("tcp", True), ["connected"])
    return way


@pytest.mark.parametrize(
    ("own", "others", "used"),
    [("unix tls", "unix tls", "unix"), ("tls", "unix tls", "tls"), ("unix tls", "tls", "tls"), ("unix", "tls", "tcp")],
)
@in_loop
async def test_the_best_transport_that_both_nodes_have_is_used(tmp_path, own, others, used):
    async with ends(tmp_path, "b", way=others) as (b,):
        a = b.owning(End(b.mesh, b.mesh.identity("a"), b.clock, *own.split()))
        b.admit(a)
        _, told = a.open_to(b)
        await until(lambda: told, "it is connected")
        assert (told, a.connection_to(b)) == (["connected"], used)


@in_loop
async def test_closing_an_older_transport_does_not_hide_the_newer_one(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        older, _ = await a.connect(b)
        await a.connect(b)
        older.close()
        assert a.connection_to(b) == "unix"


@in_loop
async def test_zeromq_is_not_opened_if_the_direct_connection_is_welcome_in_time(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        way = Dialling(a, b)
        assert not way.transport.is_connected
        await a.clock.advance(STEADY_S)
        assert (way.state, way.told, way.transport.is_connected) == (("unix", False), ["connected"], True)


@in_loop
async def test_zeromq_is_opened_for_a_slow_peer_and_closed_if_its_answer_still_comes_first(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        b.allowed.forget("a")
        way = Dialling(a, b)
        await a.clock.advance(UNIX_FALLBACK_S - MOMENT_S)
        assert way.state == ("", False)
        await a.clock.advance(2 * MOMENT_S)
        assert way.state == ("", True)
        b.admit(a)
        await spin_loop()
        assert (way.state, way.told, way.dealer.markers) == (("unix", False), ["connected"], [])


@in_loop
async def test_nobody_waits_for_a_port_that_answers_nothing(tmp_path):
    """As where a firewall drops what comes."""
    with deaf_port() as (_, port):
        async with ends(tmp_path, "a", "b", way="tls") as (a, b):
            b.dialled_at = port
            way = Dialling(a, b)
            await a.clock.advance(TLS_FALLBACK_S)
            way.dealer.plug_in()
            assert way.transport.send((b"\x91",))
            assert (way.state, way.told, way.dealer.sent) == (("tcp", True), ["connected"], [b"\x91"])


@pytest.mark.parametrize("is_dropped", [False, True])
@in_loop
async def test_with_slow_timings_only_a_port_that_was_dialled_in_vain_opens_zeromq(tmp_path, monkeypatch, is_dropped):
    may_dial = asyncio.Event()

    async def resolve_late(family, host, port):
        await may_dial.wait()
        return host, port

    connections = []

    class RecordedConnection(TlsConnection):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            connections.append(self)

    monkeypatch.setattr("zmesh.transport.connections.TlsConnection", RecordedConnection)
    monkeypatch.setattr("zmesh.transport.tls._resolve", resolve_late)
    with deaf_port() as (_, deaf), socket.create_server(("127.0.0.1", 0)) as busy:
        async with ends(tmp_path, "a", "b", way="tls") as (a, b):
            b.dialled_at = deaf if is_dropped else busy.getsockname()[1]
            way = Dialling(a, b, timeout_scale=10.0)
            await a.clock.advance(3 * TLS_FALLBACK_S)
            assert not way.dealer.is_open
            may_dial.set()
            await until(lambda: not connections[-1].is_about_to_dial, "it has dialled")
            await a.clock.advance(3 * TLS_FALLBACK_S)
            assert way.dealer.is_open == is_dropped


@in_loop
async def test_a_node_with_a_minimum_wait_waits_longer_for_a_unix_socket(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        b.allowed.forget("a")
        way = Dialling(a, b, least_wait_s=1.5 * UNIX_FALLBACK_S)
        await a.clock.advance(1.4 * UNIX_FALLBACK_S)
        assert way.state == ("", False)
        await a.clock.advance(0.2 * UNIX_FALLBACK_S)
        assert way.state == ("", True)


@in_loop
async def test_zeromq_is_opened_at_once_while_the_last_direct_attempt_has_failed(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        way = await waiting_for_admission(a, b)
        await a.clock.advance(HOLD_S)  # it is refused
        b.admit(a)
        for is_opened_at_once in (True, False):
            way.transport.close()
            way.transport.open(b.address)
            assert way.state == ("", is_opened_at_once)
            await spin_loop()
            assert way.state == ("unix", False)


@in_loop
async def test_zeromq_stays_open_until_the_peer_has_its_marker(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        way = await waiting_for_admission(a, b)
        b.admit(a)
        await spin_loop()
        assert way.transport.send((b"\x91",))
        await spin_loop()
        assert (way.state, way.dealer.sent, b.received.frames) == (("unix", True), [], [])
        real, _ = await a.dealer_to(b)
        real.send_marker(*way.dealer.markers)
        await until(lambda: b.received.frames, "the frame is read")
        await spin_loop()
        assert (way.state, way.told) == (("unix", False), ["connected"])


@pytest.mark.parametrize("broken", ["zeromq", "direct"])
@in_loop
async def test_both_connections_end_if_one_breaks_before_the_peer_has_the_marker(tmp_path, broken):
    """Frames may be lost between the two, so the session must send them again."""
    async with ends(tmp_path, "a", "b") as (a, b):
        way = await waiting_for_admission(a, b)
        b.admit(a)
        await spin_loop()
        way.dealer.pull_out() if broken == "zeromq" else cut_all()
        await spin_loop()
        assert way.state == ("", False)
        await a.clock.advance(RECONNECT_DELAY_S)
        assert (way.state, way.told) == (("", True), ["connected", "disconnected"])


@in_loop
async def test_frames_stay_with_zeromq_if_the_marker_cannot_be_sent(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        way = await waiting_for_admission(a, b)
        way.dealer.takes_markers = False
        b.admit(a)
        await spin_loop()
        assert (way.state, way.told, len(way.dealer.markers)) == (("tcp", True), ["connected"], 1)
        way.dealer.takes_markers = True
        await a.clock.advance(RETRY.first_s)
        assert way.state == ("unix", True)


@in_loop
async def test_zeromq_takes_over_from_a_connection_that_breaks_soon(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        way = Dialling(a, b)
        await a.clock.advance(STEADY_S - 1)
        cut_all()
        await a.clock.advance(RECONNECT_DELAY_S - MOMENT_S)
        assert (way.state, way.told) == (("", False), ["connected"]), "the peer's process may still be exiting"
        await a.clock.advance(2 * MOMENT_S)
        assert (way.state, way.told) == (("", True), ["connected", "disconnected"])
        way.dealer.plug_in()
        assert way.transport.send((b"\x91",))
        assert way.dealer.sent == [b"\x91"]
        await a.clock.advance(RETRY.first_s)
        assert (way.state, way.told) == (("unix", True), ["connected", "disconnected", "connected"])


@in_loop
async def test_a_connection_that_has_lasted_is_reopened_at_once_and_earlier_failures_are_forgotten(tmp_path):
    async with ends(tmp_path, "a", "b", listening=False) as (a, b):
        way = Dialling(a, b)
        await a.clock.advance(4 * RETRY.first_s)
        b.inbound.start()
        await a.clock.advance(4 * RETRY.first_s + STEADY_S)
        cut_all()
        await a.clock.advance(RECONNECT_DELAY_S)
        assert (way.state, way.told[-3:]) == (("unix", False), ["connected", "disconnected", "connected"])
        cut_all()
        await a.clock.advance(RECONNECT_DELAY_S + RETRY.first_s + MOMENT_S)
        assert way.state == ("unix", False)


@in_loop
async def test_attempts_at_a_direct_connection_become_rarer_up_to_a_limit(tmp_path):
    async with ends(tmp_path, "a", "b", listening=False) as (a, b):
        way, times = Dialling(a, b), [a.clock.now]
        way.on_disconnected = lambda: times.append(a.clock.now)  # it is told at each attempt
        await a.clock.advance(63 * RETRY.first_s + 2 * RETRY.longest_s)
        expected = [RETRY.first_s * 2**doubled for doubled in range(6)] + [RETRY.longest_s] * 2
        assert [after - before for before, after in pairwise(times)] == expected
        way.transport.close()
        way.transport.open(b.address)
        b.inbound.start()
        await a.clock.advance(RETRY.first_s)
        assert way.state == ("unix", False), "a transport that is opened again begins with the shortest pause"


@in_loop
async def test_a_closed_transport_tries_nothing(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        way = Dialling(a, b)
        way.transport.close()
        await a.clock.advance(STEADY_S)
        assert (way.state, way.told, way.transport.is_open) == (("", False), [], False)


@pytest.mark.parametrize("was_connected", [False, True])
@in_loop
async def test_a_transport_may_be_closed_when_it_reports_that_it_is_disconnected(tmp_path, was_connected):
    async with ends(tmp_path, "a", "b", listening=was_connected) as (a, b):
        way = Dialling(a, b)
        way.on_disconnected = way.transport.close
        await spin_loop()
        cut_all() if was_connected else b.inbound.start()
        await a.clock.advance(STEADY_S)
        assert (way.state, way.told) == (("", False), ["connected"] * was_connected + ["disconnected"])


@in_loop
async def test_a_transport_without_a_descriptor_for_zeromq_closes_so_that_its_link_reopens_it(tmp_path):
    async with ends(tmp_path, "a", "b") as (a, b):
        way = Dialling(a, b)
        await spin_loop()
        way.dealer.has_files = False
        cut_all()
        await a.clock.advance(STEADY_S)
        assert (way.state, way.transport.is_open) == (("", False), False)
