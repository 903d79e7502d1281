"""Agents come, change and go: what their node and the rest of the mesh know of them."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Coroutine
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until
from zmesh import AgentMessage, Capability, ConfigurationError, UnknownAgent, UsageError
from zmesh.messaging.agent import Metadata
from zmesh.testing import Place, Simulation, direct, inspect_node

Program = Callable[[Place], Coroutine[Any, Any, None]]


def simulate(main: Program, **others: Program) -> None:
    """Run programs until ``main`` has ended, on the virtual clock: for a short time limit that has to be met."""
    ended = asyncio.Event()

    async def run_main(place: Place) -> None:
        await main(place)
        ended.set()

    with closing(Simulation(1)) as simulation:
        for name, program in (others | {"main": run_main}).items():
            simulation.start(name, program)
        direct(simulation.world, simulation.until(ended.is_set, PATIENCE_S, "the end of the test"))


@in_loop
async def test_a_change_of_an_agent_is_told(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        agent = await a.register_agent(7, ["sum"], metadata={"model": "old", "size": "1"})
        await b.registry.wait_for_agent(7)
        metadata = agent.metadata
        metadata["model"] = "new"
        del metadata["size"]
        metadata.update(place="hall")
        agent.capabilities = ["sum", "count"]
        agent.weight = 5

        def seen() -> tuple[object, ...]:
            listed = b.registry.agent(7)
            assert listed is not None
            return listed.metadata, listed.capabilities, listed.weight

        await until(lambda: seen() == ({"model": "new", "place": "hall"}, ["sum", "count"], 5), "b has heard of all")


@in_loop
async def test_a_change_that_is_wrong_is_refused_and_leaves_all_as_it_was(home: Path) -> None:
    async with Mesh(home) as mesh:
        node = await mesh.node("a")
        agent = await node.register_agent(7, ["sum"], metadata={"model": "old"})
        wrong: tuple[tuple[str, Any], ...] = (("weight", 0), ("capabilities", "sum"), ("metadata", {"size": 1}))
        for name, value in wrong:
            with pytest.raises(ConfigurationError):
                setattr(agent, name, value)
        for capabilities, metadata in ((None, {}), (5, {}), ([], [("a", "b")])):
            with pytest.raises(ConfigurationError):
                await node.register_agent(8, capabilities, metadata=metadata)
        with pytest.raises(ConfigurationError):
            agent.metadata["size"] = 1
        with pytest.raises(KeyError):
            del agent.metadata["size"]
        assert (agent.weight, agent.capabilities, agent.metadata) == (1, ("sum",), {"model": "old"})
        await agent.close()
        with pytest.raises(UnknownAgent, match="is closed"):
            agent.metadata["model"] = "new"


@in_loop
async def test_capabilities_may_come_one_by_one_and_count_once(home: Path) -> None:
    async with Mesh(home) as mesh:
        agent = await (await mesh.node("a")).register_agent(7, (name for name in ("sum", "count", "sum")))
        assert agent.capabilities == ("sum", "count")


@in_loop
async def test_agents_without_an_id_get_one_that_nobody_else_has(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        agents = [await node.register_agent(capabilities=["work"]) for node in (a, b) for _ in range(20)]
        assert len({agent.agent_id for agent in agents}) == len(agents)


@in_loop
async def test_of_agents_with_one_id_one_gets_the_work_and_both_nodes_are_told(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        for node in (a, b):

            def answer(_: AgentMessage, name: str = node.node_id) -> bytes:
                return name.encode()

            await node.register_agent(7, ["summarize"], handler=answer)
        desk = await mesh.node("desk")
        await until(lambda: len(desk.registry.agents("summarize")) == 2, "desk knows both")
        agent = await desk.register_agent()
        to = Capability("summarize")
        answers = [(await agent.request(to, timeout_s=20)).payload for _ in range(4)]
        assert len(set(answers)) == 1
        for node, other in ((a, "b"), (b, "a")):
            async with asyncio.timeout(PATIENCE_S):
                told = await anext(each async for each in node.incidents() if each.kind == "shared_agent_id")
            assert (told.source, "agent 7" in told.reason) == (other, True)
            assert "Give each agent a unique id" in told.reason


def test_an_agent_that_moves_at_once_is_not_said_to_share_its_id() -> None:
    moving, moved = asyncio.Event(), asyncio.Event()

    async def old_home(place: Place) -> None:
        async with place.network as network:
            agent = await network.register_agent(8)
            await until(moving.is_set, "the other node knows the agent")
            await agent.close()
            moved.set()
            await asyncio.Event().wait()

    async def new_home(place: Place) -> None:
        async with place.network as network:
            await network.registry.wait_for_agent(8)
            moving.set()
            await until(moved.is_set, "the agent is closed")
            await network.register_agent(8)
            assert len(network.registry.agents()) == 2, "it is still listed on its old node"
            await asyncio.sleep(2.0)
            assert inspect_node(network).incidents_of("shared_agent_id") == []

    simulate(new_home, old=old_home)


@pytest.mark.parametrize(("mark", "incidents"), [("zmesh.unreachable", 0), ("other", 1)])
def test_an_agent_that_is_being_replaced_is_not_said_to_share_its_id(mark: str, incidents: int) -> None:
    async def old_home(place: Place) -> None:
        async with place.network as network:
            await network.register_agent(8, metadata={mark: "true"})
            await asyncio.Event().wait()

    async def new_home(place: Place) -> None:
        async with place.network as network:
            await network.registry.wait_for_agent(8)
            await network.register_agent(8)
            await asyncio.sleep(2.0)
            assert len(inspect_node(network).incidents_of("shared_agent_id")) == incidents

    simulate(new_home, old=old_home)


@in_loop
async def test_a_thousand_agents_are_told_together(home: Path) -> None:
    """What the mesh is told names all agents of a node, so told one by one they would take longer and longer."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        before = node_of(a).record.version
        for number in range(1000):
            await a.register_agent(number + 1)
        assert len(a.registry.agents()) == 1000  # this node knows at once
        await until(lambda: len(b.registry.agents()) == 1000, "b knows them")
        assert node_of(a).record.version - before < 20


