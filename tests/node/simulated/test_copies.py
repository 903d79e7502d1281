"""Copies of one machine, as after cloning an SD card: the one that has run longer continues, and the others wait."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

import zmesh
from zmesh import AgentNetwork, ConsistencyLevel, MinorityPartition
from zmesh.node.joining import COPY_TIMEOUT_S
from zmesh.node.peer_finder import PeerFinder
from zmesh.testing import Host, Place, Simulation
from zmesh.testing.conditions import between
from zmesh.testing.simulation import program

# A copy is noticed within a few handshakes. It has gone after five silent rounds, and the next must then be admitted.
NOTICED_S = 3.0
TAKEN_OVER_S = 15.0


class Board:
    """A program on a simulated host. ``name`` says where it runs, and ``identity`` whose keys it has."""

    def __init__(self, simulation: Simulation, name: str, identity: str, seeds: tuple[str, ...] | None) -> None:
        self._simulation = simulation
        self._settings: dict[str, Any] = {}
        if seeds is not None:
            self._settings = {"mdns": False, "bootstrap": tuple(f"tcp://{seed}:7650" for seed in seeds)}
        self.warnings: list[str] = []
        self.is_joined = False
        self.host: Host = simulation.world.add(
            name, program(self._main), identity=identity, address=name.replace("/", ".")
        )

    async def _main(self, place: Place) -> None:
        self.network = AgentNetwork(place.network.config.with_changes(**self._settings), place.planes)
        noting = asyncio.create_task(self._note_warnings())
        await self.network.join_network()
        self.is_joined = True
        await noting

    async def _note_warnings(self) -> None:
        async for incident in self.network.incidents():
            assert incident.kind != zmesh.IncidentKind.INTERNAL_ERROR, incident.reason
            if incident.kind == zmesh.IncidentKind.COPIED_MACHINE:
                self.warnings.append(incident.reason)

    def start(self) -> Board:
        self.is_joined = False
        self.host.start()
        self._simulation.world.converge(lambda: [] if self.is_joined else ["it has not joined"], 10.0, every_s=0.01)
        return self

    def do[T](self, action: Callable[[AgentNetwork], Awaitable[T]]) -> T:
        tasks: list[asyncio.Task[T]] = []

        async def act() -> T:
            return await action(self.network)

        def begin(now: float) -> None:
            process = self.host.process
            tasks.append(process.loop.create_task(act()))
            process.handle_timeout(now)

        self.host.call(begin)
        self._simulation.world.converge(lambda: [] if tasks and tasks[0].done() else ["it runs"], 60.0, every_s=0.01)
        return tasks[0].result()

    @property
    def role(self) -> str:
        reasons = [each.reason for each in self.network.problems() if each.kind == zmesh.IncidentKind.COPIED_MACHINE]
        if not reasons:
            return "only"
        return "waits" if "refuses writes" in reasons[0] else "continues"

    def address_of(self, node_id: str) -> str | None:
        nodes = self.network.registry.nodes(zmesh.NodeStatus.ACTIVE)
        return next((node.address for node in nodes if node.node_id == node_id), None)


class Site:
    def __init__(self, seed: int) -> None:
        self.simulation = Simulation(seed)
        self.world = self.simulation.world

    def add(self, name: str, identity: str = "", *, seeds: tuple[str, ...] | None = None) -> Board:
        return Board(self.simulation, name, identity or name, seeds)

    def start(self, name: str, identity: str = "", *, seeds: tuple[str, ...] | None = None) -> Board:
        board = self.add(name, identity, seeds=seeds).start()
        self.world.run_for(2.0)
        return board

    def expect(self, roles: dict[Board, str], within_s: float = NOTICED_S) -> None:
        """Wait for these roles, and check that they last."""

        def complaints() -> list[str]:
            return [f"{board.host.name}: {board.role}" for board, role in roles.items() if board.role != role]

        self.world.converge(complaints, within_s)
        for _ in range(40):
            self.world.run_for(0.25)
            assert complaints() == []

    def expect_member(self, observer: Board, node_id: str, address: str | None) -> None:
        def complaints() -> list[str]:
            found = observer.address_of(node_id)
            return [] if found == address else [f"{observer.host.name} has {node_id} at {found}"]

        self.world.converge(complaints, TAKEN_OVER_S)


@pytest.fixture
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    made = Site(getattr(request, "param", 1))
    yield made
    made.simulation.close()


async def take_lock(network: AgentNetwork) -> Any:
    lock = network.coordinator.lock("valve")
    await lock.acquire()
    return lock


async def count(network: AgentNetwork) -> None:
    await network.state.counter("visits").add(1)


def put(level: ConsistencyLevel) -> Callable[[AgentNetwork], Awaitable[object]]:
    return lambda network: network.state.put(level.name, b"x", consistency=level)


def check_refuses(board: Board) -> None:
    for action in (take_lock, count, *map(put, ConsistencyLevel)):
        with pytest.raises(MinorityPartition, match="was copied"):
            board.do(action)


@pytest.mark.parametrize("seeds", [None, ("desk",)], ids=["discovery", "seed"])
def test_copy_of_the_founder_waits_until_the_first_has_gone(site: Site, seeds: tuple[str, ...] | None) -> None:
    first = site.start("desk", seeds=seeds and ())
    lock = first.do(take_lock)
    second = site.start("clone", "desk", seeds=seeds)
    site.expect({first: "continues", second: "waits"})
    check_refuses(second)
    assert lock.is_held
    for board in (first, second):
        (warning,) = board.warnings
        assert "machine desk was copied" in warning
        assert "decide which machine's data to keep. Stop zmesh on the other, delete its home directory" in warning

    first.host.power_off()
    site.expect({second: "only"}, TAKEN_OVER_S)
    second.do(count)
    assert second.do(take_lock).is_held
    first.start()
    site.expect({first: "waits", second: "continues"})


@pytest.mark.parametrize("name", ["lamp", "lamp/planner"])
@pytest.mark.parametrize("clock_s", [-86_400, 0, 86_400])
def test_peer_that_sees_both_copies_introduces_them_whatever_their_clocks(site: Site, name: str, clock_s: int) -> None:
    desk = site.start("desk", seeds=())
    first = site.start("lamp", seeds=("desk",))
    second = site.add("clone", name, seeds=("desk",))
    second.host.clock.step_wall(clock_s)
    incarnation = first.network.info().incarnation
    second.start()
    first.do(lambda network: network.register_agent())
    site.expect({first: "continues", second: "waits", desk: "only"})
    assert first.network.info().incarnation == incarnation
    assert desk.address_of("lamp") == "lamp"
    assert desk.address_of("lamp/planner") is None
    check_refuses(second)

    first.host.power_off()
    site.expect_member(desk, name, "clone")
    second.do(count)
    assert second.do(take_lock).is_held


@pytest.mark.sweep
@pytest.mark.parametrize("site", range(1, 9), indirect=True)
@pytest.mark.parametrize("gap_s", [0.0, 0.0005, 0.003])
def test_one_of_three_copies_that_start_together_continues(site: Site, gap_s: float) -> None:
    desk = site.start("desk")
    boards = [site.add(name, "lamp") for name in ("lamp", "clone", "twin")]
    for board in boards:
        board.host.start()
        site.world.run_for(gap_s)
    site.world.run_for(2 * NOTICED_S)
    (winner,) = (board for board in boards if board.role == "continues")
    site.expect({board: "continues" if board is winner else "waits" for board in boards})
    site.expect_member(desk, "lamp", winner.host.address)


def test_one_of_two_copies_that_know_only_the_first_takes_over(site: Site) -> None:
    first = site.start("desk", seeds=())
    second, third = (site.start(name, "desk", seeds=("desk",)) for name in ("clone", "twin"))
    site.expect({first: "continues", second: "waits", third: "waits"})
    first.host.power_off()
    site.expect({second: "continues", third: "waits"}, TAKEN_OVER_S)
    check_refuses(third)


def test_announcement_of_a_possible_copy_delays_the_join_briefly(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def time_join(name: str) -> float:
        began = site.world.now
        site.add(name, seeds=()).start()
        return site.world.now - began

    assert time_join("desk") < COPY_TIMEOUT_S / 2
    monkeypatch.setattr(PeerFinder, "has_possible_copy", lambda _: True)
    assert COPY_TIMEOUT_S <= time_join("lamp") < 2 * COPY_TIMEOUT_S


def test_younger_copy_loses_its_lock_when_the_two_meet(site: Site) -> None:
    first = site.start("desk")
    second = site.add("clone", "desk")
    with site.simulation.partition("clone"):
        second.start()
        second.do(count)
        older_lock = first.do(take_lock)
        younger_lock = second.do(take_lock)
    site.expect({first: "continues", second: "waits"})
    assert older_lock.is_held
    assert younger_lock.is_lost
    check_refuses(second)


@pytest.mark.parametrize("clock_s", [-86_400, 86_400])
def test_copies_that_have_each_joined_a_part_of_the_mesh_meet_through_it(site: Site, clock_s: int) -> None:
    desk = site.start("desk", seeds=())
    shed = site.start("shed", seeds=("desk",))
    first = site.start("lamp", seeds=("desk",))
    second = site.add("clone", "lamp", seeds=("shed",))
    second.host.clock.step_wall(clock_s)
    with site.simulation.partition("shed", "clone"):
        site.world.run_for(10.0)
        second.start()
        site.expect_member(shed, "lamp", "clone")
    site.expect({first: "continues", second: "waits"}, TAKEN_OVER_S)
    for observer in (desk, shed):
        site.expect_member(observer, "lamp", "lamp")
    first.host.power_off()
    for observer in (desk, shed):
        site.expect_member(observer, "lamp", "clone")


def test_copy_of_a_voter_does_not_vote_until_the_first_has_gone(site: Site) -> None:
    desk, shed, first = (site.start(name) for name in ("desk", "shed", "lamp"))
    desk.do(put(ConsistencyLevel.STRONG))
    site.world.run_for(30.0)
    assert len(desk.do(lambda network: network.state.strong_status()).voters) == 3
    second = site.add("clone", "lamp")
    second.host.disk.restore(first.host.disk.snapshot())
    second.start()
    site.expect({first: "continues", second: "waits"})

    # The copy's vote would give the founder a majority here.
    with site.simulation.rules(*between(["desk"], ["shed", "lamp"])), pytest.raises(MinorityPartition):
        desk.do(put(ConsistencyLevel.STRONG))
    site.world.run_for(10.0)
    shed.do(lambda network: network.state.strong("late").put(b"kept"))
    first.host.power_off()
    site.expect_member(desk, "lamp", "clone")
    site.world.run_for(30.0)
    shed.host.power_off()
    site.world.run_for(10.0)
    assert second.do(lambda network: network.state.strong("late").get()) == b"kept"


def test_all_programs_of_a_copy_decide_alike(site: Site) -> None:
    desk = site.start("desk", seeds=())
    first = site.start("lamp", seeds=("desk",))
    second = site.start("clone", "lamp", seeds=("desk",))
    # These two are younger than either copy, and the last one cannot reach the older copy.
    first_sibling = site.start("lamp/2", seeds=("lamp",))
    second_sibling = site.add("clone/3", "lamp/3", seeds=("clone",))
    with site.simulation.rules(*between(["clone/3"], ["lamp", "lamp/2"])):
        second_sibling.start()
        check_refuses(second_sibling)
        site.expect({first: "continues", first_sibling: "continues", second: "waits", second_sibling: "waits"})
    assert second_sibling.address_of("lamp") == "clone"
    assert desk.address_of("lamp/3") is None

    first.host.kill()
    site.expect({first_sibling: "continues", second: "waits", second_sibling: "waits"})
    first_sibling.host.kill()
    site.expect({second: "only", second_sibling: "only"}, TAKEN_OVER_S)
    site.expect_member(desk, "lamp", "clone")
    site.expect_member(desk, "lamp/3", "clone.3")


def test_singleton_of_the_younger_copy_stops_and_starts_again(site: Site) -> None:
    running: list[str] = []

    def offer(board: Board) -> None:
        async def work() -> None:
            running.append(board.host.name)
            try:
                await asyncio.Event().wait()
            finally:
                running.remove(board.host.name)

        board.do(lambda network: network.coordinator.singleton("pump", work))

    first = site.start("desk")
    second = site.add("clone", "desk")
    with site.simulation.partition("clone"):
        offer(first)
        offer(second.start())
        site.world.converge(lambda: [] if len(running) == 2 else ["it runs once"], TAKEN_OVER_S)
    site.expect({first: "continues", second: "waits"})
    assert running == ["desk"]
    first.host.power_off()
    site.world.converge(lambda: [] if "clone" in running else ["it does not run"], 2 * TAKEN_OVER_S)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lamp", "lamp/planner"])
def test_copy_leaves_and_joins_a_wide_mesh_without_disturbing_it(site: Site, name: str) -> None:
    desk = site.start("desk", seeds=())
    others = [site.add(f"n{number}", seeds=("desk",)).start() for number in range(34)]
    first = site.start("lamp", seeds=("desk",))
    second = site.start("clone", name, seeds=("n7",))
    site.expect({first: "continues", second: "waits"})
    for observer in (desk, *others):
        assert len(observer.network.registry.nodes(zmesh.NodeStatus.ACTIVE)) == 36
    first.host.power_off()
    site.expect({second: "only"}, TAKEN_OVER_S)
    site.expect_member(others[7], name, "clone")
    assert len(second.network.registry.nodes(zmesh.NodeStatus.ACTIVE)) == 36


def test_stall_of_the_younger_copy_does_not_end_its_wait(site: Site) -> None:
    first = site.start("desk")
    second = site.start("clone", "desk")
    site.expect({first: "continues", second: "waits"})
    second.host.pause_for(60.0)
    site.world.run_for(60.0)
    site.expect({first: "continues", second: "waits"})
    assert len(second.warnings) == 1


def test_programs_of_one_machine_a_reboot_and_a_move_are_no_copies(site: Site) -> None:
    desk, lamp, sibling = (site.start(name) for name in ("desk", "lamp", "lamp/2"))
    lamp.host.power_off()
    lamp.start()
    site.expect({lamp: "only"})
    lamp.host.power_off()
    sibling.host.kill()
    moved = site.add("elsewhere", "lamp").start()
    site.expect_member(desk, "lamp", "elsewhere")
    moved.do(count)
    assert [board.warnings for board in (desk, lamp, sibling, moved)] == [[]] * 4
