"""``AgentNetwork`` over the simulated network: the same code, and what it promises, under faults."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from types import ModuleType
from typing import Any

import pytest

from tests.support.directed import DirectedMesh, directed
from zmesh import (
    AgentMessage,
    AgentNetwork,
    NetworkConfig,
    NetworkError,
    NodeStatus,
    PeerLost,
    RequestTimeout,
    UnknownAgent,
    UsageError,
)
from zmesh.messaging.links import link_table
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.protocol.session import ReceiveSession, Verdict
from zmesh.messaging.runtime import SDK
from zmesh.testing import Draw, LivenessFailure, Place, Simulation, direct
from zmesh.testing.connections import Stream
from zmesh.testing.environment.data_plane import DataFrame

FOR_EVER_S = 1e6
HOUR_S = 3600.0


class Hearer:
    """Agent 1, which keeps what it hears."""

    def __init__(self) -> None:
        self.heard_by_run: list[list[bytes]] = []
        self.network: AgentNetwork | None = None

    @property
    def heard(self) -> list[bytes]:
        return [payload for heard in self.heard_by_run for payload in heard]

    def hear(self, message: AgentMessage) -> bytes:
        self.heard_by_run[-1].append(message.payload)
        return message.payload.upper()

    async def main(self, place: Place) -> None:
        self.heard_by_run.append([])
        self.network = place.network
        async with place.network as network:
            agent = await network.register_agent(1, ["hear"], handler=self.hear)
            await agent.join_group("news")
            await asyncio.sleep(FOR_EVER_S)


@contextmanager
def simulated(seed: int = 1) -> Iterator[Simulation]:
    simulation = Simulation(seed)
    try:
        yield simulation
    finally:
        simulation.close()


def run(
    scenario: Callable[[Simulation, Hearer, AgentNetwork], Coroutine[Any, Any, None]], seed: int = 1
) -> tuple[Hearer, str]:
    """With agent 1 on host "a", and the network of host "b", joined, in the scenario's hands."""
    hearer = Hearer()
    ended: list[str] = []

    async def asker(place: Place, simulation: Simulation) -> None:
        async with place.network as network:
            await simulation.until(lambda: network.registry.agent(1), 10.0)
            await scenario(simulation, hearer, network)
        ended.append(simulation.world.trace.digest())

    async def director(simulation: Simulation) -> None:
        simulation.start("a", hearer.main)
        simulation.start("b", lambda place: asker(place, simulation))
        await simulation.until(lambda: ended, 200.0, "the scenario's end")

    with simulated(seed) as simulation:
        direct(simulation.world, director(simulation))
    return hearer, ended[0]


