"""A call of a plain function has no task, but must be limited, cancelled and isolated like a call that has one."""

import asyncio
import contextlib
import functools
import gc
import threading
import weakref
from contextvars import ContextVar
from dataclasses import dataclass

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import PATIENCE_S, config, in_loop, link_of, node_of, until
from zmesh.base.process.threads import check_cancelled
from zmesh.functions.server import DEFAULT_THREADS
from zmesh.functions.thread_pool import ThreadPool
from zmesh.messaging.pending_requests import DEADLINE
from zmesh.node_interface import SERVING

TENANT: ContextVar[str] = ContextVar("tenant", default="")


@dataclass
class Tenant:
    name: str

    def __post_init__(self):
        TENANT.set(self.name)


class Gate:
    """A function that blocks until the gate is opened."""

    def __init__(self):
        self.opened = threading.Event()
        self.began = []
        self.cancelled = []

    def wait(self, number: int) -> tuple[int, str]:
        self.began.append(number)
        self.opened.wait(PATIENCE_S)
        try:
            check_cancelled()
        except asyncio.CancelledError:
            self.cancelled.append(number)
        return number, TENANT.get()


@contextlib.asynccontextmanager
async def blocked_calls(home, count, **settings):
    """Yields a network, its gate, the gate's mailbox, and ``count`` calls that have arrived there."""
    gate = Gate()
    async with zmesh.AgentNetwork(config(home, "a", **settings)) as network:
        agent = await network.serve(gate.wait)
        mailbox = node_of(network).plane.mailboxes[agent.agent_id]
        calls = [asyncio.create_task(network.remote(gate.wait)(number)) for number in range(count)]
        try:
            await until(lambda: mailbox.delivered == count, "the calls have arrived")
            await until(lambda: len(gate.began) == min(mailbox.running, DEFAULT_THREADS), "each thread has a call")
            yield network, gate, mailbox, calls
        finally:
            gate.opened.set()
            await asyncio.gather(*calls, return_exceptions=True)


def hidden(function):
    @functools.wraps(function)
    def wrapper(**arguments):
        return function(**arguments)

    return wrapper


@in_loop
async def test_blocked_calls_have_a_thread_each_and_no_task(tmp_path):
    async with blocked_calls(tmp_path, 100) as (_, gate, mailbox, calls):
        assert mailbox.running == 100
        assert len(asyncio.all_tasks() - set(calls)) < 50
        gate.opened.set()
        assert await asyncio.gather(*calls) == [(number, "") for number in range(100)]
        assert mailbox.running == 0


@in_loop
async def test_calls_beyond_the_handler_limit_wait_in_the_mailbox_where_they_can_be_cancelled(tmp_path):
    async with blocked_calls(tmp_path, 6, handler_concurrency=3) as (network, gate, mailbox, calls):
        assert (mailbox.running, mailbox.queued) == (3, 3)
        calls.pop(4).cancel()
        await until(lambda: any(batch.cancelled for batch in mailbox.backlog), "the cancellation has arrived")
        gate.opened.set()
        await asyncio.gather(*calls)
        assert sorted(gate.began) == [0, 1, 2, 3, 5]
        assert network.statistics().lost_cancelled == 1


@in_loop
async def test_a_cancelled_call_is_told_if_it_runs_and_skipped_if_it_waits_for_a_thread(tmp_path):
    async with blocked_calls(tmp_path, DEFAULT_THREADS + 2) as (network, gate, mailbox, calls):
        calls.pop(DEFAULT_THREADS).cancel()
        calls.pop(0).cancel()
        await until(lambda: network.statistics().handlers_cancelled == 2, "both calls are cancelled")
        assert mailbox.running == DEFAULT_THREADS
        gate.opened.set()
        await asyncio.gather(*calls)
        await until(lambda: gate.cancelled == [0], "the running call has noticed")
        assert DEFAULT_THREADS not in gate.began
        assert (mailbox.running, network.statistics().handlers_cancelled) == (0, 2)


