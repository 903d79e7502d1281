"""A streamed reply that has lost a part fails at its client, wherever the part was lost."""

from __future__ import annotations

import asyncio
import random

import pytest
import zmq

from tests.patterns.peers import on_event_loop, raw_socket
from tests.patterns.test_backlogs import flood
from tests.support.real_meshes import until
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.patterns import (
    AsyncMajordomoBroker,
    AsyncMajordomoClient,
    AsyncMajordomoWorker,
    HandlerFailed,
    MajordomoBroker,
)
from zmesh.patterns.lazy_pirate import SERVER
from zmesh.patterns.machine.protocol import DeliverItem, ReportError
from zmesh.patterns.majordomo import MajordomoBrokerMachine, MajordomoClientMachine, MajordomoCodec
from zmesh.patterns.paranoid_pirate import QUEUE, WORKERS, WorkerMachine
from zmesh.patterns.transfer import CHUNK, END, TransferClientMachine, TransferHeader

COUNTING = b"zmesh1:#client"
RELEASED = b"zmesh1:client"
FOREIGN = b"client"
WHOLE = [b"0", b"1", b"2", b"end"]


class Chain:
    """A worker, a broker and a client without sockets."""

    def __init__(self, address: bytes) -> None:
        self.address = address
        self.client = MajordomoClientMachine(2, timeout_s=1.0, tries=2)
        self.broker = MajordomoBrokerMachine()
        self.worker = WorkerMachine(MajordomoCodec(2), random.Random(1), service=b"s")
        (ready,) = self.worker.start(0.0)
        self.broker.receive(0.0, WORKERS, [b"W", *ready.frames])

    def stream(self, lost: bytes = b"", where: str = "") -> list[bytes | str]:
        """Return the parts that the client gets, and the type of its error. The part ``lost`` does not get there."""
        (request,) = self.client.ask(0.0, b"s", [b"x"])
        (assigned,) = self.broker.receive(0.0, WORKERS, [self.address, *request.frames])
        self.worker.receive(0.0, QUEUE, assigned.frames[1:])
        outcomes = []
        for part in WHOLE:
            send = self.worker.reply if part == b"end" else self.worker.send_part
            for sent in send(0.0, [part]):
                outcomes += self._carry(sent.frames, where if part == lost else "")
        parts = [b"+".join(each.item) for each in outcomes if type(each) is DeliverItem and each.item]
        return parts + [each.error.error_type for each in outcomes if type(each) is ReportError]

    def _carry(self, frames, where: str) -> list:
        if where == "worker's buffer":
            return self.worker.unsent(0.0, QUEUE, frames)
        if where == "broker's frame limit":
            self.broker.dropped_oversized(WORKERS, b"W")
            return []
        outcomes = []
        for answer in self.broker.receive(0.0, WORKERS, [b"W", *frames]):
            if where == "broker's buffer":
                self.broker.unsent(0.0, WORKERS, answer.frames)
            elif where == "client's frame limit":
                self.client.dropped_oversized(SERVER, b"")
            elif where != "connection":
                outcomes += self.client.receive(0.0, SERVER, answer.frames[1:])
        return outcomes


@pytest.mark.parametrize("lost", [0, 1, 2])
@pytest.mark.parametrize("address", [COUNTING, RELEASED])
@pytest.mark.parametrize(
    "where", ["worker's buffer", "broker's buffer", "broker's frame limit", "client's frame limit"]
)
def test_an_error_replaces_the_parts_after_a_dropped_one(where, address, lost):
    chain = Chain(address)
    for _ in range(2):
        assert chain.stream(WHOLE[lost], where) == [*WHOLE[:lost], "PartsLost"]
        assert chain.stream() == WHOLE


@pytest.mark.parametrize("where", ["worker's buffer", "broker's buffer", "broker's frame limit"])
def test_a_client_that_understands_no_errors_gets_no_last_part(where):
    assert Chain(FOREIGN).stream(b"1", where) == [b"0"]


@pytest.mark.parametrize("lost", WHOLE[:3])
def test_the_client_notices_a_part_that_nobody_has_seen_disappear(lost):
    chain = Chain(COUNTING)
    assert chain.stream(lost, "connection") == [*(part for part in WHOLE[:3] if part != lost), "PartsLost"]
    assert chain.stream() == WHOLE


@pytest.mark.parametrize(("address", "count"), [(COUNTING, [b"\xffzmesh-parts\xff1"]), (RELEASED, []), (FOREIGN, [])])
def test_only_a_client_that_asks_gets_the_number_of_parts(address, count):
    worker = Chain(address).worker
    worker.receive(0.0, QUEUE, [b"MDPW02", b"\x02", address, b"", b"x"])
    worker.send_part(0.0, [b"part"])
    (last,) = worker.reply(0.0, [b"end"])
    assert last.frames == [b"MDPW02", b"\x04", address, b"", *count, b"end"]


