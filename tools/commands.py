"""The commands of ``zmesh`` and of the prompt of ``zmesh-node``.

A command is a function that yields reports, each with lines for people and fields for JSON. The decorator above it has
its name, its help and its arguments. The same function serves both programs; a ``CommandContext`` has what differs
between them.
"""

from __future__ import annotations

import asyncio
import contextlib
import difflib
import json
import sys
import zlib
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

import zmesh
import zmesh.security
from zmesh.config import NetworkConfig, parse_peer_address, user_path
from zmesh.errors import JournalError, KeystoreError, RequestTimeout, UnknownAgent, UsageError
from zmesh.gateway.nesting import for_json
from zmesh.model import (
    AgentNode,
    Capability,
    DistributedState,
    NodeInfo,
    NodeStatus,
    destination,
    now_ms,
    payload_fields,
)
from zmesh.tools.console import NoSuchKey, Report
from zmesh.tools.door_socket import silent_node
from zmesh.tools.options import (
    SWITCH,
    Argument,
    ClientChoice,
    NodeRuns,
    Reports,
    check_utf_8,
    disk_command,
    keystore_of,
    local_addresses,
    network_command,
    parse_as,
    seconds,
    whole_number,
)
from zmesh.tools.output import (
    INVITATION_S,
    MINORITY,
    clock_time,
    cut_line,
    incident_report,
    message_report,
    missed_report,
    next_machine,
    node_address,
    payload_text,
    table,
)

if TYPE_CHECKING:
    from zmesh import (
        Agent,
        AgentNetwork,
        AuthorityMember,
        DeadLetter,
        Explanation,
        JoinRequest,
        Progress,
        RouteInfo,
        StoredDeadLetters,
        StrongMember,
        StrongStatus,
    )
    from zmesh.security import Administration, Keystore, Outcome, Ruling, StateFiles


class CommandContext:
    """The network that a command works with.

    A client has only joined for this one command. It waits until it has learned the state of the mesh, and registers
    its own agent. On a running node, the command uses ``agent``.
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
    ) -> None:
        """``is_shell`` means that a running node executes a command typed in a shell, not at its own prompt."""
        self.network = network
        self.timeout_s = timeout_s  # how long to wait for other nodes
        self.show = show  # prints reports before the command has a result
        self.stop = stop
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
    async def listener(self, agent_id: int | None) -> AsyncIterator[Agent]:
        """A new agent, whose messages the command reads."""
        agent = await self.network.register_agent(
            free_agent_id(self.network, "client") if agent_id is None else agent_id
        )
        try:
            yield agent
        finally:
            await agent.close()

    async def until_known(self, to: int | Capability) -> None:
        """Wait until an agent has that id or capability. Raises ``UnknownAgent``."""
        if not self.is_shell:
            return
        what = f"the capability {to.name!r}" if isinstance(to, Capability) else f"the id {to}"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.timeout_s):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(SILENT_WAIT_S):
                        await self._until_there(to)
                        return
                waiting = f"no agent has {what}{self._meant(to)}: waiting for one, {self.timeout_s:g} s at most"
                self.show(Report("", [waiting], beside_output=True, is_for_logs=True))
                await self._until_there(to)
                return
        raise UnknownAgent(f"no agent has {what}{self._meant(to)} ('zmesh agents' lists them)")

    async def _until_there(self, to: int | Capability) -> None:
        async for _ in self.network.registry.watch():  # yields the existing agents first
            if self.is_there(to):
                return

    def check_alive(self, to: int | Capability) -> None:
        """Raise ``PeerLost`` if the agent's node is dead, because then nothing would be delivered."""
        there = self.network.registry.agent(to) if isinstance(to, int) else None
        if there is not None:
            self.network.registry.check_alive(there.node_id)

    def unreachable(self) -> list[str]:
        """The nodes that are missing now, so that they were neither asked nor told anything."""
        up = (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE)
        nodes = [node for node in self.network.registry.nodes() if not (node.is_client or node.has_left)]
        return [node.node_id for node in nodes if node.status not in up]

    def is_there(self, to: int | Capability) -> bool:
        registry = self.network.registry
        return bool(registry.agents(capability=to.name) if isinstance(to, Capability) else registry.agent(to))

    def _meant(self, to: int | Capability) -> str:
        """Suggest the existing capability that is most similar to this one."""
        there = {name for agent in self.network.registry.agents() for name in agent.capabilities}
        close = difflib.get_close_matches(to.name, there, n=1) if isinstance(to, Capability) else []
        return f"; did you mean {close[0]!r}?" if close else ""

    async def until_settled(self) -> None:
        """Wait until the mesh sends no more news and every active node has been heard, or the time is over."""
        if not self.is_client:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.timeout_s):
                news = self.network.registry.watch()
                with contextlib.suppress(TimeoutError):
                    while True:
                        await asyncio.wait_for(anext(news), QUIET_S)
                while any(_is_unheard(node) for node in self.network.registry.nodes()):  # noqa: ASYNC110 -- no event
                    await asyncio.sleep(UNHEARD_POLL_S)

    def show_progress(self, progress: Progress) -> None:
        """Print the progress of the agent's answer."""
        done = "" if progress.fraction is None else f"{progress.fraction:.0%} "
        self.show(
            Report("progress", [f"[{done}{progress.text}]"], msgspec.structs.asdict(progress), beside_output=True)
        )


# Members report other nodes in their heartbeats, four a second on a LAN. After two without news, all is known.
QUIET_S = 0.6
SILENT_WAIT_S = 1.0  # after this, users want to know what a command waits for
UNHEARD_POLL_S = 0.05  # the registry has no event for a heartbeat

FIRST_ID, LAST_ID = 100_000, 999_999  # six digits are quick to type, and even a thousand nodes rarely choose the same


def free_agent_id(network: AgentNetwork, name: str) -> int:
    """An agent id derived from the names of the node and the agent, or the next one that seems unused."""
    span = LAST_ID - FIRST_ID + 1
    offset = zlib.crc32(f"{network.node_id}\n{name}".encode()) % span
    while network.registry.agent(FIRST_ID + offset) is not None:
        offset = (offset + 1) % span
    return FIRST_ID + offset


def _in_rows(
    event: str,
    found: Sequence[Any],
    row: Callable[[Any], Sequence[str]],
    fields: Callable[[Any], Mapping[str, object]] = msgspec.to_builtins,
) -> Iterator[Report]:
    """One report for each item, with its row, aligned with the others, and its JSON fields."""
    for line, each in zip(table([row(each) for each in found]), found, strict=True):
        yield Report(event, [line], fields(each))


# -- nodes and agents --------------------------------------------------------------------------------------------------


