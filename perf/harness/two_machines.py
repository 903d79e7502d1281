"""Measures between two machines of the user's own mesh: ``--serve`` runs on one, and ``--peer`` on the other.

Both sides read the usual ``ZMESH_*`` settings. The clocks need not agree: ``--rate`` estimates their offset, and
otherwise only the measuring side reads one. A run lasts for a fixed time instead of a fixed count, because the speed of
the network is unknown.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import zmesh
from harness import launcher
from harness.launcher import CURVE, RUN_S, START_S, TLS, UNIX, Channel, Job, Process, SideFailed
from harness.mesh import echo_payload
from harness.paced import Traffic
from harness.paced_ours import PACED, RemotePacedPair, open_sender, server_handler
from harness.runner import OURS, Contender, Measured, loop_names
from harness.summary import Summary, Table, Workload
from harness.usage import latency_values, throughput_values

SINK = "perf.sink"
ECHO = "perf.echo"
# This is the topic of the fan-out benchmark. It is also the capability of the agent that starts subscriber processes.
FAN_OUT = "perf.fan-out"
DURATION_S = 2.0  # length of a run with --scale 1
DISCOVERY_S = 15.0
# Wait up to this long for the link to switch from ZeroMQ to TLS. Both nodes must first create their TLS certificates.
UPGRADE_S = 5.0
# The sender checks whether the run is over each time it has sent this many bytes.
BURST_BYTES = 16_384
POLL_S = 0.05
MAX_SUBSCRIBERS = 32  # Each subscriber is a process on the server's machine.
# This is the timeout of the streaming request that starts the subscriber processes. It must outlast the benchmark,
# because the server stops the subscribers when the request ends.
MAX_FAN_OUT_S = 86_400.0
MARKER_BYTES = 8  # size of the message that ends a fan-out run
CONNECTIONS = {"unix": UNIX, "tls": TLS}


class Target(NamedTuple):
    """The local agent that sends the benchmark's messages, and the ids of the remote agents that receive them."""

    network: zmesh.AgentNetwork
    agent: zmesh.Agent
    node_id: str
    sink: int
    echo: int
    subscribers: Sequence[int] = ()


class RemoteCase(NamedTuple):
    case: str
    size: int
    table: Table
    # The arguments are the target, the payload, and the duration in seconds.
    measure: Callable[[Target, bytes, float], Awaitable[Measured]]
    is_broadcast: bool = False  # Broadcasts never use TLS.


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("between two machines of a mesh")
    side = group.add_mutually_exclusive_group()
    side.add_argument("--serve", action="store_true", help="answer measurements from other machines, until Ctrl-C")
    side.add_argument("--peer", metavar="NAME", help="measure against the machine or node that runs --serve")


def is_requested(parser: argparse.ArgumentParser, options: argparse.Namespace) -> bool:
    """Return whether ``--serve`` or ``--peer`` was given. Exit if another option conflicts with it."""
    if not options.serve and options.peer is None:
        return False
    side = "--serve" if options.serve else "--peer"
    unused = ["fan_out", "rate", "case", "runs", "scale", "json", "details", "chart"] if options.serve else []
    for name in unused:
        if getattr(options, name, None) != parser.get_default(name):
            parser.error(f"--{name.replace('_', '-')} cannot be combined with {side}")
    if (getattr(options, "fan_out", None) or 0) > MAX_SUBSCRIBERS:
        parser.error(f"with --peer, --fan-out can be at most {MAX_SUBSCRIBERS}")
    if options.loop == "both":
        parser.error(f"--loop both cannot be combined with {side}: choose uvloop or asyncio")
    return True


def run(options: argparse.Namespace, cases: Sequence[RemoteCase], subscribers: int = 0, note: str = "") -> int:
    """Run the ``--serve`` or ``--peer`` side, and return the exit code. Raises ``SideFailed`` on a network error."""
    (loop,) = loop_names(options.loop)
    try:
        if options.serve:
            launcher.run_on_loop(loop, _serve(loop))
            return 0
        return _measure(options, cases, loop, subscribers, note)
    except zmesh.NetworkError as error:
        raise SideFailed(str(error)) from None


