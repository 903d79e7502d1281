"""The commands that send and receive messages, and ``zmesh why``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

import zmesh
import zmesh.security
from zmesh.base.model import Capability, destination, payload_fields
from zmesh.errors import JournalError, RequestTimeout, UsageError
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import (
    SWITCH,
    Argument,
    ClientSettings,
    Reports,
    check_utf_8,
    keystore_of,
    network_command,
    seconds,
    whole_number,
)
from zmesh.tools.framework.output import clock_time, message_report, missed_report, payload_text

if TYPE_CHECKING:
    from zmesh import (
        Explanation,
    )


# -- messages ----------------------------------------------------------------------------------------------------------


def parse_destination(word: str) -> int | Capability:
    """Parse a destination: an agent id if it is a number, else a capability. Raises ``UsageError``."""
    return destination(check_utf_8(word))


def parse_agent_id(text: str) -> int:
    to = parse_destination(text)
    if not isinstance(to, int):
        raise UsageError(f"{text!r} is not a whole number from 0 to 2**64 - 1")
    return to


TO = Argument("to", "the receiver: an agent id, or a capability (service name)", "TO", parse_destination)
# Passed to the function as ``payload``, in bytes. In a shell these may have any encoding.
TEXT = Argument("text", "the payload; - reads it from standard input", "TEXT", str)


DURABLE = Argument(
    "--durable",
    "store the message on this machine's disk and return at once: it is delivered even if nodes restart",
    options=SWITCH,
)


def _check_disk(context: CommandContext, durable: bool) -> None:
    if durable and context.is_client:
        raise JournalError(
            "--durable needs a running node on this machine to store the message: start 'zmesh-node', and do not pass "
            "--bootstrap, --discover, --mdns, --strong or --log-level to this command"
        )


@network_command("send", "send a message to an agent, and wait until its node acknowledges it", TO, TEXT, DURABLE)
async def send(context: CommandContext, to: int | Capability, payload: bytes, durable: bool = False) -> Reports:
    _check_disk(context, durable)
    async with context.agent() as agent:
        if not durable:
            await context.wait_for_agent(to)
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
    "send a request to an agent, and print its reply",
    TO,
    TEXT,
    Argument("--stream", "print each item of a streamed reply as it arrives", options=SWITCH),
    Argument(
        "--idle-timeout",
        "idle timeout: keep waiting while the agent reports progress, and give up after this long without any",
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
        await context.wait_for_agent(to)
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
                raise RequestTimeout(f"{error} (to wait longer, use 'zmesh request --timeout SECONDS')") from None
        else:
            answer = await agent.request(to, payload, idle_timeout_s=idle_timeout, on_progress=context.show_progress)
    line = f"{answer.from_agent} on {answer.sender_node or 'this node'} answers: {payload_text(answer.payload)}"
    sender = {"from_agent": answer.from_agent, "from_node": answer.sender_node}
    yield Report("answer", [line], {**sender, **payload_fields(answer.payload)}, data=answer.payload)


@network_command(
    "publish",
    "publish a message to a group (topic), and wait until its subscribers' nodes acknowledge it",
    Argument("group", "the name of the group (topic), such as sensors.hall.temp", "GROUP"),
    TEXT,
    Argument(
        "--key",
        "the message key: publishers retain the last message of each key",
        "KEY",
        options={"default": ""},
    ),
    DURABLE,
    Argument(
        "--priority",
        "low, normal, high or critical: messages with a higher priority are delivered first",
        "LEVEL",
        options={"choices": ["low", "normal", "high", "critical"], "default": "normal"},
    ),
)
async def publish(
    context: CommandContext, group: str, payload: bytes, key: str = "", durable: bool = False, priority: str = "normal"
) -> Reports:
    _check_disk(context, durable)
    async with context.agent() as agent:
        await context.wait_for_sync()
        receipt = await agent.publish(
            group, payload, key=key, priority=zmesh.MessagePriority[priority.upper()], durable=durable
        )
        if not durable:
            await receipt.delivered(context.timeout_s)
    line = f"published {len(payload):,} bytes to #{group}, as message {receipt.message_id}"
    yield Report("published", [line], {"message_id": receipt.message_id, "group": group})


@network_command(
    "listen",
    "print broadcasts and messages until interrupted",
    Argument(
        "--group",
        "also subscribe to this group (topic); may be repeated; 'sensors.>' matches all groups under sensors",
        "NAME",
        options={"action": "append", "default": []},
    ),
    (
        Argument("--last-values", "start with the last retained message of each key", options=SWITCH),
        Argument("--last", "start with the last N retained messages of each group", "N", whole_number),
    ),
    Argument(
        "--id", "the agent id to listen as (default: a random one)", "AGENT", parse_agent_id, {"dest": "agent_id"}
    ),
    Argument("--count", "stop after N messages", "N", whole_number),
    Argument("--newest", "skip published messages that have been superseded by newer ones", options=SWITCH),
    is_endless=True,
)
async def listen(
    context: CommandContext,
    group: Sequence[str],
    last_values: bool,
    last: int | None,
    agent_id: int | None,
    count: int | None,
    newest: bool = False,
) -> Reports:
    """Print messages until interrupted, or until ``count`` have arrived. Retained messages come first, if requested."""
    async with context.listener(agent_id) as agent:
        agent.on_missed(lambda missed: context.show(missed_report(missed)))
        for name in group:
            await agent.join_group(name, last=last or 0, last_values=last_values, newest=newest)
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
        raise UsageError(f"invalid group name {word!r}: it must be a single word")
    return word.removeprefix("#")


GROUP = Argument("group", "the name of the group (topic), with or without a leading #", "GROUP", _parse_group)


@network_command(
    "join", "subscribe to a group (topic) or a wildcard, as in 'join lab' or 'join sensors.>'", GROUP, in_shell=False
)
async def join(context: CommandContext, group: str) -> Reports:
    async with context.agent() as agent:
        await agent.join_group(group)
    yield Report("joined", [f"listening to #{group}"], {"group": group})


@network_command("leave", "unsubscribe from a group (topic)", GROUP, in_shell=False)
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
        raise UsageError("write '#GROUP TEXT' to publish to a group")
    return group, rest.strip()


@network_command(
    "say",
    "broadcast to every agent ('say hello'), or publish to a group ('say #lab hello')",
    Argument("words", "the text to send", "TEXT", _parse_say),
    in_shell=False,
)
async def say(context: CommandContext, words: tuple[str | None, str]) -> Reports:
    group, text = words
    async with context.agent() as agent:
        receipt = await (agent.publish(group, text.encode()) if group else agent.broadcast(text.encode()))
    line = f"said to #{group}" if group else "said to every agent"
    yield Report("said", [line], {"group": group, "message_id": receipt.message_id})


# -- message states ----------------------------------------------------------------------------------------------------


def why_on_disk(settings: ClientSettings, message_id: str, node: str | None) -> list[Report] | None:
    """What the journals of stopped nodes have about a message; None for nothing.

    Raises ``UsageError``, ``JournalError``.
    """
    config = settings.network_config()
    keystore = keystore_of(config)
    journals = keystore.journals()
    running = [each.node_id for each in keystore.running()]
    if node is not None:
        if node in running:
            raise UsageError(f"the node {node!r} is running: omit --node to query it over the mesh")
        if node not in journals:
            raise UsageError(
                f"there is no node {node!r} with stored messages on this machine (known: {', '.join(journals) or '-'})"
            )
        journals = {node: journals[node]}
    accounts = []
    for name, path in journals.items():
        if name in running:
            continue
        account = zmesh.why_in_journal(path, name, message_id)
        if account is not None:
            accounts.append(account)
    if not accounts and node is None:
        return None
    if not accounts:
        accounts = [
            zmesh.NodeAccount(
                node_id=node or "",
                state="unknown",
                detail="the message is not in this node's journal, or has been removed from it",
            )
        ]
    best = accounts[0]
    return [
        _why_report(
            zmesh.Explanation(message_id=message_id, state=best.state, cause=best.cause, accounts=tuple(accounts)),
        )
    ]


@network_command(
    "why",
    "explain what happened to a message, given its id",
    Argument("message_id", "the message id, from 'zmesh send' or from a receipt", "ID"),
    Argument("--node", "search only the stored messages of this stopped node", "NAME"),
    on_disk=why_on_disk,
)
async def why(context: CommandContext, message_id: str, node: None = None) -> Reports:
    """``node`` is only used by ``why_on_disk``, which answers if it is given."""
    await context.wait_for_sync()
    found = await context.network.why(message_id)
    if context.is_client:  # it has joined only to ask
        accounts = tuple(each for each in found.accounts if each.node_id != context.network.node_id)
        found = msgspec.structs.replace(found, accounts=accounts or found.accounts)
    yield _why_report(found)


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
        nodes: dict[str, list[str]] = {}
        for account in found.accounts:
            nodes.setdefault(account.detail, []).append(account.node_id)
        reasons = [f"{zmesh.security.some_of(names)}: {detail}" for detail, names in nodes.items() if detail]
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