@network_command("members", "list the nodes of the mesh", listed_as="nodes")
async def members(context: CommandContext) -> Reports:
    """JSON has all fields of ``NodeInfo``."""
    await context.until_settled()
    nodes = [node for node in context.network.registry.nodes() if not (context.is_client and node.is_self)]
    if context.is_shell:  # hide the answering node's special role, and the clients of earlier commands
        nodes = [node for node in nodes if not node.is_client or node.status is NodeStatus.ACTIVE]
        nodes = [replace(node, is_self=False, last_heartbeat=now_ms()) if node.is_self else node for node in nodes]
    status = context.network.coordinator.status()
    missing = {node.node_id for node in status.missing}
    for report in _in_rows("member", nodes, lambda node: node_row(node, is_cut_off=node.node_id in missing)):
        yield report
    lines = [cut_line(status)] if missing else []
    if status.has_majority is False:
        lines.append(MINORITY)
    if lines:
        yield Report("", [f"! {line}" for line in lines], beside_output=True)


# By ``NodeInfo.connection``, which is empty if nothing was sent recently.
CONNECTIONS = {"unix": ", by Unix socket", "tls": ", by TLS", "tcp": ", by TCP", "": ""}


def node_row(node: NodeInfo, *, is_cut_off: bool = False) -> list[str]:
    """The columns of ``members``."""
    standing = "cut off" if is_cut_off else "left" if node.has_left else _standing(node)
    return [
        node.node_id,
        node.status.value if node.is_self else standing,
        "this node" if node.is_self else node_address(node) + CONNECTIONS[node.connection],
        ", ".join(map(str, node.agents)) or "no agents",
    ]


@network_command(
    "agents",
    "list the agents of the mesh",
    Argument("--capability", "only those with this capability", "NAME"),
    listed_as="agents",
)
async def agents(context: CommandContext, capability: str | None = None) -> Reports:
    """JSON has all fields of ``AgentNode``, and the agent's routing data."""
    await context.until_settled()
    network = context.network
    routes = {(route.agent_id, route.node_id): route for route in network.routes(capability)}
    found = [
        (agent, routes.get((agent.agent_id, agent.node_id))) for agent in network.registry.agents(capability=capability)
    ]
    shared = Counter(agent.agent_id for agent, _ in found)

    def row(each: tuple[AgentNode, RouteInfo | None]) -> list[str]:
        *columns, standing = agent_row(*each)
        return [*columns, standing + (", on two nodes" if shared[each[0].agent_id] > 1 else "")]

    for report in _in_rows("agent", found, row, lambda each: _agent_fields(*each)):
        yield report


def agent_row(agent: AgentNode, route: RouteInfo | None = None) -> list[str]:
    """The columns of ``agents``."""
    standing = _standing(agent)
    if route is not None:
        standing += f", load {route.load}" if route.load else ""
        standing += f", breaker {route.breaker}" if route.breaker != "closed" else ""
    return [str(agent.agent_id), ", ".join(agent.capabilities) or "-", agent.node_id, standing]


def _agent_fields(agent: AgentNode, route: RouteInfo | None) -> dict[str, object]:
    known = {} if route is None else {name: getattr(route, name) for name in ("load", "outstanding", "breaker")}
    return {**msgspec.to_builtins(agent), **known}


def _is_unheard(node: NodeInfo | AgentNode) -> bool:
    """Whether only other nodes report it as active. They may not have noticed yet that it has stopped."""
    return node.status in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE) and not node.last_heartbeat


def _standing(node: NodeInfo | AgentNode) -> str:
    return f"{node.status.value}, not heard yet" if _is_unheard(node) else node.status.value


# -- messages ----------------------------------------------------------------------------------------------------------


def parse_destination(word: str) -> int | Capability:
    """Parse a destination: an agent id if it is a number, else a capability. Raises ``UsageError``."""
    return destination(check_utf_8(word))


def _parse_agent_id(text: str) -> int:
    to = parse_destination(text)
    if not isinstance(to, int):
        raise UsageError(f"{text!r} is not a whole number from 0 to 2**64 - 1")
    return to


TO = Argument("to", "an agent's id, or a capability", "TO", parse_destination)
# Passed to the function as ``payload``, in bytes. In a shell these may have any encoding.
TEXT = Argument("text", "the payload; - reads it from standard input", "TEXT", str)


DURABLE = Argument(
    "--durable", "store it on this machine's disk, and do not wait: it arrives even if nodes restart", options=SWITCH
)


def _check_disk(context: CommandContext, durable: bool) -> None:
    if durable and context.is_client:
        raise JournalError(
            "--durable needs a running node of this machine to keep the message: start 'zmesh-node', and give this "
            "command none of --bootstrap, --discover, --mdns, --strong and --log-level"
        )


@network_command("send", "send a message to an agent, and wait until its node has it", TO, TEXT, DURABLE)
async def send(context: CommandContext, to: int | Capability, payload: bytes, durable: bool = False) -> Reports:
    _check_disk(context, durable)
    async with context.agent() as agent:
        if not durable:
            await context.until_known(to)
            context.check_alive(to)
        receipt = await agent.send(to, payload, durable=durable)
        if not durable:
            await receipt.delivered(context.timeout_s)
    name = to.name if isinstance(to, Capability) else str(to)
    done = "stored" if durable else "delivered"
    line = f"{done} {len(payload):,} bytes {'for' if durable else 'to'} {name}, as message {receipt.message_id}"
    yield Report("sent", [line], {"to": name, "message_id": receipt.message_id})


@network_command(
    "request",
    "ask an agent, and print its answer",
    TO,
    TEXT,
    Argument("--stream", "print each item of the answer as it comes", options=SWITCH),
    Argument(
        "--idle-timeout",
        "wait as long as the agent is working, and give up when it has been silent for this time",
        "SECONDS",
        seconds,
    ),
)
async def request(
    context: CommandContext,
    to: int | Capability,
    payload: bytes,
    stream: bool = False,
    idle_timeout: float | None = None,
) -> Reports:
    """With ``idle_timeout``, in seconds, the answer may take any time, as long as the agent reports progress."""
    async with context.agent() as agent:
        await context.until_known(to)
        if stream:
            silence_s = context.timeout_s if idle_timeout is None else idle_timeout
            async with agent.stream(to, payload, idle_timeout_s=silence_s, on_progress=context.show_progress) as items:
                async for item in items:
                    yield Report("item", fields=payload_fields(item), data=item)
            return
        if idle_timeout is None:
            try:
                answer = await agent.request(to, payload, timeout_s=context.timeout_s)
            except RequestTimeout as error:
                raise RequestTimeout(f"{error} ('zmesh request --timeout SECONDS' can wait longer)") from None
        else:
            answer = await agent.request(to, payload, idle_timeout_s=idle_timeout, on_progress=context.show_progress)
    line = f"{answer.from_agent} on {answer.sender_node or 'this node'} answers: {payload_text(answer.payload)}"
    sender = {"from_agent": answer.from_agent, "from_node": answer.sender_node}
    yield Report("answer", [line], {**sender, **payload_fields(answer.payload)}, data=answer.payload)


