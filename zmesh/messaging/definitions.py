"""Finds where a handler or a served function is defined, and warns if two definitions of it are served at once.

Clients import this module too, so it must not import the code of a node.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

from zmesh.base.lazy import load
from zmesh.errors import UsageError

if TYPE_CHECKING:
    from zmesh.messaging.agent import Agent
    from zmesh.messaging.mailboxes.mailbox import Mailbox

# At most this many wrappers are removed, because a ``__wrapped__`` attribute may refer to its own function.
MAX_WRAPPERS = 100


class FunctionOrigin(NamedTuple):
    """Where a served function is defined."""

    module: str
    qualified_name: str

    def __str__(self) -> str:
        return f"{self.module}.{self.qualified_name}"


def origin_of(function: Any) -> FunctionOrigin:
    """Return the module and the name of a function. For a callable object, return those of its class."""
    while isinstance(function, partial):
        function = function.func
    named = function if hasattr(function, "__qualname__") else type(function)
    return FunctionOrigin(getattr(named, "__module__", ""), named.__qualname__)


def layers_of(function: Any) -> Iterator[Any]:
    """Yield the function, and then what it wraps: through decorators, ``partial``, methods and callable objects."""
    if not callable(function):
        raise UsageError(f"{function!r:.100} is not a function")
    for _ in range(MAX_WRAPPERS):
        yield function
        if hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif isinstance(function, partial):
            function = function.func
        elif inspect.ismethod(function):
            function = function.__func__
        elif inspect.isfunction(type(function).__call__):
            function = type(function).__call__
        else:
            return


class Definitions:
    """Remembers the code behind each agent of a node, to notice when a function is defined again.

    Running a notebook's cell twice registers a second agent, while the first still serves the old code. Calls would
    then alternate between the two versions, so the user gets a warning.
    """

    def __init__(self, mailboxes: Mapping[int, Mailbox]) -> None:
        self._mailboxes = mailboxes
        self._latest_code: dict[FunctionOrigin, object] = {}
        # Maps an agent's mailbox to (identity, code object). The identity consists of the function's origin, and the
        # agent's name and capabilities.
        self._definitions: WeakKeyDictionary[Mailbox, tuple[object, object]] = WeakKeyDictionary()

    def note(self, function: object, agent: Agent) -> Agent:
        """Record a new agent's function, and warn if an earlier definition is still served. Returns ``agent``."""
        *_, innermost = layers_of(function)
        origin = origin_of(innermost)
        code = getattr(innermost, "__code__", None)
        identity = (origin, agent.metadata.get("name"), agent.capabilities)
        # A different code object under the same name means that the function was defined again. Lambdas are exempt,
        # because different lambdas can have the same name.
        is_redefined = self._latest_code.get(origin, code) is not code
        if is_redefined and not origin.qualified_name.endswith("<lambda>"):
            for mailbox, (other_identity, other_code) in self._definitions.items():
                if other_identity == identity and other_code is not code and not mailbox.closed:
                    advice = f"to stop it, await network.unregister_agent({mailbox.agent_id})"
                    # ``load`` imports the module only now that it is needed.
                    logger = load("logging").getLogger("zmesh.handlers")
                    logger.warning("an earlier definition of %s is still served beside the new: %s", origin, advice)
        self._latest_code[origin] = code
        if (own_mailbox := self._mailboxes.get(agent.agent_id)) is not None:
            self._definitions[own_mailbox] = identity, code
        return agent
