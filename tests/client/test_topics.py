"""Typed topics behave alike on the blocking client, ``AsyncClient`` and ``AgentNetwork``."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np
import pytest

import zmesh
from tests.client.apis import Awaiting, output_of_client
from tests.support.real_meshes import PATIENCE_S, config
from zmesh.client.connection import OpenCall
from zmesh.serialization.mismatch import warn_once
from zmesh.topics.local import LocalTopics

POLICY = b'[everyone]\nmay.publish = ["open"]\nmay.administer = true\n'
with_own_nodes = pytest.mark.parametrize(
    "api_kind", ["blocking", "async", "network", "blocking-own-node", "async-own-node"]
)
attached = pytest.mark.parametrize("api_kind", ["blocking", "async"])


@dataclass
class Opened:
    door: str


@dataclass
class Closed:
    door: str


@dataclass
class Animal:
    name: str


@dataclass
class Dog(Animal):
    tricks: int


def values(events, count):
    return [events.receive(PATIENCE_S).value for _ in range(count)]


def wait_until_unsubscribed(node):
    def has_subscribers():
        return any("name" in agent.metadata for agent in node.network.registry.agents())

    node.until(lambda: not has_subscribers(), "the subscription's agent is closed")


def test_values_keep_their_types(api):
    with api.topic("doors.*", Opened | Closed).subscribe() as doors, api.topic("cam", np.ndarray).subscribe() as frames:
        api.topic("doors.front", Opened | Closed).publish(Closed("front"), key="k")
        api.topic("cam", np.ndarray).publish(np.ones((720, 1280, 3), np.uint8))
        assert next(iter(doors)) == zmesh.Event("doors.front", Closed("front"), "k")
        assert frames.receive().value.shape == (720, 1280, 3)
    assert list(doors) == []
    with pytest.raises(zmesh.UsageError, match="is closed"):
        doors.receive(1)


def test_mistakes_are_refused_at_once(api):
    for wrong in ("front", Opened(7), Closed("front"), None, object()):
        with pytest.raises(zmesh.UsageError, match=r"cannot publish this value to 'doors', whose type is .*Opened"):
            api.topic("doors", Opened).publish(wrong)
    with pytest.raises(zmesh.UsageError, match="only for subscribing"):
        api.topic("doors.*").publish(1)
    with pytest.raises(zmesh.UsageError, match="cannot be serialized"):
        api.topic("doors", threading.Thread)
    with pytest.raises(zmesh.UsageError, match="retain=True cannot be combined"):
        api.topic("doors").publish(1, retain=True, durable=True)
    with pytest.raises(zmesh.UsageError, match=r"MQTT.* 'a\.\*\.b\.>'"):
        api.topic("a/+/b/#").subscribe()
    with pytest.raises(zmesh.UsageError, match="add queue="):
        api.topic("doors").subscribe(durable=True)
    with pytest.raises(zmesh.UsageError, match="cannot be combined"):
        api.topic("doors").subscribe(queue="q", newest=True)
    with pytest.raises(zmesh.UnknownAgent):
        api.topic("doors").publish(1, durable=True)


def test_timeouts_and_undecodable_events_do_not_end_a_subscription(api, caplog):
    with api.topic("level", float).subscribe() as events:
        with pytest.raises(zmesh.RequestTimeout, match=r"'level' within 0\.01 s"):
            events.receive(0.01)
        for _ in range(3):
            api.topic("level", str).publish("high")
        api.topic("level", float).publish(2, sealed=True)
        assert values(events, 1) == [2.0]
        assert events.undecodable == 3
    assert caplog.text.count("cannot decode an event of 'level'") == 2


def test_event_keeps_its_class_across_topics_and_a_guess_is_reported(api, caplog):
    warn_once.cache_clear()
    with api.topic("doors.*", Opened | Closed).subscribe() as events:
        api.topic("doors.closed", Closed).publish(Closed("front"))
        api.topic("doors.closed").publish(Closed("back"))
        assert values(events, 2) == [Closed("front"), Closed("back")]
        assert "names no class" not in caplog.text
        api.topic("doors.closed").publish({"door": "side"})
        assert values(events, 1) == [Opened("side")]
    assert "give the publisher's topic the type Opened | Closed" in caplog.text


def test_sealed_event_does_not_reveal_its_class(api, caplog):
    warn_once.cache_clear()
    with api.topic("doors.*", Opened | Closed).subscribe() as events:
        api.topic("doors.closed", Closed).publish(Closed("front"), sealed=True)
        assert values(events, 1) == [Opened("front")]
    assert "give the publisher's topic the type Opened | Closed" in caplog.text


def test_other_member_of_a_union_is_skipped_and_sealing_it_gives_a_warning(api, caplog):
    warn_once.cache_clear()
    doors = api.topic("doors", Opened | Closed)
    with api.topic("doors", Opened).subscribe() as events:
        doors.publish(Closed("front"))
        doors.publish(Opened("back"), sealed=True)
        assert values(events, 1) == [Opened("back")]
    assert "a subscriber may take a sealed `Opened` for another class" in caplog.text


def test_subclass_keeps_its_class_across_topics(api):
    with api.topic("pets.*", Animal).subscribe() as events:
        api.topic("pets.dogs", Dog).publish(Dog("rex", tricks=2))
        assert values(events, 1) == [Dog("rex", tricks=2)]


@pytest.mark.parametrize("options", [{"queue": "books", "durable": True}, {"queue": "books"}, {}], ids=len)
def test_undecodable_durable_event_becomes_a_dead_letter_and_holds_up_no_other(api, node, options):
    with api.topic("payments", int).subscribe(**options) as events:
        for payment in ("refund", 1):
            api.topic("payments").publish(payment, durable=True)
        assert values(events, 1) == [1]
        assert events.undecodable == 1
    (letter,) = node.do(node.network.dead_letters())
    assert "cannot decode an event of 'payments' as int" in repr(letter)


def test_retained_values_can_be_cleared_and_expire(api, node):
    topic = api.topic("level", int)
    with pytest.raises(zmesh.UsageError, match="no effect without retain=True"):
        topic.publish(1, ttl_s=1)
    with pytest.raises(zmesh.UsageError, match="positive"):
        topic.publish(1, retain=True, ttl_s=0)
    began_ms = time.time() * 1000
    topic.publish(1, key="expired", retain=True, ttl_s=0.001)
    topic.publish(2, key="cleared", retain=True)
    topic.publish(3, key="kept", retain=True, ttl_s=3600)
    topic.clear_retained(key="cleared")
    with topic.subscribe(last_values=True) as events:
        topic.publish(4)
        kept = events.receive(PATIENCE_S)
        assert (kept.value, values(events, 1)) == (3, [4])
    assert kept.publisher == node.network.node_id
    assert began_ms - 1 <= kept.published_at_ms <= time.time() * 1000


def test_retained_values_outlive_their_publisher(api, node):
    with zmesh.connect(config(node.home, None)) as publisher:
        for level in range(100):
            publisher.topic("level", int).publish(level, key="ab"[level % 2], retain=True)
    with api.topic("level", int).subscribe(last_values=True) as events:
        assert events.receive(PATIENCE_S) == zmesh.Event("level", 98, "a", retained=True)
        assert events.receive(PATIENCE_S) == zmesh.Event("level", 99, "b", retained=True)


@with_own_nodes
def test_newest_event_is_chosen_when_the_subscriber_asks(api):
    topic = api.topic("level", int)
    with topic.subscribe(newest=True) as newest, topic.subscribe() as every:
        for last in (10, 20):
            for level in range(last - 4, last + 1):
                topic.publish(level)
                assert values(every, 1) == [level]
            # An event counts as the newest for 30 ms after it has arrived.
            with pytest.raises(zmesh.RequestTimeout):
                every.receive(0.1)
            assert values(newest, 1) == [last]


@with_own_nodes
def test_subscriber_that_drops_the_oldest_events_ends_on_the_last(api):
    topic = api.topic("frames", bytes)
    with topic.subscribe(overflow=zmesh.Overflow.DROP_OLDEST) as events:
        for number in range(24):
            topic.publish(bytes([number]) * 1_000_000)
        topic.flush()
        got = []
        while 23 not in got:
            got.append(events.receive(PATIENCE_S).value[0])
        assert got == sorted(got)
        assert 0 < events.missed == 24 - len(got)


@with_own_nodes
def test_topic_that_does_not_wait_wins_over_a_subscriber_that_blocks(api):
    topic = api.topic("frames", bytes, wait=False)
    with topic.subscribe(overflow=zmesh.Overflow.BLOCK) as events:
        for number in range(24):
            topic.publish(bytes([number]) * 1_000_000)
        topic.flush()
        assert [value[0] for value in values(events, 8)] == list(range(8))


def test_waiting_events_of_a_closed_queue_member_go_to_another(api):
    topic = api.topic("orders", int)
    with topic.subscribe(queue="packers") as staying:
        with topic.subscribe(queue="packers"):
            for order in range(6):
                topic.publish(order)
        assert sorted(values(staying, 6)) == list(range(6))


@pytest.mark.parametrize("api_kind", ["blocking-own-node"])
def test_durable_events_need_a_node_with_a_disk(api):
    with pytest.raises(zmesh.JournalError, match="start zmesh-node"):
        api.topic("orders").publish(1, durable=True)
    with pytest.raises(zmesh.JournalError, match="start zmesh-node"):
        api.topic("orders").subscribe(queue="billing", durable=True)


@pytest.mark.parametrize("kind", ["blocking", "async"])
@pytest.mark.parametrize(
    ("settings", "reason"),
    [({"unix_sockets": False}, "ZMESH_UNIX_SOCKETS=0"), ({"zone": "north"}, "worker refused this client: .*zone")],
)
def test_error_of_a_durable_event_says_why_the_client_could_not_attach(make_worker, kind, settings, reason):
    worker = make_worker()
    worker.serve()
    client_config = config(worker.home, None, **settings)
    api = (
        zmesh.connect(client_config) if kind == "blocking" else Awaiting(zmesh.AsyncClient(client_config), worker.loop)
    )
    try:
        for attempt in (
            lambda: api.topic("orders").publish(1, durable=True),
            lambda: api.topic("orders").subscribe(queue="billing", durable=True).receive(),
            lambda: api.send(7, durable=True),
        ):
            with pytest.raises(zmesh.JournalError, match=reason) as failure:
                attempt()
            assert "start zmesh-node" not in str(failure.value)
    finally:
        api.close()


def test_error_of_a_durable_event_says_that_run_keeps_the_client_from_attaching(make_worker):
    worker = make_worker()
    worker.serve()
    with zmesh.connect(config(worker.home, None)) as mesh:
        mesh.run(lambda _network: None)
        with pytest.raises(zmesh.JournalError, match=r"after mesh\.run"):
            mesh.topic("orders").publish(1, durable=True)


def test_durable_event_is_kept_until_it_is_handled(api, node):
    topic = api.topic("orders", int)
    with topic.subscribe(queue="billing", durable=True):
        pass
    wait_until_unsubscribed(node)
    for order in range(3):
        topic.publish(order, durable=True)

    with pytest.raises(KeyError) as failure, topic.subscribe(queue="billing", durable=True) as events:
        raise KeyError(events.receive(PATIENCE_S), events.receive(PATIENCE_S))
    wait_until_unsubscribed(node)
    with topic.subscribe(queue="billing", durable=True) as events:
        assert events.receive(PATIENCE_S) == failure.value.args[1]
    wait_until_unsubscribed(node)
    with topic.subscribe(queue="billing", durable=True) as events:
        assert values(events, 1) == [2]


@attached
def test_loop_sees_the_attempt_and_rejects_a_durable_event(api, node):
    topic = api.topic("orders", int)
    attempts = []

    def fail_with(error):
        with topic.subscribe(queue="billing", durable=True) as events:
            attempts.append(events.receive(PATIENCE_S).attempt)
            raise error

    with topic.subscribe(queue="billing", durable=True):
        pass
    wait_until_unsubscribed(node)
    for order in range(2):
        topic.publish(order, durable=True)
    for error in (KeyError("busy"), zmesh.InvalidArguments("no such order")):
        with pytest.raises(type(error)):
            fail_with(error)
        wait_until_unsubscribed(node)
    with topic.subscribe(queue="billing", durable=True) as events:
        event = events.receive(PATIENCE_S)
    assert (attempts, event.value, event.attempt) == ([1, 2], 1, 1)


@attached
@pytest.mark.parametrize("durable", [False, True])
def test_queue_member_needs_one_round_trip_per_event(api, monkeypatch, durable):
    taken = []
    take_item = OpenCall.take_item
    topic = api.topic("orders", int)
    with topic.subscribe(queue="billing", durable=durable) as events:
        monkeypatch.setattr(OpenCall, "take_item", lambda call: taken.append(call) or take_item(call))
        with pytest.raises(zmesh.RequestTimeout):
            events.receive(0.01)
        for order in range(5):
            topic.publish(order, durable=durable)
        assert values(events, 5) == list(range(5))
        assert len(taken) == 5


def test_queue_member_takes_no_event_before_it_asks_or_while_it_acknowledges_its_last(api):
    topic = api.topic("orders", int)
    with topic.subscribe(queue="billing", durable=True) as leaving:
        topic.publish(0, durable=True)
        assert values(leaving, 1) == [0]
        topic.publish(1)
        staying = topic.subscribe(queue="billing", durable=True).__enter__()
    with staying as events:
        assert values(events, 1) == [1]


@attached
def test_subscription_resumes_after_each_restart_and_reports_the_gap(api, node):
    topic = api.topic("level", int)
    with topic.subscribe(last_values=True) as events:
        for level in (1, 2):
            node.stop_accepting()
            node.accept()
            topic.publish(level, retain=True)
            assert events.receive(PATIENCE_S) == zmesh.Event("level", level, retained=True, after_gap=True)
            topic.publish(0)
            assert events.receive(PATIENCE_S) == zmesh.Event("level", 0)


@attached
def test_subscription_moves_to_a_node_that_starts_later_and_gets_durable_events(api, node, caplog):
    node.stop_accepting()
    with api.topic("orders", int).subscribe() as events, ThreadPoolExecutor(1) as reader:
        with pytest.raises(zmesh.RequestTimeout):
            events.receive(0.01)
        node.accept()
        event = reader.submit(events.receive, PATIENCE_S)
        node.until(lambda: "has resumed" in caplog.text, "the subscription has moved")
        node.until(lambda: len(node.network.registry.nodes(zmesh.NodeStatus.ACTIVE)) == 1, "its own node has left")
        api.topic("orders", int).publish(1, durable=True)
        assert (event.result().value, event.result().after_gap) == (1, True)


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_ctrl_c_interrupts_receiving(api):
    topic = api.topic("level", int)
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    interrupt = threading.Timer(0.1, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    with topic.subscribe(last_values=True) as events:
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - the signal may come at any moment
            interrupt.start()
            events.receive()
        interrupt.join()
        signal.signal(signal.SIGUSR1, previous)
        topic.publish(1, retain=True)
        assert values(events, 1) == [1]


def publish_until_batched(topic):
    """Publish 0, 1, 2 and so on until a thread sends the events, and return their number."""
    for count in range(100_000):
        if any(thread.name == "zmesh-publish" for thread in threading.enumerate()):
            return count
        topic.publish(count)
    raise AssertionError("no burst has begun")


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_burst_keeps_its_order_with_large_and_durable_events(api):
    topic = api.topic("data", int | bytes)
    with topic.subscribe() as events:
        for _ in range(2):
            count = publish_until_batched(topic)
            rest = [1, bytes(1_100_000), 2, 3]
            for value in rest:
                topic.publish(value)
            assert values(events, count + 4) == [*range(count), *rest]
        count = publish_until_batched(topic)
        topic.publish(-1, durable=True)
        assert values(events, count) == list(range(count))
        assert events.receive(PATIENCE_S).durable_id


def test_policy_refuses_publishing_and_subscribing(api, node):
    node.do(node.network.apply_policy(POLICY))
    api.topic("open").publish(1)
    with pytest.raises(zmesh.Refused, match="publish"):
        api.topic("secret").publish(1)
    with pytest.raises(zmesh.Refused, match="subscribe"), api.topic("secret").subscribe():
        pass


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_refusal_during_a_burst_is_raised(api, node):
    topic = api.topic("secret", int)
    publish_until_batched(topic)
    applied = asyncio.run_coroutine_threadsafe(node.network.apply_policy(POLICY), node.loop)
    with pytest.raises(zmesh.Refused):  # noqa: PT012 - any of these calls may be the first to know
        while not applied.done():
            topic.publish(1)
        topic.publish(1)
        api.close()
    applied.result()


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_stalled_queue_member_blocks_only_its_own_topic(api):
    orders = api.topic("orders", int)
    with orders.subscribe(queue="q") as stalled, api.topic("other").subscribe(queue="q") as other:
        publisher = threading.Thread(target=lambda: [*map(orders.publish, range(1500)), orders.flush()])
        publisher.start()
        for number in range(50):
            api.topic("other").publish(number)
            assert values(other, 1) == [number]
        assert values(stalled, 1500) == list(range(1500))
        publisher.join()


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        "for n in range(5000): mesh.topic('numbers', int).publish(n)",
        """
        import asyncio

        async def main():
            topic = zmesh.AsyncClient().topic("numbers", int)
            for n in range(5000):
                await topic.publish(n)

        asyncio.run(main())
        """,
    ],
    ids=["blocking", "async"],
)
def test_script_that_exits_without_closing_loses_nothing(worker, program):
    received = []

    @zmesh.subscriber("numbers")
    async def collect(number: int) -> None:
        received.append(number)

    worker.serve(collect)
    output_of_client(worker, program)
    worker.until(lambda: len(received) >= 5000, "all events have arrived")
    assert received == list(range(5000))


@pytest.mark.slow
def test_fork_during_a_burst_neither_repeats_nor_loses_events(make_worker):
    program = """
        import os
        topic = mesh.topic("numbers", int)
        with topic.subscribe() as events:
            for number in range(500):
                topic.publish(number)
            if os.fork() == 0:
                for number in range(500, 1000):
                    topic.publish(number)
                topic.flush()
                os._exit(0)
            os.wait()
            print(sorted(events.receive().value for _ in range(1000)) == list(range(1000)))
    """
    assert output_of_client(make_worker(), program) == ["True"]


@pytest.mark.slow
def test_clients_find_each_other_when_no_node_runs(make_worker):
    founder = make_worker()
    founder.serve()
    founder.leave()
    settings = config(founder.home, None)
    listed = founder.home / "default/topic-clients"
    with zmesh.connect(settings) as mesh, mesh.topic("level", int).subscribe() as events:
        (listed / "killed.address").touch()
        for level in (1, 2):
            with zmesh.connect(settings) as publisher:
                publisher.topic("level", int).publish(level)
        assert values(events, 2) == [1, 2]
    assert list(listed.iterdir()) == []


def test_publishing_script_imports_neither_asyncio_nor_logging(make_worker):
    program = "import sys; mesh.topic('a', int).publish(1); print(*{'asyncio', 'logging', 'zmq'} & set(sys.modules))"
    assert output_of_client(make_worker(), program) == []


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_burst_is_sent_while_the_publishers_event_loop_is_blocked(api, node):
    async def main():
        async with zmesh.AsyncClient(config(node.home, None)) as mesh:
            for number in range(500):
                await mesh.topic("numbers", int).publish(number)
            assert values(events, 500) == list(range(500))

    with api.topic("numbers", int).subscribe() as events:
        asyncio.run(main())


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_starting_node_holds_events_for_its_subscribers(api, node):
    node.stop_accepting()
    node.accept(is_ready=False)
    publisher = threading.Thread(target=api.topic("level").publish, args=(1,))
    publisher.start()
    node.until(lambda: "attached" in repr(api), "the publisher has attached")
    with api.topic("level").subscribe() as events:
        node.clients.mark_ready()
        assert values(events, 1) == [1]
    publisher.join()


@attached
def test_subscription_is_listed_under_the_name_of_its_program(api, node, monkeypatch):
    monkeypatch.setattr("sys.argv", ["/opt/display.py", "--all"])
    with api.topic("level").subscribe():
        assert {"name": f"display.py[{os.getpid()}]"} in [agent.metadata for agent in node.network.registry.agents()]


@attached
def test_durable_event_that_is_sent_again_keeps_its_id(api, node, monkeypatch):
    publish_batch = LocalTopics.publish_batch

    async def publish_twice(self, batch):
        """The node gets the same request again, as its successor does if it dies before it answers."""
        await publish_batch(self, batch)
        await publish_batch(self, batch)

    monkeypatch.setattr(LocalTopics, "publish_batch", publish_twice)
    orders = api.topic("orders", int)
    with orders.subscribe(queue="billing", durable=True) as events:
        for number in (1, 2):
            orders.publish(number, durable=True)
        ids = [events.receive(PATIENCE_S).durable_id for _ in range(4)]
    assert ids[0] == ids[1] != ids[2] == ids[3]
