"""Lists of topics include those that have only retained values."""

import asyncio

from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from tests.topics.simulated.test_retained_values import HUB, TOPICS_ONLY
from zmesh.frontend.authorization import ClientRights, Frontend
from zmesh.frontend.topics import list_topics


async def topics_of(network, pattern=">"):
    listing = await list_topics(ClientRights(network, Frontend.COMMAND), pattern, 5)
    assert listing.unreached == []
    return {topic.topic: topic for topic in listing.topics}


@simulated
async def test_only_values_that_a_subscriber_would_get_are_listed(mesh):
    desk, laptop = await mesh.pair()
    for number in range(250):
        await desk.topic("rooms").publish("x" * 2000, key=f"room-{number}", retain=True)
    await desk.topic("brief").publish(1, retain=True, ttl_s=20)
    await desk.topic("cleared").publish(1, retain=True)
    await desk.topic("cleared").clear_retained()
    await asyncio.sleep(10)
    assert (await topics_of(laptop))["brief"].retained == 1
    await asyncio.sleep(20)

    listed = await topics_of(laptop)
    assert {name: topic.retained for name, topic in listed.items()} == {"rooms": 250, "brief": 0, "cleared": 0}
    assert listed["rooms"].retained_values == []
    (rooms,) = (await topics_of(laptop, "rooms")).values()
    assert (rooms.retained, len({value.key for value in rooms.retained_values})) == (250, 200)


@simulated
async def test_a_server_counts_only_the_topics_that_the_asking_node_may_watch(mesh):
    hub, phone = await mesh.pair()
    await hub.apply_policy(HUB + TOPICS_ONLY)
    for name in "open", "secret":
        await hub.topic(name).publish(1, retain=True)
    await asyncio.sleep(10)
    assert (await node_of(phone).retained.listing(">", 5)).counts == {"open": 1}