@network_command(
    "publish",
    "publish a message to a group, and wait until its members' nodes have it",
    Argument("group", "its name: sensors.hall.temp", "GROUP"),
    TEXT,
    Argument(
        "--key",
        "what the message is about: publishers keep the last message of each key",
        "KEY",
        options={"default": ""},
    ),
    DURABLE,
)
async def publish(context: CommandContext, group: str, payload: bytes, key: str = "", durable: bool = False) -> Reports:
    _check_disk(context, durable)
    async with context.agent() as agent:
        await context.until_settled()
        receipt = await agent.publish(group, payload, key=key, durable=durable)
        if not durable:
            await receipt.delivered(context.timeout_s)
    line = f"published {len(payload):,} bytes to #{group}, as message {receipt.message_id}"
    yield Report("published", [line], {"message_id": receipt.message_id, "group": group})


@network_command(
    "listen",
    "print broadcasts and messages until interrupted",
    Argument(
        "--group",
        "also print what is published to this group; may be repeated; 'sensors.>' stands for all below sensors",
        "NAME",
        options={"action": "append", "default": []},
    ),
    (
        Argument("--last-values", "begin with the last message of each key, which publishers keep", options=SWITCH),
        Argument("--last", "begin with the last N messages of each group, which publishers keep", "N", whole_number),
    ),
    Argument(
        "--id", "the agent id to listen as (default: a random one)", "AGENT", _parse_agent_id, {"dest": "agent_id"}
    ),
    Argument("--count", "stop after N messages", "N", whole_number),
    is_endless=True,
)
async def listen(
    context: CommandContext,
    group: Sequence[str],
    last_values: bool,
    last: int | None,
    agent_id: int | None,
    count: int | None,
) -> Reports:
    """Print messages until interrupted, or until ``count`` have arrived. Retained messages come first, if requested."""
    async with context.listener(agent_id) as agent:
        agent.on_missed(lambda missed: context.show(missed_report(missed)))
        for name in group:
            await agent.join_group(name, last=last or 0, last_values=last_values)
        listening = {"agent_id": agent.agent_id, "groups": list(group)}
        yield Report("listening", [f"listening as agent {agent.agent_id}"], listening)
        received = 0
        async for message in agent:
            yield message_report(message)
            received += 1
            if received == count:
                return


def _parse_group(word: str) -> str:
    if " " in word:
        raise UsageError(f"{word!r} is more than one word")
    return word.removeprefix("#")


GROUP = Argument("group", "its name, with or without a #", "GROUP", _parse_group)


@network_command("join", "listen to a group, or to many: join lab, join sensors.>", GROUP, in_shell=False)
async def join(context: CommandContext, group: str) -> Reports:
    async with context.agent() as agent:
        await agent.join_group(group)
    yield Report("joined", [f"listening to #{group}"], {"group": group})


@network_command("leave", "stop listening to a group", GROUP, in_shell=False)
async def leave(context: CommandContext, group: str) -> Reports:
    async with context.agent() as agent:
        await agent.leave_group(group)
    yield Report("left_group", [f"no longer listening to #{group}"], {"group": group})


def _parse_say(text: str) -> tuple[str | None, str]:
    """Split into the group, if there is one, and the text. The ``#`` marks a group."""
    if not text.startswith("#"):
        return None, text
    group, _, rest = text.removeprefix("#").partition(" ")
    if not (group and rest.strip()):
        raise UsageError("write '#GROUP TEXT' to speak to a group")
    return group, rest.strip()


@network_command(
    "say",
    "speak to every agent: say hello; to a group: say #lab hello",
    Argument("words", "what to say", "TEXT", _parse_say),
    in_shell=False,
)
async def say(context: CommandContext, words: tuple[str | None, str]) -> Reports:
    group, text = words
    async with context.agent() as agent:
        receipt = await (agent.publish(group, text.encode()) if group else agent.broadcast(text.encode()))
    line = f"said to #{group}" if group else "said to every agent"
    yield Report("said", [line], {"group": group, "message_id": receipt.message_id})


# -- message states ----------------------------------------------------------------------------------------------------


def why_on_disk(choice: ClientChoice, message_id: str, node: str | None) -> list[Report] | None:
    """What the journals of stopped nodes have about a message; None for nothing.

    Raises ``UsageError``, ``JournalError``.
    """
    config = choice.network_config()
    keystore = keystore_of(config)
    journals = keystore.journals()
    running = [each.node_id for each in keystore.running()]
    if node is not None:
        if node in running:
            raise UsageError(f"the node {node!r} is running: leave --node out to ask it over the mesh")
        if node not in journals:
            raise UsageError(f"no node {node!r} here has stored messages (there are: {', '.join(journals) or '-'})")
        journals = {node: journals[node]}
    accounts = [
        account
        for name, path in journals.items()
        if name not in running and (account := zmesh.why_in_journal(path, name, message_id)) is not None
    ]
    if not accounts and node is None:
        return None
    if not accounts:
        accounts = [
            zmesh.NodeAccount(node_id=node or "", state="unknown", detail="not in its journal, or no longer there")
        ]
    best = accounts[0]
    return [
        _why_report(
            zmesh.Explanation(message_id=message_id, state=best.state, cause=best.cause, accounts=tuple(accounts)),
        )
    ]


@network_command(
    "why",
    "say what happened to a message, by its id",
    Argument("message_id", "the id that 'zmesh send' printed, or that a receipt has", "ID"),
    Argument("--node", "look only into the journal of this stopped node", "NAME"),
    on_disk=why_on_disk,
)
async def why(context: CommandContext, message_id: str, node: None = None) -> Reports:
    """``node`` is only used by ``why_on_disk``, which answers if it is given."""
    await context.until_settled()
    yield _why_report(await context.network.why(message_id))


def _why_report(found: Explanation) -> Report:
    """The state, a line for each node's account, and advice. A single line if no node knows the message."""
    is_unknown = found.state == "unknown"
    lines = [f"{found.state}: {found.cause.replace('_', ' ')}" if found.cause else found.state]
    for account in found.accounts:
        if account.detail:
            when = f", {clock_time(account.when_ms)}" if account.when_ms else ""
            lines.append(f"  node {account.node_id}{when}: {payload_text(account.detail.encode())}")
    if found.trace_id:
        lines.append(f"trace {found.trace_id}")
    if found.advice:
        lines.append(f"what to do: {found.advice}")
    if is_unknown:
        reasons = dict.fromkeys(account.detail for account in found.accounts if account.detail)
        lines = [f"no node has a record of the message {found.message_id!r}: {'; '.join(reasons)}"]
    fields = {
        "message_id": found.message_id,
        "state": found.state,
        "cause": found.cause or None,
        "advice": found.advice or None,
        "trace_id": found.trace_id or None,
        "accounts": msgspec.to_builtins(found.accounts),
    }
    return Report("why", lines, fields, is_failure=is_unknown)


# -- dead letters: at the prompt of a running node, or in a shell for a stopped one ------------------------------------


@network_command(
    "dead-letters",
    "list durable messages that handlers of this node could not process",
    listed_as="letters",
    in_shell=False,
)
async def dead_letters(context: CommandContext) -> Reports:
    for report in _letter_reports(await context.network.dead_letters()):
        yield report


