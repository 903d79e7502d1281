"""Whichever loop calls a handler, its context variables, errors and cancellation affect no other."""

from __future__ import annotations

import asyncio
import sys
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from traceback import walk_stack

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import until

pytestmark = pytest.mark.computes
USER = ContextVar("user", default="anonymous")
NUMBERS = range(24)
MISBEHAVING = (8, 16)


class Incomparable:
    def __eq__(self, other):
        raise ValueError("like an array, this value cannot be compared")

    __hash__ = None


def fail(error):
    raise error


ACTIONS = {
    "sets": lambda: None,
    "sets an array": lambda: USER.set(Incomparable()),
    "raises": lambda: fail(ValueError("as requested")),
    "is cancelled": lambda: fail(asyncio.CancelledError()),
    "cancels its task": lambda: asyncio.current_task().cancel(),
}


class Recorder:
    """Records what each handler finds when it begins. The handlers of ``MISBEHAVING`` then run the action."""

    def __init__(self):
        self.action = ""
        self.found = []
        self.callers = set()

    def handle(self, number, *, in_thread=False):
        if number < 0:
            return
        self.callers.update(frame.f_code.co_qualname for frame, _ in walk_stack(sys._getframe()))
        self.found.append((number, USER.get(), not in_thread and asyncio.current_task().cancelling() > 0))
        if number in MISBEHAVING:
            if self.action != "cancels its task":
                USER.set(f"user {number}")
            elif in_thread:
                return
            ACTIONS[self.action]()

    def plain(self, message):
        self.handle(int(message.payload))

    async def coroutine(self, message):
        self.plain(message)

    async def suspending(self, message):
        await asyncio.sleep(0)
        self.plain(message)


def agents(handler, *, method="send", count=1, trace=None):
    async def prepare(a, b, recorder):
        for index in range(count):
            await b.register_agent(10 + index, handler=getattr(recorder, handler), concurrency=1)
        send = getattr(await a.register_agent(1), method)

        async def deliver(number):
            with a.continue_trace({"traceparent": trace(number)}) if trace else nullcontext():
                await send(10 + number % count, b"%d" % number)

        return deliver

    return prepare


def served(*, in_thread, topic=None, queue=None):
    async def prepare(a, b, recorder):
        def plain(number: int) -> None:
            recorder.handle(number, in_thread=True)

        async def coroutine(number: int) -> None:
            recorder.handle(number)

        decorate = zmesh.subscriber(topic, queue=queue) if topic else zmesh.function
        function = decorate(plain if in_thread else coroutine)
        await b.serve(function)
        return a.topic(topic, int).publish if topic else a.remote(function)

    return prepare


async def actor(a, b, recorder):
    @zmesh.actor
    @dataclass
    class Visitor:
        @zmesh.function
        async def visit(self, number: int) -> None:
            recorder.handle(number)

    await b.serve(Visitor)
    return a.remote(Visitor.visit, key="door")


# Each case names a function that must call its handlers, so that every loop stays covered.
CASES = {
    "plain messages": (agents("plain"), "HandlerRunner._handle_one_way"),
    "async messages": (agents("coroutine"), "HandlerRunner._handle_one_way"),
    "waiting messages": (agents("suspending"), "TaskReuse.handle_backlog"),
    "alternating agents": (agents("plain", count=2), "_run_interleaved"),
    "one trace": (agents("plain", trace=lambda _: f"00-{1:032x}-{1:016x}-01"), "HandlerRunner._handle_traced"),
    "many traces": (
        agents("plain", trace=lambda number: f"00-{number + 9:032x}-{1:016x}-00"),
        "HandlerRunner._handle_traced",
    ),
    "plain requests": (agents("plain", method="request"), "HandlerRunner._handle_requests"),
    "async function": (served(in_thread=False), "HandlerRunner._handle_requests"),
    "plain function": (served(in_thread=True), "_DeferredCall.run"),
    "actor": (actor, "HandlerRunner._handle_requests"),
    "async subscriber": (served(in_thread=False, topic="visits"), "HandlerRunner._handle_one_way"),
    "queue member": (served(in_thread=False, topic="visits", queue="log"), "HandlerRunner._handle_one_way"),
    "plain subscriber": (served(in_thread=True, topic="visits"), "SubscriberServer._call_each"),
}


@pytest.mark.parametrize("case", CASES)
@simulated
async def test_a_handler_does_not_affect_the_next_one(mesh, case):
    USER.set("nobody")
    a, b = await mesh.pair()
    prepare, caller = CASES[case]
    recorder = Recorder()
    deliver = await prepare(a, b, recorder)
    # The fast paths need a settled mesh and cached routes.
    for number in (-1, -2):
        await asyncio.sleep(3)
        await deliver(number)
    for recorder.action in ACTIONS:
        await asyncio.sleep(1)
        recorder.found.clear()
        outcomes = await asyncio.gather(*map(deliver, NUMBERS), return_exceptions=True)
        await until(lambda: len(recorder.found) >= len(NUMBERS), "every handler has run")
        assert sorted(recorder.found) == [(number, "nobody", False) for number in NUMBERS], recorder.action
        assert {number for number in NUMBERS if isinstance(outcomes[number], BaseException)} <= set(MISBEHAVING)
    assert caller in recorder.callers
