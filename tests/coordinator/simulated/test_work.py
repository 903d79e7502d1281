"""Work that is done once in the mesh, over the simulated network; and each rule taken away, which must be noticed."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from types import FunctionType
from typing import Any

import pytest

from tests.subjects.work import KeyedSubject, WorkSubject
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh import AgentMessage, AgentNetwork, LockLost, NetworkConfig, NetworkError
from zmesh.base.config import PLAIN_SETTINGS, PresetName
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.coordinator import leases, periodic, singletons
from zmesh.coordinator.crash_backoff import CrashBackoff
from zmesh.coordinator.keyed import runner as keyed_runner
from zmesh.coordinator.keyed.client import KeyedAgents
from zmesh.coordinator.partitions import Partitions
from zmesh.coordinator.singletons import VALIDITY_S, Singleton
from zmesh.state.api.locks import Lock
from zmesh.state.api.strong_keys import StrongValue
from zmesh.state.protocol.lease_clocks import HeldLease
from zmesh.state.strong.access_check import StrongAccessCheck
from zmesh.testing import LivenessFailure, Place, Simulation, between, direct, draw_scenario, run_trial
from zmesh.testing.conditions import Conditions, Delay
from zmesh.testing.simulation import CoroutineProcess

STEP_S = 0.01
TTL_S = 10.0
INTERVAL_S = 10.0


def test_two_nodes_never_work_at_once_and_work_continues_after_every_fault() -> None:
    outcome = run_trial(draw_scenario(WorkSubject.settings, 0), WorkSubject)  # `make soak` runs more seeds
    assert not outcome.is_failure, outcome.failure


# In the last, a lost lease is replaced before the table shows it.
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.slow), 900144])
def test_a_key_never_has_two_agents_and_no_payment_is_lost(seed: int) -> None:
    outcome = run_trial(draw_scenario(KeyedSubject.settings, seed), KeyedSubject)
    assert not outcome.is_failure, outcome.failure


Offer = Callable[[AgentNetwork, Callable[[], Coroutine[Any, Any, None]], Callable[[str], bool]], Awaitable[Any]]


async def offer_singleton(
    network: AgentNetwork, work: Callable[[], Coroutine[Any, Any, None]], is_gone: Callable[[str], bool]
) -> Singleton:
    """Offer the work as a singleton."""
    store = node_of(network).state_host.strong.client
    incidents = IncidentLog(print)
    attempts = CrashBackoff("w", store, lambda: network.node_id, lambda _process: False, lambda: 0, incidents)
    duty = singletons.ContinuousWork(lambda _term: work(), store, attempts, incidents)
    locks = node_of(network).state_host.locks
    one = Singleton("w", duty, locks, lambda: network.node_id, TTL_S, VALIDITY_S, is_gone, incidents, Tasks(incidents))
    one.begin()
    return one


async def offer_agent(
    network: AgentNetwork, work: Callable[[], Coroutine[Any, Any, None]], is_gone: Callable[[str], bool]
) -> KeyedAgents:
    """Offer the work as that of an agent with a key, and ask for it."""

    class Worker:
        async def handle(self, _message: AgentMessage) -> None:
            await work()

    store, runtime = node_of(network).state_host.strong.client, node_of(network).plane.runtime
    agents = KeyedAgents(
        "w",
        lambda _key, _state: Worker(),
        store,
        network.node_id,
        TTL_S,
        1e6,
        1e6,
        VALIDITY_S,
        is_gone,
        is_gone,
        runtime,
    )
    await agents.begin(await network.register_agent(handler=agents.answer), is_resting=False)

    async def ask() -> AgentMessage:
        while network.node_id != "n1" and not is_gone("n1"):  # noqa: ASYNC110  # else it would queue at n1
            await asyncio.sleep(STEP_S)
        agents.nodes_changed()
        return await agents.request("key", idempotent=True)

    asked.append(asyncio.create_task(ask()))
    return agents


asked: list[asyncio.Task[AgentMessage]] = []


def steps_of_a_node_that_is_taken_for_dead(offer: Offer) -> list[str]:
    """n1 does the work, and is cut off. n2 wrongly presumes it dead at once, and takes over. Who took which step."""
    steps: list[str] = []
    is_cut = asyncio.Event()

    async def work(name: str) -> None:
        while True:
            steps.append(name)
            await asyncio.sleep(STEP_S)

    def offering(is_gone: Callable[[str], bool]) -> Callable[[Place], Coroutine[Any, Any, None]]:
        async def main(place: Place) -> None:
            async with place.network as network:
                one = await offer(network, lambda: work(place.name), is_gone)
                while True:
                    await asyncio.sleep(STEP_S)
                    one.nodes_changed()

        return main

    async def stay(place: Place) -> None:
        async with place.network as network:
            await network.state.strong("key").put(b"")
            await asyncio.Event().wait()

    async def scenario(simulation: Simulation) -> None:
        simulation.start("n0", stay)
        simulation.start("n1", offering(lambda process: False))
        await simulation.until(lambda: steps, 20.0, "n1 has begun")
        simulation.start("n2", offering(lambda process: is_cut.is_set() and process == "n1"))
        await asyncio.sleep(3.0)
        assert set(steps) == {"n1"}, "a node that joins moves nothing"
        simulation.cut("n1")
        is_cut.set()
        await simulation.until(lambda: "n2" in steps, 3.0, "n2 has taken over, long before the lease is over")
        await asyncio.sleep(2.0)

    simulation = Simulation(0)
    try:
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()
    return steps


@pytest.mark.parametrize("offer", [offer_singleton, offer_agent])
def test_a_node_that_is_cut_off_stops_before_the_next_begins(offer: Offer) -> None:
    steps = steps_of_a_node_that_is_taken_for_dead(offer)
    assert steps == sorted(steps)


async def unguarded(work: Awaitable[None], _term: Lock) -> None:
    """Steps are taken whatever becomes of the lease."""
    await work


@pytest.mark.ablation
@pytest.mark.slow
@pytest.mark.parametrize("offer", [offer_singleton, offer_agent])
@pytest.mark.parametrize("rule", ["a lease is not trusted for long", "each step needs it", "the next one waits"])
def test_without_any_of_its_rules_two_are_at_work(offer: Offer, rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if rule == "a lease is not trusted for long":
        monkeypatch.setattr(HeldLease, "valid_until", HeldLease.ends_at)
    elif rule == "each step needs it":
        monkeypatch.setattr(singletons, "LeasedWork", unguarded)
        monkeypatch.setattr(keyed_runner, "LeasedWork", unguarded)
    else:
        monkeypatch.setattr(singletons, "GRACE", 0.0)
        monkeypatch.setattr(leases, "GRACE", 0.0)
    steps = steps_of_a_node_that_is_taken_for_dead(offer)
    assert steps != sorted(steps)


def test_after_a_cut_without_any_majority_nobody_waits_for_leases_of_before() -> None:
    steps: list[str] = []

    async def main(place: Place) -> None:
        async def work() -> None:
            while True:
                steps.append(place.name)
                await asyncio.sleep(STEP_S)

        async with place.network as network:
            await network.coordinator.singleton("w", work, ttl_s=TTL_S)
            await asyncio.Event().wait()

    async def scenario() -> None:
        names = ["n0", "n1", "n2"]
        for name in names:
            simulation.start(name, main)
        await asyncio.sleep(5.0)
        for name in names:
            simulation.cut(name)
        await asyncio.sleep(1.5 * TTL_S)
        steps.clear()
        simulation.heal()
        await simulation.until(lambda: steps, TTL_S / 2, "the work continues")

    simulation = Simulation(0)
    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()


def steps_over_long_lines(preset: PresetName) -> int:
    """How many steps of 10 ms work on a node takes in 10 s, with 150 ms to each other one."""
    steps: list[float] = []

    async def main(place: Place) -> None:
        settings = PLAIN_SETTINGS | {"mesh": "simulated", "node_id": place.name, "home": "/simulated", "preset": preset}

        async def work() -> None:
            while True:
                steps.append(simulation.world.now)
                await asyncio.sleep(STEP_S)

        async with AgentNetwork(NetworkConfig(**settings), place.planes) as network:
            if place.name == "n0":
                await network.state.strong("key").put(b"")  # it leads the Raft store
            else:
                await network.coordinator.singleton("w", work, ttl_s=TTL_S)
            await asyncio.Event().wait()

    async def scenario() -> None:
        for number in range(3):
            simulation.start(f"n{number}", main)
            await asyncio.sleep(1.0)
        await asyncio.sleep(20.0)
        steps.clear()
        await asyncio.sleep(10.0)

    simulation = Simulation(0, Conditions(Delay.uniform(0.14, 0.16)))
    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()
    return len(steps)


@pytest.mark.slow
def test_work_continues_over_high_latency_links_even_without_their_preset() -> None:
    assert steps_over_long_lines("lan") >= 999


def test_an_interrupted_run_is_repeated_and_skipped_runs_are_reported() -> None:
    begun: list[tuple[str, float]] = []
    left_out: list[str] = []

    async def main(place: Place) -> None:
        async def clean_up() -> None:
            begun.append((place.name, simulation.world.now))
            await asyncio.sleep(0.5)

        async with place.network as network:
            await network.coordinator.every(INTERVAL_S, clean_up)
            async for incident in network.incidents():
                left_out.append(incident.kind)

    async def scenario() -> None:
        for number in range(3):
            simulation.start(f"n{number}", main)
        await simulation.until(lambda: len(begun) == 2, 3 * INTERVAL_S, "it has run twice")
        (first, _), (second, at) = begun
        assert first == second
        simulation.kill(first)
        await simulation.until(lambda: len(begun) == 3, INTERVAL_S / 2, "the run is made again")
        await simulation.until(lambda: len(begun) == 4, INTERVAL_S, "the next one is in time")
        assert begun[3][1] - at == pytest.approx(INTERVAL_S, abs=0.1)
        assert first not in (begun[2][0], begun[3][0])
        assert left_out == []
        names = [name for name in ("n0", "n1", "n2") if name != first]
        simulation.kill(*names)
        await asyncio.sleep(3.5 * INTERVAL_S)
        simulation.heal()
        await simulation.until(lambda: len(begun) == 5, INTERVAL_S, "it runs as soon as nodes are there")
        await simulation.until(lambda: "runs_left_out" in left_out, INTERVAL_S, "the others are told of")

    simulation = Simulation(0)
    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()


def report() -> None:
    """Periodic work."""


def report_of(file: str) -> Callable[[], None]:
    """Other work of that name, in another file."""
    return FunctionType(report.__code__.replace(co_filename=f"/srv/{file}"), {}, "report")


@pytest.mark.parametrize(
    ("other", "kind"), [((2, report), "interval_differs"), ((1, report_of("stock.py")), "shared_work_name")]
)
def test_other_work_of_the_same_name_is_reported_where_it_does_not_run(
    other: tuple[float, Callable[[], None]], kind: str
) -> None:
    told: list[tuple[str, str]] = []
    offered = {"n0": (1, report), "n1": other, "n2": (1, report)}

    async def main(place: Place) -> None:
        async with place.network as network:
            await network.coordinator.every(*offered[place.name])
            async for incident in network.incidents():
                told.append((place.name, incident.kind))

    async def scenario() -> None:
        for name in offered:
            simulation.start(name, main)
            await asyncio.sleep(2.0)
        await simulation.until(lambda: told, 10.0, "the second is told")
        await asyncio.sleep(10.0)
        assert told == [("n1", kind)]

    simulation = Simulation(0)
    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()


@directed
async def test_other_work_of_the_same_name_is_not_reported_once_it_is_stopped(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await a.call(a.coordinator.every, 1, report)
    await asyncio.sleep(2.0)
    offer = await b.call(b.coordinator.every, 2, report)
    await b.call(offer.stop)
    await asyncio.sleep(2 * periodic.COMPARE_AFTER_S)
    assert b.incidents("interval_differs") == []


def test_no_request_fails_while_nodes_are_restarted_one_after_the_other() -> None:
    took_s: list[float] = []
    leaving = {name: asyncio.Event() for name in ("n0", "n1", "n2")}

    class Echo:
        async def handle(self, message: AgentMessage) -> bytes:
            await asyncio.sleep(0.05)
            return message.payload

    async def serve(place: Place) -> None:
        leaving[place.name] = asyncio.Event()
        async with place.network as network:
            await network.coordinator.keyed("echo", lambda _key, _state: Echo())
            await leaving[place.name].wait()

    async def ask(place: Place) -> None:
        async with place.network as network:
            agents = await network.coordinator.keyed("echo")
            while True:
                for number in range(20):
                    began = simulation.world.now
                    assert (await agents.request(f"key{number}", b"x")).payload == b"x"
                    took_s.append(simulation.world.now - began)

    async def scenario() -> None:
        for name in leaving:
            simulation.start(name, serve)
            await asyncio.sleep(2.0)
        simulation.start("client", ask)
        await simulation.until(lambda: took_s, 5.0, "the first answer")
        for name in leaving:
            process = simulation.host(name).process
            assert isinstance(process, CoroutineProcess)
            simulation.host(name).call(lambda _now, name=name, loop=process.loop: loop.call_soon(leaving[name].set))
            await asyncio.sleep(3.0)
            simulation.restart(name)
            await asyncio.sleep(3.0)
        assert len(took_s) > 100
        assert max(took_s[1:]) < 2.0

    simulation = Simulation(0)
    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()


@pytest.mark.parametrize("seed", [0, 7, 10, 11])
def test_a_lock_outlasts_its_lease_where_a_renewal_takes_more_than_a_second(seed: int) -> None:
    """As over a satellite: 300 ms to each other node."""
    ready, was_held = list[str](), list[bool]()

    async def main(place: Place) -> None:
        settings = PLAIN_SETTINGS | {"mesh": "simulated", "node_id": place.name, "home": "/simulated", "preset": "wan"}
        async with AgentNetwork(NetworkConfig(**settings), place.planes) as network:
            await network.state.strong("key").put(b"")  # the first node leads the Raft store
            ready.append(place.name)
            if place.name == "n2":
                async with network.coordinator.lock("l") as lock:
                    await asyncio.sleep(1.5 * TTL_S)  # simulated: a lease that is not renewed is over by then
                    was_held.append(lock.is_held)
            await asyncio.Event().wait()

    async def scenario() -> None:
        for number in range(3):
            simulation.start(f"n{number}", main)
            await simulation.until(lambda before=number: len(ready) > before, 60.0, "it takes part")
        await simulation.until(lambda: was_held, 60.0, "the lock was taken")

    simulation = Simulation(seed, Conditions(Delay.uniform(0.28, 0.32)))
    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()
    assert was_held == [True]


# -- nodes that return, and policies that change -----------------------------------------------------------------------


class Workplace:
    """Nodes that offer a singleton and keyed agents, and what has happened to the work on each."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.policy = b""  # the first node applies it
        self.holders: list[str] = []  # of the singleton, one after the other
        self.dropped: Counter[str] = Counter()  # by node: agents that were stopped after their lease had ended
        self.answering: Counter[bytes] = Counter()  # by node: its answers in the caller's last round

    async def stay(self, place: Place) -> None:
        async with place.network as network:
            await network.state.strong("key").put(b"")
            applied = b""
            while place.name == "n0":
                if applied != self.policy:
                    await network.apply_policy(applied := self.policy)
                await asyncio.sleep(0.5)
            await asyncio.Event().wait()

    async def work(self, place: Place) -> None:
        dropped = self.dropped

        class Named:
            def __init__(self, _key: str, state: StrongValue) -> None:
                self._state = state

            def handle(self, _message: AgentMessage) -> bytes:
                return place.name.encode()

            async def stop(self) -> None:
                try:
                    await self._state.put(b"")
                except NetworkError as error:
                    dropped[place.name] += isinstance(error, LockLost)

        async def schedule() -> None:
            self.holders.append(place.name)
            await asyncio.Event().wait()

        async with place.network as network:
            await network.coordinator.singleton("scheduler", schedule)
            await network.coordinator.keyed("named", Named)
            await asyncio.Event().wait()

    async def call(self, place: Place) -> None:
        async with place.network as network:
            agents = await network.coordinator.keyed("named")
            while True:
                with suppress(NetworkError):
                    self.answering = Counter([(await agents.request(f"key{key}")).payload for key in range(10)])
                await asyncio.sleep(0.5)

    async def start(self, main: Callable[[Place], Coroutine[Any, Any, None]], *names: str) -> None:
        for name in names:
            self.simulation.start(name, main)
            await asyncio.sleep(3.0)

    async def until_answered_by(self, *names: bytes, within_s: float = 10.0) -> None:
        await self.simulation.until(lambda: set(self.answering) == set(names), within_s, f"{names} answer")

    def has_dropped_agents(self, name: str) -> bool:
        """Whether agents of a node have ended with a lost lease."""
        return self.dropped[name] > 0