def _letter_and_taker(words: str) -> tuple[int, int | Capability | None]:
    """The number of a letter, and the new receiver if one is given."""
    if not 1 <= len(words.split()) <= 2:
        raise UsageError(f"{words!r} is not the number of a dead letter, or a number and the agent that gets it")
    letter, *takers = words.split()
    return whole_number(letter), parse_destination(takers[0]) if takers else None


@network_command(
    "replay",
    "give a dead letter to its handler again, or to another agent: replay 3, replay 3 12",
    Argument(
        "which",
        "a number that 'dead-letters' shows, and the id or capability of the agent that gets it",
        "N [TO]",
        _letter_and_taker,
    ),
    in_shell=False,
)
async def replay(context: CommandContext, which: tuple[int, int | Capability | None]) -> Reports:
    letter, to = which
    async for report in replay_in_node(context, None, [letter], to):
        yield report


@network_command(
    "purge",
    "delete a dead letter, or all: purge 3, purge all",
    Argument("letter", "which", "N|all", lambda word: None if word == "all" else whole_number(word)),
    in_shell=False,
)
async def purge(context: CommandContext, letter: int | None) -> Reports:
    """``letter`` is None for all of them."""
    async for report in purge_in_node(context, None, [] if letter is None else [letter], letter is None):
        yield report


async def list_in_node(context: CommandContext, node: str | None, waiting: bool = False) -> Reports:
    """``node`` is this node, here and in the next functions, because ``NodeRuns`` passed the command on to it.

    That never happens with ``waiting``, which needs a stopped node.
    """
    for report in _letter_reports(await context.network.dead_letters()):
        yield report


async def replay_in_node(
    context: CommandContext, node: str | None, letters: Sequence[int], to: int | Capability | None = None
) -> Reports:
    wanted = list(dict.fromkeys(letters))
    _check_there(wanted, await context.network.dead_letters())
    replayed = await context.network.replay_dead_letters(wanted, to=to)
    if isinstance(to, int) and not context.is_there(to):
        waiting = f"no agent has the id {to} now: messages to it wait on this node's disk until one has"
        yield Report("", [waiting], beside_output=True, is_for_logs=True)
    line = f"{replayed} handed out again" if to is None else f"{replayed} sent to {_taker(to)}"
    yield Report("replayed", [line], {"letters": wanted, "replayed": replayed})


def _taker(to: int | Capability) -> str:
    return f"an agent that can {to.name}" if isinstance(to, Capability) else f"agent {to}"


async def purge_in_node(
    context: CommandContext,
    node: str | None,
    letters: Sequence[int],
    every: bool,
    waiting: bool = False,
    to: int | None = None,
) -> Reports:
    wanted = _chosen(letters, every)
    _check_there(wanted or [], await context.network.dead_letters())
    purged = await context.network.purge_dead_letters(wanted)
    yield Report("purged", [f"{purged} purged"], {"letters": wanted, "purged": purged})


def _chosen(letters: Sequence[int], every: bool) -> list[int] | None:
    """The letters to purge, or None for all. Raises ``UsageError`` unless the choice is clear."""
    if bool(letters) is every:
        raise UsageError("say which to purge: their numbers, which 'zmesh dead-letters list' shows, or --all")
    return None if every else list(dict.fromkeys(letters))


KEPT_BY = Argument("--node", "the node (default: the only one here with stored messages)", "NAME")


@disk_command(
    "dead-letters list",
    "list the messages that handlers could not process, after all attempts",
    KEPT_BY,
    Argument("--waiting", "instead count the messages that a stopped node has yet to deliver", options=SWITCH),
    in_node=list_in_node,
)
def list_on_disk(choice: ClientChoice, node: str | None, waiting: bool = False) -> list[Report]:
    if waiting:
        return _with_stopped(choice, node, lambda stored: _waiting_reports(stored.waiting() if stored else {}))
    return _with_stored(choice, node, lambda stored: _letter_reports(stored.all() if stored else []))


@disk_command(
    "dead-letters replay",
    "give messages to their handlers again, at once or when the node starts, or to another agent",
    KEPT_BY,
    Argument("letters", "a number that 'list' shows", "LETTER", whole_number, {"nargs": "+"}),
    Argument("--to", "the id or capability of another agent that gets them", "TO", parse_destination),
    in_node=replay_in_node,
)
def replay_on_disk(
    choice: ClientChoice, node: str | None, letters: Sequence[int], to: int | Capability | None
) -> list[Report]:
    wanted = list(dict.fromkeys(letters))

    def replay(stored: StoredDeadLetters | None) -> list[Report]:
        _check_there(wanted, stored.all() if stored else [])
        if isinstance(to, Capability):
            raise UsageError(
                f"the node is stopped, and cannot choose an agent that can {to.name}: start it first, or name an agent "
                "by its id"
            )
        replayed = stored.replay(wanted, to) if stored else 0
        line = f"{replayed} of {len(wanted)} put back: handed out again when the node starts"
        if to is not None:
            line = f"{replayed} of {len(wanted)} go to agent {to} when the node starts"
        return [Report("replayed", [line], {"letters": wanted, "replayed": replayed})]

    return _with_stored(choice, node, replay)


@disk_command(
    "dead-letters purge",
    "delete messages",
    KEPT_BY,
    Argument("letters", "a number that 'list' shows", "LETTER", whole_number, {"nargs": "*"}),
    Argument("--all", "all of them", options=SWITCH | {"dest": "every"}),
    Argument("--waiting", "instead delete the messages that a stopped node has yet to deliver", options=SWITCH),
    Argument("--to", "with --waiting: only those for the agent with this id", "AGENT", _parse_agent_id),
    in_node=purge_in_node,
)
def purge_on_disk(
    choice: ClientChoice,
    node: str | None,
    letters: Sequence[int],
    every: bool,
    waiting: bool = False,
    to: int | None = None,
) -> list[Report]:
    if waiting:
        if letters or (every and to is not None):
            raise UsageError(
                "--waiting deletes all waiting messages, or with --to AGENT those for one agent: give only that"
            )
        return _with_stopped(choice, node, lambda stored: _purge_waiting(stored, to))
    if to is not None:
        raise UsageError("--to chooses among the messages that wait to be delivered: add --waiting")
    wanted = _chosen(letters, every)

    def purge(stored: StoredDeadLetters | None) -> list[Report]:
        _check_there(wanted or [], stored.all() if stored else [])
        purged = stored.purge(wanted) if stored else 0
        return [Report("purged", [f"{purged} purged"], {"letters": wanted, "purged": purged})]

    return _with_stored(choice, node, purge)


def _waiting_reports(counts: Mapping[int, int]) -> list[Report]:
    return [
        Report("waiting", [f"{count:,} for agent {to}"], {"to_agent": to, "messages": count})
        for to, count in counts.items()
    ] or [Report("", ["no messages wait"])]


