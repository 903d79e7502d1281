"""Requests whose agent is lost, or slow: who is asked then, and who is not. And how busy agents are known to be."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.messaging.real.test_agents import simulate
from tests.messaging.rpc.real.test_routing import FIRST, WORK, Workers, ask, known
from tests.support import PROGRAMS
from tests.support.processes import start
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh import Capability, Choice
from zmesh.messaging.rpc.requester import Requester, RequestSettings
from zmesh.testing import Place


@asynccontextmanager
async def worker_process(home: Path, by: zmesh.AgentNetwork, how: str) -> AsyncIterator[subprocess.Popen[bytes]]:
    """Agent 100 in a process of its own; killed at the end, if it still runs."""
    file = str(PROGRAMS / "work_child.py")
    process = start([sys.executable, file, str(home), "child", by.info().addresses[0], how])
    assert process.stdout is not None
    assert process.stdin is not None
    try:
        assert await asyncio.to_thread(process.stdout.readline) == b"ready\n"
        await by.registry.wait_for_agent(FIRST, PATIENCE_S)
        yield process
    finally:
        process.kill()
        await asyncio.to_thread(process.wait)
        process.stdin.close()
        process.stdout.close()


async def asked(process: subprocess.Popen[bytes]) -> None:
    """Wait until its handler has begun."""
    assert process.stdout is not None
    assert await asyncio.to_thread(process.stdout.readline) == b"asked\n"


async def killed_in_flight(home: Path, *, idempotent: bool) -> tuple[list[int] | BaseException, zmesh.Statistics, int]:
    """What becomes of a request whose process is killed while its handler runs, with another agent there."""
    async with Mesh(home) as mesh:
        workers, a = Workers(), await mesh.node("a")
        async with worker_process(home, a, "hold") as process:
            await workers.add(a, FIRST + 1)
            await known(a, 2)
            asker = await a.register_agent(1)
            asking = asyncio.ensure_future(ask(asker, Capability(WORK), idempotent=idempotent))
            await asked(process)
            process.send_signal(signal.SIGKILL)
            async with asyncio.timeout(PATIENCE_S):
                (result,) = await asyncio.gather(asking, return_exceptions=True)
            return result, a.statistics(), workers.got[FIRST + 1]


@in_loop
async def test_an_idempotent_request_continues_when_its_process_is_killed(home: Path) -> None:
    result, statistics, runs = await killed_in_flight(home, idempotent=True)
    assert result == [FIRST + 1]
    assert statistics.requests_failed_over == 1
    assert runs == 1


@in_loop
async def test_a_request_that_is_not_idempotent_is_given_to_nobody_else(home: Path) -> None:
    result, statistics, runs = await killed_in_flight(home, idempotent=False)
    assert type(result) is zmesh.PeerLost
    assert statistics.requests_failed_over == 0
    assert runs == 0


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_the_rule_it_would_be_given_to_another(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Who takes every request for an idempotent one is noticed: a handler may have run twice."""
    ask_any = Requester.ask_any

    def forgetful(
        self: Requester, to: Capability, data: bytes, _: RequestSettings, *rest: Any
    ) -> Awaitable[zmesh.AgentMessage]:
        return ask_any(self, to, data, RequestSettings(idempotent=True), *rest)

    monkeypatch.setattr(Requester, "ask_any", forgetful)
    result, _, runs = await killed_in_flight(home, idempotent=False)
    assert result == [FIRST + 1]
    assert runs == 1


@in_loop
async def test_an_agent_that_is_closed_with_the_request_in_its_queue_is_followed_by_another(home: Path) -> None:
    """Also where the handler must not run twice: it has not begun."""
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair()
        reader = await a.register_agent(FIRST, [WORK])  # it reads by iteration, and has not read yet
        await workers.add(b, FIRST + 1)
        await known(b, 2)
        asker = await b.register_agent(1)
        twice = [asyncio.ensure_future(ask(asker, Capability(WORK), idempotent=mark)) for mark in (True, False)]
        plain = asyncio.ensure_future(ask(asker, Capability(WORK)))
        await until(lambda: sum(r.outstanding for r in b.routes(WORK) if r.agent_id == FIRST) == 2, "two wait there")
        await reader.close()
        assert await asyncio.gather(*twice, plain) == [[FIRST + 1]] * 3


