"""Requests that are made in one tick of the loop share record groups, and each still is what it would be alone."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from zmesh import AgentMessage, Capability, Choice, MessagePriority

AGENTS = (1, 2, 3)


async def asker_of(mesh: SimulatedMesh, handler: Any, *, is_local: bool = False) -> zmesh.Agent:
    """An agent beside three with this handler, or on another node."""
    a, b = await mesh.pair()
    for agent_id in AGENTS:
        await a.register_agent(agent_id, ["work"], handler)
    await b.registry.wait_for_agent(AGENTS[-1], 5)
    return await (a if is_local else b).register_agent()


def number_of(message: AgentMessage) -> int:
    return int(message.message_id.rpartition(":")[2], 16)


@pytest.mark.parametrize("options", [{}, {"priority": MessagePriority.HIGH}, {"idempotent": True, "idle_timeout_s": 5}])
@simulated
async def test_a_burst_is_shared_evenly_and_travels_in_one_record_group_for_each_agent(
    mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    got: list[AgentMessage] = []

    async def work(message: AgentMessage) -> bytes:
        got.append(message)
        await asyncio.sleep(1)
        return message.payload

    asker, payloads = await asker_of(mesh, work), [b"%d" % number for number in range(31)]
    to = Capability("work", Choice.LEAST_OUTSTANDING)
    answers = await asyncio.gather(*(asker.request(to, payload, **options) for payload in payloads))
    assert [answer.payload for answer in answers] == payloads
    behind_the_first = [message.to_agent for message in sorted(got, key=number_of)[1:]]
    assert behind_the_first == [agent_id for agent_id in Counter(behind_the_first) for _ in range(10)]


@pytest.mark.parametrize("is_local", [False, True])
@simulated
async def test_each_agent_gets_requests_and_messages_in_their_order(mesh: SimulatedMesh, is_local: bool) -> None:
    got: dict[int | None, list[int]] = {agent_id: [] for agent_id in AGENTS}
    asker = await asker_of(mesh, lambda one: got[one.to_agent].append(int(one.payload)), is_local=is_local)

    async def make(number: int) -> None:
        to, payload = AGENTS[number % 3], b"%d" % number + b" " * (20_000 if number % 23 == 22 else 0)
        if number % 17 == 16:
            await asker.send(to, payload)
        else:
            await asker.request(to, payload, timeout_s=5 if number % 4 else 50)

    await asyncio.gather(*map(make, range(60)))
    assert list(got.values()) == [list(range(first, 60, 3)) for first in range(3)]


@simulated
async def test_a_request_that_is_given_up_before_it_has_left_cancels_its_own_handler(mesh: SimulatedMesh) -> None:
    finished = []

    async def work(message: AgentMessage) -> None:
        await asyncio.sleep(1)
        finished.append(int(message.payload))

    asker = await asker_of(mesh, work)
    asking = [asker.request(AGENTS[number % 3], b"%d" % number) for number in range(7)]
    tasks = [asyncio.create_task(request) for request in asking[:6]]

    async def give_up() -> None:
        asking[6].send(None)
        asking[6].throw(asyncio.CancelledError())

    await asyncio.gather(*tasks, give_up(), return_exceptions=True)
    await asyncio.sleep(1)
    assert sorted(finished) == list(range(6))


@simulated
async def test_streams_that_open_together_have_each_their_own_credit(mesh: SimulatedMesh) -> None:
    made = Counter[bytes]()

    async def count(message: AgentMessage) -> AsyncIterator[bytes]:
        while True:
            yield message.payload
            made[message.payload] += 1

    asker, aheads = await asker_of(mesh, count), range(10, 80, 10)
    streams = [asker.stream(AGENTS[ahead % 3], b"%d" % ahead, ahead=ahead) for ahead in aheads]
    assert await asyncio.gather(*map(anext, streams)) == [b"%d" % ahead for ahead in aheads]
    await asyncio.sleep(1)
    assert made == {b"%d" % ahead: ahead for ahead in aheads}


@simulated
async def test_a_wrong_option_is_refused_although_an_equal_one_was_right(mesh: SimulatedMesh) -> None:
    asker: Any = await asker_of(mesh, lambda _message: None)
    for name, right, wrong in [
        ("priority", MessagePriority.HIGH, 2),
        ("idempotent", True, 1),
        ("idle_timeout_s", 1, True),
        ("idle_timeout_s", 1, [1]),
    ]:
        await asker.request(1, **{name: right})
        with pytest.raises(zmesh.UsageError, match=name):
            await asker.request(1, **{name: wrong})
    with pytest.raises(TypeError, match="unexpected keyword argument 'kind'"):
        await asker.request(1, kind=1)
