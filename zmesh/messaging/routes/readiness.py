"""Implements ``wait_for_ready=True``: an operation waits for a receiver instead of failing without one."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from math import inf
from typing import Final, TypeVar

from zmesh.base.model import CLOSING_KEY, UNRESPONSIVE, Capability
from zmesh.errors import NetworkError, PeerLost, RequestTimeout, UnknownAgent
from zmesh.messaging.pending_requests import is_receiver_missing
from zmesh.messaging.routes.router import Router
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.validation import check_destination, remaining_ttl_ms
from zmesh.registry.registry import WHY_IDLE, Registry

T = TypeVar("T")
# A receiver may turn an attempt down although the registry lists it as ready, mostly because the registry lags behind.
# The next attempt follows after this pause.
RETRY_S: Final = 0.1
# This is true within a send with ``wait_for_ready``, which waits again if its attempt raises ``UnknownAgent``.
WAITS_FOR_READY: Final = ContextVar("zmesh_waits_for_ready", default=False)


class Readiness:
    """Holds back one agent's calls, requests, streams and messages until the registry lists a receiver as ready.

    The receiver may be gone again when the operation reaches it. If no handler has started, the operation then waits
    again. One whose handler may have run is repeated only if it is idempotent.
    """

    def __init__(
        self, runtime: NodeRuntime, registry: Registry, router: Router, from_agent: int, check_open: Callable[[], None]
    ) -> None:
        """``check_open`` raises an error once the sender is closed."""
        self._runtime = runtime
        self._registry = registry
        self._router = router
        self._from_agent = from_agent
        self._check_open = check_open

    async def run(
        self,
        to: int | Capability,
        attempt: Callable[[], Awaitable[T]],
        deadline: float,
        idle_s: float = inf,
        *,
        is_idempotent: bool = False,
    ) -> T:
        """Await ``attempt()`` once a receiver is ready, and again for as long as a repetition is safe.

        Raises ``RequestTimeout`` at the ``deadline``, or after ``idle_s`` without a receiver. A running attempt must
        enforce its own timeout.
        """
        check_destination(to)
        clock = self._runtime.clock
        began = waiting_since = clock()
        failure = ""
        while await self._wait(to, min(deadline, waiting_since + idle_s)):
            try:
                return await attempt()
            except (PeerLost, UnknownAgent) as error:
                if not (is_idempotent or is_receiver_missing(error)):
                    raise
                failure = str(error)
            if self._is_ready(to):
                await asyncio.sleep(min(RETRY_S, deadline - clock()))
            else:
                waiting_since = clock()
        waited_s = min(deadline - began, idle_s)
        raise not_ready(waited_s, self._why_not_ready(to) or failure)

    async def wait(self, to: int | Capability, deadline: float) -> None:
        """Wait until a receiver is ready. Raises ``RequestTimeout``."""
        check_destination(to)
        began = self._runtime.clock()
        if not await self._wait(to, deadline):
            raise not_ready(deadline - began, self._why_not_ready(to))

    async def send(self, to: int | Capability, send: Callable[[int], Awaitable[T]], ttl_ms: int, default_s: float) -> T:
        """``run`` for a message: wait within its TTL, or else ``default_s``. ``send`` takes the TTL that is left."""
        clock = self._runtime.clock
        began = clock()

        async def attempt() -> T:
            token = WAITS_FOR_READY.set(True)
            try:
                return await send(remaining_ttl_ms(ttl_ms, clock() - began))
            finally:
                WAITS_FOR_READY.reset(token)

        limit_s = ttl_ms / 1000 if ttl_ms else default_s
        return await self.run(to, attempt, began + limit_s)

    async def _wait(self, to: int | Capability, deadline: float) -> bool:
        """Return True as soon as a receiver is ready, or False at the deadline."""
        while (left_s := deadline - self._runtime.clock()) > 0:
            if self._is_ready(to):
                return True
            if isinstance(to, Capability):
                # A sender that the policy forbids would wait in vain.
                self._runtime.access.check_ask(to.name, self._from_agent)
            await self._registry.table.wait_at_most(lambda: self._is_ready(to), left_s, "no receiver was ready")
        return False

    def _is_ready(self, to: int | Capability) -> bool:
        self._check_open()
        if isinstance(to, Capability):
            return self._router.has_active_agent(to)
        node_id = self._registry.home_of(to)
        if node_id is None or self._why_leaving(to, node_id):
            return False
        return self._registry.table.nodes[node_id].status not in UNRESPONSIVE

    def _why_not_ready(self, to: int | Capability) -> str:
        if isinstance(to, Capability):
            try:
                candidates = self._router.candidates(to.name, to.node)
            except NetworkError as error:
                return str(error)
            return self._why_leaving(candidates[0].agent_id, candidates[0].node_id)
        node_id = self._registry.home_of(to)
        if node_id is None:
            return str(unknown_agent(self._registry, to))
        status = self._registry.table.nodes[node_id].status
        if status in UNRESPONSIVE:
            return f"{self._runtime.agent_names.of(to)} is on node {node_id}, which {WHY_IDLE[status]}"
        return self._why_leaving(to, node_id)

    def _why_leaving(self, agent_id: int, node_id: str) -> str:
        if self._registry.table.is_leaving_peer(node_id):
            return f"{self._runtime.agent_names.of(agent_id)} is on node {node_id}, which is leaving the mesh"
        # An agent's own last work may still send to it.
        is_closing = CLOSING_KEY in self._registry.agents_of(node_id)[agent_id].metadata
        return (
            f"{self._runtime.agent_names.of(agent_id)} is being closed"
            if is_closing and node_id != self._runtime.node_id
            else ""
        )


def unknown_agent(registry: Registry, agent_id: int) -> UnknownAgent:
    why = registry.table.why_missing()
    reason = f": {why}" if why else ""
    return UnknownAgent(f"{registry.agent_names.of(agent_id)} was not found on any known node{reason}")


def not_ready(waited_s: float, reason: str) -> RequestTimeout:
    error = RequestTimeout(
        f"no receiver was ready within {round(max(waited_s, 0.0), 2):g} s: {reason}".removesuffix(": ")
    )
    return error.with_case("not_ready")
