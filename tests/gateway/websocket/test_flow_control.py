"""What is kept for a client, over connections that break anywhere."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import MutableMapping
from typing import Any

import pytest

from tests.support.real_meshes import in_loop
from zmesh import UsageError
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.gateway.websocket.flow_control import (
    BATCH_BYTES,
    BUFFER_BYTES,
    ClientGone,
    ResumeBuffer,
    StreamWindow,
)
from zmesh.gateway.websocket.messages import CODECS, JSON_PROTOCOL


def new_buffer():
    return ResumeBuffer(CODECS[JSON_PROTOCOL], Tasks(IncidentLog(print)))


class Reader:
    """A client that counts what it gets. Its connections break at random, before or after a message has arrived."""

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance
        self.came: list[int] = []
        self.is_connected = False
        self.sent = 0

    def next_number(self) -> str:
        """What the next op says."""
        self.sent += 1
        return str(self.sent - 1)

    async def connect(self, buffer: ResumeBuffer) -> None:
        """Resume over a new connection."""
        connection = object()
        self._connection, self.is_connected = connection, True

        async def send(message: MutableMapping[str, Any]) -> None:
            for _ in range(self._chance.randrange(3)):
                await asyncio.sleep(0)  # the connection is slow: meanwhile another one may have taken its place
            has_arrived = self._connection is connection and self._chance.random() < 0.9
            if has_arrived:
                self.came += map(json.loads, message["text"].split("\n"))
            if not has_arrived or self._chance.random() < 0.1:
                if self._connection is connection:
                    self.is_connected = False
                raise ConnectionResetError

        buffer.resume(len(self.came))
        buffer.add(self.next_number())
        await asyncio.sleep(0)  # the gateway says welcome first
        buffer.connect(send)


@pytest.mark.parametrize("seed", range(30))
@in_loop
async def test_each_op_arrives_once_and_in_order(seed: int) -> None:
    chance = random.Random(seed)
    buffer, reader = new_buffer(), Reader(chance)
    while len(reader.came) < 300:
        for _ in range(chance.randrange(4)):
            buffer.add(reader.next_number())
        if not reader.is_connected or chance.random() < 0.05:
            await reader.connect(buffer)
        elif chance.random() < 0.2:
            buffer.acknowledge(len(reader.came))
        await asyncio.sleep(0)
    assert reader.came == list(range(len(reader.came)))
    with pytest.raises(UsageError, match="cannot acknowledge"):
        buffer.acknowledge(reader.sent + 1)


@in_loop
async def test_the_writer_of_a_stream_waits_for_its_reader() -> None:
    window = StreamWindow(2)
    await window.add(10)
    await window.add(10)
    third = asyncio.ensure_future(window.add(2_000_000))
    await asyncio.sleep(0)
    assert not third.done()
    window.taken(1)
    await asyncio.sleep(0)
    assert not third.done()  # an item of 2 MB goes alone
    window.taken(2)
    await third
    with pytest.raises(UsageError, match="cannot acknowledge 4 stream items"):
        window.taken(4)


@pytest.mark.parametrize("has_gone", [False, True])
@in_loop
async def test_a_sender_waits_at_a_full_buffer_until_the_client_acknowledges_or_has_gone(has_gone):
    buffer, sent = new_buffer(), asyncio.Queue()
    buffer.connect(sent.put)
    buffer.add("x" * BUFFER_BYTES)
    waiting = asyncio.ensure_future(buffer.wait_for_room())
    await sent.get()
    await asyncio.sleep(0)
    assert not waiting.done()
    buffer.close() if has_gone else buffer.acknowledge(1)
    await asyncio.sleep(0)
    assert isinstance(waiting.exception(), ClientGone) is has_gone


@in_loop
async def test_ops_are_sent_in_messages_of_a_limited_size_and_uncounted_ones_not_again():
    buffer, sent = new_buffer(), asyncio.Queue()
    buffer.add_uncounted("for the connection before")
    for _ in range(3):
        buffer.add("x" * (BATCH_BYTES // 2))
    buffer.resume(0)
    buffer.connect(sent.put)
    await asyncio.sleep(0)
    assert [len(sent.get_nowait()["text"].split("\n")) for _ in range(sent.qsize())] == [2, 1]
