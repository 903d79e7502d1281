"""The rules of docs/reference/replay.md, one at a time, in the simulator."""

import asyncio
import contextlib
import dataclasses
import datetime
import itertools
import logging
import pathlib
import random
import threading
import time
import uuid
from collections import Counter

import msgspec
import pydantic
import pydantic_core
import pytest

import zmesh
from tests.functions.jobs.test_resuming import until
from tests.functions.jobs.test_store import Stored
from tests.support.directed import directed, nodes_of, serve, spawn
from zmesh import JobState
from zmesh.functions.jobs.records import JobKeys
from zmesh.functions.jobs.replay.running.claim import Claim
from zmesh.state.protocol.kv_store import Delete, Put

pytestmark = pytest.mark.computes


class Rig:
    """One worker, one job, and the effects of its steps."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.effects = []

    def tell(self, what: str) -> str:
        self.effects.append(what)
        return what

    async def take(self, seconds: float, what: str) -> str:
        await asyncio.sleep(seconds)
        return self.tell(what)

    def refuse(self, what: str, times: int = 99) -> str:
        self.effects.append(what)
        if self.effects.count(what) <= times:
            raise ConnectionError(what)
        return what

    async def start(self, function, *arguments, settings=(), **options):
        self.store, self.worker = await nodes_of(self.mesh, "worker", **dict(settings))
        self.options = options
        self.job = await spawn(self.store, await self.serve(function), *arguments)

    async def serve(self, function):
        self.function = zmesh.function(name="job", durable=True, **self.options)(function)
        await serve(self.worker, self.function)
        return self.function

    async def restart(self, function=None, *, is_crash=True):
        if not is_crash:
            await self.worker.leave()
        await self.worker.start()
        await (serve(self.worker, self.function) if function is None else self.serve(function))
        await self.worker.call(self.worker.network.registry.wait_for_nodes, 2)  # it may have to dial several times
        await asyncio.sleep(1.0)

    def until(self, state):
        return until(self.store, self.job, state)

    def do(self, method, *arguments, **options):
        return self.store.call(getattr(self.job, method), *arguments, **options)

    async def finish(self):
        await self.until(JobState.ASKING)
        await self.do("answer", "yes")
        return await self.do("result", 1.0)


def on_rig(test):
    async def run(mesh, **arguments):
        await test(Rig(mesh), **arguments)

    run.__name__ = test.__name__
    run.__wrapped__ = test
    run.pytestmark = getattr(test, "pytestmark", [])
    return directed(run, longest_s=200.0)


# -- order and timers --------------------------------------------------------------------------------------------------


@on_rig
async def test_a_sleep_that_has_lost_a_race_does_not_win_it_after_a_restart(rig):
    async def job(context: zmesh.Context) -> str:
        racers = [asyncio.ensure_future(each) for each in (context.sleep(2), context.step(rig.take, 1, "paid"))]
        done, pending = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        for each in pending:
            each.cancel()
        await context.input("Filed?")
        return str([each.result() for each in done])

    await rig.start(job)
    await asyncio.sleep(4.0)
    await rig.restart()
    assert (await rig.finish(), rig.effects) == ("['paid']", ["paid"])


@on_rig
async def test_of_two_nested_timeouts_the_same_one_expires_at_once(rig):
    async def job(context: zmesh.Context) -> str:
        try:
            async with asyncio.timeout(10):
                await context.step(rig.take, 8, "slow")
                try:
                    await asyncio.wait_for(context.input("Too late?"), 5)
                except TimeoutError:
                    await context.step(rig.tell, "inner")
        except TimeoutError:
            await context.step(rig.tell, "outer")
        return await context.input("Filed?")

    await rig.start(job)
    await asyncio.sleep(11.0)
    await rig.restart()
    assert (await rig.finish(), rig.effects) == ("yes", ["slow", "outer"])
    assert "call_at" not in await rig.worker.call(lambda: vars(asyncio.get_running_loop()))


@on_rig
async def test_a_running_timeout_continues_from_the_last_outcome(rig):
    started = []

    async def job(context: zmesh.Context) -> None:
        started.append(rig.mesh.now)
        async with asyncio.timeout(10):
            await context.step(rig.take, 6, "slow")
            await context.input("Never?")

    await rig.start(job)
    await asyncio.sleep(7.0)
    await rig.restart()
    _, resumed = started
    assert (await rig.until(JobState.FAILED)).error_type == "TimeoutError"
    assert rig.mesh.now - resumed == pytest.approx(4.0, abs=0.1)


@on_rig
async def test_a_running_sleep_starts_again_only_if_its_round_duration_has_changed(rig):
    durations = [(3, 5.001), (2, 5.002), (2, 50.003)]
    ended = []

    async def job(context: zmesh.Context) -> None:
        first, computed = durations.pop(0)
        await context.sleep(first)
        ended.append(rig.mesh.now)
        await context.sleep(computed)

    await rig.start(job)
    began = rig.mesh.now
    await asyncio.sleep(2.0)
    await rig.restart()
    await asyncio.sleep(3.0)
    await rig.restart()
    await rig.do("result")
    assert 4.0 < ended[0] - began < 5.0
    assert rig.mesh.now - ended[0] == pytest.approx(5.0, abs=0.1)


@on_rig
async def test_a_sleep_that_has_ended_is_not_repeated_with_another_duration(rig):
    def version(seconds):
        async def job(context: zmesh.Context) -> str:
            await context.sleep(seconds)
            await context.step(rig.tell, "woke")
            return await context.input("Filed?")

        return job

    await rig.start(version(1))
    await rig.until(JobState.ASKING)
    await rig.restart(version(3600))
    await asyncio.sleep(3.0)
    assert (await rig.finish(), rig.effects) == ("yes", ["woke"])


@pytest.mark.parametrize("is_recorded", [True, False])
@on_rig
async def test_a_loop_that_polls_a_task_repeats_no_step(rig, is_recorded):
    counts = []

    async def job(context: zmesh.Context) -> str:
        task = asyncio.ensure_future(context.step(rig.take, 1, "paid"))
        polls = 0
        while not task.done():
            await (context.sleep(0.13) if is_recorded else asyncio.sleep(0.013 * (1 + len(counts))))
            polls += 1
        counts.append(polls)
        await context.step(rig.tell, f"{polls} polls")
        return await context.input("Filed?")

    await rig.start(job)
    await rig.until(JobState.ASKING)
    await rig.restart()
    await asyncio.sleep(5.0)
    assert (await rig.do("status")).state is JobState.ASKING
    assert rig.effects == ["paid", f"{counts[0]} polls"]


@on_rig
async def test_functions_of_the_standard_library_are_steps(rig):
    calls = [(datetime.datetime.now, datetime.UTC), (uuid.uuid4,), (random.random,), (time.time,)]
    calls += [(pathlib.Path.absolute, pathlib.Path("a")), (repr, JobState.DONE), (callable, print), (repr, Rig)]
    seen = []

    async def run_on_loop(function, *arguments):
        return function(*arguments)

    async def job(context: zmesh.Context) -> str:
        seen.append([await context.step(*call) for call in calls] + [await context.step(run_on_loop, uuid.uuid4)])
        return await context.input("Filed?")

    await rig.start(job)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert (await rig.finish(), seen[0]) == ("yes", seen[1])
    assert list(map(type, seen[1][:5])) == [datetime.datetime, uuid.UUID, float, float, pathlib.PosixPath]


@dataclasses.dataclass(frozen=True)
class User:
    """Its hash changes with ``salt``, as that of a string does from process to process."""

    number: int
    salt = 1

    def __hash__(self):
        return self.number * User.salt


@pytest.mark.parametrize("source", ["step", "argument", "local"])
@on_rig
async def test_a_loop_over_a_set_continues_in_its_order_unless_the_job_has_built_the_set(rig, source):
    users = [User(number) for number in range(4)]

    def load() -> dict[str, set[User]]:
        return {"users": set(users)}

    async def job(context: zmesh.Context, given: frozenset[User]) -> None:
        loaded = await context.step(load)
        for user in {"step": loaded["users"], "argument": given, "local": set(users)}[source]:
            await context.step(rig.tell, str(user.number))
            if user.number == 1:
                await context.input("Go on?")

    User.salt = 1
    await rig.start(job, frozenset(users))
    await rig.until(JobState.ASKING)
    User.salt = 7
    await rig.restart()
    if source == "local":
        assert "sort sets" in (await rig.until(JobState.BLOCKED)).obstacle
    else:
        await rig.finish()
    assert "".join(rig.effects) == ("01" if source == "local" else "0123")


# -- changes of code ---------------------------------------------------------------------------------------------------


def telling(rig, *words):
    async def job(context: zmesh.Context) -> str:
        for word in words:
            await (context.input("Go on?") if word == "?" else context.step(rig.tell, word))
        return "done"

    return job


@on_rig
async def test_a_changed_step_blocks_a_job_of_format_3_until_it_is_unblocked_once(rig):
    async def keep_only_what_format_3_has():
        stored = Stored(rig.store.network)
        entries, _ = await stored.strong.items(JobKeys("job").data_by_uid(rig.job.id), 5.0)
        for entry in entries:
            if "/step " in entry.key:
                await stored.write(Put(entry.key, msgspec.msgpack.encode(msgspec.msgpack.decode(entry.value)[:2])))
            elif "/event " in entry.key:
                await stored.write(Delete(entry.key))

    await rig.start(telling(rig, "mail", "?"))
    await rig.until(JobState.ASKING)
    await rig.store.call(keep_only_what_format_3_has)
    await rig.restart(telling(rig, "sms", "?", "fax"))
    await rig.until(JobState.BLOCKED)
    assert rig.effects == ["mail"]
    await rig.do("unblock")
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == "done"
    assert rig.effects == ["mail", "sms", "fax"]


@pytest.mark.parametrize("way", ["rollback", "unblock"])
@on_rig
async def test_an_added_step_blocks_the_job_until_it_is_resolved(rig, way):
    async def added(context: zmesh.Context) -> str:
        await context.step(rig.take, 0, "sms")
        return await telling(rig, "mail", "?")(context)

    await rig.start(telling(rig, "mail", "?"))
    await rig.until(JobState.ASKING)
    await rig.restart(added)
    began = rig.mesh.now
    obstacle = (await rig.until(JobState.BLOCKED)).obstacle
    assert 2.0 <= rig.mesh.now - began < 3.0
    assert f"starts the step {__name__}.Rig.take, but the history has the step {__name__}.Rig.tell," in obstacle
    assert rig.effects == ["mail"]
    await (rig.do("unblock") if way == "unblock" else rig.restart(telling(rig, "mail", "?")))
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == "done"
    assert rig.effects == ["mail", "sms"][: 2 if way == "unblock" else 1]


@pytest.mark.parametrize(
    ("words", "state", "effects"),
    [
        ("ba?c", JobState.DONE, "abc"),
        ("ab?cd", JobState.DONE, "abcd"),
        ("b?", JobState.DONE, "ab"),
        ("b?c", JobState.BLOCKED, "ab"),
    ],
)
@on_rig
async def test_reordered_and_appended_steps_run_but_a_removed_one_blocks_the_next(rig, words, state, effects):
    await rig.start(telling(rig, *"ab?", "!"))
    await rig.until(JobState.ASKING)
    await rig.restart(telling(rig, *words))
    if words == "b?":
        await rig.restart(telling(rig, "b"))
    elif state is JobState.DONE:
        await rig.do("answer", "yes")
    await rig.until(state)
    assert "".join(rig.effects) == effects
    assert len(rig.worker.incidents("job_steps_unused")) == (1 if words == "b?" else 0)


@on_rig
async def test_a_result_that_no_longer_fits_blocks_the_job(rig):
    def version(kind):
        def count() -> kind:
            return kind(len(rig.tell("counted")))

        async def job(context: zmesh.Context) -> str:
            return str(await context.step(count)) + await context.input("Filed?")

        return job

    await rig.start(version(str))
    await rig.until(JobState.ASKING)
    await rig.restart(version(int))
    assert "cannot read what was recorded for the step" in (await rig.until(JobState.BLOCKED)).obstacle
    await rig.do("unblock")
    await asyncio.sleep(8.0)
    assert (await rig.finish(), rig.effects) == ("7yes", ["counted"] * 2)


@on_rig
async def test_a_renamed_step_that_was_interrupted_does_not_repeat_its_own_steps(rig):
    async def outer(context: zmesh.Context) -> str:
        return await telling(rig, "inner", "?")(context)

    async def renamed(context: zmesh.Context) -> str:
        return await outer(context)

    def version(step):
        async def job(context: zmesh.Context) -> str:
            return await context.step(step, context)

        return job

    await rig.start(version(outer))
    await rig.until(JobState.ASKING)
    await rig.restart(version(renamed))
    assert ".renamed, but the history has the step" in (await rig.until(JobState.BLOCKED)).obstacle
    assert rig.effects == ["inner"]


@on_rig
async def test_a_call_is_recognized_after_its_defaults_and_the_names_of_its_parameters_have_changed(rig):
    def version(default, parameter):
        order = dataclasses.make_dataclass("Order", [("size", int, default)])

        def ship(box, count=default):
            rig.tell(f"{box} {count}")

        def ship_renamed(parcel, count=default):
            ship(parcel, count)

        ship_renamed.__qualname__ = ship.__qualname__

        async def job(context: zmesh.Context) -> str:
            for call in ("a", 1), ("a", 2), ("b",), (order(1),), (order(2),):
                await context.step({"box": ship, "parcel": ship_renamed}[parameter if call[0] == "a" else "box"], *call)
            return await context.input("Filed?")

        return job

    await rig.start(version(1, "box"))
    await rig.until(JobState.ASKING)
    await rig.restart(version(2, "parcel"))
    assert (await rig.finish(), len(rig.effects)) == ("yes", 5)


@on_rig
async def test_a_spawn_is_recognized_after_the_default_that_it_passes_has_changed(rig):
    def version(default):
        @zmesh.function(durable=True)
        async def child(count: int = default) -> None:
            rig.tell("child")

        async def job(context: zmesh.Context) -> str:
            await context.network.remote(child).spawn(1)
            return await context.input("Filed?")

        return job, child

    job, child = version(1)
    await rig.start(job)
    await serve(rig.worker, child)
    await asyncio.sleep(7.0)
    await rig.restart(version(2)[0])
    assert (await rig.finish(), rig.effects) == ("yes", ["child"])


@on_rig
async def test_calls_that_look_alike_but_have_different_identities_keep_their_own_outcomes(rig):
    def describe(context) -> str:
        return rig.tell(type(context).__name__)

    async def job(context: zmesh.Context) -> str:
        names = [await context.step(describe, each) for each in (context, None)]
        return " ".join([*names, await context.input("Filed?")])

    await rig.start(job)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert (await rig.finish(), rig.effects) == ("Context NoneType yes", ["Context", "NoneType"])


@pytest.mark.parametrize(("before_s", "after_s"), [(9, 5), (1, 0.5), (9, 1), (1, 9)])
@on_rig
async def test_a_changed_timeout_decides_as_the_recorded_one_did(rig, before_s, after_s):
    def version(timeout_s):
        async def job(context: zmesh.Context) -> str:
            try:
                await asyncio.wait_for(context.step(rig.take, 2, "paid"), timeout_s)
            except TimeoutError:
                await context.step(rig.tell, "declined")
            return await context.input("Filed?")

        return job

    await rig.start(version(before_s))
    await rig.until(JobState.ASKING)
    await rig.restart(version(after_s))
    await asyncio.sleep(20.0)
    assert (await rig.finish(), rig.effects) == ("yes", ["paid" if before_s > 2 else "declined"])


numbers = itertools.count()


@dataclasses.dataclass
class Payment:
    cents: int
    number: int = dataclasses.field(default_factory=lambda: next(numbers))


@on_rig
async def test_the_arguments_of_a_job_keep_the_defaults_of_its_first_start(rig):
    def version(default):
        async def job(context: zmesh.Context, payment: Payment, version: int = default) -> None:
            await context.step(rig.take, 2, rig.tell(f"{payment} {version}"))

        return job

    rig.store, rig.worker = await nodes_of(rig.mesh, "worker")
    rig.options = {}
    await rig.serve(version(1))
    rig.job = await rig.store.call(lambda: rig.store.network.jobs.spawn("job", b'{"payment": {"cents": 5}}'))
    await asyncio.sleep(1.0)
    await rig.restart(version(2))
    await rig.do("result")
    assert list(Counter(rig.effects).values()) == [3]


@on_rig
async def test_a_step_sees_an_argument_as_it_was_at_the_call(rig):
    def append_answer(messages: list[str]) -> list[str]:
        messages.append("answer")
        return messages

    async def job(context: zmesh.Context) -> list[list[str]]:
        messages = ["question"]
        step = context.step(append_answer, messages)
        messages.append("later")
        return [await step, messages]

    await rig.start(job)
    assert await rig.do("result") == [["question", "answer"], ["question", "later", "answer"]]


# -- exceptions and retries --------------------------------------------------------------------------------------------


@on_rig
async def test_a_retry_repeats_the_failure_that_caused_it_but_not_a_handled_one(rig):
    async def job(context: zmesh.Context) -> None:
        try:
            await context.step(rig.refuse, "card", 1)
        except ConnectionError:
            await context.step(rig.tell, "invoice")
        try:
            await context.step(rig.refuse, "ship", 1)
        except ConnectionError:
            await context.step(rig.tell, "apologize")
            raise
        await context.step(rig.tell, "thank")

    await rig.start(job, retries=1)
    await rig.do("result")
    assert rig.effects == ["card", "invoice", "ship", "apologize", "ship", "thank"]


@on_rig
async def test_a_retry_repeats_failures_after_which_nothing_has_succeeded_and_renews_timeouts(rig):
    async def job(context: zmesh.Context) -> None:
        async with asyncio.timeout(3):
            await context.step(rig.take, 2, "slow")
            steps = context.step(rig.refuse, "a", 1), context.step(rig.take, 0.5, "b")
            outcomes = await asyncio.gather(*steps, return_exceptions=True)
            if outcomes[0] != "a":
                raise RuntimeError("some have failed")
            await context.step(rig.take, 2, "last")

    await rig.start(job, retries=1)
    await rig.do("result")
    assert rig.effects == ["slow", "a", "b", "a", "last"]


@on_rig
async def test_a_retry_finds_the_result_of_a_retry_loop_at_its_first_try(rig):
    async def job(context: zmesh.Context) -> None:
        first = asyncio.ensure_future(context.step(rig.refuse, "first", 1))
        await asyncio.wait([first])
        for _ in range(2):
            await asyncio.gather(context.step(rig.refuse, "charge", 1), return_exceptions=True)
            if rig.effects.count("charge") == 2:
                break
        await first

    await rig.start(job, retries=1)
    await rig.do("result")
    assert rig.effects == ["first", "charge", "charge", "first"]


@on_rig
async def test_the_retries_of_a_step_back_off_keep_their_key_and_survive_a_restart(rig):
    times, keys = [], set()

    async def charge(context: zmesh.Context) -> None:
        times.append(rig.mesh.now)
        keys.add(context.key())
        await context.step(rig.tell, "once")
        raise ConnectionError

    async def job(context: zmesh.Context) -> None:
        await context.step_with(retries=3)(charge, context)

    await rig.start(job)
    await asyncio.sleep(4.0)
    assert (await rig.do("status")).wakes_ms
    await rig.restart()
    assert (await rig.until(JobState.FAILED)).error_type == "ConnectionError"
    assert [round(later - earlier) for earlier, later in itertools.pairwise(times)] == [1, 2, 4]
    assert (len(keys), rig.effects) == (1, ["once"])


@pytest.mark.parametrize("is_job", [True, False])
@on_rig
async def test_a_step_is_retried_unless_the_function_lists_its_error(rig, is_job):
    def missing() -> None:
        raise KeyError(rig.tell("missing"))

    async def job(context: zmesh.Context, runs: bool) -> None:
        if runs:
            await context.step_with(retries=1)(rig.refuse, "flaky", 1)
            await asyncio.gather(context.step_with(retries=1)(rig.refuse, "broken"), return_exceptions=True)
            await context.step_with(retries=5)(missing)

    await rig.start(job, is_job, raises=KeyError)
    with pytest.raises(KeyError):
        await (rig.do("result") if is_job else rig.store.call(rig.store.network.remote(rig.function), True))
    assert rig.effects == ["flaky", "flaky", "broken", "broken", "missing"]


@pytest.mark.parametrize("result", [bytes(17_000_000), object()], ids=["large", "unserializable"])
@on_rig
async def test_a_step_whose_result_cannot_be_stored_is_not_retried(rig, result):
    def draw():
        rig.tell("paid")
        return result

    async def outer(context: zmesh.Context) -> None:
        await context.step_with(retries=2)(draw)

    async def job(context: zmesh.Context) -> None:
        await context.step_with(retries=2)(outer, context)

    await rig.start(job, retries=2)
    assert (await rig.until(JobState.FAILED)).error_type in ("MessageTooLarge", "TypeError")
    assert rig.effects == ["paid"]
    await rig.do("retry")
    await rig.until(JobState.FAILED)
    assert rig.effects == ["paid"] * 2


class Locked(Exception):
    def __init__(self):
        self.lock = threading.Lock()


@pytest.mark.parametrize("is_swallowed", [False, True])
@on_rig
async def test_a_replay_that_needs_a_lost_attribute_is_blocked_and_then_repeats_the_step(rig, is_swallowed):
    def fail() -> None:
        rig.tell("failed")
        raise Locked

    async def job(context: zmesh.Context) -> str:
        try:
            await context.step(fail)
        except Locked as error:
            with contextlib.suppress(Exception if is_swallowed else ()):
                error.lock.locked()
        return await context.input("Filed?")

    await rig.start(job)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert "needs the attribute 'lock' of a Locked" in (await rig.until(JobState.BLOCKED)).obstacle
    await rig.do("unblock")
    assert (await rig.finish(), rig.effects) == ("yes", ["failed"] * (1 if is_swallowed else 2))


@on_rig
async def test_a_replay_that_lacks_the_class_of_an_error_is_blocked_and_then_repeats_the_step(rig):
    def fail() -> None:
        kind = type("Generated", (OSError,), {})
        kind.__qualname__ = "Forgotten"
        raise kind(rig.tell("failed"))

    async def job(context: zmesh.Context) -> str:
        with contextlib.suppress(OSError):
            await context.step(fail)
        await context.step(rig.tell, "handled")
        return await context.input("Filed?")

    await rig.start(job)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert "Forgotten of its exception is not loaded" in (await rig.until(JobState.BLOCKED)).obstacle
    await rig.do("unblock")
    await asyncio.sleep(8.0)
    assert (await rig.finish(), rig.effects) == ("yes", ["failed", "handled", "failed"])


class Panic(BaseException):
    pass


@pytest.mark.parametrize("error", [SystemExit, Panic, asyncio.CancelledError])
@on_rig
async def test_any_exception_of_a_gathered_step_fails_only_its_job(rig, error):
    async def fail() -> None:
        raise error

    async def job(context: zmesh.Context) -> None:
        await asyncio.gather(context.step(fail))

    await rig.start(job)
    status = await rig.until(JobState.FAILED)
    assert (status.starts, status.error_text) == (1, f"the function raised {error.__name__}()")


# -- outages -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["step", "by name", "stream", "spawn"])
@on_rig
async def test_a_job_waits_without_its_slot_for_a_function_that_has_no_worker(rig, how):
    @zmesh.function(durable=True)
    async def shout(text: str) -> str:
        return text.upper()

    async def letters(text: str):
        yield text.upper()

    async def job(context: zmesh.Context, text: str) -> str:
        remote = context.network.remote
        if not text:
            return text
        if how == "stream":
            return "".join([each async for each in remote(letters)(text)])
        if how == "spawn":
            return await (await remote("shout").spawn(text=text)).result()
        return await context.step(remote(shout if how == "step" else "shout"), text)

    await rig.start(job, "tea", concurrency=1)
    await asyncio.sleep(15.0)
    assert "the job is waiting to retry" in (await rig.do("status")).obstacle
    await rig.store.call((await spawn(rig.store, rig.function, "")).result, 1.0)
    await serve(rig.store, letters if how == "stream" else shout)
    assert await rig.do("result", 6.0) == "TEA"


@on_rig
async def test_a_call_whose_worker_keeps_dying_is_repeated_a_limited_number_of_times(rig):
    async def deadly() -> None:
        rig.tell("called")
        await asyncio.Event().wait()

    async def job(context: zmesh.Context) -> None:
        await context.step(context.network.remote(deadly))

    await rig.start(job, settings={"durable_attempts": 2})
    other = await rig.mesh.node("other", voter=False)
    for calls in (1, 2):
        await serve(other, deadly)
        await rig.mesh.until(lambda calls=calls: len(rig.effects) == calls, 20.0)
        await other.start()
    assert (await rig.until(JobState.FAILED)).error_type == "PeerLost"


@pytest.mark.parametrize("where", ["step", "body"])
@on_rig
async def test_a_missing_quorum_uses_no_retry(rig, where):
    def write() -> None:
        rig.tell("tried")
        if len(rig.effects) < 4:
            raise zmesh.MinorityPartition("no quorum")

    async def job(context: zmesh.Context) -> None:
        await context.step(write) if where == "step" else write()

    await rig.start(job)
    await asyncio.sleep(1.0)
    assert "no quorum" in (await rig.do("status")).obstacle
    await rig.do("result")


@on_rig
async def test_a_job_that_spawns_outlasts_an_outage_of_the_store(rig):
    async def job(context: zmesh.Context, children: int) -> int:
        if children:
            await asyncio.sleep(1.0)
        jobs = [await context.network.remote(rig.function).spawn(0) for _ in range(children)]
        return 1 + sum([await each.result() for each in jobs])

    await rig.start(job, 2)
    await asyncio.sleep(0.5)
    rig.mesh.kill("store")
    await asyncio.sleep(20.0)
    await rig.store.start()
    assert await rig.worker.call(lambda: rig.worker.network.jobs.get("job", rig.job.id).result()) == 3


@on_rig
async def test_a_function_that_a_job_calls_on_its_own_node_is_no_part_of_the_job(rig):
    async def helper(context: zmesh.Context) -> str:
        try:
            return await context.network.remote("missing")()
        except zmesh.UnknownFunction:
            return "not waited for"

    async def job(context: zmesh.Context) -> str:
        await context.input("Go on?")
        return await context.network.remote(helper)()

    await rig.start(job)
    await serve(rig.worker, helper)
    await asyncio.sleep(10.0)
    assert await rig.finish() == "not waited for"


@on_rig
async def test_a_replay_reads_a_large_result_from_the_child_again(rig):
    async def job(context: zmesh.Context, size: int) -> str:
        if size:
            return "x" * size
        result = await (await context.network.remote(rig.function).spawn(20_000)).result()
        return await context.input(f"{len(result)}?") + str(len(result))

    await rig.start(job, 0)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == "yes20000"


# -- questions ---------------------------------------------------------------------------------------------------------


@on_rig
async def test_the_deadline_of_a_question_survives_restarts_and_stays_passed(rig):
    async def job(context: zmesh.Context) -> str:
        try:
            await context.input("Confirm?", timeout_s=10)
        except TimeoutError as error:
            await context.step(rig.tell, str(error))
        return await context.input("Filed?")

    await rig.start(job)
    deadline = rig.mesh.now + 10
    while rig.mesh.now < deadline + 2:
        assert not rig.effects or rig.mesh.now >= deadline
        await asyncio.sleep(2.0)
        await rig.restart()
    assert (await rig.do("status")).question == "Filed?"
    assert (await rig.finish(), rig.effects) == ("yes", ["nobody answered 'Confirm?' within 10 s"])


@on_rig
async def test_a_question_is_shown_whole_or_refused(rig):
    async def job(context: zmesh.Context) -> None:
        await context.input("?" * 65_536)
        await context.input("?" * 65_537)

    await rig.start(job)
    assert len((await rig.until(JobState.ASKING)).question) == 65_536
    with pytest.raises(zmesh.HandlerFailed, match="MessageTooLarge: the question has 65,537 bytes"):
        await rig.finish()


@on_rig
async def test_invalid_options_are_refused(rig):
    async def job(context: zmesh.Context) -> None:
        context.step_with(id="x" * 200)
        for options in ({"id": ""}, {"id": "x" * 201}, {"id": 7}, {"id": "a\n"}, {"retries": -1}, {"retries": True}):
            with pytest.raises(zmesh.UsageError, match="must be"):
                context.step_with(**options)
        for options in ({"id": ""}, {"timeout_s": "soon"}, {"timeout_s": 1e12}):
            with pytest.raises(zmesh.UsageError, match="must be"):
                context.input("When?", **options)
        lock = threading.Lock()
        assert await context.step_with(id="any")(lambda client: client is lock, lock)

    await rig.start(job)
    await rig.do("result")


# -- moving and cancelling ---------------------------------------------------------------------------------------------


def renting(rig, cleanup_s=0.0):
    async def job(context: zmesh.Context) -> str:
        await context.step(rig.tell, "rented")
        try:
            return await context.input("Enough?")
        finally:
            rig.effects.append((context.is_cancelled, context.is_stopping))
            await context.step(rig.tell, "stopped")
            await context.step(rig.take, cleanup_s, "returned")

    return job


@on_rig
async def test_a_job_that_moves_is_not_cancelled_and_starts_no_cleanup(rig):
    await rig.start(renting(rig))
    await rig.until(JobState.ASKING)
    await rig.restart(is_crash=False)
    await rig.finish()
    assert rig.effects == ["rented", (False, True), (False, False), "stopped", "returned"]


@pytest.mark.parametrize("is_nested", [False, True])
@on_rig
async def test_the_next_worker_continues_the_cleanup_of_a_cancelled_job(rig, is_nested):
    async def outer(context: zmesh.Context) -> str:
        return await context.step(renting(rig, 2.0), context)

    await rig.start(outer if is_nested else renting(rig, 2.0))
    await rig.until(JobState.ASKING)
    await rig.do("cancel")
    await asyncio.sleep(1.0)
    await rig.restart()
    await asyncio.sleep(3.0)
    assert rig.effects == ["rented", (True, True), "stopped", (True, True), "returned"]
    await rig.do("retry")
    assert await rig.finish() == "yes"


@on_rig
async def test_a_cleanup_that_keeps_crashing_its_worker_is_given_up(rig):
    async def job(context: zmesh.Context) -> None:
        try:
            await context.input("Enough?")
        finally:
            rig.effects.append("cleanup")
            await asyncio.sleep(1000)

    await rig.start(job, settings={"durable_attempts": 3, "grace_period_s": 500.0})
    await rig.until(JobState.ASKING)
    await rig.do("cancel")
    for _ in range(6):
        await asyncio.sleep(10.0)
        await rig.restart()
    assert rig.effects == ["cleanup"] * 4


@on_rig
async def test_a_cleanup_gets_the_grace_period_from_when_it_has_a_slot(rig, caplog):
    async def job(context: zmesh.Context, busy_s: float) -> None:
        await (asyncio.sleep(busy_s) if busy_s else renting(rig, 3.0)(context))

    await rig.start(job, 0, settings={"grace_period_s": 2.0}, concurrency=1)
    await rig.until(JobState.ASKING)
    await spawn(rig.store, rig.function, 5.0)
    await asyncio.sleep(1.0)
    await rig.do("cancel")
    await asyncio.sleep(10.0)
    assert rig.effects == ["rented", (True, True), "stopped"]
    assert "did not end within the grace period of 2 s" in caplog.text


# -- limits ------------------------------------------------------------------------------------------------------------


@on_rig
async def test_ten_thousand_parallel_steps_share_their_writes_and_one_more_does_not_run(rig):
    async def part(number: int) -> None:
        rig.effects.append(number)

    async def job(context: zmesh.Context) -> None:
        await asyncio.gather(*(context.step(part, number) for number in range(10_000)))
        await context.step(part, -1)

    await rig.start(job)
    assert "at most 10,000 steps" in (await rig.until(JobState.FAILED)).error_text
    assert len(rig.effects) == 10_000
    assert (await rig.store.call(rig.store.network.state.strong_status)).revision < 200


# -- close races, and changes to the code ------------------------------------------------------------------------------


@on_rig
async def test_a_job_that_is_cancelled_while_it_stores_a_step_cleans_up_without_a_replay(rig):
    async def wait_until(deadline: float) -> None:
        await asyncio.sleep(deadline - rig.mesh.now)

    async def job(context: zmesh.Context, deadline: float) -> None:
        rig.tell("started")
        try:
            await context.step(wait_until, deadline)
            await context.input("Enough?")
        finally:
            await context.step(rig.tell, "cleaned")

    deadline = rig.mesh.now + 20.0
    await rig.start(job, deadline)
    await wait_until(deadline - 0.0001)
    await rig.do("cancel")
    await asyncio.sleep(2.0)
    assert rig.effects == ["started", "cleaned"]


@pytest.mark.parametrize("change", ["none", "unblocked"])
@on_rig
async def test_a_replay_keeps_the_order_of_results_before_a_divergence(rig, change):
    def version(word):
        async def job(context: zmesh.Context) -> list[str]:
            order = []

            async def run(delay_s, seconds, what):
                await asyncio.sleep(delay_s)
                order.append(await context.step(rig.take, seconds, what))

            await asyncio.gather(run(0, 2, "slow"), run(0.5, 1, "fast"))
            await context.step(rig.tell, "both")
            await context.step(rig.tell, word)
            await context.input("Filed?")
            return order

        return job

    await rig.start(version("mail"))
    await rig.until(JobState.ASKING)
    if change == "unblocked":
        await rig.restart(version("sms"))
        await rig.until(JobState.BLOCKED)
        await rig.do("unblock")
        await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == ["fast", "slow"]


@on_rig
async def test_a_step_that_fails_just_after_losing_a_race_stays_cancelled_in_a_replay(rig):
    outcomes = []

    async def fail() -> None:
        await asyncio.sleep(1.00001)
        raise ConnectionError

    async def job(context: zmesh.Context) -> str:
        loser = asyncio.ensure_future(context.step(fail))
        await context.step(rig.take, 1, "won")
        loser.cancel()
        (outcome,) = await asyncio.gather(loser, return_exceptions=True)
        outcomes.append(type(outcome))
        return await context.input("Filed?")

    await rig.start(job)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == "yes"
    assert outcomes == [asyncio.CancelledError] * 2


@on_rig
async def test_a_replay_restores_a_validation_error_of_a_custom_type(rig):
    seen = []

    async def validate() -> None:
        rig.tell("validated")
        error = pydantic_core.PydanticCustomError("too_young", "must be {years}", {"years": 18})
        raise pydantic.ValidationError.from_exception_data("User", [{"type": error, "loc": ("age",), "input": 3}])

    async def job(context: zmesh.Context) -> str:
        try:
            await context.step(validate)
        except pydantic.ValidationError as error:
            seen.extend(error.errors())
        return await context.input("Filed?")

    await rig.start(job)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert seen == [{"type": "too_young", "loc": ("age",), "msg": "must be 18", "input": 3, "ctx": {"years": 18}}] * 2
    assert rig.effects == ["validated"]


@dataclasses.dataclass
class Visitor:
    name: str
    id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)  # so the history records the arguments


class Customer(pydantic.BaseModel):
    name: str
    id: str = ""


@on_rig
async def test_recorded_arguments_follow_a_replaced_class_and_an_added_parameter(rig):
    seen = []
    users = []

    async def before(context: zmesh.Context, user: Visitor, count: int = 1) -> str:
        seen.append((str(user.id), count))
        return await context.input("Filed?")

    async def after(context: zmesh.Context, user: Customer, count: int = 2, channel: str = "sms") -> str:
        users.append(user)
        seen.append((str(user.id), count))
        await context.input("Filed?")
        return f"{user.name} {channel}"

    await rig.start(before, {"name": "ada"})
    await rig.until(JobState.ASKING)
    await rig.restart(after)
    assert await rig.finish() == "ada sms"
    assert isinstance(users[0], Customer)
    assert seen[0] == seen[1]


@on_rig
async def test_a_shutdown_stores_the_log_whichever_handover_wins(rig, monkeypatch):
    """The drain and the shutdown each send one, and etcd may apply them in either order."""
    hand_over = Claim.hand_over
    delays_s = [0.5]

    async def delay_the_first(self, *arguments):
        await asyncio.sleep(delays_s.pop() if delays_s else 0)
        await hand_over(self, *arguments)

    async def job(context: zmesh.Context) -> str:
        logging.getLogger("shop").warning("started")
        return await context.input("Filed?")

    monkeypatch.setattr(Claim, "hand_over", delay_the_first)
    await rig.start(job)
    await rig.until(JobState.ASKING)
    await rig.worker.leave()
    (attempt,) = await rig.do("attempts")
    assert [record.message for record in attempt.log] == ["started"]
