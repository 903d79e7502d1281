"""A publisher holds the messages of a queue group whose members are all unreachable."""

import asyncio

import pytest

from tests.messaging.groups.real.test_queues import GROUP, QUEUE, members_known
from tests.support.meshes import simulated

MIB = 1024 * 1024


async def start(mesh):
    """Return the publisher's node and agent, and the numbers that the only member has received."""
    got = []

    async def member(network):
        agent = await network.register_agent(1, handler=lambda message: got.append(int(message.payload[:8])))
        await agent.join_group(GROUP, queue=QUEUE)

    network = await mesh.node("a")
    mesh.program("b", member)
    await members_known(network, 1)
    return network, await network.register_agent(7), got


async def publish(publisher, numbers, size_bytes):
    for number in numbers:
        await publisher.publish(GROUP, str(number).encode().ljust(size_bytes))
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("size_bytes", [16_000, 40_000])
@simulated
async def test_short_outages_lose_no_message(mesh, size_bytes):
    _, publisher, got = await start(mesh)
    publishing = asyncio.create_task(publish(publisher, range(300), size_bytes))
    for _ in range(2):
        with mesh.simulation.partition("b"):
            await asyncio.sleep(8)
        await asyncio.sleep(8)
    await publishing
    await asyncio.sleep(5)
    assert got == list(range(300))


@pytest.mark.parametrize("ending", ["another member joins", "the member stays away", "the publisher leaves"])
@simulated
async def test_publisher_holds_one_window_without_waiting_and_counts_what_it_loses(mesh, ending):
    network, publisher, _ = await start(mesh)
    with mesh.simulation.partition("b"):
        await asyncio.sleep(8)
        async with asyncio.timeout(1):
            await publish(publisher, range(7), MIB)
        assert network.statistics().lost_unknown_agent == 3
        if ending == "another member joins":
            got = []
            await (await network.register_agent(2, handler=got.append)).join_group(GROUP, queue=QUEUE)
            await mesh.simulation.until(lambda: len(got) == 4, 5)
        elif ending == "the member stays away":
            await mesh.simulation.until(lambda: network.statistics().lost_unknown_agent == 7, 40)
        else:
            async with asyncio.timeout(10):
                await network.leave_network()
