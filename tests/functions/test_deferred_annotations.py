"""Annotations may name classes that are defined later, or imported only for type checkers."""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

import zmesh
from tests.support.meshes import simulated

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from decimal import Decimal


@zmesh.actor
@dataclass
class Till:
    @zmesh.function
    def total(self) -> Receipt:
        return Receipt(3)


@dataclass
class Receipt:
    cents: int


@simulated
async def test_decorators_and_singletons_do_not_evaluate_annotations(mesh):
    calls = []
    has_worked = asyncio.Event()

    @zmesh.lifespan
    async def resources(network) -> AsyncIterator[None]:
        yield

    @zmesh.middleware
    async def note(context) -> AsyncIterator[None]:
        calls.append("middleware")
        yield

    async def work(term: Decimal) -> None:
        has_worked.set()

    node = await mesh.node("desk")
    await node.serve(Till, middleware=[note])
    assert await node.remote(Till.total, key="one")() == Receipt(3)
    assert calls == ["middleware"]
    await node.coordinator.singleton("work", work)
    await has_worked.wait()


@simulated
async def test_a_parameter_whose_type_cannot_be_resolved_is_named(mesh):
    @zmesh.function
    def double(amount: Decimal) -> int: ...

    node = await mesh.node("desk")
    with pytest.raises(zmesh.UsageError, match="cannot resolve"):
        await node.serve(double)
