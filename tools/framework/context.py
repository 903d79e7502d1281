"""``CommandContext``, through which a command uses the network, and helpers that commands share.

A command is a function that yields reports, each with lines for people and fields for JSON. The decorator above it has
its name, its help and its arguments. The same function serves ``zmesh`` and the prompt of ``zmesh-node``; a
``CommandContext`` has what differs between them.
"""

from __future__ import annotations

import asyncio
import contextlib
import difflib
import itertools
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from zmesh.base.config import NetworkConfig
from zmesh.base.model import ECHO, AgentNode, Capability, NodeInfo, NodeStatus, derived_agent_id
from zmesh.errors import UnknownAgent
from zmesh.frontend.authorization import ClientRights, Frontend
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.output import table

if TYPE_CHECKING:
    from zmesh import (
        Agent,
        AgentNetwork,
        JoinRequest,
        Progress,
    )

# A client assumes that it knows the whole mesh once its registry has not changed for this long. The time covers two
# heartbeats on a LAN, and members report the other nodes in their heartbeats.
QUIET_S = 0.6
# After this time, a command tells the user what it is waiting for.
SILENT_WAIT_S = 1.0
# The first heartbeat of a node is polled for, because the registry has no event for it.
UNHEARD_POLL_S = 0.05


class CommandContext:
    """The network that a command works with.

    A command runs in one of three situations: at the prompt of a node, in a node on behalf of a shell, or in a *client*
    that has joined only for this command. A client must first wait until it has learned the state of the mesh
    (``wait_for_sync``), and registers an agent of its own. A running node already has both.
    """

    def __init__(
        self,
        network: AgentNetwork,
        timeout_s: float,
        show: Callable[[Report], None],
        *,
        agent: Agent | None = None,
        stop: Callable[[], None] = lambda: None,
        is_shell: bool = False,
        why_not_ready: Callable[[], str] = lambda: "",
    ) -> None:
        """``is_shell`` means that a running node executes a command typed in a shell, not at its own prompt."""
        self.network = network
        self.rights = ClientRights(network, Frontend.COMMAND)
        # How long to wait for other nodes.
        self.timeout_s = timeout_s
        # Prints a report before the command has a result.
        self.show = show
        self.stop = stop
        # Returns "", unless the node is a supervisor whose workers do not serve.
        self.why_not_ready = why_not_ready
        self.is_client = agent is None
        self.is_shell = self.is_client or is_shell
        self.join_requests: list[JoinRequest] = []
        self._agent = agent

    @property
    def config(self) -> NetworkConfig:
        """The configuration with the joined mesh: the home directory may have other meshes, joined later."""
        return self.network.config.with_changes(mesh=self.network.info().mesh)

    @contextlib.asynccontextmanager
    async def agent(self) -> AsyncIterator[Agent]:
        """The agent that sends for the user of the command."""
        if self._agent is not None:
            yield self._agent
            return
        async with self.listener(None) as agent:
            yield agent

    @contextlib.asynccontextmanager
    async def listener(self, agent_id: int | None, metadata: Mapping[str, str] | None = None) -> AsyncIterator[Agent]:
        """A new agent, whose messages the command reads."""
        agent = await self.network.register_agent(
            free_agent_id(self.network, "client") if agent_id is None else agent_id, metadata=metadata
        )
        try:
            yield agent
        finally:
            await agent.close()

    async def wait_for_agent(self, typed: int | Capability) -> int | Capability:
        """Wait until an agent has that id or capability, and return it as ``resolve`` does. Raises ``UnknownAgent``."""
        if self.resolve(typed) != typed:
            await self.wait_for_sync()  # A capability whose own name has an @ may not be known yet.
        if not self.is_shell:
            if not self.has_agent(typed) and self._is_node_name(typed):
                raise UnknownAgent(self._describe_missing(typed))
            return self.resolve(typed)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.timeout_s):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(SILENT_WAIT_S):
                        await self._wait_for_agent(typed)
                        return self.resolve(typed)
                waiting = f"{self._describe_missing(typed)}: waiting up to {self.timeout_s:g} s for one to start"
                self.show(Report("", [waiting], beside_output=True, is_for_logs=True))
                await self._wait_for_agent(typed)
                return self.resolve(typed)
        raise UnknownAgent(f"{self._describe_missing(typed)} ('zmesh agents' lists them){self.why_missing()}")

    def resolve(self, typed: int | Capability) -> int | Capability:
        """Apply ``capability_of`` to a typed destination."""
        return self.capability_of(typed.name) if isinstance(typed, Capability) else typed

    def capability_of(self, word: str) -> Capability:
        """Read ``NAME@NODE`` as a capability on one node or machine, unless the whole word is a capability."""
        name, _, node = word.rpartition("@")
        if name and node and not self.network.registry.is_offered(word):
            return Capability(name, node=node)
        return Capability(word)

    def _describe_missing(self, typed: int | Capability) -> str:
        from zmesh.registry import named_nodes

        to = self.resolve(typed)
        if isinstance(to, int):
            return f"no agent has the id {to}"
        missing = f"no agent has the capability {to.name!r}"
        if to.node is not None:
            return f"{missing} on {to.node!r}: {named_nodes.why_not_offered(self.network.registry, to.node)}"
        if self._is_node_name(to):
            return f"{missing}; to address the node {to.name}, write CAPABILITY@{to.name}, such as {ECHO}@{to.name}"
        return missing + self.did_you_mean(to)

    def _is_node_name(self, to: int | Capability) -> bool:
        return isinstance(to, Capability) and bool(self.network.registry.table.nodes_named(to.name))

    def why_missing(self) -> str:
        """The end of an error about an unknown agent, if connections to a peer work in only one direction."""
        kinds = ("not_dialled", "one_sided", "no_path")
        for problem in self.network.problems():
            if problem.kind in kinds:
                return f"; {problem.reason}"
        return ""

    async def _wait_for_agent(self, typed: int | Capability) -> None:
        # The watch begins with the agents that already exist.
        async for _ in self.network.registry.watch():
            if self.has_agent(self.resolve(typed)):
                return

    def check_alive(self, to: int | Capability) -> None:
        """Raise ``PeerLost`` if the agent's node is dead, because then nothing would be delivered."""
        known = self.network.registry.agent(to) if isinstance(to, int) else None
        if known is not None:
            self.network.registry.check_alive(known.node_id)

    def has_agent(self, to: int | Capability) -> bool:
        from zmesh.registry import named_nodes

        if isinstance(to, Capability):
            return named_nodes.is_offered(self.network.registry, to.name, to.node)
        return self.network.registry.agent(to) is not None

    def did_you_mean(self, to: int | Capability) -> str:
        """Suggest the existing capability that is most similar to this one."""
        known = {name for agent in self.network.registry.agents() for name in agent.capabilities}
        close = difflib.get_close_matches(to.name, known, n=1) if isinstance(to, Capability) else []
        return f"; did you mean {close[0]!r}?" if close else ""

    async def wait_for_sync(self) -> None:
        """In a client, wait until the registry is quiet and every active node has been heard, or until the timeout."""
        if not self.is_client:
            return
        # The import is deferred, because a command that a running node executes does not need it.
        from zmesh.node.network import node_of

        control = node_of(self.network).control
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.timeout_s):
                events = self.network.registry.watch()
                with contextlib.suppress(TimeoutError):
                    while True:
                        event = await asyncio.wait_for(anext(events), QUIET_S)
                        # A client gets heartbeats from only one node, so it has to probe the others.
                        if event.agent is None and not event.node.is_client:
                            control.check(event.node.node_id)
                while any(is_unheard(node) for node in self.network.registry.nodes()):  # noqa: ASYNC110 -- no event
                    await asyncio.sleep(UNHEARD_POLL_S)

    def show_progress(self, progress: Progress) -> None:
        """Print the progress of the agent's answer."""
        done = "" if progress.fraction is None else f"{progress.fraction:.0%} "
        self.show(
            Report("progress", [f"[{done}{progress.text}]"], msgspec.structs.asdict(progress), beside_output=True)
        )


def free_agent_id(network: AgentNetwork, name: str) -> int:
    """An agent id derived from the names of the node and the agent, or the next one that seems unused."""
    candidates = (derived_agent_id(network.node_id, name, attempt) for attempt in itertools.count())
    return next(agent_id for agent_id in candidates if network.registry.agent(agent_id) is None)


def table_reports(
    event: str,
    found: Sequence[Any],
    row: Callable[[Any], Sequence[str]],
    fields: Callable[[Any], Mapping[str, object]] = msgspec.to_builtins,
) -> Iterator[Report]:
    """One report for each item, with its row, aligned with the others, and its JSON fields."""
    for line, item in zip(table([row(item) for item in found]), found, strict=True):
        yield Report(event, [line], fields(item))


def is_unheard(node: NodeInfo | AgentNode) -> bool:
    """Whether other nodes list the node as up, but this one has not heard from it. The node may have just stopped."""
    return node.status in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE) and not node.last_heartbeat