def _purge_waiting(stored: StoredDeadLetters | None, to: int | None) -> list[Report]:
    purged = stored.purge_waiting(to) if stored else 0
    return [Report("purged", [f"{purged} purged"], {"letters": [], "purged": purged})]


def _with_stopped(
    choice: ClientChoice, node: str | None, act: Callable[[StoredDeadLetters | None], list[Report]]
) -> list[Report]:
    """Like ``_with_stored``, for work that a running node does not take over."""
    try:
        return _with_stored(choice, node, act)
    except NodeRuns as error:
        raise UsageError(
            f"the node {error.node_id!r} is running, and --waiting needs a stopped one: stop it first"
        ) from None


def _with_stored(
    choice: ClientChoice, node: str | None, act: Callable[[StoredDeadLetters | None], list[Report]]
) -> list[Report]:
    """Act on the dead letters of a stopped node, or on None if it has never stored a message.

    Damage found in the file is reported first. Raises ``UsageError``, ``JournalError``.
    """
    config = choice.network_config()
    path = _journal_of(keystore_of(config), node)
    if path is None:
        return act(None)
    with zmesh.StoredDeadLetters(path) as stored:
        reports = act(stored)
    return [*_damage_reports(stored.losses, path), *reports]  # complete only after closing


def _journal_of(keystore: Keystore, name: str | None) -> Path | None:
    running = {node.node_id: node.pid for node in keystore.running()}
    journals = keystore.journals()
    naming = ""
    if name is None:
        if len(journals) > 1:
            raise UsageError(f"several nodes here have stored messages: say which with --node, {' or '.join(journals)}")
        name = next(iter(journals), None)
        naming = f"name it with --node {name}, or "
    elif name not in journals and name not in keystore.names():
        raise UsageError(f"no node {name!r} here (--node; there are: {', '.join(keystore.names()) or 'none'})")
    if name in running:
        raise NodeRuns(
            name,
            f"the node {name!r} is running (process {running[name]}), and only it can open its dead letters: in a "
            f"program of your own, call network.dead_letters(); for a zmesh-node, {naming}type 'dead-letters', "
            "'replay N' or 'purge N' at its own prompt; or stop it first",
        )
    return None if name is None else journals.get(name)


def _letter_reports(letters: Sequence[DeadLetter]) -> list[Report]:
    return list(_in_rows("dead_letter", letters, _letter_row, _letter_fields)) or [Report("", ["no dead letters"])]


def _letter_row(letter: DeadLetter) -> list[str]:
    return [
        str(letter.letter),
        clock_time(letter.failed_ms),
        f"to agent {letter.to_agent}",
        f"from agent {letter.from_agent} on {letter.from_node or 'this node'}",
        f"{letter.payload_bytes:,} bytes",
        f"{letter.attempts} attempts",
        payload_text(letter.error.encode()),
    ]


def _letter_fields(letter: DeadLetter) -> dict[str, object]:
    return {
        "letter": letter.letter,
        "message_id": letter.message_id,
        "to_agent": letter.to_agent,
        "from_agent": letter.from_agent,
        "from_node": letter.from_node,
        "message_type": letter.message_type.name.lower(),
        "priority": letter.priority.name.lower(),
        "payload_bytes": letter.payload_bytes,
        "attempts": letter.attempts,
        "failed_ms": letter.failed_ms,
        "error": letter.error,
    }


def _check_there(wanted: Sequence[int], letters: Sequence[DeadLetter]) -> None:
    there = [letter.letter for letter in letters]
    missing = [number for number in wanted if number not in there]
    if missing:
        raise UsageError(
            f"no dead letter {', '.join(map(str, missing))} here "
            + (f"(there are {', '.join(map(str, there))})" if there else "(there are none)")
        )


# -- founding a mesh, inviting machines, maintenance -------------------------------------------------------------------

DEFAULT_MESH = "default"
DEFAULT_VALID_S = 3600
DRAIN_TIMEOUT_S = 10.0  # short, because the prompt is blocked meanwhile; the command can be repeated


@disk_command("init", "found a mesh on this machine, as 'zmesh-node' does by itself")
def init(choice: ClientChoice) -> list[Report]:
    config = choice.network_config()
    mesh = config.mesh or DEFAULT_MESH  # not config.mesh_name, which is an existing mesh
    keystore = zmesh.security.Keystore(config.home, mesh)
    keystore.found(now_ms())
    mesh_id = keystore.mesh_id()
    lines = [
        f"founded the mesh {mesh!r} (id {mesh_id}); its keys are in {config.home / mesh}",
        "next: start 'zmesh-node', and run 'zmesh invite' for each further machine",
    ]
    return [Report("founded", lines, {"mesh": mesh, "mesh_id": mesh_id, "directory": str(config.home / mesh)})]


def invite_on_disk(
    choice: ClientChoice,
    valid: float,
    machines: int,
    address: Sequence[str] | None,
    name: str | None,
    role: Sequence[str] | None,
) -> list[Report]:
    """Prints only the join string, for scripts."""
    config = choice.network_config()
    authority = keystore_of(config).authority()
    addresses = address or local_addresses(config)
    if not addresses:
        raise KeystoreError(
            "no node runs here that could let the new machine in: start 'zmesh-node', or give a node's --address"
        )
    join = authority.create_invitation(
        now_ms(), int(valid * 1000), addresses, free_name=name, roles=role or (), machines=machines
    )
    return [Report("invitation", [join], {"join": join, "valid_s": valid, "addresses": list(addresses)})]


def _parse_address(text: str) -> str:
    parse_peer_address(text)
    return text


@network_command(
    "invite",
    "print a join string, good once, for 'zmesh-node --join' on the next machine",
    Argument(
        "--valid", "how long the string is good for (default: 3600)", "SECONDS", seconds, {"default": DEFAULT_VALID_S}
    ),
    Argument("--machines", "how many machines can join with it (default: 1)", "N", whole_number, {"default": 1}),
    Argument(
        "--address",
        "an address of this mesh that the new machine can reach; may be repeated (default: this machine's nodes)",
        "tcp://HOST:PORT",
        _parse_address,
        {"action": "append"},
    ),
    Argument("--name", "give this name back to a machine that has lost its keys", "NAME"),
    Argument("--role", "a role for the new machine, such as guest; may be repeated", "ROLE", str, {"action": "append"}),
    on_disk=invite_on_disk,
)
async def invite(context: CommandContext) -> Reports:
    join = context.network.invite(INVITATION_S)
    yield Report("invitation", next_machine(join), {"join": join, "valid_s": INVITATION_S})


# -- revoking machines, and sharing the authority ----------------------------------------------------------------------

MACHINE = Argument("node", "a machine's name, or the fingerprint of its key", "NODE")
MEMBER = Argument("node", "the name of a member", "NODE")


