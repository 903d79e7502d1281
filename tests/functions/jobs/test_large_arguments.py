"""An argument of ordinary size is tracked in full. Of a larger one, a replay restores appended items, or blocks."""

import asyncio
import dataclasses
import sys
import tracemalloc
from collections import deque
from contextlib import nullcontext

import msgspec
import numpy as np
import pytest

from tests.functions.jobs.test_changed_arguments import CALLS, Chat, recorded, replayed, say, start, watch_of
from tests.functions.jobs.test_replay import on_rig
from zmesh import JobState, as_step
from zmesh.functions.jobs.replay.mutations.baselines import (
    BYTES_PER_ITEM,
    MAX_ITEMS,
    MAX_OBJECTS,
    PARTIAL_ITEMS,
    TrackedArgument,
)
from zmesh.functions.jobs.replay.mutations.changes import ArgumentWatch, Unrestorable, WatchedObjects
from zmesh.functions.steps import Step
from zmesh.serialization.mismatch import warn_once
from zmesh.testing import FakeContext

pytestmark = pytest.mark.computes

MANY = MAX_ITEMS + 1
MANY_BYTES = MANY * BYTES_PER_ITEM
# Only a sample of a collection with this many objects is read.
MANY_OBJECTS = PARTIAL_ITEMS + 1


class Index:
    def __init__(self, size):
        self.postings = {word: [word] for word in range(size)}


@dataclasses.dataclass
class Corpus:
    rows: list
    notes: dict = dataclasses.field(default_factory=dict)


