"""``Gateway``: who is calling, and which agent sends for them."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable
from functools import cached_property
from time import monotonic
from typing import Final

from zmesh import Agent, AgentMessage, AgentNetwork, NetworkError, UsageError
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.frontend.authorization import Caller, Frontend, TokenValidator
from zmesh.frontend.events import BurstPool
from zmesh.frontend.token_expiry import ExpiryMonitor
from zmesh.gateway.limits import Limits, LoadLimiter
from zmesh.gateway.services.mesh_view import MeshSampler
from zmesh.security.tokens import Tokens

# This many callers get an agent of their own. All others share one.
MAX_SENDER_AGENTS: Final = 1000
# The shared agent is stored under this name, which no token has.
SHARED_SENDER: Final = ""
# At this interval, the gateway closes the agents whose tokens are no longer valid.
TOKEN_CHECK_S: Final = 10.0


def _refuse(message: AgentMessage) -> None:
    """The handler of sender agents: it refuses direct messages, and ignores broadcasts, which every agent gets."""
    if message.to_agent is not None:
        raise UsageError("this agent only sends on behalf of gateway clients, and cannot receive messages")


class Gateway:
    """The state that all requests share: the network, the tokens, the load, and the clients' agents.

    Only agents can send messages in a mesh, so the gateway registers a *sender agent* for each token that needs one.
    Receivers see the token's name in that agent's metadata. The agent is closed once the token is no longer valid and
    no WebSocket session uses the agent.
    """

    def __init__(self, network: AgentNetwork, limits: Limits) -> None:
        self.network = network
        self.started_at = monotonic()
        self.tasks = Tasks(
            IncidentLog(lambda incident: network.report_incident(incident.kind, incident.reason, incident.source))
        )
        self.load = LoadLimiter(limits)
        self.burst_pool = BurstPool()
        self.sampler = MeshSampler(network)
        # Maps an agent's id to the number of WebSocket sessions that use the agent. A session increments the count
        # itself, and calls ``release`` to decrement it.
        self.session_counts: Counter[int] = Counter()
        # This maps a token's name to its caller and sender agent.
        self._senders: dict[str, tuple[Caller, Agent]] = {}
        self._registering = asyncio.Lock()
        # These agents are closed when their callers' tokens end. Each has a callback that runs first.
        self._watched_agents: dict[Agent, tuple[Caller, Callable[[], None]]] = {}
        self._check_timer: asyncio.TimerHandle | None = None
        self._closing_agents: set[asyncio.Task[None]] = set()

    @cached_property
    def closing(self) -> asyncio.Future[None]:
        """Done when streams must end."""
        return asyncio.get_running_loop().create_future()

    @cached_property
    def _tokens(self) -> TokenValidator:
        # The validator is created on first use, because the mesh's name is known only after joining.
        tokens = Tokens(self.network.config.home / self.network.info().mesh)
        return TokenValidator(self.network, tokens, self.tasks, ExpiryMonitor(self.network, tokens))

    def close(self) -> None:
        """End all streams and WebSockets."""
        if not self.closing.done():
            self.closing.set_result(None)

    async def agent_of(self, caller: Caller) -> Agent:
        """The agent that sends for a caller. Receivers see the token's name in its metadata. Raises ``NotJoined``."""
        # The lock keeps simultaneous requests from each registering an agent.
        async with self._registering:
            has_own_agent = caller.name in self._senders or len(self._senders) < MAX_SENDER_AGENTS
            name = caller.name if has_own_agent else SHARED_SENDER
            if name in self._senders:
                owner, agent = self._senders[name]
                # A new token with the name of an earlier one does not inherit its agent.
                if self.is_registered(agent) and (name == SHARED_SENDER or owner.has_same_token(caller)):
                    return agent
            metadata = {"kind": "gateway"}
            if name != SHARED_SENDER:
                metadata["token"] = name
            agent = await self.network.register_agent(handler=_refuse, metadata=metadata)
            # All clients of the token share the agent, so it must stay open when the token's secret is renewed.
            caller = caller.across_renewals()
            self._senders[name] = caller, agent
        if name != SHARED_SENDER:
            self.close_when_token_ends(caller, agent)
        return agent

    def close_when_token_ends(self, caller: Caller, agent: Agent, on_close: Callable[[], None] = lambda: None) -> None:
        """Close an agent once its caller's token is no longer valid and no session uses the agent."""
        self._watched_agents[agent] = caller, on_close
        if self._check_timer is None:
            self._check_later()

    def _check_later(self) -> None:
        self._check_timer = asyncio.get_running_loop().call_later(TOKEN_CHECK_S, self._begin_check)

    def _begin_check(self) -> None:
        """Start the periodic check of the tokens. If the node has left the mesh, forget all agents instead."""
        self._check_timer = None
        if not self.network.is_joined:
            for _, on_close in self._watched_agents.values():
                on_close()
            self._watched_agents.clear()
            self._senders.clear()
        if self._watched_agents:
            # Schedule the next check first, so that a failure does not end the checks.
            self._check_later()
            self.tasks.spawn(self._check(), "checking the tokens of agents")

    async def _check(self) -> None:
        """Close the agents whose tokens have ended and that no session uses, and forget those that are gone."""
        for agent, (caller, _) in list(self._watched_agents.items()):
            has_sessions = agent.agent_id in self.session_counts
            if self.is_registered(agent) and (has_sessions or caller.is_valid()):
                continue
            closing = self.tasks.spawn(self._close(agent, *self._watched_agents.pop(agent)))
            self._closing_agents.add(closing)
            closing.add_done_callback(self._closing_agents.discard)

    async def _close(self, agent: Agent, caller: Caller, on_close: Callable[[], None]) -> None:
        on_close()
        if self._senders.get(caller.name) == (caller, agent):
            del self._senders[caller.name]
        # The node may have left the mesh, or the agent may be closed already.
        with contextlib.suppress(NetworkError):
            await agent.close()

    def release(self, agent: Agent) -> None:
        """Record that a session no longer uses this agent."""
        self.session_counts[agent.agent_id] -= 1
        if not self.session_counts[agent.agent_id]:
            del self.session_counts[agent.agent_id]

    async def leave(self) -> None:
        """Close the agents of all callers, because the gateway stops."""
        if self._check_timer is not None:
            self._check_timer.cancel()
        # Close the validator only if the cached property has created it.
        if "_tokens" in vars(self):
            self._tokens.close()
        callers = self._watched_agents
        self._watched_agents = {}
        closings = [self._close(agent, caller, on_close) for agent, (caller, on_close) in callers.items()]
        await asyncio.gather(*self._closing_agents, *closings)
        await self.tasks.close()

    def is_registered(self, agent: Agent) -> bool:
        """Whether an agent still exists: it was not closed, and its network was not left."""
        return self.network.registry.home_of(agent.agent_id) == self.network.node_id

    def caller(self, token: str, frontend: Frontend = Frontend.WEBSOCKET, address: str = "") -> Caller:
        """The owner of a token. ``address`` is where it came from, for the audit log. Raises ``Unauthenticated``."""
        return self._tokens.caller(token, frontend, address)

    def key_owner(self, public_key: bytes, address: str) -> Caller:
        """The owner of a CURVE key that a ZeroMQ handshake has authenticated. Raises ``Unauthenticated``."""
        return self._tokens.key_owner(public_key, address)
