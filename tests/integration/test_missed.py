"""Who is too slow for a group is told how many messages it missed, exactly; and its publisher says who lags."""

from __future__ import annotations

import asyncio
import json
import signal
from pathlib import Path

import pytest

import zmesh
from tests.integration.meshes import PATIENCE_S, Mesh, agents, be_patient, in_loop, until
from tests.integration.processes import child, number_payload
from tests.integration.test_groups import Ear
from tests.integration.test_subscriptions import groups_at
from zmesh.messaging.groups.subscriptions import LocalMembers, topic_of
from zmesh.testing import inspect_node

KIB = 1024


async def miss_some(
    home: Path, monkeypatch: pytest.MonkeyPatch, group: str | None
) -> tuple[list[int], list[zmesh.MissedMessages], int, list[zmesh.Incident]]:
    """What agent 9 heard of 400 messages while its handler stood still, what it was told, and what its node counted."""
    be_patient(monkeypatch)
    monkeypatch.setattr("zmesh.core.broadcast.LAG_LIMIT_S", 0.3)
    go_on = asyncio.Event()
    heard: list[int] = []
    missed: list[zmesh.MissedMessages] = []

    async def slow(message: zmesh.AgentMessage) -> None:
        await go_on.wait()
        heard.append(int.from_bytes(message.payload[:8], "big"))

    async with Mesh(home) as mesh:
        a, b = await mesh.pair(window_bytes=64 * KIB, handler_concurrency=1)
        seven, nine = await agents(a, b, b_handler=slow)
        nine.on_missed(missed.append)
        if group is not None:
            await nine.join_group(group)
        for number in range(400):
            payload = number_payload(number, 2 * KIB)
            await (seven.broadcast(payload) if group is None else seven.publish(group, payload))
        feed = groups_at(b).subscriptions.feed("a", topic_of(group))
        await until(lambda: feed.subscriber.known_end > 400, "all has been published, and b knows")
        go_on.set()
        await until(lambda: len(heard) + b.statistics().lost_topic_gap >= 400, "all are accounted for")
        return heard, missed, b.statistics().lost_topic_gap, list(inspect_node(a).incidents)


@pytest.mark.parametrize("group", ["log"])  # of broadcasts, publishers hold the last 4 MiB for whoever comes back
@in_loop
async def test_a_slow_agent_is_told_exactly_what_it_missed(
    home: Path, monkeypatch: pytest.MonkeyPatch, group: str | None
) -> None:
    heard, missed, counted, incidents = await miss_some(home, monkeypatch, group)
    assert sum(m.count for m in missed) == counted > 0
    assert len(heard) + sum(m.count for m in missed) == 400
    assert heard == sorted(set(heard))
    absent = sorted(set(range(400)) - set(heard))
    first = int(missed[0].first_message_id.rpartition(":")[2], 16)
    assert absent[0] == first - 1, "records are numbered from 1"
    assert {(m.node_id, m.group) for m in missed} == {("a", group)}
    assert [i.source for i in incidents if i.kind == "lagging_subscriber"] == ["b"]


@in_loop
async def test_without_the_callback_only_the_counter_knows(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalMembers, "report_missed", lambda *arguments: None)
    _, missed, counted, _ = await miss_some(home, monkeypatch, "log")
    assert counted > 0
    assert missed == []


@in_loop
async def test_a_process_that_is_stopped_counts_what_it_missed_when_it_goes_on(home: Path) -> None:
    file = home / "heard"
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        publisher = await a.register_agent(7)
        async with child(home, "b", a, file, "missing_child.py") as stopped:
            await until(lambda: groups_at(a).publisher.topic("log").machine.is_subscribed("b"), "it hears the group")
            for number in range(10):
                last = await publisher.publish("log", number_payload(number))
            await last.delivered(PATIENCE_S)
            stopped.signal(signal.SIGSTOP)
            for number in range(10, 4000):
                await publisher.publish("log", number_payload(number, 10 * KIB))  # waits until it has lost its say
                await asyncio.sleep(0)  # a frame for each, so that they are more than ZeroMQ's queue takes
            assert a.statistics().lost_lagging_subscriber == 1
            stopped.signal(signal.SIGCONT)
            ends = 0
            while not (file.exists() and file.read_text().endswith("}")):
                await publisher.publish("log", b"end%d" % ends)
                ends += 1
                await asyncio.sleep(0.1)
            told = json.loads(file.read_text())
        count = sum(count for _, _, _, count in told["missed"])
        assert count == told["counted"] == 4000 + told["end"] - len(told["heard"]) > 0, "ends may be missed too"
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
            with pytest.raises(zmesh.UsageError, match="a plain function of one MissedMessages"):
                agent.on_missed(wrong)
        agent.on_missed(lambda missed: None)
        agent.on_missed(None)
        await agent.close()
        with pytest.raises(zmesh.UnknownAgent):
            agent.on_missed(None)
