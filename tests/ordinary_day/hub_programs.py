"""The two programs of each slow-link case in ``test_hubs.py``: ``python -m ... CASE SIDE ENDPOINT``.

One side has a listening socket, and the other has several peers. The senders close their sockets after their last
message, and exit. The receivers print how many messages each peer has exchanged, once their standard input ends.
"""

import json
import logging
import select
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

import zmq

from zmesh.patterns import Hub, HubPeer, PeerMessage, Pulse

NAMES = ("rover", "crane", "drone")
COUNT = 4
MESSAGE_BYTES = 100_000
# With a larger buffer, the kernel would take all messages, and deliver them after the exit.
SMALL_BUFFER = {zmq.SNDBUF: 8192}
# Several peers share the link, and a busy machine can stall any of them.
PATIENT = Pulse(1.0, 60.0)
POLL_S = 0.1
# Once the sender has exited, the receiver waits this long for each missing message.
QUIET_S = 3.0


class HubCase(NamedTuple):
    listener: str
    peer: str
    sender: str
    lingers: bool = False

    @property
    def name(self):
        source, target = (self.listener, self.peer) if self.sender == "listener" else (self.peer, self.listener)
        return f"{source} to {target}{' with LINGER' if self.lingers else ''}"


CASES = [
    HubCase("ROUTER", "DEALER", "listener"),
    HubCase("ROUTER", "DEALER", "peers"),
    HubCase("Hub", "DEALER", "peers"),
    *(HubCase("Hub", "DEALER", "listener", lingers) for lingers in (False, True)),
    *(HubCase("Hub", "HubPeer", sender, lingers) for sender in ("listener", "peers") for lingers in (False, True)),
]


class BareSocket:
    """A default pyzmq socket with the methods of a ``Hub`` or a ``HubPeer``."""

    def __init__(self, stack, kind):
        self.socket = stack.enter_context(stack.enter_context(zmq.Context()).socket(kind))
        self.socket.set(zmq.SNDBUF, SMALL_BUFFER[zmq.SNDBUF])

    def send(self, *frames):
        self.socket.send_multipart([frame.encode() if isinstance(frame, str) else frame for frame in frames])

    def receive(self, timeout_s):
        if not self.socket.poll(timeout_s * 1000):
            return None
        frames = self.socket.recv_multipart()
        return PeerMessage(frames[0].decode(), frames[1:]) if self.socket.type == zmq.ROUTER else frames


def options_of(case):
    return SMALL_BUFFER | ({zmq.LINGER: -1} if case.lingers else {})


def open_listener(stack, case, endpoint):
    if case.listener == "Hub":
        return stack.enter_context(Hub(endpoint, bare_heartbeats=False, pulse=PATIENT, options=options_of(case)))
    router = BareSocket(stack, zmq.ROUTER)
    router.socket.bind(endpoint)
    return router


def open_peer(stack, case, endpoint, name):
    if case.peer == "HubPeer":
        return stack.enter_context(HubPeer(endpoint, name, pulse=PATIENT, options=options_of(case)))
    dealer = BareSocket(stack, zmq.DEALER)
    dealer.socket.routing_id = name.encode()
    dealer.socket.connect(endpoint)
    return dealer


def payload(number):
    return bytes([number]) * MESSAGE_BYTES


def receive_until_the_end(receiver, expected):
    """Yield what arrives, until ``expected`` payloads have, or the sender has exited and nothing more comes."""
    active_at = time.monotonic()
    while expected and time.monotonic() < active_at + QUIET_S:
        message = receiver.receive(POLL_S)
        has_sender_exited = bool(select.select([sys.stdin], [], [], 0)[0])
        if message is not None or not has_sender_exited:
            active_at = time.monotonic()
        if isinstance(message, PeerMessage | list):
            expected -= 1
            yield message


def wait_for_the_senders_exit():
    """Keep a receiver open, because closing could reset its connection before its last confirmation is out."""
    select.select([sys.stdin], [], [])


def run_listener(case, endpoint):
    with ExitStack() as stack:
        listener = open_listener(stack, case, endpoint)
        greeted = set()
        while len(greeted) < len(NAMES):
            if isinstance(event := listener.receive(POLL_S), PeerMessage):
                greeted.add(event.name)
        for name in NAMES:
            listener.send(name, b"start")
        counts = dict.fromkeys(NAMES, 0)
        if case.sender == "listener":
            for number in range(COUNT):
                for name in NAMES:
                    listener.send(name, payload(number))
        else:
            for message in receive_until_the_end(listener, COUNT * len(NAMES)):
                assert message.body == [payload(counts[message.name])]
                counts[message.name] += 1
            wait_for_the_senders_exit()
        return list(counts.values())


def run_peer(case, endpoint, name):
    with ExitStack() as stack:
        peer = open_peer(stack, case, endpoint, name)
        peer.send(b"hello")
        # A sender that exits may lose even the first message.
        if not list(receive_until_the_end(peer, 1)):
            return 0
        count = 0
        if case.sender == "peers":
            for number in range(COUNT):
                peer.send(payload(number))
        else:
            for frames in receive_until_the_end(peer, COUNT):
                assert frames == [payload(count)]
                count += 1
            wait_for_the_senders_exit()
        return count


def main(index, side, endpoint):
    logging.basicConfig(format="%(message)s")
    case = CASES[int(index)]
    if side == "listener":
        counts = run_listener(case, endpoint)
    else:
        with ThreadPoolExecutor(len(NAMES)) as threads:
            counts = list(threads.map(lambda name: run_peer(case, endpoint, name), NAMES))
    print(json.dumps(counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
