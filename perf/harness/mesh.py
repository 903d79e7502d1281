"""The child processes that run zmesh nodes in the messaging benchmarks. They use the public API and its defaults.

The processes share a home directory, so they belong to the same mesh without an invitation.

A node can fall back to another transport, which would falsify the results. So each measurement runs inside ``timed``,
which fails the run unless the traffic used ``job.transport``.
"""

from __future__ import annotations

import asyncio
import functools
import os
import socket
import struct
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import zmesh
from harness import launcher
from harness.launcher import BATCH_REQUESTS, CURVE, STALL_S, START_S, TLS, UNIX, Channel, Job, Role, Values
from harness.usage import Stopwatch

# These are agent ids. One benchmark process listens for connections, and its agent has the id ``LISTENING``. The other
# processes connect to it, and their agents are numbered from ``CONNECTING``.
LISTENING = 1
CONNECTING = 2
DEADLINE_S = 10.0
# A node imports these modules when it starts. Benchmarks import them before forking, so that children start faster.
NODE_MODULES = (
    "uvloop",
    "cryptography.x509",
    "cryptography.hazmat.primitives.serialization",
    "zmesh.node.real_environment",
    "zmesh.state.host",
    "zmesh.state.strong.service",
    "zmesh.coordinator.coordination",
)

Side = Callable[[zmesh.AgentNetwork, Channel, Job], Coroutine[Any, Any, None]]


def local_config(job: Job, node_id: str, **settings: Any) -> zmesh.NetworkConfig:
    """Return the settings for a node on this machine. ``settings`` override them."""
    bootstrap = (job.address,) if job.address else ()
    settings = {"mesh": "perf", "home": Path(job.home), "listen": job.listen, "bootstrap": bootstrap, **settings}
    return zmesh.NetworkConfig(node_id=node_id, mdns=False, **settings)


def config_of(job: Job, node_id: str, **settings: Any) -> zmesh.NetworkConfig:
    """Return the settings for a node that uses ``job.transport``."""
    return local_config(job, node_id, unix_sockets=job.transport == UNIX, tls=job.transport != CURVE, **settings)


def side_with(configure: Callable[[Job], zmesh.NetworkConfig]) -> Callable[[Side], Role]:
    """Return a decorator that makes a role of a coroutine function, to which the role passes a new node.

    The node stays until the script ends the process. Leaving earlier could leave received messages unacknowledged.
    """

    def decorate(main: Side) -> Role:
        @functools.wraps(main)
        async def joined(channel: Channel, job: Job) -> None:
            async with zmesh.AgentNetwork(configure(job)) as network:
                await main(network, channel, job)
                await channel.until_ended()

        return joined

    return decorate


side = side_with(lambda job: config_of(job, f"side-{job.number}" if job.address else "listening"))


# -- checking the transport --------------------------------------------------------------------------------------------

# To check which transport a run used, ``timed`` reads the kernel's byte counters of the open TCP connections. If the
# node counted more bytes than the kernel, the rest went over Unix sockets, or over connections that are now closed.

# A node listens on consecutive ports. These are the offsets of its data port and its publish port from the first one.
DATA_PORT, PUBLISH_PORT = 2, 3
TCP_BYTES = struct.Struct("128xQ64xQ")  # tcpi_bytes_received and tcpi_bytes_sent of Linux's ``struct tcp_info``
# A run may send this fraction of its traffic, plus this many bytes, over the wrong transport. The allowance covers
# subscriptions and pings.
STRAY_SHARE, STRAY_BYTES = 0.01, 4096
POLL_S = 0.01
DESCRIPTORS = Path("/proc/self/fd")


class WrongTransport(Exception):
    """Raised if a benchmark's traffic did not use the requested transport."""


class TcpConnection(NamedTuple):
    """A TCP connection of the data plane."""

    transport: str
    is_subscription: bool
    carried_bytes: int  # in both directions


@asynccontextmanager
async def timed(network: zmesh.AgentNetwork, transport: str, timeout_s: float = START_S) -> AsyncIterator[Stopwatch]:
    """Wait until the node uses ``transport``, and then yield a stopwatch.

    Enter this only after a warm-up message has been acknowledged, because nodes connect only on demand. Raises
    ``WrongTransport`` if the traffic inside the ``with`` block uses another transport. Without /proc, the traffic
    is not checked.
    """
    if launcher.IS_WINDOWS or not os.access(DESCRIPTORS, os.R_OK):
        if transport == TLS:
            await _wait_for_tls(network, timeout_s)
        yield Stopwatch()
        return
    await _wait_for_transport(network, transport, timeout_s)
    before, connections = network.statistics(), _tcp_connections(network)
    yield Stopwatch()
    after = network.statistics()
    if after.frames_resent > before.frames_resent:
        raise WrongTransport(f"a connection broke during a run over {transport}")
    carried = Counter[str]()
    for ports, each in _tcp_connections(network).items():
        earlier_bytes = connections[ports].carried_bytes if ports in connections else 0
        carried[each.transport] += each.carried_bytes - earlier_bytes
    counted = after.bytes_sent + after.bytes_received - before.bytes_sent - before.bytes_received
    remainder = UNIX if transport == UNIX else "Unix sockets, or connections that have ended"
    carried[remainder] = max(0, counted - carried.total())
    if carried.total() - carried[transport] > STRAY_BYTES + STRAY_SHARE * carried.total():
        shares = ", ".join(f"{size / carried.total():.0%} over {name}" for name, size in (+carried).most_common())
        raise WrongTransport(f"the bytes of a run over {transport} went {shares}")


