"""The dead letters of the whole mesh, and the guide's recipe for a long outage."""

from __future__ import annotations

import asyncio
import re
from functools import partial
from pathlib import Path

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh.tools.commands.doctor import check_problems

GUIDE = Path(__file__).parents[3] / "docs/guides/durable-messages.md"
HOUR_S = 3600


async def serve(node, handled, is_up, error="the database is down"):
    @zmesh.subscriber("orders", queue="billing", durable=True)
    async def bill(order: int) -> None:
        if not is_up():
            raise ConnectionError(error)
        handled.append(order)

    await node.call(node.network.serve, bill, name="bill")


def publish(node, orders):
    topic = node.network.topic("orders", int)
    return node.call(lambda: asyncio.gather(*(topic.publish(order, durable=True) for order in orders)))


async def ask(node, action, node_id="", letters=()):
    results, unreached = await node.call(node_of(node.network).letters.ask, action, node_id, list(letters), 1.0)
    return {each.node_id: each for each in results if each.count}, {each.node_id: each.cause for each in unreached}


def counts(results):
    return {name: each.count for name, each in results.items()}


async def with_letters(mesh, orders, **options):
    """The node a has published the orders, which have failed on b."""
    a, b = await mesh.node("a"), await mesh.node("b", durable_attempts=1)
    await serve(b, [], lambda: False, **options)
    await publish(a, orders)
    await asyncio.sleep(5)
    return a, b


@directed
async def test_any_node_lists_replays_and_purges_the_dead_letters_of_a_group(mesh):
    _, b = await with_letters(mesh, [1, 2, 3])
    c = await mesh.node("c")
    found, unreached = await ask(c, "list")
    assert (counts(found), unreached) == ({"b": 3}, {})
    assert found["b"].letters == await b.call(b.network.dead_letters)

    assert counts((await ask(c, "purge", "b", [2]))[0]) == {"b": 1}
    assert await ask(c, "purge", "b", [2]) == ({}, {"b": "refused"})
    await b.start()
    await serve(c, handled := [], lambda: True)
    await asyncio.sleep(3)
    assert counts((await ask(c, "replay"))[0]) == {"b": 2}
    await mesh.until(lambda: sorted(handled) == [1, 3], 30, "the group has the events again")
    assert await ask(c, "list") == ({}, {})


