"""Dictionaries with a limited number of entries."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.census import census_of
from zmesh.base.bounded import BoundedCache, BoundedTable
from zmesh.messaging.links.receipts import EndedSessions

pytestmark = pytest.mark.computes


@given(st.integers(0, 4), st.lists(st.tuples(st.integers(0, 5), st.booleans()), min_size=10))
def test_table_evicts_and_returns_its_oldest_entry(limit, writes):
    table = BoundedTable(limit)
    oldest_first = []
    values = {}
    for value, (key, as_newest) in enumerate(writes):
        values[key] = value
        if as_newest or key not in oldest_first:
            oldest_first = [other for other in oldest_first if other != key] + [key]
        evicted = None
        if len(oldest_first) > limit:
            oldest = oldest_first.pop(0)
            evicted = oldest, values[oldest]

        assert table.put(key, value, as_newest=as_newest) == evicted
        assert list(table.items()) == [(kept, values[kept]) for kept in oldest_first]


def test_overwritten_entry_keeps_its_age_by_default():
    table = BoundedTable(2)
    for key in "abac":
        table.put(key, None)
    assert list(table) == ["b", "c"]


@pytest.mark.parametrize("limit", [1, 2, 5])
def test_full_cache_is_cleared_only_for_a_new_key(limit):
    cache = BoundedCache(limit)
    for first in range(0, 3 * limit, limit):
        keys = range(first, first + limit)
        for key in keys:
            cache.put(key, "old")
        cache.put(first, "new")
        assert cache == dict.fromkeys(keys, "old") | {first: "new"}


@pytest.mark.parametrize("kind", [BoundedTable, BoundedCache])
def test_lookups_are_those_of_a_plain_dict(kind):
    for name in "get", "__getitem__", "__contains__":
        assert getattr(kind, name) is getattr(dict, name)


def test_census_names_a_table_by_its_owner():
    sessions = EndedSessions()
    sessions.sending_ended("prefix", 1)
    assert +census_of([sessions]) == {"EndedSessions": 1, "EndedSessions._sent": 1}
