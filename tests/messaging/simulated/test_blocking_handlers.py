"""TTL, priority, overflow and deadlines hold for a handler that blocks the event loop."""

import asyncio
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest

from tests.support import directed as support
from tests.support.directed import DirectedNode
from zmesh import LossCause, MessagePriority, Overflow, RequestTimeout
from zmesh.testing.blocking_loops import BlockingProcess

directed = partial(support.directed, longest_s=4000)
ARM = 2
CRITICAL = MessagePriority.CRITICAL
STYLES = ["plain", "computes", "computes and awaits", "awaits and computes"]
LOOPS = ["loop", "loop that awaits"]


class Robot:
    """The node "robot" has agents that block for each payload that begins with "move". "desk" sends to them."""

    def __init__(self, mesh, call_s=0.2):
        self.mesh = mesh
        self.call_s = call_s
        self.calls = []
        self.sent_at = {}

    async def start(self, style="plain", is_local=False, agents=(ARM,), **options):
        self.style = style
        self.node = DirectedNode(self.mesh, "robot")
        self.mesh.world.add("robot", partial(BlockingProcess, main=self.node.main))
        await self.node.start()
        self.mesh.nodes.append(self.node)
        self.desk = self.node if is_local else await self.mesh.node("desk")
        self.sender = await self.desk.agent(1, handler=lambda message: None)
        for agent_id in agents:
            if style in LOOPS:
                self.agent = await self.node.agent(agent_id, **options)
                self.node.call(self.read, self.agent)
            else:
                handler = self.work if style == "plain" else self.run
                self.agent = await self.node.agent(agent_id, handler=handler, **options)
            await self.node.call(self.agent.join_group, "arms")
            await self.desk.call(self.desk.network.registry.wait_for_agent, agent_id)
        await asyncio.sleep(2.0)
        return self

    def work(self, message):
        self.calls.append((message.payload.decode(), self.mesh.now))
        if message.payload.startswith(b"move"):
            self.node.host.process.block(self.call_s)

    async def run(self, message):
        if self.style == "awaits and computes":
            await asyncio.sleep(0)
        self.work(message)
        if self.style in ("computes and awaits", "loop that awaits"):
            await asyncio.sleep(0)

    async def read(self, agent):
        async for message in agent:
            await self.run(message)

    def send(self, *payloads, kind="direct", to=(ARM,), after_s=0.0, **options):
        """Send the payloads in one frame, to each of the agents in turn."""

        # The test cannot run during a call, so the desk keeps the time.
        async def send_all():
            await asyncio.sleep(after_s)
            for number, payload in enumerate(payloads):
                self.sent_at[payload] = self.mesh.now
                if kind == "group":
                    await self.sender.publish("arms", payload.encode(), **options)
                elif kind == "broadcast":
                    await self.sender.broadcast(payload.encode(), **options)
                else:
                    await self.sender.send(to[number % len(to)], payload.encode(), durable=kind == "durable", **options)

        return self.desk.call(send_all)

    def stream(self, count, **options):
        """Send four moves in the time of each call."""
        for number, payload in enumerate(moves(count)):
            self.send(payload, after_s=number * self.call_s / 4, **options)

    async def calls_before_stop(self, after_s, **options):
        """Send an urgent message after ``after_s``, and count the calls that begin between then and its own."""
        due_at = self.mesh.now + after_s
        self.send("stop", priority=CRITICAL, after_s=after_s, **options)
        await self.mesh.until(lambda: "stop" in self.payloads, 100.0)
        return sum(at > due_at for _, at in self.calls[: self.payloads.index("stop")])

    async def until_called(self, count):
        await self.mesh.until(lambda: len(self.calls) == count, 200.0)

    @property
    def ages_s(self):
        return [at - self.sent_at[payload] for payload, at in self.calls]

    @property
    def payloads(self):
        return [payload for payload, _ in self.calls]


def moves(count):
    return [f"move {number}" for number in range(count)]