@in_loop
async def test_a_thread_that_outlasts_its_call_is_a_problem_until_it_ends(tmp_path, monkeypatch):
    monkeypatch.setattr("zmesh.functions.server.ThreadPool", functools.partial(ThreadPool, overdue_s=0.0))
    async with blocked_calls(tmp_path, 1) as (network, gate, _, calls):
        incidents = node_of(network).plane.runtime.incidents
        calls[0].cancel()
        await until(lambda: "wait is still running" in str(incidents.problems()), "the thread is reported")
        gate.opened.set()
        await until(lambda: "wait is still running" not in str(incidents.problems()), "the problem has ended")


@in_loop
async def test_the_worker_cancels_a_call_at_its_deadline(tmp_path):
    async with blocked_calls(tmp_path, 1) as (network, _, mailbox, calls):
        node_of(network).plane.mailboxes.handlers.handle_timeout(mailbox.clock() + 3600)
        await until(lambda: not mailbox.running, "the call is cancelled")
        calls[0].cancel()


@in_loop
async def test_stopping_the_handlers_cancels_calls_without_waiting_for_their_threads(tmp_path):
    async with blocked_calls(tmp_path, 2) as (network, gate, mailbox, _):
        await node_of(network).plane.mailboxes.stop_handlers(None)
        assert (mailbox.running, network.statistics().handlers_cancelled) == (0, 2)
        await network.leave_network()
    await until(lambda: len(gate.cancelled) == 2, "both calls have noticed")


@pytest.mark.parametrize("is_hidden", [False, True], ids=["def", "async def behind a decorator"])
@simulated
async def test_each_call_has_its_own_context_with_its_deadline_and_rights(mesh, is_hidden):
    def look(tenant: Tenant | None) -> tuple[str, int, str]:
        seen = TENANT.get()
        TENANT.set("leaked")
        return seen, round(DEADLINE.get() - node_of(b).plane.runtime.clock()), SERVING.get().name

    @hidden
    async def look_later(tenant: Tenant | None) -> tuple[str, int, str]:
        await asyncio.sleep(0.01)
        return look(tenant)

    a, b = await mesh.pair()
    await a.apply_policy(
        b'[all]\nnodes = ["a", "b"]\nmay.administer = true\nmay.offer = ["look"]\nmay.ask = ["look"]\n'
    )
    await b.serve(look_later if is_hidden else look, name="look")
    await a.registry.wait_for_capability("look")
    seen = await asyncio.gather(*map(a.remote(look, timeout_s=7), [None, Tenant("x"), None, Tenant("y")]))
    assert seen == [(name, 7, "look") for name in ("", "x", "", "y")]


@simulated
async def test_a_coroutine_from_a_plain_function_is_cancelled_with_its_call(mesh):
    @hidden
    async def hang() -> None:
        await asyncio.Event().wait()

    a, b = await mesh.pair()
    await b.serve(hang)
    with pytest.raises(zmesh.RequestTimeout):
        await a.remote(hang, timeout_s=5)()
    await until(lambda: b.statistics().handlers_cancelled == 1, "the coroutine is cancelled")


@simulated
async def test_a_failed_call_affects_no_other_and_all_credit_returns(mesh):
    def divide(by: int) -> int:
        return 12 // by

    a, b = await mesh.pair(handler_concurrency=2)
    await b.serve(divide)
    await a.registry.wait_for_capability("divide")
    calls = [a.remote("divide")(by=by) for by in (1, "two", 3, 0, 4, 6)]
    kinds = [type(each) for each in await asyncio.gather(*calls, return_exceptions=True)]
    assert kinds == [int, zmesh.InvalidArguments, int, zmesh.HandlerFailed, int, int]
    state = link_of(b, "a").inbound.state
    assert state.consumed_bytes == state.received_bytes
    assert node_of(b).plane.mailboxes.handlers.in_flight.by_window == {}


@simulated
async def test_arguments_are_freed_without_the_garbage_collector(mesh):
    received = []

    def take(tenant: Tenant) -> None:
        received.append(weakref.ref(tenant))

    a, b = await mesh.pair()
    await b.serve(take)
    gc.disable()
    try:
        await a.remote(take)(Tenant("x"))
        assert received[0]() is None
    finally:
        gc.enable()