def records(count=MAX_OBJECTS // 2):
    return [{"number": number, "tags": []} for number in range(count)]


LARGE = {
    "list": lambda size: list(range(size)),
    "deque": lambda size: deque(range(size)),
    "dict": lambda size: dict.fromkeys(range(size)),
    "set": lambda size: set(range(size)),
    "array": lambda size: np.zeros((size, BYTES_PER_ITEM), np.uint8),
    "bytearray": lambda size: bytearray(size * BYTES_PER_ITEM),
    "memoryview": lambda size: memoryview(bytearray(size * BYTES_PER_ITEM)),
    "string": lambda size: "x" * size * BYTES_PER_ITEM,
    "strings": lambda size: ["x" * size] * BYTES_PER_ITEM,
    "instance": Index,
    "dataclass": lambda size: Corpus(list(range(size))),
    "nested": lambda size: [[[] for _ in range(100)] for _ in range(size // 500)],
}


def look_up(index):
    pass


def cost_of_a_step(argument):
    """Return how many calls zmesh makes for the arguments of one step, and how many bytes it allocates at most."""
    calls = 0

    def count(*_):
        nonlocal calls
        calls += 1

    async def run():
        step = Step(look_up, (argument,), {}, "look up")
        assert step.encoded_arguments is not None
        step.checksums(lambda _: False)
        step.remember_arguments()
        step.copy_changed_arguments()
        step.checkpoint()
        assert watch_of(argument).finish(1000) == b""

    asyncio.run(run())
    profiler = sys.getprofile()
    tracemalloc.start()
    sys.setprofile(count)
    try:
        asyncio.run(run())
        return calls, tracemalloc.get_traced_memory()[1]
    finally:
        sys.setprofile(profiler)
        tracemalloc.stop()


@pytest.mark.parametrize("kind", [pytest.param(kind, marks=[pytest.mark.slow] * (kind == "nested")) for kind in LARGE])
def test_the_cost_of_a_step_does_not_grow_with_an_unchanged_argument(kind):
    calls, allocated_bytes = cost_of_a_step(LARGE[kind](MANY))
    more_calls, more_bytes = cost_of_a_step(LARGE[kind](2 * MANY))
    assert more_calls < 1.3 * calls
    assert more_bytes < 1.3 * allocated_bytes + 50_000


ORDINARY = {
    "one record": (lambda: records(5000), lambda value: value[333]["tags"].append("a")),
    "all records": (lambda: records(600), lambda value: [each.update(paid=True) for each in value]),
    "one value": (lambda: dict(enumerate(records(600))), lambda value: value[37].update(paid=True)),
    "set": (lambda: set(range(30_000)), lambda value: value.add(-1)),
}


@pytest.mark.parametrize("case", ORDINARY)
def test_a_replay_restores_any_change_to_an_argument_of_ordinary_size(case):
    make, change = ORDINARY[case]
    value = make()
    watch = watch_of(value)
    change(value)
    assert replayed(make(), watch.record(100_000)) == value != make()


@pytest.mark.parametrize("excess", [0, 1])
def test_an_argument_is_tracked_in_full_up_to_each_limit(excess):
    rows = [[] for _ in range(15_999 + excess)]
    for argument in rows + rows, [[0] * (149_999 + excess)], bytearray(32 * (150_000 + excess)):
        assert TrackedArgument(argument).is_fully_tracked == (not excess)


RESTORED = {
    "list": (lambda: list(range(MANY)), lambda value: value.extend(["a", [1]])),
    "deque": (lambda: deque(range(MANY)), lambda value: value.append("a")),
    "dict": (lambda: dict.fromkeys(range(MANY)), lambda value: value.update(a=1, b=2)),
    "bytearray": (lambda: bytearray(MANY_BYTES), lambda value: value.extend(b"end")),
    "records": (records, lambda value: value.append(value.pop(0))),
    "last record": (records, lambda value: value[-1]["tags"].append("a")),
    "extended copy": (lambda: Chat([0] * MANY), lambda value: setattr(value, "messages", [*value.messages, 1])),
    "beside a large attribute": (lambda: Corpus(records(), {"a": [[]]}), lambda value: value.notes["a"][0].append(1)),
    "before a large attribute": (lambda: [{"a": [[]]}, records()], lambda value: value[0]["a"][0].append(1)),
    "after all items": (lambda: [[0] * MANY, [2, 1], [0] * (PARTIAL_ITEMS - 3)], lambda value: value[1].sort()),
    "beside a large list": (lambda: [records(240), records(MANY_OBJECTS)], lambda value: value[0][0]["tags"].append(1)),
}


@pytest.mark.parametrize("case", RESTORED)
def test_a_replay_restores_appended_items_and_the_outer_and_last_objects(case):
    make, change = RESTORED[case]
    value = make()
    assert replayed(make(), recorded(value, change)) == value != make()


def test_a_large_argument_does_not_limit_another():
    def watch(value):
        return ArgumentWatch(WatchedObjects(None), "", "", {0: value, 1: value[0]}, may_have_clients=False)

    first, second = records(), records()
    recording = watch(first)
    first[0]["tags"].append("a")
    watch(second).restore(recording.record(1000))
    assert second == first


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_an_ordinary_argument_is_tracked_in_full_if_a_large_one_contains_it(is_concurrent):
    def watch(rows):
        objects, large = WatchedObjects(None), {1: [rows, bytearray(MANY_BYTES)]}
        if is_concurrent:
            ArgumentWatch(objects, "", "", large, may_have_clients=False)
        return ArgumentWatch(objects, "", "", {0: rows} | ({} if is_concurrent else large), may_have_clients=False)

    first, second = ([*records(3), *range(PARTIAL_ITEMS)] for _ in range(2))
    recording = watch(first)
    first[1]["tags"].append("a")
    watch(second).restore(recording.record(1000))
    assert second == first


def replace_first_key(value):
    del value[0]
    value.update(a=None, b=None)


UNRESTORABLE = {
    "sorted list": (lambda: list(range(MANY)), list.reverse),
    "shorter list": (lambda: [0] * MANY, list.pop),
    "inserted item": (lambda: list(range(MANY)), lambda value: value.insert(0, 0)),
    "replaced key": (lambda: dict.fromkeys(range(MANY)), replace_first_key),
    "new values": (lambda: dict.fromkeys(range(MANY)), lambda value: value.update(dict.fromkeys(value, 1))),
    "set": (lambda: set(range(MANY)), lambda value: value.add(MANY)),
    "array": (lambda: np.ones(MANY_BYTES // 8), lambda value: value[:MANY].fill(2)),
    "records in a large list": (
        lambda: records(MANY_OBJECTS),
        lambda value: [each["tags"].append("a") for each in value],
    ),
    "records in a large dict": (
        lambda: dict(enumerate(records(MANY_OBJECTS))),
        lambda value: value[MANY_OBJECTS - 1].clear(),
    ),
    "first record": (records, lambda value: value[0]["tags"].append("a")),
    "records": (records, lambda value: [each["tags"].append("a") for each in value[::50]]),
}


@pytest.mark.parametrize("case", UNRESTORABLE)
def test_a_change_that_may_reach_beyond_the_limits_is_not_restored_in_part(case):
    make, change = UNRESTORABLE[case]
    with pytest.raises(Unrestorable, match="too large to track"):
        replayed(make(), recorded(make(), change))


def written_by_0_6(path, kind, sizes, edit, is_shared=False):
    """A stored history may have changes to an object of any size."""
    patch = [path, kind, sizes, False, msgspec.msgpack.encode(edit), ""]
    return msgspec.msgpack.encode([bytes(16), [patch], is_shared, ""])


@pytest.mark.parametrize("count", [MAX_OBJECTS, MANY])
def test_a_stored_change_beyond_the_limits_is_restored(count):
    value = [*records(), *range(count - MAX_OBJECTS)]
    replayed(value, written_by_0_6([0, 903, "tags"], "SEQUENCE", [0, 1], [["old", [0, 902]]]))
    assert value[903]["tags"][0] is value[902]


def test_a_stored_change_to_a_large_set_is_restored():
    assert replayed(set(range(MANY)), written_by_0_6([0], "SET", [MANY, MANY - 1], [[7]])) == set(range(MANY)) - {7}


def test_a_stored_change_is_not_made_to_a_large_dict_that_the_job_has_changed():
    value = dict.fromkeys(range(MANY))
    watch = watch_of(value)
    value.popitem()
    with pytest.raises(Unrestorable, match="differ"):
        watch.restore(written_by_0_6([0], "MAPPING", [MANY, MANY - 1], [[7]]))


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_change_that_0_7_has_not_tracked_blocks_no_job_that_makes_it_again(is_repeated):
    """Version 0.7 also limited a step without an id, and the job itself may have sorted a list while that step ran."""
    data = recorded(list(range(MANY)), list.reverse)
    value = list(range(MANY))
    watch = ArgumentWatch(WatchedObjects(None), "", "", {0: value}, may_have_clients=False, is_limited=False)
    if is_repeated:
        value.reverse()
    with nullcontext() if is_repeated else pytest.raises(Unrestorable, match="too large to track"):
        watch.restore(data)


def concurrent_watches(value):
    objects = WatchedObjects(None)
    return [ArgumentWatch(objects, name, name, {0: value}, may_have_clients=False) for name in "ab"]


def test_a_stored_change_beyond_the_limits_keeps_a_concurrent_step_from_running_again():
    first, second = concurrent_watches(records())
    first.restore(written_by_0_6([0, 903, "tags"], "SEQUENCE", [0, 1], ["a"], is_shared=True))
    assert second.is_entangled


def test_a_step_that_shares_a_large_list_records_only_what_it_has_appended():
    value = [[0] * MANY, []]
    first, second = concurrent_watches(value)
    value[1].append("a")
    first.record(1000)
    first.advance()
    value[0].append("b")
    assert replayed([[0] * MANY, ["a"]], second.record(1000)) == value


def test_a_step_without_an_id_gets_the_earlier_value_of_a_large_list_that_the_job_refills():
    async def job(context):
        batch = [1] * MANY
        step = context.step(sum, batch)
        batch.clear()
        return await step

    assert asyncio.run(job(FakeContext())) == MANY


def test_a_stored_change_is_not_made_to_an_object_that_a_concurrent_step_has_moved_there():
    value = records()
    first, second = concurrent_watches(value)
    del value[0]
    first.record(1000)
    first.advance()
    with pytest.raises(Unrestorable, match="arguments differ"):
        second.restore(written_by_0_6([0, 903, "tags"], "SEQUENCE", [0, 1], ["a"]))


@pytest.mark.parametrize("make", [lambda end: "x" * MANY_BYTES + end, lambda end: [end, *range(MANY)]])
def test_concurrent_steps_with_one_id_are_still_told_apart_by_large_arguments(make):
    assert len({Step(look_up, (make(end),), {}, "look up").encoded_arguments for end in "aba"}) == 2


# -- in jobs -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_concurrent", [False, True])
@on_rig
async def test_a_job_resumes_with_what_its_steps_have_appended_to_a_long_list(rig, is_concurrent, caplog):
    async def program(context, messages):
        history = [bytearray(MANY_BYTES), *[0] * PARTIAL_ITEMS]
        steps = (context.step_with(id=text)(say, history, text) for text in "abc")
        for step in [asyncio.gather(*steps)] if is_concurrent else steps:
            await step
        messages += history[PARTIAL_ITEMS + 1 :]

    warn_once.cache_clear()
    await start(rig, program)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == CALLS == ["a", "b", "c"]
    (warning,) = [each for each in caplog.messages if "too large to track" in each]
    assert f"the argument messages of the step {say.__module__}.say " in warning


@on_rig
async def test_a_job_is_blocked_if_a_step_with_an_id_has_changed_each_of_many_records(rig, caplog):
    def tag_all(rows):
        for row in rows:
            row["tags"].append("a")

    warn_once.cache_clear()
    await start(rig, lambda context, _: context.step_with(id="tag")(tag_all, records()))
    await rig.until(JobState.ASKING)
    assert "the argument rows of the step" in caplog.text
    await rig.restart()
    assert "too large to track" in (await rig.until(JobState.BLOCKED)).obstacle


def tag_one(rows):
    rows[1234]["tags"].append("a")


@pytest.mark.parametrize("is_tool", [False, True])
@on_rig
async def test_a_step_without_an_id_has_all_its_changes_restored(rig, is_tool, caplog):
    async def program(context, messages):
        rows = records()
        await (as_step(tag_one)(rows) if is_tool else context.step(tag_one, rows))
        messages += rows[1234]["tags"]

    warn_once.cache_clear()
    await start(rig, program)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == ["a"]
    assert "too large to track" not in caplog.text
