"""The work that a node repeats, and the work for one change, do not grow with the number of members."""

from __future__ import annotations

import asyncio
import sys

from msgspec.structs import replace

from tests.support.real_meshes import node_of
from zmesh.base.records import AgentRecord, AuthorityPart, MemberEvent, MemberEventKind, NodeRecord
from zmesh.node.assembly import Node
from zmesh.registry.control_events import PeerNotice
from zmesh.testing import Place, Simulation, direct


def announce(node: Node, kind: MemberEventKind, record: NodeRecord, size: int) -> None:
    """Pass the node a notice of its control plane, about a member that exists nowhere else."""
    event = MemberEvent(kind, record)
    notice = PeerNotice(event=event, host="", curve_public=b"", fingerprint="", is_wide=True, members=size)
    node.member_events.notify(notice)


def with_members(size: int, work) -> object:
    """Run ``work(node, records)`` on a node that lists so many members, and return its result."""
    simulation = Simulation(1)
    results = []

    async def program(place: Place) -> None:
        await place.network.join_network()
        node = node_of(place.network)
        robot = replace(node.record, replicas=(), voters=(), strong=0, authority=AuthorityPart(0))
        records = [
            replace(robot, node_id=f"robot-{n}", machine=f"m{n}", hosts=(f"10.1.{n // 200}.{n % 200}",))
            for n in range(size)
        ]
        for record in records:
            announce(node, MemberEventKind.JOINED, record, size)
        await asyncio.sleep(25.0)
        results.append(await work(node, records))

    async def scenario() -> None:
        simulation.start("hub", program)
        await simulation.until(lambda: results, 100.0, "the work is done")

    direct(simulation.world, scenario())
    return results[0]


def test_calls_of_a_node_whose_members_change_and_join_do_not_depend_on_their_number() -> None:
    async def count_calls(node: Node, records: list[NodeRecord]) -> int:
        calls = 0

        def count(*_: object) -> None:
            nonlocal calls
            calls += 1

        sys.setprofile(count)
        try:
            for number, record in enumerate(records[:30]):
                changed = replace(record, version=9, agents=(AgentRecord(number + 1, ("robot",)),))
                announce(node, MemberEventKind.CHANGED, changed, len(records))
                announce(node, MemberEventKind.JOINED, replace(record, node_id=f"new-{number}"), len(records))
                await asyncio.sleep(1.0)
        finally:
            sys.setprofile(None)
        return calls

    assert with_members(1000, count_calls) - with_members(50, count_calls) < 2000


def test_renewals_are_spread_over_half_a_second_per_member_beyond_32() -> None:
    async def wait_s(node: Node, records: list[NodeRecord]) -> float:
        announce(node, MemberEventKind.CHANGED, replace(records[0], authority=AuthorityPart.FOUNDING), len(records))
        await asyncio.sleep(1.0)
        (issuer,) = node.administrator.issuers()
        return issuer.wait_s

    assert with_members(31, wait_s) == 0
    assert 0 < with_members(131, wait_s) < 50
