"""A program with an older class rewrites typed values, and keeps the fields that it does not know."""

from __future__ import annotations

import dataclasses
import gc
import weakref
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypedDict

import msgspec
import numpy as np
import pydantic
import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from zmesh import State


@dataclass
class OldItem:
    sku: int


@dataclass
class NewItem:
    sku: int
    is_gift: bool = False


@dataclass
class OldCart:
    total: int
    items: list[OldItem] = field(default_factory=list)


@dataclass
class NewCart:
    total: int
    items: list[NewItem] = field(default_factory=list)
    coupon: str = ""


class Handle(NamedTuple):
    read: Callable[[], Awaitable[Any]]
    write: Callable[[Any], Awaitable[object]]


def key(state: State, kind: object) -> Handle:
    return Handle(state.key("key", kind).get, state.key("key", kind).put)


def strong_key(state: State, kind: object) -> Handle:
    return Handle(state.strong("strong", kind).get, state.strong("strong", kind).put)


def compare_and_set(state: State, kind: object) -> Handle:
    strong = state.strong("compared", kind)

    async def write(value: object) -> None:
        assert await strong.compare_and_set(await strong.get(), value)

    return Handle(strong.get, write)


def transaction(state: State, kind: object) -> Handle:
    async def write(value: object) -> None:
        async def change(transaction: zmesh.Transaction) -> None:
            await transaction.get("transacted", kind)
            transaction.put("transacted", value, kind)

        await state.transact(change)

    return Handle(lambda: state.transact(lambda transaction: transaction.get("transacted", kind)), write)


def register(state: State, kind: object) -> Handle:
    return Handle(state.register("register", kind).value, state.register("register", kind).set)


def multi_register(state: State, kind: object) -> Handle:
    values = state.multi_register("multi", kind)

    async def read() -> object:
        (value,) = await values.value()
        return value

    return Handle(read, values.set)


def map_field(state: State, kind: object) -> Handle:
    fields = state.map("map", kind)
    return Handle(lambda: fields.get("field"), lambda value: fields.set("field", value))


HANDLES = (key, strong_key, compare_and_set, transaction, register, multi_register, map_field)


@simulated
async def test_unknown_fields_stay_with_their_objects(mesh: SimulatedMesh) -> None:
    state = (await mesh.node("a")).state
    for handle in HANDLES:
        old = handle(state, OldCart)
        new = handle(state, NewCart)
        await new.write(NewCart(1, [NewItem(1, is_gift=True), NewItem(2)], coupon="spring"))
        cart = await old.read()
        for total in (2, 3):
            cart.total = total
            cart.items.insert(0, OldItem(10 * total))
            await old.write(cart)
        items = [NewItem(30), NewItem(20), NewItem(1, is_gift=True), NewItem(2)]
        assert await new.read() == NewCart(3, items, coupon="spring"), handle


@simulated
async def test_a_copy_inherits_the_fields_of_the_value_that_it_replaces(mesh: SimulatedMesh) -> None:
    state = (await mesh.node("a")).state
    for handle in HANDLES:
        old = handle(state, OldCart)
        new = handle(state, NewCart)
        await new.write(NewCart(1, [NewItem(1, is_gift=True)], coupon="spring"))
        for total in (2, 3):
            await old.write(dataclasses.replace(await old.read(), total=total))
        assert await new.read() == NewCart(3, [NewItem(1, is_gift=True)], coupon="spring"), handle


@simulated
async def test_a_moved_value_keeps_its_fields_and_its_successor_gets_none(mesh: SimulatedMesh) -> None:
    state = (await mesh.node("a")).state
    await state.key("open", NewCart).put(NewCart(1, coupon="spring"))
    await state.map("paid", OldCart).set("ada", await state.key("open", OldCart).get())
    await state.delete("open")
    await state.key("open", OldCart).put(OldCart(0))
    assert await state.map("paid", NewCart).value() == {"ada": NewCart(1, coupon="spring")}
    assert await state.key("open", NewCart).get() == NewCart(0)


class OldStruct(msgspec.Struct):
    total: int


class OldModel(pydantic.BaseModel):
    total: int


class OldDict(TypedDict):
    total: int


@dataclass(frozen=True, slots=True)
class OldSlots:
    total: int


@pytest.mark.parametrize("old_kind", [OldStruct, OldModel, OldDict, OldSlots])
@simulated
async def test_every_kind_of_class_keeps_every_kind_of_field(mesh: SimulatedMesh, old_kind: type) -> None:
    state = (await mesh.node("a")).state
    extras = [b"\xff\x00", datetime(2030, 5, 1, tzinfo=UTC), float("inf"), np.arange(3), 2**63]
    for extra in extras:
        new_kind = dataclasses.make_dataclass("New", [("total", int), ("extra", type(extra))])
        for handle in (key, map_field):
            await handle(state, new_kind).write(new_kind(1, extra))
            old = handle(state, old_kind)
            await old.write(await old.read())
            await old.write(old_kind(total=2))
            found = await handle(state, new_kind).read()
            assert found.total == 2
            assert np.array_equal(found.extra, extra), (handle, extra)


@simulated
async def test_objects_with_unknown_fields_are_released_unless_they_are_in_use(mesh: SimulatedMesh) -> None:
    state = (await mesh.node("a")).state
    cart = NewCart(1, coupon="x" * 100_000)
    await state.key("cart", NewCart).put(cart)
    old = state.key("cart", OldCart)
    kept = await old.get()
    dropped = weakref.ref(await old.get())
    for _ in range(20):
        await old.get()
    gc.collect()
    assert dropped() is None
    await state.key("copy", OldCart).put(kept)
    assert await state.key("copy", NewCart).get() == cart