def play(scenario: Callable[[Workplace], Coroutine[Any, Any, None]], seed: int = 0) -> Workplace:
    simulation = Simulation(seed)
    mesh = Workplace(simulation)
    try:
        direct(simulation.world, scenario(mesh))
        return mesh
    finally:
        simulation.close()


async def return_to_the_store_first(mesh: Workplace) -> None:
    """A node is cut off, and reaches the Raft store again before it hears that the other host is alive."""
    await mesh.start(mesh.stay, "n0", "n1", "n2")
    await mesh.start(mesh.work, "back", "steady")
    await mesh.start(mesh.call, "caller")
    with mesh.simulation.rules(*between(["back"], ["steady"])):
        with mesh.simulation.partition("back"):
            await asyncio.sleep(TTL_S + 3.0)
        assert (mesh.holders, set(mesh.answering)) == (["back", "steady"], {b"steady"})
        await asyncio.sleep(1.5)
    await asyncio.sleep(TTL_S)
    await mesh.until_answered_by(b"back", b"steady")


RETURN_SEEDS = (1, 2, 3)  # the two hosts race to end each other's leases, so a wrong view does harm only in some runs


@pytest.mark.sweep
@pytest.mark.parametrize("seed", RETURN_SEEDS)
def test_a_node_that_returns_takes_no_work_from_one_that_it_still_presumes_dead(seed: int) -> None:
    mesh = play(return_to_the_store_first, seed)
    assert (mesh.holders, mesh.has_dropped_agents("steady")) == (["back", "steady"], False)