def _on_this_disk(
    choice: ClientChoice, decide: Callable[[Administration], Outcome], tell: Callable[[Outcome], Report]
) -> list[Report] | None:
    """Decide with the data on this machine; None if only the mesh knows the node."""
    config = choice.network_config()
    keystore = keystore_of(config)
    desk = keystore.administration()
    try:
        report = tell(decide(desk))
    except zmesh.security.UnknownNode:
        return None
    if not keystore.running():
        return [
            report,
            Report("", ["the other nodes do not know this yet, because no node runs here: start 'zmesh-node'"]),
        ]
    return [report]


def _revoked(node: str) -> Callable[[Outcome], Report]:
    def tell(outcome: Outcome) -> Report:
        name = outcome.rulings[0].name or node
        lines = [
            f"{name} is taken out of the mesh: every node ends its connections with it, and admits it no more",
            f"by mistake? 'zmesh reinstate {name}'. For a new installation: 'zmesh invite --name {name}'",
        ]
        if outcome.must_join_again:
            again = ", ".join(outcome.must_join_again)
            lines.append(f"machines that it had let in must join again: {again}. Invite those that you know")
        return Report("revoked", lines, {"node_id": name, "must_join_again": list(outcome.must_join_again)})

    return tell


def revoke_on_disk(choice: ClientChoice, node: str) -> list[Report] | None:
    return _on_this_disk(choice, lambda desk: desk.revoke(node, {}, now_ms()), _revoked(node))


@network_command("revoke", "take a machine out of the mesh: lost, stolen, sold", MACHINE, on_disk=revoke_on_disk)
async def revoke(context: CommandContext, node: str) -> Reports:
    await context.until_settled()
    yield _revoked(node)(await context.network.revoke(node))


def _reinstated(outcome: Outcome) -> Report:
    names = [ruling.name or zmesh.security.key_label(ruling) for ruling in outcome.rulings]
    return Report("reinstated", [f"{', '.join(names)} may come back, with the keys that it has"], {"nodes": names})


def reinstate_on_disk(choice: ClientChoice, node: str) -> list[Report] | None:
    return _on_this_disk(choice, lambda desk: desk.reinstate(node, now_ms()), _reinstated)


@network_command("reinstate", "let a machine in again that was revoked by mistake", MACHINE, on_disk=reinstate_on_disk)
async def reinstate(context: CommandContext, node: str) -> Reports:
    yield _reinstated(await context.network.reinstate(node))


@disk_command("revoked", "list the machines that were taken out of the mesh")
def revoked(choice: ClientChoice) -> list[Report]:
    config = choice.network_config()
    found = zmesh.security.revocations(keystore_of(config).rulings())

    def row(ruling: Ruling) -> list[str]:
        return [
            ruling.name or zmesh.security.key_label(ruling),
            clock_time(ruling.at_ms),
            f"on {ruling.by}" if ruling.by else "",
        ]

    def fields(ruling: Ruling) -> dict[str, object]:
        return {"node_id": ruling.name, "at_ms": ruling.at_ms, "by": ruling.by}

    return list(_in_rows("revoked", found, row, fields)) or [Report("", ["nobody"])]


@network_command(
    "authority list", "list the machines that can let others in, renew their certificates and take them out"
)
async def authority_list(context: CommandContext) -> Reports:
    await context.until_settled()

    def row(holder: AuthorityMember) -> list[str]:
        what = "has the founding key" if holder.is_founding else "has a share"
        return [holder.node_id, what, "" if holder.is_there else "not there now"]

    found = [holder for holder in context.network.authority() if "/" not in holder.node_id]
    if not found:
        yield Report("", ["no such machine can be reached: start the one that founded the mesh"])
    for report in _in_rows("authority", found, row):
        yield report


@network_command("authority give", "let another machine invite and revoke too, while the founding one is away", MEMBER)
async def authority_give(context: CommandContext, node: str) -> Reports:
    await context.until_settled()
    await context.network.give_authority(node)
    yield Report("authority_given", [f"{node} holds the authority too, for five years"], {"node_id": node})


@network_command("authority take", "take a member's share back; it stays a member", MEMBER)
async def authority_take(context: CommandContext, node: str) -> Reports:
    await context.until_settled()
    outcome = await context.network.take_authority(node)
    lines = [f"{node} has no share in the authority any more"]
    if any(holder.node_id == node and holder.is_founding for holder in context.network.authority()):
        lines = [f"{node} has the founding key, which cannot be taken back: it may still do everything"]
    if outcome.must_join_again:
        lines.append(f"it had let in {', '.join(outcome.must_join_again)}: invite them again")
    fields = {"node_id": node, "must_join_again": list(outcome.must_join_again)}
    yield Report("authority_taken", lines, fields)


@disk_command("authority recovery", "print the founding key as a code to write down and lock away")
def authority_recovery(choice: ClientChoice) -> list[Report]:
    config = choice.network_config()
    code = keystore_of(config).recovery_code()
    lines = [
        code,
        "whoever has this code controls the mesh: keep it on paper, and on no machine",
        "if this machine is lost: 'zmesh authority restore CODE' on another member",
    ]
    return [Report("recovery", lines, {"code": code})]


@disk_command(
    "authority restore",
    "put the founding key on this machine, by the code that was written down",
    Argument("code", "as 'zmesh authority recovery' printed it; - reads it from standard input", "CODE"),
    Argument(
        "--new-strong-store",
        "also start a new, empty strong store: only if no machine has the old one any more",
        options=SWITCH,
    ),
)
def authority_restore(choice: ClientChoice, code: str, new_strong_store: bool) -> list[Report]:
    config = choice.network_config()
    typed = sys.stdin.readline() if code == "-" else code
    keystore_of(config).restore_authority(typed, now_ms(), new_strong_store=new_strong_store)
    lines = ["this machine has the founding key now: nodes that run here use it within seconds"]
    if new_strong_store:
        lines.append("restart a node here: it creates the new strong store when that is first used")
    return [Report("authority_restored", lines, {"mesh": config.mesh_name})]


@network_command(
    "maintenance",
    "take this node out of service, or back: it gets no new work by capability",
    Argument("is_on", "which", "on|off", parse_as(lambda word: bool(["off", "on"].index(word)), "on or off")),
    in_shell=False,
)
async def maintenance(context: CommandContext, is_on: bool) -> Reports:
    context.network.set_maintenance(is_on)
    line = "in maintenance: no new work by capability" if is_on else "out of maintenance"
    yield Report("maintenance", [line], {"on": is_on})


@network_command(
    "drain",
    "take a node out of service: give its work to others, and wait until the rest is done",
    Argument("node", "the node's name (default: the node that runs here)", "NODE", options={"nargs": "?"}),
    Argument("--end", "put it back into service", options=SWITCH),
)
async def drain(context: CommandContext, node: str | None = None, end: bool = False) -> Reports:
    if node is None and context.is_client:
        raise UsageError(
            silent_node(context.config) or "no node of the mesh runs on this machine: say which one to drain"
        )
    node = node or context.network.node_id
    if end:
        await context.network.end_maintenance(node)
        yield Report("drained", [f"{node} is back in service"], {"node": node, "drained": False})
        return
    timeout_s = max(DRAIN_TIMEOUT_S, context.timeout_s)
    left = await context.network.drain(timeout_s, node_id=node)
    counts: dict[str, int] = msgspec.to_builtins(left)
    line = "drained: nothing is left to do"
    if left:
        rest = ", ".join(f"{number} {what}" for what, number in counts.items() if number)
        line = f"in maintenance; still here after {timeout_s:g} s: {rest}"
    yield Report("drained", [line], {"node": node, "drained": not left, **counts})