# -- priorities --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("call_s", [0.002, 0.2, 2.0])
@pytest.mark.parametrize("style", STYLES + LOOPS)
@directed
async def test_an_urgent_message_overtakes_a_stream_and_nothing_is_lost(mesh, style, call_s):
    # Calls that block after an ``await`` are started one by one only from 5 ms on.
    robot = await Robot(mesh, max(call_s, 0.005) if style == "awaits and computes" else call_s).start(style)
    robot.stream(40)
    assert await robot.calls_before_stop(10.5 * robot.call_s) <= 2
    await robot.until_called(41)
    assert [payload for payload in robot.payloads if payload != "stop"] == moves(40)


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("kind", ["direct", "group", "broadcast", "durable"])
@pytest.mark.parametrize("style", ["plain", "loop"])
@directed
async def test_an_urgent_message_overtakes_the_rest_of_a_frame(mesh, style, kind, is_local):
    robot = await Robot(mesh).start(style, is_local)
    robot.send(*["quick"] * 100, *moves(20), kind=kind)
    assert await robot.calls_before_stop(0.5, kind="group" if kind == "group" else "direct") <= 2
    await robot.until_called(121)
    assert [payload for payload in robot.payloads if payload.startswith("move")] == moves(20)


@pytest.mark.parametrize("style", STYLES)
@directed
async def test_an_urgent_message_overtakes_after_a_flood_of_quick_calls(mesh, style):
    robot = await Robot(mesh).start(style, concurrency=1)
    robot.send(*["quick"] * 100, *moves(20))
    assert await robot.calls_before_stop(0.1) <= 2


@pytest.mark.parametrize("style", [*STYLES[:3], "loop"])
@directed
async def test_an_urgent_message_does_not_wait_for_each_blocking_agent_of_its_node(mesh, style):
    agents = range(ARM, ARM + 6)
    robot = await Robot(mesh).start(style, agents=agents)
    robot.send(*["quick"] * 12, to=agents)
    await asyncio.sleep(1.0)
    robot.send(*moves(60), to=agents)
    # A loop shows only in its second call that it blocks.
    assert await robot.calls_before_stop(3.0 if style == "loop" else 1.5) <= 2


@directed
async def test_an_urgent_message_overtakes_hundreds_of_frames_in_the_socket(mesh):
    robot = await Robot(mesh, 2.0).start()
    for number, payload in enumerate(moves(600)):
        robot.send(payload, after_s=0.003 * number, ttl_ms=20_000)
    assert await robot.calls_before_stop(1.9) == 0


@directed
async def test_new_messages_for_idle_blocking_agents_wait_behind_an_urgent_one(mesh):
    agents = range(ARM, ARM + 6)
    robot = await Robot(mesh).start(agents=agents)
    for number, agent_id in enumerate(agents):
        robot.send("move", to=[agent_id])
        robot.send("move", to=[agent_id], after_s=2.0 + 0.01 * number)
    assert await robot.calls_before_stop(2.1) == 0


@pytest.mark.parametrize("way", ["loop", "receive"])
@directed
async def test_urgent_events_overtake_in_a_subscription_that_blocks(mesh, way):
    robot = await Robot(mesh).start(agents=())

    async def read():
        async with robot.node.network.topic("arms", bytes).subscribe() as events:
            while True:
                event = await (anext(events) if way == "loop" else events.receive(timeout_s=60))
                robot.work(SimpleNamespace(payload=event.value))

    robot.node.call(read)
    await asyncio.sleep(2.0)
    robot.send(*moves(30), kind="group")
    robot.send("warning", kind="group", priority=CRITICAL, after_s=0.5)
    assert await robot.calls_before_stop(1.5, kind="group") <= 2
    await robot.until_called(32)
    assert robot.payloads.index("warning") < 6
    assert [payload for payload in robot.payloads if payload.startswith("move")] == moves(30)


@directed
async def test_a_loop_that_polls_without_waiting_gets_its_messages(mesh):
    robot = await Robot(mesh).start(agents=())
    agent = await robot.node.agent(ARM)
    await robot.send(*moves(5), wait_for_ready=True)

    async def poll():
        await asyncio.sleep(0.1)
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                robot.work(await anext(agent))

    for _ in range(6):
        await robot.node.call(poll)
    assert robot.payloads == moves(5)


@directed
async def test_urgent_messages_for_one_blocking_agent_do_not_starve_another(mesh):
    robot = await Robot(mesh).start(agents=(ARM, ARM + 1))
    robot.send(*moves(3), to=[ARM + 1])
    robot.send(*["move urgently"] * 40, priority=CRITICAL)
    await robot.until_called(43)
    assert robot.payloads.index("move 2") < 30


@directed
async def test_a_sender_that_never_pauses_does_not_starve_a_blocking_handler(mesh):
    robot = await Robot(mesh, 0.006).start(is_local=True, mailbox_limit=1, overflow=Overflow.DROP_OLDEST)

    async def flood():
        for _ in range(500):
            await robot.sender.send(ARM, b"move")
            robot.node.host.process.block(0.0005)
            await asyncio.sleep(0)

    await robot.desk.call(flood)
    assert 20 < len(robot.calls) < 100