@in_loop
async def test_where_nobody_is_left_the_last_error_is_raised(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        readers = [await a.register_agent(FIRST + number, [WORK]) for number in range(2)]
        await known(b, 2)
        asker = await b.register_agent(1)
        asking = asyncio.ensure_future(ask(asker, Capability(WORK), idempotent=True))
        for reader in readers:
            await until(lambda: sum(route.outstanding for route in b.routes(WORK)) == 1, "it is asked")
            await asyncio.sleep(0.05)  # it has arrived, most likely: else the agent is unknown there, which is the same
            await reader.close()
        with pytest.raises(zmesh.UnknownAgent):
            await asking


def test_all_attempts_share_one_deadline() -> None:
    workers = Workers()

    async def work(place: Place) -> None:
        async with place.network as a:
            for number in range(2):
                await workers.add(a, FIRST + number)
                workers.hold(FIRST + number)
            await asyncio.Event().wait()

    async def main(place: Place) -> None:
        async with place.network as b:
            await known(b, 2)
            asker = await b.register_agent(1)
            for hedge_after_s in (None, 0.05):
                with pytest.raises(zmesh.RequestTimeout):
                    await ask(asker, Capability(WORK), idempotent=True, hedge_after_s=hedge_after_s, timeout_s=1.0)
            assert workers.got.total() == 3
            assert [route.outstanding for route in b.routes(WORK)] == [0, 0]

    simulate(main, a=work)


@in_loop
async def test_a_hedge_wins_where_the_first_is_slow(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair()
        await workers.add(a, FIRST)
        await workers.add(a, FIRST + 1)
        proceed = workers.hold(FIRST)
        await known(b, 2)
        asker = await b.register_agent(1)
        answers = await ask(asker, Capability(WORK), 4, idempotent=True, hedge_after_s=0.02, timeout_s=PATIENCE_S)
        assert set(answers) == {FIRST + 1}
        hedged, won = b.statistics().requests_hedged, b.statistics().hedges_won
        assert hedged >= won >= 1, "on a busy machine the quick one may be hedged, too, and win"
        await until(lambda: not sum(route.outstanding for route in b.routes(WORK)), "nobody waits for the slower")
        proceed.set()


@in_loop
async def test_a_fast_answer_is_not_hedged(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair()
        await workers.add(a, FIRST)
        await workers.add(a, FIRST + 1)
        await known(b, 2)
        asker = await b.register_agent(1)
        await ask(asker, Capability(WORK), 10, idempotent=True, hedge_after_s=PATIENCE_S, timeout_s=PATIENCE_S)
        assert b.statistics().requests_hedged == 0
        assert workers.got.total() == 10


@in_loop
async def test_a_request_that_is_cancelled_leaves_nothing_behind(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair()
        for number in range(2):
            await workers.add(a, FIRST + number)
            workers.hold(FIRST + number)
        await known(b, 2)
        asker = await b.register_agent(1)
        for settings in ({}, {"idempotent": True}, {"idempotent": True, "hedge_after_s": 0.01}):
            asking = asyncio.ensure_future(ask(asker, Capability(WORK), **settings))
            await until(lambda: sum(route.outstanding for route in b.routes(WORK)), "it is under way")
            asking.cancel()
            await asyncio.wait([asking])
            await until(lambda: not sum(route.outstanding for route in b.routes(WORK)), "nothing is outstanding")
        assert {route.breaker for route in b.routes(WORK)} == {"closed"}


# -- loads -------------------------------------------------------------------------------------------------------------


def load_of(network: zmesh.AgentNetwork, agent_id: int) -> int:
    return next(route.load for route in network.routes(WORK) if route.agent_id == agent_id)


@in_loop
async def test_what_waits_for_an_agent_is_known_by_its_nodes_heartbeats(home: Path) -> None:
    async with Mesh(home) as mesh:
        workers = Workers()
        a, b = await mesh.pair()
        reader = await a.register_agent(FIRST, [WORK])  # what nobody reads waits
        await workers.add(a, FIRST + 1)
        await known(b, 2)
        asker = await b.register_agent(1)
        for _ in range(30):
            await asker.send(FIRST, b"")
        await asker.send(Capability(WORK, Choice.NEAREST), b"")  # from now on its candidates are followed
        await until(lambda: load_of(b, FIRST) >= 30, "the load is known")
        for _ in range(30):
            await anext(reader)
        await until(lambda: load_of(b, FIRST) <= 1, "and that it is idle again")
