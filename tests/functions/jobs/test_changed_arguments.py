"""A step's changes to its arguments take effect. A replay restores them, or blocks the job."""

import asyncio
import contextlib
import dataclasses
import datetime
import random
import threading
from collections import Counter, OrderedDict, defaultdict, deque

import msgspec
import numpy as np
import pydantic
import pytest

import zmesh
from tests.functions.jobs.test_replay import on_rig
from tests.functions.jobs.test_store import Stored
from zmesh import JobState
from zmesh.functions.jobs.records import JobKeys
from zmesh.functions.jobs.replay.history import decode_entry, encode_entry
from zmesh.functions.jobs.replay.mutations.changes import ArgumentWatch, Unrestorable, WatchedObjects
from zmesh.state.protocol.kv_store import Put
from zmesh.testing import FakeContext

pytestmark = pytest.mark.computes


@dataclasses.dataclass
class Chat:
    messages: list = dataclasses.field(default_factory=list)
    text: str = ""
    client: object = None


@dataclasses.dataclass(frozen=True, slots=True)
class Note:
    text: str


class Usage(pydantic.BaseModel, extra="allow"):
    tokens: int = 0
    tools: list[str] = []


class Point(msgspec.Struct):
    x: int


class Memory:
    def __init__(self):
        self.facts = []

    def __repr__(self):
        return f"Memory({self.facts})"


def watch_of(value):
    return ArgumentWatch(WatchedObjects(None), "name", "label", {0: value}, may_have_clients=True)


def recorded(value, change):
    watch = watch_of(value)
    change(value)
    return watch.record(10_000)


def replayed(value, data):
    watch_of(value).restore(data)
    return value


NEW_VALUES = [Note("a"), Chat([1]), Usage(tokens=1), Point(1), (1, [2]), {3}, 2**70, datetime.date.min, np.ones(2)]
CHANGES = {
    "new values": (list, lambda value: value.extend(NEW_VALUES)),
    "sort": (lambda: [3, 1, 1, 2], list.sort),
    "equal of another type": (lambda: [1, 1], lambda value: value.__setitem__(slice(2), [True, 1.0])),
    "window": (lambda: deque("abc", 3), lambda value: value.append("d")),
    "dict": (lambda: {"a": 1, "b": 2, "c": 3}, lambda value: value.update(b=value.pop("a"), d=4)),
    "order": (lambda: OrderedDict(a=1, b=1), lambda value: value.move_to_end("a")),
    "counter": (lambda: Counter("ab"), lambda value: value.update("bc")),
    "defaultdict": (lambda: defaultdict(list), lambda value: value[Note("a")].append(1)),
    "set": (lambda: {1, 2}, lambda value: value.symmetric_difference_update({2, 3})),
    "nested": (lambda: {(1, 2): ([], []), (3, 4): ([], [])}, lambda value: value[1, 2][1].append(1)),
    "bytearray": (lambda: bytearray(range(251)) * 99, lambda value: value.extend(b"end")),
    "array": (lambda: np.arange(90_000.0).reshape(300, 300).T, lambda value: value.__setitem__((1, 2), -1)),
    "array of objects": (lambda: np.full((2, 3), None).T, lambda value: value.__setitem__((1, 0), [1, 2])),
    "object in an array": (lambda: np.array([{}, "a"], object), lambda value: value[0].update(a=1)),
    "dataclass": (Chat, lambda value: setattr(value, "text", "new")),
    "model": (Usage, lambda value: (setattr(value, "tokens", 1), setattr(value, "more", 2), value.tools.append("a"))),
    "struct": (lambda: Point(1), lambda value: setattr(value, "x", 2)),
    "ordinary class": (Memory, lambda value: value.facts.append("a")),
    "cycle": (list, lambda value: value.append({"parent": value})),
}


@pytest.mark.parametrize("case", CHANGES)
def test_a_recorded_change_makes_an_equal_value(case):
    make, change = CHANGES[case]
    value = make()
    assert recorded(value, repr) == b""
    assert repr(replayed(make(), recorded(value, change))) == repr(value) != repr(make())


def test_a_change_through_a_view_of_every_other_byte_is_restored():
    restored = bytearray(6)
    replayed(memoryview(restored)[::2], recorded(memoryview(bytearray(6))[::2], lambda view: view.__setitem__(1, 7)))
    assert list(restored) == [0, 0, 7, 0, 0, 0]


def test_restored_objects_keep_their_identity():
    def move(board):
        board["done"] += [board["open"].pop(), {}]
        board["last"] = board["done"][1]

    task = {}
    board = replayed({"open": [task], "done": []}, recorded({"open": [{}], "done": []}, move))
    assert board["done"][0] is task
    assert board["done"][1] is board["last"]