@directed
async def test_asking_creates_no_journal(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    for action in "list", "replay", "purge":
        assert await ask(a, action) == ({}, {})
    assert [node_of(each.network).home.journal.exists() for each in (a, b)] == [False, False]


@pytest.mark.parametrize("action", ["list", "replay", "purge"])
@directed
async def test_only_an_administrator_reaches_the_dead_letters_of_others(mesh, action):
    a, b = await with_letters(mesh, [1])
    await a.call(a.network.apply_policy, b'[admins]\nnodes = ["b"]\nmay.do = "everything"\n')
    await asyncio.sleep(1)
    before = await b.call(b.network.dead_letters)
    assert await ask(a, action) == ({}, {"b": "refused"})
    assert await b.call(b.network.dead_letters) == before
    found, unreached = await ask(b, action)
    assert (counts(found), unreached) == ({"b": 1}, {})


@directed
async def test_nodes_that_are_silent_or_off_are_named(mesh):
    a, _ = await with_letters(mesh, [1])
    silent = await mesh.node("silent")
    await asyncio.sleep(1)
    silent.host.pause()
    found, unreached = await ask(a, "list")
    assert (counts(found), unreached) == ({"b": 1}, {"silent": "silent"})
    await asyncio.sleep(15)
    assert (await ask(a, "list"))[1] == {"silent": "off"}
    assert (await ask(a, "list", "b"))[1] == {}
    assert "silent" in (await ask(a, "list", "silent"))[1]


@pytest.mark.slow
@directed
async def test_list_is_complete_however_long_it_is(mesh):
    a, _ = await with_letters(mesh, range(2500), error="long " * 500)
    found, unreached = await ask(a, "list")
    assert unreached == {}
    assert [each.letter for each in found["b"].letters] == list(range(1, 2501))
    assert {len(each.error) for each in found["b"].letters} == {500}
    found, unreached = await ask(a, "purge")
    assert (counts(found), unreached) == ({"b": 2500}, {})


@directed
async def test_node_that_is_still_working_is_not_given_up(mesh, monkeypatch):
    a, b = await with_letters(mesh, [1])
    durable = node_of(b.network).durable
    dead_letters = durable.dead_letters

    async def slow_dead_letters():
        await asyncio.sleep(10)
        return await dead_letters()

    monkeypatch.setattr(durable, "dead_letters", slow_dead_letters)
    found, unreached = await ask(a, "list")
    assert (counts(found), unreached) == ({"b": 1}, {})


async def with_payload(mesh, payload):
    """The node b has one dead letter with this payload."""
    a, b = await mesh.node("a"), await mesh.node("b", durable_attempts=1)
    await b.agent(7, handler=lambda message: 1 / 0)
    await a.call(a.network.send, 7, payload, durable=True)
    await mesh.until(lambda: b.statistics.lost_dead_letter, 10, "the message has failed")
    return a, b


@pytest.mark.parametrize("payload", [b"", b"\x1b[2J\xff", bytes(range(256)) * 4096], ids=["empty", "binary", "1 MiB"])
@directed
async def test_payload_is_read_exactly_on_its_node_and_from_another(mesh, payload):
    a, b = await with_payload(mesh, payload)
    assert await b.call(b.network.dead_letter_payload, 1) == payload
    assert await a.call(a.network.dead_letter_payload, 1, node_id="b") == payload
    assert len(await b.call(b.network.dead_letters)) == 1


@pytest.mark.parametrize(
    ("letter", "node_id", "error"),
    [(2, "b", "no dead letter 2"), (1, None, "no dead letter 1"), (1, "c", "'c' has no"), ("1", "b", "its number")],
)
@directed
async def test_payload_of_an_unknown_dead_letter_is_a_usage_error(mesh, letter, node_id, error):
    a, _ = await with_payload(mesh, b"task")
    with pytest.raises(zmesh.UsageError, match=error):
        await a.call(a.network.dead_letter_payload, letter, node_id=node_id)


@directed
async def test_only_an_administrator_reads_a_payload(mesh):
    a, b = await with_payload(mesh, b"task")
    c = await mesh.node("c")
    await a.call(a.network.apply_policy, b'[admins]\nnodes = ["a"]\nmay.do = "everything"\n')
    await asyncio.sleep(1)
    assert await a.call(a.network.dead_letter_payload, 1, node_id="b") == b"task"
    for node in b, c:
        with pytest.raises(zmesh.Refused, match="administer"):
            await node.call(node.network.dead_letter_payload, 1, node_id="b")


@directed
async def test_doctor_reports_dead_letters_for_as_long_as_they_exist(mesh):
    a, b = await with_letters(mesh, [1, 2])
    await a.call(a.network.apply_policy, b'[admins]\nnodes = ["b"]\nmay.do = "everything"\n')
    await b.start()
    await asyncio.sleep(3)
    findings = await a.call(check_problems, a.network)
    assert [each.text for each in findings] == ["no ongoing problems on a", "b has 2 dead letters"]
    await b.call(b.network.purge_dead_letters)
    assert [each.text for each in await a.call(check_problems, a.network)] == ["no ongoing problems on a, b"]


@pytest.mark.slow
@pytest.mark.parametrize(("members", "events"), [(1, 20), (3, 1)])
@partial(directed, longest_s=2 * HOUR_S)
async def test_the_guide_s_number_of_attempts_outlasts_an_outage_of_an_hour(mesh, members, events):
    (attempts,) = re.findall(r"--durable-attempts (\d+)", GUIDE.read_text())
    a = await mesh.node("a", preset="wan")  # This preset has the fewest heartbeats to simulate.
    back_at = mesh.now + HOUR_S + 5
    handled = []
    for number in range(members):
        worker = await mesh.node(f"worker-{number}", preset="wan", durable_attempts=int(attempts))
        await serve(worker, handled, lambda: mesh.now > back_at)
    await asyncio.sleep(1)
    await publish(a, range(events))
    await asyncio.sleep(back_at - mesh.now)
    assert handled == []
    await asyncio.sleep(65)
    assert sorted(handled) == list(range(events))
    assert await ask(a, "list") == ({}, {})


@directed
async def test_change_skips_a_letter_that_failed_after_it_was_listed(mesh):
    a, _ = await with_letters(mesh, [1])
    letters = node_of(a.network).letters
    listed, _ = await ask(a, "list")
    until_ms = listed["b"].latest_ms
    # The message fails again, under another number.
    for expected in (1, 0):
        results, _ = await a.call(partial(letters.ask, until_ms=until_ms), "replay", "b", [], 1.0)
        assert [result.count for result in results] == [expected]
        await asyncio.sleep(5)
    listed, _ = await ask(a, "list")
    number = listed["b"].letters[0].letter
    results, unreached = await a.call(partial(letters.ask, until_ms=until_ms), "purge", "b", [number], 1.0)
    assert (results[0].count, [each.node_id for each in unreached]) == (0, ["b"])
