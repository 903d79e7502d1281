"""A process in a group is told exactly how many messages it missed.

Slow agents are in messaging/groups/simulated/test_group_waits.py.
"""

from __future__ import annotations

import asyncio
import json
import signal
from pathlib import Path

import pytest

import zmesh
from tests.messaging.groups.real.test_subscriptions import groups_at
from tests.support.processes import child, number_payload
from tests.support.real_meshes import PATIENCE_S, USUAL_WAITS, Ear, Mesh, in_loop, until

KIB = 1024
# These messages of 50 KiB exceed the 128 MiB in flight and the 128 MiB that the publisher keeps, taken together.
BACKLOG = 8000


@in_loop
async def test_another_process_hears_a_group_in_order_and_misses_nothing(home: Path) -> None:
    file = home / "heard"
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        publisher = await a.register_agent(7)
        async with child(home, "b", a, file, "missing_child.py"):
            for payload in (*map(number_payload, range(1000)), b"end0"):
                await publisher.publish("log", payload)
            await until(lambda: file.exists() and file.read_text().endswith("}"), "it has heard the end")
    assert json.loads(file.read_text()) == {"heard": list(range(1000)), "missed": [], "counted": 0, "end": 0}


@pytest.mark.slow
@in_loop
async def test_a_process_that_is_stopped_counts_what_it_missed_when_it_continues(home: Path) -> None:
    file = home / "heard"
    async with Mesh(home) as mesh:
        a = await mesh.node("a", timings=USUAL_WAITS)
        publisher = await a.register_agent(7)
        async with child(home, "b", a, file, "missing_child.py") as stopped:
            await until(lambda: groups_at(a).publisher.topic("log").machine.is_subscribed("b"), "it hears the group")
            for number in range(10):
                last = await publisher.publish("log", number_payload(number))
            await last.delivered(PATIENCE_S)
            stopped.signal(signal.SIGSTOP)
            for number in range(10, BACKLOG):
                await publisher.publish("log", number_payload(number, 50 * KIB))  # waits until it has lost its say
                await asyncio.sleep(0)
            assert a.statistics().lost_lagging_subscriber == 1
            stopped.signal(signal.SIGCONT)
            ends = 0
            while not (file.exists() and file.read_text().endswith("}")):
                await publisher.publish("log", b"end%d" % ends)
                ends += 1
                await asyncio.sleep(0.1)
            told = json.loads(file.read_text())
        count = sum(count for _, _, _, count in told["missed"])
        assert count == told["counted"] == BACKLOG + told["end"] - len(told["heard"]) > 0, "ends may be missed too"
        assert told["heard"] == sorted(set(told["heard"]))
        (place, group, node, _), *_ = told["missed"]
        assert (group, node) == ("log", "a")
        assert told["heard"][place - 1] + 1 == place, "it is told where the hole is"


@in_loop
async def test_what_is_called_may_raise_and_must_be_a_function(home: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        agent = await a.register_agent(1, handler=Ear())

        async def coroutine(missed: zmesh.MissedMessages) -> None:
            """Nobody would await it."""

        for wrong in (coroutine, 5):
            with pytest.raises(zmesh.UsageError, match="function that takes one MissedMessages"):
                agent.on_missed(wrong)
        agent.on_missed(lambda missed: None)
        agent.on_missed(None)
        await agent.close()
        with pytest.raises(zmesh.UnknownAgent):
            agent.on_missed(None)