def test_a_restored_instance_gets_the_fields_that_a_deploy_has_added():
    earlier = [Chat(), Usage()]
    del earlier[0].messages, earlier[1].tools
    assert replayed([], recorded([], lambda value: value.extend(earlier))) == [Chat(), Usage()]


@pytest.mark.parametrize("other", [[1, 2], {1: 1}, None])
def test_a_change_is_not_made_to_another_argument(other):
    with pytest.raises(Unrestorable, match="arguments differ"):
        replayed(other, recorded([1], list.clear))


@pytest.mark.parametrize(
    ("make", "by_step", "by_job"),
    [
        (list, lambda value: value.append([1]), lambda value: value.append([])),
        (dict, lambda value: value.update(a=[1]), lambda value: value.update(a=[])),
        (dict, lambda value: value.update(a=1), lambda value: value.update(b=1)),
    ],
)
def test_a_replay_does_not_overwrite_what_the_job_has_added(make, by_step, by_job):
    value = make()
    watch = watch_of(value)
    by_job(value)
    with pytest.raises(Unrestorable, match="own code"):
        watch.restore(recorded(make(), by_step))


def test_a_list_with_a_date_is_not_taken_for_a_client():
    with pytest.raises(Unrestorable, match="`object` cannot"):
        replayed([datetime.date.min], recorded([datetime.date.min], lambda value: value.append(object())))


def test_an_object_that_a_concurrent_step_has_added_has_a_numbered_path():
    objects = WatchedObjects(None)
    tasks = []
    first, second = (ArgumentWatch(objects, name, name, {0: tasks}, may_have_clients=False) for name in "ab")
    tasks.append({})
    first.record(1000)
    first.advance()
    first.close()
    tasks[0]["done"] = True
    _, patches, *_ = msgspec.msgpack.decode(second.record(1000))
    assert patches == [[[None, 1], "MAPPING", [0, 1], False, msgspec.msgpack.encode([["done", True]]), ""]]


def test_sets_that_a_step_has_filled_have_the_same_order_in_a_replay():
    first, second = [set()], [set()]
    recording, replaying = watch_of(first), watch_of(second)
    first.append(set())
    for members in first:
        members.update(range(0, 9000, 8))
        for number in range(160, 9000):
            members.discard(number)
    replaying.restore(recording.record(1000))
    recording.advance()
    replaying.advance()
    assert repr(first) == repr(second)
    assert first[0] == set(range(0, 160, 8))


def test_a_set_from_which_a_step_has_popped_pops_the_same_member_in_a_replay():
    first, second = {1, 2, 3, 4}, {1, 2, 3, 4}
    recording, replaying = watch_of(first), watch_of(second)
    first.pop()
    replaying.restore(recording.record(1000))
    for watch, members in (recording, first), (replaying, second):
        watch.advance()
        members.add(0)
    assert first.pop() == second.pop()


def test_a_changed_sign_of_zero_is_restored():
    first, second = [0.0], [0.0]
    recording, replaying = watch_of(first), watch_of(second)
    first[0] = -0.0
    replaying.restore(recording.record(1000))
    assert repr(second) == "[-0.0]"


# -- in jobs -----------------------------------------------------------------------------------------------------------

CALLS = []


def add(messages, text):
    CALLS.append(text)
    messages.append(text)
    return messages


async def say(messages, text, before_s=0.0, after_s=0.0, failures=0):
    if before_s:
        await asyncio.sleep(before_s)
    add(messages, text)
    await asyncio.sleep(after_s)
    if messages.count(text) <= failures:
        raise ValueError(text)


async def sequential(context, messages):
    result = await context.step(add, messages, "a")
    await context.step(say, text=len(result), messages=messages)
    await context.step_with(id="last")(lambda same, again: add(same, same is again), messages, messages)


async def raising(context, messages):
    with pytest.raises(ValueError, match="a"):
        await context.step(say, messages, "a", failures=1)


async def retried(context, messages):
    await context.step_with(retries=2)(say, messages, "a", failures=2)


async def abandoned(context, messages):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(context.step(say, messages, "a", after_s=9), 1)


async def nested(context, messages):
    await context.step(sequential, context, messages)


async def gathered(context, messages):
    await asyncio.gather(*(context.step(say, messages, [n], before_s=n % 2) for n in range(4)))


async def awaited_later(context, messages):
    for step in [context.step(say, messages, text) for text in "ab"]:
        await step


async def in_tasks(context, messages):
    async def agent(name):
        entry = [name]
        messages.append(entry)
        await context.step(say, messages, name)
        entry.append("done")

    await asyncio.gather(agent("a"), agent("b"))


