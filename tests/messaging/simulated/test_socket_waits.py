"""Time in the receiver's own socket counts towards a TTL and a deadline, and no message expires early."""

import asyncio
import contextlib
from functools import partial
from math import inf

import pytest

from tests.support import directed as support
from tests.support.directed import DirectedNode
from tests.support.real_meshes import near_size, node_of
from zmesh import AgentMessage, MessagePriority, MessageType, RequestTimeout
from zmesh.base.process.timers import Timers
from zmesh.messaging.socket_waits import SenderLag, SocketWaits
from zmesh.testing import Delay, Rule
from zmesh.testing.blocking_loops import BlockingProcess

directed = partial(support.directed, longest_s=4000)
ROBOT = 2
# These are the network's delay, and the jitter that is never charged.
SLACK_S = 0.02


class Commands:
    """The node "desk" sends numbered commands to "robot", whose event loop can stall."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.sent_at = []
        # The true age at which each command's handler started.
        self.ages_s = {}
        self.block_s = 0.0

    async def start(self):
        self.desk = await self.mesh.node("desk")
        self.robot = DirectedNode(self.mesh, "robot")
        self.mesh.world.add("robot", partial(BlockingProcess, main=self.robot.main))
        await self.robot.start()
        self.mesh.nodes.append(self.robot)
        self.process = self.robot.host.process
        self.receiver = await self.robot.agent(ROBOT, handler=self.handle)
        self.agent = await self.desk.agent(1)
        await self.desk.call(self.desk.network.registry.wait_for_agent, ROBOT)
        return self

    def handle(self, message):
        if message.payload == b"block":
            return None
        number = int(message.payload[:8])
        self.ages_s[number] = self.mesh.now - self.sent_at[number]
        if self.block_s:
            self.process.block(self.block_s)
        return b"" if message.message_type is MessageType.QUERY else None

    async def send(self, ttl_s, kind="direct"):
        payload = b"%8d" % len(self.sent_at)
        self.sent_at.append(self.mesh.now)
        ttl_ms = round(1000 * ttl_s)
        if kind == "request":
            with contextlib.suppress(RequestTimeout):
                await self.agent.request(ROBOT, payload, timeout_s=ttl_s)
        elif kind in ("broadcast", "urgent broadcast", "tree"):
            # An urgent broadcast also takes the link.
            priority = MessagePriority.HIGH if kind == "urgent broadcast" else MessagePriority.NORMAL
            await self.desk.network.send_message(AgentMessage(1, None, payload, priority=priority, ttl=ttl_ms))
        else:
            padding = bytes(1_200_000 if kind == "chunks" else 0)
            await self.agent.send(ROBOT, payload + padding, ttl_ms=ttl_ms, durable=kind == "durable")

    async def stream(self, count, pause_s, ttl_s, kind="direct"):
        sends = []
        for _ in range(count):
            sends.append(self.desk.call(self.send, ttl_s, kind))
            await asyncio.sleep(pause_s)
        await asyncio.gather(*sends)

    def assert_only_expired_are_missing(self, ttl_s, read_at, late_s):
        """Check the commands that were sent before ``read_at``, at which the robot continued."""
        assert max(self.ages_s.values()) < ttl_s + late_s
        missing = [sent_at for number, sent_at in enumerate(self.sent_at) if number not in self.ages_s]
        assert missing
        assert max(missing) < read_at + SLACK_S - ttl_s


@pytest.mark.parametrize("kind", ["direct", "request", "broadcast", "urgent broadcast", "tree", "durable"])
@pytest.mark.parametrize(("stall_s", "ttl_s"), [(0.12, 0.05), (1.2, 0.5), (4, 2.5)])
@pytest.mark.parametrize("how", ["stall", "suspend"])
@directed
async def test_commands_expire_in_the_socket_of_a_stalled_node(mesh, monkeypatch, kind, stall_s, ttl_s, how):
    if kind == "tree":
        near_size(monkeypatch, 1)
    commands = await Commands(mesh).start()
    await commands.stream(1, 1, 60, kind)
    commands.ages_s[0] = 0
    for _ in range(2):
        await commands.stream(3, stall_s / 20, ttl_s, kind)
        first = len(commands.sent_at)
        read_at = mesh.now + stall_s
        getattr(commands.process, how)(stall_s)
        await commands.stream(25, stall_s / 20, ttl_s, kind)
        await asyncio.sleep(3)
        # Durable messages with a short TTL start no timer that would notice a short stall.
        commands.assert_only_expired_are_missing(ttl_s, read_at, 0.2 if kind == "durable" else SLACK_S + ttl_s / 10)
        assert first + 24 in commands.ages_s


@directed
async def test_last_chunk_of_a_large_message_expires_in_the_socket(mesh):
    commands = await Commands(mesh).start()
    await commands.stream(4, 0.1, 1.5, "chunks")
    commands.process.stall(2.5)
    await commands.stream(2, 1.5, 1.5, "chunks")
    await asyncio.sleep(1)
    assert list(commands.ages_s) == [0, 1, 2, 3, 5]
    assert commands.robot.statistics.lost_expired == 1


@directed
async def test_first_broadcast_of_a_node_expires_in_the_socket(mesh):
    commands = await Commands(mesh).start()
    await asyncio.sleep(3)
    commands.process.stall(3)
    await commands.stream(1, 4, 1, "broadcast")
    assert (commands.ages_s, commands.robot.statistics.lost_expired) == ({}, 1)


@pytest.mark.parametrize("kind", ["direct", "broadcast"])
@pytest.mark.parametrize("block_s", [0.002, 0.02, 0.2, 2])
@directed
async def test_blocking_handler_gets_no_expired_command(mesh, kind, block_s):
    commands = await Commands(mesh).start()
    await commands.stream(1, 1, 60, kind)
    commands.ages_s.clear()
    commands.block_s = block_s
    ttl_s = max(0.05, 2.5 * block_s)
    await commands.stream(200, block_s / 4, ttl_s, kind)
    await asyncio.sleep(2 * ttl_s + 1)
    assert max(commands.ages_s.values()) < 1.1 * ttl_s + 2 * SLACK_S
    assert len(commands.ages_s) + commands.robot.statistics.lost_expired == 200
    assert len(commands.ages_s) >= 50


def test_backlog_counts_without_a_stall_until_the_socket_is_empty():
    """A Unix socket yields one small frame in each iteration of the loop. Here, they arrive twice as fast."""
    now = 0.0

    async def read():
        nonlocal now
        loop = asyncio.get_running_loop()
        waits = SocketWaits(loop, lambda: now, Timers(loop, lambda: now, pytest.fail))
        sender = SenderLag()
        for _ in range(1000):
            wait_ms = waits.measure(sender, now, lag=now / 2)
            now += 0.002
            await asyncio.sleep(0)
        assert 970 < wait_ms < 1000
        for _ in range(5):
            await asyncio.sleep(0)
        assert waits.measure(sender, now, lag=5) == 0
        waits.close()

    asyncio.run(read())


@directed
async def test_stall_loses_no_message_without_a_ttl_and_no_large_reply(mesh):
    commands = await Commands(mesh).start()

    async def answer(_request):
        await asyncio.sleep(1)
        return bytes(3_000_000)

    await commands.desk.agent(3, handler=answer, concurrency=4)
    await commands.robot.call(commands.robot.network.registry.wait_for_agent, 3)
    for _ in range(2):
        replies = [commands.robot.call(commands.receiver.request, 3, b"") for _ in range(3)]
        await commands.stream(5, 0.1, 0)
        commands.process.stall(5)
        await commands.stream(5, 0.1, 0)
        assert [len(reply.payload) for reply in await asyncio.gather(*replies)] == [3_000_000] * 3
    assert len(commands.ages_s) == 20


@pytest.mark.parametrize("kind", ["direct", "broadcast"])
@pytest.mark.parametrize("host", ["desk", "robot"])
@pytest.mark.parametrize("step_s", [-200, -2, 2, 200])
@directed
async def test_clock_that_is_set_before_a_stall_expires_nothing_early(mesh, kind, host, step_s):
    commands = await Commands(mesh).start()
    await commands.stream(5, 0.1, 0.5, kind)
    mesh.host(host).clock.step_wall(step_s)
    await commands.stream(1, 0.01, 0.5, kind)
    read_at = mesh.now + 3
    commands.process.stall(3)
    await commands.stream(40, 0.1, 0.5, kind)
    assert 5 in commands.ages_s
    commands.assert_only_expired_are_missing(0.5, read_at, 0.1)


@pytest.mark.parametrize("kind", ["direct", "broadcast"])
@pytest.mark.parametrize("step_s", [-200, -0.2, 0.2, 200])
@directed
async def test_clock_that_is_set_on_a_quiet_link_changes_no_ttl(mesh, kind, step_s):
    commands = await Commands(mesh).start()
    await commands.stream(1, 1, 0.5, kind)
    mesh.host("desk").clock.step_wall(step_s)
    await asyncio.sleep(1.1)
    read_at = mesh.now + 3
    commands.process.stall(3)
    await commands.stream(40, 0.1, 0.5, kind)
    commands.assert_only_expired_are_missing(0.5, read_at, SLACK_S)


@pytest.mark.parametrize("idle_s", [5, 5.25, 5.5, 5.75])
@directed
async def test_whole_stall_of_an_idle_node_counts(mesh, idle_s):
    commands = await Commands(mesh).start()
    other = await mesh.node("other")
    agent = await other.agent(3)
    await other.call(agent.send, ROBOT, b"block", wait_for_ready=True)
    await commands.stream(1, idle_s, 0.5)
    commands.process.suspend(1.5)
    await asyncio.gather(commands.stream(1, 2, 1.4), other.call(agent.send, ROBOT, b"0", ttl_ms=1400))
    assert commands.robot.statistics.lost_expired == 2


@pytest.mark.parametrize("to_agent", [ROBOT, None], ids=["direct", "broadcast"])
@directed
async def test_local_message_expires_behind_a_handler_that_blocks(mesh, to_agent):
    commands = await Commands(mesh).start()
    robot = commands.robot
    await robot.agent(3, handler=lambda message: commands.process.block(1 if message.payload == b"block" else 0))
    await robot.agent(4)

    async def send():
        await robot.network.send_message(AgentMessage(4, to_agent and 3, b"block"))
        for ttl_ms in (900, 1100):
            commands.sent_at.append(mesh.now)
            await robot.network.send_message(AgentMessage(4, to_agent, b"%8d" % (ttl_ms > 1000), ttl=ttl_ms))

    await robot.call(send)
    await asyncio.sleep(2)
    assert list(commands.ages_s) == [1]


@pytest.mark.parametrize("block_s", [0.1, 10])
@directed
async def test_local_message_expires_during_a_call_that_blocks_before_its_delivery(mesh, block_s):
    commands = await Commands(mesh).start()
    robot = commands.robot
    sender = await robot.agent(4)
    may_block = asyncio.Event()

    async def send(ttl_s):
        commands.sent_at.append(mesh.now)
        await sender.send(ROBOT, b"%8d" % (len(commands.sent_at) - 1), ttl_ms=round(1000 * ttl_s))

    async def block(message):
        await may_block.wait()
        commands.process.block(block_s)
        await send(0.8 * block_s)

    async def send_before_the_call():
        await sender.send(3, b"block")
        await asyncio.sleep(1)
        may_block.set()
        await send(0.9 * block_s)
        await send(1.1 * block_s)

    await robot.agent(3, handler=block)
    await robot.call(send_before_the_call)
    await asyncio.sleep(block_s + 1)
    assert list(commands.ages_s) == [1, 2]


@directed
async def test_clock_that_is_set_back_during_a_stall_costs_at_most_that_stall(mesh):
    commands = await Commands(mesh).start()
    await commands.stream(5, 0.1, 0.5)
    commands.process.stall(1)
    mesh.host("desk").clock.step_wall(-200)
    # The stall counts from the robot's last timer, which is a tenth of the TTL earlier at most.
    await commands.stream(15, 0.1, 1.1)
    await commands.stream(15, 0.1, 0.05)
    assert len(commands.ages_s) == 35


@pytest.mark.parametrize("rate", [0.999, 1.001])
@directed
async def test_clock_that_drifts_on_an_idle_link_expires_nothing_early(mesh, rate):
    commands = await Commands(mesh).start()
    mesh.host("desk").drift(rate)
    await commands.stream(1, 200, 0.5)
    read_at = mesh.now + 5
    commands.process.stall(5)
    await commands.stream(120, 0.05, 0.1)
    commands.assert_only_expired_are_missing(0.1, read_at, 0.5)


@pytest.mark.parametrize("kind", ["direct", "broadcast"])
@pytest.mark.parametrize("delay", [Delay.fixed(0.15), Delay.uniform(0.001, 0.15)], ids=["steady", "jittery"])
@directed
async def test_time_in_transit_does_not_count_even_soon_after_a_stall(mesh, kind, delay):
    commands = await Commands(mesh).start()
    await commands.stream(1, 1, 60, kind)
    commands.process.stall(2)
    await asyncio.sleep(2.3)
    with mesh.rules(Rule(delay=delay)):
        await commands.stream(100, 0.01, 0.03, kind)
        await asyncio.sleep(1)
    assert len(commands.ages_s) == 101


@directed
async def test_timer_for_short_ttls_ends_with_their_messages(mesh):
    commands = await Commands(mesh).start()
    waits = node_of(commands.robot.network).plane.runtime.socket_waits

    async def seconds_to_next_check():
        await asyncio.sleep(0.01)
        return waits.check_at - commands.robot.host.now

    await commands.stream(1, 1, 60)
    await commands.stream(5, 0.1, 2)
    assert waits.check_at == inf
    await commands.stream(1, 0.1, 0.05)
    await commands.stream(25, 0.1, 1)
    assert max([await seconds_to_next_check() for _ in range(10)]) > 0.05
    await commands.stream(1, 1.9, 1)
    assert waits.check_at < inf
    await asyncio.sleep(0.3)
    assert waits.check_at == inf


@pytest.mark.parametrize("block_s", [0.08, 0.15, 0.8])
@directed
async def test_first_slow_call_of_an_idle_node_counts_even_if_it_delays_no_timer(mesh, block_s):
    commands = await Commands(mesh).start()
    await commands.stream(1, 0, 60)
    commands.block_s = block_s

    async def send_two():
        await commands.send(60)
        await asyncio.sleep(0.01)
        await commands.send(0.03)

    # The pauses shift the calls against the node's timers.
    for _ in range(5):
        await asyncio.sleep(5.13)
        await commands.desk.call(send_two)
    await asyncio.sleep(1)
    assert list(commands.ages_s) == [0, 1, 3, 5, 7, 9]
