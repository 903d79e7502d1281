"""The workloads of ``cliffs.py`` and ``compare.py --suite cpu``, and the two nodes that run them."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import zmesh
from harness.compare_rivals import GROUP_NAMES, PAYLOAD, READING, Reading
from harness.launcher import START_S, TLS, Channel, Job
from harness.mesh import announce, config_of, side_with, timed
from zmesh import AgentMessage, Capability, Choice, MessagePriority

TIMEOUT_S = 60.0
KEYS = [f"user-{number}" for number in range(100)]
POLICY = b"""
[sides]
nodes = ["listening", "side-0"]
may.send-to = ["sides"]
may.offer = ["one", "four", "eight"]
may.ask = ["one", "four", "eight"]
may.publish-to = ["news"]
may.subscribe-to = ["news", "jobs"]
"""

# These are the receiver's agent ids. ``EIGHT`` and ``WORKERS`` each start a range of eight ids. The agents in the first
# range share a capability, and those in the second form a queue group.
METER, PLAIN, COROUTINE, AWAITING, READER, BURST, TRICKLE, ONE_ITEM, LISTENER, WORKER, VIEWER = range(1, 12)
EIGHT, WORKERS = 100, 200
SENDER, NEIGHBOUR, MIDDLE = range(1000, 1003)  # the sender's agent ids

# These are the node configurations that ``Job.pattern`` can select. Each runs in its own sender and receiver processes,
# because a running node cannot be reconfigured.
DEFAULT, CROWDED, KEYED = "default", "crowded", "keyed"
UNDER_POLICY, OWN_LOOP, OVER_TLS, OVER_CURVE = "policy", "asyncio", "tls", "curve"
TRACED = RELAY, UNSAMPLED, SAMPLED = "relay", "unsampled", "sampled"
SETUPS = {
    UNDER_POLICY: "under a policy",
    OWN_LOOP: "on asyncio's own loop",
    OVER_TLS: "over TLS",
    RELAY: "after one traced message",
    UNSAMPLED: "an SDK that samples nothing",
    SAMPLED: "an SDK that records all",
}


# -- the receiver ------------------------------------------------------------------------------------------------------


class Counting:
    """The receiver's message handlers. They all increment ``handled``."""

    def __init__(self) -> None:
        self.handled = 0

    def plain(self, _message: AgentMessage) -> None:
        self.handled += 1

    async def coroutine(self, message: AgentMessage) -> bytes:
        """Reply without suspending."""
        self.handled += 1
        return message.payload

    async def awaiting(self, message: AgentMessage) -> bytes:
        """Reply in the next iteration of the event loop."""
        await asyncio.sleep(0)
        self.handled += 1
        return message.payload

    async def read(self, agent: zmesh.Agent) -> None:
        """Read the messages of an agent that has no handler, and reply to requests."""
        async for message in agent:
            self.handled += 1
            if message.message_type is zmesh.MessageType.QUERY:
                await agent.reply(message, message.payload)

    async def one_item(self, message: AgentMessage) -> AsyncIterator[bytes]:
        self.handled += 1
        yield message.payload

    async def burst(self, message: AgentMessage) -> AsyncIterator[bytes]:
        """Stream the requested number of items without suspending."""
        for _ in range(int(message.payload)):
            self.handled += 1
            yield b"token "

    async def trickle(self, message: AgentMessage) -> AsyncIterator[bytes]:
        """Stream the requested number of items, one per iteration of the event loop."""
        for _ in range(int(message.payload)):
            await asyncio.sleep(0)
            self.handled += 1
            yield b"token "

    async def meter(self, message: AgentMessage) -> bytes:
        """Wait until ``handled`` reaches the number in the payload, and reply with this process's CPU time."""
        # This polls, because signalling an event would add to the cost of every handler.
        while self.handled < int(message.payload):  # noqa: ASYNC110
            await asyncio.sleep(0.002)
        return b"%d" % time.process_time_ns()


