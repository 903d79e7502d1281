"""A streamed reply arrives whole, although it exceeds ZeroMQ's queues."""

import pytest
import zmq

from tests.patterns.peers import raw_socket
from zmesh.patterns import MajordomoBroker, MajordomoWorker
from zmesh.patterns.machine.connections.backlog import held_bytes
from zmesh.patterns.machine.connections.send_buffer import SendBuffer
from zmesh.patterns.machine.loss_reporter import LossReporter

# Over inproc, the two queues hold 2,000 messages together, and the kernel buffers none.
PARTS = [b"%d" % number for number in range(2500)]
ENDPOINT = "inproc://broker"


@pytest.fixture
def context():
    with zmq.Context() as context:
        yield context


def test_a_worker_keeps_the_parts_that_its_broker_has_not_read(context):
    def handle(frames):
        for part in PARTS:
            worker.send_part(part)
        worker.stop()
        return b"end"

    with (
        raw_socket(zmq.ROUTER, bind=ENDPOINT, context=context) as broker,
        MajordomoWorker(ENDPOINT, "s", version=2, context=context) as worker,
    ):
        broker.send_multipart([broker.recv_multipart()[0], b"MDPW02", b"\x02", b"client", b"", b"x"])
        worker.serve(handle)
        bodies = iter(lambda: broker.recv_multipart()[-1], b"end")
        assert [body for body in bodies if body.isdigit()] == PARTS


def test_a_broker_keeps_the_parts_that_its_client_has_not_read(context):
    with (
        MajordomoBroker(ENDPOINT, context=context) as broker,
        raw_socket(zmq.DEALER, connect=ENDPOINT, context=context) as worker,
        raw_socket(zmq.DEALER, connect=ENDPOINT, context=context) as client,
    ):
        worker.send_multipart([b"MDPW02", b"\x01", b"s"])
        client.send_multipart([b"MDPC02", b"\x01", b"s", b"x"])
        while not worker.poll(0):
            broker.run(0)
        address = worker.recv_multipart()[2]
        for part in PARTS:
            worker.send_multipart([b"MDPW02", b"\x03", address, b"", part])
        worker.send_multipart([b"MDPW02", b"\x04", address, b"", b"end"])
        while not broker.statistics().replies:
            broker.run(0)
        assert list(iter(lambda: client.recv_multipart()[-1], b"end")) == PARTS


def test_a_full_buffer_counts_what_it_drops_and_recovers(context):
    with raw_socket(zmq.DEALER, bind=ENDPOINT, context=context) as sender:
        losses = LossReporter()
        buffer = SendBuffer(
            lambda frames: sender.send_multipart(frames, zmq.NOBLOCK), held_bytes([b"1"]), losses, is_router=False
        )
        buffer.send([b"1"])
        with pytest.raises(zmq.Again):
            buffer.send([b"2"])
        assert losses.total == 1
        with raw_socket(zmq.DEALER, connect=ENDPOINT, context=context) as receiver:
            buffer.flush_for(20.0)
            assert receiver.recv() == b"1"
        assert buffer.add([b"3"])
        buffer.discard()
        assert losses.total == 2


def test_a_client_that_fills_the_buffer_leaves_the_others_their_share():
    room = []

    def send(frames):
        if frames[0] not in room:
            raise zmq.Again
        room.remove(frames[0])

    buffer = SendBuffer(send, 6 * held_bytes([b"A", b"x"]), LossReporter(), is_router=True)
    assert [sum(buffer.add([peer, b"x"]) for _ in range(10)) for peer in (b"A", b"B", b"C")] == [6, 3, 2]
    room.append(b"C")
    buffer.flush()
    assert [buffer.add([b"C", b"x"]) for _ in range(2)] == [True, False]
