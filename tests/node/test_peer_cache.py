"""What a node remembers of where members were: how many, in which order, in which file, and what it makes of it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from zmesh.base.config import NetworkConfig
from zmesh.base.incidents import Incident, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.records import MemberEvent, MemberEventKind, NodeRecord
from zmesh.errors import KeystoreError
from zmesh.node.peer_cache import DIALLED_AT_ONCE, MAX_REMEMBERED, SAVE_INTERVAL_S, SCAN_INTERVAL_S, PeerCache
from zmesh.node.real_environment import KeystoreHome, take_identity
from zmesh.registry.registry import Registry
from zmesh.testing import World, direct


def _record(name: str, *, client: bool = False) -> NodeRecord:
    return NodeRecord(name, 1, 1, b"", "m", ("10.0.0.1",), 7650, 7651, 7652, 7653, client=client)


def _tell(registry: Registry, name: str, kind: MemberEventKind, host: str, *, client: bool = False) -> None:
    registry.table.apply(MemberEvent(kind, _record(name, client=client)), host, "")


class Case:
    """One node with its directory and its registry, and what it dials and reports."""

    def __init__(self, home: Path, *, has_bootstrap: bool = False, invited_at: tuple[str, ...] = ()) -> None:
        taken = take_identity(NetworkConfig(home=home, mesh="lab", node_id="self"))
        self.node_home = KeystoreHome(taken.keystore, taken.claim, invited_at)
        self.file = home / "lab" / "nodes" / "self" / "addresses"
        self.registry = Registry(lambda name: None, now_ms)
        self.registry.table.add_self(_record("self"), "10.0.0.1", "")
        self.dialled: list[list[tuple[str, int]]] = []
        self.reports: list[Incident] = []
        self.local_scans: list[bool] = []
        self.wakeup = asyncio.Event()
        self.awaited: set[str] = set()
        self.has_met_anybody = False
        self.expects_anybody = True
        self.peer_cache = PeerCache(
            self.node_home,
            self.registry,
            node_id="self",
            dial=self._dial,
            dial_local_nodes=lambda: self.local_scans.append(self.registry.is_alone),
            incidents=IncidentLog(self.reports.append),
            awaited=lambda: self.awaited,
            has_met_anybody=lambda: self.has_met_anybody,
            expects_anybody=lambda: self.expects_anybody,
            has_bootstrap=has_bootstrap,
            wakeup=self.wakeup,
        )

    def _dial(self, addresses: Sequence[tuple[str, int]], persistent: bool) -> None:
        assert not persistent
        self.dialled.append(list(addresses))

    def joined(self, *names: str) -> None:
        for name in names:
            _tell(self.registry, name, MemberEventKind.JOINED, f"10.0.1.{name[1:]}")
        self.wakeup.set()

    def lines(self) -> list[str]:
        return self.file.read_text().splitlines() if self.file.exists() else []


@pytest.fixture
def case(tmp_path: Path) -> Iterator[Case]:
    case = Case(tmp_path)
    yield case
    case.node_home.release()


async def _one_life(case: Case) -> None:
    case.peer_cache.start()
    await asyncio.sleep(0)
    await case.peer_cache.stop()


def _alone(case: Case, seconds: float) -> None:
    """One life of so many seconds on the virtual clock."""

    async def life() -> None:
        case.peer_cache.start()
        await asyncio.sleep(seconds)
        await case.peer_cache.stop()

    direct(World(0), life())


def _address(number: int) -> str:
    return f"tcp://10.0.1.{number}:7650"


def test_members_are_remembered_and_read_again(case: Case, tmp_path: Path) -> None:
    case.joined("n1", "n2")
    _tell(case.registry, "c1", MemberEventKind.JOINED, "10.0.1.9", client=True)  # gone by tomorrow
    asyncio.run(_one_life(case))
    assert sorted(case.lines()) == [_address(1), _address(2)]
    assert case.file.stat().st_mode & 0o777 == 0o600
    case.node_home.release()
    again = Case(tmp_path)
    asyncio.run(_one_life(again))
    assert sorted(again.dialled[0]) == [("10.0.1.1", 7650), ("10.0.1.2", 7650)]
    assert again.reports == []
    again.node_home.release()
    assert sorted(again.lines()) == [_address(1), _address(2)]  # alone at its end as well: nothing is forgotten


def test_the_addresses_of_a_join_string_are_stored_at_once(tmp_path: Path) -> None:
    case = Case(tmp_path, invited_at=(_address(1),))

    async def life() -> None:
        case.peer_cache.start()
        await asyncio.sleep(SAVE_INTERVAL_S / 2)
        assert case.lines() == [_address(1)]
        await case.peer_cache.stop()

    direct(World(0), life())
    case.node_home.release()


def test_the_address_of_a_relayed_member_is_not_remembered(case: Case) -> None:
    case.joined("n1")
    case.registry.table.apply(MemberEvent(MemberEventKind.JOINED, _record("laptop")), "192.168.1.2", "", relay="n1")
    asyncio.run(_one_life(case))
    assert case.lines() == [_address(1)]


def test_who_has_gone_makes_room_for_who_is_there(case: Case) -> None:
    case.joined(*(f"n{number}" for number in range(MAX_REMEMBERED)))
    asyncio.run(_one_life(case))
    assert len(case.lines()) == MAX_REMEMBERED
    for number in range(3):
        _tell(case.registry, f"n{number}", MemberEventKind.LEFT, "")
    case.joined("n100", "n101")
    asyncio.run(_one_life(case))
    lines = case.lines()
    assert len(lines) == MAX_REMEMBERED
    assert {_address(100), _address(101)} < set(lines)
    assert len({_address(0), _address(1), _address(2)} & set(lines)) == 1


def test_in_a_large_mesh_the_same_ones_are_kept_and_the_file_is_not_written_again(case: Case) -> None:
    case.joined(*(f"n{number}" for number in range(200)))
    asyncio.run(_one_life(case))
    lines = case.lines()
    assert len(lines) == MAX_REMEMBERED
    written = case.file.stat().st_ino  # a file that is replaced is another one
    case.joined("n201")
    asyncio.run(_one_life(case))
    assert (case.lines(), case.file.stat().st_ino) == (lines, written)


def test_a_few_are_dialled_at_once_and_the_next_ones_when_none_of_them_answers(case: Case) -> None:
    case.node_home.claim.remember([_address(number) for number in range(1, 20)])

    _alone(case, 70.0)
    assert [len(batch) for batch in case.dialled] == [DIALLED_AT_ONCE] * 6, "at 0, 2, 6, 14, 30 and 62 s"
    assert len({host for batch in case.dialled[:3] for host, _ in batch}) == 19


@pytest.mark.parametrize(("seed", "wait_s"), [("is down", 1.0), ("has accepted", 3.0), ("has answered", 36.0)])
def test_node_of_a_large_mesh_waits_for_its_seed_before_it_dials_others(
    tmp_path: Path, seed: str, wait_s: float
) -> None:
    case = Case(tmp_path, has_bootstrap=True)
    case.node_home.claim.remember([_address(number) for number in range(1, 20)])
    case.awaited = set() if seed == "is down" else {"seed"}
    case.has_met_anybody = seed == "has answered"

    async def life() -> None:
        case.peer_cache.start()
        await asyncio.sleep(wait_s - 0.1)
        assert case.dialled == []
        await asyncio.sleep(0.2)
        assert len(case.dialled) == 1
        await case.peer_cache.stop()

    direct(World(0), life())
    case.node_home.release()


def test_node_of_a_small_mesh_dials_its_former_peers_at_once(tmp_path: Path) -> None:
    case = Case(tmp_path, has_bootstrap=True)
    case.node_home.claim.remember([_address(1), _address(2)])
    _alone(case, 0.1)
    case.node_home.release()
    assert len(case.dialled) == 1


@pytest.mark.parametrize("has_bootstrap", [False, True])
def test_who_finds_nobody_says_so_once_unless_it_is_said_already(tmp_path: Path, has_bootstrap: bool) -> None:
    case = Case(tmp_path, has_bootstrap=has_bootstrap)
    case.node_home.claim.remember([_address(1)])

    _alone(case, 70.0)
    case.node_home.release()
    assert [notice.kind for notice in case.reports] == ([] if has_bootstrap else ["nobody_found"])
    if not has_bootstrap:
        assert "ZMESH_BOOTSTRAP" in case.reports[0].reason
        assert "--bootstrap tcp://HOST:PORT" in case.reports[0].reason
        assert "within 6 s" in case.reports[0].reason
        assert "1 address " in case.reports[0].reason


@pytest.mark.parametrize(("has_met_anybody", "expects_anybody"), [(True, True), (False, False)])
def test_a_node_that_has_met_a_peer_or_expects_none_reports_nothing(
    case: Case, has_met_anybody: bool, expects_anybody: bool
) -> None:
    case.node_home.claim.remember([_address(1)])
    case.has_met_anybody = has_met_anybody
    case.expects_anybody = expects_anybody
    _alone(case, 70.0)
    assert case.dialled
    assert case.reports == []


def test_the_first_node_of_a_mesh_is_alone_without_a_word(case: Case) -> None:

    _alone(case, 70.0)
    assert case.reports == []
    assert not case.file.exists()


@pytest.mark.parametrize(
    "content", [b"\xff\xfe", b"tcp://10.0.0.5:7650\nnonsense here\n", b"tcp://10.0.0.5:0\n", b"\n"]
)
def test_a_damaged_file_is_reported_and_rewritten(case: Case, content: bytes) -> None:
    case.file.write_bytes(content)
    case.file.chmod(0o600)
    with pytest.raises(KeystoreError, match="is corrupt"):
        case.node_home.remembered()
    case.joined("n1")
    asyncio.run(_one_life(case))
    assert [notice.kind for notice in case.reports] == ["addresses_unreadable"]
    assert str(case.file) in case.reports[0].reason
    assert case.lines() == [_address(1)]


def test_a_file_that_others_may_read_is_not_believed(case: Case) -> None:
    case.file.write_text("tcp://10.0.0.5:7650\n")
    case.file.chmod(0o644)
    asyncio.run(_one_life(case))
    assert [notice.kind for notice in case.reports] == ["addresses_unreadable"]
    assert case.dialled == []


def test_where_nothing_can_be_stored_that_is_reported(case: Case) -> None:
    case.joined("n1")

    async def life() -> None:
        case.peer_cache.start()
        case.file.mkdir()  # in the place of the file
        await case.peer_cache.stop()

    asyncio.run(life())
    assert [notice.kind for notice in case.reports] == ["addresses_not_stored"]
    assert str(case.file) in case.reports[0].reason


def test_a_client_remembers_nothing(tmp_path: Path) -> None:
    take_identity(NetworkConfig(home=tmp_path, mesh="lab", node_id="self")).release()
    client = take_identity(NetworkConfig(home=tmp_path, mesh="lab", client=True))
    asyncio.run(client.remember([_address(1)]))
    assert client.remembered() == ()
    client.release()
    assert list(tmp_path.rglob("addresses")) == []


def test_a_node_that_is_alone_keeps_scanning_for_local_nodes(case: Case) -> None:

    _alone(case, 10.5 * SCAN_INTERVAL_S)
    assert case.local_scans == [True] * 11