@directed
async def test_calls_that_only_wait_start_together_again_after_calls_that_blocked(mesh):
    robot = Robot(mesh)

    async def run(message):
        await asyncio.sleep(0)
        robot.work(message)
        if message.payload == b"wait":
            await asyncio.sleep(10.0)

    robot.run = run
    await robot.start("awaits and computes")
    robot.send(*moves(2))
    robot.send(*["wait"] * 100, after_s=1.0)
    robot.send(*["quick"] * 10, after_s=0.5)
    await asyncio.sleep(2.0)
    assert len(robot.calls) == 112
    assert max(robot.ages_s[2:12]) < 0.01


# -- TTLs and deadlines ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("style", [*STYLES, "loop"])
@directed
async def test_commands_expire_behind_a_blocking_handler(mesh, style):
    robot = await Robot(mesh).start(style)
    robot.stream(40, ttl_ms=500)
    await asyncio.sleep(10.0)
    assert max(robot.ages_s) < 0.55
    assert len(robot.calls) + robot.node.statistics.lost_expired == 40


@directed
async def test_a_local_message_expires_while_another_agent_blocks(mesh):
    robot = await Robot(mesh).start(is_local=True, agents=(ARM, ARM + 1))

    async def send():
        await robot.sender.send(ARM, b"move")
        await robot.sender.send(ARM + 1, b"brief", ttl_ms=150)
        await robot.sender.send(ARM + 1, b"patient", ttl_ms=250)

    await robot.desk.call(send)
    await asyncio.sleep(1.0)
    assert robot.payloads == ["move", "patient"]


@directed
async def test_requests_of_one_frame_are_answered_one_by_one_until_their_deadline(mesh):
    robot = await Robot(mesh).start()

    async def ask():
        requests = [robot.sender.request(ARM, b"move", timeout_s=0.7) for _ in range(10)]
        return await asyncio.gather(*requests, return_exceptions=True)

    replies = await robot.desk.call(ask)
    await asyncio.sleep(3.0)
    assert [isinstance(reply, RequestTimeout) for reply in replies] == [False] * 3 + [True] * 7
    assert len(robot.calls) == 4


# -- overflow ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["direct", "group"])
@pytest.mark.parametrize("style", STYLES)
@directed
async def test_a_mailbox_of_one_keeps_only_the_newest_message(mesh, style, kind):
    robot = await Robot(mesh).start(style, mailbox_limit=1, overflow=Overflow.DROP_OLDEST)
    robot.stream(40, kind=kind)
    await asyncio.sleep(10.0)
    assert robot.payloads[-1] == "move 39"
    # Only the second slow call shows that the handler blocks.
    assert max(robot.ages_s[2:-1]) < 0.06
    assert len(robot.calls) + robot.node.statistics.lost_overflow == 40


@pytest.mark.parametrize(
    ("overflow", "kept"), [(Overflow.DROP_OLDEST, 19), (Overflow.DROP_NEWEST, 2), (Overflow.FAIL, 2)]
)
@directed
async def test_overflow_applies_to_the_rest_of_a_frame(mesh, overflow, kept):
    robot = await Robot(mesh, 0.006).start(mailbox_limit=1, overflow=overflow)
    await robot.send(*moves(20))
    await asyncio.sleep(1.0)
    assert robot.payloads == ["move 0", "move 1", f"move {kept}"]
    assert {loss.cause for loss in robot.node.network.losses()} == {LossCause.OVERFLOW}


@pytest.mark.parametrize("is_local", [False, True])
@directed
async def test_a_quick_handler_gets_a_whole_burst_although_single_calls_are_delayed(mesh, is_local):
    robot = await Robot(mesh).start(is_local=is_local, mailbox_limit=1, overflow=Overflow.DROP_OLDEST)
    for number in range(3):
        robot.send(*(["move"] + ["quick"] * 20) * 2, after_s=0.1 * number)
    await asyncio.sleep(2.0)
    assert len(robot.calls) == 126


@directed
async def test_calls_below_five_milliseconds_get_a_whole_burst(mesh):
    robot = await Robot(mesh, 0.004).start(mailbox_limit=1, overflow=Overflow.DROP_OLDEST)
    await robot.send(*moves(50))
    await asyncio.sleep(1.0)
    assert robot.payloads == moves(50)