# -- shared state ------------------------------------------------------------------------------------------------------


def _value_fields(key: str, kind: str, value: Any) -> dict[str, object]:
    """A value in a form for JSON; null if the key has no value."""
    shown = payload_fields(value) if isinstance(value, bytes) else {"value": for_json(value)}
    return {"key": key, "kind": kind, **shown}


def _value_text(value: Any) -> str:
    if not isinstance(value, bytes):
        value = json.dumps(for_json(value), ensure_ascii=False).encode()
    return payload_text(value)


KEY = Argument("key", "the name of the value", "KEY")
PREFIX = Argument("prefix", "only keys that begin with this", "PREFIX", options={"nargs": "?", "default": ""})
STRONG = Argument("--strong", "use the strong store, which all nodes agree on", options=SWITCH | {"dest": "is_strong"})


@network_command("state get", "print what a key holds; bytes go to a pipe or file as they are", KEY, STRONG)
async def get(context: CommandContext, key: str, is_strong: bool) -> Reports:
    state = context.network.state
    if is_strong:
        value = await state.strong(key, timeout_s=context.timeout_s).get()
        found: dict[str, Any] = {} if value is None else {"strong": value}
    else:
        found = await state.contents(key)
    if not found:
        where = "the strong store" if is_strong else "the weak store; --strong looks in the strong one"
        raise NoSuchKey(f"there is nothing under {key!r} ({where})")
    if not is_strong and "versioned" in found:
        await state.siblings(key)  # raises ``Refused`` if it is sealed for other nodes
    for kind, value in found.items():
        data = value if isinstance(value, bytes) else None
        yield Report("value", [_value_text(value)], _value_fields(key, kind, value), data=data)


@network_command(
    "state put",
    "write bytes under a key",
    KEY,
    Argument("text", "what to write; - reads it from standard input", "VALUE", str),
    Argument("--ttl", "remove the key after this time", "SECONDS", seconds),
    STRONG,
)
async def put(context: CommandContext, key: str, payload: bytes, ttl: float | None, is_strong: bool) -> Reports:
    state = context.network.state
    if is_strong:
        revision = await state.strong(key, timeout_s=context.timeout_s).put(payload, ttl_s=ttl)
        yield Report("written", [f"written, as revision {revision}"], {"key": key, "revision": revision})
        return
    there = await state.siblings(key) if state.may_read(key) else None  # some nodes may write but not read
    written = await state.put(key, payload, seen=there, ttl_s=ttl)
    await state.flushed()
    replaced = [payload_text(each.data) for each in there or ()]
    lines = [f"written, as version {written.version}"]
    if len(replaced) > 1:  # the user may not know that there were several
        lines.append(f"in place of {len(replaced)} values that were written at the same time: {', '.join(replaced)}")
    fields = {"key": key, "version": written.version, "replicas": written.replicas, "replaced": replaced}
    yield Report("written", lines, fields)


@network_command("state delete", "remove a key", KEY, STRONG)
async def delete(context: CommandContext, key: str, is_strong: bool) -> Reports:
    state = context.network.state
    if is_strong:
        was_there = await state.strong(key, timeout_s=context.timeout_s).delete()
    else:
        was_there = not state.may_read(key) or bool(await state.contents(key))
        await state.delete(key)
        await state.flushed()
    yield Report("deleted", ["deleted" if was_there else "nothing was there"], {"key": key, "was_there": was_there})


@network_command("state list", "list keys with their kinds and values", PREFIX, STRONG)
async def list_keys(context: CommandContext, prefix: str, is_strong: bool) -> Reports:
    state, found = context.network.state, list[tuple[str, str, Any]]()
    if is_strong:
        values = await state.strong_items(prefix, timeout_s=context.timeout_s)
        found = [(key, "strong", value) for key, value in values.items()]
    else:
        for key in await state.keys(prefix):
            found += [(key, kind, value) for kind, value in (await state.contents(key)).items()]
    for report in _in_rows(
        "value", found, lambda each: [each[0], each[1], _value_text(each[2])], lambda each: _value_fields(*each)
    ):
        yield report


@network_command(
    "state watch",
    "print all keys, and then each change, until interrupted",
    PREFIX,
    Argument("--count", "stop after N lines", "N", whole_number),
    STRONG,
    is_endless=True,
)
async def watch(context: CommandContext, prefix: str, count: int | None, is_strong: bool) -> Reports:
    """Print the present values, then each change, until ``count`` lines are printed."""
    if is_strong and not prefix:
        raise UsageError("say which key to watch: 'zmesh state watch KEY --strong'")
    shown = 0
    async with contextlib.aclosing((_strong_changes if is_strong else _changes)(context, prefix)) as changes:
        async for key, kind, value in changes:
            line = f"{key}  {_value_text(value)}" if kind else f"{key}  (removed)"
            yield Report("changed", [line], _value_fields(key, kind, value), timed=True)
            shown += 1
            if shown == count:
                return


async def _changes(context: CommandContext, prefix: str) -> AsyncGenerator[tuple[str, str, Any], None]:
    """Yield key, kind and value. The kind is empty for a key that has no value any more."""
    state, told = context.network.state, set[str]()  # the first keys may include some that were just deleted
    async for key in state.watch(prefix):
        found = await state.contents(key)
        for kind, value in found.items() or ([("", None)] if key in told else []):
            told.add(key)
            yield key, kind, value


async def _strong_changes(context: CommandContext, key: str) -> AsyncGenerator[tuple[str, str, Any], None]:
    async for value in context.network.state.strong(key, timeout_s=context.timeout_s).watch():
        yield key, "" if value is None else "strong", value


@network_command("state siblings", "print all values of a key that were written at the same time, the latest last", KEY)
async def siblings(context: CommandContext, key: str) -> Reports:
    found = await context.network.state.siblings(key)
    if not found:
        raise NoSuchKey(f"there is no versioned value under {key!r} ('zmesh state list' has all keys)")
    for report in _in_rows("sibling", found, _sibling_row, _sibling_fields):
        yield report


def _sibling_row(state: DistributedState) -> list[str]:
    return [f"version {state.version}", f"by agent {state.agent_id}", payload_text(state.data)]


def _sibling_fields(state: DistributedState) -> dict[str, object]:
    about = {"key": state.state_id, "version": state.version, "vector_clock": state.vector_clock}
    return {**about, "agent_id": state.agent_id, **payload_fields(state.data)}