async def _wait_for_tls(network: zmesh.AgentNetwork, timeout_s: float) -> None:
    """Wait until the registry reports a TLS connection."""
    deadline = time.monotonic() + timeout_s
    while not any(node.connection == TLS for node in network.registry.nodes()):
        if time.monotonic() > deadline:
            raise WrongTransport(f"after {timeout_s:g} s the node has no TLS connection")
        await asyncio.sleep(POLL_S)


async def _wait_for_transport(network: zmesh.AgentNetwork, transport: str, timeout_s: float) -> None:
    """Wait until the nodes have switched to ``transport``.

    Nodes start on ZeroMQ with CURVE, and close those connections once TLS or a Unix socket is ready. Subscriptions
    never switch to TLS.
    """
    deadline = time.monotonic() + timeout_s
    while transport != CURVE and any(
        each.transport == CURVE and not (each.is_subscription and transport == TLS)
        for each in _tcp_connections(network).values()
    ):
        if time.monotonic() > deadline:
            raise WrongTransport(f"after {timeout_s:g} s the nodes still talk over ZeroMQ, and not over {transport}")
        await asyncio.sleep(POLL_S)


def _tcp_connections(network: zmesh.AgentNetwork) -> dict[tuple[int, int], TcpConnection]:
    """Return this process's data connections, keyed by their local and remote port."""
    # Import here rather than at the top. ``cliffs.py --against`` loads this file with other versions of zmesh, which
    # may lack this module.
    from zmesh.base.process.forks import direct_descriptors

    first_ports = [node.port for node in network.registry.nodes()]
    found = {}
    for descriptor, ports, carried_bytes in _tcp_sockets():
        offsets = {port - first for port in ports for first in first_ports}
        if descriptor in direct_descriptors:
            found[ports] = TcpConnection(TLS, False, carried_bytes)
        elif offsets & {DATA_PORT, PUBLISH_PORT}:
            found[ports] = TcpConnection(CURVE, PUBLISH_PORT in offsets, carried_bytes)
    return found


def _tcp_sockets() -> Iterator[tuple[int, tuple[int, int], int]]:
    for path in DESCRIPTORS.iterdir():
        # Skip sockets that have closed, are not TCP, or are not connected.
        with suppress(OSError):
            if os.readlink(path).startswith("socket:"):
                with socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as copy:
                    counts = TCP_BYTES.unpack(copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES.size))
                    yield int(path.name), (copy.getsockname()[1], copy.getpeername()[1]), sum(counts)


# -- the sides ---------------------------------------------------------------------------------------------------------


class Tally:
    """A handler that counts the measured messages, and records when the first and the last arrived.

    Warm-up messages are shorter than ``job.size``, and are counted separately. If the sender reaches its time limit, it
    ends the run early with an empty message.
    """

    def __init__(self, channel: Channel, job: Job) -> None:
        self._channel = channel
        self._job = job
        self._size = job.size
        self._warmed = 0
        self._received = 0
        self._mark = 1
        self._last_ns = 0
        self._watch = Stopwatch()
        self._done = asyncio.Event()

    def handle(self, message: zmesh.AgentMessage) -> None:
        if len(message.payload) == self._size:
            self._received += 1
            if self._received == self._mark:
                self._take_time()
        elif self._received and not message.payload:
            self._take_time()
        else:
            self._warmed += 1
            if self._warmed == self._job.warmup:
                self._channel.tell(warm=1)

    async def report(self) -> None:
        """Wait until the run ends or stalls, and report the message count and times to the parent process."""
        await launcher.done_or_stalled(self._done, lambda: self._received + self._warmed)
        last_ns = self._last_ns or time.monotonic_ns()
        self._channel.tell(received=self._received, last_ns=last_ns, **self._watch.values())

    def _take_time(self) -> None:
        if self._received == 1:
            self._watch = Stopwatch()
            self._mark = self._job.count
        else:
            self._last_ns = time.monotonic_ns()
            self._done.set()


def announce(network: zmesh.AgentNetwork, channel: Channel) -> None:
    """Send this node's address to the parent process."""
    channel.tell(address=network.info().addresses[0])


