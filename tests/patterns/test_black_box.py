"""Black Box between plain sockets: topics stay in order, and an absent worker does not delay the others."""

from __future__ import annotations

import threading

import pytest
import zmq

from tests.patterns.peers import endpoint_of, raw_socket
from zmesh.errors import ConfigurationError
from zmesh.patterns import BlackBoxReader
from zmesh.patterns.black_box import FEED, BlackBoxMachine, worker_socket
from zmesh.patterns.machine.protocol import SendMessage

FOR_0, FOR_1 = b"snail", b"fish"  # by their CRC-32


def test_all_messages_of_a_topic_go_to_one_worker() -> None:
    machine = BlackBoxMachine(2)
    for _ in range(2):
        assert machine.receive(0.0, FEED, [FOR_0, b"a"]) == [SendMessage("worker 0", [FOR_0, b"a"])]
        assert machine.receive(0.0, FEED, [FOR_1]) == [SendMessage("worker 1", [FOR_1])]
    assert machine.receive(0.0, FEED, []) == []


def test_at_least_one_worker_is_needed() -> None:
    with pytest.raises(ConfigurationError, match="at least one"):
        BlackBoxMachine(0)


def test_workers_get_their_topics_in_order_while_one_is_absent() -> None:
    with (
        raw_socket(zmq.XPUB, bind="tcp://127.0.0.1:*") as publisher,
        BlackBoxReader(endpoint_of(publisher), ["tcp://127.0.0.1:*"] * 2, waiting=100) as reader,
        raw_socket(zmq.PULL, connect=reader.endpoint(worker_socket(1))) as worker,
    ):
        thread = threading.Thread(target=reader.run)
        thread.start()
        try:
            assert publisher.recv() == b"\1"
            probes = 0
            while not worker.poll(10):
                if reader.dropped()["worker 1"] == probes:  # one at a time, so that they cannot fill the queue
                    publisher.send_multipart([FOR_1, b"until it is connected"])
                    probes += 1
            worker.recv_multipart()
            for number in range(1000):
                publisher.send_multipart([FOR_0, b"nobody is there"])
                publisher.send_multipart([FOR_1, b"%d" % number])
                assert worker.recv_multipart() == [FOR_1, b"%d" % number]
        finally:
            reader.stop()
            thread.join()
        assert reader.dropped() == {"worker 0": 1000, "worker 1": probes - 1}
