"""The hub's protocol, on a virtual clock and with connections that break at any message."""

from __future__ import annotations

import math
import random
from collections import deque

import pytest

from zmesh.patterns import PeerJoined, PeerLeft, PeerLost, PeerMessage, PeerSilent, Pulse, Refused
from zmesh.patterns.hub.hub_machine import HubMachine
from zmesh.patterns.hub.peer_machine import HubPeerMachine
from zmesh.patterns.hub.session import DATA, HELLO, MARKER, ReadMark
from zmesh.patterns.hub.two_way import DEFAULT_LIMITS, SOCKET, QueueLimits
from zmesh.patterns.machine.protocol import ReceiverFull, ReopenSocket, SendMessage

pytestmark = pytest.mark.computes

MEBIBYTE = bytes(2**20)


class Pair:
    """A hub and the peer "rover". As in ZeroMQ, each connection has its own routing id, and delivers in order."""

    def __init__(self, seed=0, limits=DEFAULT_LIMITS, **hub_settings):
        self.hub_settings = hub_settings
        self.limits = limits
        self.chance = random.Random(seed)
        self.now = 0.0
        self.is_cut = False
        self.start_hub()
        self.start_peer()

    def start_hub(self):
        self.hub = HubMachine(None, -1, self.chance.randbytes, self.limits, authenticates=False, **self.hub_settings)
        self.hub.start(self.now)
        self.reconnect()

    def start_peer(self, max_frame_bytes=-1):
        self.reconnect()
        self.peer = HubPeerMachine(b"rover", None, max_frame_bytes, self.chance.randbytes, self.limits)
        self.perform(self.peer, self.peer.start(self.now))

    def reconnect(self):
        self.routing_id = b"\0" + self.chance.randbytes(4)
        self.to_hub = deque()
        self.to_peer = deque()

    def perform(self, machine, effects):
        for effect in effects:
            if isinstance(effect, ReopenSocket):
                self.reconnect()
            elif machine is self.peer:
                self.to_hub.append([self.routing_id, *effect.frames])
            elif effect.frames[0] == self.routing_id:
                self.to_peer.append(list(effect.frames[1:]))
            elif not self.is_cut:
                machine.unroutable(self.now, SOCKET, effect.frames[0])
                machine.unsent(self.now, SOCKET, effect.frames)

    def send(self, machine, *body, timeout_s=0):
        if frames := machine.accept("rover", body, timeout_s):
            self.perform(machine, [SendMessage(SOCKET, frames)])

    def deliver(self, machine):
        queue = self.to_hub if machine is self.hub else self.to_peer
        if queue:
            self.perform(machine, machine.receive(self.now, SOCKET, queue.popleft()))

    def run(self, seconds):
        for _ in range(int(seconds * 4)):
            self.now += 0.25
            for machine in (self.hub, self.peer):
                if self.now >= (machine.next_deadline() or float("inf")):
                    self.perform(machine, machine.handle_timeout(self.now))
            while not self.is_cut and (self.to_hub or self.to_peer):
                self.deliver(self.hub)
                self.deliver(self.peer)

    def read(self, machine):
        events = []
        while machine.inbox:
            entry = machine.inbox.popleft()
            if isinstance(entry, ReadMark):
                self.perform(machine, machine.grant(self.now, entry))
            else:
                events.append(entry)
        return events


@pytest.fixture
def pair():
    pair = Pair()
    pair.run(1)
    assert pair.read(pair.hub) == [PeerJoined("rover")]
    return pair


def test_messages_arrive_once_and_in_order_across_reconnects():
    for seed in range(20):
        pair = Pair(seed)
        pair.deliver(pair.hub)
        sent = {pair.hub: [], pair.peer: []}
        for number in range(600):
            machine = pair.chance.choice([pair.hub, pair.peer])
            draw = pair.chance.random()
            if draw < 0.03:
                pair.reconnect()
            elif draw < 0.3:
                sent[machine].append([b"%d" % number] * pair.chance.randint(1, 2))
                pair.send(machine, *sent[machine][-1])
            else:
                pair.deliver(machine)
            if number % 100 == 99:
                pair.run(1.25)
        pair.run(2)
        assert pair.read(pair.hub) == [PeerJoined("rover"), *(PeerMessage("rover", body) for body in sent[pair.peer])]
        assert [message.body for message in pair.read(pair.peer)] == sent[pair.hub]
        assert pair.hub.is_flushed()
        assert pair.peer.is_flushed()