async def ready_agent(network: zmesh.AgentNetwork, peer: int = LISTENING, own: int = CONNECTING) -> zmesh.Agent:
    """Register the agent ``own``, and return it once this node knows the agent ``peer``."""
    agent = await network.register_agent(own)
    await network.registry.wait_for_agent(peer, timeout_s=START_S)
    return agent


def policy_of(rules: int) -> bytes:
    """Return a policy with ``rules`` rules, the last of which lets both processes send to each other."""
    others = "".join(f'[team-{n}]\nroles = ["team-{n}"]\nmay.publish-to = ["team.{n}.>"]\n' for n in range(1, rules))
    return f'{others}[sides]\nnodes = ["listening", "side-0"]\nmay.send-to = ["sides"]\n'.encode()


@side
async def receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Count one-way messages or broadcasts."""
    tally = Tally(channel, job)
    await network.register_agent(CONNECTING + job.number if job.subscribers else LISTENING, handler=tally.handle)
    if not job.subscribers:
        announce(network, channel)
    await tally.report()


@side
async def send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send one-way messages, and wait until the last is acknowledged."""
    agent = await ready_agent(network)
    if job.rules:
        await network.apply_policy(policy_of(job.rules), timeout_s=START_S)
    await send_all(network, agent, LISTENING, channel, job)


async def send_all(
    network: zmesh.AgentNetwork, agent: zmesh.Agent, to: int | zmesh.Capability, channel: Channel, job: Job
) -> None:
    """Warm up, wait for the parent process's start signal, and then send the measured messages."""
    receipts = [await agent.send(to, bytes(job.size - 1)) for _ in range(max(1, job.warmup))]
    await receipts[-1].delivered(timeout_s=STALL_S)
    await channel.wait_async()
    async with timed(network, job.transport) as watch:
        payload = bytes(job.size)
        sent, last = 0, None
        for batch in job.batches(job.count):
            for _ in range(batch):
                last = await agent.send(to, payload)
            sent += batch
        if last is None or sent < job.count:
            last = await agent.send(to, b"")
        await last.delivered(timeout_s=STALL_S)
        await channel.wait_async()
    channel.tell(sent=sent, **watch.values())


@side
async def publish(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Broadcast warm-up messages until the parent process says to start. Then broadcast the measured messages."""
    agent = await network.register_agent(LISTENING)
    announce(network, channel)
    go = asyncio.ensure_future(channel.wait_async())
    while not go.done():
        await agent.broadcast(bytes(job.size - 1))
        await asyncio.wait([go], timeout=0.01)
    payload = bytes(job.size)
    async with timed(network, job.transport) as watch:
        sent = 0
        for batch in job.batches(job.count):
            for _ in range(batch):
                await agent.broadcast(payload)
            sent += batch
        if sent < job.count:
            await agent.broadcast(b"")
        await channel.wait_async()
    channel.tell(sent=sent, **watch.values())


@side
async def echo(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    await network.register_agent(LISTENING, handler=echo_payload)
    announce(network, channel)


async def echo_payload(message: zmesh.AgentMessage) -> bytes:
    return message.payload


@side
async def request(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Measure the latency of one request at a time, or the throughput of ``job.in_flight`` tasks."""
    agent = await ready_agent(network)
    run = _round_trips if job.in_flight == 1 else _request_all
    await warm_up_and_report(network, channel, job, functools.partial(run, agent, job))


async def warm_up_and_report(
    network: zmesh.AgentNetwork, channel: Channel, job: Job, run: Callable[[int], Awaitable[Values]]
) -> None:
    """``run(count)`` performs that many operations, and returns its results."""
    await run(job.warmup)
    async with timed(network, job.transport):
        report = await run(job.count)
    channel.tell(**report)


async def _round_trips(agent: zmesh.Agent, job: Job, count: int) -> Values:
    now, payload = time.monotonic_ns, bytes(job.size)
    samples_ns = []
    watch = Stopwatch()
    for batch in job.batches(count, BATCH_REQUESTS):
        for _ in range(batch):
            started = now()
            await agent.request(LISTENING, payload, timeout_s=DEADLINE_S)
            samples_ns.append(now() - started)
    return watch.latency(samples_ns)


async def _request_all(agent: zmesh.Agent, job: Job, count: int) -> Values:
    payload = bytes(job.size)
    sent = 0
    lost = 0

    async def request_some(share: int) -> None:
        nonlocal sent, lost
        for batch in job.batches(share, BATCH_REQUESTS):
            sent += batch
            for _ in range(batch):
                try:
                    await agent.request(LISTENING, payload, timeout_s=DEADLINE_S)
                except zmesh.RequestTimeout:
                    lost += 1

    watch = Stopwatch()
    await asyncio.gather(*map(request_some, job.shares(count)))
    return watch.rate(sent, sent - lost)