async def _serve(loop: str) -> None:
    received = Counter[int]()
    query = zmesh.MessageType.QUERY

    def count(message: zmesh.AgentMessage) -> bytes | None:
        if message.message_type is query:
            return b"%d" % received.pop(message.from_agent, 0)
        received[message.from_agent] += 1
        return None

    async def run_subscribers(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
        """Start subscriber processes, yield their agent ids, and stop them when the requester leaves."""
        job = Job("two_machines.subscribe", loop=loop, address=network.info().addresses[0])
        stack = ExitStack()
        try:
            processes = [stack.enter_context(Process(job)) for _ in range(min(int(message.payload), MAX_SUBSCRIBERS))]
            yield zmesh.pack([(await asyncio.to_thread(process.ask))["agent_id"] for process in processes])
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(stack.close)

    async with zmesh.AgentNetwork() as network:
        await network.register_agent(capabilities=[FAN_OUT], handler=run_subscribers, concurrency=1)
        await network.register_agent(capabilities=[PACED], handler=server_handler(network), concurrency=1)
        await network.register_agent(capabilities=[SINK], handler=count)
        await network.register_agent(capabilities=[ECHO], handler=echo_payload)
        info = network.info()
        print(f"Serving at {info.addresses[0]} until Ctrl-C. On another machine of this mesh, run:")
        for script in ("throughput", "latency"):
            print(f"  python perf/{script}.py --peer {info.node_id}", flush=True)
        await asyncio.Event().wait()


async def subscribe(channel: Channel, job: Job) -> None:
    """Run a subscriber that counts published messages.

    To read the count, the publisher publishes a unique marker, and then sends the same marker as a request. The reply
    is the number of messages received before the marker. An empty reply means that the marker is still in flight.
    """
    received = 0
    counts: dict[bytes, bytes] = {}

    def count(message: zmesh.AgentMessage) -> bytes | None:
        nonlocal received
        if len(message.payload) != MARKER_BYTES:
            received += 1
        elif message.group is None:
            return counts.get(message.payload, b"")
        else:
            counts[message.payload] = b"%d" % received
        return None

    # Ignore Ctrl-C. The ``--serve`` process receives it too, and stops this subscriber.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Use the same ``ZMESH_*`` settings as the ``--serve`` process, but with another node name and free ports.
    listen = zmesh.NetworkConfig().listen
    any_port = listen and f"{listen.rpartition(':')[0]}:0"
    config = zmesh.NetworkConfig(node_id=None, listen=any_port, bootstrap=(job.address,))
    async with zmesh.AgentNetwork(config) as network:
        agent = await network.register_agent(handler=count)
        await agent.join_group(FAN_OUT)
        channel.tell(agent_id=agent.agent_id)
        await channel.until_ended()


def _measure(options: argparse.Namespace, cases: Sequence[RemoteCase], loop: str, subscribers: int, note: str) -> int:
    summary = Summary((), options)
    cases = [each for each in cases if summary.wants(each.case)]
    if not cases:
        return summary.finish()
    network = zmesh.AgentNetwork(zmesh.NetworkConfig(client=True))
    with launcher.runner_for(loop) as runner:
        runner.run(network.join_network())
        try:
            target = runner.run(_connect(network, options.peer))
            peer = runner.run(_node_info(network, target))
            if subscribers:
                # Keep a reference to ``_stream``. The server stops the subscribers when this reply stream closes.
                target, _stream = runner.run(_start_subscribers(network, target, subscribers))

            def measure(case: RemoteCase) -> Measured:
                measured = runner.run(_run_once(case, target, DURATION_S * options.scale))
                now = runner.run(_node_info(network, target))
                if (now.connection, now.relay) != (peer.connection, peer.relay):
                    print(f"\nwarning: {case.case} did not stay on the reported transport", file=sys.stderr)
                return measured

            workloads = []
            for case in cases:
                transport = CONNECTIONS.get(peer.connection, CURVE)
                if case.is_broadcast and transport == TLS:
                    transport = CURVE
                contender = Contender(OURS, f"{transport},acked,{loop}", partial(measure, case), loop, transport)
                workloads.append(Workload(case.case, case.size, case.table, [contender]))
            path = f"through the relay {peer.relay}" if peer.relay else f"at {peer.address}"
            return summary.run(workloads, f"Measured from this machine to {peer.node_id} {path}. {note}")
        finally:
            runner.run(network.leave_network())


async def _connect(network: zmesh.AgentNetwork, name: str) -> Target:
    print(f"connecting to {name}", file=sys.stderr)
    target = await _find(network, name)
    deadline = time.monotonic() + (UPGRADE_S if network.config.tls else 0)
    while True:
        await target.agent.request(target.echo)
        peer = await _node_info(network, target)
        if peer.connection in CONNECTIONS or time.monotonic() >= deadline:
            return target
        await asyncio.sleep(POLL_S)


async def _find(network: zmesh.AgentNetwork, name: str) -> Target:
    agent = await network.register_agent()
    deadline = time.monotonic() + DISCOVERY_S
    while True:
        servers = network.registry.agents(ECHO, zmesh.NodeStatus.ACTIVE)
        for echo in sorted(servers, key=lambda each: each.node_id):
            sinks = network.registry.agents(SINK, node_id=echo.node_id)
            if sinks and name in (echo.node_id, echo.node_id.partition("/")[0], echo.address):
                return Target(network, agent, echo.node_id, sinks[0].agent_id, echo.agent_id)
        if time.monotonic() > deadline:
            break
        await asyncio.sleep(POLL_S)
    if servers:
        remedy = f"these nodes run one: {', '.join(sorted(each.node_id for each in servers))}"
    else:
        remedy = (
            "run `python perf/throughput.py --serve` there, and check that `zmesh members` lists it. Without "
            "multicast, set ZMESH_BOOTSTRAP to the address that it prints"
        )
    raise SideFailed(f"found no benchmark server on {name!r} within {DISCOVERY_S:g} s; {remedy}")


def _server_agent(target: Target, capability: str) -> int:
    agents = target.network.registry.agents(capability, node_id=target.node_id)
    if not agents:
        raise SideFailed(f"{target.node_id} does not offer {capability}: upgrade its zmesh, or allow it in the policy")
    return agents[0].agent_id


async def _start_subscribers(network: zmesh.AgentNetwork, target: Target, count: int) -> tuple[Target, zmesh.Stream]:
    stream = target.agent.stream(_server_agent(target, FAN_OUT), b"%d" % count, idle_timeout_s=MAX_FAN_OUT_S)
    agent_ids = zmesh.unpack(await anext(stream), list[int])
    for agent_id in agent_ids:
        await network.registry.wait_for_agent(agent_id, timeout_s=START_S)
    return target._replace(subscribers=agent_ids), stream


async def _node_info(network: zmesh.AgentNetwork, target: Target) -> zmesh.NodeInfo:
    return next(node for node in network.registry.nodes() if node.node_id == target.node_id)


async def _run_once(case: RemoteCase, target: Target, duration_s: float) -> Measured:
    payload = os.urandom(case.size)
    try:
        # A short warm-up lets the link's congestion window grow before the measurement.
        await case.measure(target, payload, duration_s / 10)
        return await case.measure(target, payload, duration_s)
    except zmesh.UnknownAgent, zmesh.PeerLost:
        raise SideFailed(
            f"{case.case} against {target.node_id} failed: its benchmark server has stopped or is unreachable; "
            "start it again with --serve"
        ) from None
    except zmesh.NetworkError as error:
        raise SideFailed(f"{case.case} against {target.node_id} failed: {error}") from None


async def one_way(target: Target, payload: bytes, duration_s: float) -> Measured:
    """Measure the throughput of one-way messages. Timing ends when the receiver reports how many it has handled."""
    started = time.monotonic()
    sent = await _send_until(target.agent.send, target.sink, payload, started + duration_s)
    answer = await target.agent.request(target.sink, timeout_s=RUN_S)
    return throughput_values(sent, int(answer.payload), len(payload), time.monotonic() - started)


async def fan_out(target: Target, payload: bytes, duration_s: float) -> Measured:
    """Measure the throughput of published messages. Timing ends when all subscribers have reported their counts."""
    before = await _deliveries(target)
    started = time.monotonic()
    sent = await _send_until(target.agent.publish, FAN_OUT, payload, started + duration_s)
    received = await _deliveries(target) - before
    return throughput_values(sent * len(target.subscribers), received, len(payload), time.monotonic() - started)


async def _send_until(send: Callable[..., Awaitable[object]], to: int | str, payload: bytes, end: float) -> int:
    burst = max(1, BURST_BYTES // len(payload))
    sent = 0
    while not sent or time.monotonic() < end:
        for _ in range(burst):
            await send(to, payload)
        sent += burst
    return sent


async def _deliveries(target: Target) -> int:
    """Wait until all subscribers have caught up, and return how many messages they have handled in total."""
    marker = os.urandom(MARKER_BYTES)
    deadline = time.monotonic() + RUN_S
    while time.monotonic() < deadline:
        await target.agent.publish(FAN_OUT, marker)
        replies = await asyncio.gather(*(target.agent.request(each, marker) for each in target.subscribers))
        if all(reply.payload for reply in replies):
            return sum(int(reply.payload) for reply in replies)
        await asyncio.sleep(POLL_S / 10)
    raise SideFailed(f"the subscribers on {target.node_id} did not catch up within {RUN_S:g} s: run `zmesh doctor`")


async def steady_rate(traffic: Traffic, rate: int, target: Target, _payload: bytes, duration_s: float) -> Measured:
    """Measure the one-way latency of evenly paced messages."""
    server = _server_agent(target, PACED)
    reply = await target.agent.request(server, timeout_s=START_S)
    send = await open_sender(target.network, traffic, json.loads(reply.payload))
    (measured,) = await RemotePacedPair(traffic, send, target.agent, server).measure([rate], duration_s)
    return measured


async def round_trips(target: Target, payload: bytes, duration_s: float) -> Measured:
    """Measure the latency of one request at a time."""
    return latency_values(await _request_until(target, payload, time.monotonic_ns() + duration_s * 1e9))


async def concurrent_requests(in_flight: int, target: Target, payload: bytes, duration_s: float) -> Measured:
    """Measure the throughput of ``in_flight`` tasks that each make one request at a time."""
    started_ns = time.monotonic_ns()
    end_ns = started_ns + duration_s * 1e9
    samples = await asyncio.gather(*(_request_until(target, payload, end_ns) for _ in range(in_flight)))
    return {"requests_per_second": sum(map(len, samples)) / (time.monotonic_ns() - started_ns) * 1e9}


async def _request_until(target: Target, payload: bytes, end_ns: float) -> list[int]:
    samples_ns: list[int] = []
    now_ns = time.monotonic_ns()
    while not samples_ns or now_ns < end_ns:
        started_ns = now_ns
        await target.agent.request(target.echo, payload)
        now_ns = time.monotonic_ns()
        samples_ns.append(now_ns - started_ns)
    return samples_ns
