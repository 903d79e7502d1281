"""Events since a revision, the watchers to notify of one, and the order of keys behind ranges."""

from __future__ import annotations

import pickle

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zmesh.state.protocol.kv_store import (
    HISTORY_BYTES,
    HISTORY_EVENTS,
    Compacted,
    EventHistory,
    Get,
    KeyValue,
    KeyValueStore,
    Put,
    Range,
    Read,
    Txn,
)
from zmesh.state.protocol.kv_watchers import Watchers
from zmesh.state.protocol.ordered_keys import OrderedKeys

TEXTS = st.text("ab\u00e9", max_size=4)


def event(revision: int, key: str = "a", value: bytes = b"") -> KeyValue:
    return KeyValue(key, value, revision, revision, 1, 0)


def test_a_watcher_gets_what_it_watches_from_where_it_was() -> None:
    store = KeyValueStore()
    for index, key in enumerate(("a/1", "b", "a/2", "a/1"), 1):
        store.apply(index, Txn((), (Put(key, b""), Put(f"{key}/x", b""))))

    def seen(since: int, watched: Read) -> list[tuple[int, str]]:
        events = store.events(since, watched)
        assert isinstance(events, tuple)
        return [(event.mod_revision, event.key) for event in events]

    assert seen(1, Get("a/1")) == [(1, "a/1"), (4, "a/1")]
    assert seen(2, Range("a/")) == [(3, "a/2"), (3, "a/2/x"), (4, "a/1"), (4, "a/1/x")]
    assert seen(5, Range("")) == []


def test_old_events_are_dropped_and_reported_as_compacted() -> None:
    history = EventHistory(0)
    for revision in range(1, HISTORY_EVENTS + 11):
        history.add(event(revision))
    assert len(history) == HISTORY_EVENTS
    assert history.since(10, Get("a")) == Compacted(11)
    assert len(history.since(11, Get("a"))) == HISTORY_EVENTS


def test_of_a_transaction_all_events_are_there_or_none() -> None:
    history = EventHistory(0)
    for number in range(HISTORY_EVENTS + 1):
        history.add(event(1 + number // 2, key=f"{number}"))
    assert history.since(1, Range("")) == Compacted(2)
    assert len(history.since(2, Range(""))) == HISTORY_EVENTS - 1


def test_large_values_go_earlier() -> None:
    history = EventHistory(0)
    for revision in range(1, 12):
        history.add(event(revision, value=bytes(HISTORY_BYTES // 10)))
    assert history.oldest == 2


@given(
    st.lists(st.tuples(st.integers(0, 5), st.one_of(st.builds(Get, TEXTS), st.builds(Range, TEXTS)) | st.none())),
    TEXTS,
)
def test_every_watcher_of_a_key_is_found(steps: list[tuple[int, Read | None]], key: str) -> None:
    watchers = Watchers()
    expected = dict[int, Read]()
    for watcher, watched in steps:
        watchers.remove(watcher)
        expected.pop(watcher, None)
        if watched is not None:
            watchers.add(watcher, watched)
            expected[watcher] = watched
    covering = [w for w, r in expected.items() if (r.key == key if isinstance(r, Get) else key.startswith(r.prefix))]
    assert sorted(watchers.of(key)) == sorted(covering)
    assert len(watchers) == len(expected)
    for watcher in range(6):
        watchers.remove(watcher)
    assert pickle.dumps(watchers) == pickle.dumps(Watchers()), "nothing is left of them"


@pytest.mark.parametrize("block", [2, 3, 1024])
def test_keys_are_in_order(block: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.state.protocol.ordered_keys.BLOCK_KEYS", block)

    @given(st.lists(TEXTS.filter(bool), max_size=40), TEXTS, TEXTS)
    @settings(max_examples=40)
    def check(keys: list[str], prefix: str, after: str) -> None:
        ordered = OrderedKeys()
        expected = dict[str, None]()
        for key in keys:
            if key in expected:
                ordered.remove(key)
                del expected[key]
            else:
                ordered.add(key)
                expected[key] = None
        wanted = [key for key in sorted(expected) if key.startswith(prefix) and key > after]
        assert list(ordered.under(prefix, after)) == wanted

    check()


def test_a_history_that_many_watches_search_gives_the_same_changes() -> None:
    history = EventHistory(0)
    events = []
    for revision in range(1, 1200):
        for key in (f"{revision % 7}/{revision % 3}", f"{revision % 5}"):
            events.append(event(revision, key))
            history.add(events[-1])
        if revision % 10 == 0:  # often enough for the history to be sorted, and to grow afterwards
            since = revision // 4
            later = [each for each in events if each.mod_revision >= since]
            assert history.since(since, Get("3")) == tuple(each for each in later if each.key == "3")
            assert history.since(since, Range("3")) == tuple(each for each in later if each.key.startswith("3"))
