"""The gateway and its callers, as used by the handlers of routes.

The caller's token and the policy of the mesh decide what the caller may do.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import shlex
from collections import Counter
from functools import cached_property
from typing import Final

from starlette.requests import HTTPConnection

from zmesh import Agent, AgentMessage, AgentNetwork, NetworkError, Refused, UsageError
from zmesh.gateway.limits import Limits, Load
from zmesh.gateway.live import Observer
from zmesh.incidents import IncidentLog
from zmesh.model import now_ms
from zmesh.process.tasks import Tasks
from zmesh.security import Act, Policy, Token, Tokens

MAX_SPEAKERS: Final = 1000  # callers with an agent of their own; all others share one
VALID_S: Final = 10.0  # between checks whether the tokens of agents are still valid
HOW_TO_GET_IN: Final = "type 'zmesh token' on the gateway's machine, and send 'Authorization: Bearer TOKEN'"


class NotLetIn(Refused):
    """The caller sent no token, or an invalid one."""


class NoSuchKey(NetworkError):
    """A key of the shared state has no value."""


class ValueChanged(NetworkError):
    """A key of the shared state has changed since the caller read it."""


class Caller:
    """A client that has sent a valid token."""

    def __init__(self, network: AgentNetwork, tokens: Tokens, token: Token) -> None:
        self.name = token.name  # the name given to ``zmesh token``, for people
        self.expires_ms = token.expires_ms
        self._network = network
        self._tokens = tokens
        self._digest = token.digest
        self._roles = token.roles
        self._limits: Policy | None = token.limits()

    def check_valid(self) -> None:
        """Raise ``NotLetIn`` once the token has expired or was revoked.

        Operations that outlive their request call this.
        """
        if not self.is_valid():
            raise NotLetIn(f"the token {self.name!r} is not valid any more: {HOW_TO_GET_IN}")

    def is_valid(self) -> bool:
        """Whether the token is still valid."""
        return self._tokens.with_digest(self._digest, now_ms()) is not None

    def has_same_token(self, other: Caller) -> bool:
        """Whether both have the same token, not only tokens of the same name."""
        return self._digest == other._digest

    def may(self, act: str, target: str | int) -> bool:
        """Whether the caller may do that.

        ``act`` is an ``Act`` or its word in the policy. ``target`` is a capability, a group or a key, depending on
        ``act``, or the id of the agent that receives a message.
        """
        return self._is_within_limits(act, target) and (
            not self._roles or self._network.allows_roles(self._roles, Act(act), target)
        )

    def check(self, act: str, target: str | int) -> None:
        """Raise ``Refused`` unless the caller may do that. Refusals by a policy are counted."""
        if not self._is_within_limits(act, target):
            what = f"agent {target}" if isinstance(target, int) else target
            raise Refused(
                f"the token {self.name!r} does not allow to {act} {what}: make one with {_missing_right(act, target)}"
            )
        if self._roles:
            self._network.check_roles(self._roles, Act(act), target)

    def _is_within_limits(self, act: str, target: str | int) -> bool:
        if (limits := self._limits) is None:
            return True
        everybody = limits.actor("", ())
        if isinstance(target, str):
            return limits.find(everybody, Act(act), target) is not None
        agent = self._network.registry.agent(target)
        able = agent.capabilities if agent is not None else ()
        return any(limits.find(everybody, Act.ASK, capability) is not None for capability in able)


def _missing_right(act: str, target: str | int) -> str:
    """The option of ``zmesh token`` that would allow it."""
    if isinstance(target, int):
        return "--may 'ask CAPABILITY', for something that this agent can do"
    return f"--may {shlex.quote(act if act == Act.ADMINISTER else f'{act} {target}')}"


def _refuse(_: AgentMessage) -> None:
    raise UsageError("this agent only sends for clients of the HTTP gateway, and cannot receive messages")


class Gateway:
    """The state that all handlers of routes share."""

    def __init__(self, network: AgentNetwork, limits: Limits) -> None:
        self.network = network
        self.tasks = Tasks(IncidentLog(lambda told: network.report_incident(told.kind, told.reason, told.source)))
        self.load = Load(limits)
        self.observer = Observer(network)
        self.held: Counter[int] = Counter()  # the number of sessions that use an agent, by its id
        self._speakers: dict[str, tuple[Caller, Agent]] = {}  # by the names of their tokens
        self._entering = asyncio.Lock()
        self._callers: dict[Agent, Caller] = {}  # agents to close when their callers' tokens become invalid
        self._checking: asyncio.TimerHandle | None = None
        self._leaving: set[asyncio.Task[None]] = set()

    @cached_property
    def closing(self) -> asyncio.Future[None]:
        """Done when streams must end."""
        return asyncio.get_running_loop().create_future()

    @cached_property
    def _tokens(self) -> Tokens:
        return Tokens(self.network.config.home / self.network.info().mesh)  # known after joining

    def close(self) -> None:
        """End all streams and WebSockets."""
        if not self.closing.done():
            self.closing.set_result(None)

    async def agent_of(self, caller: Caller) -> Agent:
        """The agent that sends for a caller. Receivers see the token's name in its metadata. Raises ``NotJoined``."""
        async with self._entering:  # simultaneous requests share the agent
            name = caller.name if caller.name in self._speakers or len(self._speakers) < MAX_SPEAKERS else ""
            known = self._speakers.get(name)
            if known is not None and self.is_here(known[1]) and (not name or known[0].has_same_token(caller)):
                return known[1]
            about = {"kind": "gateway"} | ({"token": name} if name else {})
            agent = await self.network.register_agent(handler=_refuse, metadata=about)
            self._speakers[name] = caller, agent
        if name:
            self.leave_in_time(caller, agent)
        return agent

    def leave_in_time(self, caller: Caller, agent: Agent) -> None:
        """Close an agent once its caller's token is no longer valid and no session uses the agent."""
        self._callers[agent] = caller
        if self._checking is None:
            self._check_later()

    def _check_later(self) -> None:
        self._checking = asyncio.get_running_loop().call_later(VALID_S, self._begin_check)

    def _begin_check(self) -> None:
        """The next check is planned first, so that a failure does not end the checks."""
        self._checking = None
        if not self.network.is_joined:
            self._callers.clear()
            self._speakers.clear()
        if self._callers:
            self._check_later()
            self.tasks.spawn(self._check(), "checking the tokens of agents")

    async def _check(self) -> None:
        for agent, caller in list(self._callers.items()):
            if not self.is_here(agent) or not (agent.agent_id in self.held or caller.is_valid()):
                closing = self.tasks.spawn(self._close(agent, self._callers.pop(agent)))
                self._leaving.add(closing)
                closing.add_done_callback(self._leaving.discard)

    async def _close(self, agent: Agent, caller: Caller) -> None:
        if self._speakers.get(caller.name) == (caller, agent):
            del self._speakers[caller.name]
        with contextlib.suppress(NetworkError):  # the network was left, or the agent is already closed
            await agent.close()

    def release(self, agent: Agent) -> None:
        """Note that a session that used this agent has ended."""
        self.held[agent.agent_id] -= 1
        if not self.held[agent.agent_id]:
            del self.held[agent.agent_id]

    async def leave(self) -> None:
        """Close the agents of all callers, because the gateway stops."""
        if self._checking is not None:
            self._checking.cancel()
        callers, self._callers = self._callers, {}
        await asyncio.gather(*self._leaving, *itertools.starmap(self._close, callers.items()))
        await self.tasks.close()

    def is_here(self, agent: Agent) -> bool:
        """Whether an agent still exists: it was not closed, and its network was not left."""
        found = self.network.registry.agent(agent.agent_id)
        return found is not None and found.node_id == self.network.node_id

    def caller(self, token: str) -> Caller:
        """The owner of a token, which may come from a file with a line end. Raises ``NotLetIn``."""
        token = token.strip()
        if not token:
            raise NotLetIn(f"this needs a token: {HOW_TO_GET_IN}")
        found = self._tokens.find(token, now_ms())
        if found is None:
            raise NotLetIn(f"this token is not valid, or not any more: {HOW_TO_GET_IN}")
        return Caller(self.network, self._tokens, found)

    def authenticate(self, connection: HTTPConnection) -> Caller:
        """Identify the sender of a request by its header. Raises ``NotLetIn``."""
        kind, _, token = connection.headers.get("authorization", "").partition(" ")
        return self.caller(token if kind.lower() == "bearer" else "")


def gateway_of(connection: HTTPConnection) -> Gateway:
    """The gateway that received a request."""
    gateway: Gateway = connection.app.state.gateway
    return gateway


def caller_of(connection: HTTPConnection) -> Caller:
    """The sender of a request that was let in."""
    caller: Caller = connection.scope["state"]["caller"]
    return caller
