"""The commands that send and receive messages, ``zmesh topics`` and ``zmesh why``.

A message goes to an agent id, to any agent with a *capability* (a service name), or to all subscribers of a *group*,
which is the byte-level API's word for a topic. ``why`` traces one message: each node gives its *account* of it.

Modules that load the node's code are slow to import, so only the commands that need them import them.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

import zmesh
import zmesh.security
from zmesh.base.config import positive
from zmesh.base.model import (
    AgentMessage,
    Capability,
    Encoding,
    MissedMessages,
    clean,
    destination,
    payload_fields,
    show_count,
)
from zmesh.base.text_files import decode_text
from zmesh.base.wildcards import mqtt_hint
from zmesh.errors import JournalError, RequestTimeout, UsageError
from zmesh.frontend.summaries import summarize
from zmesh.security.propagation import some_of
from zmesh.serialization.json_syntax import describe_json_error
from zmesh.tools.commands.durable_groups import DELETE, group_reports
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import (
    LIST_ALL,
    SWITCH,
    Argument,
    ClientSettings,
    Reports,
    check_utf_8,
    keystore_of,
    network_command,
    parse_as,
    seconds,
    whole_number,
)
from zmesh.tools.framework.output import (
    MAX_LISTED,
    clock_time,
    first_rows,
    message_report,
    missed_report,
    payload_text,
    summarized,
    table,
    unreached_reports,
    value_fields,
    warning_reports,
)
from zmesh.topics.backend import PublishOptions, SubscribeOptions, publish_options

if TYPE_CHECKING:
    from pathlib import Path

    from zmesh import Explanation
    from zmesh.frontend.topics import TopicSummary
    from zmesh.security.keystore import Keystore


# -- sending to an agent -----------------------------------------------------------------------------------------------


def parse_destination(word: str) -> int | Capability:
    """Parse a destination: an agent id if it is a number, else a capability. Raises ``UsageError``."""
    return destination(check_utf_8(word))


def parse_agent_id(text: str) -> int:
    to = parse_destination(text)
    if not isinstance(to, int):
        raise UsageError(f"{text!r} is not a whole number from 0 to 2**64 - 1")
    return to


TO = Argument(
    "to", "the receiver: an agent id, a capability (service name), or CAPABILITY@NODE", "TO", parse_destination
)
# The command's function receives this argument as ``payload``, in bytes. From a shell, they need not be UTF-8.
TEXT = Argument("text", "the payload; - reads it from standard input", "TEXT", str)
FORMAT = Argument(
    "--format",
    "json or bytes: how receivers decode the payload, which is sent unchanged (default: json if it is valid JSON)",
    "FORMAT",
    options={"choices": ["json", "bytes"], "dest": "payload_format"},
)


def _encoding_of(payload: bytes, payload_format: str | None) -> Encoding:
    """Choose the encoding that tells receivers how to decode the payload.

    JSON must be marked as such. Otherwise, a subscriber of ``int`` would read the text 7 as MessagePack, and get 55.
    """
    # Binary data can pass for UTF-16 or UTF-32, as the 32-bit integer 50 does for the text "2".
    if payload_format == "bytes" or (payload_format is None and b"\0" in payload):
        return Encoding.BYTES
    try:
        msgspec.json.decode(decode_text(payload), type=msgspec.Raw)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        if payload_format is None:
            return Encoding.BYTES
        raise UsageError(f"--format json: {describe_json_error(error, payload)}") from None
    return Encoding.JSON


DURABLE = Argument(
    "--durable",
    "store the message on this machine's disk and return at once: it is delivered even if nodes restart",
    options=SWITCH,
)


def _check_can_store(context: CommandContext, durable: bool) -> None:
    if durable and context.is_client:
        raise JournalError(
            "--durable needs a running node on this machine to store the message: start 'zmesh-node', and do not pass "
            "--bootstrap, --discover, --mdns, --strong or --log-level to this command"
        )


@network_command(
    "send", "send a message to an agent, and wait until its node acknowledges it", TO, TEXT, DURABLE, FORMAT
)
async def send(
    context: CommandContext,
    to: int | Capability,
    payload: bytes,
    durable: bool = False,
    payload_format: str | None = None,
) -> Reports:
    encoding = _encoding_of(payload, payload_format)
    _check_can_store(context, durable)
    name = to.name if isinstance(to, Capability) else str(to)
    async with context.agent() as agent:
        if durable:
            receipt = await agent.send(context.resolve(to), payload, durable=True, encoding=encoding)
            outcome = f"stored {len(payload):,} bytes for {name}"
        else:
            receiver = await context.wait_for_agent(to)
            context.check_alive(receiver)
            receipt = await agent.send(receiver, payload, durable=False, encoding=encoding)
            await receipt.delivered(context.timeout_s)
            outcome = f"delivered {len(payload):,} bytes to {name}"
    line = f"{outcome}, as message {receipt.message_id}"
    yield Report("sent", [line], {"to": name, **_ids_of(receipt)})


def _ids_of(receipt: zmesh.Receipt) -> dict[str, object]:
    return {"message_id": receipt.message_id, "durable_id": receipt.durable_id or None}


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
    FORMAT,
)
async def request(
    context: CommandContext,
    to: int | Capability,
    payload: bytes,
    stream: bool = False,
    idle_timeout: float | None = None,
    payload_format: str | None = None,
) -> Reports:
    """Send a request. With ``idle_timeout``, the answer may take any time, as long as the agent reports progress."""
    encoding = _encoding_of(payload, payload_format)
    async with context.agent() as agent:
        to = await context.wait_for_agent(to)
        if stream:
            silence_s = context.timeout_s if idle_timeout is None else idle_timeout
            async with agent.stream(
                to, payload, encoding=encoding, idle_timeout_s=silence_s, on_progress=context.show_progress
            ) as items:
                async for item in items:
                    yield Report("item", fields=payload_fields(item), data=item)
            return
        if idle_timeout is None:
            try:
                answer = await agent.request(to, payload, encoding=encoding, timeout_s=context.timeout_s)
            except RequestTimeout as error:
                raise RequestTimeout(f"{error} (to wait longer, use 'zmesh request --timeout SECONDS')") from None
        else:
            answer = await agent.request(
                to, payload, encoding=encoding, idle_timeout_s=idle_timeout, on_progress=context.show_progress
            )
    summary = summarize(answer.payload, answer.encoding)
    names = context.network.registry.agent_names
    responder = names.of(answer.from_agent) if names.is_named(answer.from_agent) else answer.from_agent
    line = f"{responder} on {answer.sender_node or 'this node'} answers: {summary}"
    sender = {"from_agent": answer.from_agent, "from_node": answer.sender_node}
    yield Report("answer", [line], {**sender, **value_fields(answer)}, data=answer.payload)


# -- publishing --------------------------------------------------------------------------------------------------------


def _check_form_and_list_files(arguments: Mapping[str, Any]) -> list[str]:
    """Check the arguments of ``publish``, and return the files that it reads. Raises ``UsageError``.

    The command has three forms: ``GROUP TEXT``, ``GROUP --clear-retained``, and ``--replay FILE``.
    """
    if arguments.get("clear_retained"):
        _check_clear_form(arguments)
        return []
    if arguments.get("ttl") and not arguments["retain"]:
        raise UsageError("--ttl only works with --retain")
    if arguments.get("replay") is None:
        _check_text_form(arguments)
        return []
    _check_replay_form(arguments)
    return [arguments["replay"]]


def _check_clear_form(arguments: Mapping[str, Any]) -> None:
    others = ("retain", "ttl", "payload_format", "durable", "replay", "speed")
    has_other_options = arguments.get("priority") != "normal" or any(arguments.get(name) for name in others)
    if has_other_options or "payload" in arguments or not arguments["group"]:
        raise UsageError("--clear-retained takes only GROUP and --key")


def _check_text_form(arguments: Mapping[str, Any]) -> None:
    if "payload" not in arguments:
        raise UsageError("the following arguments are required: GROUP and TEXT, or --replay FILE")
    if arguments.get("speed"):
        raise UsageError("--speed only works with --replay FILE")


def _check_replay_form(arguments: Mapping[str, Any]) -> None:
    if arguments.get("priority") != "normal" or any(arguments[name] for name in ("group", "key", "payload_format")):
        raise UsageError("--replay takes everything from the file: omit GROUP, TEXT, --key, --priority and --format")


@network_command(
    "publish",
    "publish a message to a group (topic), and wait until its subscribers' nodes acknowledge it",
    Argument("group", "the name of the group (topic), such as sensors.hall.temp", "GROUP", options={"required": False}),
    msgspec.structs.replace(TEXT, options={"required": False}),
    Argument(
        "--key",
        "the message key: publishers retain the last message of each key",
        "KEY",
        options={"default": ""},
    ),
    DURABLE,
    Argument("--retain", "keep the value in the mesh for later subscribers", options=SWITCH),
    Argument("--ttl", "expire the retained value after this time", "SECONDS", seconds),
    Argument("--clear-retained", "instead of TEXT: remove the retained value", options=SWITCH),
    Argument(
        "--priority",
        "low, normal, high or critical: messages with a higher priority are delivered first",
        "LEVEL",
        options={"choices": ["low", "normal", "high", "critical"], "default": "normal"},
    ),
    FORMAT,
    Argument(
        "--replay",
        "instead of GROUP and TEXT: publish what 'zmesh listen --json' has recorded; - is standard input",
        "FILE",
        str,
    ),
    Argument(
        "--speed",
        "with --replay: how many times faster than recorded, or max (default: 1)",
        "FACTOR",
        parse_as(lambda text: math.inf if text == "max" else positive(text), "a positive number, or max"),
    ),
    files=_check_form_and_list_files,
)
async def publish(
    context: CommandContext,
    group: str,
    files: Mapping[str, bytes],
    payload: bytes = b"",
    key: str = "",
    durable: bool = False,
    priority: str = "normal",
    payload_format: str | None = None,
    replay: str | None = None,
    speed: float | None = None,
    retain: bool = False,
    ttl: float | None = None,
    clear_retained: bool = False,
) -> Reports:
    from zmesh.frontend import topics  # It imports the node.

    _check_can_store(context, durable)
    options = publish_options(retain=retain, ttl_s=ttl, durable=durable)
    if replay is not None:
        yield await _replay(context, files[replay], replay, speed or 1.0, options)
        return
    if clear_retained:
        await topics.clear_retained(context.rights, group, key)
        yield Report("cleared_retained", [f"cleared the retained value of #{group}"], {"group": group, "key": key})
        return
    encoding = _encoding_of(payload, payload_format)
    message_priority = zmesh.MessagePriority[priority.upper()]
    async with context.agent() as agent:
        await context.wait_for_sync()
        receipt = await topics.publish_payload(
            context.network, agent, group, payload, encoding, key, options, message_priority
        )
        if not durable:
            await receipt.delivered(context.timeout_s)
    line = f"published {len(payload):,} bytes to #{group}, as message {receipt.message_id}"
    yield Report("published", [line], {**_ids_of(receipt), "group": group})


async def _replay(context: CommandContext, data: bytes, name: str, speed: float, options: PublishOptions) -> Report:
    """Publish a recording at its original pace. Nothing is published unless the whole file is valid."""
    from zmesh.frontend.topics import publish_payload
    from zmesh.tools.commands.recordings import read_recording  # It imports the messaging package.

    messages, warnings = await asyncio.to_thread(read_recording, data, name)
    if options.durable and any(message.key for message in messages):
        raise UsageError("--durable cannot replay this recording, because durable messages have no keys")
    for report in warning_reports(warnings):
        context.show(report)
    clock = asyncio.get_running_loop().time
    # Only the last receipt of each group is kept and awaited.
    receipts = {}
    async with context.agent() as agent:
        await context.wait_for_sync()
        due = clock()
        previous = messages[0]
        for message in messages:
            # Keep the recorded gap to the previous message. Old recordings have no times.
            if previous.time_ms is not None and message.time_ms is not None:
                due += max(0, message.time_ms - previous.time_ms) / 1000 / speed
            previous = message
            await asyncio.sleep(due - clock())

            encoding = Encoding[message.format.upper()]
            priority = zmesh.MessagePriority[message.priority.upper()]
            receipts[message.group] = await publish_payload(
                context.network, agent, message.group, message.payload_bytes(), encoding, message.key, options, priority
            )
        if not options.durable:
            for receipt in receipts.values():
                await receipt.delivered(context.timeout_s)
    groups = some_of([f"#{group}" for group in receipts])
    line = f"published {len(messages):,} messages to {groups}"
    return Report("published_recording", [line], {"count": len(messages), "groups": list(receipts)})


# -- listening ---------------------------------------------------------------------------------------------------------


def _lossless_for_scripts(arguments: Mapping[str, Any], as_json: bool) -> dict[str, bool]:
    """Turn on ``--lossless`` if the options suggest that a script reads the output.

    A person who watches can afford to skip messages. A script that records or counts them needs every one.
    """
    is_script = as_json or arguments["count"] is not None or arguments["queue"] is not None
    return {"lossless": True} if is_script and not arguments["newest"] else {}


@network_command(
    "listen",
    "print broadcasts and messages until interrupted",
    Argument("pattern", "a topic to subscribe to, as with --group", "TOPIC", options={"nargs": "?", "default": ""}),
    Argument(
        "--group",
        "also subscribe to this group (topic); may be repeated; 'sensors.>' matches all groups under sensors",
        "NAME",
        options={"action": "append", "default": []},
    ),
    # The options within a tuple are mutually exclusive.
    (
        Argument("--last-values", "start with the last retained message of each key", options=SWITCH),
        Argument("--last", "start with the last N retained messages of each group", "N", whole_number),
    ),
    Argument(
        "--id", "the agent id to listen as (default: a random one)", "AGENT", parse_agent_id, {"dest": "agent_id"}
    ),
    Argument("--queue", "join this queue group, of which one member gets each message", "NAME"),
    Argument("--durable", "with --queue: keep durable messages while the queue has no member", options=SWITCH),
    Argument("--count", "stop after N messages", "N", whole_number),
    (
        Argument("--newest", "skip published messages that have been superseded by newer ones", options=SWITCH),
        Argument(
            "--lossless",
            "skip nothing: publishers wait if this command is slow (implied by --json, --count and --queue)",
            options=SWITCH,
        ),
    ),
    is_endless=True,
    implied=_lossless_for_scripts,
)
async def listen(
    context: CommandContext,
    group: Sequence[str],
    last_values: bool,
    last: int | None,
    agent_id: int | None,
    count: int | None,
    newest: bool = False,
    lossless: bool = False,
    pattern: str = "",
    queue: str | None = None,
    durable: bool = False,
) -> Reports:
    """Print messages until interrupted, or until ``count`` have arrived. Retained messages come first, if requested."""
    from zmesh.frontend.topics import join_topic, observing, subscriber_id  # It imports the node.

    # Topics can be given both by the positional argument, and by the repeatable option --group.
    patterns = list(group)
    if pattern and pattern not in patterns:
        patterns.insert(0, pattern)
    _show_hints(context, patterns)
    subscriptions = [
        SubscribeOptions(topic, queue=queue, newest=newest, last_values=last_values, durable=durable, last=last or 0)
        for topic in patterns
    ]
    if durable or queue is not None:
        if len(patterns) != 1 or agent_id is not None or queue is None:
            raise UsageError("--queue needs one topic and no --id, and --durable needs --queue")
        _check_can_store(context, durable)
        # --queue implies --lossless unless --newest is given, so a member of a queue group is never an observer.
        agent_id = subscriber_id(context.network, subscriptions[0])

    async with context.listener(agent_id, {"name": "zmesh listen"}) as agent, contextlib.AsyncExitStack() as stack:
        items: AsyncIterator[AgentMessage | MissedMessages]
        if newest or lossless:
            # Subscribe as any other agent does. The agent yields the messages, and a callback reports gaps.
            items = agent
            agent.on_missed(lambda missed: context.show(missed_report(missed)))
            for options in subscriptions:
                await join_topic(context.network, agent, options)
        else:
            # An observer skips messages when it is slow, so that publishers never wait for it. It yields each gap as
            # ``MissedMessages``. With --id, it skips no durable messages.
            has_id = agent_id is not None
            items = await stack.enter_async_context(
                observing(
                    context.network, agent, patterns, last=last or 0, last_values=last_values, keeps_durable=has_id
                )
            )
        listening = {"agent_id": agent.agent_id, "groups": patterns}
        yield Report("listening", [f"listening as agent {agent.agent_id}"], listening)

        received = 0
        async for item in items:
            if isinstance(item, MissedMessages):
                yield missed_report(item, is_observer=True)
                continue
            yield message_report(item, context.network.registry.agent_names)
            if queue is not None and item.is_durable:
                # The reply acknowledges the message.
                await agent.reply(item)
            received += 1
            if received == count:
                return


def _show_hints(context: CommandContext, patterns: Sequence[str]) -> None:
    for report in warning_reports([hint for hint in map(mqtt_hint, patterns) if hint]):
        context.show(report)


# -- listing topics ----------------------------------------------------------------------------------------------------


@network_command(
    "topics",
    "list topics with their publishers, subscribers, rates and retained values",
    Argument(
        "pattern",
        "a wildcard such as 'sensors.>', or the name of one topic to see its details",
        "TOPIC",
        options={"nargs": "?", "default": ">"},
    ),
    LIST_ALL,  # The function receives --all as ``every``.
    DELETE,
    listed_as="topics",
)
async def topics(
    context: CommandContext, pattern: str = ">", every: bool = False, delete: str | None = None
) -> Reports:
    # These modules import the node.
    from zmesh.frontend.durable_groups import delete_durable_group
    from zmesh.frontend.topics import add_durable_groups, list_topics

    _show_hints(context, [pattern])
    await context.wait_for_sync()
    if delete is not None:
        await delete_durable_group(context.rights, pattern, delete)
        text = f"deleted the durable queue group {delete!r} of {pattern!r}"
        yield Report("deleted", [text], {"pattern": pattern, "queue": delete})
        return
    listing = await list_topics(context.rights, pattern, context.timeout_s)
    await add_durable_groups(context.rights, listing, pattern, context.timeout_s)
    is_large_mesh = len(context.network.registry.records_up()) > MAX_LISTED
    for report in _topic_reports(listing.topics, pattern, may_summarize=is_large_mesh and not every):
        yield report
    for report in group_reports(listing.topics, may_summarize=is_large_mesh and not every):
        yield report
    for report in unreached_reports(zmesh.security.Reach(unreached=tuple(listing.unreached))):
        yield report


TOPIC_COLUMNS = ("TOPIC", "MSG/S", "KB/S", "PUBLISHERS", "SUBSCRIBERS", "SLOW")


def _topic_reports(found: Sequence[TopicSummary], pattern: str, *, may_summarize: bool) -> Iterable[Report]:
    """Format the table of topics. A topic that ``pattern`` names exactly is followed by its details."""
    heading, *lines = table(_topic_rows(found))
    matching = "" if pattern == ">" else f" that matches {pattern!r}"
    reports = [Report("", [heading if lines else f"no topic{matching} has publishers, subscribers or retained values"])]
    details: list[list[str]] = []
    for line, topic in zip(lines, found, strict=True):
        is_named_exactly = pattern != ">" and topic.topic == pattern
        rows = _topic_details(topic) if is_named_exactly else []
        reports.append(Report("topic", [line, *table(rows)], msgspec.to_builtins(topic)))
        details += rows
    if not may_summarize or len(found) + len(details) <= MAX_LISTED:
        return reports
    return summarized(reports, _topics_summary(found, details), "topics")


def _topics_summary(found: Sequence[TopicSummary], details: Sequence[list[str]]) -> list[str]:
    """Shorten the table and the details. Topics with slow subscribers come first, then the busiest."""

    def urgency(topic: TopicSummary) -> tuple[bool, float]:
        has_slow_subscriber = any(subscriber.is_slow for subscriber in topic.subscribers)
        return has_slow_subscriber, topic.messages_per_s

    ranked = sorted(found, key=urgency, reverse=True)
    slow_first = sorted(details, key=lambda row: not row[-1].endswith("slow"))
    total = (
        f"{show_count(len(found), 'topic')}, {sum(topic.messages_per_s for topic in found):,.1f} messages per second"
    )
    return [total, *first_rows(_topic_rows(ranked)), *first_rows(slow_first)]


def _topic_rows(found: Sequence[TopicSummary]) -> list[Sequence[str]]:
    """The heading and the rows of the table. It has a column for retained values if there are any."""
    if not any(topic.retained for topic in found):
        return [TOPIC_COLUMNS, *map(_topic_row, found)]
    return [(*TOPIC_COLUMNS, "RETAINED"), *([*_topic_row(topic), f"{topic.retained:,}"] for topic in found)]


def _topic_row(topic: TopicSummary) -> list[str]:
    publishers = [publisher.node_id for publisher in topic.publishers]
    nodes = Counter(subscriber.node_id for subscriber in topic.subscribers)
    subscribers = [name if count == 1 else f"{name} ({count})" for name, count in nodes.items()]
    slow = [f"{subscriber.name} on {subscriber.node_id}" for subscriber in topic.subscribers if subscriber.is_slow]
    names = (some_of(column) if column else "-" for column in (publishers, subscribers, slow))
    return [topic.topic, f"{topic.messages_per_s:,.1f}", f"{topic.bytes_per_s / 1000:,.1f}", *names]


def _topic_details(topic: TopicSummary) -> list[list[str]]:
    rows = []
    for source in topic.publishers:
        activity = f"{source.messages:,} messages, the latest {source.idle_s:,.1f} s ago"
        rows.append(["  publisher", source.node_id, ", ".join(source.agents) or "-", activity])
    for subscriber in topic.subscribers:
        mode = f"{subscriber.mode} {subscriber.queue}".strip()
        state = f"{subscriber.pattern} ({mode}), {subscriber.waiting:,} waiting"
        if subscriber.is_slow:
            state += ", slow"
        rows.append(["  subscriber", subscriber.node_id, subscriber.name, state])
    for value in topic.retained_values:
        key = f"key {clean(value.key)}" if value.key else "-"
        rows.append(["  retained", value.from_node, key, clean(value.summary)])
    unlisted = topic.retained - len(topic.retained_values)
    if unlisted > 0:
        rows.append(["  retained", "-", "-", f"{unlisted:,} more: 'zmesh listen --last-values' prints all"])
    return rows


# -- commands of the prompt --------------------------------------------------------------------------------------------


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
    """Look a message up in the journals of this machine's stopped nodes. Returns None if the mesh must be asked.

    Raises ``UsageError``, ``JournalError``.
    """
    from zmesh.messaging.explain import conclude, why_in_journal

    keystore = keystore_of(settings.network_config())
    accounts = []
    for name, path in _journals_to_search(keystore, node).items():
        # This keeps the node from starting. A revival is ended only if the user has asked for this very node.
        with keystore.node_store.borrowed(name, recalls=name == node) as is_borrowed:
            if is_borrowed:
                accounts += why_in_journal(path, name, message_id)
            elif name == node:
                raise JournalError(f"the journal of {node!r} is in use: omit --node to query it over the mesh")
    if not accounts:
        if node is None:
            return None
        detail = "the message is not in this node's journal, or has been removed from it"
        accounts.append(zmesh.NodeAccount(node_id=node, state="unknown", detail=detail))
    return [_why_report(conclude(message_id, accounts))]


def _journals_to_search(keystore: Keystore, node: str | None) -> dict[str, Path]:
    """The journal of ``node``, or else all journals, by node. A running node searches them itself, with the mesh."""
    journals = keystore.journals()
    running = [each.node_id for each in keystore.running()]
    if node is None:
        return {} if running else journals
    if node in running:
        raise UsageError(f"the node {node!r} is running: omit --node to query it over the mesh")
    if node not in journals:
        raise UsageError(
            f"there is no node {node!r} with stored messages on this machine (known: {', '.join(journals) or '-'})"
        )
    return {node: journals[node]}


@network_command(
    "why",
    "explain what happened to a message, given its id",
    Argument("message_id", "the message id or durable id, from 'zmesh send' or from a receipt", "ID"),
    Argument("--node", "search only the stored messages of this stopped node", "NAME"),
    on_disk=why_on_disk,
)
async def why(context: CommandContext, message_id: str, node: None = None) -> Reports:
    """Ask the running nodes about a message. ``node`` is always None, because ``why_on_disk`` handles --node."""
    await context.wait_for_sync()
    found = await context.network.why(message_id)
    # A client has joined only to ask, so its own account of the message is left out.
    if context.is_client:
        accounts = tuple(each for each in found.accounts if each.node_id != context.network.node_id)
        found = msgspec.structs.replace(found, accounts=accounts or found.accounts)
    yield _why_report(found)


def _why_report(found: Explanation) -> Report:
    """Report what has happened to a message. The command fails if no node knows the message."""
    is_unknown = found.state == "unknown"
    lines = [_unknown_message_line(found)] if is_unknown else _explanation_lines(found)
    fields = {
        "message_id": found.message_id,
        "state": found.state,
        "cause": found.cause or None,
        "advice": found.advice or None,
        "trace_id": found.trace_id or None,
        "accounts": msgspec.to_builtins(found.accounts),
    }
    return Report("why", lines, fields, is_failure=is_unknown)


def _explanation_lines(found: Explanation) -> list[str]:
    """Return the message's state, a line for each node's account, and advice."""
    lines = [f"{found.state}: {found.cause.replace('_', ' ')}" if found.cause else found.state]
    for account in found.accounts:
        if account.detail:
            when = f", {clock_time(account.when_ms)}" if account.when_ms else ""
            lines.append(f"  node {account.node_id}{when}: {payload_text(account.detail.encode())}")
    if found.trace_id:
        lines.append(f"trace {found.trace_id}")
    if found.advice:
        lines.append(f"what to do: {found.advice}")
    return lines


def _unknown_message_line(found: Explanation) -> str:
    """Say why the nodes have no record of a message. Nodes with the same reason are named together."""
    nodes_by_reason: dict[str, list[str]] = {}
    for account in found.accounts:
        if account.detail:
            nodes_by_reason.setdefault(account.detail, []).append(account.node_id)
    reasons = [f"{some_of(names)}: {reason}" for reason, names in nodes_by_reason.items()]
    return f"no node has a record of the message {found.message_id!r}: {'; '.join(reasons)}"