def test_agents_meet_ask_and_send_what_is_large() -> None:
    async def scenario(simulation: Simulation, hearer: Hearer, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        assert (await agent.request(1, b"hello")).payload == b"HELLO"
        assert len((await agent.request(1, b"x" * 1_000_000)).payload) == 1_000_000
        assert [node.node_id for node in network.registry.nodes(NodeStatus.ACTIVE)] == ["a", "b"]
        assert network.statistics().bytes_sent > 1_000_000

    hearer, _ = run(scenario)
    assert hearer.heard[0] == b"hello"


def test_a_handler_that_still_runs_at_the_end_has_not_failed(caplog: pytest.LogCaptureFixture) -> None:
    begun: list[AgentMessage] = []

    async def handle(message: AgentMessage) -> None:
        begun.append(message)
        await asyncio.sleep(FOR_EVER_S)

    async def main(place: Place) -> None:
        async with place.network as network:
            agent = await network.register_agent(1, handler=handle)
            await agent.request(1, b"x")

    with simulated() as simulation:
        simulation.start("a", main)
        direct(simulation.world, simulation.until(lambda: begun, 1.0))
    assert caplog.text == ""


def test_what_is_sent_into_a_cut_arrives_once_when_it_is_over() -> None:
    async def scenario(simulation: Simulation, hearer: Hearer, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        await (await agent.send(1, b"before")).delivered(5.0)
        simulation.cut("a")
        receipt = await agent.send(1, b"during")
        await asyncio.sleep(8.0)
        assert not receipt.is_delivered
        assert network.registry.nodes(NodeStatus.DISCONNECTED)
        simulation.heal()
        await receipt.delivered(10.0)

    assert run(scenario)[0].heard == [b"before", b"during"]


def test_what_a_killed_node_had_not_acknowledged_is_reported() -> None:
    async def scenario(simulation: Simulation, hearer: Hearer, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        await (await agent.send(1, b"before")).delivered(5.0)
        simulation.cut("a")
        receipt = await agent.send(1, b"lost")
        await asyncio.sleep(0.1)
        simulation.restart("a")
        simulation.heal()
        with pytest.raises(PeerLost):
            await receipt.delivered(20.0)
        await simulation.until(lambda: network.registry.nodes(NodeStatus.ACTIVE)[0].node_id == "a", 10.0)
        await simulation.until(lambda: network.registry.agent(1), 10.0)
        await (await agent.send(1, b"after")).delivered(10.0)

    hearer, _ = run(scenario)
    assert len(hearer.heard_by_run) == 2
    assert hearer.heard == [b"before", b"after"]


def restart_with_the_clock_set_back(back_s: float) -> None:
    """Raises ``LivenessFailure`` if the new process is not heard."""
    hearer = Hearer()
    answers: list[int] = []  # of which process of "a" each is

    async def ask(place: Place) -> None:
        async with place.network as network:
            agent = await network.register_agent(2)
            while True:
                with suppress(NetworkError):
                    await agent.request(1, b"", timeout_s=1.0)
                    answers.append(len(hearer.heard_by_run))
                await asyncio.sleep(0.1)

    async def director() -> None:
        clock = simulation.start("a", hearer.main).clock
        await asyncio.sleep(1.0)
        clock.step_wall(HOUR_S)  # so that its session with "b" begins long after its process
        simulation.start("b", ask)
        await simulation.until(lambda: 1 in answers, 10.0, "an answer")
        clock.step_wall(-back_s)
        simulation.restart("a")
        await simulation.until(lambda: 2 in answers, 20.0, "an answer of the new process")

    with simulated() as simulation:
        direct(simulation.world, director())


@pytest.mark.parametrize("back_s", [HOUR_S, 2 * HOUR_S])
def test_a_node_is_heard_whose_clock_was_set_back_before_it_restarted(back_s: float) -> None:
    restart_with_the_clock_set_back(back_s)


def test_it_is_not_where_sessions_are_numbered_by_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    class NumbersByTheClock(Link):
        def __init__(self, table: LinkTable, node_id: str, incarnation: int, session: int, *rest: Any) -> None:
            super().__init__(table, node_id, incarnation, max(session, table.runtime.wall_ms()), *rest)

    monkeypatch.setattr(link_table, "Link", NumbersByTheClock)
    with pytest.raises(LivenessFailure, match="an answer of the new process"):
        restart_with_the_clock_set_back(HOUR_S)


def test_a_paused_node_answers_late() -> None:
    async def scenario(simulation: Simulation, hearer: Hearer, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        await agent.request(1, b"before")
        simulation.pause("a")
        with pytest.raises(RequestTimeout):
            await agent.request(1, b"during", timeout_s=0.5)
        simulation.resume("a")
        assert (await agent.request(1, b"after", timeout_s=2.0)).payload == b"AFTER"
        assert network.statistics().late_replies == 1

    assert run(scenario)[0].heard == [b"before", b"during", b"after"]


def test_a_group_misses_nothing_that_a_cut_delayed() -> None:
    async def scenario(simulation: Simulation, hearer: Hearer, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        await asyncio.sleep(2.0)  # who hears a group from when on is its own matter: here, from before the first
        await agent.publish("news", b"0")
        await simulation.until(lambda: hearer.heard, 5.0)
        for number in range(1, 6):
            receipt = await agent.publish("news", b"%d" % number)
            with simulation.partition("a"):
                await asyncio.sleep(0.3)
            simulation.world.network.close(simulation.host("a"), simulation.host("b"))
        await receipt.delivered(10.0)

    assert run(scenario)[0].heard == [b"%d" % number for number in range(6)]


@pytest.mark.parametrize(("publisher_name", "subscriber_name"), [("a/2", "b"), ("b", "a/2"), ("a/2", "b/2")])
@directed
async def test_events_arrive_at_once_whatever_the_nodes_are_named(
    mesh: DirectedMesh, publisher_name: str, subscriber_name: str
) -> None:
    publisher = await mesh.node(publisher_name)
    subscriber = await mesh.node(subscriber_name)
    heard: list[AgentMessage] = []
    listener = await subscriber.agent(handler=heard.append)
    await subscriber.call(listener.join_group, "news")
    speaker = await publisher.agent()
    await asyncio.sleep(2.0)
    for count in range(1, 4):
        await publisher.call(speaker.publish, "news", b"")
        await asyncio.sleep(0.01)
        assert len(heard) == count


@pytest.mark.parametrize("name", ["b", "b/2"])
@directed
async def test_a_malformed_frame_closes_the_connection_whatever_its_sender_is_named(
    mesh: DirectedMesh, name: str
) -> None:
    receiver = await mesh.node("a")
    sender = await mesh.node(name)
    stream = Stream(sender.host, "a", lambda _now: None)
    await mesh.until(lambda: stream.is_open, 5.0)
    stream.send(DataFrame((b"malformed",)))
    await asyncio.sleep(0.01)
    assert receiver.statistics.connections_cut == 1
    assert not stream.is_open


def test_a_node_leaves_and_joins_again() -> None:
    async def scenario(simulation: Simulation, hearer: Hearer, network: AgentNetwork) -> None:
        await network.leave_network()
        await network.join_network()
        await simulation.until(lambda: network.registry.agent(1), 10.0)
        agent = await network.register_agent(2)
        assert (await agent.request(1, b"again")).payload == b"AGAIN"

    run(scenario)


def test_a_frame_that_is_none_is_refused_and_its_connection_cut() -> None:
    async def scenario(simulation: Simulation, hearer: Hearer, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        await agent.request(1, b"before")
        simulation.host("b").send("a", DataFrame((b"junk",)))
        await asyncio.sleep(1.0)
        assert hearer.network is not None
        assert hearer.network.statistics().dropped_malformed == 1
        assert hearer.network.statistics().connections_cut == 1
        assert (await agent.request(1, b"after")).payload == b"AFTER"

    run(scenario)


def test_a_host_has_one_network_under_its_own_name() -> None:
    async def main(place: Place) -> None:
        async with place.network:
            with pytest.raises(UsageError, match="the simulated host a has already joined"):
                await AgentNetwork(NetworkConfig(), place.planes).join_network()
        with pytest.raises(UsageError, match="must have the host's name, not other"):
            await AgentNetwork(NetworkConfig(node_id="other"), place.planes).join_network()

    with simulated() as simulation:
        simulation.start("a", main)
        simulation.world.run_for(10.0)


# -- under faults that the seed draws ----------------------------------------------------------------------------------


class Sender:
    """Agent 2, which numbers what it sends, and knows what was acknowledged."""

    def __init__(self) -> None:
        self.acknowledged: list[int] = []
        self.last = 0

    async def main(self, place: Place) -> None:
        async with place.network as network, asyncio.TaskGroup() as group:
            agent = await network.register_agent(2)
            while True:
                await asyncio.sleep(0.05)
                if network.registry.agent(1) is not None:
                    self.last += 1
                    # The registry still lists an agent whose process is known to have ended.
                    with suppress(UnknownAgent):
                        receipt = await agent.send(1, b"%d" % self.last)
                        group.create_task(self.wait(self.last, receipt))

    async def wait(self, number: int, receipt: Any) -> None:
        try:
            await receipt.delivered()
        except PeerLost:
            return
        self.acknowledged.append(number)


STORM = (
    Draw("pause", 1, (0.1, 5.0)),
    Draw("partition", 1, (0.1, 5.0)),
    Draw("disconnect", 2),
    Draw("clog", 1, (0.1, 2.0)),
    Draw("loss", 0, (1.0, 5.0), (0.0, 0.3)),
)


async def storm(simulation: Simulation, hearer: Hearer, sender: Sender, more: Sequence[Draw]) -> None:
    simulation.start("a", hearer.main)
    simulation.start("b", sender.main)
    simulation.chaos((*STORM, *more), for_s=30.0)
    await asyncio.sleep(30.0)
    simulation.heal()
    await asyncio.sleep(8.0)


def storms(seeds: int, *more: Draw) -> Iterator[str]:
    """What was wrong, of each seed."""
    for seed in range(seeds):
        hearer, sender = Hearer(), Sender()
        with simulated(seed) as simulation:
            direct(simulation.world, storm(simulation, hearer, sender, more))
        numbers = [[int(payload) for payload in heard] for heard in hearer.heard_by_run]
        everything = set(itertools.chain(*numbers))
        assert len(everything) > 100
        if any(heard != sorted(set(heard)) for heard in numbers):
            yield f"seed {seed}: twice, or out of order"
        if missing := set(sender.acknowledged) - everything:
            yield f"seed {seed}: acknowledged, and never delivered: {sorted(missing)[:5]}"
        if max(everything) < sender.last - 2:
            yield f"seed {seed}: {sender.last} sent, and the last delivered is {max(everything)}"
        if not more and len(sender.acknowledged) < sender.last - 2:
            yield f"seed {seed}: {sender.last} sent, {len(sender.acknowledged)} acknowledged"


def test_through_any_storm_each_message_is_delivered_once_and_in_order() -> None:
    assert list(storms(3)) == []


@pytest.mark.slow
def test_so_it_is_for_each_process_where_they_are_killed() -> None:
    """A process that died before its acknowledgement arrived may have received what its successor gets."""
    assert list(storms(3, Draw("kill", 1, (0.1, 3.0)))) == []


@pytest.mark.slow
def test_the_storm_finds_it_where_duplicates_are_not_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation: a receiver that also delivers what its session says it has had already."""
    receive = ReceiveSession.receive

    def careless(self: ReceiveSession, now: float, first: int, count: int, size: int, ack_delay_s: float) -> Verdict:
        verdict = receive(self, now, first, count, size, ack_delay_s)
        if verdict is not Verdict.DUPLICATE:
            return verdict
        self.received_bytes += size
        return Verdict.DELIVER

    monkeypatch.setattr(ReceiveSession, "receive", careless)
    assert any("twice, or out of order" in wrong for wrong in storms(12)), "one seed of them shows it"


# -- replay ------------------------------------------------------------------------------------------------------------


def test_a_run_does_not_depend_on_whether_its_process_has_imported_a_tracer(monkeypatch: pytest.MonkeyPatch) -> None:
    """A real node then looks for a provider at each tick. Under pytest, any other test file may have imported it."""

    async def rest(*_: object) -> None:
        await asyncio.sleep(2.0)

    monkeypatch.setitem(sys.modules, SDK, ModuleType(SDK))
    _, digest = run(rest)
    monkeypatch.delitem(sys.modules, SDK)
    assert run(rest)[1] == digest


ANOTHER_PROCESS = """
import gc, logging, numpy, opentelemetry.sdk.trace, pydantic
gc.set_threshold(50, 2, 2)
logging.basicConfig(level=logging.DEBUG)
"""
REPLAYED = """
import asyncio
from tests.testing.test_environment import Hearer, run
from zmesh import AgentMessage

async def scenario(simulation, hearer, network):
    agent = await network.register_agent(2)
    for number in range(20):
        message = AgentMessage(2, 1, b"x")
        await network.send_message(message)
        await agent.publish("news", message.message_id.encode() + b" at %d" % message.timestamp)
        with simulation.partition("a"):
            await asyncio.sleep(0.2)
        await asyncio.sleep(0.4)

hearer, digest = run(scenario, seed=5)
print(digest, hearer.heard)
"""


@pytest.mark.slow
def test_a_run_is_repeated_exactly_by_another_process() -> None:
    def shown(hash_seed: str, beginning: str = "") -> str:
        command = [sys.executable, "-c", beginning + REPLAYED]
        done = subprocess.run(command, env={"PYTHONHASHSEED": hash_seed}, capture_output=True, text=True, check=True)
        return done.stdout

    first = shown("1")
    assert " at 17000000" in first
    assert first == shown("2", ANOTHER_PROCESS)
