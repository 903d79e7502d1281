"""The sets of a replayed value iterate as they did in the process that recorded it."""

import collections
import copy
import dataclasses
import os
import subprocess
import sys
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

import zmesh
from zmesh.serialization.encoding import reader_of
from zmesh.serialization.recording.set_order import record_set_orders, restore_set_orders

pytestmark = pytest.mark.computes
WORDS = [f"word {number}" for number in range(30)]


@dataclasses.dataclass(frozen=True)
class Frozen:
    part: Any


class Packed(msgspec.Struct, frozen=True):
    part: Any


class Modelled(pydantic.BaseModel, frozen=True):
    part: Any


class Pair(NamedTuple):
    first: Any
    part: Any


@pytest.fixture(scope="module")
def elsewhere():
    """The words in the order of another process, and what it has recorded."""
    source = f"""
from zmesh.serialization.recording.set_order import record_set_orders
words = set({WORDS})
print(record_set_orders(words).hex(), *words, sep=",", end="")
"""
    environment = os.environ | {"PYTHONHASHSEED": "3939"}
    output = subprocess.run([sys.executable, "-c", source], env=environment, check=True, capture_output=True, text=True)
    data, *words = output.stdout.split(",")
    assert words != list(set(WORDS))
    return words, bytes.fromhex(data)


@pytest.mark.parametrize("kind", [set, frozenset])
def test_set_keeps_the_order_of_another_process_and_is_still_a_set(elsewhere, kind):
    words, data = elsewhere
    replayed = restore_set_orders(kind(WORDS), data)
    assert (isinstance(replayed, kind), replayed) == (True, kind(WORDS))
    assert list(replayed) == list(copy.deepcopy(replayed)) == words
    assert repr(replayed).removeprefix("frozenset(").removesuffix(")") == "{" + repr(words)[1:-1] + "}"
    assert zmesh.unpack(zmesh.pack(replayed), kind[str]) == replayed
    assert reader_of(kind[str]).restore(reader_of(kind[str]).record(replayed)) == replayed


def test_replayed_set_pops_in_its_order_and_has_new_members_last(elsewhere):
    words, data = elsewhere
    replayed = restore_set_orders(set(WORDS), data)
    replayed.add("new")
    assert [replayed.pop() for _ in range(31)] == [*words, "new"]
    assert repr(replayed) == "set()"
    with pytest.raises(KeyError):
        replayed.pop()


def test_sets_are_found_in_any_container(elsewhere):
    words, data = elsewhere
    value = Frozen(Packed(Modelled(part=Pair(1, [0, {"a": (collections.deque([set(WORDS)]),)}]))))
    assert list(restore_set_orders(value, data).part.part.part.part[1]["a"][0][0]) == words


def test_set_is_left_alone_if_it_has_its_order_or_was_not_recorded(elsewhere):
    words = set(WORDS)
    assert restore_set_orders(words, record_set_orders(words)) is words
    others = {"a", "b"}
    assert restore_set_orders(others, elsewhere[1]) is others


def test_only_orders_that_can_differ_are_recorded_for_up_to_ten_thousand_members():
    assert not record_set_orders([1, "a", {"a"}, {1, 2.5}, {"a": [1]}, set(map(str, range(10_001)))])
    most = set(map(str, range(10_000)))
    assert record_set_orders([most, {"a", "b"}]) == record_set_orders(most) != b""