def test_a_retry_is_not_blamed_for_the_oversized_reply_to_an_earlier_attempt():
    client = MajordomoClientMachine(2, timeout_s=1.0, tries=2)
    client.ask(0.0, b"s", [b"x"])
    client.dropped_oversized(SERVER, b"")
    client.handle_timeout(1.0)
    assert client.receive(1.0, SERVER, [b"MDPC02", b"\x03", b"s", b"end"])[0] == DeliverItem([b"end"])


def test_another_worker_is_not_blamed_for_the_oversized_reply_of_a_lost_one():
    chain = Chain(RELEASED)
    chain.broker.receive(0.0, WORKERS, [b"V", b"MDPW02", b"\x01", b"s"])
    chain.broker.receive(0.0, WORKERS, [RELEASED, b"MDPC02", b"\x01", b"s", b"x"])
    chain.broker.dropped_oversized(WORKERS, b"W")
    chain.broker.receive(0.0, WORKERS, [b"W", b"MDPW02", b"\x06"])
    (answer,) = chain.broker.receive(0.0, WORKERS, [b"V", b"MDPW02", b"\x04", RELEASED, b"", b"end"])
    assert answer.frames[-1] == b"end"


@pytest.mark.parametrize("limited", ["broker", "client"])
@on_event_loop
async def test_a_part_beyond_a_frame_limit_fails_the_request(limited):
    limits = {"broker": {}, "client": {}} | {limited: {"max_frame_bytes": 1000}}

    def handle(frames):
        worker.send_part(bytes(int(frames[0])))
        return b"end"

    async with (
        AsyncMajordomoBroker("tcp://127.0.0.1:*", **limits["broker"]) as broker,
        AsyncMajordomoWorker(broker.endpoint(), "s", version=2) as worker,
        AsyncMajordomoClient(broker.endpoint(), version=2, timeout_s=60.0, **limits["client"]) as client,
    ):
        serving = asyncio.create_task(worker.serve(handle))
        with pytest.raises(HandlerFailed, match=f"exceeded the {limited}'s max_frame_bytes"):
            await client.request("s", b"2000")
        assert await client.request("s", b"1") == [b"\0", b"end"]
        await cancel_and_wait([serving])


@on_event_loop
async def test_a_real_client_asks_for_the_number_of_parts_and_checks_it():
    with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as broker:
        async with AsyncMajordomoClient(broker.last_endpoint.decode(), version=2, timeout_s=60.0) as client:
            asking = asyncio.create_task(client.request("s", b"x"))
            await until(lambda: broker.poll(0), "the request has arrived")
            address = broker.recv_multipart()[0]
            assert address.startswith(b"zmesh1:#")
            broker.send_multipart([address, b"MDPC02", b"\x03", b"s", b"\xffzmesh-parts\xff1", b"end"])
            with pytest.raises(HandlerFailed, match="PartsLost"):
                await asking


@pytest.mark.parametrize("first_part_bytes", [10, 17 * 2**20], ids=["small", "oversized"])
def test_a_part_that_a_blocking_broker_drops_between_two_calls_fails_the_reply(first_part_bytes):
    with (
        zmq.Context() as context,
        MajordomoBroker("inproc://broker", context=context) as broker,
        raw_socket(zmq.DEALER, connect="inproc://broker", context=context) as worker,
        raw_socket(zmq.DEALER, context=context) as client,
    ):
        client.set(zmq.ROUTING_ID, RELEASED)
        client.connect("inproc://broker")
        worker.send_multipart([b"MDPW02", b"\x01", b"s"])
        client.send_multipart([b"MDPC02", b"\x01", b"s", b"x"])
        while not worker.poll(0):
            broker.run(0)
        worker.send_multipart([b"MDPW02", b"\x03", RELEASED, b"", bytes(first_part_bytes)])
        flood(worker, [b"MDPC02", b"\x01", b"other"], megabytes=40)
        worker.send_multipart([b"MDPW02", b"\x04", RELEASED, b"", b"end"])
        while not client.poll(0):
            broker.run(0)
        assert b"PartsLost" in client.recv_multipart()


def test_a_transfer_that_has_lost_a_chunk_resumes_instead_of_ending():
    client = TransferClientMachine()
    client.fetch(0.0, b"file", 0)
    assert client.receive(0.0, SERVER, [TransferHeader(CHUNK, 1, 1).encode(), b"second"]) == []
    assert client.receive(0.0, SERVER, [TransferHeader(END, 1, 2).encode()]) == []
    assert client.next_number == 0
    assert client.handle_timeout(10.0)