@pytest.mark.slow
def test_a_returning_node_would_take_work_if_it_trusted_its_view_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Partitions, "is_liveness_reliable", lambda _self: True)
    assert any(len(play(return_to_the_store_first, seed).holders) > 2 for seed in RETURN_SEEDS)


def policy_for(*hosts: str) -> bytes:
    return f"""
        [hub]
        nodes = ["n0"]
        may.do = "everything"

        [hosts]
        nodes = {list(hosts)}
        may.offer = ["named"]
        may.lock = ["scheduler"]

        [callers]
        nodes = ["caller"]
        may.ask = ["named"]
    """.encode()


async def forbid_the_first_host(mesh: Workplace) -> None:
    await mesh.start(mesh.stay, "n0")
    await mesh.start(mesh.work, "first", "second")
    await mesh.start(mesh.call, "caller")
    mesh.policy = policy_for("first", "second")
    await asyncio.sleep(2.0)
    mesh.answering.clear()
    await mesh.until_answered_by(b"first", b"second")
    mesh.policy = policy_for("second")
    await mesh.until_answered_by(b"second", within_s=TTL_S + 5.0)
    await mesh.simulation.until(lambda: mesh.holders == ["first", "second"], 3.0, "the singleton has moved too")
    mesh.policy = policy_for("first", "second")
    await mesh.until_answered_by(b"first", b"second")


def test_work_moves_away_from_a_node_that_a_new_policy_forbids_to_do_it(caplog: pytest.LogCaptureFixture) -> None:
    play(forbid_the_first_host)
    assert (
        caplog.text.count(
            "cannot register this node as a candidate to run scheduler right now: the mesh policy does not allow "
            "first to lock"
        )
        == 1
    )


@pytest.mark.slow
def test_forbidden_work_would_stay_if_its_leases_were_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StrongAccessCheck, "renewable", lambda _self, _node_id, message: message)
    with pytest.raises(LivenessFailure):
        play(forbid_the_first_host)
