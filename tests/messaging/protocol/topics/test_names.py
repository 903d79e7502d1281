"""Names with tokens, and patterns over them: as NATS has them, and the index as a naive matcher would find."""

from __future__ import annotations

import pickle
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zmesh.base.wildcards import WildcardIndex, is_pattern, matches, name_error

TOKENS = st.sampled_from(["a", "b", "ab", "a*", "ü"])
NAMES = st.lists(TOKENS, min_size=1, max_size=4).map(".".join)
PATTERNS = st.tuples(
    st.lists(st.one_of(TOKENS, st.just("*")), min_size=1, max_size=4), st.sampled_from(["", ".>", ">"])
).map(lambda parts: ">" if parts[1] == ">" else ".".join(parts[0]) + parts[1])


def says_the_rule(pattern: str, name: str) -> bool:
    """A deliberately dumb reference: the sentence of the specification as a regular expression."""
    tokens = ["[^.]+" if t == "*" else r"[^.]+(\.[^.]+)*" if t == ">" else re.escape(t) for t in pattern.split(".")]
    return re.fullmatch(r"\.".join(tokens), name) is not None


@pytest.mark.parametrize(
    ("pattern", "name", "does"),
    [
        ("sensors.*.temp", "sensors.hall.temp", True),
        ("sensors.*.temp", "sensors.hall.humidity", False),
        ("sensors.*.temp", "sensors.temp", False),
        ("sensors.*.temp", "sensors.hall.north.temp", False),
        ("sensors.*", "sensors.hall", True),
        ("sensors.*", "sensors.hall.temp", False),
        ("sensors.>", "sensors.hall", True),
        ("sensors.>", "sensors.hall.temp", True),
        ("sensors.>", "sensors", False),
        ("sensors.>", "sensor.hall", False),
        (">", "anything.at.all", True),
        ("*", "lab", True),
        ("*", "lab.two", False),
        ("*.>", "lab", False),
        ("*.>", "lab.two", True),
        ("lab", "lab", True),
        ("lab", "lab.two", False),
        ("la*", "lab", False),
        ("la*", "la*", True),
    ],
)
def test_names_that_a_pattern_matches(pattern: str, name: str, does: bool) -> None:
    assert matches(pattern, name) is does
    assert says_the_rule(pattern, name) is does


def test_which_names_are_patterns() -> None:
    assert [name for name in ("*", ">", "a.*", "*.a", "a.>", "a", "a*", "a>b.c", "a.b*") if is_pattern(name)] == [
        "*",
        ">",
        "a.*",
        "*.a",
        "a.>",
    ]


@pytest.mark.parametrize("name", ["", ".", "a.", ".a", "a..b"])
def test_no_token_is_empty(name: str) -> None:
    assert "must not have an empty token" in (name_error(name) or "")


@pytest.mark.parametrize("name", [">.a", "a.>.b", ">.>"])
def test_the_rest_comes_last(name: str) -> None:
    assert "must come last" in (name_error(name) or "")


@pytest.mark.parametrize("name", ["a", "a.b", "*", ">", "a.*.b", "a.>", "*.>", "a>.b"])
def test_names_and_patterns_without_a_flaw(name: str) -> None:
    assert name_error(name) is None


@given(PATTERNS, NAMES)
def test_the_matcher_does_what_the_rule_says(pattern: str, name: str) -> None:
    assert name_error(pattern) is None
    assert matches(pattern, name) is says_the_rule(pattern, name)


@settings(max_examples=100)
@given(st.lists(st.tuples(st.booleans(), PATTERNS, st.integers(0, 3))), st.lists(NAMES, min_size=1, max_size=5))
def test_the_index_finds_what_a_naive_search_finds(changes: list[tuple[bool, str, int]], names: list[str]) -> None:
    index: WildcardIndex[int] = WildcardIndex()
    added: dict[tuple[str, int], None] = {}
    for is_added, pattern, value in changes:
        if is_added:
            index.add(pattern, value)
            added[pattern, value] = None
        else:
            added.pop((pattern, value), None)
            nobody_left = all(other != pattern for other, _ in added)
            assert index.discard(pattern, value) is nobody_left
        for name in names:
            found = index.match(name)
            assert sorted(found) == sorted({value for pattern, value in added if says_the_rule(pattern, name)})
    assert bool(index) is bool(added)
    assert {(pattern, value) for pattern, values in index.patterns.items() for value in values} == set(added)


@given(st.lists(st.tuples(PATTERNS, st.integers(0, 3))))
def test_the_index_keeps_nothing_of_what_was_taken_out(added: list[tuple[str, int]]) -> None:
    index: WildcardIndex[int] = WildcardIndex()
    for pattern, value in added:
        index.add(pattern, value)
    for pattern, value in added:
        index.discard(pattern, value)
    assert not index
    assert pickle.dumps(index) == pickle.dumps(WildcardIndex())