async def counting(context, messages):
    async def count(usage, seconds):
        await asyncio.sleep(seconds)
        usage.tokens += 1

    usage = Usage()
    await asyncio.gather(*(context.step(count, usage, n % 2) for n in range(5)))
    messages.append(usage.tokens)


async def refilled(context, messages):
    async def fetch(query):
        add(query["log"], query["page"])
        query["is_used"] = True

    query = {"log": messages}
    steps = []
    for page in (1, 2):
        query["page"] = page
        messages.append("queued")
        steps.append(context.step(fetch, query))
    for step in steps:
        await step
    messages.append(query["is_used"])


async def with_clients(context, messages):
    def use(chat, lazy, lock):
        lazy.client = lock
        add(chat.messages, "a")

    await context.step_with(id="use")(use, Chat(messages, client=threading.Lock()), Chat(), threading.Lock())


PROGRAMS = {
    sequential: ["a", 1, True],
    raising: ["a"],
    retried: ["a", "a", "a"],
    abandoned: ["a"],
    nested: ["a", 1, True],
    gathered: [[0], [2], [1], [3]],
    awaited_later: ["a", "b"],
    in_tasks: [["a", "done"], ["b", "done"], "a", "b"],
    counting: [5],
    refilled: ["queued", "queued", 1, 2, True],
    with_clients: ["a"],
}


async def start(rig, program, **options):
    async def job(context: zmesh.Context) -> list:
        messages = []
        await program(context, messages)
        rig.tell(list(messages))
        await context.input("Filed?")
        return messages

    CALLS.clear()
    await rig.start(job, **options)


async def history_of(rig):
    prefix = JobKeys("job").data_by_uid(rig.job.id)
    entries, _ = await rig.store.call(lambda: Stored(rig.store.network).strong.items(prefix, 5.0))
    return entries


@pytest.mark.parametrize("program", PROGRAMS)
@on_rig
async def test_changes_take_effect_and_each_replay_restores_them(rig, program):
    await start(rig, program)
    await rig.until(JobState.ASKING)
    CALLS.clear()
    await rig.restart()
    await rig.restart()
    assert await rig.finish() == PROGRAMS[program]
    assert (rig.effects, CALLS) == ([PROGRAMS[program]] * 3, [])


@pytest.mark.parametrize("program", [sequential, retried, awaited_later, refilled])
def test_a_fake_context_passes_arguments_as_a_job_does(program):
    messages = []
    asyncio.run(program(FakeContext(), messages))
    assert messages == PROGRAMS[program]


@pytest.mark.parametrize(
    ("value", "change"), [([3, 2, 1], lambda value: value.pop()), (Counter(), lambda value: value.update("a"))]
)
def test_conflicting_changes_before_a_step_starts_are_refused(value, change):
    async def job(context):
        step = context.step_with(id="change")(change, value)
        change(value)
        await step

    with pytest.raises(zmesh.UsageError, match="pass a copy"):
        asyncio.run(job(FakeContext()))


@on_rig
async def test_the_changes_of_a_failed_try_survive_a_restart(rig):
    await start(rig, retried)
    await asyncio.sleep(0.3)
    await rig.restart()
    assert await rig.finish() == CALLS == ["a", "a", "a"]


@pytest.mark.parametrize("cause", ["restart", "step retry", "job retry", "outage"])
@on_rig
async def test_a_step_that_is_replayed_makes_its_changes_once(rig, cause):
    errors = {"restart": [], "outage": [zmesh.MinorityPartition()]}.get(cause, [ValueError()])

    async def outer(context, messages):
        messages.append("outer")
        await context.step(say, messages, "inner")
        await asyncio.sleep(2)
        if errors:
            raise errors.pop()

    async def program(context, messages):
        await context.step_with(retries=1 if cause == "step retry" else 0)(outer, context, messages)

    await start(rig, program, retries=1)
    await asyncio.sleep(1.0)
    if cause == "restart":
        await rig.restart()
    assert (await rig.finish(), CALLS) == (["outer", "inner"], ["inner"])


@pytest.mark.parametrize("is_nested", [False, True])
@on_rig
async def test_an_interrupted_step_that_may_have_made_a_recorded_change_blocks_the_job(rig, is_nested):
    async def agent(context, messages, seconds):
        await (context.step(say, messages, seconds, 0.1) if is_nested else say(messages, seconds))
        await asyncio.sleep(5 if is_nested else seconds)

    async def program(context, messages):
        await asyncio.gather(*(context.step(agent, context, messages, seconds) for seconds in (1, 5)))

    await start(rig, program)
    await asyncio.sleep(2.0)
    await rig.restart()
    assert "concurrent step" in (await rig.until(JobState.BLOCKED)).obstacle
    assert CALLS == [1, 5]