def _config(job: Job) -> zmesh.NetworkConfig:
    """Return a node's settings, after installing the OpenTelemetry SDK if the setup needs it."""
    if job.pattern in (UNSAMPLED, SAMPLED):
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider, sampling

        sampler = sampling.ALWAYS_ON if job.pattern == SAMPLED else sampling.DEFAULT_OFF
        trace.set_tracer_provider(TracerProvider(sampler))
    return config_of(job, "side-0" if job.address else "listening")


async def _serve_subscribers(network: zmesh.AgentNetwork, counting: Counting) -> None:
    @zmesh.subscriber("typed.awaits")
    async def awaiting(reading: Reading) -> None:
        await asyncio.sleep(0)
        counting.handled += 1

    @zmesh.subscriber("typed.def")
    def plain(reading: Reading) -> None:
        counting.handled += 1

    await network.serve(awaiting)
    await network.serve(plain)


async def serve_agents(network: zmesh.AgentNetwork, counting: Counting, setup: str) -> None:
    """Register one agent for each kind of handler and subscription."""
    register = network.register_agent

    class Keyed:
        def __init__(self, _key: str, _state: object) -> None:
            self.handle = counting.coroutine

    await register(PLAIN, handler=counting.plain)
    await register(VIEWER, handler=counting.plain, payload_views=True)
    await register(COROUTINE, ["one"], counting.coroutine)
    await register(AWAITING, handler=counting.awaiting)
    await register(BURST, handler=counting.burst)
    await register(TRICKLE, handler=counting.trickle)
    await register(ONE_ITEM, handler=counting.one_item)
    listener = await register(LISTENER, handler=counting.plain)
    await listener.join_group("news")
    await (await register(WORKER, handler=counting.plain)).join_group("jobs", queue="workers")
    for number in range(8):
        await register(EIGHT + number, ["eight", "four"] if number < 4 else ["eight"], counting.coroutine)
    if setup == CROWDED:
        for _ in range(1000):
            await register(handler=counting.plain)
    elif setup == DEFAULT:
        await listener.join_group("rooms.*.temp")
        for number in range(8):
            await (await register(WORKERS + number, handler=counting.plain)).join_group("chores", queue="workers")
    elif setup == OVER_CURVE:
        await listener.join_group("rooms.*.temp")
        await _serve_subscribers(network, counting)
    elif setup == KEYED:
        await network.coordinator.keyed("keyed", Keyed)


@side_with(_config)
async def receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    counting = Counting()
    await serve_agents(network, counting, job.pattern)
    reading = asyncio.create_task(counting.read(await network.register_agent(READER)))
    await network.register_agent(METER, handler=counting.meter)
    announce(network, channel)
    await channel.until_ended()
    reading.cancel()


# -- the sender's work -------------------------------------------------------------------------------------------------

# These functions are repetitive on purpose. Passing options as ``**options`` takes as much CPU time as a send, which
# would distort the results of the cheaper workloads.


@dataclass
class Sender:
    """The objects that a workload uses to send messages."""

    network: zmesh.AgentNetwork
    agent: zmesh.Agent
    keyed: Any = None


# A work function sends the given number of messages, one after the other.
Work = Callable[[Sender, int], Awaitable[None]]


async def _send(sender: Sender, count: int, to: int | Capability = PLAIN, payload: bytes = PAYLOAD) -> None:
    agent = sender.agent
    for _ in range(count):
        await agent.send(to, payload)


async def _send_on_terms(
    sender: Sender,
    count: int,
    to: int | Capability = PLAIN,
    ttl_ms: int = 0,
    priority: MessagePriority = MessagePriority.NORMAL,
) -> None:
    agent = sender.agent
    for _ in range(count):
        await agent.send(to, PAYLOAD, ttl_ms=ttl_ms, priority=priority)


async def _send_with_changing_ttl(sender: Sender, count: int) -> None:
    agent = sender.agent
    for number in range(count):
        await agent.send(PLAIN, PAYLOAD, ttl_ms=60_000 + number % 5000)


async def _send_until_deadline(sender: Sender, count: int) -> None:
    agent, deadline = sender.agent, time.monotonic() + TIMEOUT_S
    for _ in range(count):
        await agent.send(PLAIN, PAYLOAD, ttl_ms=int((deadline - time.monotonic()) * 1000))


