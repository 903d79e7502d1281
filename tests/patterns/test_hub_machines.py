"""The hub's protocol, on a virtual clock and with connections that break at any message."""

from __future__ import annotations

import random
from collections import deque

import pytest

from zmesh.patterns import PeerJoined, PeerLeft, PeerLost, PeerMessage, PeerSilent, Refused
from zmesh.patterns.hub.hub_machine import HubMachine
from zmesh.patterns.hub.peer_machine import HubPeerMachine
from zmesh.patterns.hub.session import HELLO, MARKER, ReadMark, ReceiverFull
from zmesh.patterns.hub.two_way import SOCKET
from zmesh.patterns.machine.protocol import ReopenSocket, SendMessage

pytestmark = pytest.mark.computes

MEBIBYTE = bytes(2**20)


class Pair:
    """A hub and the peer "rover". As in ZeroMQ, each connection has its own routing id, and delivers in order."""

    def __init__(self, seed=0):
        self.chance = random.Random(seed)
        self.now = 0.0
        self.is_cut = False
        self.start_hub()
        self.start_peer()

    def start_hub(self):
        self.hub = HubMachine(None, -1, self.chance.randbytes, authenticates=False)
        self.hub.start(self.now)
        self.reconnect()

    def start_peer(self, max_frame_bytes=-1):
        self.reconnect()
        self.peer = HubPeerMachine(b"rover", None, max_frame_bytes, self.chance.randbytes)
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

    def send(self, machine, *body):
        if frames := machine.accept("rover", body):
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
        assert pair.hub.dropped == rounds * 44
    assert caplog.text.count("256 MiB are unread") == 1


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
