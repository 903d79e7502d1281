"""A failed call carries its traceback, but only to a node that may administer the mesh."""

import asyncio
from dataclasses import dataclass

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh.base.process.tracebacks import remote_traceback

POLICY = b"""
[operators]
nodes = ["desk"]
may.do = "everything"

[customers]
nodes = ["customer"]
may.ask = ["price"]
"""


def price() -> int:
    raise KeyError("coffee")  # a line of source


@zmesh.actor
@dataclass
class Cart:
    @zmesh.function
    def add(self) -> None:
        raise KeyError("coffee")  # a line of source


async def traceback_of(call):
    with pytest.raises(zmesh.HandlerFailed) as failed:
        await call
    assert "a line of source" not in str(failed.value)
    return remote_traceback(failed.value)


@simulated
async def test_traceback_of_an_actor_is_the_same_from_its_owner_and_through_another_host(mesh):
    desk = await mesh.node("desk")
    for name in ("one", "two"):
        await (await mesh.node(name)).serve(Cart)
    await asyncio.sleep(10)
    (traceback,) = {await traceback_of(desk.remote(Cart.add)(key=str(key))) for key in range(8)}
    assert "a line of source" in traceback


@simulated
async def test_node_that_may_not_administer_gets_no_traceback(mesh):
    desk, customer = await mesh.node("desk"), await mesh.node("customer")
    await desk.serve(price)
    await asyncio.sleep(3)
    assert "a line of source" in await traceback_of(customer.remote(price)())
    await desk.apply_policy(POLICY)
    await asyncio.sleep(3)
    assert await traceback_of(customer.remote(price)()) == ""
    assert "a line of source" in await traceback_of(desk.remote(price)())