async def _send_by_new_capability(sender: Sender, count: int, name: str) -> None:
    agent = sender.agent
    for _ in range(count):
        await agent.send(Capability(name), PAYLOAD)


async def _send_in_turn(sender: Sender, count: int) -> None:
    agent = sender.agent
    for number in range(count):
        await agent.send(EIGHT + number % 8, PAYLOAD)


async def _send_sealed(sender: Sender, count: int) -> None:
    for _ in range(count):
        await sender.agent.send(PLAIN, PAYLOAD, sealed=True)


async def _send_own_message(sender: Sender, count: int) -> None:
    network = sender.network
    for _ in range(count):
        await network.send_message(AgentMessage(SENDER, PLAIN, PAYLOAD))


async def _send_and_yield(sender: Sender, count: int) -> None:
    agent = sender.agent
    for _ in range(count):
        await agent.send(PLAIN, PAYLOAD)
        await asyncio.sleep(0)


async def _send_and_confirm(sender: Sender, count: int, durable: bool = False) -> None:
    agent = sender.agent
    for _ in range(count):
        await (await agent.send(PLAIN, PAYLOAD, durable=durable)).delivered()


async def _send_within_node(sender: Sender, count: int, ttl_ms: int = 0) -> None:
    await _send_on_terms(sender, count - 1, NEIGHBOUR, ttl_ms)
    await sender.agent.request(NEIGHBOUR)


async def _publish(sender: Sender, count: int, groups: list[str]) -> None:
    agent = sender.agent
    for group in itertools.islice(itertools.cycle(groups), count):
        await agent.publish(group, PAYLOAD)


async def _publish_rounds(sender: Sender, count: int) -> None:
    for done in range(0, count, len(GROUP_NAMES)):
        await _publish(sender, min(count - done, len(GROUP_NAMES)), GROUP_NAMES)
        await asyncio.sleep(0)


async def _publish_typed(sender: Sender, count: int, name: str) -> None:
    topic = sender.network.topic(name, Reading)
    for _ in range(count):
        await topic.publish(READING)


async def _read_stream(sender: Sender, count: int, to: int) -> None:
    async for _ in sender.agent.stream(to, b"%d" % count):
        pass


async def _read_short_streams(sender: Sender, count: int) -> None:
    for _ in range(count):
        async for _item in sender.agent.stream(ONE_ITEM, PAYLOAD):
            pass


async def _request_in_time(sender: Sender, count: int, to: int = COROUTINE) -> None:
    agent = sender.agent
    for _ in range(count):
        await agent.request(to, PAYLOAD, timeout_s=TIMEOUT_S)


async def _request(sender: Sender, count: int, to: int | Capability = COROUTINE) -> None:
    agent = sender.agent
    for _ in range(count):
        await agent.request(to, PAYLOAD)


async def _request_with(sender: Sender, count: int, to: int | Capability = COROUTINE, **options: Any) -> None:
    agent = sender.agent
    for _ in range(count):
        await agent.request(to, PAYLOAD, **options)


async def _request_in_session(sender: Sender, count: int, choice: Choice) -> None:
    session = id(asyncio.current_task())
    for _ in range(count):
        await sender.agent.request(Capability("eight", choice, f"user-{session}"), PAYLOAD)


async def _request_by_key(sender: Sender, count: int) -> None:
    first = id(asyncio.current_task()) // 16  # each task starts at a different key
    for number in range(first, first + count):
        await sender.keyed.request(KEYS[number % len(KEYS)], PAYLOAD)


# -- the rows ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Use:
    """A workload and the conditions under which it runs. Each ``Use`` produces one row in a table of results."""

    name: str
    work: Work
    setup: str = DEFAULT
    tasks: int = 1  # concurrent tasks that share the work
    # If true, the workload runs inside a request handler, so its requests inherit the handler's deadline. That deadline
    # comes before their own timeout.
    is_in_handler: bool = False
    is_local: bool = False  # The messages stay within the sender's node.
    # This is the number of messages in the first burst. Later bursts are sized from the measured cost per message.
    first_count: int = 100


def _in_setups(work: Work) -> list[Use]:
    return [Use(name, work, setup) for setup, name in SETUPS.items()]


