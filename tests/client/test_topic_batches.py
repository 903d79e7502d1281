"""A dense stream needs few requests, which all topics of a client share."""

from __future__ import annotations

import asyncio
import itertools
import threading
from contextlib import ExitStack, aclosing, contextmanager

import pytest

import zmesh
from tests.client.apis import output_of_client
from tests.client.test_topics import POLICY, values
from tests.support.real_meshes import PATIENCE_S, config, until
from zmesh.client.topics import batch_sender, burst, bursts
from zmesh.messaging.agent import Agent
from zmesh.node.clients.messages import Op
from zmesh.node.clients.topics import TopicOperations
from zmesh.topics import local
from zmesh.topics.local import LocalTopics

blocking = pytest.mark.parametrize("api_kind", ["blocking"])
attached = pytest.mark.parametrize("api_kind", ["blocking", "async"])


@pytest.fixture(autouse=True)
def timeless_bursts(monkeypatch):
    """A burst begins after one event, and neither the burst nor its lingering ends by the clock."""
    monkeypatch.setattr(bursts, "BURST_EVENTS", 1)
    monkeypatch.setattr(burst, "BURST_IDLE_S", 2 * PATIENCE_S)
    monkeypatch.setattr(burst, "LINGER_S", 2 * PATIENCE_S)


class RequestGate:
    """Lists the requests that reach the node, which can be held there, or made to fail."""

    def __init__(self, node):
        self.node = node
        self.ops = []
        self.error = None
        self.is_open = True

    def wait_for(self, count):
        self.node.until(lambda: len(self.ops) >= count, f"{count} requests have arrived")

    @contextmanager
    def one_batch(self, topic):
        """Publish two zeros to start a burst. The events of the block form the third request."""
        topic.publish(0)
        first = len(self.ops)
        self.is_open = False
        try:
            topic.publish(0)
            self.wait_for(first + 1)
            yield
        finally:
            self.is_open = True
        self.wait_for(first + 2)


@pytest.fixture
def gate(node, monkeypatch):
    gate = RequestGate(node)
    perform = TopicOperations.perform
    items = TopicOperations.items

    async def pass_gate(request):
        if request.op not in (Op.TOPIC_PUBLISH, Op.TOPIC_PUBLISH_MANY):
            return
        error = gate.error
        gate.ops.append(request.op)
        await until(lambda: gate.is_open, "the gate is open")
        if error is not None:
            raise error

    async def perform_when_open(self, request, on_progress):
        await pass_gate(request)
        return await perform(self, request, on_progress)

    async def items_when_open(self, request, on_progress):
        await pass_gate(request)
        async with aclosing(items(self, request, on_progress)) as stream:
            async for item in stream:
                yield item

    monkeypatch.setattr(TopicOperations, "items", items_when_open)
    monkeypatch.setattr(TopicOperations, "perform", perform_when_open)
    return gate


@pytest.fixture
def reader(node):
    with zmesh.connect(config(node.home, None)) as mesh:
        yield mesh


@attached
def test_many_topics_share_requests_and_keep_their_order(api, gate, reader):
    topics = [api.topic(f"meters.{number}", int) for number in range(20)]
    with reader.topic("meters.*", int).subscribe() as events:
        with gate.one_batch(api.topic("first")):
            for value in range(5):
                for topic in topics:
                    topic.publish(value, key="k" * (value % 2), retain=value == 2)
        received = [events.receive(PATIENCE_S) for _ in range(100)]
    for topic in topics:
        name = topic.name
        expected = [zmesh.Event(name, value, "k" * (value % 2)) for value in range(5)]
        assert [event for event in received if event.topic == name] == expected
    assert len(gate.ops) == 3
    with reader.topic("meters.7", int).subscribe(last_values=True) as events:
        assert events.receive(PATIENCE_S).retained


@pytest.mark.parametrize(("api_kind", "count"), [("async", 100), ("blocking", 1000)])
def test_one_event_each_on_new_topics_needs_three_requests(api, gate, reader, count):
    with reader.topic("meters.*", int).subscribe() as events:
        with gate.one_batch(api.topic("first")):
            for number in range(count):
                api.topic(f"meters.{number}", int).publish(number)
        assert sorted(values(events, count)) == list(range(count))
    assert len(gate.ops) == 3


@pytest.fixture
def stall(node, reader, monkeypatch):
    """Subscribes a queue member that does not read, and fills its mailbox with one event, so that publishers wait."""
    monkeypatch.setattr(local, "QUEUE_LIMIT", 1)

    def stall(topic):
        events = stack.enter_context(reader.topic(topic.name, int).subscribe(queue="savers"))
        node.do(node.network.topic(topic.name, int).publish(-1))
        return events

    with ExitStack() as stack:
        yield stall


