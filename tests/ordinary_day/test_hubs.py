"""A hub beside a ROUTER socket, with several peers, large messages, a slow link and an exit.

With its defaults, a hub delivers as much as the bare sockets, or its warning names an option. With that option, it
delivers as much.
"""

import json
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest
import zmq

from tests.ordinary_day.hub_programs import CASES, COUNT, NAMES
from tests.patterns.peers import PATIENCE_MS, ROOT, endpoint_of, raw_socket
from tests.patterns.table import ANYWHERE, CALM, PATIENCE_S
from tests.patterns.test_slow_links import lay_slow_link
from zmesh.patterns import Hub, PeerMessage

TIMEOUT_S = 180


@pytest.mark.slow
def test_a_hub_or_peer_that_exits_on_a_slow_link_delivers_as_much_or_warns(namespaces):
    near, far = namespaces(2, ipv6=False)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with ExitStack() as stack:
        runs = []
        for index, case in enumerate(CASES):
            lay_slow_link(near, far, f"slow{index}", f"10.96.{index}")
            sides = {}
            for side, machine in (("listener", near), ("peers", far)):
                arguments = [str(index), side, f"tcp://10.96.{index}.1:5550"]
                command = [sys.executable, "-m", "tests.ordinary_day.hub_programs", *arguments]
                sides[side] = stack.enter_context(machine.start(command, cwd=ROOT, **pipes))
                stack.callback(sides[side].kill)
            sender = sides.pop(case.sender)
            runs.append((case, sender, *sides.values()))
        for case, sender, receiver in runs:
            status = sender.wait(TIMEOUT_S)
            log = sender.stderr.read()
            output, errors = receiver.communicate(timeout=TIMEOUT_S)
            assert (status, receiver.returncode) == (0, 0), log + errors
            counts = json.loads(output)
            print(f"{case.name:30}{counts} of {COUNT}: {log[:200]!r}")
            is_complete = counts == [COUNT] * len(NAMES)
            is_sender_bare = case.name.startswith(("ROUTER", "DEALER"))
            if is_sender_bare or case.lingers:
                assert (is_complete, log) == (True, ""), case.name
            else:
                assert is_complete or "options={zmq.LINGER:" in log, case.name


def send_pictures(stack, endpoint):
    """Send more than a hub keeps by default from one DEALER, and a few pictures from another."""
    picture = bytes(1920 * 1080 * 3)
    counts = {b"camera": 48, b"door": 3}
    for name, count in counts.items():
        dealer = stack.enter_context(stack.enter_context(zmq.Context()).socket(zmq.DEALER))
        dealer.linger = PATIENCE_MS
        dealer.routing_id = name
        dealer.connect(endpoint)
        for _ in range(count):
            dealer.send(picture, copy=False)
    return sum(counts.values())


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {zmq.RCVHWM: 0}], ids=["default", "unlimited"])
def test_a_hub_that_is_slower_than_its_cameras_delivers_as_much_or_warns(options, caplog):
    with ExitStack() as stack:
        router = stack.enter_context(raw_socket(zmq.ROUTER, bind=ANYWHERE))
        total = send_pictures(stack, endpoint_of(router))
        expected = Counter(router.recv_multipart()[0].decode() for _ in range(total))

    with Hub(ANYWHERE, bare_heartbeats=False, pulse=CALM, options=options) as hub, ExitStack() as stack:
        send_pictures(stack, hub.endpoint())
        # The hub reads nothing until the cameras have sent everything.
        stack.close()
        delivered = Counter()
        while delivered.total() + hub.dropped() < total:
            event = hub.receive(PATIENCE_S)
            assert event is not None
            if isinstance(event, PeerMessage):
                delivered[event.name] += 1
    print(expected, delivered)
    assert delivered["door"] == expected["door"]
    if options:
        assert (delivered, caplog.messages) == (expected, [])
    else:
        assert delivered == expected or "options={zmq.RCVHWM: 0}" in caplog.text
