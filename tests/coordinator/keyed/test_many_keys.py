"""A burst of requests for many keys."""

from __future__ import annotations

import asyncio
from collections import Counter

from tests.support.meshes import simulated
from zmesh.coordinator.keyed.runner import BURST_KEYS, STARTS_PER_ITERATION


@simulated
async def test_turns_of_a_burst_start_gradually_and_all_run_concurrently(mesh):
    keys = BURST_KEYS + 10 * STARTS_PER_ITERATION
    barrier = asyncio.Barrier(keys)
    iterations = []
    iteration = 0

    def count_iteration():
        nonlocal iteration
        iteration += 1

    class Guest:
        async def handle(self, message):
            if message.payload:
                if iteration not in iterations:
                    asyncio.get_running_loop().call_soon(count_iteration)
                iterations.append(iteration)
                await barrier.wait()

    network = await mesh.node("a")
    guests = await network.coordinator.keyed("guests", lambda _key, _state: Guest())
    await asyncio.gather(*(guests.request(str(key)) for key in range(keys)))
    await asyncio.gather(*(guests.request(f"new {key}", b"wait") for key in range(keys)))
    assert max(Counter(iterations[BURST_KEYS:]).values()) <= STARTS_PER_ITERATION
