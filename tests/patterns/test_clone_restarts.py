"""A Clone client must reload the map of a restarted server, even if it reconnects before that server is active."""

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, free_endpoint_of_four, raw_socket
from zmesh.patterns import CloneServer, Pulse
from zmesh.patterns.clone.messages import IDENTITY_BYTES, PRIVATE

TOPIC = PRIVATE + bytes(IDENTITY_BYTES)


def test_a_server_confirms_earlier_subscriptions_when_it_becomes_active():
    primary = free_endpoint_of_four()
    backup = free_endpoint_of_four()
    host, _, port = primary.rpartition(":")
    pulse = Pulse(0.01, 30.0)
    with (
        CloneServer(primary, peer=backup, is_primary=True, pulse=pulse) as first,
        raw_socket(zmq.SUB, connect=f"{host}:{int(port) + 1}") as subscriber,
    ):
        subscriber.subscribe(TOPIC)
        # Without its peer, the primary is not active yet when the subscription arrives.
        for _ in range(5):
            first.run(0.01)
            assert not subscriber.poll(0)
        with CloneServer(backup, peer=primary, pulse=pulse) as second:
            for _ in range(PATIENCE_MS // 20):
                first.run(0.01)
                second.run(0.01)
                if subscriber.poll(0):
                    assert subscriber.recv_multipart()[0] == TOPIC
                    return
    pytest.fail("the subscription was never confirmed")
