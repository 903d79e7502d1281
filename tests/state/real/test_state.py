"""Shared state over real nodes: every kind, every level, restarts, and nodes that come and go."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pycrdt
import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, POLL_S, Mesh, agents, config, in_loop, node_of, until
from zmesh import ConsistencyLevel

HOUR_S = 3600.0
CAUSAL = ConsistencyLevel.CAUSAL
QUORUM = ConsistencyLevel.QUORUM
STRONG = ConsistencyLevel.STRONG


async def becomes(values: AsyncIterator[Any], wanted: Any) -> None:
    async with asyncio.timeout(PATIENCE_S):
        async for value in values:
            if value == wanted:
                return


async def holds(condition: Callable[[], Awaitable[bool]], what: str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        for _ in range(100_000):
            if await condition():
                return
            await asyncio.sleep(POLL_S)
    raise AssertionError(what)


async def is_nothing(register: zmesh.Register) -> bool:
    return await register.value() is None


async def both_have_two(a: zmesh.AgentNetwork, b: zmesh.AgentNetwork, key: str) -> bool:
    return len(await a.state.siblings(key)) == len(await b.state.siblings(key)) == 2


@in_loop
async def test_each_kind_becomes_the_same_everywhere(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await asyncio.gather(*(node.state.counter("jobs").add(n) for n, node in ((3, a), (-1, b))))
        await becomes(a.state.counter("jobs").watch(), 2)
        await becomes(b.state.counter("jobs").watch(), 2)

        await a.state.flag("ready").enable()
        await becomes(b.state.flag("ready").watch(), True)
        await b.state.flag("ready").disable()
        await becomes(a.state.flag("ready").watch(), False)

        await a.state.register("model").set({"name": "x", "sizes": [1, 2]})
        await becomes(b.state.register("model").watch(), {"name": "x", "sizes": [1, 2]})

        await asyncio.gather(a.state.set("seen").add("one"), b.state.set("seen").add("two"))
        await becomes(a.state.set("seen").watch(), ["one", "two"])
        await a.state.set("seen").discard("one")
        await becomes(b.state.set("seen").watch(), ["two"])
        assert await b.state.set("seen").contains("two")

        await asyncio.gather(a.state.map("who").set("a", 1), b.state.map("who").set("b", 2))
        await becomes(b.state.map("who").watch(), {"a": 1, "b": 2})
        await b.state.map("who").discard("a")
        await becomes(a.state.map("who").watch(), {"b": 2})


@in_loop
async def test_a_value_ends_with_its_ttl(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.state.register("lunch").set("now", ttl_s=HOUR_S)
        await becomes(b.state.register("lunch").watch(), "now")
        await a.state.register("lunch").set("now", ttl_s=0.1)
        lunch = b.state.register("lunch")
        await holds(lambda: is_nothing(lunch), "it is over")


@in_loop
async def test_two_nodes_write_one_document(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        async with a.state.document("notes") as mine, b.state.document("notes") as yours:
            here = mine.get("text", type=pycrdt.Text)
            there = yours.get("text", type=pycrdt.Text)
            for word in range(100):
                here += f"a{word} "
                there += f"b{word} "
            await until(lambda: str(here) == str(there) and len(str(here).split()) == 200, "both have all words")
        shard = node_of(a).state_host.weak.use_of("notes").shard
        assert len(shard.items("notes")) < 100, "updates become one from time to time"


@in_loop
async def test_a_document_gets_changes_after_an_observer_has_failed(
    home: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        async with a.state.document("notes") as mine, a.state.document("notes") as yours:
            here = mine.get("text", type=pycrdt.Text)
            there = yours.get("text", type=pycrdt.Text)
            there.observe(lambda _event: 1 / 0)
            for _ in range(2):
                here += "word "
                await until(lambda here=here: str(there) == str(here), "both have all words")
    assert "an observer of the document 'notes' raised an exception" in caplog.text
    caplog.clear()


@in_loop
async def test_after_a_change_that_is_too_large_nothing_is_said_to_be_shared(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        notes = a.state.document("notes")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), notes:
                pass
        async with notes as doc:
            text = doc["text"] = pycrdt.Text("mine")
            for words in (" and a book" * 100_000, " and a word"):  # the second rests on the first
                with pytest.raises(ExceptionGroup) as raised:
                    text += words
                assert raised.group_contains(zmesh.MessageTooLarge, match="reopen the document")
            with pytest.raises(zmesh.UsageError, match="already has"):
                await notes.__aenter__()
        async with notes as doc:
            text = doc.get("text", type=pycrdt.Text)
            text += " and yours"
        async with a.state.document("notes") as doc:
            assert str(doc.get("text", type=pycrdt.Text)) == "mine and yours"


@in_loop
async def test_concurrent_values_are_kept_or_merged_as_the_policy_says(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        for node in (a, b):
            for key in ("last", "keep.x", "keep.y", "sum.x"):
                await node.state.get(key)  # a write that waited for the first copy could see the other node's write
            node.state.set_policy("keep.", zmesh.Resolution.KEEP_ALL)
            node.state.set_policy("sum.", lambda found: str(sum(int(each.data) for each in found)).encode())
        for key in ("last", "keep.x", "sum.x"):
            first, second = await asyncio.gather(a.state.put(key, b"1"), b.state.put(key, b"2"))
            assert first.vector_clock != second.vector_clock
            await holds(lambda key=key: both_have_two(a, b, key), "both know both")
        last = await a.state.get("last")
        assert last is not None
        assert last == await b.state.get("last")
        with pytest.raises(zmesh.ConcurrentWrites, match="resolve the conflict") as found:
            await a.state.get("keep.x")
        merged = await a.state.put("keep.x", b"both", seen=found.value.states)
        assert (await a.state.get("keep.x")) == merged
        await asyncio.gather(a.state.put("keep.y", b"1"), b.state.put("keep.y", b"2"))
        await holds(lambda: both_have_two(a, b, "keep.y"), "both know both")
        for number in range(62):  # nobody reads them
            await a.state.put("keep.y", b"%d" % number)
        with pytest.raises(zmesh.ConcurrentWrites, match="64 concurrent values"):
            await a.state.put("keep.y", b"one too many")
        with pytest.raises(zmesh.ConcurrentWrites, match="64 concurrent values"):
            await a.state.put("keep.y", b"one too many", seen=())
        total = await b.state.get("sum.x")
        assert total is not None
        assert total.data == b"3"


@in_loop
async def test_the_receiver_of_a_message_sees_what_its_sender_had_seen(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        wrong: list[str] = []

        async def check(message: zmesh.AgentMessage) -> None:
            cause = await b.state.get("cause", consistency=CAUSAL)
            if cause is None or int(cause.data) < int(message.payload):
                wrong.append(f"{message.payload!r} came before its cause: {cause}")

        seven, _ = await agents(a, b, b_handler=check)
        for number in range(100):
            await a.state.put("cause", b"%d" % number, consistency=CAUSAL)
            await (await seven.send(9, b"%d" % number)).handled(PATIENCE_S)
        assert wrong == []


@in_loop
async def test_a_quorum_read_sees_every_quorum_write_before_it(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        nodes = [a, b, await mesh.node("c")]
        for number in range(30):
            written = await nodes[number % 3].state.put(
                "turn", b"%d" % number, consistency=QUORUM, agent_id=number, timeout_s=PATIENCE_S
            )
            read = await nodes[(number + 1) % 3].state.get("turn", consistency=QUORUM, timeout_s=PATIENCE_S)
            assert read is not None
            assert (read.data, read.agent_id, read.vector_clock) == (b"%d" % number, number, written.vector_clock)
            assert sorted(read.replicas) == ["a", "b", "c"]
        await nodes[0].state.delete("turn", consistency=QUORUM)
        assert await nodes[1].state.get("turn", consistency=QUORUM) is None


@in_loop
async def test_if_all_voters_are_gone_the_error_names_them_at_once(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.state.strong.members.MEETING_S", 0.1)
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        client = await mesh.node("client", client=True)
        await client.state.strong("plan").put(b"1")
        await a.leave_network()
        stranger = await mesh.node("stranger", voter=False)  # It has never met a voter, and takes no replica over.
        async with asyncio.timeout(PATIENCE_S):
            for node in (client, stranger):
                with pytest.raises(zmesh.MinorityPartition, match="restart a"):
                    await node.state.strong("plan", timeout_s=3600.0).get()
                with pytest.raises(zmesh.MinorityPartition, match="restart a"):
                    await node.state.strong_status(timeout_s=3600.0)
            await a.join_network(client.info().addresses or stranger.info().addresses)
            await again_until(lambda: client.state.strong("plan").put(b"2"))
            await stranger.registry.wait_for_nodes(3, PATIENCE_S)
            assert await stranger.state.strong("plan", timeout_s=PATIENCE_S).get() == b"2"


async def again_until(operation: Callable[[], Awaitable[object]]) -> None:
    """Succeeds once most voters are there."""
    while True:
        try:
            await operation()
            return
        except zmesh.MinorityPartition:
            await asyncio.sleep(POLL_S)  # it may be raised without an iteration of the loop, which the nodes need


async def until_three_vote(node: zmesh.AgentNetwork) -> None:
    def three_vote() -> bool:
        member = node_of(node).state_host.strong.replica
        configuration = member.status().configuration if member is not None else None
        return configuration is not None and len(configuration.voters) == 3 and not configuration.is_joint

    await until(three_vote, "three nodes vote")


@in_loop
async def test_values_are_there_after_a_restart(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.state.counter("jobs").add(5)
        await a.state.strong("epoch").put(b"1")
        await a.leave_network()
        await a.join_network()
        assert await a.state.counter("jobs").value() == 5
        await a.state.counter("jobs").add(1)
        assert await a.state.counter("jobs").value() == 6
        assert await a.state.strong("epoch").get() == b"1"


@in_loop
async def test_invalid_values_are_refused_with_an_explanation(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        with pytest.raises(zmesh.UsageError, match="use None, bool"):
            await a.state.register("x").set(object())
        with pytest.raises(zmesh.UsageError, match="must be an integer"):
            await a.state.counter("x").add(0.5)
        with pytest.raises(zmesh.UsageError, match="a key must be a string"):
            a.state.counter("")
        with pytest.raises(zmesh.UsageError, match="a versioned value must be bytes"):
            await a.state.put("x", "text")
        with pytest.raises(zmesh.MessageTooLarge):
            await a.state.put("x", bytes(2 << 20))


@pytest.mark.parametrize(
    "value", [(1, 2), {1, 2}, [frozenset()], {"when": datetime(2020, 1, 1)}, [[{"price": Decimal("1.5")}]]], ids=str
)
@in_loop
async def test_what_readers_would_get_as_another_type_is_refused(home: Path, value: Any) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        state = network.state
        for write in (
            state.register("r").set,
            state.multi_register("r").set,
            state.set("s").add,
            lambda value: state.map("m").set("field", value),
        ):
            with pytest.raises(zmesh.UsageError, match="would not be deserialized as"):
                await write(value)


@in_loop
async def test_what_equals_plain_data_is_shared(home: Path) -> None:
    value = OrderedDict(number=zmesh.MessagePriority.HIGH, data=bytearray(b"1"), parts=[[], {}, None, 0.5, True])
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        await network.state.register("r").set(value)
        assert await network.state.register("r").value() == value


@in_loop
async def test_a_full_counter_refuses_more_and_keeps_working(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        counter = network.state.counter("jobs")
        await counter.add((1 << 63) - 1)
        with pytest.raises(zmesh.UsageError, match=r"cannot add .* to the counter 'jobs'"):
            await counter.add()
        await counter.add(-1)
        assert await counter.value() == (1 << 63) - 2


@in_loop
async def test_a_state_says_nothing_that_is_not_heeded(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        for chosen in ({"replicas": ["b"]}, {"version": 5}):
            with pytest.raises(zmesh.UsageError, match="omit them"):
                await network.sync_state(zmesh.DistributedState(state_id="plan", agent_id=1, **chosen))
        first = await network.sync_state(zmesh.DistributedState(state_id="plan", agent_id=1, data=b"1"))
        first.data = b"2"
        assert (await network.sync_state(first)).version == 2


@pytest.mark.parametrize("clock", [{"a": 1 << 64}, {"a": 0}, {"a": "1"}, {"a" * 200: 1}, {"": 1}, ["a"]], ids=str)
@in_loop
async def test_a_clock_that_cannot_be_stored_is_refused(home: Path, clock: Any) -> None:
    """It would be stored with the value, and a file that it has made unreadable is set aside."""
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        with pytest.raises(zmesh.UsageError, match="vector_clock must come"):
            await network.sync_state(zmesh.DistributedState(state_id="plan", agent_id=1, vector_clock=clock))


@in_loop
async def test_wrong_arguments_are_named(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        state = network.state
        other = await state.put("other", b"")
        for call, name in (
            (lambda: state.put("plan", b"", seen=other), "seen= contains a value of the key 'other'"),
            (lambda: state.put("plan", b"", seen=5), "seen= must be"),
            (lambda: state.put("plan", b"", agent_id="7"), "agent_id"),
            (lambda: state.get("plan", timeout_s="5"), "timeout_s"),
            (lambda: state.get("plan", timeout_s=None), "timeout_s"),
            (lambda: state.delete("plan", consistency=[]), "consistency"),
            (lambda: state.keys(None), "prefix must be a string"),
            (lambda: anext(state.watch(5)), "prefix must be a string"),
            (lambda: state.map("who").get(5), "a map's field names"),
            (lambda: state.map("who").set("\ud800", 1), "a map's field names"),
            (lambda: network.sync_state("plan"), "DistributedState"),
            (lambda: state.strong_items(None), "prefix must be a string"),
            (lambda: state.transact(lambda transaction: transaction.put("plan", b"")), "async def"),
        ):
            with pytest.raises(zmesh.UsageError, match=name):
                await call()


async def _calls_of(question: Callable[[], Awaitable[object]]) -> int:
    """How many functions run for the answer: what it costs, on any machine."""
    await asyncio.sleep(0)  # The pacer's work depends on what the task has done since it last suspended.
    calls = []
    gc.disable()  # a collection runs functions too: finalizers, and the callback of Hypothesis
    sys.setprofile(lambda frame, event, argument: calls.append(event))
    try:
        await question()
    finally:
        sys.setprofile(None)
        gc.enable()
    return len(calls)


@in_loop
async def test_a_question_costs_the_same_whatever_the_size(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        seen = network.state.set("seen")
        who = network.state.map("who")
        costs = []
        for size in (50, 1000):
            for number in range(size):
                await seen.add(number)
                await who.set(str(number), number)
            assert (await seen.contains(7), await seen.contains(-1)) == (True, False)
            assert (await who.get("7"), await who.get("-1")) == (7, None)
            costs.append([await _calls_of(lambda: seen.contains(7)), await _calls_of(lambda: who.get("7"))])
        assert costs[0] == costs[1]


@in_loop
async def test_the_largest_values_survive_a_restart_and_larger_ones_are_refused(home: Path) -> None:
    """What a node cannot read again would take all of its weak store with it."""
    largest = bytes(1024 * 1024)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.state.put("plain", largest)
        await a.state.put("caused", largest, consistency=CAUSAL)
        await a.state.map("m").set("f" * len(largest), 1)
        with pytest.raises(zmesh.MessageTooLarge, match="a field name"):
            await a.state.map("m").set("f" * (len(largest) + 1), 1)
        for wrong in ({"ttl_s": 1e17}, {"agent_id": -1}, {"seen": b"1"}):
            with pytest.raises(zmesh.UsageError):
                await a.state.put("k", b"", **wrong)
        await a.state.flushed()
        await until_value(b, "caused", largest)
        await a.leave_network()
        await a.join_network(b.info().addresses)
        for key in ("plain", "caused"):
            await until_value(a, key, largest)
        assert len(await a.state.map("m").value()) == 1


async def until_value(node: zmesh.AgentNetwork, key: str, value: bytes) -> None:
    async with asyncio.timeout(PATIENCE_S):
        async for _ in node.state.watch(key):
            found = await node.state.get(key)
            if found is not None and found.data == value:
                return
