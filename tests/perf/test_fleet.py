"""The phases of the fleet benchmark on simulated nodes, where the counts repeat."""

import asyncio

import pytest

from perf.harness.fleet import PHASES, Robot
from tests.support.meshes import simulated
from tests.support.real_meshes import near_size

pytestmark = pytest.mark.computes
SIZE = 10


@simulated
async def test_fleet_loses_nothing_and_its_robots_have_few_links(mesh, monkeypatch):
    near_size(monkeypatch, 2)
    nodes = [await mesh.node(f"robot-{number}") for number in range(SIZE)]
    robots = [Robot(node, number, SIZE, 60) for number, node in enumerate(nodes)]
    for phase, steps in PHASES.items():
        for step in steps:
            assert await asyncio.gather(*map(step, robots)) == [0] * SIZE, step.__name__
        if phase == "commands":
            assert [node.statistics().peers_connected for node in nodes] == [SIZE - 1] + [1] * (SIZE - 1)
