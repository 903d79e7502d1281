"""The checker of causal consistency: on a store that has it, and on histories in which it is broken."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from zmesh.testing.histories import (
    FAILED,
    UNKNOWN,
    Answer,
    Delete,
    Get,
    Operation,
    Put,
    Receive,
    Send,
    check_causality,
)

Write = tuple[int, str, dict[str, int], Any, Any]  # stamp, client, what it had seen, key, value


@dataclass
class Replica:
    """One for each client. What comes waits for its causes, if the store is causal; the last writer wins."""

    seen: dict[str, int] = field(default_factory=dict)
    held: dict[Any, tuple[int, str, Any]] = field(default_factory=dict)
    inbox: list[Write] = field(default_factory=list)
    stamp: int = 0

    def take(self, write: Write) -> None:
        stamp, client, _, key, value = write
        self.stamp = max(self.stamp, stamp)
        self.seen[client] = self.seen.get(client, 0) + 1
        self.held[key] = max(self.held.get(key, (0, "", None)), (stamp, client, value), key=lambda held: held[:2])

    def deliver(self, random: Random, is_causal: bool) -> None:
        ready = [w for w in self.inbox if not is_causal or self.covers(w[2])]
        if ready:
            write = random.choice(ready)
            self.inbox.remove(write)
            self.take(write)

    def covers(self, clock: dict[str, int]) -> bool:
        return all(self.seen.get(client, 0) >= count for client, count in clock.items())


KINDS = ("put", "get", "get", "get", "send", "hear")


def causal_history(
    seed: int, count: int = 150, is_causal: bool = True, kinds: tuple[str, ...] = (*KINDS, "delete")
) -> list[Operation]:
    """Writes arrive more slowly than they are made, and messages sooner."""
    random, made = Random(seed), list[Operation]()
    replicas = {name: Replica() for name in "abcd"}
    messages: list[tuple[int, dict[str, int]]] = []
    for at in range(count):
        client = random.choice("abcd")
        replica = replicas[client]
        if random.random() < 0.3:  # half of what is written: most replicas lack something
            random.choice(list(replicas.values())).deliver(random, is_causal)
        key, result, kind = (
            random.choice("xyz"),
            None,
            random.choice(kinds),
        )
        call: Any = Get(key)
        if kind in ("put", "delete"):
            call = Put(key, at) if kind == "put" else Delete(key)
            write = (replica.stamp + 1, client, dict(replica.seen), key, at if kind == "put" else None)
            replica.take(write)
            for name, other in replicas.items():
                other.inbox += [write] * (name != client)
        elif kind == "send":
            call = Send(at)
            messages.append((at, dict(replica.seen)))
        elif kind == "hear" and messages:
            message, clock = random.choice(messages[-3:])
            if is_causal and not replica.covers(clock):
                continue
            call = Receive(message)
        else:
            result = replica.held.get(key, (0, "", None))[2]
        made.append(Operation(client, call, result, at, at))
    return made


def test_a_causal_store_is_found_to_be_one() -> None:
    for seed in range(150):
        verdict = check_causality(causal_history(seed))
        assert verdict, str(verdict)


def is_broken(operations: list[Operation]) -> bool:
    """Without deletions: whether a read must have seen a write that is later than what it returned; by trying all."""
    following: list[list[int]] = [[] for _ in operations]
    sources: dict[int, int] = {}
    for one, cause in enumerate(operations):
        for other, effect in enumerate(operations):
            is_later = one < other and cause.client == effect.client
            is_read = isinstance(effect.call, Get) and cause.call == Put(effect.call.key, effect.result)
            is_heard = isinstance(effect.call, Receive) and cause.call == Send(effect.call.message)
            if is_read:
                sources[other] = one
            if is_later or is_read or is_heard:
                following[one].append(other)
    effects = [reached(following, start) for start in range(len(operations))]
    return any(
        isinstance(read.call, Get)
        and isinstance(write.call, Put)
        and write.call.key == read.call.key
        and reader in effects[writer]
        and (reader not in sources or writer in effects[sources[reader]])
        for reader, read in enumerate(operations)
        for writer, write in enumerate(operations)
    )


def reached(following: list[list[int]], start: int) -> set[int]:
    found: set[int] = set()
    waiting = [start]
    while waiting:
        new = [node for node in following[waiting.pop()] if node not in found]
        found.update(new)
        waiting += new
    return found


def test_a_store_that_does_not_wait_for_causes_is_found_out_where_it_shows() -> None:
    shown = []
    for seed in range(30):
        operations = causal_history(seed, count=120, is_causal=False, kinds=KINDS)
        shown.append(is_broken(operations))
        assert bool(check_causality(operations, converges=False)) is not shown[-1]
    assert 10 < shown.count(True) < 30


# Each is a story by clients of their own, told at the end of a random history.
BROKEN: dict[str, tuple[str, list[tuple[str, Any, Any]]]] = {
    "an effect without its cause": (
        "returned nothing",
        [("p", Put("A", -1), None), ("p", Put("B", -2), None), ("q", Get("B"), -2), ("q", Get("A"), None)],
    ),
    "a message overtakes what its sender wrote": (
        "returned nothing",
        [("p", Put("A", -1), None), ("p", Send("m"), None), ("q", Receive("m"), None), ("q", Get("A"), None)],
    ),
    "through a third": (
        "overwritten",
        [
            ("p", Put("A", -1), None),
            ("p", Put("A", -2), None),
            ("p", Send("m"), None),
            ("r", Receive("m"), None),
            ("r", Put("B", -3), None),
            ("q", Get("B"), -3),
            ("q", Get("A"), -1),
        ],
    ),
    "its own write is lost": ("returned nothing", [("p", Put("A", -1), None), ("p", Get("A"), None)]),
    "older than its own write": (
        "overwritten",
        [("p", Put("A", -1), None), ("q", Get("A"), -1), ("q", Put("A", -2), None), ("q", Get("A"), -1)],
    ),
    "new, then old": (
        "overwritten",
        [("p", Put("A", -1), None), ("p", Put("A", -2), None), ("q", Get("A"), -2), ("q", Get("A"), -1)],
    ),
    "out of thin air": ("never written", [("q", Get("A"), -1)]),
    "a message that nobody sent": ("never written or sent", [("q", Receive("m"), None)]),
    "what failed": ("a failed operation", [("p", Put("A", -1), FAILED), ("q", Get("A"), -1)]),
    "each reads what the other writes later": (
        "the history has a causal cycle",
        [("p", Get("A"), -1), ("p", Put("B", -2), None), ("q", Get("B"), -2), ("q", Put("A", -1), None)],
    ),
    "what was deleted comes back": (
        "overwritten",
        [("p", Put("A", -1), None), ("p", Delete("A"), None), ("p", Get("A"), -1)],
    ),
    "two see two writes in different orders": (
        "no ordering of the writes",
        [
            ("p", Put("A", -1), None),
            ("q", Put("A", -2), None),
            ("r", Get("A"), -1),
            ("r", Get("A"), -2),
            ("s", Get("A"), -2),
            ("s", Get("A"), -1),
        ],
    ),
}


def told(seed: int, story: list[tuple[str, Any, Any]]) -> list[Operation]:
    return causal_history(seed) + [Operation(*step, 1000 + at, 1000 + at) for at, step in enumerate(story)]


@pytest.mark.parametrize("name", BROKEN)
def test_what_was_made_wrong_is_found_and_explained(name: str) -> None:
    text, story = BROKEN[name]
    for seed in range(20):
        verdict = check_causality(told(seed, story))
        assert verdict.answer is Answer.VIOLATED
        assert text in verdict.text
        assert all(operation.started_at >= 1000 for operation in verdict.operations), "nothing else is to blame"


def test_a_store_may_leave_the_order_of_writes_open() -> None:
    _, story = BROKEN["two see two writes in different orders"]
    assert check_causality(told(1, story), converges=False)


@pytest.mark.parametrize(
    "story",
    [
        [("p", Put("A", -1), None), ("p", Put("A", -2), UNKNOWN), ("p", Get("A"), -1), ("p", Get("A"), -2)],
        [("p", Put("A", -1), None), ("q", Delete("A"), UNKNOWN), ("p", Get("A"), None)],
        [("p", Put("A", -1), None), ("p", Send("m"), None), ("q", Get("A"), None), ("q", Receive("m"), None)],
        [("p", Put("A", -1), None), ("q", Get("A"), UNKNOWN), ("q", Get("A"), None)],
    ],
)
def test_what_may_be_is_left_alone(story: list[tuple[str, Any, Any]]) -> None:
    verdict = check_causality(told(1, story))
    assert verdict, str(verdict)


def test_a_failure_says_why_one_comes_before_another() -> None:
    _, story = BROKEN["a message overtakes what its sender wrote"]
    assert str(check_causality(told(1, story))) == (
        "violated: a read returned nothing, although a write causally precedes it:\n  [1000 to 1000] p: Put('A', -1) "
        "-> None\n  [1001 to 1001] p: Send('m') -> None    <- later, by the same client\n  [1002 to 1002] q: "
        "Receive('m') -> None    <- it received that message\n  [1003 to 1003] q: Get('A') -> None    <- later, by "
        "the same client"
    )