def test_an_outage_is_reported_as_silence_and_loses_nothing(pair):
    pair.is_cut = True
    pair.run(2.75)
    assert pair.hub.present() == ["rover"]
    for _ in range(2):
        pair.is_cut = True
        pair.run(3)
        assert pair.read(pair.hub) == [PeerSilent("rover")]
        assert pair.hub.present() == []
        assert not pair.peer.is_connected
        pair.send(pair.hub, b"command")
        pair.send(pair.peer, b"report")
        pair.run(20)
        pair.is_cut = False
        pair.run(10)
        assert pair.read(pair.hub) == [PeerJoined("rover"), PeerMessage("rover", [b"report"])]
        assert pair.read(pair.peer) == [PeerMessage("hub", [b"command"])]


@pytest.mark.parametrize(("frame", "window"), [(b"", 1024), (MEBIBYTE, 4)], ids=["messages", "bytes"])
def test_a_sender_waits_until_its_receiver_reads(pair, frame, window):
    for sender, receiver in [(pair.hub, pair.peer), (pair.peer, pair.hub)] * 2:
        for _ in range(window):
            pair.send(sender, frame)
        pair.run(10)
        assert not sender.may_send("rover")
        with pytest.raises(ReceiverFull):
            pair.send(sender, frame)
        assert len(pair.read(receiver)) == window
        pair.deliver(sender)


def test_a_restarted_hub_gets_what_its_predecessor_has_not_confirmed(pair):
    for _ in range(2):
        pair.send(pair.hub, b"command")
        pair.send(pair.peer, b"confirmed")
        pair.run(2)
        pair.send(pair.peer, MEBIBYTE)
        pair.start_hub()
        pair.run(2)
        assert pair.read(pair.hub) == [PeerJoined("rover"), PeerMessage("rover", [MEBIBYTE])]


def test_a_peer_that_misses_the_welcome_of_a_restarted_hub_skips_no_message(pair):
    pair.send(pair.hub, b"first")
    pair.run(1)
    pair.start_hub()
    pair.send(pair.peer, b"report")
    for machine in (pair.hub, pair.peer, pair.hub):
        pair.deliver(machine)
    pair.send(pair.hub, b"second")
    pair.reconnect()
    pair.run(2)
    assert [message.body for message in pair.read(pair.peer)] == [[b"first"], [b"second"]]


def test_a_rebooted_peer_replaces_its_predecessor_whose_losses_are_reported(pair, caplog):
    pair.send(pair.hub, b"lost")
    pair.start_peer()
    pair.run(10)
    assert pair.read(pair.hub) == [PeerLeft("rover", unconfirmed=1), PeerJoined("rover")]
    assert "the last 1 message(s) to 'rover' may be lost" in caplog.text


def test_a_silent_peer_keeps_its_session_for_a_minute_without_a_connection(pair):
    pair.is_cut = True
    routing_id = pair.routing_id
    pair.run(5)
    pair.hub.unroutable(pair.now, SOCKET, routing_id)
    pair.run(54)
    assert pair.read(pair.hub) == [PeerSilent("rover")]
    pair.run(1)
    assert pair.read(pair.hub) == [PeerLeft("rover")]


def test_a_killed_peer_leaves(pair):
    pair.reconnect()
    for pair.now in (2.0, 3.0, 4.0, 5.0):
        pair.send(pair.hub, b"lost")
        pair.perform(pair.hub, pair.hub.handle_timeout(pair.now))
    assert pair.read(pair.hub) == [PeerLeft("rover", unconfirmed=4)]
    with pytest.raises(PeerLost):
        pair.send(pair.hub, b"refused")


def test_a_peer_with_another_frame_limit_is_refused(pair):
    pair.start_peer(max_frame_bytes=5000)
    pair.run(1)
    with pytest.raises(Refused, match="max_frame_bytes=-1"):
        pair.send(pair.peer, b"report")


