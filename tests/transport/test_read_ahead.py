"""An overloaded ROUTER prefers urgent senders, and keeps each sender's order."""

import asyncio
from collections import Counter

import pytest
import zmq

from tests.support.real_meshes import in_loop
from tests.transport.ends import MIB, ends, time_reading, until
from zmesh.transport.read_ahead import MANY_SENDERS, READ_AHEAD_BYTES, RouterBacklog
from zmesh.transport.zeromq import READ_S


async def read_ahead_of(end):
    """Take over the reading of an end's ROUTER."""
    end.loop.remove_reader(end.bound.data.getsockopt(zmq.FD))
    await asyncio.sleep(0)
    return RouterBacklog(end.bound.data)


def count_parts(read_ahead):
    read_ahead.fill()
    return sum(map(len, read_ahead.parts.values()))


@pytest.mark.parametrize(
    ("urgent", "shares"), [("", [2, 2, 2, 2]), ("d", [2, 1, 1, 4]), ("cd", [2, 2, 2, 2]), ("x", [2, 2, 2, 2])]
)
@in_loop
async def test_urgent_senders_share_every_second_turn(tmp_path, urgent, shares):
    async with ends(tmp_path, "leader", *"abcd", way="tcp") as (leader, *others):
        read_ahead = await read_ahead_of(leader)
        for number, (name, other) in enumerate(zip("abcd", others, strict=True), 1):
            dealer, _ = await other.dealer_to(leader)
            for _ in range(8):
                dealer.send((name.encode(),))
            await until(lambda count=8 * number: count_parts(read_ahead) == count, "the frames have come")
        turns = Counter()
        for _ in range(8):
            read_ahead.select(urgent)
            turns[read_ahead.recv(0, False).bytes.decode()] += 1
        assert [turns[name] for name in "abcd"] == shares


@in_loop
async def test_a_flood_stays_in_the_socket(tmp_path):
    async with ends(tmp_path, "leader", "a", way="tcp") as (leader, other):
        read_ahead = await read_ahead_of(leader)
        dealer, _ = await other.dealer_to(leader)
        limit = READ_AHEAD_BYTES // MIB
        for _ in range(limit + 1):
            dealer.send((bytes(MIB),))
        await until(lambda: count_parts(read_ahead) == limit and leader.bound.data.poll(0), "one more has come")
        assert count_parts(read_ahead) == limit
        read_ahead.select(())
        read_ahead.recv(0, False)
        assert count_parts(read_ahead) == limit


@in_loop
async def test_a_voter_keeps_its_share_of_an_overloaded_node_among_many_clients(tmp_path, monkeypatch):
    names = ["voter", *(f"client-{number}" for number in range(MANY_SENDERS + 8))]
    async with ends(tmp_path, "leader", *names, way="tcp") as (leader, *others):
        dealers = {name: (await other.dealer_to(leader))[0] for name, other in zip(names, others, strict=True)}
        sent = Counter()
        total = 3000

        def send(name):
            dealers[name].send((b"%d" % sent[name], b"attachment"))
            sent[name] += 1

        class Backlog(list):
            """Each sender replaces a frame as soon as it is handled."""

            def append(self, frame):
                super().append(frame)
                if len(self) < total:
                    send(frame[0])

        frames = leader.received.frames = Backlog()
        leader.received.urgent_senders = ("voter",)
        time_reading(monkeypatch, frames, READ_S)
        for name in names * 10 + ["voter"] * 10 * len(names):
            send(name)
        await until(lambda: len(frames) >= total and len(frames) == sent.total(), "all have come")

        for name in names:
            expected = [(name, b"%d" % number, b"attachment") for number in range(sent[name])]
            assert [frame for frame in frames if frame[0] == name] == expected
        assert sum(name == "voter" for name, _, _ in frames[:total]) > total / 8