@directed
async def test_a_burst_behind_one_slow_call_takes_at_most_four_windows(mesh):
    robot = await Robot(mesh).start(is_local=True, mailbox_limit=1, overflow=Overflow.DROP_OLDEST)
    await robot.send("move", *[" " * 1_000_000] * 30)
    await asyncio.sleep(1.0)
    assert len(robot.calls) == 1 + 16


@pytest.mark.parametrize("moves_first", [0, 1])
@directed
async def test_a_handler_that_mostly_waits_keeps_its_limit_after_a_slow_call(mesh, moves_first):
    robot = Robot(mesh, 0.003)

    async def run(message):
        robot.work(message)
        if message.payload != b"move at once":
            await asyncio.sleep(1.0)

    robot.run = run
    await robot.start("computes and awaits", mailbox_limit=1, overflow=Overflow.DROP_OLDEST)
    await robot.send(*["move at once"] * moves_first, *moves(10))
    await mesh.until(lambda: robot.node.statistics.lost_overflow == 8, 0.5)
    await asyncio.sleep(12.0)
    assert robot.payloads[moves_first:] == ["move 0", "move 9"]


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("style", STYLES)
@directed
async def test_a_small_blocking_mailbox_does_not_slow_a_control_loop(mesh, style, is_local):
    robot = await Robot(mesh).start(style, is_local, mailbox_limit=1)

    async def control():
        longest_s = 0.0
        for number in range(20):
            began_at = mesh.now
            for _ in range(2):
                await robot.sender.send(ARM, b"move %d" % number)
            longest_s = max(longest_s, mesh.now - began_at)
            await asyncio.sleep(0.05)
        return longest_s

    assert await robot.desk.call(control) == 0.0
    await robot.until_called(40)


async def publish_beside_a_quick_subscriber(robot, size, count, interval_s=0.0):
    """Publish moves until the robot has handled them all. Returns how long each ``publish`` took."""
    viewer = await robot.mesh.node("viewer")
    await viewer.call((await viewer.agent(9, handler=lambda message: None)).join_group, "arms")
    await asyncio.sleep(2.0)
    waits_s = []

    async def publish():
        for _ in range(count):
            began = robot.mesh.now
            await robot.sender.publish("arms", bytes(size))
            waits_s.append(robot.mesh.now - began)
            await asyncio.sleep(interval_s)

    await robot.desk.call(publish)
    await robot.mesh.until(lambda: len(robot.calls) == count, count * robot.call_s)
    return waits_s


def blocking_robot(mesh, call_s):
    """A robot that blocks for every message, and keeps no payloads."""
    robot = Robot(mesh, call_s)
    robot.work = lambda message: (robot.calls.append(None), robot.node.host.process.block(call_s))
    return robot


@pytest.mark.parametrize(
    ("call_s", "size", "count", "longest_wait_s"),
    [(0.02, 100, 1000, 0.7), (0.2, 50_000, 200, 2.0), (3.0, 1_000_000, 20, 3.1)],
)
@directed
async def test_a_blocking_subscriber_sets_its_publishers_pace_in_short_waits(mesh, call_s, size, count, longest_wait_s):
    robot = await blocking_robot(mesh, call_s).start()
    waits_s = await publish_beside_a_quick_subscriber(robot, size, count, interval_s=0.003)
    assert call_s / 2 < max(waits_s) < longest_wait_s


@directed
async def test_a_blocking_loop_sets_its_publishers_pace_in_short_waits(mesh):
    robot = await blocking_robot(mesh, 0.02).start("loop")
    assert max(await publish_beside_a_quick_subscriber(robot, 100, 1000, interval_s=0.003)) < 0.7


@pytest.mark.parametrize(
    ("call_s", "size", "count"), [(1.0, 50_000, 200), pytest.param(8.0, 1_000_000, 160, marks=pytest.mark.slow)]
)
@directed
async def test_a_very_slow_blocking_subscriber_is_not_waited_for_and_misses_nothing(mesh, call_s, size, count):
    robot = await blocking_robot(mesh, call_s).start()
    assert sum(await publish_beside_a_quick_subscriber(robot, size, count, interval_s=0.1)) < call_s + 5
    assert robot.node.incidents("groups_stalled") == []


@directed
async def test_a_publisher_keeps_waiting_for_its_only_subscriber_while_that_works(mesh):
    robot = await blocking_robot(mesh, 2.0).start()
    await robot.send(*[" " * 50_000] * 120, kind="group")
    assert len(robot.calls) > 30


