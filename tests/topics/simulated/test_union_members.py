"""A subscriber declares only some classes of its publisher's union."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import pydantic
import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import until


@dataclass
class Approved:
    order: int


@dataclass
class Rejected:
    order: int


@dataclass
class Explained:
    order: int
    reason: str = "too late"


@dataclass
class Urgent(Approved):
    pass


@dataclass
class Renamed:
    order: int


class Paid(pydantic.BaseModel):
    order: int


class Refunded(pydantic.BaseModel):
    order: int


class Booked(msgspec.Struct, forbid_unknown_fields=True):
    order: int


class Voided(msgspec.Struct, forbid_unknown_fields=True):
    order: int


class Sent(NamedTuple):
    order: int


class Returned(NamedTuple):
    order: int


PAIRS = [(Approved, Rejected), (Approved, Explained), (Paid, Refunded), (Booked, Voided), (Sent, Returned)]


@pytest.mark.parametrize(("wanted", "other"), PAIRS + [pair[::-1] for pair in PAIRS])
@simulated
async def test_event_of_another_member_is_skipped(mesh, wanted, other):
    a = await mesh.node("a")
    async with a.topic("decisions", wanted).subscribe() as events:
        for topic in (a.topic("decisions", wanted | other), a.topic("decisions", other | wanted)):
            await topic.publish(other(order=1))
            await topic.publish(wanted(order=2))
            assert (await events.receive(10)).value == wanted(order=2)
        assert events.undecodable == 2


@pytest.mark.parametrize(
    ("subscribing", "publishing"),
    [
        ({}, {}),
        ({"queue": "q"}, {}),
        ({"newest": True}, {}),
        ({"last_values": True}, {"retain": True}),
    ],
    ids=str,
)
@simulated
async def test_every_form_of_subscription_skips_other_members(mesh, subscribing, publishing):
    a, b = await mesh.pair()
    paid = []

    async def publish():
        topic = a.topic("decisions.x", Approved | Rejected | Explained)
        for value in (Rejected(1), Explained(2), Approved(3)):
            await topic.publish(value, key=str(value.order), **publishing)

    @zmesh.subscriber("decisions.*", **subscribing)
    async def pay(decision: Approved) -> None:
        paid.append(decision)

    if "retain" in publishing:
        await publish()
    await b.serve(pay)
    if "retain" not in publishing:
        await publish()
    await until(lambda: paid, "the approval arrives")
    await asyncio.sleep(5)
    assert paid == [Approved(3)]


@pytest.mark.parametrize(
    ("declared", "sent", "expected"),
    [
        (Renamed, Rejected(1), Renamed(1)),
        (Approved | Renamed, Rejected(1), Renamed(1)),
        (Approved, Urgent(1), Urgent(1)),
        (Approved | Explained, Explained(1), Explained(1)),
        (dict, Explained(1), {"order": 1, "reason": "too late"}),
    ],
)
@simulated
async def test_copies_bases_and_plain_types_keep_their_events(mesh, declared, sent, expected):
    a = await mesh.node("a")
    async with a.topic("decisions", declared).subscribe() as events:
        await a.topic("decisions", Approved | Rejected | Explained | Urgent).publish(sent)
        assert (await events.receive(10)).value == expected


@simulated
async def test_list_with_another_member_is_skipped(mesh):
    a = await mesh.node("a")
    async with a.topic("decisions", list[Approved]).subscribe() as events:
        topic = a.topic("decisions", list[Approved | Rejected])
        await topic.publish([Approved(1), Rejected(2)])
        await topic.publish([Approved(3)])
        assert (await events.receive(10)).value == [Approved(3)]


@simulated
async def test_durable_event_of_another_member_is_skipped(mesh):
    a, b = await mesh.pair()
    async with b.topic("decisions", Approved).subscribe(queue="q", durable=True) as events:
        for value in (Rejected(1), Explained(2), Approved(3)):
            await a.topic("decisions", Approved | Rejected | Explained).publish(value, durable=True)
        assert (await events.receive(10)).value == Approved(3)
