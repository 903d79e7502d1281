"""A publisher with more retained topics than its memory holds."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.meshes import simulated
from tests.topics.simulated.test_retained_values import retained
from zmesh.messaging.groups.publisher import MAX_GROUPS


@pytest.fixture(params=[50, pytest.param(MAX_GROUPS, marks=pytest.mark.slow)])
def limit(request, monkeypatch):
    """The real limit takes many seconds to reach, so the quick tests lower it."""
    monkeypatch.setattr("zmesh.messaging.groups.groups.MAX_GROUPS", request.param)
    monkeypatch.setattr("zmesh.topics.retained.writer.MAX_GROUPS", request.param)
    return request.param


def publish(network, device, value):
    return network.topic(f"devices.{device}").publish(value, retain=True)


@simulated
async def test_gather_beyond_the_limit_stores_every_value(mesh, limit):
    network = await mesh.node("a")
    devices = range(limit + 120)
    await asyncio.gather(*(publish(network, device, device) for device in devices))
    assert sorted(await retained(network, "devices.*")) == list(devices)


@simulated
async def test_other_topics_do_not_keep_stored_values_from_being_evicted(mesh, limit):
    network = await mesh.node("a")
    await network.broadcast(b"")
    for device in range(limit):
        await publish(network, device, device)
    assert sorted(await retained(network, "devices.*")) == list(range(limit))


@simulated
async def test_value_that_is_published_just_before_an_eviction_is_stored(mesh, limit):
    network = await mesh.node("a")
    for device in range(limit):
        await publish(network, device, "old")
    assert await retained(network, "devices.0") == ["old"]
    await publish(network, 0, "new")
    await publish(network, limit, "new")
    assert await retained(network, "devices.0") == ["new"]