@pytest.mark.parametrize(("style", "call_s"), [("plain", 0.0009), ("awaits once", 0.0009), ("loop", 0.003)])
@directed
async def test_a_publisher_keeps_waiting_during_a_long_run_of_calls_that_take_no_turns(mesh, style, call_s):
    robot = await blocking_robot(mesh, call_s).start(agents=())

    async def await_once(message):
        if len(robot.calls) == 1:
            await asyncio.sleep(0)
        robot.work(message)

    async def read():
        async for message in agent:
            robot.work(message)

    handler = {"plain": robot.work, "awaits once": await_once, "loop": None}[style]
    agent = await robot.node.agent(ARM, handler=handler, concurrency=1 if handler else None)
    await robot.node.call(agent.join_group, "arms")
    if style == "loop":
        robot.node.call(read)
    await asyncio.sleep(2.0)
    # After a recent frame, the acknowledgement of the next waits for a timer, which the calls delay.
    robot.send("move", kind="group")
    await robot.send(*["move"] * 20_000, kind="group", after_s=0.005)
    await robot.until_called(20_001)
    assert robot.desk.network.statistics().lost_lagging_subscriber == 0
    await robot.node.call(agent.close)


@directed
async def test_a_subscriber_that_blocks_and_then_hangs_stops_no_other_agent_of_its_node(mesh):
    robot = blocking_robot(mesh, 0.2)

    async def block_or_hang(message):
        robot.work(message)
        if len(robot.calls) > 5:
            await asyncio.Event().wait()

    robot.run = block_or_hang
    await robot.start("computes", concurrency=1)
    seen = []
    await robot.node.call((await robot.node.agent(9, handler=lambda message: seen.append(None))).join_group, "arms")
    await asyncio.sleep(2.0)
    await robot.send(*[" " * 500_000] * 200, kind="group")
    await mesh.until(lambda: len(seen) == 200, 20)
    assert robot.node.incidents("lagging_agent")


# -- stops -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("ending", ["leave", "close"])
@directed
async def test_messages_that_wait_only_for_their_turn_are_handled_before_a_stop(mesh, ending, is_local):
    robot = await Robot(mesh).start(is_local=is_local)
    robot.send(*moves(24))
    await asyncio.sleep(0.1)
    await (robot.node.leave() if ending == "leave" else robot.node.call(robot.agent.close))
    assert robot.payloads == moves(24)


@pytest.mark.parametrize("call_s", [0.02, 0.2, 1.0])
@pytest.mark.parametrize("ending", ["leave", "close"])
@pytest.mark.parametrize("style", ["plain", "loop"])
@directed
async def test_a_blocking_handler_continues_its_backlog_for_five_seconds_of_a_stop(mesh, style, ending, call_s):
    robot = await Robot(mesh, call_s).start(style)
    robot.send(*moves(400))
    await asyncio.sleep(0.5)
    began_at = mesh.now
    await (robot.node.leave() if ending == "leave" else robot.node.call(robot.agent.close))
    _, last_call_at = robot.calls[-1]
    assert 5 - call_s <= last_call_at - began_at <= 5 + 2 * call_s


@pytest.mark.parametrize("style", ["plain", "loop"])
@directed
async def test_closing_an_agent_does_not_wait_for_later_messages(mesh, style):
    robot = await Robot(mesh).start(style)
    robot.stream(100)
    await asyncio.sleep(0.5)
    await robot.node.call(robot.agent.close)
    assert 10 <= len(robot.calls) <= 15


@directed
async def test_a_cancelled_task_closes_its_agent_at_once(mesh):
    robot = await Robot(mesh).start()

    async def serve():
        async with asyncio.timeout(0.5):
            try:
                await asyncio.Event().wait()
            finally:
                await robot.agent.close()

    robot.send(*moves(30))
    with pytest.raises(TimeoutError):
        await robot.node.call(serve)
    assert len(robot.calls) <= 4


@directed
async def test_a_handler_that_closes_its_own_agent_continues_its_backlog_for_five_seconds_too(mesh):
    robot = Robot(mesh)

    async def run(message):
        robot.work(message)
        if message.payload == b"stop":
            robot.node.host.process.block(0.2)
            await asyncio.sleep(0)
            await robot.agent.close()

    robot.run = run
    await robot.start("computes")
    robot.send(*moves(60))
    await robot.calls_before_stop(0.5)
    await asyncio.sleep(15.0)
    assert len(robot.payloads[robot.payloads.index("stop") + 1 :]) == pytest.approx(5 / 0.2, abs=1)
