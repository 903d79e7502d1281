"""The laws of a join, and every kind against the simple reference."""

from __future__ import annotations

import itertools

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.state.protocol.crdt.reference import KEYS, Replica, join, state
from zmesh.state.protocol.crdt import Delta, ItemKind, Shard

NAMES = ("a", "b", "c")
WRITE = st.tuples(
    st.just("write"),
    st.integers(0, 2),
    st.sampled_from(list(KEYS)),
    st.sampled_from([b"x", b"y"]),
    st.booleans(),
)
JOIN = st.tuples(st.just("join"), st.integers(0, 2), st.integers(0, 2))
COMMIT = st.tuples(st.sampled_from(["commit", "fail", "begin"]), st.integers(0, 2))
STEPS = st.lists(WRITE | JOIN | COMMIT, max_size=40)


def run(steps: list[tuple[object, ...]]) -> tuple[list[Replica], list[Delta]]:
    """Three replicas that write, commit or fail to, and join each other; with all deltas that they sent."""
    replicas = [Replica(name) for name in NAMES]
    told = []
    for number, (what, who, *rest) in enumerate(steps, start=1):
        replica = replicas[who]
        if what == "write":
            replica.write(number, *rest)
        elif what == "join":
            other = replicas[rest[0]]
            told += settle(other)
            replica.join(other)
        elif what == "begin":
            replica.shard.begin_commit()
        elif what == "fail":
            if replica.shard.begin_commit() is not None or not replica.shard.is_clean:
                replica.shard.failed()
        else:
            told += settle(replica)
        assert replica.read() == replica.expected()
    for replica in replicas:
        told += settle(replica)
    return replicas, told


def settle(replica: Replica) -> list[Delta]:
    """End the commit that may be under way, and commit the rest."""
    shard = replica.shard
    told = []
    while not shard.is_clean:
        shard.begin_commit()  # nothing, where one is under way
        told.append(shard.committed().delta)
    return told


@given(STEPS)
@settings(max_examples=40)
def test_each_replica_has_what_it_has_heard_of_and_all_agree(steps: list[tuple[object, ...]]) -> None:
    replicas, _ = run(steps)
    for one, other in [*itertools.permutations(replicas, 2)] * 2:
        one.join(other)
        settle(one)
        assert one.read() == one.expected()
    assert state(replicas[0].shard) == state(replicas[1].shard) == state(replicas[2].shard)
    assert len({replica.shard.hashes.root_hash() for replica in replicas}) == 1


@given(STEPS, st.randoms(use_true_random=False))
@settings(max_examples=40)
def test_deltas_in_any_order_and_number_equal_the_full_state(steps: list[tuple[object, ...]], rng: object) -> None:
    replicas, told = run(steps)
    whole = Shard("whole")
    pieces = Shard("pieces")
    for replica in replicas:
        join(whole, replica.shard)
    deltas = [*told, *told]
    rng.shuffle(deltas)
    for delta in deltas:
        pieces.join(delta)
    assert state(pieces) == state(whole)


@given(STEPS)
@settings(max_examples=40)
def test_join_is_commutative_associative_and_idempotent(steps: list[tuple[object, ...]]) -> None:
    a, b, c = (replica.shard for replica in run(steps)[0])

    def joined(*shards: Shard) -> Shard:
        found = Shard("d")
        for shard in shards:
            join(found, shard)
        if found.begin_commit() is not None:
            found.committed()
        return found

    assert state(joined(a, b)) == state(joined(b, a))
    assert state(joined(joined(a, b), c)) == state(joined(a, joined(b, c)))
    assert state(joined(a, a)) == state(joined(a)) == state(a)


def test_a_removal_is_known_by_its_context() -> None:
    """So whoever waits until its copy covers a vector sees what was removed, too."""
    one = Replica("a")
    other = Replica("b")
    one.write(1, ItemKind.SET, b"x", False)
    settle(one)
    other.join(one)
    before = one.shard.committed_context
    one.write(2, ItemKind.SET, b"x", True)
    settle(one)
    assert not before.includes(one.shard.committed_context)
