"""A publisher that is held back for long says by whom, and what to do."""

import asyncio

import pytest

from tests.messaging.groups.simulated.test_throttles import Reader, Writer, directed, nodes
from tests.support.real_meshes import node_of
from zmesh import Overflow
from zmesh.messaging.protocol.topic_codec import BacklogQuery


def held_back(caplog):
    return [message for message in caplog.messages if "held back" in message]


# At 0.5 s for each row, a throttle holds the publisher back. At 0.05 s, only the full window does.
@pytest.mark.parametrize(
    ("places", "seconds", "topics"), [("ab", 0.5, 1), ("ab", 0.05, 1), ("aa", 0.5, 1), ("aa", 0.05, 1), ("ab", 0.1, 40)]
)
@directed
async def test_a_long_wait_names_the_topic_the_subscriber_and_the_options_once(mesh, caplog, places, seconds, topics):
    a, b = await nodes(mesh, places)
    reader = await Reader(seconds).as_function(b)
    writer = Writer(a, 700, topics=topics, pause_s=0.001)
    await asyncio.sleep(9)
    assert held_back(caplog) == []
    await asyncio.sleep(16)
    (warning,) = held_back(caplog)
    for part in ("'rows.", "save()", f"node {b.name}", "overflow=Overflow.DROP_OLDEST", "wait=False"):
        assert part in warning
    reader.seconds = 0
    await writer.done


@directed
async def test_the_warning_names_the_slowest_of_several_subscribers(mesh, caplog):
    a, b, c = await nodes(mesh, "abc")
    await Reader(0.01).as_agent(c)
    await Reader(0.01).as_agent(b)
    await Reader(0.05).as_function(b)
    await Writer(a, 300).done
    (warning,) = held_back(caplog)
    assert "save()" in warning


@directed
async def test_the_warning_names_the_node_if_it_does_not_name_its_subscriber(mesh, caplog):
    a, b = await nodes(mesh, "ab")
    node_of(b.network).agent_manager.groups.unicast.register(BacklogQuery, lambda *_: None)
    await Reader(0.05).as_function(b)
    await Writer(a, 600).done
    (warning,) = held_back(caplog)
    assert "a subscriber on node b" in warning


@directed
async def test_occasional_waits_cause_no_warning(mesh, caplog):
    a, b = await nodes(mesh, "ab")
    await Reader(0.05).as_function(b)
    for _ in range(3):
        await Writer(a, 130).done
        await asyncio.sleep(31)
    assert held_back(caplog) == []


@pytest.mark.parametrize("places", ["ab", "aa"])
@directed
async def test_a_wait_that_the_subscriber_has_chosen_causes_no_warning(mesh, caplog, places):
    a, b = await nodes(mesh, places)
    reader = Reader()
    agent = await b.agent(handler=lambda message: reader.read(message.payload), concurrency=1)
    await b.call(agent.join_group, "rows.*", overflow=Overflow.BLOCK)
    await Writer(a).done
    assert held_back(caplog) == []
