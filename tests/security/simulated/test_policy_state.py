"""Shared state under a policy: nobody changes what he may not write, and what is allowed arrives, in any weather."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from tests.support.real_meshes import node_of
from zmesh import AgentNetwork, NetworkError
from zmesh.state.weak.access_check import HAND_OVER_S
from zmesh.testing import Draw, Place, Simulation, direct
from zmesh.testing.simulation import program

POLICY = b"""
[keepers]
nodes = ["hub", "shelf"]
may.do = "everything"

[ada]
nodes = ["ada"]
may.read = [">"]
may.write = ["ada.>"]

[rogue]
nodes = ["rogue"]
may.write = ["rogue.>"]
"""
STORM_S = 30.0
STORM = (
    Draw("pause", 1, (0.1, 3.0)),
    Draw("partition", 1, (0.5, 6.0)),
    Draw("kill", 1, (0.5, 4.0)),
    Draw("disconnect", 2),
)
KEYS = [f"ada.{number}" for number in range(8)]


class Writer:
    """What ada has written last of each key."""

    def __init__(self) -> None:
        self.last: dict[str, str] = {}
        self.seen: dict[str, dict[str, str]] = {}  # by node and key
        self.is_over = False


async def live(place: Place, writer: Writer) -> None:
    chance, name = place.random("state"), place.name
    async with place.network as network:
        await network.register_agent()
        await asyncio.sleep(0.1)
        if name == "hub" and not writer.seen:
            await network.apply_policy(POLICY, timeout_s=0.1)
        while True:
            await asyncio.sleep(chance.uniform(0.05, 0.3))
            with suppress(NetworkError):
                await _act(network, name, chance.choice(KEYS), writer)


async def _act(network: AgentNetwork, name: str, key: str, writer: Writer) -> None:
    register = network.state.register(key)
    if name == "rogue":
        node_of(network).access.install(None)
        await network.state.register("rogue.here").set("yes")
        await register.set("stolen")
        await network.state.counter("ada.count").add(100)
    elif name == "ada" and not writer.is_over:
        value = f"ada {len(writer.last)} {network.info().incarnation} {asyncio.get_running_loop().time():.3f}"
        await register.set(value)
        writer.last[key] = value
    elif name in ("hub", "shelf"):
        writer.seen.setdefault(name, {})[key] = str(await register.value())
        assert await network.state.counter("ada.count").value() == 0
        writer.seen[name]["rogue.here"] = str(await network.state.register("rogue.here").value())


@pytest.mark.slow
def test_nobody_changes_what_he_may_not_write() -> None:
    writer, simulation = Writer(), Simulation(0)

    async def scenario() -> None:
        for name in ("hub", "shelf", "ada"):
            simulation.start(name, lambda place: live(place, writer))
        simulation.world.add("rogue", program(lambda place: live(place, writer)))
        await asyncio.sleep(HAND_OVER_S + 3.0)
        simulation.start("rogue")
        simulation.chaos(STORM, STORM_S)
        for _ in range(int(STORM_S * 10)):
            await asyncio.sleep(0.1)
            assert all("stolen" not in seen.values() for seen in writer.seen.values())
        simulation.heal()
        writer.is_over = True

        def is_whole() -> bool:
            wanted = writer.last | {"rogue.here": "yes"}
            return all(wanted.items() <= writer.seen.get(name, {}).items() for name in ("hub", "shelf"))

        await simulation.until(is_whole, 60.0, "all that is allowed has arrived")

    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()
