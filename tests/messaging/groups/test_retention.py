"""The last declaration that matches a group counts, and those that have ended are not kept."""

from __future__ import annotations

import random
from itertools import product

import pytest

from zmesh.base.wildcards import matches
from zmesh.messaging.groups.retention import RetentionRules

pytestmark = pytest.mark.computes
NAMES = [".".join(tokens) for length in (1, 2, 3) for tokens in product("ab", repeat=length)]
PATTERNS = [">", "*", "a.>", "*.>", "a.*", "*.b", "*.*", "a.*.>", "*.a.*", "b.a.*"]


def test_each_name_has_what_was_declared_last_for_it() -> None:
    chance = random.Random(0)
    for _ in range(20):
        declarations, expected = RetentionRules[int](), dict.fromkeys(NAMES)
        for step in range(20):
            group, value = chance.choice(NAMES + PATTERNS), chance.choice((step, None))
            declarations.declare(group, value)
            expected |= {name: value for name in NAMES if matches(group, name)}
            assert {name: declarations.of(name) for name in NAMES} == expected


@pytest.mark.parametrize(("begun", "ended"), [("job.7", "job.7"), ("job.7.*", "job.7.*"), ("job.7.log", "job.7.>")])
def test_a_declaration_that_has_ended_is_forgotten(begun: str, ended: str) -> None:
    declarations = RetentionRules[int]()
    declarations.declare("rooms.>", 1)
    declarations.declare(begun, 2)
    declarations.declare(ended, None)
    assert len(declarations) == 1
