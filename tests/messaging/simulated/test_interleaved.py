"""Messages that alternate between agents take a fast path, which must behave like the general one."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from random import Random

import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import link_of, node_of, statistics, until
from zmesh.messaging.links.large_payloads import BURST_FRAME_BYTES
from zmesh.messaging.mailboxes.start_schedule import STARTS_PER_TICK
from zmesh.messaging.outbox import Route
from zmesh.messaging.protocol.frames import SEALED, Kind, encode

AGENTS = range(100, 108)
USER: ContextVar[int | None] = ContextVar("user", default=None)


async def connected(mesh: SimulatedMesh, handler, **settings):
    """A sender on node a whose first messages to the agents of node b have been handled."""
    a, b = await mesh.pair(**settings)
    sender = await a.register_agent(1)
    receivers = {to: await b.register_agent(to, handler=handler, concurrency=1 if to % 2 else None) for to in AGENTS}
    await a.registry.wait_for_agent(AGENTS[-1])
    await asyncio.sleep(5)  # a change of the mesh would discard the cached access decisions
    for to in AGENTS:
        await sender.request(to)
    await (await sender.send(AGENTS[0])).delivered()
    return sender, receivers


async def send_any(rng: Random, network: zmesh.AgentNetwork, sender: zmesh.Agent, to: int) -> None:
    payload = rng.choices([b"plain", b"wait", b"raise", b"set", b"cancel"], [100, 2, 1, 1, 1])[0]
    match rng.randrange(100):
        case 0:
            await sender.send(to, payload, ttl_ms=60_000)
        case 1:
            await sender.send(to, payload, priority=zmesh.MessagePriority.HIGH)
        case 2:
            await network.send_message(zmesh.AgentMessage(1, to, payload, timestamp=5, message_id="own"))
        case 3:
            with network.continue_trace({"traceparent": f"00-{1:032x}-{1:016x}-01"}):
                await sender.send(to, payload)
        case 4 | 5:
            for _ in range(rng.randrange(2, 9)):
                await sender.send(to, b"in a row")
        case 6:
            await sender.send(to, payload, message_type=zmesh.MessageType.STATE_SYNC)
        case 7:
            link = link_of(network, "b")
            link.append(Route(link, Kind.MESSAGE, to, 1, SEALED, 1, 0), b"not sealed")
        case 8:
            await sender.send(AGENTS[0], b"urgent", priority=zmesh.MessagePriority.HIGH)
            await sender.send(AGENTS[1], b"urgent", priority=zmesh.MessagePriority.HIGH)
        case _:
            await sender.send(to, payload)


@simulated
async def observe(mesh: SimulatedMesh, seed: int, log: list[object]) -> None:
    async def handle(message: zmesh.AgentMessage) -> None:
        task = asyncio.current_task()
        fields = [getattr(message, name) for name in zmesh.AgentMessage.__struct_fields__]
        log.append((mesh.now, fields, message.trace_headers, USER.get(), task.cancelling()))
        match message.payload:
            case b"wait":
                await asyncio.sleep(0.01)
                log.append(("resumed", message.message_id))
            case b"raise":
                raise ValueError("as requested")
            case b"set":
                USER.set(message.to_agent)
            case b"cancel":
                task.cancel()
            case b"close":
                await receivers[message.to_agent].close()

    sender, receivers = await connected(mesh, handle)
    a, b = mesh.nodes
    second = await a.register_agent(2)
    await asyncio.sleep(5)
    rng = Random(seed)
    for burst in range(20):
        for number in range(64):
            await send_any(rng, a, sender if number % 5 else second, AGENTS[number % 8])
            if (burst, number) == (19, 8):
                await sender.send(AGENTS[2], b"close")
        await asyncio.sleep(0.05)
    await asyncio.sleep(1)
    counts = statistics(a, b)
    log.append({name: counts[name] for name in counts if name.startswith(("messages_", "lost_", "handlers_"))})
    log.append([mailbox.delivered for mailbox in node_of(b).plane.mailboxes.values()])
    log.append(counts["bytes_sent"])


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_handlers_observe_the_same_as_on_the_general_path(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    fast: list[object] = []
    general: list[object] = []
    observe(seed=seed, log=fast)
    monkeypatch.setattr("zmesh.messaging.links.link.Link.interleaves", False)
    observe(seed=seed, log=general)
    assert len(fast) > 1200
    assert fast.pop() < 0.95 * general.pop()
    assert fast == general


@simulated
async def test_suspended_handlers_hold_credit_and_return_it_once(mesh: SimulatedMesh) -> None:
    release = asyncio.Event()
    handled = []

    async def handle(message: zmesh.AgentMessage) -> None:
        if message.payload and message.to_agent in (100, 104):
            await release.wait()
        handled.append(message)

    async def send_all() -> None:
        for number in range(8000):
            await sender.send(AGENTS[number % 8], bytes(4000))
            if number % 8 == 7:
                await asyncio.sleep(0)  # frames that grow in a burst are not interleaved

    sender, _ = await connected(mesh, handle, window_bytes=256 * 1024)
    handled.clear()
    sending = asyncio.create_task(send_all())
    await asyncio.sleep(2)
    assert not sending.done()
    release.set()
    await sending
    await until(lambda: len(handled) == 8000, "all messages are handled")
    state = link_of(mesh.nodes[1], "a").inbound.state
    assert state.consumed_bytes == state.received_bytes


@simulated
async def test_the_policy_and_seals_are_checked(mesh: SimulatedMesh) -> None:
    handled: list[zmesh.AgentMessage] = []
    sender, _ = await connected(mesh, handled.append)
    a, b = mesh.nodes
    handled.clear()
    link = link_of(a, "b")
    for to in AGENTS:
        link.append(Route(link, Kind.MESSAGE, to, 1, SEALED, 1, 0), b"not sealed")
    await until(lambda: b.statistics().lost_refused == 8, "the invalid seals are refused")
    await a.apply_policy(b'[sender]\nnodes = ["a"]\nmay.administer = true\n')
    await until(lambda: node_of(b).access.enforced_or_observed, "b has the policy")
    for to in AGENTS:
        await sender.send(to, b"forbidden")
    await until(lambda: b.statistics().lost_refused == 16, "the forbidden messages are refused")
    assert handled == []


@simulated
async def test_unacknowledged_messages_are_counted_as_lost_with_their_peer(mesh: SimulatedMesh) -> None:
    sender, _ = await connected(mesh, lambda _: None)
    a, _ = mesh.nodes
    for number in range(40):
        await sender.send(AGENTS[number % 8])
    link = link_of(a, "b")
    assert link.record_groups[-1].kind is Kind.INTERLEAVED
    link.close(zmesh.PeerLost("as a test"))
    assert a.statistics().lost_peer_lost == 40


@simulated
async def test_headers_count_towards_the_size_of_a_large_frame(mesh: SimulatedMesh) -> None:
    sender, _ = await connected(mesh, lambda _: None)
    link = link_of(mesh.nodes[0], "b")
    link.frame_bytes = BURST_FRAME_BYTES
    for number in range(100):
        await sender.send(AGENTS[number % 2], ttl_ms=100_000)
    assert len(link.record_groups) == 100
    assert link.pending_bytes >= len(encode(link.record_groups))


@simulated
async def test_no_message_overtakes_the_backlog_of_its_agent(mesh: SimulatedMesh) -> None:
    began = []

    async def handle(message: zmesh.AgentMessage) -> None:
        if message.payload:
            began.append(message.payload[0])
            await asyncio.sleep(0.01)

    sender, _ = await connected(mesh, handle)
    count = 2 * STARTS_PER_TICK
    for number in range(count):
        await sender.send(AGENTS[0], bytes([number]))
        if number > STARTS_PER_TICK:
            await sender.send(AGENTS[1])
    await until(lambda: len(began) == count, "all handlers have begun")
    assert began == list(range(count))
