"""What a node does about the others that fall silent, come back, leave and stay away; and how it goes out of service.

Two nodes in the simulation: "server" has agent 1, and the scenario is told by "client".
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from msgspec.structs import replace

from zmesh import AgentMessage, AgentNetwork, NetworkConfig, NodeStatus, NotJoined, PeerLost
from zmesh.base.config import Timings
from zmesh.testing import Place, Simulation, direct, inspect_node
from zmesh.testing.environment.node import SimulatedHome

RESUME_S, FORGET_S = 30.0, 60.0
CONFIG = NetworkConfig(mesh="simulated", timings=Timings(resume_window_s=RESUME_S, forget_after_s=FORGET_S))
DEAD_S = 8.0  # after so long a silence a node is presumed dead
HOUR_S = 3600.0


class Server:
    def __init__(self) -> None:
        self.heard: list[bytes] = []
        self.stopped: list[bytes] = []  # requests whose handler was cancelled
        self.leaving = asyncio.Event()

    async def handle(self, message: AgentMessage) -> None:
        self.heard.append(message.payload)
        if message.payload.startswith(b"work"):
            try:
                await asyncio.sleep(HOUR_S)
            except asyncio.CancelledError:
                self.stopped.append(message.payload)
                raise

    async def main(self, place: Place) -> None:
        async with AgentNetwork(CONFIG, place.planes) as network:
            await network.register_agent(1, handler=self.handle)
            await self.leaving.wait()


Scenario = Callable[[Simulation, Server, AgentNetwork], Awaitable[None]]


def run(scenario: Scenario) -> None:
    server = Server()
    ended: list[bool] = []

    async def client(place: Place) -> None:
        async with AgentNetwork(CONFIG, place.planes) as network:
            await network.registry.wait_for_agent(1)
            await scenario(simulation, server, network)
        ended.append(True)

    async def director() -> None:
        simulation.start("server", server.main)
        simulation.start("client", client)
        await simulation.until(lambda: ended, HOUR_S, "the scenario's end")

    simulation = Simulation(1)
    try:
        direct(simulation.world, director())
    finally:
        simulation.close()


def status_of(network: AgentNetwork, node_id: str) -> NodeStatus | None:
    return next((node.status for node in network.registry.nodes() if node.node_id == node_id), None)


def test_a_node_that_comes_back_in_time_keeps_its_session_for_good() -> None:
    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        simulation.cut("server")
        receipt = await agent.send(1, b"during")
        await asyncio.sleep(DEAD_S)
        assert status_of(network, "server") is NodeStatus.DISCONNECTED
        simulation.heal()
        await receipt.delivered(10.0)
        simulation.pause("server")
        later = await agent.send(1, b"later")
        await asyncio.sleep(RESUME_S - DEAD_S)  # since the first silence the window is over, since this one it is not
        simulation.resume("server")
        await later.delivered(10.0)
        await asyncio.sleep(FORGET_S)
        assert network.registry.agent(1) is not None
        assert server.heard == [b"during", b"later"]

    run(scenario)


def test_a_node_that_stays_away_is_given_up_and_later_forgotten() -> None:
    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        await (await agent.send(1, b"before")).delivered(5.0)
        assert (await network.activity("server")).agents == {1: (1, 0)}
        simulation.cut("server")
        receipt = await agent.send(1, b"lost")
        await asyncio.sleep(RESUME_S - 1.0)
        assert network.registry.agent(1) is not None
        with pytest.raises(PeerLost, match="has not responded for 30 s"):
            await receipt.delivered(2 * DEAD_S)
        assert (network.registry.agent(1), status_of(network, "server")) == (None, NodeStatus.DISCONNECTED)
        await asyncio.sleep(FORGET_S)
        assert status_of(network, "server") is None

    run(scenario)


def test_a_node_that_was_given_up_and_comes_back_is_not_forgotten() -> None:
    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        simulation.cut("server")
        await asyncio.sleep(RESUME_S + DEAD_S)
        assert network.registry.agent(1) is None
        simulation.heal()
        await network.registry.wait_for_agent(1, 30.0)
        await asyncio.sleep(FORGET_S)
        assert status_of(network, "server") is NodeStatus.ACTIVE
        assert network.registry.agent(1) is not None

    run(scenario)


def test_a_node_that_has_left_is_listed_for_a_while_without_its_agents() -> None:
    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        server.leaving.set()
        await simulation.until(lambda: status_of(network, "server") is NodeStatus.DISCONNECTED, 5.0)
        await asyncio.sleep(1.0)
        assert network.registry.agent(1) is None
        await asyncio.sleep(FORGET_S)
        assert status_of(network, "server") is None

    run(scenario)


def test_handlers_for_a_node_that_is_presumed_dead_are_stopped() -> None:
    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        agent = await network.register_agent(2)
        asking = asyncio.create_task(agent.request(1, b"work", timeout_s=HOUR_S))
        await simulation.until(lambda: server.heard, 5.0)
        simulation.cut("server")
        with pytest.raises(PeerLost, match="presumed dead"):
            await asking
        await simulation.until(lambda: server.stopped, DEAD_S)
        assert server.stopped == [b"work"]

    run(scenario)


def test_two_may_wait_for_a_node_to_be_drained_and_one_may_give_up() -> None:
    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        release = asyncio.Event()
        agent = await network.register_agent(2, handler=lambda message: release.wait())
        await agent.send(2, b"work")
        first, second = (asyncio.create_task(network.drain(60.0)) for _ in range(2))
        await asyncio.sleep(5.0)
        first.cancel()
        with suppress(asyncio.CancelledError):
            await first
        assert not second.done()
        assert inspect_node(network).mailboxes[2].running == 1
        release.set()
        assert not await asyncio.wait_for(second, 1.0)
        assert await network.drain(0.0) is not None

    run(scenario)


def test_work_that_comes_again_after_maintenance_is_drained_again() -> None:
    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        await network.register_agent(2)
        loop = asyncio.get_running_loop()
        for _ in range(2):
            before = loop.time()
            assert not await network.drain(10.0)
            assert loop.time() - before >= 2 * Timings().heartbeat_interval_s  # for the others to hear of it
            network.set_maintenance(False)

    run(scenario)


def test_a_renewed_certificate_is_announced_to_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    async def renew_once(credentials: SimulatedHome, *, renewed: Callable[[], None], **_: object) -> None:
        await asyncio.sleep(5.0)
        credentials.identity = replace(credentials.identity, certificate=b"new")
        renewed()

    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        def certificates() -> set[bytes]:
            return {record.certificate for record in network.registry.records_up()}

        assert certificates() == {b""}
        await simulation.until(lambda: certificates() == {b"new"}, 10.0)

    monkeypatch.setattr(SimulatedHome, "keep_renewed", renew_once)
    run(scenario)


def test_incidents_end_with_the_network_and_begin_again_with_the_next_join() -> None:
    async def scenario(simulation: Simulation, server: Server, network: AgentNetwork) -> None:
        async def follow() -> None:
            async for _ in network.incidents():
                pass

        following = asyncio.create_task(follow())
        await asyncio.sleep(1.0)
        await network.leave_network()
        await asyncio.wait_for(following, 1.0)
        with pytest.raises(NotJoined):
            network.info()
        await network.join_network()
        again = asyncio.create_task(follow())
        await asyncio.sleep(1.0)
        assert not again.done()
        again.cancel()

    run(scenario)


@pytest.mark.parametrize(
    ("pauses_s", "stays_s"),
    [((0.0,), 0.0), ((0.0, 10.0), 0.0), ((0.0, 10.0), 60.0)],
    ids=["ends after the first", "ends after a pause", "stays after a pause"],
)
def test_a_message_is_acknowledged_without_a_connection_back(pauses_s: tuple[float, ...], stays_s: float) -> None:
    """The receiver has not connected to the sender yet, or has closed that connection as unused."""
    delivered: list[float] = []

    def network_of(place: Place) -> AgentNetwork:
        return AgentNetwork(place.network.config.with_changes(idle_link_s=5.0), place.planes)

    async def take(place: Place) -> None:
        async with network_of(place) as network:
            agent = await network.register_agent(9)
            for _ in pauses_s:
                await anext(agent)
            if stays_s:
                await asyncio.sleep(stays_s)

    async def send(place: Place) -> None:
        async with network_of(place) as network:
            agent = await network.register_agent(7)
            await network.registry.wait_for_agent(9)
            for pause_s in pauses_s:
                await asyncio.sleep(pause_s)
                await (await agent.send(9, b"")).delivered(1.0)
                delivered.append(pause_s)

    simulation = Simulation(0)
    try:
        simulation.start("taker", take)
        simulation.start("sender", send)
        direct(simulation.world, simulation.until(lambda: len(delivered) == len(pauses_s), 20.0, "the sender knows"))
    finally:
        simulation.close()
