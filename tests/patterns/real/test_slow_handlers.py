"""A blocking handler outlasts the heartbeat timeout, in real time."""

import threading
import time

import pytest
import zmq

from zmesh.patterns import FreelanceClient, FreelanceServer, Pulse


@pytest.mark.parametrize("endpoint", ["tcp://127.0.0.1:*", "inproc://server"])
def test_a_slow_freelance_handler_runs_once_and_is_answered(endpoint):
    runs = []

    def handle(frames):
        runs.append(frames)
        time.sleep(0.6)
        return b"done"

    with zmq.Context() as context, FreelanceServer(endpoint, context=context) as server:
        serving = threading.Thread(target=server.serve, args=[handle])
        serving.start()
        try:
            with FreelanceClient(
                server.endpoint(), timeout_s=20.0, tries=1, pulse=Pulse(0.05, 0.2), context=context
            ) as client:
                assert [client.request(body) for body in (b"1", b"2")] == [[b"done"]] * 2
        finally:
            server.stop()
            serving.join()
    assert runs == [[b"1"], [b"2"]]