@pytest.mark.slow
@in_loop
async def test_capabilities_that_nobody_has_any_more_leave_nothing_behind(home: Path) -> None:
    """A service may ask for one that is named after each session, for months."""
    async with Mesh(home) as mesh:
        node = await mesh.node("a")
        asker = await node.register_agent(1, handler=lambda message: b"")

        def objects() -> int:
            gc.collect()
            return len(gc.get_objects())

        async def ask(numbers: range) -> None:
            for number in numbers:
                name = f"session-{number}"
                worker = await node.register_agent(2, [name], handler=lambda message: b"")
                await asker.request(Capability(name), timeout_s=20)
                await worker.close()
                with pytest.raises(UnknownAgent):
                    await asker.request(Capability(name))

        await ask(range(100))
        before = objects()
        await ask(range(100, 1_100))
        # asyncio keeps some old timers, and the last changes may still have to be told.
        await until(lambda: objects() - before < 1_000, "there is less than one object more for each")


@in_loop
async def test_arguments_of_another_kind_are_named(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        wrong: Any = [3]
        for call, says in (
            (lambda: a.unregister_agent(wrong), "must be an agent id"),
            (lambda: a.other_mesh_at(wrong), "an address must be a string"),
            (lambda: a.search_audit_logs(wrong), "query must be"),
            (lambda: asyncio.to_thread(a.unseal, wrong), "must be bytes, not list"),
        ):
            with pytest.raises(UsageError, match=says):
                await call()


def test_popitem_of_empty_metadata_raises_key_error() -> None:
    metadata = Metadata({}, change=lambda **_: None)
    with pytest.raises(KeyError, match="empty"):
        metadata.popitem()
