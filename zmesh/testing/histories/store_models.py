"""Models for the linearizability checker: what a store would do if its clients came one after the other.

A model is a state and a ``step`` function. The state of a register, for example, is its value. ``Put("x", 1)`` changes
it to 1, and a ``Get("x")`` that has returned 2 is then ``IMPOSSIBLE``.

An operation whose client got no answer has the result ``UNKNOWN``.
"""

from __future__ import annotations

import enum
from collections.abc import Hashable
from typing import Any, Final, NamedTuple

from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.testing.histories.operations import UNKNOWN, Acquire, CompareAndSet, Delete, Get, Operation, Put, Release


class _Impossible(enum.Enum):
    IMPOSSIBLE = "impossible"


IMPOSSIBLE: Final = _Impossible.IMPOSSIBLE


@exported_from("zmesh.testing.histories")
class Effect(enum.Enum):
    """What an operation with its result does to any state. Knowing it makes the search faster."""

    NONE = "none"
    CHANGE = "change"
    OVERWRITE = "overwrite"  # The operation is possible in every state, and always leads to the same one.


@exported_from("zmesh.testing.histories")
class Model:
    """The sequential specification of a store: what it does when operations run one at a time.

    Override ``initial`` and ``step``, and the others if you can: they make the search faster.
    """

    initial: Hashable = None

    def step(self, state: Any, operation: Operation) -> Any:
        """The state after the operation, or ``IMPOSSIBLE`` if it cannot have that result in this state.

        For the result ``UNKNOWN`` any result will do.
        """
        raise NotImplementedError

    def part(self, call: Any) -> Hashable:
        """The part of the store that a call concerns. Parts are independent, and are checked one by one."""
        return call.key  # type: ignore[no-any-return]  # calls are of any class

    def effect(self, operation: Operation) -> Effect:
        """Classify the operation as a read, a change or an overwrite. ``CHANGE`` is always a safe answer."""
        return Effect.CHANGE


@exported_from("zmesh.testing.histories")
class RegisterModel(Model):
    """A value under each key, None where there is none: ``Put``, ``Get``, ``Delete`` and ``CompareAndSet``."""

    def step(self, state: Any, operation: Operation) -> Any:
        """See ``Model``."""
        call = operation.call
        result = operation.result
        match call:
            case Put():
                return call.value
            case Get():
                return state if result is UNKNOWN or result == state else IMPOSSIBLE
            case Delete():
                # A deletion may report whether the key existed. If it does, the report must be right.
                existed = state is not None
                return None if result in (UNKNOWN, None, existed) else IMPOSSIBLE
            case CompareAndSet():
                matches = state == call.expected
                if result not in (UNKNOWN, matches):
                    return IMPOSSIBLE
                return call.value if matches else state
        raise UsageError(f"the linearizability checker's model of a register does not support {call}")

    def effect(self, operation: Operation) -> Effect:
        """See ``Model``."""
        call = operation.call
        result = operation.result
        if isinstance(call, Get) or result is False:
            return Effect.NONE
        is_always_possible = isinstance(call, Put) or (isinstance(call, Delete) and result is not True)
        return Effect.OVERWRITE if is_always_possible else Effect.CHANGE


class LockState(NamedTuple):
    """A lock's holder, and the last fencing token that any client is known to have received.

    ``is_known`` says whether that token is the holder's. It is false if the holder's ``Acquire`` got no answer.
    """

    client: str | None
    token: float
    is_known: bool


@exported_from("zmesh.testing.histories")
class LockModel(Model):
    """A lock under each key, with growing fencing tokens.

    The calls are ``Acquire`` and ``Release``. The holder may acquire its lock again.
    """

    initial = LockState(None, float("-inf"), False)

    def step(self, state: LockState, operation: Operation) -> Any:
        """See ``Model``."""
        match operation.call:
            case Acquire():
                return self._acquire(state, operation.client, operation.result)
            case Release():
                had_it = state.client == operation.client
                if operation.result not in (UNKNOWN, had_it):
                    return IMPOSSIBLE
                return LockState(None, state.token, False) if had_it else state
        raise UsageError(f"the linearizability checker's model of a lock does not support {operation.call}")

    def _acquire(self, state: LockState, client: str, result: Any) -> Any:
        """Apply an ``Acquire``, whose result is a fencing token, None for a refusal, or ``UNKNOWN``."""
        if result is UNKNOWN:
            return LockState(client, state.token, is_known=False) if state.client is None else state
        is_held_by_another = state.client not in (None, client)
        if result is None:
            return state if is_held_by_another else IMPOSSIBLE
        if is_held_by_another:
            return IMPOSSIBLE
        # A holder that acquires its lock again gets the same token. Any other token must be higher than the last one.
        is_reacquired = state.client == client and state.is_known
        is_token_valid = (result == state.token) if is_reacquired else (result > state.token)
        return LockState(client, result, is_known=True) if is_token_valid else IMPOSSIBLE

    def effect(self, operation: Operation) -> Effect:
        """See ``Model``."""
        is_refusal = operation.result is False or (isinstance(operation.call, Acquire) and operation.result is None)
        return Effect.NONE if is_refusal else Effect.CHANGE
