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
from zmesh.tools.framework.options import keystore_of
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
LIVE_STATUSES = (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE)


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
        """Create the context for one of the three situations.

        A running node passes its own ``agent``, and a client passes none. A node sets ``is_shell`` for a command that
        was typed in a shell, and not at its own prompt.
        """
        self.network = network
        self.rights = ClientRights(network, Frontend.COMMAND)
        # How long to wait for other nodes.
        self.timeout_s = timeout_s
        # Prints a report before the command has a result.
        self.show = show
        # Shuts the node down, for the prompt's command ``quit``.
        self.stop = stop
        # Returns why the node's workers are not serving yet, or "" if there is nothing to wait for.
        self.why_not_ready = why_not_ready
        self.is_client = agent is None
        # A client is always started from a shell.
        self.is_shell = self.is_client or is_shell
        # The machines that have asked to join with a pairing code, for the prompt's command ``admit``.
        self.join_requests: list[JoinRequest] = []
        self._agent = agent

    @property
    def config(self) -> NetworkConfig:
        """The network's configuration, with its mesh named explicitly, because the home directory may have several."""
        return self.network.config.with_changes(mesh=self.network.info().mesh)

    @contextlib.asynccontextmanager
    async def agent(self) -> AsyncIterator[Agent]:
        """The agent that sends for the user of the command."""
        if self._agent is not None:
            yield self._agent
            return
        async with self.listener(agent_id=None) as agent:
            yield agent

    @contextlib.asynccontextmanager
    async def listener(self, agent_id: int | None, metadata: Mapping[str, str] | None = None) -> AsyncIterator[Agent]:
        """Register a temporary agent, whose messages the command reads. Without ``agent_id``, a free id is chosen."""
        if agent_id is None:
            agent_id = free_agent_id(self.network, "client")
        agent = await self.network.register_agent(agent_id, metadata=metadata)
        try:
            yield agent
        finally:
            await agent.close()

    async def wait_for_agent(self, typed: int | Capability) -> int | Capability:
        """Resolve the destination that the user has typed, and wait until an agent has it. Raises ``UnknownAgent``.

        At a node's prompt, this does not wait for the agent, because that would block the prompt.
        """
        seems_to_name_node = self.resolve(typed) != typed
        if seems_to_name_node:
            # The @ could also be part of a capability's name. Only a complete registry can tell.
            await self.wait_for_sync()

        if not self.is_shell:
            if not self.has_agent(typed) and self._is_node_name(typed):
                raise UnknownAgent(self._describe_missing(typed))
            return self.resolve(typed)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.timeout_s):
                await self._wait_with_notice(typed)
                return self.resolve(typed)
        raise UnknownAgent(f"{self._describe_missing(typed)} ('zmesh agents' lists them){self.why_missing()}")

    async def _wait_with_notice(self, typed: int | Capability) -> None:
        """Wait for the agent. If that takes more than ``SILENT_WAIT_S``, tell the user why nothing happens."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SILENT_WAIT_S):
                await self._wait_until_registered(typed)
                return
        notice = f"{self._describe_missing(typed)}: waiting up to {self.timeout_s:g} s for one to start"
        self.show(Report("", [notice], beside_output=True, is_for_logs=True))
        await self._wait_until_registered(typed)

    def resolve(self, typed: int | Capability) -> int | Capability:
        """Interpret a destination that the user has typed: split ``NAME@NODE``, and leave an agent id unchanged."""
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
        """Return a clause to append to an "unknown agent" error if a connection problem may explain it, or else ""."""
        # These kinds of incidents mean that connections to a peer work in at most one direction.
        kinds = ("not_dialled", "one_sided", "no_path")
        for problem in self.network.problems():
            if problem.kind in kinds:
                return f"; {problem.reason}"
        return ""

    async def _wait_until_registered(self, typed: int | Capability) -> None:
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

    async def other_local_nodes(self) -> list[str]:
        """The names of the live nodes on this machine, such as those of programs, apart from this one and clients."""
        network = self.network
        keystore = keystore_of(network.config.with_changes(mesh=network.info().mesh))
        local = {node.node_id for node in await asyncio.to_thread(keystore.running)}
        others = (node for node in network.registry.nodes() if not (node.is_self or node.is_client))
        return [node.node_id for node in others if node.node_id in local and node.status in LIVE_STATUSES]

    def did_you_mean(self, to: int | Capability) -> str:
        """Suggest the existing capability that is most similar to this one."""
        if not isinstance(to, Capability):
            return ""
        known = {name for agent in self.network.registry.agents() for name in agent.capabilities}
        close = difflib.get_close_matches(to.name, known, n=1)
        return f"; did you mean {close[0]!r}?" if close else ""

    async def wait_for_sync(self) -> None:
        """Wait until a client has learned which nodes and agents exist. A running node knows that already.

        After ``timeout_s``, the command continues with what is known by then.
        """
        if not self.is_client:
            return
        # The import is deferred, because a command that a running node executes does not need it.
        from zmesh.node.network import node_of

        control = node_of(self.network).control

        def owes_answer(node: NodeInfo) -> bool:
            # ``node.last_heartbeat`` is no proof: another node may have confirmed this one before the probe began.
            return node.status in LIVE_STATUSES and not node.is_self and not control.last_heard_ms(node.node_id)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.timeout_s):
                await self._wait_for_quiet_registry(probe=control.check)
                while any(owes_answer(node) for node in self.network.registry.nodes()):  # noqa: ASYNC110 -- no event
                    await asyncio.sleep(UNHEARD_POLL_S)

    async def _wait_for_quiet_registry(self, probe: Callable[[str], object]) -> None:
        """Wait until the registry has had no event for ``QUIET_S``.

        A client gets heartbeats from only one node, so it has to ``probe`` each node that it learns of.
        """
        events = self.network.registry.watch()
        while True:
            try:
                event = await asyncio.wait_for(anext(events), QUIET_S)
            except TimeoutError:
                return
            is_about_node = event.agent is None
            if is_about_node and not event.node.is_client:
                probe(event.node.node_id)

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
    return node.status in LIVE_STATUSES and not node.last_heartbeat
