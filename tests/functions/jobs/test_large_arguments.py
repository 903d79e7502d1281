"""A replay restores every change to an argument, whatever the argument's size."""

import asyncio
import random
from collections import deque
from contextlib import nullcontext

import msgspec
import numpy as np
import pytest

from tests.functions.jobs.test_changed_arguments import CALLS, recorded, replayed, say, start, watch_of
from tests.functions.jobs.test_replay import on_rig
from zmesh import JobState, as_step
from zmesh.functions.jobs.replay.mutations.changes import UNTRACKED, ArgumentWatch, Unrestorable, WatchedObjects
from zmesh.functions.steps import Step
from zmesh.testing import FakeContext

pytestmark = pytest.mark.computes

MANY = 160_000
MANY_RECORDS = 9000


def records(count=MANY_RECORDS):
    return [{"number": number, "tags": []} for number in range(count)]


def assign(value, place):
    value[place] = 1


# Each kind has a function that creates a value of a size, one that changes it at a place, and the largest size.
KINDS = {
    "list": (lambda size: [0] * size, assign, MANY),
    "deque": (lambda size: deque([0] * size), assign, MANY),
    "dict": (lambda size: dict.fromkeys(range(size)), assign, MANY),
    "set": (lambda size: set(range(size)), set.remove, MANY),
    "bytearray": (bytearray, assign, 40 * MANY),
    "array": (np.zeros, assign, 5 * MANY),
    "records": (records, lambda value, place: value[place]["tags"].append("a"), MANY_RECORDS),
}


@pytest.mark.sweep
@pytest.mark.parametrize("kind", KINDS)
def test_a_replay_restores_a_change_at_any_place_of_an_argument_of_any_size(kind):
    make, change, largest = KINDS[kind]
    chance = random.Random(kind)
    for size in chance.randrange(1, 100), chance.randrange(100, largest // 4), largest:
        place = chance.randrange(size)
        value = make(size)
        data = recorded(value, lambda value, place=place: change(value, place))
        restored = replayed(make(size), data)
        assert data
        assert np.array_equal(restored, value) if kind == "array" else restored == value


def stored_change(path, kind, sizes, edit, problem=""):
    patch = [path, kind, sizes, False, msgspec.msgpack.encode(edit), problem]
    return msgspec.msgpack.encode([bytes(16), [patch], False, ""])


def test_a_stored_change_may_name_an_object_by_any_of_its_paths():
    tags = []
    value = {"rows": [{"tags": tags}], "shortcut": tags}
    replayed(value, stored_change([0, "rows", 0, "tags"], "SEQUENCE", [0, 1], ["a"]))
    assert tags == ["a"]


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_stored_change_without_its_details_blocks_no_job_that_makes_it_again(is_repeated):
    """The job itself may have sorted a list while the step ran."""
    value = [1, 2, 3]
    watch = watch_of(value)
    if is_repeated:
        value.reverse()
    with nullcontext() if is_repeated else pytest.raises(Unrestorable, match="too large to track"):
        watch.restore(stored_change([0], "SEQUENCE", [1, 3], [], UNTRACKED))


def test_a_stored_path_does_not_lead_to_an_object_that_a_concurrent_step_has_moved_there():
    first_tags = []
    second_tags = []
    value = {"rows": [[first_tags], [second_tags]], "first": first_tags, "second": second_tags}
    objects = WatchedObjects(None)
    first, second = (ArgumentWatch(objects, name, name, {0: value}, may_have_clients=False) for name in "ab")
    value["rows"][0][0] = second_tags
    first.record(1000)
    first.advance()
    with pytest.raises(Unrestorable, match="arguments differ"):
        second.restore(stored_change([0, "rows", 0, 0], "SEQUENCE", [0, 1], ["a"]))


@pytest.mark.parametrize("step_id", [None, "sum"])
def test_a_step_gets_the_earlier_value_of_a_large_list_that_the_job_refills(step_id):
    async def job(context):
        batch = [1] * MANY
        step = context.step_with(id=step_id)(sum, batch)
        batch.clear()
        return await step

    assert asyncio.run(job(FakeContext())) == MANY


def look_up(index):
    pass


@pytest.mark.parametrize("make", [lambda end: "x" * 40 * MANY + end, lambda end: [end, *range(MANY)]])
def test_concurrent_steps_with_one_id_are_still_told_apart_by_large_arguments(make):
    assert len({Step(look_up, (make(end),), {}, "look up").encoded_arguments for end in "aba"}) == 2


# -- in jobs -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_concurrent", [False, pytest.param(True, marks=pytest.mark.slow)])
@on_rig
async def test_a_job_resumes_with_what_its_steps_have_appended_to_a_long_list(rig, is_concurrent):
    async def program(context, messages):
        history = [0] * 30_000
        steps = (context.step_with(id=text)(say, history, text) for text in "abc")
        for step in [asyncio.gather(*steps)] if is_concurrent else steps:
            await step
        messages += history[30_000:]

    await start(rig, program)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == CALLS == ["a", "b", "c"]


def tag_one(rows):
    rows[1234]["tags"].append("a")


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["with an id", "without an id", "tool"])
@on_rig
async def test_a_job_resumes_with_a_change_to_one_of_many_records(rig, kind):
    async def program(context, messages):
        rows = records()
        if kind == "tool":
            await as_step(tag_one)(rows)
        else:
            await context.step_with(id="tag" if kind == "with an id" else None)(tag_one, rows)
        messages += rows[1234]["tags"]

    await start(rig, program)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert await rig.finish() == ["a"]
