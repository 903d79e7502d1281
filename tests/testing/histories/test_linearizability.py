"""The checker of linearizability: against every order there is, on histories that are right, and on ones made wrong."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.testing.histories.histories_made import lock_history, register_history
from zmesh.errors import UsageError
from zmesh.testing.histories import (
    FAILED,
    IMPOSSIBLE,
    UNKNOWN,
    Acquire,
    Answer,
    CompareAndSet,
    Delete,
    Get,
    History,
    LockModel,
    Model,
    Operation,
    Put,
    RegisterModel,
    Release,
    check_linearizability,
)

Mutation = Callable[[Random, list[Operation]], list[Operation] | None]


# -- against every order -----------------------------------------------------------------------------------------------


def has_an_order(model: Model, must: list[Operation], optional: list[Operation], state: Any) -> bool:
    """Try everything."""
    if not must:
        return True
    first_end = min(operation.ended_at for operation in must)
    for operation in (*must, *optional):
        after = model.step(state, operation) if operation.started_at <= first_end else IMPOSSIBLE
        if after is not IMPOSSIBLE:
            left = [[o for o in some if o is not operation] for some in (must, optional)]
            if has_an_order(model, *left, after):
                return True
    return False


VALUES = st.sampled_from([1, 2, 3])
ON_A_REGISTER = st.one_of(
    st.tuples(st.builds(Put, st.just("k"), VALUES), st.sampled_from([None, None, UNKNOWN])),
    st.tuples(st.just(Get("k")), st.sampled_from([None, 1, 2, 3, 1, 2, 3, UNKNOWN])),
    st.tuples(st.just(Delete("k")), st.sampled_from([True, False, None, UNKNOWN])),
    st.tuples(
        st.builds(CompareAndSet, st.just("k"), st.sampled_from([None, 1, 2]), VALUES),
        st.sampled_from([True, False, UNKNOWN]),
    ),
)
ON_A_LOCK = st.one_of(
    st.tuples(st.just(Acquire("k")), st.sampled_from([None, 1, 2, 3, 4, UNKNOWN])),
    st.tuples(st.just(Release("k")), st.sampled_from([True, False, UNKNOWN])),
)


def histories(calls: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Operation]]:
    def operation(client: str, call: tuple[Any, Any], started_at: int, length: int) -> Operation:
        return Operation(client, *call, started_at, started_at + length)

    some = st.builds(operation, st.sampled_from("ab"), calls, st.integers(0, 12), st.integers(0, 5))
    return st.lists(some, min_size=2, max_size=5)


@pytest.mark.parametrize(("model", "calls"), [(RegisterModel(), ON_A_REGISTER), (LockModel(), ON_A_LOCK)])
def test_it_finds_an_order_where_there_is_one(model: Model, calls: st.SearchStrategy[Any]) -> None:
    answers = []

    @given(histories(calls))
    @settings(max_examples=83)
    def check(operations: list[Operation]) -> None:
        verdict = check_linearizability(operations, model)
        answers.append(bool(verdict))
        must = [o for o in operations if o.result is not UNKNOWN]
        optional = [o for o in operations if o.result is UNKNOWN]
        assert bool(verdict) is has_an_order(model, must, optional, model.initial)
        if not verdict:
            few = [o for o in must if o in verdict.operations]
            rest = [o for o in operations if o not in few]
            assert not has_an_order(model, few, rest, model.initial), "what it shows is a contradiction by itself"

    check()
    assert 0.1 < sum(answers) / len(answers) < 0.9


def test_right_histories_hold() -> None:
    for seed in range(100):
        assert check_linearizability(register_history(seed))
        assert check_linearizability(lock_history(seed), LockModel())


# -- histories made wrong ----------------------------------------------------------------------------------------------


def pick(random: Random, operations: list[Operation], kind: type, *results: Any) -> Operation | None:
    """One of these calls that was answered, and with one of the results if any are given."""
    answered = [o for o in operations if isinstance(o.call, kind) and o.result not in (UNKNOWN, FAILED)]
    found = [o for o in answered if not results or o.result in results]
    return random.choice(found) if found else None


def changed(operations: list[Operation], one: Operation, result: Any) -> list[Operation]:
    return [replace(o, result=result) if o is one else o for o in operations]


def writes(operations: list[Operation], key: Any) -> list[Operation]:
    """What overwrites a key for certain."""
    return [o for o in operations if isinstance(o.call, Put) and o.call.key == key and o.result is None]


def stale(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """A read returns what had been overwritten when it began."""
    read = pick(random, operations, Get)
    if read is None:
        return None
    before = [o for o in writes(operations, read.call.key) if o.ended_at < read.started_at]
    old = [o for o in before if any(o.ended_at < later.started_at for later in before)]
    return changed(operations, read, random.choice(old).call.value) if old else None


def out_of_thin_air(random: Random, operations: list[Operation]) -> list[Operation] | None:
    read = pick(random, operations, Get)
    return changed(operations, read, -1) if read else None


def from_the_future(random: Random, operations: list[Operation]) -> list[Operation] | None:
    read = pick(random, operations, Get)
    later = [o for o in writes(operations, read.call.key) if o.started_at > read.ended_at] if read else []
    return changed(operations, read, random.choice(later).call.value) if read and later else None


def write_dropped(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """Somebody has read it."""
    read = next((o for o in operations if isinstance(o.call, Get) and o.result not in (None, UNKNOWN)), None)
    return [o for o in operations if getattr(o.call, "value", None) != read.result] if read else None


def write_failed(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """It had no effect, they say; somebody has read it."""
    read = next((o for o in operations if isinstance(o.call, Get) and o.result not in (None, UNKNOWN)), None)
    if read is None:
        return None
    return [replace(o, result=FAILED) if getattr(o.call, "value", None) == read.result else o for o in operations]


def results_swapped(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """Of two reads, one after the other, with a write between."""
    reads = [o for o in operations if isinstance(o.call, Get) and o.result not in (None, UNKNOWN)]
    for one in reads:
        for other in reads:
            between = [w for w in writes(operations, one.call.key) if one.ended_at < w.started_at]
            if other.call == one.call and any(w.call.value == other.result for w in between):
                return changed(changed(operations, one, other.result), other, one.result)
    return None


def won_twice(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """Two comparisons with the same value succeed, and each value is written once."""
    won = pick(random, operations, CompareAndSet, True)
    if won is None or won.call.expected is None:
        return None
    again = Operation("another", CompareAndSet(won.call.key, won.call.expected, -1), True, won.started_at, won.ended_at)
    return [*operations, again]


def lost_for_no_reason(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """A comparison fails while nobody else does anything."""
    end = max(o.ended_at for o in operations) + 100
    quiet = [o for o in operations if o.result is not UNKNOWN]
    put = Operation("a", Put("k0", -1), None, end, end + 1)
    return [*quiet, put, Operation("b", CompareAndSet("k0", -1, -2), False, end + 2, end + 3)]


def deleted_and_still_there(random: Random, operations: list[Operation]) -> list[Operation] | None:
    end = max(o.ended_at for o in operations) + 100
    put = Operation("a", Put("k0", -1), None, end, end + 1)
    delete = Operation("a", Delete("k0"), True, end + 2, end + 3)
    return [*operations, put, delete, Operation("b", Get("k0"), -1, end + 4, end + 5)]


def new_then_old(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """While a write is under way, one reads its value, and another after that the one before."""
    end = max(o.ended_at for o in operations) + 100
    before = Operation("a", Put("k0", -1), None, end, end + 1)
    under_way = Operation("a", Put("k0", -2), None, end + 2, end + 9)
    reads = [Operation("b", Get("k0"), -2, end + 3, end + 4), Operation("c", Get("k0"), -1, end + 5, end + 6)]
    return [*operations, before, under_way, *reads]


def granted_twice(random: Random, operations: list[Operation]) -> list[Operation] | None:
    end = max(o.ended_at for o in operations) + 100
    free = [Operation(f"c{n}", Release("lock"), UNKNOWN, end) for n in range(4)]
    grants = [Operation(name, Acquire("lock"), 10_000 + end, end + 1, end + 2) for name in ("x", "y")]
    return [*operations, *free, *grants]


def token_used_again(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """Somebody gets the lock with a token that another had before."""
    grants = [o for o in operations if isinstance(o.call, Acquire) and o.result not in (None, UNKNOWN)]
    other = [o for o in grants if o.client != grants[0].client]
    return changed(operations, other[-1], grants[0].result) if other else None


def released_by_another(random: Random, operations: list[Operation]) -> list[Operation] | None:
    """Who never had it gives it back."""
    return [*operations, Operation("stranger", Release("lock"), True, 1.0, 9.0)]


ON_REGISTERS = [
    stale,
    out_of_thin_air,
    from_the_future,
    write_dropped,
    write_failed,
    results_swapped,
    won_twice,
    lost_for_no_reason,
    deleted_and_still_there,
    new_then_old,
]
ON_LOCKS = [granted_twice, token_used_again, released_by_another]


@pytest.mark.sweep
@pytest.mark.parametrize("mutation", [*ON_REGISTERS, *ON_LOCKS])
def test_what_was_made_wrong_is_found(mutation: Mutation) -> None:
    made, model = (lock_history, LockModel()) if mutation in ON_LOCKS else (register_history, RegisterModel())
    wrong = [mutation(Random(seed), made(seed)) for seed in range(30)]
    tried = [operations for operations in wrong if operations is not None]
    assert len(tried) >= 10
    for operations in tried:
        verdict = check_linearizability(operations, model)
        assert verdict.answer is Answer.VIOLATED
        assert len(verdict.operations) <= 20


# -- what it says ------------------------------------------------------------------------------------------------------


def test_a_failure_explains_itself() -> None:
    operations = [Operation("x", Put("other", n), None, n, n + 1) for n in range(50)]
    operations += [Operation("x", Put("k", n), None, 2 * n, 2 * n + 1) for n in range(50)]
    operations += [Operation("y", Get("k"), 7, 200, 201)]
    verdict = check_linearizability(operations)
    assert str(verdict) == (
        "violated: these operations on 'k' are not linearizable, regardless of the other 48:\n  [14 to 15] x: "
        "Put('k', 7) -> None\n  [98 to 99] x: Put('k', 49) -> None\n  [200 to 201] y: Get('k') -> 7    <- the state "
        "was 49"
    )


def test_it_says_where_what_was_seen_came_from() -> None:
    operations = [
        Operation("a", Put("k", 1), UNKNOWN, 0),
        Operation("b", CompareAndSet("k", 1, 2), True, 1, 2),
        Operation("b", Get("k"), 1, 3, 4),
    ]
    assert check_linearizability(operations).operations == tuple(operations)


def test_a_limit_is_no_answer() -> None:
    verdict = check_linearizability(register_history(1), limit=10)
    assert not verdict
    assert verdict.answer is Answer.UNDECIDED
    assert "too many possible orderings" in str(verdict)


def test_a_long_history_is_decided_in_time() -> None:
    """10,000 operations on 50 keys by 8 clients; steps are counted, and not seconds."""
    operations = register_history(1, count=10_000, keys=50, clients=8)
    assert check_linearizability(operations, limit=200_000)
    key_reads = [o for o in operations if o.call == Get("k7") and o.result is not UNKNOWN]
    old = writes(operations, "k7")[0].call.value
    verdict = check_linearizability(changed(operations, key_reads[-1], old), limit=400_000)
    assert verdict.answer is Answer.VIOLATED


# -- recording ---------------------------------------------------------------------------------------------------------


def test_a_history_is_recorded_where_it_happens() -> None:
    history = History()
    with history.call("a", Put("k", 1)):
        with history.call("b", Get("k")) as call:
            call.result = 1
        assert [o.result for o in history.operations] == [UNKNOWN, 1]
    with pytest.raises(TimeoutError), history.call("a", Put("k", 2)):
        raise TimeoutError
    with history.call("a", Put("k", 3)) as call:
        call.fail()
    assert history.operations == [
        Operation("a", Put("k", 1), None, 1, 4),
        Operation("b", Get("k"), 1, 2, 3),
        Operation("a", Put("k", 2), UNKNOWN, 5, 6),
        Operation("a", Put("k", 3), FAILED, 7, 8),
    ]


def test_what_cannot_be_is_refused() -> None:
    with pytest.raises(UsageError, match="ends before it starts"):
        Operation("a", Get("k"), None, 2, 1)
    with pytest.raises(UsageError, match="a register does not support Acquire"):
        check_linearizability([Operation("a", Acquire("k"), 1, 1, 2)])
    with pytest.raises(UsageError, match="a lock does not support Get"):
        check_linearizability([Operation("a", Get("k"), 1, 1, 2)], LockModel())
