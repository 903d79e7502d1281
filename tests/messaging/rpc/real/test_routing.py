"""Routing by capability between whole nodes: each strategy, breakers, and agents that come and go."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, always_batch, in_loop, statistics, until
from zmesh import Capability, Choice
from zmesh.messaging.protocol.balancing import FAILURES_IN_A_ROW, Breaker
from zmesh.messaging.routes.cache import MAX_STREAK
from zmesh.messaging.routes.router import Router

WORK = "work"
FIRST = 100  # the ids of the agents that work


class Workers:
    """Agents that can all do the same, and what each has got."""

    def __init__(self) -> None:
        self.got: Counter[int] = Counter()
        self.held: dict[int, asyncio.Event] = {}  # who answers only when let go

    async def add(self, network: zmesh.AgentNetwork, agent_id: int, **settings: Any) -> zmesh.Agent:
        async def handle(message: zmesh.AgentMessage) -> bytes:
            self.got[agent_id] += 1
            if agent_id in self.held:
                await self.held[agent_id].wait()
            return str(agent_id).encode()

        return await network.register_agent(agent_id, [WORK], handler=handle, **settings)

    def hold(self, agent_id: int) -> asyncio.Event:
        self.held[agent_id] = asyncio.Event()
        return self.held[agent_id]


async def known(network: zmesh.AgentNetwork, count: int) -> None:
    """Wait until a node knows so many that can work."""
    await until(lambda: len(network.registry.agents(WORK, zmesh.NodeStatus.ACTIVE)) == count, f"{count} work")


async def three_on_two(mesh: Mesh, workers: Workers, **settings: Any) -> tuple[zmesh.AgentNetwork, zmesh.Agent]:
    """Agents 100 and 101 on node "a", 102 on "c"; who asks is agent 1 on "b"."""
    a, b = await mesh.pair(**settings)
    c = await mesh.node("c", **settings)
    await workers.add(a, FIRST)
    await workers.add(a, FIRST + 1)
    await workers.add(c, FIRST + 2)
    await known(b, 3)
    return b, await b.register_agent(1)


async def ask(agent: zmesh.Agent, to: Capability, times: int = 1, **settings: Any) -> list[int]:
    return [int((await agent.request(to, b"", **settings)).payload) for _ in range(times)]


@in_loop
async def test_each_is_chosen_round_robin(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        _, asker = await three_on_two(mesh, workers)
        assert await ask(asker, Capability(WORK), 6) == [100, 101, 102, 100, 101, 102]
        workers.got.clear()
        for _ in range(6):
            await asker.send(Capability(WORK), b"")
        await until(lambda: workers.got.total() == 6, "all have come")
        assert set(workers.got.values()) == {2}


@in_loop
async def test_at_random_everybody_gets_some(home: Path) -> None:
    async with Mesh(home) as mesh:
        _, asker = await three_on_two(mesh, Workers())
        assert set(await ask(asker, Capability(WORK, Choice.RANDOM), 100)) == {100, 101, 102}


@in_loop
async def test_who_is_busy_gets_less(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        b, asker = await three_on_two(mesh, workers)
        proceed = workers.hold(FIRST)
        least = Capability(WORK, Choice.LEAST_OUTSTANDING)
        asking = [asyncio.ensure_future(ask(asker, least)) for _ in range(3)]
        await until(lambda: sum(route.outstanding for route in b.routes(WORK)) == 1, "one of three is held")
        assert FIRST not in await ask(asker, least, 10)
        assert next(route.outstanding for route in b.routes(WORK) if route.agent_id == FIRST) == 1
        proceed.set()
        await asyncio.gather(*asking)
        assert [route.outstanding for route in b.routes(WORK)] == [0, 0, 0]


@in_loop
async def test_a_burst_is_shared_by_what_is_not_acknowledged(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        b, asker = await three_on_two(mesh, workers)
        for _ in range(3000):
            await asker.send(Capability(WORK, Choice.LEAST_OUTSTANDING), b"x")
        await until(lambda: workers.got.total() == 3000, "all have come")
        assert min(workers.got.values()) > 500
        await until(lambda: {route.outstanding for route in b.routes(WORK)} == {0}, "all are acknowledged")


@pytest.mark.sweep
@in_loop
@pytest.mark.parametrize("choice", [Choice.LEAST_OUTSTANDING, Choice.ROUND_ROBIN, Choice.WEIGHTED])
async def test_a_few_messages_go_one_by_one_and_many_in_stretches(
    home: Path, monkeypatch: pytest.MonkeyPatch, choice: Choice
) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        network, asker = await three_on_two(mesh, workers)
        always_batch(network)
        chosen: list[Capability] = []
        choose = Router.choose_with_room

        def choose_with_room(router: Router, capability: Capability, from_agent: int) -> Any:
            chosen.append(capability)
            return choose(router, capability, from_agent)

        monkeypatch.setattr(Router, "choose_with_room", choose_with_room)
        for _ in range(12):
            await asker.send(Capability(WORK, choice), b"x")
        await until(lambda: workers.got.total() == 12, "all have come")
        assert set(workers.got.values()) == {4}
        workers.got.clear()
        chosen.clear()
        for _ in range(20_000):
            await asker.send(Capability(WORK, choice), b"x")
        await until(lambda: workers.got.total() == 20_000, "all have come")
        assert len(chosen) < 20_000 / (MAX_STREAK / 2)
        assert max(workers.got.values()) < 1.5 * min(workers.got.values())


@in_loop
async def test_a_sender_goes_round_one_that_takes_no_more(home: Path) -> None:
    """One agent's handler is stalled: its node grants no credit any more, and the others continue."""
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair(window_bytes=64 * 1024, handler_concurrency=1)
        await workers.add(a, FIRST)
        await workers.add(await mesh.node("c", window_bytes=64 * 1024), FIRST + 1)
        proceed = workers.hold(FIRST)
        await known(b, 2)
        asker = await b.register_agent(1)
        async with asyncio.timeout(PATIENCE_S):
            for _ in range(4000):  # of which 1 MiB may go to the other at first: strangers are granted that
                receipt = await asker.send(Capability(WORK, Choice.LEAST_OUTSTANDING), bytes(1000))
            await receipt.delivered()
        await until(lambda: workers.got[FIRST + 1] > 2500, "the other has got most")
        proceed.set()


