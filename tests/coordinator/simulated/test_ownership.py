"""An agent id belongs to the node that registered it first, until that gives it up or is gone.

Nodes in the simulator register agent 7 when the director says so. Each asks it all the time, as agents of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from zmesh import AgentMessage, AgentNetwork, NetworkConfig, NetworkError
from zmesh.base.config import Timings
from zmesh.testing import Place, Simulation, direct, inspect_node

CONFIG = NetworkConfig(mesh="simulated", timings=Timings(resume_window_s=30.0, forget_after_s=60.0))
SETTLED_S = 12.0  # a node that is gone has been removed by then, and a mesh that was cut is whole again


class Mesh:
    """Says who has agent 7, and hears whom it reaches from where."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.has_it: set[str] = set()
        self.reached: dict[str, str] = {}  # by who asks: the node that has answered last
        self.told: dict[str, list[str]] = {}  # incidents, by node

    async def run_node(self, place: Place) -> None:
        """The program of a node."""
        name = place.name

        async def answer(_: AgentMessage) -> bytes:
            return name.encode()

        async with AgentNetwork(CONFIG, place.planes) as network:
            asker = await network.register_agent()
            owned = None
            while True:
                if name in self.has_it and owned is None:
                    owned = await network.register_agent(7, handler=answer)
                elif name not in self.has_it and owned is not None:
                    await owned.close()
                    owned = None
                if owned is None:  # its own agent is nearer than any other
                    answered_by = ""
                    with suppress(NetworkError):
                        answered_by = (await asker.request(7, timeout_s=0.5)).payload.decode()
                    self.reached[name] = answered_by
                self.told[name] = [each.reason for each in inspect_node(network).incidents_of("shared_agent_id")]
                await asyncio.sleep(0.2)

    def start(self, *names: str) -> None:
        for name in names:
            self._simulation.start(name, self.run_node)

    async def reaches(self, expected: dict[str, str]) -> None:
        """Wait until these nodes reach agent 7 on those, and see that it stays so."""
        await self._simulation.until(lambda: self._is(expected), 40.0, f"{expected} instead of {self.reached}")
        for _ in range(20):
            await asyncio.sleep(0.5)
            assert self._is(expected), (expected, self.reached)

    def _is(self, expected: dict[str, str]) -> bool:
        return all(self.reached.get(name) == owner for name, owner in expected.items())


def run(scenario: Callable[[Simulation, Mesh], Awaitable[None]]) -> None:
    simulation = Simulation(1)
    mesh = Mesh(simulation)
    try:
        direct(simulation.world, scenario(simulation, mesh))
    finally:
        simulation.close()


def test_a_second_node_gets_nothing_until_the_first_gives_the_id_up() -> None:
    async def scenario(_: Simulation, mesh: Mesh) -> None:
        mesh.start("zoe", "abe", "asker")  # the names are in another order than the claims
        mesh.has_it = {"zoe"}
        await mesh.reaches({"asker": "zoe", "abe": "zoe"})
        mesh.has_it = {"zoe", "abe"}
        mesh.start("newcomer")
        await mesh.reaches({"asker": "zoe", "newcomer": "zoe"})
        assert "agent 7 was registered on node zoe, and later also on this node" in mesh.told["abe"][0]
        assert "agent 7 was registered on this node, and later also on node abe" in mesh.told["zoe"][0]
        mesh.has_it = {"abe"}
        await mesh.reaches({"asker": "abe", "newcomer": "abe", "zoe": "abe"})
        mesh.has_it = {"abe", "zoe"}
        await mesh.reaches({"asker": "abe", "newcomer": "abe"})

    run(scenario)


def test_the_id_of_a_node_that_is_gone_goes_to_the_next_one_and_stays_there_if_it_restarts() -> None:
    async def scenario(simulation: Simulation, mesh: Mesh) -> None:
        mesh.start("zoe", "abe", "asker")
        mesh.has_it = {"zoe"}
        await mesh.reaches({"asker": "zoe"})
        mesh.has_it = {"zoe", "abe"}
        await mesh.reaches({"asker": "zoe"})
        simulation.power_off("zoe")
        await mesh.reaches({"asker": "abe"})
        simulation.restart("zoe")
        mesh.start("newcomer")
        await mesh.reaches({"asker": "abe", "newcomer": "abe"})

    run(scenario)


def test_where_two_parts_of_a_mesh_meet_again_all_agree_on_the_earlier_one() -> None:
    async def scenario(simulation: Simulation, mesh: Mesh) -> None:
        mesh.start("zoe", "abe", "left", "right")
        await mesh.reaches({"left": "", "right": ""})
        with simulation.partition("abe", "left"):
            await asyncio.sleep(SETTLED_S)
            mesh.has_it = {"zoe"}
            await mesh.reaches({"left": "", "right": "zoe"})
            mesh.has_it = {"zoe", "abe"}
            await mesh.reaches({"left": "abe", "right": "zoe"})
        mesh.start("newcomer")
        await mesh.reaches({"left": "zoe", "right": "zoe", "newcomer": "zoe"})
        assert "agent 7 was registered on node zoe" in mesh.told["abe"][0]

    run(scenario)
