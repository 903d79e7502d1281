"""Work that one node does at a time, through the public API, over the mesh's own store and over an etcd."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

import zmesh
from tests.support.etcds import Etcd, need_etcd
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.state.api.locks import Lock


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    need_etcd()
    with Etcd(tmp_path_factory.mktemp("etcd") / "one") as one:
        yield one


@pytest.fixture(scope="module", params=["mesh", pytest.param("etcd", marks=pytest.mark.system)])
def strong(request: pytest.FixtureRequest) -> str | None:
    """``NetworkConfig.strong``: each test runs on either store."""
    return None if request.param == "mesh" else request.getfixturevalue("etcd").address


class Shift:
    """Who does the work, and who has done it before. It fails if two are at it."""

    def __init__(self) -> None:
        self.at_work: list[str] = []
        self.terms: list[tuple[str, int]] = []

    def on(self, name: str) -> object:
        async def work(term: Lock) -> None:
            assert self.at_work == [], f"{name} begins while {self.at_work} is at it"
            self.at_work.append(name)
            self.terms.append((name, term.fencing_token))
            try:
                await asyncio.Event().wait()
            finally:
                self.at_work.remove(name)

        return work

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.terms]


@in_loop
async def test_one_node_works_and_the_next_when_it_stops_is_drained_or_leaves(home: Path, strong: str | None) -> None:
    shift = Shift()
    async with Mesh(home) as mesh:
        nodes = {name: await mesh.node(name, strong=strong) for name in "abc"}
        offers = {
            name: await node.coordinator.singleton("scheduler", shift.on(name), ttl_s=2 * PATIENCE_S)
            for name, node in nodes.items()
        }
        await until(lambda: shift.names == ["a"], "the first that offered it has begun")
        assert await offers["c"].node() == "a"
        (holder,) = await nodes["c"].coordinator.holders()
        assert (holder.kind, holder.name, holder.value, holder.waiting) == ("work", "scheduler", b"a", 2)
        await offers["a"].stop()
        await until(lambda: shift.names == ["a", "b"], "the next one has begun")
        assert not await nodes["b"].drain(PATIENCE_S)
        await until(lambda: shift.names == ["a", "b", "c"], "work leaves a node that is drained")
        nodes["b"].set_maintenance(False)
        await nodes["c"].leave_network()
        await until(lambda: shift.names == ["a", "b", "c", "b"], "work leaves with its node")
        tokens = [token for _, token in shift.terms]
        assert tokens == sorted(set(tokens))


@in_loop
@pytest.mark.parametrize("failure", [ValueError("no such printer"), asyncio.CancelledError()])
async def test_work_that_fails_begins_again_elsewhere_and_that_is_reported(home: Path, failure: BaseException) -> None:
    begun: Counter[str] = Counter()
    both_offer = asyncio.Event()

    async def fail() -> None:
        begun["a"] += 1
        await both_offer.wait()
        raise failure

    async def work() -> None:
        begun["b"] += 1

    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.coordinator.singleton("printing", fail)
        await b.coordinator.singleton("printing", work)
        both_offer.set()
        await until(lambda: begun["b"], "the other node has begun")
        async for incident in a.incidents():
            if incident.kind == "work_failed":
                assert type(failure).__name__ in incident.reason
                break
        assert begun == {"a": 1, "b": 1}, "what has returned is done"


@in_loop
async def test_what_cannot_work_is_refused_at_once(home: Path) -> None:
    async def work(term: Lock, more: int) -> None:
        """Takes too much."""

    async def items() -> AsyncIterator[int]:
        yield 1

    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        offer = a.coordinator
        with pytest.raises(zmesh.UsageError, match="takes 2 arguments"):
            await offer.singleton("w", work)
        with pytest.raises(zmesh.UsageError, match="is a generator function"):
            await offer.singleton("w", items)
        with pytest.raises(zmesh.UsageError, match="timeout_s="):
            await offer.holders(timeout_s="1")
        with pytest.raises(zmesh.UsageError, match="without '/'"):
            await offer.singleton("a/b", print)
        with pytest.raises(zmesh.UsageError, match="pass name="):
            await offer.every("10m", lambda: None)
        with pytest.raises(zmesh.UsageError, match="'10m'"):
            await offer.every("ten minutes", print)
        stopped = await offer.singleton("w", lambda: None)
        with pytest.raises(zmesh.UsageError, match="already registered the singleton 'w'"):
            await offer.singleton("w", lambda: None)
        await stopped.stop()
        await (await offer.singleton("w", lambda: None)).stop()


@in_loop
async def test_a_node_that_has_left_gets_an_error_at_once(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        offer, state = a.coordinator, a.state
        accounts, lock = await offer.keyed("accounts"), await offer.lock("door").acquire()
        waiting = [asyncio.create_task(each) for each in (accounts.request("ann"), lock.lost())]
        await asyncio.sleep(0)
        await a.leave_network()
        async with asyncio.timeout(PATIENCE_S / 2):
            asked, _ = await asyncio.gather(*waiting, return_exceptions=True)
            assert isinstance(asked, zmesh.PeerLost)
            assert not lock.is_held
            for call in (
                offer.singleton("w", print),
                offer.every("10m", print),
                offer.keyed("more"),
                accounts.request("ann"),
                state.strong_status(),
                anext(state.strong("key").watch(since=1)),
            ):
                with pytest.raises((zmesh.NotJoined, zmesh.PeerLost), match="has left the mesh"):
                    await call


@in_loop
async def test_a_node_that_may_not_offer_work_or_agents_is_refused_each_time(
    home: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.apply_policy(b'[everyone]\nmay.publish-to = ["news"]\nmay.subscribe-to = ["news"]\n')
        for _ in range(2):
            with pytest.raises(zmesh.Refused, match="lock"):
                await a.coordinator.singleton("w", lambda: None)
            with pytest.raises(zmesh.Refused, match=r'may\.ask = \["accounts"\]'):
                await a.coordinator.keyed("accounts")
            with pytest.raises(zmesh.Refused, match=r'may\.offer = \["accounts"\]'):
                await a.coordinator.keyed("accounts", lambda key, state: None)
    assert "cannot register" not in caplog.text  # the exception has said it


@in_loop
async def test_periodic_work_runs_once_in_the_mesh_and_continues_elsewhere(home: Path, strong: str | None) -> None:
    runs: list[str] = []

    def on(name: str) -> object:
        async def clean_up() -> None:
            runs.append(name)

        return clean_up

    async with Mesh(home) as mesh:
        a, b = await mesh.pair(strong=strong)
        first, _ = [
            await node.coordinator.every(0.1, on(name), ttl_s=2 * PATIENCE_S) for name, node in (("a", a), ("b", b))
        ]
        await until(lambda: len(runs) >= 3, "it runs again and again")
        assert set(runs) == {"a"}
        await first.stop()
        await until(lambda: runs[-1] == "b", "the other node continues")
        assert runs == sorted(runs)


@in_loop
async def test_holders_of_a_lock_and_jobs_read_the_weak_writes_before_them(home: Path, strong: str | None) -> None:
    @zmesh.function(durable=True)
    async def add_in_job(context: zmesh.Context) -> None:
        await add(context.network)

    async def add(node: zmesh.AgentNetwork) -> None:
        total = node.state.key("total", int)
        await total.put((await total.get() or 0) + 1)

    async def take_turns(node: zmesh.AgentNetwork) -> None:
        for _ in range(5):
            async with node.coordinator.lock("total"):
                await add(node)
                await (await node.remote(add_in_job).spawn()).result()
                await add(node)

    async with Mesh(home) as mesh:
        worker, *nodes = [await mesh.node(name, strong=strong) for name in "abc"]
        await worker.serve(add_in_job)
        await asyncio.gather(*map(take_turns, nodes))
        async with worker.coordinator.lock("total"):
            assert await worker.state.key("total", int).get() == 30
        assert await worker.coordinator.holders() == []