@on_rig
async def test_steps_that_only_read_what_the_job_changes_meanwhile_resume(rig):
    async def read(_messages, seconds):
        await asyncio.sleep(seconds)
        return [seconds]

    async def program(context, messages):
        async def collect(seconds):
            messages.append(await context.step(read, messages, seconds))

        await asyncio.gather(*map(collect, (1, 2, 5)))

    await start(rig, program)
    await asyncio.sleep(3.0)
    await rig.restart()
    assert await rig.finish() == [[1], [2], [5]]


def test_later_operations_record_what_the_thread_of_an_abandoned_step_changes():
    def next_watch(messages):
        objects = WatchedObjects(None)
        watch = ArgumentWatch(objects, "slow", "slow", {0: messages}, may_have_clients=False)
        watch.keep_watching()
        watch.close()
        return ArgumentWatch(objects, "sleep", "sleep", {}, may_have_clients=False)

    first, second = [], []
    watch = next_watch(first)
    first.append("late")
    next_watch(second).restore(watch.record(1000))
    assert second == ["late"]


@pytest.mark.parametrize(("make", "reason"), [(object, "`object` cannot"), (lambda: bytes(17_000_000), "too large")])
@on_rig
async def test_a_change_that_cannot_be_recorded_blocks_only_a_replay(rig, make, reason):
    def attach(messages):
        messages.append(make())

    await start(rig, lambda context, messages: context.step(attach, messages))
    await rig.until(JobState.ASKING)
    assert len(rig.effects[0]) == 1
    await rig.restart()
    obstacle = (await rig.until(JobState.BLOCKED)).obstacle
    assert "attach" in obstacle
    assert reason in obstacle
    await rig.do("unblock")
    assert await rig.finish() == []


@pytest.mark.parametrize("is_concurrent", [False, True])
@on_rig
async def test_the_history_of_a_long_conversation_has_each_message_once(rig, is_concurrent):
    async def turn(messages, chat, number):
        text = f"{number:500}"
        messages.append({"content": text})
        chat.messages = [*chat.messages, text]
        chat.text += text

    async def program(context, messages):
        chat = Chat()
        steps = (context.step(turn, messages, chat, number) for number in range(200))
        for step in [asyncio.gather(*steps)] if is_concurrent else steps:
            await step
        assert chat.text == "".join(chat.messages) == "".join(each["content"] for each in messages)

    await start(rig, program)
    await rig.until(JobState.ASKING)
    assert sum(len(entry.value) for entry in await history_of(rig)) < 200 * 2100
    await rig.restart()
    assert len(await rig.finish()) == 200


@on_rig
async def test_a_history_of_format_5_resumes_without_the_changes_that_it_has_discarded(rig):
    async def program(context, messages):
        await context.step(say, messages, "a")
        await context.input("Continue?")
        await context.step(say, messages, "b")

    await start(rig, program)
    await rig.until(JobState.ASKING)
    (stored,) = [entry for entry in await history_of(rig) if "/step " in entry.key]
    assert decode_entry(stored.value).changes
    put = Put(stored.key, encode_entry(msgspec.msgpack.decode(stored.value)[:13]))
    await rig.store.call(lambda: Stored(rig.store.network).write(put))
    await rig.restart()
    await rig.do("answer", "yes")
    assert (await rig.finish(), CALLS) == (["b"], ["a", "b"])


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(24))
@on_rig
async def test_a_restart_at_any_time_neither_loses_nor_repeats_a_concurrent_change(rig, seed):
    rng = random.Random(seed)
    pauses = [0.0, 0.0, 0.001, 0.004, 0.2, 0.2]
    plan = {f"{name}{n}": (*rng.choices(pauses, k=2), rng.choice([0, 0, 1])) for name in "abc" for n in range(3)}

    async def program(context, messages):
        async def agent(name):
            for text in [each for each in plan if each.startswith(name)]:
                step = context.step_with(id=text) if seed % 2 else context.step
                with contextlib.suppress(ValueError):
                    await step(say, messages, text, *plan[text])
                messages.append(text.upper())

        await asyncio.gather(*map(agent, "abc"))

    await start(rig, program)
    await rig.mesh.until(lambda: CALLS, 5.0)
    await asyncio.sleep(rng.uniform(0.0, 1.5))
    had_finished = (await rig.do("status")).state is JobState.ASKING
    await rig.restart(is_crash=seed % 3 > 0)
    await asyncio.sleep(8.0)
    if had_finished or (await rig.do("status")).state is not JobState.BLOCKED:
        result = await rig.finish()
        assert sorted(result) == sorted([*plan, *map(str.upper, plan)])
        assert result == rig.effects[0] or not had_finished
