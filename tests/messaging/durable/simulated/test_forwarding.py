"""The durable messages of an ephemeral machine wait on a permanent one."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest
from msgspec import msgpack
from msgspec.structs import replace

import zmesh
from tests.support.directed import directed, ephemeral
from tests.support.real_meshes import node_of
from zmesh.messaging.durable.forwarding.proofs import check_origin, signed_headers
from zmesh.messaging.durable.forwarding.wire import WINDOW_BYTES
from zmesh.messaging.durable.groups.directory import signed_part
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.protocol.control_codec import DurableGroup, GroupState
from zmesh.testing import Delay, Rule


async def subscribe(node, got, handling_s=0):
    @zmesh.subscriber("orders", queue="billing", durable=True)
    async def bill(event: zmesh.Event[int]) -> None:
        await asyncio.sleep(handling_s)
        got.append(event)

    return await node.call(node.network.serve, bill)


async def create_group(node):
    await node.call((await subscribe(node, [])).close)
    await asyncio.sleep(1)


async def publish(node, values):
    for value in values:
        await node.call(node.network.topic("orders", int).publish, value, durable=True)


def values(events):
    return [event.value for event in events]


def waiting(node):
    outbox = node_of(node.network).durable.outbox
    return outbox.count_unstored() if outbox else 0


@pytest.mark.parametrize("place", ["server", "worker"])
@directed
async def test_confirmed_events_outlast_their_publisher(mesh, place):
    server = await mesh.node("server")
    worker = await ephemeral(mesh, "worker")
    web = await ephemeral(mesh)
    await create_group(server)
    await publish(web, range(20))
    await web.call(
        lambda: asyncio.gather(*(web.network.topic("orders").publish(n, durable=True) for n in range(20, 99)))
    )
    mesh.power_off("web")
    await subscribe(server if place == "server" else worker, got := [])
    await mesh.until(lambda: len(got) == 99, 10)
    assert values(got) == list(range(99))
    assert {event.publisher for event in got} == {"web"}


@pytest.mark.parametrize("to", [7, zmesh.Capability("print")])
@directed
async def test_sent_message_outlasts_its_sender_with_its_id(mesh, to):
    await mesh.node("server")
    worker = await ephemeral(mesh, "worker")
    web = await ephemeral(mesh)
    sender = await web.agent(5)
    await worker.agent(7, capabilities=["print"])
    await asyncio.sleep(1)
    mesh.power_off("worker")
    receipt = await web.call(sender.send, to, b"page", durable=True)
    assert not receipt.is_delivered
    mesh.power_off("web")
    await worker.start()
    await worker.agent(7, capabilities=["print"], handler=(got := []).append)
    await mesh.until(lambda: got, 20)
    assert [(each.message_id, each.sender_node, each.from_agent) for each in got] == [(receipt.message_id, "web", 5)]


@directed
async def test_receipts_follow_forwarded_messages(mesh):
    await mesh.node("server")
    worker = await ephemeral(mesh, "worker", durable_attempts=1)
    web = await ephemeral(mesh)
    sender = await web.agent()
    sends = [(b"1", 0), (b"0", 0), (b"2", 100)]
    good, bad, late = [await web.call(sender.send, 7, data, durable=True, ttl_ms=ttl_ms) for data, ttl_ms in sends]
    with pytest.raises(zmesh.MessageFailed, match="expired"):
        await web.call(late.handled, 1)
    assert good.state is zmesh.MessageState.QUEUED
    await worker.agent(7, handler=lambda message: 1 / int(message.payload) and None)
    await web.call(good.delivered, 2)
    await web.call(good.handled, 2)
    with pytest.raises(zmesh.MessageFailed, match="ZeroDivisionError"):
        await web.call(bad.handled, 2)
    (letter,) = await worker.call(worker.network.dead_letters)
    assert (letter.message_id, letter.from_node) == (bad.message_id, "web")
    assert web.statistics.durable_outbox_bytes == 0


@directed
async def test_forwarded_messages_count_against_the_senders_limit(mesh):
    await mesh.node("server")
    web = await ephemeral(mesh, durable_limit_bytes=2**20)
    sender = await web.agent()
    await web.call(sender.send, 7, bytes(600_000), durable=True)
    with pytest.raises(zmesh.JournalError, match="outbox is full"):
        await web.call(sender.send, 7, bytes(600_000), durable=True)


@directed
async def test_full_server_leaves_the_messages_with_their_sender(mesh):
    server = await mesh.node("server", durable_limit_bytes=2**20)
    web = await ephemeral(mesh)
    sender = await web.agent()
    receipts = [await web.call(sender.send, 7, bytes([n]) * 200_000, durable=True) for n in range(4)]
    assert server.statistics.durable_outbox_bytes < 2**19
    await server.agent(7, handler=lambda message: got.append(message.payload[0]))
    got = []
    await web.call(receipts[-1].handled, 5)
    assert list(dict.fromkeys(got)) == [0, 1, 2, 3]


@directed
async def test_events_of_an_outage_follow_the_earlier_ones_to_the_server(mesh):
    server = await mesh.node("server")
    web = await ephemeral(mesh)
    await create_group(server)
    await publish(web, range(10))
    mesh.power_off("server")
    await publish(web, range(10, 20))
    await server.start()
    await mesh.until(lambda: not waiting(web), 10)
    await publish(web, range(20, 30))
    mesh.power_off("web")
    await subscribe(server, got := [])
    await asyncio.sleep(10)
    assert values(got) == list(range(30))


@directed
async def test_order_survives_a_change_of_the_server_and_the_first_one_repeats_nothing(mesh):
    servers = [await mesh.node(name) for name in "abc"]
    web = await ephemeral(mesh)
    await create_group(servers[0])
    await publish(web, range(10))
    (first,) = filter(waiting, servers)
    mesh.power_off(first.name)
    await publish(web, range(10, 20))
    await first.start()
    await mesh.until(lambda: sorted(map(waiting, servers)) == [0, 0, 20], 10)
    mesh.power_off("web")
    await subscribe(first, got := [])
    await asyncio.sleep(10)
    assert values(got) == list(range(20))


@pytest.mark.parametrize("laptop_votes", [False, None])
@directed
async def test_containers_store_their_messages_on_a_voter(mesh, laptop_votes):
    laptop = await mesh.node("laptop", voter=laptop_votes)
    server = await mesh.node("server", voter=True)
    for name in ("web", "shop", "api"):
        container = await ephemeral(mesh, name)
        await container.call((await container.agent()).send, 7, b"", durable=True)
    assert (waiting(server), waiting(laptop)) == (3, 0)


@pytest.mark.parametrize("handling_s", [None, 0, 0.05])
@directed
async def test_container_returns_to_the_voter_with_its_backlog_and_repeats_nothing(mesh, handling_s):
    laptop = await mesh.node("laptop", voter=False)
    server = await mesh.node("server", voter=True)
    worker = await ephemeral(mesh, "worker")
    web = await ephemeral(mesh)
    await create_group(worker)
    got = []
    if handling_s is not None:
        await subscribe(worker, got, handling_s)
    for first in (0, 100):
        await server.leave()
        await publish(web, range(first, first + 90))
        assert waiting(laptop) or handling_s == 0
        with mesh.rules(Rule(("web",), ("server",), delay=Delay.fixed(0.2))):
            await server.start()
            await mesh.until(lambda: not waiting(laptop), 2)
        await asyncio.sleep(3)
        stored = laptop.statistics.durable_stored
        await publish(web, range(first + 90, first + 100))
        assert laptop.statistics.durable_stored == stored
        await asyncio.sleep(1)
    mesh.power_off("web")
    mesh.power_off("laptop")
    if handling_s is None:
        await subscribe(worker, got)
    await mesh.until(lambda: len(got) >= 200, 10)
    assert values(got) == list(range(200))


@directed
async def test_backlog_stays_on_the_fallback_while_the_voter_is_full(mesh):
    server = await mesh.node("server", voter=True, durable_limit_bytes=2**20)
    laptop = await mesh.node("laptop", voter=False)
    web = await ephemeral(mesh)
    sender = await web.agent()
    receipt = await web.call(sender.send, 7, bytes(600_000), durable=True)
    await asyncio.sleep(35)
    assert laptop.statistics.durable_stored == 1
    await server.agent(7, handler=lambda _: None)
    await web.call(receipt.handled, 5)
    await asyncio.sleep(1)
    await web.call(sender.send, 8, b"", durable=True)
    assert waiting(server) == 1


@directed
async def test_backlog_that_outgrows_the_memory_just_before_a_move_stays_in_order(mesh):
    await mesh.node("laptop", voter=False)
    web = await ephemeral(mesh)
    sender = await web.agent()

    def send(number, size):
        return web.call(sender.send, 7, bytes([number]) * size, durable=True)

    for number in range(32):
        await send(number, WINDOW_BYTES // 32 - 2000)
    # The voter appears while the confirmation that evicts the first message is on its way.
    with mesh.rules(Rule(("laptop",), ("web",), delay=Delay.fixed(0.4))):
        _, server = await asyncio.gather(send(32, 40_000), mesh.node("server", voter=True))
    await asyncio.sleep(3)
    with mesh.rules(Rule(("laptop",), ("server",), delay=Delay.fixed(0.1))):
        await server.agent(7, handler=(got := []).append)
        await mesh.until(lambda: len(got) == 33, 30)
    assert [message.payload[0] for message in got] == list(range(33))


@directed
async def test_slow_receiver_gets_messages_in_order_across_all_paths(mesh):
    server = await mesh.node("server")
    worker = await ephemeral(mesh, "worker")
    web = await ephemeral(mesh)
    got = []

    async def handle(message):
        await asyncio.sleep(1)
        got.append(message.payload[0])

    await worker.agent(7, handler=handle)
    sender = await web.agent()

    async def send(numbers):
        for number in numbers:
            await web.call((await web.call(sender.send, 7, bytes([number]), durable=True)).delivered)

    await send(range(15))
    await server.leave()
    await send(range(15, 20))
    await server.start()
    await asyncio.sleep(3)
    await send(range(20, 25))
    await mesh.until(lambda: len(got) == 25, 30)
    assert got == list(range(25))


def test_further_element_of_a_stored_group_is_not_signed():
    fields = ("orders", "billing", 1, GroupState.ACTIVE, "", 1, "", "a", 0, "a", b"certificate", b"")
    stored = msgpack.decode(msgpack.encode((*fields, True)), type=DurableGroup)
    assert signed_part(stored) == b"\xc1durable group" + msgpack.encode(fields)


@directed
async def test_node_that_stops_without_a_server_says_how_many_events_it_has(mesh, caplog):
    server = await mesh.node("server")
    web = await ephemeral(mesh)
    await create_group(server)
    mesh.power_off("server")
    await mesh.until(lambda: node_of(web.network).group_directory.keepers.is_cut_off, 10)
    await publish(web, range(7))
    await web.leave()
    assert "stops with 7 undelivered durable messages" in caplog.text


@pytest.mark.parametrize("later", ["nothing", "an event", "the server"])
@directed
async def test_count_is_logged_before_the_grace_period_and_again_if_it_changes(mesh, caplog, later):
    server = await mesh.node("server")
    web = await ephemeral(mesh)
    await create_group(server)
    mesh.power_off("server")
    await mesh.until(lambda: node_of(web.network).group_directory.keepers.is_cut_off, 10)
    await publish(web, range(7))
    await web.call(node_of(web.network).finish_running_work)
    assert "stops with 7 undelivered" in caplog.text
    caplog.clear()
    if later == "an event":
        await publish(web, [7])
    elif later == "the server":
        await server.start()
        await mesh.until(lambda: not waiting(web), 30)
    await web.leave()
    assert "stops with 7" not in caplog.text
    assert ("stops with 8 undelivered" in caplog.text) == (later == "an event")
    assert ("are safe now" in caplog.text) == (later == "the server")


@directed
async def test_node_that_stops_counts_the_dead_letters_that_only_it_has(mesh, caplog):
    await mesh.node("server")
    worker = await ephemeral(mesh, "worker", durable_attempts=1)
    await worker.agent(7, handler=lambda _: 1 / 0)
    mesh.power_off("server")
    await asyncio.sleep(10)
    await worker.call((await worker.agent()).send, 7, b"", durable=True)
    await mesh.until(lambda: "was dead-lettered" in caplog.text, 5)
    await worker.leave()
    assert "and 1 dead letters. They exist only in" in caplog.text


@directed
async def test_message_without_a_valid_proof_counts_as_the_servers_own(mesh):
    server = await mesh.node("server")
    web = await ephemeral(mesh)
    await web.call((await web.agent()).send, 7, b"signed", durable=True)
    (stored,) = node_of(server.network).durable.outbox.all_stored()
    stored.payloads = [b"edited"]
    worker = await mesh.node("worker")
    await worker.agent(7, handler=(got := []).append)
    await mesh.until(lambda: got, 5)
    assert (got[0].payload, got[0].sender_node, got[0].from_agent) == (b"edited", "server", 0)


@dataclass
class Signer:
    name: str

    def sign(self, data):
        return self.name.encode() + data

    def has_signed(self, name, certificate, data, signature):
        return signature == name.encode() + data


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"origin": "other"},
        {"payloads": [b"changed"]},
        {"group": "other"},
        {"senders": [6]},
        {"message_id": "a:7:1:3"},
        {"trace": {"zmesh-sender": "junk"}},
    ],
)
def test_proof_holds_only_for_what_its_sender_has_signed(change):
    span = StoredSpan(7, 1, 1, 2, [5, 5], 0, "a:7:1:1", 9, 0, [b"one", b"two"], 6, "server", group="g", origin="web")
    span.trace = signed_headers(span, "recall id", b"", Signer("web"))
    part = replace(span.part(2, 2, span.payloads), **change)
    assert check_origin(part, Signer("worker"), is_from_server=True) == (not change)
    assert part.sender_node == ("server" if change else "web")


@pytest.mark.parametrize("given_ids", [["y"], ["x"], None])
def test_proof_covers_the_id_that_the_sender_chose(given_ids):
    span = StoredSpan(7, 1, 1, 2, [5, 5], 0, "a:7:1:1", 9, 0, [b"", b""], 0, "server", origin="web")
    span.given_ids = ["x", "y"]
    span.trace = signed_headers(span, "recall id", b"", Signer("web"))
    part = replace(span.part(2, 2, span.payloads), given_ids=given_ids)
    assert check_origin(part, Signer("worker"), is_from_server=True) == (given_ids == ["y"])