def _sends() -> list[Use]:
    with_ttl, urgently = partial(_send_on_terms, ttl_ms=60_000), partial(_send_on_terms, priority=MessagePriority.HIGH)
    durably = partial(_send_and_confirm, durable=True)
    news, jobs, items = partial(_publish, groups=["news"]), partial(_publish, groups=["jobs"]), _read_stream
    return [
        Use("by id", _send),
        Use("with ttl_ms", with_ttl),
        Use("with a priority", urgently),
        Use("with both ttl_ms and a priority", partial(urgently, ttl_ms=60_000)),
        Use("with the ttl_ms left to a deadline", _send_until_deadline),
        Use("with another ttl_ms each time", _send_with_changing_ttl),
        Use("by send_message", _send_own_message),
        Use("capability of 1", partial(_send_by_new_capability, name="one")),
        Use("capability of 8", partial(_send_by_new_capability, name="eight")),
        Use("capability of 8, with ttl_ms", partial(with_ttl, to=Capability("eight"))),
        Use("capability of 8, with a priority", partial(urgently, to=Capability("eight"))),
        Use("to 8 agents in turn", _send_in_turn),
        Use("inside a handler", _send, is_in_handler=True),
        Use("within one node", _send_within_node, is_local=True),
        Use("within one node, with ttl_ms", partial(_send_within_node, ttl_ms=60_000), is_local=True),
        Use("to an async handler", partial(_send, to=COROUTINE)),
        Use("to a handler that awaits", partial(_send, to=AWAITING)),
        Use("to async for", partial(_send, to=READER)),
        Use("sealed", _send_sealed),
        Use("one in each turn of the loop", _send_and_yield),
        Use("each awaits its receipt", _send_and_confirm),
        Use("stream items, in a burst", partial(items, to=BURST)),
        Use("stream items, one in each turn", partial(items, to=TRICKLE)),
        Use("stream items of 100 streams", partial(items, to=TRICKLE), tasks=100),
        Use("to a group name", news),
        Use("to 1,000 group names in turn", partial(_publish, groups=GROUP_NAMES), first_count=2 * len(GROUP_NAMES)),
        Use("to 1,000 group names, once in each turn of the loop", _publish_rounds, first_count=2 * len(GROUP_NAMES)),
        Use("to a queue", jobs),
        Use("to 8 members of a queue", partial(_publish, groups=["chores"])),
        Use("to a queue beside 1,000 idle agents", jobs, CROWDED),
        Use("durable, one at a time", durably),
        Use("durable, 16 at a time", durably, tasks=16),
        Use("durable, 1,000 at a time", durably, tasks=1000),
        *_in_setups(_send),
        *(Use(f"to a group, {SETUPS[each]}", news, setup=each) for each in (UNDER_POLICY, RELAY, UNSAMPLED)),
        *(Use(f"stream items, {SETUPS[each]}", partial(items, to=BURST), setup=each) for each in (RELAY, UNSAMPLED)),
    ]


def _requests(tasks: int) -> list[Use]:
    eight = partial(_request, to=Capability("eight"))
    by_choice = [
        Use(f"8 agents, {choice}", partial(_request_in_session, choice=choice))
        if choice in (Choice.RENDEZVOUS, Choice.STICKY)
        else Use(f"8 agents, {choice}", partial(_request, to=Capability("eight", choice)))
        for choice in Choice
        if choice is not Choice.ROUND_ROBIN
    ]
    uses = [
        Use("by id, with timeout_s", _request_in_time),
        Use("without timeout_s", _request),
        Use("with a priority", partial(_request_with, priority=MessagePriority.HIGH)),
        Use("capability of 1", partial(_request, to=Capability("one"))),
        Use("capability of 8", eight),
        Use("4 agents, least-outstanding", partial(_request, to=Capability("four", Choice.LEAST_OUTSTANDING))),
        *by_choice,
        Use("8 agents, idempotent", partial(_request_with, to=Capability("eight"), idempotent=True)),
        Use("8 agents, with a policy", eight, setup=UNDER_POLICY),
        Use("with idle_timeout_s", partial(_request_with, idle_timeout_s=TIMEOUT_S)),
        Use("with on_progress", partial(_request_with, on_progress=print)),
        Use("a stream of one item", _read_short_streams),
        Use("inside a handler", _request, is_in_handler=True),
        Use("to a handler that awaits", partial(_request_in_time, to=AWAITING)),
        Use("to async for and reply", partial(_request_in_time, to=READER)),
        Use("to keyed agents", _request_by_key, setup=KEYED),
        *_in_setups(_request_in_time),
    ]
    return [replace(use, tasks=tasks) for use in uses]