def count_bursts():
    return sum(thread.name == "zmesh-publish" for thread in threading.enumerate())


@attached
@pytest.mark.parametrize("slow_count", [1, 5])
def test_slow_topics_hold_back_no_other_and_keep_their_order(api, gate, reader, stall, slow_count):
    slow = [api.topic(f"rows.{number}", int) for number in range(slow_count)]
    stalled = [stall(topic) for topic in slow]
    alarms = api.topic("alarms", int)
    with reader.topic("alarms", int).subscribe() as events:
        for number, topic in enumerate(slow):
            with gate.one_batch(api.topic("first")):
                for row in range(30):
                    topic.publish(row)
                alarms.publish(number)
            assert values(events, 1) == [number]
            topic.publish(30)
            alarms.flush()
    assert count_bursts() == slow_count
    for rows in stalled:
        assert values(rows, 32) == list(range(-1, 31))


@blocking
def test_burst_with_many_waiting_requests_leaves_further_events_to_a_new_one(
    api, node, gate, reader, stall, monkeypatch
):
    monkeypatch.setattr(burst, "LINGER_S", 0.0)
    slow = [api.topic(f"rows.{number}", int) for number in range(batch_sender.MAX_OPEN_REQUESTS // 2)]
    stalled = [stall(topic) for topic in slow]
    alarms = api.topic("alarms", int)
    alarms.publish(-1)
    with reader.topic("alarms", int).subscribe() as events:
        for number, topic in enumerate(slow):
            gate.is_open = False
            topic.publish(number)
            alarms.publish(number)
            gate.is_open = True
            assert values(events, 1) == [number]
        # The burst's thread closes it as soon as it has seen the last request wait.
        for number in itertools.count():
            alarms.publish(number)
            assert values(events, 1) == [number]
            if count_bursts() == 2:
                break
            assert number < 1000, "the burst has not closed"
    for number, rows in reversed(list(enumerate(stalled))):
        assert values(rows, 2) == [-1, number]


@blocking
def test_events_that_wait_at_a_node_that_is_lost_go_to_the_next(api, node, gate, reader, monkeypatch):
    publish_batch = LocalTopics.publish_batch

    async def stall_rows(self, batch):
        if batch.topic == "rows":
            await asyncio.Event().wait()
        await publish_batch(self, batch)

    monkeypatch.setattr(LocalTopics, "publish_batch", stall_rows)
    received = []

    async def collect(event):
        received.append((event.group, zmesh.unpack(event.payload, int)))

    agent = node.do(node.network.register_agent(handler=collect))
    node.do(agent.join_group("*"))
    rows = api.topic("rows", int)
    with gate.one_batch(api.topic("a.first")):
        rows.publish(1)
        api.topic("alarms", int).publish(1)
    rows.publish(2)
    api.topic("alarms", int).flush()
    monkeypatch.setattr(LocalTopics, "publish_batch", publish_batch)
    node.stop_accepting()
    node.accept()
    rows.flush()
    node.until(lambda: len(received) >= 3, "all events have arrived")
    assert received == [("alarms", 1), ("rows", 1), ("rows", 2)]


@attached
def test_flush_of_a_topic_outside_the_burst_sends_the_events_of_the_others(api, gate, reader):
    with gate.one_batch(api.topic("level", int)):
        for number in range(2):
            api.topic("level", int).publish(number, retain=True)
    api.topic("level", int).publish(2, retain=True)
    api.topic("other", int).flush()
    with reader.topic("level", int).subscribe(last_values=True) as events:
        assert values(events, 1) == [2]


@attached
def test_subscription_does_not_overtake_the_retained_values_of_a_burst(api, gate):
    with gate.one_batch(api.topic("level", int)):
        api.topic("level", int).publish(1, retain=True)
        for number in range(2):
            api.topic(f"meters.{number}", int).publish(0)
    api.topic("level", int).publish(2, retain=True)
    with api.topic("level", int).subscribe(last_values=True) as events:
        assert values(events, 1) == [2]


@attached
def test_first_event_of_a_forbidden_topic_is_refused_at_once_during_a_burst(api, node, gate):
    node.do(node.network.apply_policy(POLICY))
    allowed = api.topic("open", int)
    with gate.one_batch(allowed):
        allowed.publish(1)
    for _ in range(2):
        with pytest.raises(zmesh.Refused, match="publish to secret:"):
            api.topic("secret", int).publish(1)


@attached
def test_refused_topic_raises_its_own_error_and_loses_no_other_event(api, node, gate, caplog):
    allowed, *refused = (api.topic(name, int, batch=True) for name in ("open", "a", "b", "c"))
    with zmesh.connect(config(node.home, None)) as mesh:
        mesh.topic("a").publish(0)  # The node now has a fast path for this topic.
    gate.ops.clear()
    node.do(node.network.apply_policy(POLICY + b'may.subscribe = ["open"]\n'))
    with api.topic("open", int).subscribe() as events:
        with gate.one_batch(allowed):
            for topic in (*refused, allowed):
                topic.publish(1)
        assert values(events, 3) == [0, 0, 1]
    node.until(lambda: caplog.text.count("were not published") == 3, "the refusals are logged")
    allowed.publish(2)
    with pytest.raises(zmesh.Refused, match="publish to a:"):
        refused[0].publish(2)
    allowed.flush()
    with pytest.raises(zmesh.Refused, match="publish to b:"):
        refused[1].flush()
    with pytest.raises(zmesh.Refused, match="publish to c:"):
        api.close()
    assert Op.TOPIC_PUBLISH_MANY in gate.ops


@blocking
def test_failed_request_is_raised_by_each_of_its_topics(api, gate):
    topics = [api.topic(name) for name in "ab"]
    with gate.one_batch(topics[0]):
        gate.error = zmesh.RequestTimeout("no answer")
        for topic in topics:
            topic.publish(1)
    for topic in topics:
        with pytest.raises(zmesh.RequestTimeout):
            topic.flush()
        topic.flush()


@attached
def test_topic_keeps_its_order_among_events_of_all_kinds(api, gate, reader):
    topic = api.topic("level", int)
    with reader.topic("level", int).subscribe() as events:
        with gate.one_batch(topic):
            topic.publish(1, key="k")
            topic.publish(2)
        topic.publish(3)
        topic.publish(4, sealed=True)
        assert values(events, 6) == [0, 0, 1, 2, 3, 4]


@blocking
def test_durable_event_is_never_left_to_a_burst(api):
    topic = api.topic("level")
    topic.publish(0)
    with pytest.raises(zmesh.UnknownAgent):
        topic.publish(1, durable=True)


@blocking
@pytest.mark.parametrize("ending", ["flush", "size", "receive"])
def test_dense_stream_lingers_until_its_batch_is_needed(api, gate, reader, ending):
    topic = api.topic("level")
    with reader.topic("level").subscribe() as events, api.topic("answers").subscribe() as answers:
        with gate.one_batch(topic):
            topic.publish(1)
            topic.publish(2)
        for value in range(10):
            topic.publish(value)
            reader.registry.nodes()  # This gives the burst's thread the time to send.
        assert len(gate.ops) == 3
        if ending == "flush":
            topic.flush()
        elif ending == "size":
            topic.publish(bytes(burst.LINGER_BYTES))
        else:
            with pytest.raises(zmesh.RequestTimeout):
                answers.receive(0.001)
        assert values(events, 14) == [0, 0, 1, 2, *range(10)]
    assert len(gate.ops) == 4


@blocking
def test_one_event_at_a_time_never_lingers(api, reader):
    with reader.topic("level").subscribe() as events:
        for value in range(5):
            api.topic("level").publish(value)
            assert values(events, 1) == [value]


@blocking
def test_node_does_not_send_the_events_of_a_batch_one_by_one(api, gate, monkeypatch):
    sent_alone = []
    publish = Agent.publish
    monkeypatch.setattr(Agent, "publish", lambda *args, **kwargs: sent_alone.append(args) or publish(*args, **kwargs))
    topic = api.topic("level")
    with gate.one_batch(topic):
        for value in range(10):
            topic.publish(value)
    topic.flush()
    assert len(sent_alone) <= 2


@blocking
def test_restarted_node_holds_a_batch_for_its_subscribers(api, node, reader, monkeypatch):
    topic = api.topic("level")
    topic.publish(0)
    node.stop_accepting()
    node.accept(is_ready=False)
    is_held = threading.Event()

    async def hold():
        is_held.set()
        await until(lambda: node.clients.is_ready, "the node is ready")

    monkeypatch.setattr(node.clients, "wait_for_subscribers", hold)
    topic.publish(1)
    assert is_held.wait(PATIENCE_S)
    with reader.topic("level").subscribe() as events:
        node.clients.mark_ready()
        assert values(events, 1) == [1]


def test_script_with_many_topics_that_exits_without_closing_loses_nothing(make_worker):
    worker = make_worker()
    received = []

    @zmesh.subscriber("numbers.*")
    async def collect(number: int) -> None:
        received.append(number)

    worker.serve(collect)
    output_of_client(worker, "for n in range(500): mesh.topic(f'numbers.{n % 20}', int).publish(n)")
    worker.until(lambda: len(received) >= 500, "all events have arrived")
    assert sorted(received) == list(range(500))
