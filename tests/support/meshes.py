"""``Mesh`` in the simulator, for tests of whole nodes that are about time: they keep the real constants.

The test and its nodes share one loop, as in ``tests.support.real_meshes``. So the test can cut a node off, but not
pause or kill it: such a node is a program with a loop of its own, from ``SimulatedMesh.program``.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, Test, config
from zmesh.base.model import message_sources, now_ms
from zmesh.testing import Host, Place, Process, Simulation, direct
from zmesh.testing.environment.node import SimulatedPlanes

LONGEST_S = 10 * PATIENCE_S  # of simulated time: nodes send heartbeats for ever, so a test that hangs would never end
LOOK_S = 0.02


class SharedLoopProcess(Process):
    """Passes the inputs of a host to a node that runs on the test's loop."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self.planes = SimulatedPlanes(host, asyncio.get_running_loop())

    def receive(self, now: float, sender: str, message: Any) -> None:
        self.planes.receive(now, sender, message)

    def disconnected(self, now: float, peer: str) -> None:
        self.planes.disconnected(now, peer)

    def handle_timeout(self, now: float) -> None:
        self.planes.handle_timeout(now)

    def next_deadline(self) -> float:
        """Soon in any case: the world asks only after an input, and the test may set a timer between two."""
        soon, due = self.host.now + LOOK_S, self.planes.next_deadline()
        return soon if due is None else min(soon, due)


class SimulatedMesh(Mesh):
    """Nodes with the preset ``lan``, each on a host of its name."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(Path("/simulated"))
        self.simulation = simulation

    @property
    def now(self) -> float:
        return self.simulation.world.now

    def network(self, node_id: str, **settings: Any) -> zmesh.AgentNetwork:
        world = self.simulation.world
        if node_id not in world.hosts:
            world.add(node_id, SharedLoopProcess).start()
        network = zmesh.AgentNetwork(self._config(node_id, settings), world.host(node_id).process.planes)
        self.nodes.append(network)
        return network

    def program(self, node_id: str, main: Callable[[zmesh.AgentNetwork], Awaitable[object]]) -> Host:
        """Start a node that can be paused and killed. It joins, runs ``main``, and stays."""
        settings = {"bootstrap": self.nodes[0].info().addresses}

        async def stay(place: Place) -> None:
            async with zmesh.AgentNetwork(self._config(node_id, settings), place.planes) as network:
                await main(network)
                await asyncio.Event().wait()

        return self.simulation.start(node_id, stay)

    def _config(self, node_id: str, settings: dict[str, Any]) -> zmesh.NetworkConfig:
        return config(self.home, node_id, **({"mesh": "simulated", "preset": "lan"} | settings))


def simulated(test: Test) -> Callable[..., None]:
    """Make a test of a coroutine function whose first argument is a ``SimulatedMesh``."""

    async def main(simulation: Simulation, arguments: dict[str, Any]) -> None:
        # The id of a job decides the jitter of its retries.
        ids = random.Random(1)
        message_sources.set((now_ms, lambda: ids.randbytes(16).hex()))
        async with asyncio.timeout(LONGEST_S), SimulatedMesh(simulation) as mesh:
            await test(mesh, **arguments)

    @functools.wraps(test)
    def runs(**arguments: Any) -> None:
        simulation = Simulation(1)
        try:
            direct(simulation.world, main(simulation, arguments))
        finally:
            simulation.close()

    _, *fixtures = inspect.signature(test).parameters.values()
    runs.__signature__ = inspect.Signature(fixtures)
    return runs