def test_the_unread_messages_of_a_bare_dealer_are_limited_and_drops_are_counted(pair, caplog):
    for rounds in (1, 2):
        for _ in range(300):
            pair.hub.receive(pair.now, SOCKET, [b"drone", MEBIBYTE])
        assert pair.read(pair.hub).count(PeerMessage("drone", [MEBIBYTE])) == 256
        assert pair.hub.losses.total == rounds * 44
    assert caplog.text.count("256 MiB are unread") == 1


@pytest.mark.parametrize(("keeps_all", "kept"), [(False, 256), (True, 300)])
def test_rcvhwm_keeps_more_unread_messages_of_a_bare_dealer(keeps_all, kept, caplog):
    pair = Pair(limits=QueueLimits(keeps_all_unread=keeps_all))
    for _ in range(2):
        for _ in range(300):
            pair.hub.receive(pair.now, SOCKET, [b"drone", MEBIBYTE])
        assert pair.read(pair.hub).count(PeerMessage("drone", [MEBIBYTE])) == kept
    assert ("options={zmq.RCVHWM: 0}" in caplog.text) == (kept < 300)


def count_accepted(pair, machine, frame, timeout_s):
    """Send numbered messages until the sender would have to wait."""
    count = 0
    while machine.may_send("rover", timeout_s):
        assert count < 300_000
        pair.send(machine, b"%d" % count, frame, timeout_s=timeout_s)
        count += 1
    with pytest.raises(ReceiverFull):
        pair.send(machine, frame, timeout_s=timeout_s)
    return count


def read_numbers(pair, machine, seconds):
    numbers = []
    for _ in range(seconds):
        pair.run(1)
        numbers += [int(event.body[0]) for event in pair.read(machine) if isinstance(event, PeerMessage)]
    return numbers


@pytest.mark.parametrize(("frame", "window", "more"), [(b"", 1024, 4093), (MEBIBYTE, 4, 16)], ids=["small", "large"])
def test_a_send_without_a_timeout_stops_waiting_when_its_peer_is_silent(pair, frame, window, more):
    for _ in range(2):
        pair.is_cut = True
        assert count_accepted(pair, pair.hub, frame, timeout_s=math.inf) == window
        pair.run(3)
        assert count_accepted(pair, pair.hub, frame, timeout_s=0) == 0
        assert count_accepted(pair, pair.hub, frame, timeout_s=math.inf) == more
        assert pair.read(pair.hub) == [PeerSilent("rover")]
        pair.is_cut = False
        assert read_numbers(pair, pair.peer, 15) == [*range(window), *range(more)]
        assert pair.hub.is_flushed()
        pair.start_peer()
        pair.run(1)
        pair.read(pair.hub)


def fill_inbox(pair, sender):
    count_accepted(pair, sender, MEBIBYTE, timeout_s=0)
    pair.run(0.25)


def sides_of(pair, side):
    return (pair.hub, pair.peer) if side == "hub" else (pair.peer, pair.hub)


@pytest.mark.parametrize("side", ["hub", "peer"])
@pytest.mark.parametrize("timeout_s", [0.1, math.inf])
@pytest.mark.parametrize("size", [3000, 70_000, 2**20, 5 * 2**20])
def test_a_sender_queues_64_mib_only_while_its_own_inbox_is_full(pair, side, timeout_s, size):
    sender, receiver = sides_of(pair, side)
    frame = bytes(size)
    window = count_accepted(pair, sender, frame, timeout_s)
    assert window * size <= 4 * 2**20 + size
    fill_inbox(pair, receiver)
    assert count_accepted(pair, sender, frame, timeout_s=0) == 0
    more = count_accepted(pair, sender, frame, timeout_s)
    assert 58 * 2**20 <= more * size <= 64 * 2**20 + size
    assert read_numbers(pair, receiver, 50) == [*range(window), *range(more)]
    pair.read(sender)
    assert count_accepted(pair, sender, frame, timeout_s) <= window


@pytest.mark.parametrize("side", ["hub", "peer"])
@pytest.mark.parametrize("size", [0, 3000, 2**20, 60 * 2**20])
def test_a_side_that_closes_sends_its_whole_queue_although_nobody_reads(pair, side, size):
    sender, receiver = sides_of(pair, side)
    frame = bytes(size)
    window = count_accepted(pair, sender, frame, math.inf)
    fill_inbox(pair, receiver)
    more = count_accepted(pair, sender, frame, math.inf)
    pair.perform(sender, sender.begin_closing(pair.now))
    pair.run(0.25)
    assert sender.is_flushed()
    assert read_numbers(pair, receiver, 1) == [*range(window), *range(more)]