@network_command(
    "state counter",
    "print a counter",
    KEY,
    Argument("--add", "add a whole number first", "N", parse_as(int, "a whole number"), {"default": 0}),
)
async def counter(context: CommandContext, key: str, add: int) -> Reports:
    state, shared = context.network.state, context.network.state.counter(key)
    if add:
        await shared.add(add)
        await state.flushed()
        if not state.may_read(key):
            yield Report("counter", ["added; this node may not read the sum"], {"key": key, "value": None})
            return
    value = await shared.value()
    yield Report("counter", [str(value)], {"key": key, "value": value})


OF_COPY = (
    Argument("file", "the copy", "FILE", user_path),
    Argument("--node", "the stopped node (default: the only one here)", "NAME"),
    Argument(
        "--strong",
        "the strong store; restore it only when most voters are lost for good",
        options=SWITCH | {"dest": "is_strong"},
    ),
)


@disk_command("state backup", "copy a stopped node's shared state to a new file", *OF_COPY)
def back_up(choice: ClientChoice, file: Path, node: str | None, is_strong: bool) -> list[Report]:
    name, files = _files_of(choice, node)
    if is_strong:
        path, what, losses = files.strong, "strong store", zmesh.back_up_strong_state(files.strong, file)
    else:
        path, what, losses = files.weak, "shared state", zmesh.back_up_state(files.weak, file)
    copied = Report("backed_up", [f"copied the {what} of {name} to {file}"], {"node_id": name, "file": str(file)})
    return [*_damage_reports(losses, path), copied]


@disk_command("state restore", "replace a stopped node's shared state by such a copy", *OF_COPY)
def restore(choice: ClientChoice, file: Path, node: str | None, is_strong: bool) -> list[Report]:
    name, files = _files_of(choice, node)
    if is_strong:
        replaced = zmesh.restore_strong_state(file, files.strong, name)
        lines = [f"{name} will start the strong store from {file}: first remove strong.sqlite of all other nodes"]
    else:
        replaced = zmesh.restore_state(file, files.weak)
        lines = [f"{name} has the shared state of {file}, and gets later changes from other nodes"]
    if replaced is not None:
        lines.append(f"its earlier state is in {replaced}")
    fields = {"node_id": name, "file": str(file), "replaced": None if replaced is None else str(replaced)}
    return [Report("restored", lines, fields)]


def _files_of(choice: ClientChoice, name: str | None) -> tuple[str, StateFiles]:
    """The stopped node that the user means, and its files. Raises ``UsageError``."""
    config = choice.network_config()
    keystore = keystore_of(config)
    files = keystore.state_files()
    if name is None and len(files) > 1:
        raise UsageError(f"there are several nodes here: say which with --node, {' or '.join(files)}")
    name = next(iter(files), "") if name is None else name
    if name not in files:
        raise UsageError(f"no node {name!r} here (--node; there are: {', '.join(files) or 'none'})")
    for node in keystore.running():
        if node.node_id == name:
            raise UsageError(f"the node {name!r} is running (process {node.pid}) and uses its files: stop it first")
    return name, files[name]


def _damage_reports(losses: Sequence[Any], path: Path) -> list[Report]:
    return [
        incident_report(zmesh.Incident(kind=loss.cause, reason=loss.detail, source=str(path), count=loss.count))
        for loss in losses
    ]


# -- the nodes that store the strong keys ------------------------------------------------------------------------------


@network_command("raft status", "show the leader and the voters of the strong store, and how far each is behind")
async def raft_status(context: CommandContext) -> Reports:
    yield _raft_report(await context.network.state.strong_status(timeout_s=context.timeout_s))


@network_command("raft snapshot", "let all members write a snapshot and shorten their logs")
async def raft_snapshot(context: CommandContext) -> Reports:
    yield _raft_report(await context.network.state.strong_snapshot(timeout_s=context.timeout_s))


@network_command(
    "raft transfer",
    "let another node lead, for example before this one is stopped",
    Argument("to", "which voter (default: the most up-to-date one)", "NODE", options={"nargs": "?", "default": ""}),
)
async def raft_transfer(context: CommandContext, to: str) -> Reports:
    yield _raft_report(await context.network.state.strong_transfer(to, timeout_s=context.timeout_s))


_VOTER = Argument("node", "the node's name, as 'zmesh members' lists it", "NODE")


@network_command("raft add", "let a node vote whenever it is up; another may lose its vote", _VOTER)
async def raft_add(context: CommandContext, node: str) -> Reports:
    yield _raft_report(await context.network.state.strong_set_voter(node, True, timeout_s=context.timeout_s))


@network_command("raft remove", "take a node's vote away, and give it none again", _VOTER)
async def raft_remove(context: CommandContext, node: str) -> Reports:
    yield _raft_report(await context.network.state.strong_set_voter(node, False, timeout_s=context.timeout_s))


@network_command("raft auto", "undo 'add' or 'remove': the mesh decides again whether a node votes", _VOTER)
async def raft_auto(context: CommandContext, node: str) -> Reports:
    yield _raft_report(await context.network.state.strong_set_voter(node, None, timeout_s=context.timeout_s))


def _raft_report(status: StrongStatus) -> Report:
    fields = msgspec.to_builtins(status)
    if not status.voters:
        line = "there is no strong store yet: the first strong key, lock or election makes it"
        return Report("raft", [line], fields)
    head = f"led by {status.leader}" if status.leader else "no leader"
    rows = [_raft_row(member, "voter", status) for member in status.voters]
    rows += [_raft_row(member, "learner", status) for member in status.learners]
    log = f"log from {status.first_index} to {status.last_index}, committed to {status.commit_index}"
    lines = [
        f"{head} (term {status.term}, as {status.node_id} says)",
        *(f"  {line}" for line in table(rows)),
        f"{status.keys:,} keys at revision {status.revision}",
        f"{log}, snapshot at {status.snapshot_index}",
        *([f"added by 'zmesh raft add': {', '.join(status.added)}"] if status.added else []),
        *([f"removed by 'zmesh raft remove': {', '.join(status.removed)}"] if status.removed else []),
        *([status.absence] if status.absence else []),
    ]
    return Report("raft", lines, fields)


def _raft_row(member: StrongMember, part: str, status: StrongStatus) -> list[str]:
    if member.node_id == status.leader:
        return [member.node_id, part, "leads"]
    if status.role != "leader":
        return [member.node_id, part, ""]
    behind = status.last_index - member.match_index
    return [member.node_id, part, f"{behind:,} entries behind, heard {member.silent_s:.1f} s ago"]


@disk_command("encrypt", "encrypt what the stopped nodes of this machine have stored, and will store")
def encrypt(choice: ClientChoice) -> list[Report]:
    config = choice.network_config()
    done = keystore_of(config).encrypt()
    lines = [
        f"encrypted {len(done.files)} files and the audit log; what the nodes store from now on is encrypted too",
        f"the key is in {done.key_file}: without it none of this can be read, so keep a copy elsewhere",
        *(f"not encrypted, remove it by hand: {each}" for each in done.remaining),
    ]
    return [Report("encrypted", lines, msgspec.to_builtins(done))]