@in_loop
async def test_a_sender_goes_round_one_whose_mailbox_is_full(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair()
        reader = await a.register_agent(FIRST, [WORK], mailbox_limit=10)  # what nobody reads stays in it
        await workers.add(a, FIRST + 1)
        await known(b, 2)
        asker = await b.register_agent(1)
        async with asyncio.timeout(PATIENCE_S):
            for _ in range(300):
                await (await asker.send(Capability(WORK, Choice.LEAST_OUTSTANDING), b"x")).delivered()
        await until(lambda: workers.got[FIRST + 1] > 200, "the other has got most")
        await reader.close()


@in_loop
async def test_weights(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        workers = Workers()
        await workers.add(a, FIRST, weight=3)
        await workers.add(b, FIRST + 1)
        await known(b, 2)
        asker = await b.register_agent(1)
        answers = Counter(await ask(asker, Capability(WORK, Choice.WEIGHTED), 40))
        assert abs(answers[FIRST] - 30) <= 2
        agent = b.registry.agent(FIRST)
        assert agent is not None
        assert agent.weight == 3


@in_loop
async def test_a_key_finds_the_same_agent_from_everywhere(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        _, asker = await three_on_two(mesh, workers)
        d = await mesh.node("d")
        await known(d, 3)
        other = await d.register_agent(2)
        keys = [f"user-{number}" for number in range(20)]
        here = [await ask(asker, Capability(WORK, Choice.RENDEZVOUS, key=key)) for key in keys]
        there = [await ask(other, Capability(WORK, Choice.RENDEZVOUS, key=key)) for key in keys]
        assert here == there
        assert len({answer for (answer,) in here}) == 3


@in_loop
async def test_a_session_stays_and_moves_when_its_agent_goes(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair()
        agents = [await workers.add(a, FIRST + number) for number in range(2)]
        await known(b, 2)
        asker, session = await b.register_agent(1), Capability(WORK, Choice.STICKY, key="user-1")
        (first,) = set(await ask(asker, session, 10))
        for _ in range(10):
            await asker.send(session, b"")
        await until(lambda: workers.got[first] == 20, "messages go there as well")
        await workers.add(a, FIRST + 2)
        await known(b, 3)
        assert set(await ask(asker, session, 10)) == {first}
        await next(agent for agent in agents if agent.agent_id == first).close()
        await known(b, 2)
        (second,) = set(await ask(asker, session, 10))
        assert second != first


@in_loop
async def test_without_a_key_each_agent_has_a_session_of_its_own(home: Path) -> None:
    async with Mesh(home) as mesh:
        b, asker = await three_on_two(mesh, Workers())
        answers = [set(await ask(asker, Capability(WORK, Choice.STICKY), 5))]
        for number in range(2, 4):
            answers.append(set(await ask(await b.register_agent(number), Capability(WORK, Choice.STICKY), 5)))
        assert [len(one) for one in answers] == [1, 1, 1]
        assert len(set.union(*answers)) == 3


@in_loop
async def test_the_nearest(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Machines are told apart by their records; here each node says that it is one of its own."""
    machines = iter("pqrs")
    monkeypatch.setattr("zmesh.node.real_environment.machine_id", lambda: next(machines))
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.node("a", zone="north"), await mesh.node("b", zone="north")
        await workers.add(await mesh.node("c", zone="south"), FIRST + 2)
        await known(b, 1)
        asker, nearest = await b.register_agent(1), Capability(WORK, Choice.NEAREST)
        assert await ask(asker, nearest, 3) == [102, 102, 102]
        await workers.add(a, FIRST + 1)
        await known(b, 2)
        assert await ask(asker, nearest, 3) == [101, 101, 101]
        here = await workers.add(b, FIRST)
        assert await ask(asker, nearest, 3) == [100, 100, 100]
        await here.close()
        assert await ask(asker, nearest, 3) == [101, 101, 101]
        assert {node.node_id: node.zone for node in b.registry.nodes()} == {"a": "north", "b": "north", "c": "south"}


@in_loop
async def test_agents_come_and_go(home: Path) -> None:
    """Whoever is there gets work, and nobody else, within one loop tick of the notice."""
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair()
        asker = await b.register_agent(1)
        there: list[zmesh.Agent] = []
        for number in range(4):
            there.append(await workers.add(a, FIRST + number))
            await known(b, number + 1)
            answers = await ask(asker, Capability(WORK, Choice.LEAST_OUTSTANDING), 2 * number + 2)
            assert set(answers) == {agent.agent_id for agent in there}
        for number in range(3):
            await there.pop(0).close()
            await known(b, 3 - number)
            answers = await ask(asker, Capability(WORK), 6)
            assert set(answers) == {agent.agent_id for agent in there}
        await there.pop().close()
        await known(b, 0)
        with pytest.raises(zmesh.UnknownAgent, match="capabilities known: none"):
            await ask(asker, Capability(WORK))


@in_loop
async def test_durable_messages_by_capability(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        _, asker = await three_on_two(mesh, workers)
        receipts = [await asker.send(Capability(WORK, Choice.LEAST_OUTSTANDING), b"", durable=True) for _ in range(3)]
        for receipt in receipts:
            await receipt.handled(PATIENCE_S)
        assert workers.got.total() == 3


@in_loop
async def test_what_is_no_way_to_choose_is_refused(home: Path) -> None:
    async with Mesh(home) as mesh:
        _, asker = await three_on_two(mesh, Workers())
        for wrong in (
            Capability(WORK, Choice.RENDEZVOUS),
            Capability(WORK, "best"),
            Capability(WORK, key=7),
        ):
            with pytest.raises(zmesh.UsageError):
                await asker.request(wrong, b"")
            with pytest.raises(zmesh.UsageError):
                await asker.send(wrong, b"")
        for settings in ({"hedge_after_s": 0.1}, {"idempotent": True, "hedge_after_s": 0.0}, {"idempotent": 1}):
            with pytest.raises(zmesh.UsageError):
                await asker.request(Capability(WORK), b"", **settings)
        with pytest.raises(zmesh.ConfigurationError, match="weight=0"):
            await mesh.nodes[0].register_agent(7, weight=0)


# -- breakers ----------------------------------------------------------------------------------------------------------


class Faulty:
    """A handler that fails as long as it is told to."""

    def __init__(self) -> None:
        self.fails = True
        self.calls = 0

    def __call__(self, message: zmesh.AgentMessage) -> bytes:
        self.calls += 1
        if self.fails:
            raise ValueError("no")
        return str(FIRST).encode()


async def one_faulty_of_two(mesh: Mesh, workers: Workers) -> tuple[zmesh.AgentNetwork, zmesh.Agent, Faulty]:
    a, b = await mesh.pair()
    faulty = Faulty()
    await a.register_agent(FIRST, [WORK], handler=faulty)
    await workers.add(a, FIRST + 1)
    await known(b, 2)
    return b, await b.register_agent(1), faulty


async def fail_until_open(b: zmesh.AgentNetwork, asker: zmesh.Agent) -> None:
    for _ in range(2 * FAILURES_IN_A_ROW):
        try:
            await ask(asker, Capability(WORK))
        except zmesh.HandlerFailed:
            continue


def breaker(network: zmesh.AgentNetwork, agent_id: int = FIRST) -> str:
    return next(route.breaker for route in network.routes() if route.agent_id == agent_id)


@pytest.mark.ablation
@in_loop
async def test_without_the_rule_an_agent_that_fails_is_given_work(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    never: Callable[..., bool] = lambda self, *_, **__: False  # noqa: E731  # one word for one thing
    monkeypatch.setattr(Breaker, "ended", never)
    async with Mesh(home) as mesh:
        b, asker, faulty = await one_faulty_of_two(mesh, Workers())
        await fail_until_open(b, asker)
        with pytest.raises(zmesh.HandlerFailed):
            await ask(asker, Capability(WORK), 2)
        assert faulty.calls > FAILURES_IN_A_ROW


@in_loop
async def test_an_agent_that_comes_back_has_a_clean_slate(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        b, asker, _ = await one_faulty_of_two(mesh, workers)
        await fail_until_open(b, asker)
        a = mesh.nodes[0]
        await a.unregister_agent(FIRST)
        await known(b, 1)
        await workers.add(a, FIRST)
        await known(b, 2)
        assert breaker(b) == "closed"
        assert statistics(b)["breakers_opened"] == 1