def test_closing_waits_for_credit_if_the_queue_would_not_fit_into_the_inbox():
    pair = Pair(limits=QueueLimits(queued=math.inf))
    pair.run(1)
    for number in range(400):
        pair.send(pair.peer, b"%d" % number, MEBIBYTE)
    pair.perform(pair.peer, pair.peer.begin_closing(pair.now))
    assert read_numbers(pair, pair.hub, 100) == list(range(400))


def test_the_unread_messages_of_a_peer_that_ignores_its_window_are_limited(pair):
    frame = bytes(10_000)
    for _ in range(30_000):
        pair.hub.receive(pair.now, SOCKET, [pair.routing_id, DATA, frame])
    assert 250 * 2**20 < len(pair.read(pair.hub)) * (10_000 + 256) < 258 * 2**20


@pytest.mark.parametrize("limit", [1, 7, 30])
def test_sndhwm_queues_that_many_messages_for_a_full_receiver(limit):
    pair = Pair(limits=QueueLimits(queued=limit))
    pair.run(1)
    for sender, receiver in [(pair.hub, pair.peer), (pair.peer, pair.hub)]:
        assert count_accepted(pair, sender, MEBIBYTE, timeout_s=0) == 4 + limit
        pair.run(2)
        assert not sender.is_flushed()
        assert read_numbers(pair, receiver, 1) == [0, 1, 2, 3]
        assert read_numbers(pair, receiver, 10) == list(range(4, 4 + limit))
        assert sender.is_flushed()


def test_queued_messages_arrive_once_and_in_order_across_reconnects():
    for seed in range(20):
        pair = Pair(seed, QueueLimits(queued=math.inf))
        pair.deliver(pair.hub)
        sent = {pair.hub: 0, pair.peer: 0}
        received = {pair.hub: [], pair.peer: []}
        for _ in range(300):
            machine = pair.chance.choice([pair.hub, pair.peer])
            draw = pair.chance.random()
            if draw < 0.03:
                pair.reconnect()
            elif draw < 0.35:
                pair.send(machine, b"%d" % sent[machine], MEBIBYTE)
                sent[machine] += 1
            elif draw < 0.4:
                received[machine] += read_numbers(pair, machine, 1)
            else:
                pair.deliver(machine)
        assert received[pair.hub] + read_numbers(pair, pair.hub, 30) == list(range(sent[pair.peer]))
        assert received[pair.peer] + read_numbers(pair, pair.peer, 30) == list(range(sent[pair.hub]))


def test_queued_messages_go_to_a_restarted_hub_or_count_as_lost(caplog):
    pair = Pair(limits=QueueLimits(queued=6))
    pair.run(1)
    assert count_accepted(pair, pair.peer, MEBIBYTE, timeout_s=0) == 10
    pair.start_hub()
    assert read_numbers(pair, pair.hub, 10) == list(range(10))
    assert count_accepted(pair, pair.hub, MEBIBYTE, timeout_s=0) == 10
    pair.run(2)
    pair.start_peer()
    pair.run(1)
    assert pair.read(pair.hub) == [PeerLeft("rover", unconfirmed=6), PeerJoined("rover")]
    assert "the last 6 message(s) to 'rover' may be lost" in caplog.text


def test_a_full_bare_dealer_gets_its_queued_messages_in_order():
    for seed in range(20):
        chance = random.Random(seed)
        hub = HubMachine(None, -1, chance.randbytes, QueueLimits(queued=math.inf), authenticates=False)
        hub.receive(0, SOCKET, [b"drone", b""])
        arrived = []
        for step in range(400):
            now = step / 300
            if step < 200 and step % 10:
                effects = [SendMessage(SOCKET, hub.accept("drone", [b"%d" % step]))]
            else:
                effects = hub.handle_timeout(now)
            for effect in effects:
                if effect.frames and chance.random() < 0.2:
                    hub.unsent(now, SOCKET, effect.frames)
                elif effect.frames:
                    arrived.append(int(effect.frames[1]))
        assert arrived == [step for step in range(200) if step % 10]
        assert hub.next_deadline() == math.inf