def _large(size: int) -> list[Use]:
    work = partial(_send, payload=os.urandom(size))
    return [Use("by id", work), Use("payload_views", partial(work, to=VIEWER)), Use("over TLS", work, setup=OVER_TLS)]


TABLES = {
    case: {use.name: use for use in uses}
    for case, uses in {
        "sends/64": _sends(),
        "requests/1": _requests(1),
        "requests/100": _requests(100),
        "sends/65536": _large(1 << 16),
        "sends/1048576": _large(1 << 20),
    }.items()
}
# These are the cases of ``compare.py --suite cpu``. ``compare_rivals.send_bursts`` has their counterparts.
COMPARED = {
    use.name: use
    for use in (
        Use("typed-awaits", partial(_publish_typed, name="typed.awaits")),
        Use("typed-def", partial(_publish_typed, name="typed.def")),
        Use("bytes-awaits", partial(_send, to=AWAITING)),
        Use("queue-group", partial(_publish, groups=["jobs"])),
        Use("send-message", _send_own_message),
        Use("1000-topics", _publish_rounds, first_count=2 * len(GROUP_NAMES)),
    )
}


# -- the sender --------------------------------------------------------------------------------------------------------


@side_with(_config)
async def send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run the sender process. For each command from the script, send a burst and report its CPU cost."""
    sender = Sender(network, await network.register_agent(SENDER))
    await _prepare(sender, job.pattern)
    sent = 0

    async def used_ns() -> tuple[int, int]:
        answer = await sender.agent.request(METER, b"%d" % sent, timeout_s=TIMEOUT_S)
        return time.process_time_ns(), int(answer.payload)

    async def burst(case: str, name: str, count: int) -> None:
        nonlocal sent
        use = TABLES.get(case, COMPARED)[name]
        each = max(1, count // use.tasks)
        before = await used_ns()
        await asyncio.gather(*(use.work(sender, each) for _ in range(use.tasks)))
        sent += 0 if use.is_local else each * use.tasks
        own, other = (
            (end - begin) / 1000 / each / use.tasks for begin, end in zip(before, await used_ns(), strict=True)
        )
        channel.tell(cpu_us_sender=own, cpu_us_receiver=other)

    async def burst_in_handler(message: AgentMessage) -> None:
        await burst(*json.loads(message.payload))

    await network.register_agent(NEIGHBOUR, handler=Counting().plain)
    await network.register_agent(MIDDLE, handler=burst_in_handler)
    channel.tell(ready=1)
    while order := await channel.next_command():
        case, name, count = json.loads(order)
        if TABLES.get(case, COMPARED)[name].is_in_handler:
            await sender.agent.request(MIDDLE, order.encode(), timeout_s=TIMEOUT_S / 3)
        else:
            await burst(case, name, count)


async def _prepare(sender: Sender, setup: str) -> None:
    network = sender.network
    await network.registry.wait_for_agent(METER, timeout_s=START_S)
    await sender.agent.request(METER, b"0")
    if setup == KEYED:
        sender.keyed = await network.coordinator.keyed("keyed")
    elif setup == UNDER_POLICY:
        await network.apply_policy(POLICY, timeout_s=START_S)
    elif setup == RELAY:
        # Send one traced request, as the gateway does when an HTTP request has a ``traceparent`` header.
        with network.continue_trace({"traceparent": f"00-{1:032x}-{1:016x}-01"}):
            await sender.agent.request(METER, b"0")
    elif setup == OVER_TLS:
        async with timed(network, TLS):
            await sender.agent.request(METER, b"0")
