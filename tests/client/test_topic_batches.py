"""A dense stream needs few requests, and the topics with ``batch=True`` share them."""

from __future__ import annotations

import threading
from contextlib import contextmanager

import pytest

import zmesh
from tests.client.apis import output_of_client
from tests.client.test_topics import POLICY, values
from tests.support.real_meshes import PATIENCE_S, config, until
from zmesh.client.topics import publishing
from zmesh.messaging.agent import Agent
from zmesh.node.clients.messages import Op
from zmesh.node.clients.topics import TopicOperations

blocking = pytest.mark.parametrize("api_kind", ["blocking"])
attached = pytest.mark.parametrize("api_kind", ["blocking", "async"])


@pytest.fixture(autouse=True)
def timeless_bursts(monkeypatch):
    """A burst begins after one event, and neither the burst nor its lingering ends by the clock."""
    monkeypatch.setattr(publishing, "BURST_EVENTS", 1)
    monkeypatch.setattr(publishing, "BURST_IDLE_S", 2 * PATIENCE_S)
    monkeypatch.setattr(publishing, "LINGER_S", 2 * PATIENCE_S)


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
        self.is_open = False
        try:
            topic.publish(0)
            self.wait_for(2)
            yield
        finally:
            self.is_open = True
        self.wait_for(3)


@pytest.fixture
def gate(node, monkeypatch):
    gate = RequestGate(node)
    perform = TopicOperations.perform

    async def perform_when_open(self, request, on_progress):
        error = gate.error
        if request.op is not Op.TOPIC_PROGRESS:
            gate.ops.append(request.op)
        await until(lambda: gate.is_open, "the gate is open")
        if error is not None:
            raise error
        return await perform(self, request, on_progress)

    monkeypatch.setattr(TopicOperations, "perform", perform_when_open)
    return gate


@pytest.fixture
def reader(node):
    with zmesh.connect(config(node.home, None)) as mesh:
        yield mesh


@attached
def test_many_topics_share_requests_and_keep_their_order(api, gate, reader):
    topics = [api.topic(f"meters.{number}", int, batch=True) for number in range(20)]
    with reader.topic("meters.*", int).subscribe() as events:
        with gate.one_batch(api.topic("first", batch=True)):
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


@attached
def test_topic_that_does_not_wait_shares_no_burst_with_one_that_does(api, reader):
    blocked = api.topic("rows", bytes, batch=True)
    alarms = api.topic("alarms", int, batch=True, wait=False)
    rows = reader.topic("rows", bytes).subscribe(queue="savers")
    with rows, reader.topic("alarms", int).subscribe() as events:
        # These are more events than the member's mailbox takes.
        for _ in range(1500):
            blocked.publish(b"")
        for number in range(3):
            alarms.publish(number)
        alarms.flush()
        assert values(events, 3) == [0, 1, 2]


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
    topics = [api.topic(name, batch=True) for name in "ab"]
    with gate.one_batch(topics[0]):
        gate.error = zmesh.RequestTimeout("no answer")
        for topic in topics:
            topic.publish(1)
    for topic in topics:
        with pytest.raises(zmesh.RequestTimeout):
            topic.flush()
        topic.flush()


@attached
@pytest.mark.parametrize("batch", [False, True])
def test_topic_keeps_its_order_with_and_without_the_option(api, gate, reader, batch):
    topic = api.topic("level", int, batch=batch)
    with reader.topic("level", int).subscribe() as events:
        with gate.one_batch(topic):
            topic.publish(1)
            topic.publish(2, key="k")
        topic.publish(3)
        api.topic("level", int, batch=not batch).publish(4)
        assert values(events, 6) == [0, 0, 1, 2, 3, 4]


@blocking
def test_durable_event_is_never_left_to_the_shared_burst(api):
    topic = api.topic("level", batch=True)
    topic.publish(0)
    with pytest.raises(zmesh.UnknownAgent):
        topic.publish(1, durable=True)


@blocking
@pytest.mark.parametrize("ending", ["flush", "size", "receive"])
def test_dense_stream_lingers_until_its_batch_is_needed(api, gate, reader, ending):
    topic = api.topic("level")
    with reader.topic("level").subscribe() as events:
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
            topic.publish(bytes(publishing.LINGER_BYTES))
        else:
            api.topic("answers").subscribe().close()
        assert values(events, 14) == [0, 0, 1, 2, *range(10)]
    assert len(gate.ops) == 4


@blocking
def test_one_event_at_a_time_never_lingers(api, reader):
    with reader.topic("level").subscribe() as events:
        for value in range(5):
            api.topic("level").publish(value)
            assert values(events, 1) == [value]


@blocking
@pytest.mark.parametrize("batch", [False, True])
def test_node_does_not_send_the_events_of_a_batch_one_by_one(api, gate, monkeypatch, batch):
    sent_alone = []
    publish = Agent.publish
    monkeypatch.setattr(Agent, "publish", lambda *args, **kwargs: sent_alone.append(args) or publish(*args, **kwargs))
    topic = api.topic("level", batch=batch)
    with gate.one_batch(topic):
        for value in range(10):
            topic.publish(value)
    topic.flush()
    assert len(sent_alone) <= 2


@blocking
def test_restarted_node_holds_a_shared_batch_for_its_subscribers(api, node, reader, monkeypatch):
    topic = api.topic("level", batch=True)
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
    output_of_client(worker, "for n in range(500): mesh.topic(f'numbers.{n % 20}', int, batch=True).publish(n)")
    worker.until(lambda: len(received) >= 500, "all events have arrived")
    assert sorted(received) == list(range(500))
