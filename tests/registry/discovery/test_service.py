"""Which of the nodes that it finds a node dials."""

from __future__ import annotations

from asyncio import CancelledError, create_task
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from tests.registry.discovery.clock import on_virtual_clock
from tests.support.real_meshes import until
from zmesh.registry.discovery.addresses import DiscoveredNode
from zmesh.registry.discovery.service import AT_ONCE, Candidates

LISTED = [DiscoveredNode((f"10.0.0.{number}",), 7650, "test") for number in range(1, 101)]


class Found:
    """``Candidates``, with what they do."""

    def __init__(self) -> None:
        self.dialled: set[tuple[str, int]] = set()
        self.members: set[tuple[str, int]] = set()
        self.times = 0
        self.persistent: set[tuple[str, int]] = set()
        self.candidates = Candidates(self._dial, self.dialled.difference_update, lambda: self.members)

    def _dial(self, addresses: Sequence[tuple[str, int]], persistent: bool) -> None:
        self.persistent.update(addresses if persistent else ())
        self.dialled.update(addresses)
        self.times += 1


@asynccontextmanager
async def dialling() -> AsyncIterator[Found]:
    found = Found()
    running = create_task(found.candidates.dial_strangers())
    try:
        yield found
    finally:
        running.cancel()
        with pytest.raises(CancelledError):
            await running


def test_a_few_possible_copies_are_dialled_at_once_even_by_a_node_that_has_members() -> None:
    found = Found()
    found.members = {("10.0.0.1", 7650)}
    found.candidates.add(replace(LISTED[0], may_be_copy=True))
    found.candidates.add(LISTED[1])
    assert not found.dialled
    assert not found.candidates.has_possible_copy()
    for node in LISTED[2:]:
        found.candidates.add(replace(node, may_be_copy=True))
    assert len(found.dialled) == AT_ONCE
    assert found.candidates.has_possible_copy()
    found.members |= found.dialled
    assert not found.candidates.has_possible_copy()


@on_virtual_clock
async def test_of_many_nodes_a_few_are_dialled_and_the_others_if_they_do_not_become_members() -> None:
    async with dialling() as found:
        for node in LISTED:
            found.candidates.add(node)
        await until(lambda: found.dialled, "some are dialled")
        assert len(found.dialled) == AT_ONCE
        strangers = [("10.0.0.7", 7650), ("10.0.0.8", 7650)]
        found.members = {(node.hosts[0], node.port) for node in LISTED} - set(strangers)
        await until(lambda: found.dialled.issuperset(strangers), "those who are no members are dialled")
        assert len(found.dialled) <= AT_ONCE + 2


@on_virtual_clock
async def test_a_client_is_dialled_only_once_and_only_if_no_server_is_found() -> None:
    first = DiscoveredNode(("10.0.1.1",), 20000, "test", is_client=True)
    second = DiscoveredNode(("10.0.1.2",), 20000, "test", is_client=True)
    async with dialling() as found:
        found.candidates.add(first)
        await until(lambda: found.dialled, "the client is dialled")
        found.candidates.add(second)
        found.candidates.add(LISTED[0])
        await until(lambda: found.times > 1, "the server is dialled")
        assert found.dialled == {("10.0.1.1", 20000), ("10.0.0.1", 7650)}
        assert found.persistent == {("10.0.0.1", 7650)}


@on_virtual_clock
async def test_a_member_that_was_lost_and_is_listed_is_dialled_again() -> None:
    async with dialling() as found:
        found.members = {("10.0.0.1", 7650), ("10.0.0.2", 7650)}
        found.candidates.add(LISTED[0])
        found.members = {("10.0.0.2", 7650)}
        await until(lambda: found.dialled == {("10.0.0.1", 7650)}, "it is dialled")


@on_virtual_clock
async def test_an_address_is_forgotten_when_nobody_names_it_any_more() -> None:
    async with dialling() as found:
        twice = DiscoveredNode(LISTED[0].hosts, 7650, "another way")
        found.candidates.add(LISTED[0])
        found.candidates.dial(twice)
        await until(lambda: found.times == 2, "both are dialled")
        found.candidates.remove(LISTED[0])
        assert found.dialled == {("10.0.0.1", 7650)}
        found.candidates.remove(twice)
        assert found.dialled == set()
