"""One slow or dead party holds up nobody else, and an agent can limit its own handlers."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from zmesh import MessagePriority, Overflow

WINDOW = 64 * 1024
PICTURE = bytes(WINDOW // 4)


class Worker:
    """A handler that takes ``seconds`` for each message."""

    def __init__(self, seconds):
        self.seconds, self.got, self.running, self.most = seconds, [], 0, 0

    async def __call__(self, message):
        self.got.append(message.payload)
        self.running += 1
        self.most = max(self.most, self.running)
        try:
            await asyncio.sleep(self.seconds)
        finally:
            self.running -= 1


async def pair(mesh, *, is_local=False):
    a = await mesh.node("a", window_bytes=WINDOW)
    return a, a if is_local else await mesh.node("b", window_bytes=WINDOW), await a.agent(1)


async def member(node, agent_id, group="news", **options):
    agent = await node.agent(agent_id, **options)
    await node.call(agent.join_group, group)
    return agent


async def repeat(count, send, *arguments, pause_s=0.01):
    """Returns the longest that one call took."""
    clock, longest_s = asyncio.get_running_loop().time, 0.0
    for _ in range(count):
        began = clock()
        await send(*arguments)
        longest_s = max(longest_s, clock() - began)
        await asyncio.sleep(pause_s)
    return longest_s


def problems(node):
    return [(problem.kind, problem.source) for problem in node.network.problems()]


# -- concurrency -------------------------------------------------------------------------------------------------------


@directed
async def test_messages_beyond_the_concurrency_wait_by_priority_and_expire_in_time(mesh):
    (a, b, sender), worker = await pair(mesh), Worker(0.5)
    await b.agent(2, handler=worker, concurrency=1)
    await a.call(a.network.registry.wait_for_agent, 2)
    await a.call(sender.send, 2, b"first")
    await asyncio.sleep(0.05)
    await a.call(sender.send, 2, b"last")
    await a.call(sender.send, 2, b"urgent", priority=MessagePriority.HIGH)
    stale = await a.call(sender.send, 2, b"stale", ttl_ms=50)
    with pytest.raises(zmesh.MessageFailed):
        await asyncio.wait_for(a.call(stale.handled), 0.3)
    await mesh.until(lambda: len(worker.got) == 3, 2)
    assert (worker.got, worker.most) == ([b"first", b"urgent", b"last"], 1)


@directed
async def test_requests_beyond_the_limit_fail_and_those_given_up_make_room(mesh):
    (a, _, asker), worker = await pair(mesh, is_local=True), Worker(1)
    await a.agent(2, handler=worker, concurrency=1, mailbox_limit=1, overflow=Overflow.FAIL)

    async def ask():
        first, second, third = (asyncio.ensure_future(asker.request(2, b"%d" % n, timeout_s=9)) for n in range(3))
        with pytest.raises(zmesh.MailboxFull):
            await third
        second.cancel()
        await asyncio.sleep(0.3)
        await asyncio.gather(first, asker.request(2, b"3"))

    await a.call(ask)
    assert worker.got == [b"0", b"3"]


@directed
async def test_a_burst_that_comes_as_one_batch_is_cut_to_the_limit(mesh):
    (a, b, sender), worker = await pair(mesh), Worker(0.1)
    await b.agent(2, handler=worker, concurrency=1, mailbox_limit=1, overflow=Overflow.DROP_OLDEST)
    await a.call(a.network.registry.wait_for_agent, 2)

    async def burst():
        for number in range(5):
            await sender.send(2, b"%d" % number)

    await a.call(burst)
    await asyncio.sleep(1)
    assert (worker.got, b.statistics.lost_overflow) == ([b"0", b"4"], 3)


@directed
async def test_handlers_that_never_return_are_a_problem_while_messages_wait(mesh):
    a, _, sender = await pair(mesh, is_local=True)
    await a.agent(2, handler=Worker(31), concurrency=1)
    await a.call(repeat, 2, sender.send, 2)
    await mesh.until(lambda: problems(a) == [("handlers_stuck", "agent 2")], 31)
    await mesh.until(lambda: not problems(a), 2)


@pytest.mark.parametrize("options", [{"concurrency": 0, "handler": print}, {"concurrency": 1}])
@directed
async def test_a_concurrency_is_positive_and_needs_a_handler(mesh, options):
    with pytest.raises(zmesh.ConfigurationError, match="concurrency"):
        await (await mesh.node("a")).agent(**options)


@pytest.mark.sweep
@pytest.mark.parametrize("overflow", [Overflow.DROP_OLDEST, Overflow.DROP_NEWEST, Overflow.FAIL])
@pytest.mark.parametrize("is_local", [False, True])
@directed
async def test_conflating_subscribers_that_drop_do_not_slow_the_publisher(mesh, overflow, is_local):
    (a, b, camera), worker = await pair(mesh, is_local=is_local), Worker(3)
    for agent_id in (2, 3, 4):
        await member(b, agent_id, handler=worker, mailbox_limit=1, overflow=overflow)
    await a.call(camera.publish, "news", b"")
    assert await a.call(repeat, 20, camera.publish, "news", PICTURE) < 0.1
    assert b.statistics.lost_overflow > 40
    assert worker.most == 3 or overflow is Overflow.FAIL


@pytest.mark.parametrize("concurrency", [None, 1])
@directed
async def test_a_crowd_of_requests_to_a_slow_agent_holds_up_no_other_agent_of_the_node(mesh, concurrency):
    a, _, asker = await pair(mesh, is_local=True)
    await a.agent(2, handler=Worker(5), concurrency=concurrency)
    await a.agent(3, handler=lambda message: None)

    async def ask():
        crowd = asyncio.gather(*(asker.request(2, PICTURE) for _ in range(200)), return_exceptions=True)
        await asyncio.gather(*(asker.request(3, PICTURE, timeout_s=1) for _ in range(10)))
        await asker.request(3, timeout_s=1)
        crowd.cancel()
        await asyncio.gather(crowd, return_exceptions=True)

    await a.call(ask)


# -- an agent that does not read ---------------------------------------------------------------------------------------


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["group", "own node", "broadcast"])
@directed
async def test_an_agent_that_does_not_read_silences_no_other_and_learns_what_it_missed(mesh, way):
    (a, b, publisher), got, missed = await pair(mesh, is_local=way == "own node"), [], []
    stuck = await member(b, 2)
    await b.call(stuck.on_missed, missed.append)
    await member(b, 3, handler=got.append)
    send = (publisher.broadcast,) if way == "broadcast" else (publisher.publish, "news")
    await a.call(repeat, 30, *send, PICTURE)
    await mesh.until(lambda: len(got) == 30, 1)
    assert problems(b) == [("lagging_agent", "agent 2")]

    for _ in range(30 - b.statistics.lost_topic_gap):
        await b.call(anext, stuck)
    await mesh.until(lambda: not problems(b), 1)
    assert [gap.count for gap in missed] == [b.statistics.lost_topic_gap]
    await a.call(*send, b"again")
    assert (await b.call(anext, stuck)).payload == b"again"


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [False, True])
@directed
async def test_a_slow_agent_that_continues_misses_nothing(mesh, is_local):
    (a, b, publisher), worker = await pair(mesh, is_local=is_local), Worker(0.3)
    await member(b, 2, handler=worker, concurrency=1)
    await member(b, 3, handler=lambda message: None)
    await a.call(repeat, 30, publisher.publish, "news", PICTURE)
    await mesh.until(lambda: len(worker.got) == 30, 5)
    assert b.incidents("lagging_agent") == []


# -- a dead node -------------------------------------------------------------------------------------------------------


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["group", "queue", "broadcast"])
@directed
async def test_a_publisher_waits_for_a_node_only_until_it_is_known_to_be_dead(mesh, way):
    a, b, publisher = await pair(mesh)
    subscriber = await b.agent(2, handler=lambda message: None)
    await b.call(subscriber.join_group, "news", queue="one" if way == "queue" else None)
    await asyncio.sleep(1)
    send = (publisher.broadcast,) if way == "broadcast" else (publisher.publish, "news")
    await a.call(*send, b"")
    mesh.kill("b")
    publishing = a.call(repeat, 30, *send, bytes(100_000), pause_s=0)
    await mesh.until(lambda: a.network.registry.nodes(zmesh.NodeStatus.DISCONNECTED), 3)
    await asyncio.wait_for(publishing, 0.5)


@directed
async def test_a_send_by_capability_that_waits_for_a_dead_node_goes_to_another(mesh):
    (a, b, sender), got = await pair(mesh), []
    await b.agent(2, ["store"])
    await a.call(a.network.registry.wait_for_agent, 2)
    mesh.kill("b")
    sending = a.call(sender.send, zmesh.Capability("store"), bytes(3_000_000))
    await a.agent(3, ["store"], handler=got.append)
    await asyncio.wait_for(sending, 4)
    await mesh.until(lambda: got, 1)


# -- user code that raises CancelledError ------------------------------------------------------------------------------


@directed
async def test_callbacks_and_generators_that_raise_a_cancellation_end_nothing_in_silence(mesh):
    def cancelled(_progress):
        raise asyncio.CancelledError

    async def items():
        yield b"one"
        raise asyncio.CancelledError

    async def serve():
        message = await anext(server)
        await message.progress(0.5)
        with pytest.raises(asyncio.CancelledError):
            await server.reply(message, items())

    async def ask():
        stream = asker.stream(2, on_progress=cancelled)
        assert await anext(stream) == b"one"
        with pytest.raises(zmesh.HandlerFailed, match="CancelledError"):
            await anext(stream)

    a, _, asker = await pair(mesh, is_local=True)
    server = await a.agent(2)
    await asyncio.wait_for(asyncio.gather(a.call(serve), a.call(ask)), 1)


@directed
async def test_the_losses_of_all_nodes_name_those_that_are_silent_or_gone(mesh):
    a, b, _ = await pair(mesh)

    async def unreached():
        found = []
        await a.call(a.network.all_losses, 0.3, on_unreached=found.append)
        return [(each.node_id, each.cause) for each in found]

    assert await unreached() == []
    b.host.pause()
    assert await unreached() == [("b", "silent")]
    await asyncio.sleep(15)
    assert await unreached() == [("b", "off")]


# -- a policy that is undone -------------------------------------------------------------------------------------------

POLICY = b'[all]\nnodes = ["a"]\nmay.do = "everything"\n[screens]\nnodes = ["b"]\nmay.subscribe-to = ["%s"]'


@pytest.mark.sweep
@pytest.mark.parametrize("joined", ["news.home", "news.*", "queue"])
@directed
async def test_undoing_a_policy_brings_back_groups_and_the_last_values_of_the_time_between(mesh, joined):
    (a, b, publisher), got = await pair(mesh), []

    async def publish(allowed, key):
        await a.call(a.network.apply_policy, POLICY % allowed)
        await asyncio.sleep(0.5)
        await a.call(publisher.publish, "news.home", b"", key=key)
        await asyncio.sleep(0.5)

    await a.call(a.network.retain, "news.>")
    screen = await b.agent(2, handler=lambda message: got.append(message.key))
    options = {"group": "news.home", "queue": "one"} if joined == "queue" else {"group": joined, "last_values": True}
    await b.call(screen.join_group, **options)
    missed = []
    await b.call(screen.on_missed, missed.append)
    await publish(b"news.>", "before")
    await publish(b"other", "between")
    assert got == ["before"]
    await publish(b"news.>", "after")
    assert got == (["before", "after"] if joined == "queue" else ["before", "between", "after"])
    assert [(each.count, each.was_forbidden) for each in missed] == ([] if joined == "queue" else [(1, True)])
