"""Pairing over real connections: who may join, what a mistake costs, and what strangers can do."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from perf.harness.servers import free_port
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.base.config import PORTS_PER_NODE
from zmesh.base.incidents import IncidentLog
from zmesh.errors import InvitationError
from zmesh.node.admin import pairing
from zmesh.node.admin.pairing import JoinRequest, NearbyMesh, Pairing, PairingHello, PairingListener, ask_to_join
from zmesh.registry.discovery.addresses import Announcement
from zmesh.testing import World, direct

HOST = "127.0.0.1"


class House:
    """A pairing listener, and a guest who asks it."""

    def __init__(self) -> None:
        self.invited = 0
        self.requests: asyncio.Queue[JoinRequest] = asyncio.Queue()
        self.codes: asyncio.Queue[str] = asyncio.Queue()
        self.listener = PairingListener(PairingHello("lamp", "lab", "id"), self._invite, self.requests.put_nowait)
        self.port = 0

    def _invite(self) -> str:
        self.invited += 1
        return "zmesh1.secret"

    async def ask(self) -> str:
        return await ask_to_join((HOST,), self.port, "desk", self.codes.put_nowait, "id")


@contextlib.asynccontextmanager
async def house() -> AsyncIterator[House]:
    made = House()
    made.port = await made.listener.open(HOST, 0)
    try:
        yield made
    finally:
        await made.listener.close()


def another(code: str) -> str:
    return f"{(int(code.replace(' ', '')) + 1) % 10**6:06d}"


@in_loop
async def test_a_machine_is_admitted_by_the_code_that_it_shows() -> None:
    async with house() as at:
        asking = asyncio.create_task(at.ask())
        request = await at.requests.get()
        assert (request.name, request.host, request.is_open) == ("desk", HOST, True)
        await request.admit(await at.codes.get())
        assert await asking == "zmesh1.secret"
        assert not request.is_open
        with pytest.raises(InvitationError, match="is no longer asking to join"):
            await request.admit("123456")


@in_loop
async def test_each_code_allows_one_guess_and_three_are_shown() -> None:
    async with house() as at:
        asking = asyncio.create_task(at.ask())
        seen = set()
        for _ in range(pairing.CODES):
            request, code = await at.requests.get(), await at.codes.get()
            seen.add(code)
            with pytest.raises(InvitationError, match="wrong pairing code"):
                await request.admit(another(code))
        with pytest.raises(InvitationError, match="3 wrong pairing codes"):
            await asking
        assert len(seen) == pairing.CODES
        assert at.invited == 0


@in_loop
async def test_what_is_no_code_costs_no_guess() -> None:
    async with house() as at:
        asking = asyncio.create_task(at.ask())
        request = await at.requests.get()
        with pytest.raises(InvitationError, match="6 digits"):
            await request.admit("yes")
        await request.admit(await at.codes.get())
        assert await asking


@in_loop
async def test_a_machine_that_has_gone_cannot_be_admitted() -> None:
    async with house() as at:
        asking = asyncio.create_task(at.ask())
        request = await at.requests.get()
        asking.cancel()
        await until(lambda: not request.is_open, "the request is closed")
        with pytest.raises(InvitationError, match="is no longer asking"):
            await request.admit("123456")


@in_loop
async def test_strangers_hold_no_slot_for_long() -> None:
    """Connections that say nothing sensible are closed; beyond the limit they are not even listened to."""
    async with house() as at:
        for data in (b"GET / HTTP/1.1\r\n\r\n" * 10_000, b"\0\1\xc0", b""):
            reader, writer = await asyncio.open_connection(HOST, at.port)
            writer.write(data)
            if not data:
                writer.write_eof()
            with contextlib.suppress(ConnectionError):
                assert b"lamp" in await reader.read()  # the greeting, and nothing else
            writer.close()
        waiting = [await asyncio.open_connection(HOST, at.port) for _ in range(pairing.MAX_GUESTS)]
        with pytest.raises(InvitationError):
            await at.ask()
        for _, writer in waiting:
            writer.close()
        assert at.requests.empty()


@in_loop
async def test_the_last_slot_of_the_listener_is_usable_and_guests_that_leave_free_theirs() -> None:
    async with house() as at:
        waiting = [await asyncio.open_connection(HOST, at.port) for _ in range(pairing.MAX_GUESTS - 1)]
        for reader, _ in waiting:
            await reader.readuntil(b"lamp")
        for _ in range(2):
            asking = asyncio.create_task(at.ask())
            await asyncio.wait([asking, asked := asyncio.create_task(at.requests.get())], return_when="FIRST_COMPLETED")
            assert not asking.done()
            await asked.result().admit(await at.codes.get())
            assert await asking == "zmesh1.secret"
        for _, writer in waiting:
            writer.close()


@in_loop
async def test_nobody_there() -> None:
    port = free_port()
    with pytest.raises(InvitationError, match=f"cannot reach port {port} of {HOST}"):
        await ask_to_join((HOST,), port, "desk", print, "id")


@in_loop
async def test_an_address_at_which_another_mesh_answers_is_passed_over() -> None:
    async with house() as at:
        strangers: list[JoinRequest] = []
        other = PairingListener(PairingHello("desk", "own", "other id"), str, strangers.append)
        assert await other.open("127.0.0.2", at.port) == at.port
        try:
            mesh = NearbyMesh("lab", "id", "lamp", ("127.0.0.2", HOST), at.port)
            asking = asyncio.create_task(Desk().pairing.ask_to_join(mesh, at.codes.put_nowait))
            await until(lambda: strangers or not at.requests.empty(), "a mesh is asked")
            assert not strangers
            await at.requests.get_nowait().admit(await at.codes.get())
            assert await asking == "zmesh1.secret"
            with pytest.raises(InvitationError, match="another mesh answers"):
                await ask_to_join(("127.0.0.2",), at.port, "desk", print, "id")
        finally:
            await other.close()


@in_loop
async def test_a_listener_whose_port_is_taken_opens_on_another() -> None:
    async with house() as at:
        other = House()
        assert await other.listener.open(HOST, at.port) != at.port
        await other.listener.close()


# -- which mesh gives way ----------------------------------------------------------------------------------------------


class Desk:
    """The pairing of a node that started at 100, in the mesh "m"."""

    def __init__(self, *, is_alone: bool = True, seeds: tuple[tuple[str, int], ...] = ()) -> None:
        self.ports: list[int] = []
        self.reports: list[object] = []
        self.pairing = Pairing(
            hello=PairingHello("desk", "own", "m"),
            incarnation=100,
            home=Path("/data/zmesh"),
            seeds=seeds,
            listen_on=(HOST, 0),
            is_alone=lambda: is_alone,
            invite=lambda: "zmesh1.secret",
            update_pairing_port=self._announce,
            incidents=IncidentLog(self.reports.append),
            least_wait_s=PATIENCE_S,
        )

    async def _announce(self, port: int) -> None:
        self.ports.append(port)

    def hears(self, *nodes: dict[str, object]) -> list[NearbyMesh]:
        """The meshes that it offers to join, after these announcements and a minute on the virtual clock."""

        async def main() -> list[NearbyMesh]:
            for node in nodes:
                usual = {"node_id": "lamp", "mesh": "lab", "mesh_id": "id", "hosts": ("192.0.2.1",), "port": 7650}
                self.pairing.heard(Announcement(**usual | node))
            await asyncio.sleep(60.0)
            asyncio.get_running_loop().call_later(1.0, self.pairing.close)
            return [mesh async for mesh in self.pairing.meshes()]

        return direct(World(0), main())


@pytest.mark.parametrize(
    ("is_alone", "other", "gives_way"),
    [
        (True, {"is_alone": False, "incarnation": 101}, True),
        (False, {"is_alone": False, "incarnation": 99}, False),
        (True, {"is_alone": True, "incarnation": 99, "mesh_id": "z"}, True),
        (True, {"is_alone": True, "incarnation": 101, "mesh_id": "a"}, False),
        (True, {"is_alone": True, "incarnation": 100, "mesh_id": "a"}, True),
        (True, {"is_alone": True, "incarnation": 100, "mesh_id": "z"}, False),
    ],
)
def test_a_node_that_is_alone_joins_a_larger_mesh_or_one_that_started_earlier(
    is_alone: bool, other: dict[str, object], gives_way: bool
) -> None:
    desk = Desk(is_alone=is_alone)
    assert (len(desk.hears(other)), len(desk.reports)) == (gives_way, gives_way)


def test_a_mesh_is_offered_and_reported_once_with_the_last_pairing_port_that_it_opened() -> None:
    desk = Desk()
    (mesh,) = desk.hears(
        {}, {"pairing_port": 1}, {"pairing_port": 2}, {"node_id": "other", "pairing_port": 2}, {"node_id": "other"}
    )
    assert (mesh.node_id, mesh.door, len(desk.reports)) == ("lamp", 2, 1)


def test_announcements_of_ever_more_meshes_are_ignored() -> None:
    nodes = [{"mesh_id": f"mesh {number}"} for number in range(pairing.MAX_MESHES + 1)]
    assert len(Desk().hears(*nodes)) == pairing.MAX_MESHES


def test_a_node_waits_until_all_of_its_addresses_have_refused_it() -> None:
    async def main() -> None:
        desk = Desk().pairing
        waiting = asyncio.create_task(desk.refused_everywhere(["tcp://192.0.2.1:7650", "tcp://localhost:7660"]))
        for refusal in ("tcp://192.0.2.2:7650", "tcp://127.0.0.1:7660", "tcp://192.0.2.1:7650"):
            assert not waiting.done()
            desk.refused_at(refusal)
            await asyncio.sleep(1.0)
        assert waiting.done()

    direct(World(0), main())


@in_loop
async def test_the_mesh_at_a_given_address_is_known_by_its_pairing_port() -> None:
    async with house() as at:
        port = at.port - PORTS_PER_NODE
        desk, address = Desk(seeds=((HOST, port),)).pairing, f"tcp://{HOST}:{port}"
        lab = NearbyMesh("lab", "id", "lamp", (HOST,), at.port)
        async with contextlib.aclosing(desk.meshes()) as meshes:
            assert await anext(meshes) == lab
        assert await desk.other_mesh_at([address]) is None, "it has not refused this node"
        desk.refused_at(address)
        assert await desk.other_mesh_at([address]) == (address, lab)


@in_loop
async def test_the_pairing_port_is_open_and_announced_only_while_somebody_waits_for_requests() -> None:
    desk, codes = Desk(), asyncio.Queue[str]()
    async with contextlib.aclosing(desk.pairing.requests()) as requests:
        first = asyncio.ensure_future(anext(requests))
        await until(lambda: desk.ports, "the pairing port is open")
        asking = asyncio.create_task(ask_to_join((HOST,), desk.ports[0], "guest", codes.put_nowait, "m"))
        await (await first).admit(await codes.get())
        assert await asking == "zmesh1.secret"
    assert desk.ports[1:] == [0]