def test_a_long_wait_is_logged_once_per_minute_for_each_peer(pair, caplog):
    pair.hub.receive(0, SOCKET, [b"drone", b""])
    for now in range(0, 100, 10):
        for name in ("rover", "drone", "unknown"):
            pair.hub.warn_of_wait(now, name, 10)
    assert [caplog.text.count(f"because {name!r} has not read") for name in ("rover", "drone", "unknown")] == [2, 2, 0]


@pytest.mark.parametrize("backlog", [1, 10, 5000])
def test_messages_and_silence_do_not_wait_behind_the_backlog_of_another_peer(backlog):
    pair = Pair(fair_queuing=True)
    pair.run(0.25)
    pair.read(pair.hub)
    for number in range(backlog):
        pair.hub.receive(pair.now, SOCKET, [b"drone", b"%d" % number])
    pair.send(pair.peer, b"alarm")
    pair.run(0.25)
    pair.is_cut = True
    pair.run(3)
    events = pair.read(pair.hub)
    assert PeerMessage("rover", [b"alarm"]) in events[:2]
    assert PeerSilent("rover") in events[2:4]
    lines = [PeerMessage("drone", [b"%d" % number]) for number in range(backlog)]
    assert [event for event in events if event.name == "drone"] == [PeerJoined("drone"), *lines, PeerSilent("drone")]


def test_a_bare_peer_without_heartbeats_is_never_silent_until_it_sends_one():
    hub = HubMachine(None, -1, random.randbytes, authenticates=False, bare_heartbeats=False)
    hub.start(0)
    hub.receive(0, SOCKET, [b"worker", b"ready"])
    hub.receive(0, SOCKET, [b"drone", b""])
    for now in range(1, 10):
        assert list(hub.handle_timeout(now)) == [SendMessage(SOCKET, (b"drone", b""))]
    assert hub.present() == ["worker"]
    hub.unsent(10, SOCKET, hub.accept("worker", [b""]))
    assert SendMessage(SOCKET, (b"worker", b"")) in hub.handle_timeout(11)


def test_a_bare_peer_that_sends_nothing_is_silent_and_gets_no_heartbeats(pair):
    pair.hub.receive(pair.now, SOCKET, [b"worker", b"ready"])
    for now in range(2, 10):
        assert all(effect.frames[0] != b"worker" for effect in pair.hub.handle_timeout(now))
        assert ("worker" in pair.hub.present()) == (now < 4)


def test_both_machines_survive_garbage():
    commands = [b"", *(MARKER + bytes([letter]) for letter in b"HWDISPRXB?")]
    words = [b"", b"-1", b"\xff", bytes(8), bytes(16), b"\xff" * 16]
    for seed in range(50):
        pair = Pair(seed)
        for _ in range(20):
            pair.run(0.25)
            command = pair.chance.choice(commands)
            frames = [command, *pair.chance.choices(words, k=5 if command == HELLO else pair.chance.randint(0, 2))]
            pair.to_peer.append(frames)
            pair.to_hub.append([pair.chance.choice([pair.routing_id, b"\xff"]), *frames])


@pytest.mark.parametrize("has_heartbeats", [False, True])
def test_a_peer_without_heartbeats_is_silent_while_its_host_does_not_answer(pair, has_heartbeats):
    hub = HubMachine(Pulse(1, 3), -1, pair.chance.randbytes, authenticates=False, bare_heartbeats=has_heartbeats)
    hub.receive(0, SOCKET, [b"drone", b"ready"])
    pair.read(hub)
    silent, joined = [PeerSilent("drone")], [PeerJoined("drone")]
    for now in (10, 20):
        for unanswered_s, events in [(0, []), (2.9, []), (3, silent), (4, []), (0, joined)]:
            hub.update_unanswered(now, b"drone", unanswered_s)
            assert pair.read(hub) == ([] if has_heartbeats else events)
    # A measurement from before the peer's last message is outdated.
    hub.receive(30, SOCKET, [b"drone", b"back"])
    hub.update_unanswered(30.2, b"drone", 9)
    assert hub.present() == ["drone"]
